//! `multibeam history`: retained messages, gaps, and that the command exits.

use crate::command_line::{Ended, PROGRAM, client, node, output, output_of, publish};
use crate::node_process::NodeProcess;
use serde_json::json;
use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

fn history(node: &NodeProcess, args: &[&str]) -> Ended {
    output(client("history", node.clients(), args)).good()
}

#[test]
fn history_prints_retained_messages_and_exits() {
    let node = node();
    let generation = node.generation();
    output_of(client("pub", node.clients(), &["a.b", "-"]), b"one\ntwo\nthree\n").good();
    let last_two = format!("a.b {generation}:2 two\na.b {generation}:3 three\n");
    assert_eq!(history(&node, &["a.b"]).stdout, format!("a.b {generation}:1 one\n{last_two}"));
    assert_eq!(history(&node, &["a.b", "--last", "2"]).stdout, last_two);
    assert_eq!(history(&node, &["a.b", "--last", "9"]).stdout.lines().count(), 3);
    let last = history(&node, &["a.b", "--last", "1", "--json"]);
    let expected =
        json!({ "type": "message", "topic": "a.b", "position": format!("{generation}:3"), "text": "three" });
    let mut found = last.json();
    assert_eq!(found.len(), 1, "{last:?}");
    for key in ["partition", "time"] {
        found[0].as_object_mut().unwrap().remove(key).unwrap();
    }
    assert_eq!(found[0], expected);
}

#[test]
fn history_of_empty_topic_says_so() {
    let node = node();
    for args in [&["a.b"][..], &["a.b", "--json"], &["a.b", "--last", "3"]] {
        let ended = history(&node, args);
        assert_eq!((ended.stdout.as_str(), ended.stderr.as_str()), ("", "a.b has no retained messages\n"));
    }
}

fn node_without_bursts() -> NodeProcess {
    NodeProcess::start(
        Command::new(PROGRAM),
        "[[class]]\npattern = '>'\nstorage = 'memory'\nretain_messages = 256\nburst_seconds = 0\n",
    )
}

#[test]
fn history_has_all_of_a_burst() {
    let node = node();
    publish(&node, &["a.b", "x", "--count", "3000"]);
    assert_eq!(history(&node, &["a.b", "--json"]).messages().len(), 3000);
}

#[test]
fn history_reports_evicted_messages() {
    let node = node_without_bursts();
    let generation = node.generation();
    publish(&node, &["a.b", "x", "--count", "300"]);
    let ended = history(&node, &["a.b"]);
    let mut lines = ended.stdout.lines();
    let gap = format!(
        "messages after {generation}:0 up to {generation}:44 were not delivered, because they are no longer \
         retained (overflow)"
    );
    assert_eq!(lines.next(), Some(&*format!("--- gap in a.b: {gap} ---")));
    assert_eq!(lines.next(), Some(&*format!("a.b {generation}:45 x")));
    assert_eq!(lines.count(), 255);
    let printed = history(&node, &["a.b", "--json"]).json();
    assert_eq!(printed[0]["to"], format!("{generation}:44"));
    assert_eq!(printed.len(), 257);
}

#[test]
fn history_ends_while_messages_arrive() {
    let node = node_without_bursts();
    publish(&node, &["a.b", "x"]);
    let args = ["a.b", "y", "--count", "100000", "--rate", "2000"];
    let mut publisher = client("pub", node.clients(), &args).spawn().unwrap();
    for _ in 0..10 {
        let kept = history(&node, &["a.b", "--json"]).messages().len();
        assert!((1..=256).contains(&kept), "{kept}");
    }
    publisher.kill().unwrap();
    publisher.wait().unwrap();
}

#[test]
fn history_of_a_filter_covers_all_its_topics() {
    let node = node();
    for topic in ["alarm.fire", "alarm.water", "alarm.fire.north", "chat.room"] {
        publish(&node, &[topic, topic]);
    }
    let mut bodies = history(&node, &["alarm.>", "--json"]).bodies();
    bodies.sort();
    assert_eq!(bodies, ["alarm.fire", "alarm.fire.north", "alarm.water"]);
    let ended = history(&node, &["news.*"]);
    assert_eq!(ended.stderr, "news.* has no retained messages\n");
}

