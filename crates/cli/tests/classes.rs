//! `multibeam classes`, and classes in the configuration file of a node.

use crate::node_process::NodeProcess;
use serde_json::{Value, json};
use std::process::Command;

const PROGRAM: &str = env!("CARGO_BIN_EXE_multibeam");

#[track_caller]
fn classes(args: &[&str]) -> String {
    let output = Command::new(PROGRAM).arg("classes").args(args).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(output.stderr.is_empty(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn json_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn classes_prints_class_key_and_partition_of_a_topic() {
    let found = json_lines(&classes(&["--json", "user.42.msg", "alarm.fire.north"]));
    assert_eq!(
        found[0],
        json!({
            "topic": "user.42.msg",
            "class": "user.{id}.msg",
            "key": "42",
            "partition": "0/108",
            "of": 128,
        })
    );
    assert_eq!((&found[1]["class"], &found[1]["key"]), (&json!(">"), &json!("alarm.fire.north")));
    // The same as text. With a class from the file, a topic with the same key gets the same partition index.
    assert!(classes(&["user.42.msg"]).contains("0/108"));
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.toml");
    std::fs::write(&file, "[[class]]\npattern = 'chat.{room}.>'\npartitions = 500\n").unwrap();
    let file = file.to_str().unwrap();
    let found = json_lines(&classes(&["--config", file, "--json", "chat.7.a", "chat.7.b.c", "chat.8.a"]));
    assert_eq!(found[0]["partition"], found[1]["partition"]);
    assert_ne!(found[0]["partition"], found[2]["partition"]);
    let partition = found[0]["partition"].as_str().unwrap();
    assert!(partition.starts_with("0/"), "the file's class comes first, not {partition}");
}

#[test]
fn classes_of_example_file_are_valid() {
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/multibeam.toml");
    let found = json_lines(&classes(&["--config", example, "--json"]));
    let alarm = found.iter().find(|class| class["pattern"] == "alarm.*").unwrap();
    assert_eq!((&alarm["retain_messages"], &alarm["retain_seconds"]), (&json!(4096), &Value::Null));
    assert_eq!((&alarm["partitions"], &alarm["overflow"]), (&json!(1), &json!("gap")));
    let telemetry = found.iter().find(|class| class["pattern"] == "device.{sn}.telem").unwrap();
    assert_eq!((&telemetry["overflow"], &telemetry["retain_seconds"]), (&json!("conflate"), &json!(604_800)));
    assert_eq!(found.last().unwrap()["pattern"], ">");
}

#[test]
fn invalid_topic_is_refused() {
    let output = Command::new(PROGRAM).args(["classes", "alarm.*"]).output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("'*'"), "{output:?}");
}

#[test]
fn node_uses_classes_of_its_file() {
    let config =
        "[[class]]\npattern = 'price.*'\noverflow = 'conflate'\npartitions = 1024\nretain_messages = 1\n";
    let node = NodeProcess::start(Command::new(PROGRAM), config);
    let (status, data_dir) = node.stop();
    assert!(status.success(), "{status}");
    std::fs::remove_dir_all(data_dir).unwrap();
}
