//! The procedures of the operations guide on real processes, with messages on disk.

use crate::command_line::{Ended, PROGRAM, client, multibeam, output, scratch, wait_until};
use crate::disk::start_fails;
use crate::node_process::NodeProcess;
use crate::ports::free_addresses;
use crate::processes::{agree, all_ready, begin, cluster, config, http, ready, start, status};
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

const CLASS: &str = "[[class]]\npattern = 'log.{id}'\npartitions = 6\nstorage = 'disk'\n";

/// Enough keys to reach every partition.
const KEYS: usize = 30;

/// Nodes that can be stopped and started, and the messages that they have acknowledged.
struct Site {
    addresses: Vec<SocketAddr>,
    sections: String,
    nodes: Vec<Option<NodeProcess>>,
    acknowledged: Vec<String>,
}

impl Site {
    /// A cluster that has one message in each topic. `settings` are more lines of the section `[cluster]`.
    fn new(count: usize, settings: &str) -> Self {
        let addresses = free_addresses(count);
        let sections = format!("{settings}\n{CLASS}");
        let nodes: Vec<_> = addresses.iter().map(|own| start(*own, &addresses[..3], &sections)).collect();
        begin(&nodes);
        let nodes = nodes.into_iter().map(Some).collect();
        let mut site = Self { addresses, sections, nodes, acknowledged: Vec::new() };
        site.await_replicas();
        site.publish("first");
        site
    }

    fn node(&self, at: usize) -> &NodeProcess {
        self.nodes[at].as_ref().unwrap()
    }

    fn any_node(&self) -> &NodeProcess {
        self.nodes.iter().flatten().next().unwrap()
    }

    fn name(&self, at: usize) -> String {
        self.addresses[at].to_string()
    }

    fn stop(&mut self, at: usize) -> PathBuf {
        let (ended, data_dir) = self.nodes[at].take().unwrap().stop();
        assert!(ended.success(), "{ended}");
        data_dir
    }

    fn start(&mut self, at: usize, data_dir: PathBuf) {
        let config = config(self.addresses[at], &self.addresses[..3], &self.sections);
        self.nodes[at] = Some(NodeProcess::start_in(Command::new(PROGRAM), &config, data_dir));
    }

    fn await_ready(&self) {
        self.nodes.iter().flatten().for_each(|node| all_ready(std::slice::from_ref(node)));
    }

    fn await_replicas(&self) {
        wait_until("all replicas are in sync", || status(self.any_node())["partitions"]["moving"] == 0);
    }

    /// Publishes one message to each topic.
    fn publish(&mut self, body: &str) {
        let keys = (0..KEYS).map(|key| key.to_string()).collect::<Vec<_>>().join(",");
        output(client("pub", self.any_node().clients(), &["log.*", body, "--keys", &keys])).good();
        self.acknowledged.extend(std::iter::repeat_n(body.to_owned(), KEYS));
    }

    /// Publishes a message that may be lost later, and returns the generation of its position.
    fn generation_of_publish(&self, body: &str) -> String {
        let stored = output(client("pub", self.any_node().clients(), &["log.0", body, "--json"])).good();
        stored.json()[0]["position"].as_str().unwrap().split_once(':').unwrap().0.to_owned()
    }

    #[track_caller]
    fn assert_nothing_lost(&self) {
        let mut bodies =
            output(client("history", self.any_node().clients(), &["log.*", "--json"])).good().bodies();
        let mut expected = self.acknowledged.clone();
        bodies.sort();
        expected.sort();
        assert_eq!(bodies, expected);
    }

    fn may_stop(&self, at: usize, options: &[&str]) -> Ended {
        cluster(self.any_node(), &[&["may-stop", &self.name(at)], options].concat())
    }
}

fn copy_files(from: &Path, name: &str) -> PathBuf {
    let to = scratch(name);
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
    to
}

