//! The data directories of three nodes after a partition has split, and a cursor from before that.

use super::recorder::{node_in_the_future, pack};
use super::unpack_file;
use crate::command_line::{PROGRAM, client, output, publish, scratch, wait_until};
use crate::disk::{await_no_lag, command, history, receive};
use crate::node_process::NodeProcess;
use crate::processes::{all_ready, begin, config, status};
use multibeam_fixtures::versions;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

const BEFORE: &str = "[[class]]\npattern = '>'\nstorage = 'disk'\n";
const AFTER: &str = "[[class]]\npattern = 'device.{id}.>'\nstorage = 'disk'\npartitions = 4\n\
                     [[class]]\npattern = '>'\nstorage = 'disk'\n";

const GROUP: [&str; 3] = ["device.1.job", "--group", "workers"];

/// The metadata has the addresses of the nodes, so they are fixed. No other test uses these loopback
/// addresses.
fn start_three(
    program: fn() -> Command,
    classes: &str,
    data_dir: impl Fn(u8) -> PathBuf,
) -> Vec<NodeProcess> {
    let address = |number| SocketAddr::from(([127, 0, 96, number], 17_500));
    let voters = [1, 2, 3].map(address);
    let start = |number| {
        NodeProcess::start_in(program(), &config(address(number), &voters, classes), data_dir(number))
    };
    (1..=3).map(start).collect()
}

pub(super) fn record(directory: &Path) {
    fs::create_dir_all(directory).unwrap();
    let nodes =
        start_three(node_in_the_future, BEFORE, |number| scratch(&format!("recorder-split-{number}")));
    begin(&nodes);
    let node = &nodes[0];
    publish(node, &["device.1.state", "before", "--last-value"]);
    let mut subscribe =
        client("sub", node.clients(), &["device.*.state", "--start", "first", "--count", "1"]);
    subscribe.arg("--cursor-file").arg(directory.join("filter.cursor"));
    output(subscribe).good();
    publish(node, &["device.1.job", "done"]);
    assert_eq!(receive(node, 1, &GROUP).bodies(), ["done"]);
    await_no_lag(node);
    publish(node, &["device.1.state", "unread"]);
    publish(node, &["device.1.job", "waiting"]);

    let classes = node.data_dir().join("classes.toml");
    fs::write(&classes, AFTER).unwrap();
    command(node, &["classes", "apply", classes.to_str().unwrap(), "--yes"]).good();
    publish(node, &["device.1.state", "after"]);
    wait_until("all replicas are in sync", || status(node)["partitions"]["moving"] == 0);
    let data_dirs: Vec<_> = nodes.into_iter().map(NodeProcess::kill).collect();
    for (number, data_dir) in (1..).zip(data_dirs) {
        pack(&data_dir, &directory.join(format!("node-{number}.tar.gz")));
    }
}

#[test]
fn cluster_of_each_version_keeps_what_it_had_before_a_split() {
    for version in versions() {
        let directory = version.join("split-cluster");
        let unpack = |number| {
            unpack_file(&directory.join(format!("node-{number}.tar.gz")), &format!("split-{number}"))
        };
        let nodes = start_three(|| Command::new(PROGRAM), AFTER, unpack);
        all_ready(&nodes);
        for node in &nodes {
            assert_eq!(history(node, "device.1.state"), ["before", "unread", "after"]);
            assert_eq!(receive(node, 1, &["device.1.state", "--start", "values"]).bodies(), ["before"]);
        }
        let cursor = nodes[0].data_dir().join("filter.cursor");
        fs::copy(directory.join("filter.cursor"), &cursor).unwrap();
        let resumed = receive(&nodes[0], 2, &["device.*.state", "--cursor-file", cursor.to_str().unwrap()]);
        assert_eq!(resumed.bodies(), ["unread", "after"]);
        assert_eq!(receive(&nodes[0], 1, &GROUP).bodies(), ["waiting"]);
        wait_until("the new defaults apply", || {
            command(&nodes[0], &["classes", "--json"])
                .json()
                .pop()
                .is_some_and(|all| all["retain_messages"].is_null())
        });
    }
}
