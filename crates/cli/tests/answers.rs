//! P18: what a node says about gaps, pages of history and lags is true.

use crate::command_line::{PROGRAM, client, multibeam, output, publish, scratch, wait_until};
use crate::disk::{command, receive};
use crate::http_api::ask;
use crate::mqtt::Device;
use crate::node_process::NodeProcess;
use serde_json::{Value, json};
use std::process::Command;

const ORDERS: &str = "[[class]]\npattern = 'order.*'\npartitions = 2\n";

/// The bodies and the reasons of the gaps in all pages before a cursor, through the HTTP API.
fn pages_before(node: &NodeProcess, topic: &str, cursor: &Value) -> Vec<String> {
    let (_, page) = ask(
        node,
        "/v1/history",
        "",
        &[
            "--get",
            "-d",
            "limit=3",
            "-d",
            &format!("topic={topic}"),
            "--data-urlencode",
            &format!("before={}", cursor.as_str().unwrap()),
        ],
    );
    let mut all = if page["more"] == true { pages_before(node, topic, &page["cursor"]) } else { Vec::new() };
    all.extend(page["events"].as_array().unwrap().iter().map(describe));
    all
}

fn describe(event: &Value) -> String {
    event["text"].as_str().or(event["reason"].as_str()).unwrap().to_owned()
}

#[test]
fn paging_backwards_across_a_restore_skips_nothing() {
    let scratch = scratch("paging-across-restore");
    let backup = scratch.join("backup").to_str().unwrap().to_owned();
    let kept = Vec::from_iter((10..26).map(|number| number.to_string()));
    let mut node = NodeProcess::start(Command::new(PROGRAM), ORDERS);
    for (index, body) in kept.iter().enumerate() {
        publish(&node, &[&format!("order.{}", index % 8), body]);
    }
    command(&node, &["backup", &backup]).good();
    let mut cursors = Vec::new();
    for config in [ORDERS, &ORDERS.replace('2', "8")] {
        node = NodeProcess::start_in(Command::new(PROGRAM), config, node.kill());
        publish(&node, &["order.1", "lost"]);
        for topic in ["order.1", "order.*"] {
            cursors
                .push((topic, ask(&node, &format!("/v1/cursor?topic={topic}"), "", &[]).1["cursor"].take()));
        }
    }
    let data_dir = scratch.join("restored");
    output(multibeam(&["restore", &backup, "--data-dir", data_dir.to_str().unwrap()])).good();
    let node = NodeProcess::start_in(Command::new(PROGRAM), ORDERS, data_dir);
    publish(&node, &["order.1", "new"]);

    for (topic, cursor) in cursors {
        let args = [topic, "--last", "100", "--before", cursor.as_str().unwrap(), "--json"];
        let by_sdk =
            output(client("history", node.clients(), &args)).good().json().iter().map(describe).collect();
        let mut expected =
            if topic == "order.1" { vec!["11".to_owned(), "19".to_owned()] } else { kept.clone() };
        expected.push("generation".to_owned());
        for mut found in [pages_before(&node, topic, &cursor), by_sdk] {
            found.sort();
            assert_eq!(found, expected, "{topic} before {cursor}");
        }
    }
}

#[test]
fn group_without_members_and_absent_session_show_their_real_lag() {
    for config in ["", "[[class]]\npattern = '>'\nstorage = 'memory'\n"] {
        let node = NodeProcess::start(Command::new(PROGRAM), config);
        Device::persistent(node.clients(), "device").subscribe("job/+/run");
        publish(&node, &["job.7.run", "done"]);
        receive(&node, 1, &["job.*.run", "--group", "workers"]);
        let lags = || {
            let group = ask(&node, "/groups", "", &[]).1["groups"][0].take();
            let session = ask(&node, "/sessions", "", &[]).1["sessions"][0].take();
            json!([
                group["members"],
                group["lag"],
                group["lag_is_upper_bound"],
                session["unread"],
                session["unread_is_upper_bound"]
            ])
        };
        publish(&node, &["job.7.log", "other", "--count", "500"]);
        wait_until("nothing waits for the group", || lags() == json!([[], 0, false, 1, false]));
        publish(&node, &["job.7.run", "open", "--count", "3000"]);
        publish(&node, &["job.7.log", "other"]);
        publish(&node, &["job.7.run", "late", "--ttl", "1s"]);
        wait_until("the jobs wait", || lags() == json!([[], 3000, false, 3001, false]));
    }
}

#[test]
fn saved_cursor_with_many_partitions_continues_after_a_split() {
    let config = ORDERS.replace('2', "300");
    let node = NodeProcess::start(Command::new(PROGRAM), &config);
    for order in 0..40 {
        publish(&node, &[&format!("order.{order}"), "seen"]);
    }
    let cursor = ask(&node, "/v1/cursor?topic=order.*", "", &[]).1["cursor"].take();
    let node = NodeProcess::start_in(Command::new(PROGRAM), &config.replace("300", "600"), node.kill());
    publish(&node, &["order.1", "new"]);
    assert_eq!(receive(&node, 1, &["order.*", "--after", cursor.as_str().unwrap()]).bodies(), ["new"]);
}
