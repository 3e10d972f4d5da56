//! Changes of the topic classes on real nodes keep what is stored, or are refused (P16).

use crate::command_line::{Ended, PROGRAM, Subscriber, multibeam, node, output, publish, wait_until};
use crate::disk::{history, receive, start_fails};
use crate::http_api::ask;
use crate::node_process::NodeProcess;
use crate::processes::{status, three};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::process::Command;

const ON_DISK: &str = "[[class]]\npattern = '>'\nstorage = 'disk'\n";
const DEVICES: &str = "[[class]]\npattern = 'device.{id}.>'\n";
const ORDERS: &str = "[[class]]\npattern = 'order.*'\nstorage = 'disk'\npartitions = 4\n";

/// The command that applies these classes without a question.
fn applying(node: &NodeProcess, classes: &str, args: &[&str]) -> Command {
    let file = node.data_dir().join("classes.toml");
    std::fs::write(&file, classes).unwrap();
    let admin = node.admin().to_string();
    multibeam(&[&["classes", "apply", file.to_str().unwrap(), "--yes", "--admin", &admin], args].concat())
}

fn apply(node: &NodeProcess, classes: &str, args: &[&str]) -> Ended {
    output(applying(node, classes, args))
}

#[track_caller]
fn classes(node: &NodeProcess, args: &[&str]) -> Ended {
    output(multibeam(&[&["classes"], args, &["--admin", &node.admin().to_string()]].concat())).good()
}

#[track_caller]
fn place(node: &NodeProcess, topic: &str) -> Value {
    classes(node, &[topic, "--json"]).json().remove(0)
}

#[track_caller]
fn assert_refused(ended: &Ended, parts: &[&str]) {
    assert_eq!(ended.code, Some(1), "{ended:?}");
    assert!(parts.iter().all(|part| ended.stderr.contains(part)), "{ended:?}");
}

/// Gives this many devices one message each, which is also their last value.
fn store_states(node: &NodeProcess, devices: usize) {
    for batch in Vec::from_iter(0..devices).chunks(250) {
        let state = |id| json!({ "topic": format!("device.{id}.state"), "text": "on", "last_value": true });
        let body = json!({ "messages": batch.iter().map(state).collect::<Vec<_>>() }).to_string();
        let (status, answer) = ask(node, "/v1/publish", "", &["--json", &body]);
        assert_eq!(status, 200, "{answer}");
    }
}

fn is_change_pending(node: &NodeProcess) -> bool {
    node.get("/classes/sets").contains("pending")
}

#[test]
fn dry_run_counts_what_would_move_and_changes_nothing() {
    let node = node();
    store_states(&node, 30);
    publish(&node, &["chat.1", "stays"]);
    let report = apply(&node, DEVICES, &["--dry-run", "--json"]).good().json().remove(0);
    assert_eq!((&report["changes"], &report["applied"]), (&json!(["+ device.{id}.>"]), &json!(false)));
    let moved = &report["moves"][0];
    assert_eq!((&moved["stored"]["messages"], &moved["stored"]["values"]), (&json!(30), &json!(30)));
    assert_eq!((&moved["from"]["partitions"], &moved["to"]["partitions"]), (&json!(1), &json!(16)));
    assert_eq!(place(&node, "device.1.state")["class"], ">");
}

#[test]
fn new_key_keeps_history_values_cursors_and_subscribers() {
    let node = node();
    store_states(&node, 200);
    let seen = receive(&node, 1, &["device.1.state", "--start", "first"]).messages().remove(0);
    publish(&node, &["device.1.state", "unread"]);
    let live = Subscriber::start(node.clients(), &["device.*.alarm"], &["--count", "1", "--json"]);

    let printed = apply(&node, DEVICES, &[]).good().stdout;
    assert!(
        printed.contains("201 messages in 200 topics") && printed.ends_with("on all nodes\n"),
        "{printed}"
    );
    assert_eq!(place(&node, "device.1.state")["of"], 16);
    publish(&node, &["device.1.state", "new"]);
    publish(&node, &["device.2.alarm", "fire"]);

    let resumed = receive(&node, 2, &["device.1.state", "--after", seen["position"].as_str().unwrap()]);
    assert_eq!(resumed.bodies(), ["unread", "new"]);
    assert_eq!(receive(&node, 200, &["device.*.state", "--start", "values"]).bodies(), ["on"; 200]);
    let live = live.end().good();
    assert_eq!(live.bodies(), ["fire"]);
    assert!(live.json().iter().all(|line| line["type"] != "gap"), "{live:?}");
}

