//! What a node does with its built-in classes: what it keeps, how it shares its memory, and what it says
//! about losses.

use crate::command_line::{PROGRAM, client, node, output, publish, scratch, wait_until};
use crate::disk::{command, receive};
use crate::node_process::NodeProcess;
use serde_json::Value;
use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

fn history(node: &NodeProcess, args: &[&str]) -> Vec<Value> {
    output(client("history", node.clients(), &[args, &["--json"]].concat())).good().json()
}

#[test]
fn messages_and_values_survive_a_stop_and_a_kill_without_any_configuration() {
    let first = node();
    publish(&first, &["alarm.fire", "third floor", "--last-value"]);
    let second = NodeProcess::start_in(Command::new(PROGRAM), "", first.stop().1);
    publish(&second, &["alarm.fire", "again", "--count", "1500"]);
    let node = NodeProcess::start_in(Command::new(PROGRAM), "", second.kill());
    assert_eq!(receive(&node, 1501, &["alarm.*", "--start", "first"]).bodies()[0], "third floor");
    assert_eq!(receive(&node, 1, &["alarm.fire", "--start", "values"]).bodies(), ["third floor"]);
    assert_eq!(node.get("/classes/shortened").trim(), "[]");
}

#[test]
fn backup_names_the_classes_in_memory() {
    let node =
        NodeProcess::start(Command::new(PROGRAM), "[[class]]\npattern = 'price.*'\nstorage = 'memory'");
    publish(&node, &["order.7", "paid"]);
    let saved = command(&node, &["backup", node.data_dir().join("backup").to_str().unwrap()]).good();
    assert!(
        saved.stdout.contains("saved 1 message") && saved.stderr.ends_with("in memory: price.*\n"),
        "{saved:?}"
    );
}

#[test]
fn progress_over_readings_at_qos_0_needs_no_sync_on_a_standalone_node() {
    const CONNECT: &[u8] = b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x00\x00\x00";
    const SUBSCRIBE: &[u8] = b"\x82\x12\x00\x01\x00\x0d$share/g/tele\x00";
    const READING: &[u8] = b"\x30\x07\x00\x04tele7";
    let node = node();
    let mut device = TcpStream::connect(node.clients()).unwrap();
    device.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    device.write_all(&[CONNECT, SUBSCRIBE].concat()).unwrap();
    device.read_exact(&mut [0; 4 + 5]).unwrap();
    let mut send = |count| {
        for _ in 0..count {
            device.write_all(READING).unwrap();
            device.read_exact(&mut [0; READING.len()]).unwrap();
            // The group saves its progress between two readings.
            std::thread::sleep(Duration::from_millis(120));
        }
        node.metric("multibeam_disk_sync_seconds_count", "")
    };
    let before = send(5);
    let syncs = send(20) - before;
    assert!(syncs < 10, "{syncs} syncs");
}

#[test]
fn catch_all_class_uses_more_than_the_memory_of_one_shard() {
    let node = NodeProcess::start(
        Command::new(PROGRAM),
        "storage = 'memory'\nshards = 8\n[limits]\nmessages_bytes_max = 67108864\n",
    );
    // A shard's part is 8 MiB.
    publish(&node, &["orders.new", &"x".repeat(10_000), "--count", "2000"]);
    wait_until("all are counted", || node.metric("multibeam_stored_total", "") == 2000);
    assert_eq!(node.metric("multibeam_evicted_by_budget_total", ""), 0);
}

#[test]
fn start_at_a_time_before_a_restart_has_a_gap_and_a_start_at_the_first_message_has_none() {
    let before = NodeProcess::start(Command::new(PROGRAM), "storage = 'memory'");
    publish(&before, &["answer.1", "lost"]);
    let began = history(&before, &["answer.1"])[0]["time"].as_str().unwrap().to_owned();
    assert_eq!(history(&before, &["answer.1", "--since", "10m"]).len(), 1, "a new node has lost nothing");
    let node = NodeProcess::start_in(Command::new(PROGRAM), "storage = 'memory'", before.stop().1);
    publish(&node, &["other", "x"]);
    assert_eq!(history(&node, &["answer.1", "--since", &began])[0]["reason"], "generation");
    publish(&node, &["answer.1", "kept"]);
    let events = history(&node, &["answer.1", "--since", &began]);
    assert_eq!((&events[0]["reason"], &events[1]["text"]), (&"generation".into(), &"kept".into()));
    assert_eq!(history(&node, &["answer.1"]).len(), 1);
    let args = ["answer.1", "--start", "first", "--count", "1", "--json"];
    let subscribed = output(client("sub", node.clients(), &args)).good().json().remove(0);
    let known_since = subscribed["history_since"].as_str().unwrap();
    assert!(known_since > began.as_str(), "{subscribed}");
    assert_eq!(history(&node, &["answer.1", "--since", known_since]).len(), 1);
}

#[test]
fn lost_messages_are_counted_and_logged_with_client_and_topic() {
    let log = scratch("lost-messages").join("log");
    let mut command = Command::new(PROGRAM);
    command.stderr(File::create(&log).unwrap());
    let node = NodeProcess::start(
        command,
        "[[class]]\npattern = '>'\nstorage = 'memory'\nretain_messages = 10\nburst_seconds = 0\n",
    );
    let receipt = publish(&node, &["orders.new", "read", "--json"]);
    let cursor = history(&node, &["orders.new"])[0]["position"].as_str().unwrap().to_owned();
    publish(&node, &["orders.new", "unread", "--count", "100"]);
    assert_eq!(node.metric("multibeam_messages_lost_total", ""), 0, "{receipt:?}");
    output(client("sub", node.clients(), &["orders.new", "--after", &cursor, "--count", "10"]));
    wait_until("they are counted", || node.metric("multibeam_messages_lost_total", "") == 90);
    let log = std::fs::read_to_string(log).unwrap();
    let parts = ["WARN", "missed messages", "client=", "orders.new", "messages=90"];
    assert!(log.lines().any(|line| parts.iter().all(|part| line.contains(part))), "{log}");
}

/// Each worker writes the first progress of the group, while earlier workers write theirs or take its lanes.
#[test]
fn mqtt_workers_that_start_together_all_join_their_shared_subscription() {
    const CONNECT: &[u8] = b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x00\x00\x00";
    const SUBSCRIBE: &[u8] = b"\x82\x12\x00\x01\x00\x0d$share/g/jobs\x01";
    let node = node();
    let start = |_| {
        let mut worker = TcpStream::connect(node.clients()).unwrap();
        worker.write_all(&[CONNECT, SUBSCRIBE].concat()).unwrap();
        std::thread::sleep(Duration::from_micros(500));
        worker
    };
    let workers: Vec<TcpStream> = (0..20).map(start).collect();
    for mut worker in &workers {
        let mut answers = [0; 9];
        worker.read_exact(&mut answers).unwrap();
        assert_eq!(&answers, b"\x20\x02\x00\x00\x90\x03\x00\x01\x01");
    }
}
