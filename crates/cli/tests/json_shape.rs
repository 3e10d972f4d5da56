//! The command line and the HTTP API print the same JSON for the same message, gap, receipt and error.

use crate::command_line::{PROGRAM, client, multibeam, node, output, output_of, publish};
use crate::http_api::{Events, ask};
use crate::node_process::NodeProcess;
use serde_json::{Value, json};
use std::process::Command;

#[test]
fn events_are_the_same_in_sub_history_and_both_http_interfaces() {
    let node = NodeProcess::start(
        Command::new(PROGRAM),
        "[[class]]\npattern = 'a.b'\nstorage = 'memory'\nretain_messages = 2\nburst_seconds = 0\n",
    );
    publish(&node, &["a.b", "evicted"]);
    publish(&node, &["a.b", "two\nlines", "--header", "trace:7", "--last-value"]);
    output_of(client("pub", node.clients(), &["a.b", "-"]), b"\xff\n").good();
    let start = format!("{}:0", node.generation());
    let (_, page) = ask(&node, &format!("/v1/history?topic=a.b&after={start}"), "", &[]);
    let expected: &[Value] = page["events"].as_array().unwrap();
    assert_eq!(json!([expected[1]["headers"], expected[2]["base64"]]), json!([{ "trace": "7" }, "/w=="]));

    let history = output(client("history", node.clients(), &["a.b", "--json"])).good();
    assert_eq!(history.json(), expected);

    let sub =
        output(client("sub", node.clients(), &["a.b", "--after", &start, "--count", "2", "--json"])).good();
    let mut stream = Events::open(&node, &format!("topic=a.b&after={start}"), "", &[]);
    let streamed = ["subscribed", "gap", "message", "message"].map(|name| stream.next(name));
    assert_eq!(sub.json(), streamed);
    assert_eq!(&streamed[1..], expected);
}

#[test]
fn receipts_are_the_same_in_pub_notice_and_the_http_api() {
    let node = node();
    let generation = node.generation();
    let receipt = |topic: &str, partition: &str, offset: u64| {
        json!({
            "topic": topic,
            "partition": partition,
            "position": format!("{generation}:{offset}"),
            "replicas": 1,
        })
    };
    assert_eq!(ask(&node, "/v1/publish/alarm.fire", "", &["-d", "x"]).1, receipt("alarm.fire", "6/0", 1));
    assert_eq!(publish(&node, &["alarm.fire", "x", "--json"]).json(), [receipt("alarm.fire", "6/0", 2)]);
    let notice =
        output(multibeam(&["notice", "$notice.news", "x", "--json", "--admin", &node.admin().to_string()]));
    assert_eq!(notice.good().json(), [receipt("$notice.news", "1/0", 1)]);
}

#[test]
fn refusals_are_the_same_in_pub_and_the_http_api() {
    let node = node();
    let batch = json!({ "messages": [{ "topic": "$group.x", "text": "x" }] }).to_string();
    let results = ask(&node, "/v1/publish", "", &["-d", &batch]).1["results"].take();
    assert_eq!(json!([results[0]["code"], results[0]["number"]]), json!(["TOPIC_RESERVED", 17]));
    assert_eq!(json!(output(client("pub", node.clients(), &["$group.x", "x", "--json"])).json()), results);
}