#[test]
fn table_and_plan_show_the_real_partitions_after_the_setting_was_lowered() {
    let devices = |partitions: u16| format!("{DEVICES}partitions = {partitions}\n");
    let node = NodeProcess::start(Command::new(PROGRAM), &devices(8));
    apply(&node, &devices(2), &[]).good();
    let table = classes(&node, &[]).stdout;
    assert!(table.contains("8 (configured 2)"), "{table}");
    let plan = apply(&node, &devices(12), &["--dry-run"]).good().stdout;
    assert!(plan.contains("partitions 8 (configured 2) -> 16 (configured 12)"), "{plan}");
}

#[test]
fn absent_group_continues_after_a_new_key() {
    let node = node();
    let work = |count| receive(&node, count, &["device.*.job", "--group", "workers"]).bodies();
    publish(&node, &["device.1.job", "first"]);
    assert_eq!(work(1), ["first"]);
    publish(&node, &["device.2.job", "second"]);
    apply(&node, DEVICES, &[]).good();
    // A group delivers at least once, so the first job may come again.
    wait_until("the group has got the second job", || work(1) == ["second"]);
}

#[test]
fn messages_that_have_moved_to_disk_survive_a_kill() {
    let node = node();
    publish(&node, &["chat.1", "from memory"]);
    apply(&node, ON_DISK, &[]).good();
    let node = NodeProcess::start_in(Command::new(PROGRAM), ON_DISK, node.kill());
    assert_eq!(history(&node, "chat.1"), ["from memory"]);
}

#[test]
fn removed_class_keeps_its_messages_in_a_retired_set() {
    let node = NodeProcess::start(Command::new(PROGRAM), ORDERS);
    publish(&node, &["order.1", "paid"]);
    publish(&node, &["chat.1", "hello"]);
    apply(&node, "", &[]).good();
    assert_eq!([history(&node, "order.1"), history(&node, "chat.1")], [["paid"], ["hello"]]);
    let catch_all = classes(&node, &["--json"]).json().pop().unwrap();
    let states: Vec<&Value> = catch_all["sets"].as_array().unwrap().iter().map(|set| &set["state"]).collect();
    assert_eq!(states, ["retired", "active"]);

    // Both sets have had a message, and Prometheus refuses two series with the same labels.
    let metrics = node.get("/metrics");
    let mut series: Vec<&str> = metrics
        .lines()
        .filter(|line| line.starts_with("multibeam_latency"))
        .filter_map(|line| Some(line.rsplit_once(' ')?.0))
        .collect();
    series.sort_unstable();
    assert!(series.windows(2).all(|pair| pair[0] != pair[1]), "{metrics}");
}

#[test]
fn move_to_memory_needs_discard_for_that_class() {
    let node = NodeProcess::start(Command::new(PROGRAM), ORDERS);
    publish(&node, &["order.1", "paid"]);
    let in_memory = ORDERS.replace("disk", "memory");
    for args in [&[][..], &["--dry-run"], &["--discard", ">"]] {
        assert_refused(&apply(&node, &in_memory, args), &["deletes 1 message", "--discard 'order.*'"]);
    }
    assert_eq!(history(&node, "order.1"), ["paid"]);
    apply(&node, &in_memory, &["--discard", "order.*"]).good();
    publish(&node, &["order.1", "new"]);
    assert_eq!(history(&node, "order.1"), ["new"]);
}

#[test]
fn merge_is_refused_with_advice_unless_its_topics_are_empty() {
    const USERS: &str = "[[class]]\npattern = 'user.{id}.>'\n";
    apply(&node(), USERS, &[]).good();

    let node = node();
    publish(&node, &["user.1.msg", "hello"]);
    assert_refused(&apply(&node, USERS, &[]), &["would merge", "list the class user.{id}.msg before it"]);
    let refused = apply(&node, USERS, &["--json"]);
    assert_refused(&refused, &["would merge"]);
    let report: Value = serde_json::from_str(&refused.stdout).unwrap();
    assert!(report["applied"] == false && report["refusals"][0].is_string(), "{report}");
    apply(&node, &format!("[[class]]\npattern = 'user.{{id}}.msg'\n{USERS}"), &[]).good();
    assert_eq!(history(&node, "user.1.msg"), ["hello"]);
}

