//! Last values: `pub --last-value` and `sub --start values`, on one node and in a cluster.

use crate::command_line::{PROGRAM, Subscriber, client, node, output, publish};
use crate::node_process::NodeProcess;
use crate::ports::free_addresses;
use crate::processes::{begin, restart, start};
use serde_json::json;
use std::process::Command;

/// A class that retains one message of each topic.
const CLASS: &str =
    "[[class]]\npattern = 'price.*'\npartitions = 4\nretain_messages = 1\nburst_seconds = 0\n";

/// The bodies of the first `count` messages that a subscriber from the values gets, sorted.
#[track_caller]
fn values(node: &NodeProcess, topic: &str, count: usize) -> Vec<String> {
    let args = [topic, "--start", "values", "--count", &count.to_string(), "--json"];
    let ended = output(client("sub", node.clients(), &args)).good();
    assert!(ended.json().iter().all(|line| line["type"] != "gap"), "{ended:?}");
    assert!(ended.messages().iter().all(|message| message["last_value"] == true), "{ended:?}");
    let mut bodies = ended.bodies();
    bodies.sort();
    bodies
}

#[test]
fn last_values_outlive_the_retention_of_their_class() {
    let node = NodeProcess::start(Command::new(PROGRAM), CLASS);
    for (topic, body) in [("price.oil", "70"), ("price.gas", "3"), ("price.oil", "71")] {
        publish(&node, &[topic, body, "--last-value"]);
        publish(&node, &[topic, "rumour", "--count", "3"]);
    }
    let retained = output(client("history", node.clients(), &["price.*", "--json"])).good();
    assert_eq!(retained.bodies(), ["rumour"; 2]);
    assert_eq!(values(&node, "price.*", 2), ["3", "71"]);
    assert_eq!(values(&node, "price.oil", 1), ["71"]);
}

#[test]
fn empty_last_value_deletes_the_value_and_is_delivered() {
    let node = node();
    publish(&node, &["alarm.fire", "on", "--last-value"]);
    publish(&node, &["alarm.water", "off", "--last-value"]);
    let subscribe = |count| {
        Subscriber::start(node.clients(), &["alarm.*"], &["--start", "values", "--count", count, "--json"])
    };
    let mut early = subscribe("3");
    for body in ["on", "off"] {
        let line = early.line();
        assert!(line.contains(&format!("\"text\":\"{body}\"")), "{line}");
    }
    publish(&node, &["alarm.fire", "", "--last-value"]);
    let deletion = early.end().good().messages().remove(0);
    assert_eq!((&deletion["text"], &deletion["last_value"]), (&json!(""), &json!(true)));

    let late = subscribe("2");
    publish(&node, &["alarm.test", "later"]);
    assert_eq!(late.end().good().bodies(), ["off", "later"]);
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn last_values_survive_the_restart_of_each_node_in_turn() {
    let voters = free_addresses(3);
    let mut nodes: Vec<NodeProcess> = voters.iter().map(|own| start(*own, &voters, CLASS)).collect();
    begin(&nodes);
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h"];
    for key in keys {
        publish(&nodes[0], &[&format!("price.{key}"), key, "--last-value"]);
    }
    // These evict the values from the retained messages.
    publish(&nodes[0], &["price.*", "rumour", "--keys", &keys.join(",")]);
    for at in 0..nodes.len() {
        restart(&mut nodes, at, &voters, CLASS);
    }
    for node in &nodes {
        assert_eq!(values(node, "price.*", keys.len()), keys);
    }
}
