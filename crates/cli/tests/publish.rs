//! `multibeam pub`: what is stored, at what rate, and how failures are reported.

use crate::command_line;
use crate::command_line::{
    Ended, PROGRAM, Subscriber, client, ended, interrupt, multibeam, node, output, output_of, publish,
    scratch, wait_until,
};
use crate::node_process::NodeProcess;
use multibeam_wire::limits::MESSAGE_BYTES_MAX;
use serde_json::json;
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

#[expect(clippy::disallowed_methods, reason = "a measurement, outside any node")]
fn now() -> Instant {
    Instant::now()
}

fn stored(node: &NodeProcess) -> u64 {
    node.metric("multibeam_stored_total", "")
}

/// The totals in the last line of JSON.
#[track_caller]
fn counts(ended: &Ended) -> [u64; 4] {
    let last = ended.json().pop().unwrap();
    ["stored", "not_stored", "unknown", "unsent"].map(|key| last[key].as_u64().unwrap())
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn long_input_is_stored_once_and_in_order() {
    const LINES: u64 = 30_000;
    let node = node();
    let input: String = (1..=LINES).map(|number| format!("{number}\n")).collect();
    let published =
        output_of(client("pub", node.clients(), &["a.b", "--stdin", "--json"]), input.as_bytes()).good();
    let results = published.json();
    assert_eq!(results.len() as u64, LINES);
    let generation = node.generation();
    let position = |number: u64| json!(format!("{generation}:{number}"));
    for (number, result) in (1..).zip(&results) {
        assert_eq!(result["position"], position(number));
    }
    assert_eq!(stored(&node), LINES);
    let kept = output(client("history", node.clients(), &["a.b", "--json"])).good().messages();
    let first = LINES - kept.len() as u64 + 1;
    for (number, message) in (first..).zip(&kept) {
        assert_eq!((&message["position"], &message["text"]), (&position(number), &json!(number.to_string())));
    }
}

#[test]
fn pub_publishes_each_line_of_a_file() {
    let node = node();
    let dir = scratch("pub-file");
    let file = dir.join("lines");
    std::fs::write(&file, "one\n\nthree without an end").unwrap();
    let published = publish(&node, &["a.b", "--file", file.to_str().unwrap()]);
    assert!(published.stdout.starts_with("3 messages stored in a.b"), "{published:?}");
    let kept = output(client("history", node.clients(), &["a.b", "--json"])).good();
    assert_eq!(kept.bodies(), ["one", "", "three without an end"]);
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn pub_refuses_only_lines_that_are_too_long() {
    let node = node();
    let input = format!("one\n{}\n{}\n", "x".repeat(MESSAGE_BYTES_MAX + 1), "x".repeat(1 << 20));
    let run = |more: &[&str]| {
        output_of(client("pub", node.clients(), &[&["a.b", "-"][..], more].concat()), input.as_bytes())
    };
    let printed = run(&[]);
    assert_eq!(printed.code, Some(1));
    let lines: Vec<&str> = printed.stderr.lines().collect();
    let expected = [
        "multibeam: message 2: the line is too long: a message has at most 16777216 bytes",
        "multibeam: 2 of 3 messages stored in a.b, 1 not stored",
    ];
    assert_eq!(lines, expected);
    assert_eq!(printed.stdout, "");

    let printed = run(&["--json"]);
    assert_eq!(printed.code, Some(1));
    let outcomes: Vec<_> = printed.json().iter().map(|line| line["outcome"].clone()).collect();
    assert_eq!(outcomes, [json!(null), json!("not_stored"), json!(null)]);
    assert_eq!(printed.stderr, "multibeam: 2 of 3 messages stored in a.b, 1 not stored\n");
    assert!(printed.json()[1]["error"].as_str().unwrap().contains("16777216"), "{printed:?}");

    let printed = run(&["--json", "--quiet"]);
    assert_eq!((printed.code, counts(&printed)), (Some(1), [2, 1, 0, 0]));
    assert_eq!(printed.stdout.lines().count(), 1);
}

#[test]
fn quiet_prints_totals_only() {
    let node = node();
    let ended = publish(&node, &["a.b", "x", "--count", "3", "--quiet"]);
    assert_eq!((ended.stdout.as_str(), ended.stderr.as_str()), ("", ""));
    let ended = publish(&node, &["a.b", "x", "--count", "3", "--quiet", "--json"]);
    assert_eq!((counts(&ended), ended.stderr.as_str()), ([3, 0, 0, 0], ""));
    assert_eq!(ended.json()[0]["topic"], "a.b");
}

#[test]
fn pub_keeps_the_rate() {
    let node = node();
    let start = now();
    publish(&node, &["a.b", "x", "--count", "1001", "--rate", "1000"]);
    let took = start.elapsed();
    // Longer only if the machine stood still; never faster.
    assert!((Duration::from_secs(1)..Duration::from_secs(4)).contains(&took), "{took:?}");
}

#[test]
fn interrupted_pub_reports_stored_messages() {
    let node = node();
    let mut child = client("pub", node.clients(), &["a.b", "-"]).stdin(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(b"one\ntwo\nthree\n").unwrap();
    wait_until("three messages are stored", || stored(&node) == 3);
    interrupt(&child);
    let ended = ended(child);
    assert_eq!(ended.code, Some(1), "{ended:?}");
    assert_eq!(ended.stderr, "multibeam: interrupted: 3 of 3 messages stored in a.b\n");
    drop(stdin);
}

#[test]
fn interrupted_pub_accounts_for_every_message() {
    const COUNT: u64 = 1_000_000;
    let node = node();
    let count = COUNT.to_string();
    for rate in [&["--rate", "200"][..], &[]] {
        let before = stored(&node);
        let args = [&["a.b", "x", "--count", &count, "--json", "--quiet"][..], rate].concat();
        let child = client("pub", node.clients(), &args).spawn().unwrap();
        wait_until("some messages are stored", || stored(&node) > before + 20);
        interrupt(&child);
        let ended = ended(child);
        assert_eq!(ended.code, Some(1), "{ended:?}");
        let [reported, refused, unknown, unsent] = counts(&ended);
        assert_eq!((reported, refused, unknown), (stored(&node) - before, 0, 0), "{ended:?}");
        assert_eq!(reported + unsent, COUNT, "{ended:?}");
        assert!(ended.stderr.starts_with("multibeam: interrupted: "), "{ended:?}");
    }
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn pub_accounts_for_every_message_when_the_node_dies() {
    const COUNT: u64 = 100_000;
    let node = node();
    let count = COUNT.to_string();
    let args = ["a.b", "x", "--count", &count, "--rate", "1000", "--json", "--quiet"];
    let child = client("pub", node.clients(), &args).spawn().unwrap();
    // It dies before it has confirmed the last ones.
    wait_until("some messages are stored and confirmed", || stored(&node) > 200);
    drop(node);
    // It gives up by itself, long before each message has timed out.
    let ended = ended(child);
    assert_eq!(ended.code, Some(1), "{ended:?}");
    let counts = counts(&ended);
    assert_eq!(counts.iter().sum::<u64>(), COUNT, "{ended:?}");
    let [stored, refused, unknown, unsent] = counts;
    assert!(stored > 20, "{ended:?}");
    assert!(refused + unknown > 0, "{ended:?}");
    assert!(unsent > COUNT / 2, "{ended:?}");
    let last = ended.stderr.lines().last().unwrap();
    assert!(last.starts_with("multibeam: can't reach 127.0.0.1:"), "{ended:?}");
    assert!(ended.stderr.contains("reconnecting"), "{ended:?}");
}

#[test]
fn timed_out_pub_reports_stored_messages() {
    let node = node();
    let server = node.clients().to_string();
    let args =
        ["pub", "a.b", "x", "--count", "100", "--rate", "20", "--server", &server, "--timeout", "500ms"];
    let ended = output(command_line::multibeam(&args));
    assert_eq!(ended.code, Some(1), "{ended:?}");
    let start =
        format!("multibeam: timed out after 0.5 s: {} of 100 messages stored in a.b, ", stored(&node));
    assert!(ended.stderr.starts_with(&start), "{start}, {ended:?}");
}

#[test]
fn closed_output_does_not_stop_pub() {
    let node = node();
    let mut child =
        client("pub", node.clients(), &["a.b", "x", "--count", "20000", "--json"]).spawn().unwrap();
    drop(child.stdout.take());
    assert_eq!(ended(child).code, Some(0));
    assert_eq!(stored(&node), 20_000);
}

#[test]
fn pub_prints_receipts() {
    let node = node();
    let generation = node.generation();
    let printed = publish(&node, &["alarm.fire", "x"]);
    assert_eq!(printed.stdout, format!("stored in alarm.fire at {generation}:1\n"));
    let printed = publish(&node, &["alarm.fire", "x", "--json"]);
    let receipt = json!({
        "topic": "alarm.fire", "partition": "6/0", "position": format!("{generation}:2"), "replicas": 1
    });
    assert_eq!(printed.json(), [receipt]);
    let printed = publish(&node, &["alarm.fire", "x", "--count", "500"]);
    let expected = format!("500 messages stored in alarm.fire, the last at {generation}:502\n");
    assert_eq!(printed.stdout, expected);
}

#[test]
fn pub_keys_fill_the_template() {
    let node = node();
    let topics = ["user.ann.msg", "user.bob.msg"];
    let sub = Subscriber::start(node.clients(), &topics, &["--count", "2", "--json"]);
    let printed = publish(&node, &["user.*.msg", "party", "--keys", "ann,bob", "--json"]);
    let stored_in: Vec<_> = printed.json().iter().map(|receipt| receipt["topic"].clone()).collect();
    assert_eq!(stored_in, topics);
    let mut reached: Vec<_> =
        sub.end().good().messages().iter().map(|message| message["topic"].clone()).collect();
    reached.sort_by_key(ToString::to_string);
    assert_eq!(reached, topics);
}

#[test]
fn message_expires_after_its_ttl() {
    let node = node();
    publish(&node, &["a.b", "short", "--ttl", "100ms"]);
    publish(&node, &["a.b", "long", "--ttl", "1h"]);
    std::thread::sleep(Duration::from_millis(300));
    let kept = output(client("history", node.clients(), &["a.b", "--json"])).good();
    assert_eq!(kept.bodies(), ["long"]);
    let gap = kept.json().into_iter().find(|line| line["type"] == "gap").unwrap();
    assert_eq!(gap["reason"], "expired");
}

#[test]
fn headers_are_shown_in_json_but_not_in_text() {
    let node = node();
    publish(&node, &["a.b", "x", "--header", "link:http://a:1", "--header", "empty:"]);
    publish(&node, &["a.b", "y"]);
    let sub = ["a.b", "--start", "first", "--count", "2", "--json"];
    for (command, args) in [("sub", &sub[..]), ("history", &["a.b", "--json"])] {
        let messages = output(client(command, node.clients(), args)).good().messages();
        assert_eq!(messages[0]["headers"], json!({ "link": "http://a:1", "empty": "" }));
        assert_eq!(["sender", "headers", "last_value"].map(|key| messages[1].get(key)), [None; 3]);
    }
    let text = output(client("history", node.clients(), &["a.b"])).good().stdout;
    assert_eq!(text, format!("a.b {0}:1 x\na.b {0}:2 y\n", node.generation()));
}

#[test]
fn sender_is_the_subject_of_the_token_unless_the_class_hides_it() {
    let dir = scratch("pub-sender");
    let key = dir.join("secret.key");
    let key = key.to_str().unwrap();
    let token =
        output(multibeam(&["token", "42", "--key", key, "--publish", ">", "--subscribe", ">"])).good();
    let mut serve = Command::new(PROGRAM);
    serve.args(["--token-key", key]);
    let node = NodeProcess::start(serve, "[[class]]\npattern = 'vote.*'\nhide_sender = true\n");
    let run = |command, args: &[&str]| {
        let mut command = client(command, node.clients(), args);
        command.env("MULTIBEAM_TOKEN", &token.stdout);
        output(command).good()
    };
    for (topic, sender) in [("chat.room", Some(&json!("42"))), ("vote.chair", None)] {
        run("pub", &[topic, "x"]);
        assert_eq!(run("history", &[topic, "--json"]).messages()[0].get("sender"), sender);
    }
    std::fs::remove_dir_all(&dir).unwrap();
}
