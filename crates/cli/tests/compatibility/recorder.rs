//! Recorder: writes the fixtures of this version that need real processes. `just record-fixtures` runs it.

use super::{
    all_messages, publish_once, resume_mqtt_session, scripted_clients, split_cluster, start, start_with,
    unpack,
};
use crate::command_line::{PROGRAM, client, output, publish, scratch, wait_until};
use crate::custom_build;
use crate::disk::{await_no_lag, command, receive};
use crate::http_api::{Events, ask};
use crate::mqtt::Device;
use crate::node_process::NodeProcess;
use crate::ports::free_addresses;
use crate::processes::{self, agreed, begin, status};
use crate::proxy::Proxy;
use multibeam_fixtures::{Side, is_recording, own_version, write};
use multibeam_wire::Step;
use multibeam_wire::link::{LinkDecoder, LinkDirection, LinkPayload};
use std::fs;
use std::path::Path;
use std::process::Command;

/// The section `[auth]` comes last, so that a test can append the path of its key.
const CONFIG: &str = "shards = 2

[[class]]
pattern = 'order.{id}'
storage = 'disk'
partitions = 4

[[class]]
pattern = 'price.*'
storage = 'disk'
retain_messages = 1
burst_seconds = 0

[auth]
anonymous = 'publish >, subscribe > $group.*, manage admin'
";

#[test]
#[ignore = "it writes to the repository"]
fn record_fixtures() {
    if !is_recording() {
        return;
    }
    let version = own_version();
    write(&version.join("node.toml"), CONFIG);
    write(&version.join("frames.txt"), include_str!("../../../wire/tests/goldens/frames.txt"));
    record_files(&version);
    record_clients(&version);
    record_nodes(&version.join("nodes"));
    split_cluster::record(&version.join("split-cluster"));
}