#[test]
fn retention_of_a_class_applies() {
    let config = "[[class]]\npattern = 'price.*'\nretain_messages = 2\nburst_seconds = 0\n";
    let node = NodeProcess::start(Command::new(PROGRAM), config);
    publish(&node, &["price.oil", "x", "--count", "5"]);
    let ended = history(&node, &["price.oil"]);
    let generation = node.generation();
    let expected = format!(
        "--- gap in price.oil: messages after {generation}:0 up to {generation}:3 were not delivered, \
         because they are no longer retained (overflow) ---\n\
         price.oil {generation}:4 x\nprice.oil {generation}:5 x\n"
    );
    assert_eq!(ended.stdout, expected);
}

/// The cursor that the command prints for the next older page.
fn older(ended: &Ended) -> Option<&str> {
    ended.stderr.split_once("--before ").map(|(_, cursor)| cursor.trim())
}

#[test]
fn history_pages_backwards_over_several_partitions() {
    let node = NodeProcess::start(Command::new(PROGRAM), "[[class]]\npattern = 'room.{id}'\n");
    let bodies: Vec<String> = (0..12).map(|number| number.to_string()).collect();
    for (number, body) in bodies.iter().enumerate() {
        publish(&node, &[&format!("room.{}", number % 7), body]);
        // Partitions are merged by time, in milliseconds.
        std::thread::sleep(Duration::from_millis(3));
    }
    let newest = history(&node, &["room.*", "--last", "5", "--json"]);
    assert_eq!(newest.bodies(), bodies[7..]);
    let partitions: BTreeSet<_> =
        newest.messages().iter().map(|line| line["partition"].to_string()).collect();
    assert!(partitions.len() > 1, "{newest:?}");
    let before =
        |page: &Ended| history(&node, &["room.*", "--last", "5", "--before", older(page).unwrap(), "--json"]);
    let middle = before(&newest);
    assert_eq!(middle.bodies(), bodies[2..7]);
    let oldest = before(&middle);
    assert_eq!(oldest.bodies(), bodies[..2]);
    assert_eq!(older(&oldest), None);
}

#[test]
fn history_is_not_limited_to_one_page() {
    let node =
        NodeProcess::start(Command::new(PROGRAM), "[[class]]\npattern = 'log.*'\nretain_messages = 4000\n");
    let bodies: Vec<String> = (0..2500).map(|number| number.to_string()).collect();
    output_of(client("pub", node.clients(), &["log.web", "-"]), bodies.join("\n").as_bytes()).good();
    for topic in ["log.web", "log.*"] {
        assert_eq!(history(&node, &[topic, "--json"]).bodies(), bodies);
        let newest = history(&node, &[topic, "--last", "2100", "--json"]);
        assert_eq!(newest.bodies(), bodies[400..]);
        let rest = history(&node, &[topic, "--last", "400", "--before", older(&newest).unwrap(), "--json"]);
        assert_eq!(rest.bodies(), bodies[..400]);
        assert_eq!(older(&rest), None);
    }
}

#[test]
fn history_and_sub_start_at_a_time() {
    let node = node();
    for body in ["one", "two", "three"] {
        publish(&node, &["a.b", body]);
        std::thread::sleep(Duration::from_millis(20));
    }
    let all = history(&node, &["a.b", "--since", "10m", "--json"]);
    assert_eq!(all.bodies(), ["one", "two", "three"]);
    let second = all.messages().remove(1);
    let time = second["time"].as_str().unwrap();
    for topic in ["a.b", "a.*"] {
        let since = history(&node, &[topic, "--since", time, "--json"]);
        assert_eq!(since.bodies(), ["two", "three"]);
        assert_eq!(since.json().len(), 2, "{since:?}");
        let sub = output(client("sub", node.clients(), &[topic, "--since", time, "--count", "2", "--json"]));
        assert_eq!(sub.good().bodies(), ["two", "three"]);
    }
    let none = history(&node, &["a.b", "--since", "1ms"]);
    assert_eq!((&*none.stdout, &*none.stderr), ("", "a.b has no retained messages in that range\n"));
}