/// Starts a node that the cluster has to refuse, and waits until its log says why.
fn start_refused(config: &str, data_dir: PathBuf, reason: &str) -> NodeProcess {
    let log = data_dir.join("log");
    let mut command = Command::new(PROGRAM);
    command.stderr(File::create(&log).unwrap());
    let node = NodeProcess::start_in(command, config, data_dir);
    wait_until(&format!("the log says {reason:?}"), || fs::read_to_string(&log).unwrap().contains(reason));
    assert_eq!(ready(&node).0, 503);
    node
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn rolling_restart_asks_whether_each_node_may_stop() {
    let mut site = Site::new(3, "");
    for at in 0..3 {
        site.may_stop(at, &["--wait", "1m"]).good();
        let data_dir = site.stop(at);
        site.publish(&format!("without {at}"));
        let refused = site.may_stop((at + 1) % 3, &[]);
        assert_eq!(refused.code, Some(1), "{refused:?}");
        assert!(refused.stderr.contains("1 of 3 voters"), "{refused:?}");
        assert!(refused.stderr.contains("fewer than min_in_sync"), "{refused:?}");
        site.start(at, data_dir);
        site.await_ready();
    }
    site.assert_nothing_lost();
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn advice_for_a_lost_file_of_messages_restores_the_replicas() {
    let mut site = Site::new(3, "");
    // Each node loses its file in turn, so the messages survive only if they are really copied.
    for at in 0..3 {
        site.may_stop(at, &["--wait", "1m"]).good();
        let data_dir = site.nodes[at].take().unwrap().kill();
        fs::remove_file(data_dir.join("messages")).unwrap();
        let config = config(site.addresses[at], &site.addresses, &site.sections);
        start_fails(&data_dir, &config, &["delete the file journal too", "from the other replicas"]);

        fs::remove_file(data_dir.join("journal")).unwrap();
        site.start(at, data_dir);
        site.await_ready();
    }
    site.assert_nothing_lost();
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn any_two_nodes_serve_after_all_were_stopped_in_turn() {
    for missing in 0..3 {
        let mut site = Site::new(3, "");
        let mut data_dirs = vec![site.stop(0)];
        site.publish("while the first is down");
        data_dirs.extend([site.stop(1), site.stop(2)]);
        fs::remove_dir_all(&data_dirs[missing]).unwrap();
        for (at, data_dir) in data_dirs.into_iter().enumerate().filter(|(at, _)| *at != missing) {
            site.start(at, data_dir);
        }
        site.await_ready();
        site.publish("after the start");
        site.assert_nothing_lost();
    }
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn all_disks_are_replaced_as_soon_as_each_node_is_ready() {
    let mut site = Site::new(3, "");
    for at in 0..3 {
        let data_dir = site.nodes[at].take().unwrap().kill();
        fs::remove_dir_all(&data_dir).unwrap();
        site.start(at, data_dir);
        site.await_ready();
    }
    site.publish("on new disks");
    site.assert_nothing_lost();
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn five_nodes_shrink_to_three_and_drained_ones_stay_up_if_configured() {
    let mut site = Site::new(5, "exit_when_drained = false");
    for at in 0..2 {
        cluster(site.node(4), &["drain", &site.name(at)]).good();
        wait_until("it reports that it is drained", || ready(site.node(at)) == (503, "drained".to_owned()));
        assert!(site.node(at).get("/healthz").contains("drained"));
        let request = "GET /v1/history?topic=log.0 HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
        assert!(http(site.node(at).admin(), request).1.contains("has left its cluster"));
        site.nodes[at] = None;
        site.publish(&format!("without {at}"));
    }
    assert_eq!(status(site.any_node())["voters"].as_array().unwrap().len(), 3);
    site.assert_nothing_lost();
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn marked_snapshots_keep_their_messages_in_a_new_generation() {
    let mut site = Site::new(3, "");
    let data_dirs = [0, 1, 2].map(|at| site.stop(at));
    let snapshots = [0, 1, 2].map(|at| copy_files(&data_dirs[at], &format!("snapshot-{at}")));
    data_dirs.into_iter().enumerate().for_each(|(at, data_dir)| site.start(at, data_dir));
    site.await_ready();
    let lost = site.generation_of_publish("after the snapshots");
    site.nodes.fill_with(|| None);

    for (at, snapshot) in snapshots.into_iter().enumerate() {
        output(multibeam(&["mark-restored", "--data-dir", snapshot.to_str().unwrap()])).good();
        site.start(at, snapshot);
    }
    site.await_ready();
    site.assert_nothing_lost();
    let new = site.generation_of_publish("after the restore");
    assert_ne!(new, lost);
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn recovery_keeps_the_copy_of_a_survivor_that_was_not_in_sync() {
    let mut site = Site::new(3, "");
    let data_dir = site.stop(0);
    site.nodes.fill_with(|| None);
    site.start(0, data_dir);
    wait_until("it is recovered", || cluster(site.node(0), &["recover", "--yes"]).code == Some(0));
    site.await_ready();
    site.publish("after the recovery");
    site.assert_nothing_lost();
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn recovery_does_not_reuse_positions_that_the_survivor_has_missed() {
    let mut site = Site::new(3, "");
    // A node that is killed does not learn that it is no longer in sync.
    let data_dir = site.nodes[0].take().unwrap().kill();
    let lost = site.generation_of_publish("without the survivor");
    site.nodes.fill_with(|| None);
    site.start(0, data_dir);
    wait_until("it is recovered", || cluster(site.node(0), &["recover", "--yes"]).code == Some(0));
    site.await_ready();
    site.assert_nothing_lost();
    assert_ne!(site.generation_of_publish("after the recovery"), lost);
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn copies_of_a_node_and_nodes_of_another_cluster_are_refused() {
    let mut site = Site::new(3, "cluster_name = 'production'");
    let data_dir = site.stop(2);
    let copy = copy_files(&data_dir, "copied-disk");
    site.start(2, data_dir);
    site.await_ready();
    let originals: Vec<&NodeProcess> = site.nodes.iter().flatten().collect();
    let members = agree(&originals, 3);

    let others = free_addresses(3);
    let config =
        |at: usize, settings: &str| config(others[at], &site.addresses, &format!("{settings}\n{CLASS}"));
    let same_name = format!("cluster_name = 'production'\nname = '{}'", site.name(2));
    let _refused = [
        start_refused(&config(0, "cluster_name = 'production'"), copy, "have the same"),
        start_refused(&config(1, &same_name), scratch("copied-name"), "have the same name"),
        start_refused(&config(2, "cluster_name = 'test'"), scratch("other-cluster"), "cluster.cluster_name"),
    ];
    assert_eq!(agree(&originals, 3), members);
    site.publish("beside the copies");
    site.assert_nothing_lost();
}