/// A node whose wall clock is 100 years ahead. No setting keeps a group or an MQTT session for more than 50
/// days, so data with the true date would expire, and the tests would begin to fail.
pub(super) fn node_in_the_future() -> Command {
    // The program faketime would not pass signals on, so the node only loads its library.
    let library = Command::new("faketime").args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"]).output();
    let library = String::from_utf8(library.expect("faketime is installed").stdout).unwrap();
    let mut node = custom_build::small_journal();
    node.envs([("LD_PRELOAD", library.trim()), ("FAKETIME", "+100y"), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")]);
    node
}

fn record_files(version: &Path) {
    let node = start_with(node_in_the_future(), version, scratch("recorder-files"));
    fill_store(&node);
    save_cursors(&node, &version.join("cursors"));
    let node = start_with(node_in_the_future(), version, node.stop().1);
    publish(&node, &["user.1.msg", "waiting"]);
    publish(&node, &["price.gas", "3.2", "--last-value"]);
    publish(&node, &["order.1", "in the journal", "--header", "step:2"]);

    let messages: String = all_messages(&node).iter().map(|message| format!("{message}\n")).collect();
    write(&version.join("messages.jsonl"), &messages);
    command(&node, &["backup", version.join("node.backup").to_str().unwrap()]).good();
    command(&node, &["backup", "--metadata-only", version.join("metadata.json").to_str().unwrap()]).good();

    let data_dir = node.kill();
    let has = |file: &str, text: &str| {
        String::from_utf8_lossy(&fs::read(data_dir.join(file)).unwrap()).contains(text)
    };
    assert!(has("messages", "in the store"));
    assert!(has("journal", "in the journal"));
    assert!(!has("messages", "in the journal"), "the journal was flushed too early");
    pack(&data_dir, &version.join("data.tar.gz"));
}

/// Moves the data directory of a node that has ended into an archive.
pub(super) fn pack(data_dir: &Path, archive: &Path) {
    let mut tar = Command::new("tar");
    tar.args(["--owner=0", "--group=0", "--numeric-owner", "-czf"]).arg(archive);
    tar.arg("-C").arg(data_dir).args(["consensus", "journal", "lock", "messages"]);
    output(tar).good();
    fs::remove_dir_all(data_dir).unwrap();
}

fn fill_store(node: &NodeProcess) {
    publish(node, &["order.1", "in the store", "--header", "step:1", "--ttl", "2h"]);
    publish_once(node);
    publish(node, &["order.3", "purged"]);
    command(node, &["purge", "order.3"]).good();
    publish(node, &["price.oil", "71.5", "--last-value"]);
    publish(node, &["price.oil", "takes the place of the value in the history"]);

    let mut sign = Command::new("faketime");
    sign.args(["-f", "+100y", PROGRAM, "token", "ann", "--publish", ">", "--key"])
        .arg(node.data_dir().join("key"));
    let ann = String::from_utf8(sign.output().unwrap().stdout).unwrap();
    crate::http_api::publish(node, "user.1.msg", ann.trim(), "done");
    assert_eq!(receive(node, 1, &["user.1.msg", "--group", "mail"]).bodies(), ["done"]);
    await_no_lag(node);

    assert_eq!(Device::persistent(node.clients(), "till").subscribe("order/1"), 1);
    let (status, answer) = ask(node, "/v1/disconnect", "", &["--json", r#"{"sub": "mallory"}"#]);
    assert_eq!(status, 200, "{answer}");
}

/// Saves cursors that are after all messages so far.
fn save_cursors(node: &NodeProcess, cursors: &Path) {
    let mut events = Events::open(node, "topic=order.*&topic=user.2.msg", "", &[]);
    events.next("subscribed");
    events.next("subscribed");
    write(&cursors.join("event-id.txt"), &format!("{}\n", events.last_id));
    for (topic, name, count) in [("order.1", "topic.cursor", "1"), ("order.*", "filter.cursor", "3")] {
        let mut subscribe = client("sub", node.clients(), &[topic, "--start", "first", "--count", count]);
        subscribe.arg("--cursor-file").arg(cursors.join(name));
        output(subscribe).good();
    }
}

/// The clients talk to a node that has started from the recorded data directory, so a replay gets the same
/// positions.
fn record_clients(version: &Path) {
    let node = start(version, unpack(version, "recorder-clients"));
    let proxy = Proxy::recording(node.clients());
    let mut device = resume_mqtt_session(proxy.address);
    device.receive();
    device.subscribe("door/+");
    device.publish("order/8", b"from a device");
    drop(device);
    let mut names = vec!["mqtt"];
    for (name, command, args) in [
        ("native-1-subscribe", "sub", ["order.1", "--start", "first", "--count", "2"]),
        ("native-2-last-values", "sub", ["price.*", "--start", "values", "--count", "2"]),
        ("native-3-publish", "pub", ["order.9", "from a client", "--header", "a:b", "--last-value"]),
    ] {
        output(client(command, proxy.address, &args)).good();
        names.push(name);
    }
    scripted_clients::mqtt_5(proxy.address);
    scripted_clients::websocket(proxy.address);
    scripted_clients::centrifuge(proxy.address);
    names.extend(["mqtt-5", "websocket", "centrifuge"]);
    let conversations = proxy.conversations();
    assert_eq!(conversations.len(), names.len());
    for (conversation, name) in conversations.iter().zip(names) {
        conversation.write(&version.join(format!("clients/{name}.txt")));
    }
}

/// Three nodes form a cluster and replicate messages. Then one of them stops.
fn record_nodes(directory: &Path) {
    let addresses = free_addresses(3);
    let proxies: Vec<_> = addresses.iter().map(|address| Proxy::recording(*address)).collect();
    let voters: Vec<_> = proxies.iter().map(|proxy| proxy.address).collect();
    let class = "[[class]]\npattern = 'user.{id}.msg'\nstorage = 'disk'\npartitions = 1";
    let start = |at: usize| {
        let sections = format!("name = 'node-{at}'\nadvertise = '{}'\n{class}", voters[at]);
        processes::start(addresses[at], &voters, &sections)
    };
    let mut nodes: Vec<_> = (0..3).map(start).collect();
    begin(&nodes);
    wait_until("all replicas are in sync", || status(&nodes[0])["partitions"]["moving"] == 0);
    for node in &nodes {
        publish(node, &["user.1.msg", "replicated"]);
    }
    fs::remove_dir_all(nodes.remove(2).stop().1).unwrap();
    processes::agree(&[&nodes[0], &nodes[1]], 2);
    let (epoch, digest, _) = agreed(&status(&nodes[0]));
    write(&directory.join("epoch-and-digest.txt"), &format!("{epoch} {digest}\n"));
    for (number, conversation) in proxies.iter().flat_map(Proxy::conversations).enumerate() {
        let bytes = conversation.sent_by(Side::Dialler);
        if let Ok(Step::Frame(frame, _)) = LinkDecoder::new(LinkDirection::ToAcceptor).step(&bytes)
            && let LinkPayload::Hello(hello) = frame.payload
            // Connections that end with their handshake add nothing.
            && conversation.chunks.len() > 3
        {
            let purpose = format!("{:?}", hello.purpose).to_lowercase();
            conversation.write(&directory.join(format!("{purpose}-{number:02}.txt")));
        }
    }
}