#[test]
fn standalone_node_keeps_applied_classes_when_it_restarts_with_its_old_file() {
    let node = NodeProcess::start(Command::new(PROGRAM), "");
    apply(&node, ORDERS, &[]).good();
    publish(&node, &["order.1", "paid"]);
    let node = NodeProcess::start_in(Command::new(PROGRAM), "", node.kill());
    assert_eq!(classes(&node, &["--json"]).stdout.matches("\"retired\"").count(), 0);
    assert_eq!(history(&node, "order.1"), ["paid"]);

    let doubled = ORDERS.replace("partitions = 4", "partitions = 8");
    let node = NodeProcess::start_in(Command::new(PROGRAM), &doubled, node.kill());
    assert_eq!(place(&node, "order.1")["of"], 8);
}

#[test]
fn standalone_node_splits_at_its_start_and_refuses_a_loss() {
    let node = NodeProcess::start(Command::new(PROGRAM), ORDERS);
    publish(&node, &["order.1", "paid"]);
    let doubled = ORDERS.replace("partitions = 4", "partitions = 8");
    let node = NodeProcess::start_in(Command::new(PROGRAM), &doubled, node.kill());
    assert_eq!(place(&node, "order.1")["of"], 8);
    assert_eq!(history(&node, "order.1"), ["paid"]);

    let data_dir = node.kill();
    let in_memory = doubled.replace("disk", "memory");
    start_fails(&data_dir, &in_memory, &["--discard 'order.*'"]);
    let mut command = Command::new(PROGRAM);
    command.args(["serve", "--discard", "order.*"]);
    let node = NodeProcess::start_in(command, &in_memory, data_dir);
    publish(&node, &["order.1", "new"]);
    assert_eq!(history(&node, "order.1"), ["new"]);
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn cancelled_change_fails_its_command_and_can_be_applied_again() {
    // No partition can be sealed while its only replica stands still.
    const SINGLE_COPIES: &str = "[[class]]\npattern = 'device.>'\npartitions = 32\n\
        replicas = 1\nmin_in_sync = 1\nstorage = 'disk'\n";
    let nodes = three(SINGLE_COPIES);
    assert_eq!(classes(&nodes[0], &["cancel"]).stdout, "no change of the classes is running\n");
    store_states(&nodes[0], 100);
    let doubled = SINGLE_COPIES.replace("32", "64");
    nodes[2].signal(Signal::STOP);
    wait_until("the cluster has removed it", || status(&nodes[0])["members"].as_array().unwrap().len() == 2);
    let command = applying(&nodes[0], &doubled, &[]);
    let waiting = std::thread::spawn(|| output(command));
    wait_until("the change has begun", || is_change_pending(&nodes[1]));
    assert_refused(&apply(&nodes[1], DEVICES, &[]), &["multibeam classes cancel"]);

    assert!(classes(&nodes[1], &["cancel"]).stdout.starts_with("cancelled"));
    assert_refused(&waiting.join().unwrap(), &["an operator has cancelled it"]);
    nodes[2].signal(Signal::CONT);
    apply(&nodes[0], &doubled, &[]).good();
    receive(&nodes[0], 100, &["device.*.state", "--start", "values"]);
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn kill_of_the_parents_leader_during_a_change_loses_nothing() {
    const STATES: usize = 10_000;
    let mut nodes = three(ON_DISK);
    store_states(&nodes[0], STATES);
    let parent = place(&nodes[0], "device.1.state")["partition"].clone();
    let records = status(&nodes[0])["records"].clone();
    let record = records.as_array().unwrap().iter().find(|record| record["partition"] == parent).unwrap();
    let leader =
        nodes.remove(nodes.iter().position(|node| status(node)["node"] == record["leader"]).unwrap());

    let command = applying(&nodes[0], &format!("{DEVICES}{ON_DISK}"), &[]);
    let waiting = std::thread::spawn(|| output(command));
    wait_until("the change has begun", || is_change_pending(&nodes[0]) || waiting.is_finished());
    std::fs::remove_dir_all(leader.kill()).unwrap();
    waiting.join().unwrap().good();
    for start in ["values", "first"] {
        receive(&nodes[1], STATES, &["device.*.state", "--start", start]);
    }
}
