//! `multibeam sub`: several topics, start positions, resuming, and status messages.

use crate::command_line::{PROGRAM, Subscriber, client, interrupt, node, output, publish, scratch};
use crate::node_process::NodeProcess;
use crate::proxy::Proxy;
use multibeam_wire::{self as wire, Payload, Seq};
use serde_json::Value;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;

#[test]
fn sub_takes_several_topics() {
    let node = node();
    let generation = node.generation();
    let topics = ["alarm.fire", "chat.room", "user.42.msg"];
    let mut sub = Subscriber::start(node.clients(), &topics, &["--count", "5"]);
    // One after the other, so that the order is known.
    for (offset, topic) in
        [(1, "chat.room"), (2, "alarm.fire"), (3, "alarm.fire"), (1, "user.42.msg"), (4, "chat.room")]
    {
        publish(&node, &[topic, "x"]);
        assert_eq!(sub.line(), format!("{topic} {generation}:{offset} x"));
    }
    assert_eq!(sub.end().good().stdout, "");
}

#[test]
fn sub_prints_its_start_position() {
    // One shard knows at once how many messages there are.
    let node = NodeProcess::start(Command::new(PROGRAM), "shards = 1\n");
    publish(&node, &["a.b", "x", "--count", "3"]);
    let generation = node.generation();
    let cursor = format!("--after={generation}:1");
    for (option, after, replayed) in [("--start=first", 0, 3), ("--start=last", 2, 1), (&cursor, 1, 2)] {
        let ended = output(client("sub", node.clients(), &["a.b", option, "--count", "1"])).good();
        let start = format!(
            "starting after {generation}:{after}, newest message at {generation}:3; replaying {replayed} "
        );
        assert!(ended.stderr.contains(&start), "{ended:?}");
        assert_eq!(ended.stdout, format!("a.b {generation}:{} x\n", after + 1));
    }
}

#[test]
fn cursor_file_resumes_the_last_run() {
    let node = node();
    let dir = scratch("cursor");
    let generation = node.generation();
    let file = dir.join("new/place.cursor");
    let file = file.to_str().unwrap();
    let run = |count: &str| {
        let args = ["a.b", "--start", "first", "--cursor-file", file, "--count", count, "--json"];
        output(client("sub", node.clients(), &args)).good().bodies()
    };
    for body in ["1", "2", "3", "4", "5"] {
        publish(&node, &["a.b", body]);
    }
    assert_eq!(run("2"), ["1", "2"]);
    assert_eq!(run("1"), ["3"]);
    // Also after an interruption, whatever was handled until then.
    let mut sub = Subscriber::start(node.clients(), &["a.b"], &["--cursor-file", file]);
    let expected = [4, 5].map(|number| format!("a.b {generation}:{number} {number}"));
    assert_eq!([sub.line(), sub.line()], expected);
    interrupt(&sub.child);
    let ended = sub.end().good();
    assert_eq!(ended.stderr, "interrupted with 2 messages received\n");
    publish(&node, &["a.b", "6"]);
    assert_eq!(run("1"), ["6"]);

    // A file that is not a cursor of this topic is neither used nor overwritten.
    let saved = std::fs::read(file).unwrap();
    let refused = output(client("sub", node.clients(), &["a.c", "--cursor-file", file]));
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(refused.stderr.contains("belongs to a.b, not to a.c"), "{refused:?}");
    assert_eq!(std::fs::read(file).unwrap(), saved);
    std::fs::write(file, &saved[..saved.len() - 3]).unwrap();
    let refused = output(client("sub", node.clients(), &["a.b", "--cursor-file", file]));
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(refused.stderr.contains("damaged"), "{refused:?}");
    assert_eq!(refused.stderr.lines().count(), 1, "{refused:?}");
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn interrupted_sub_fails_only_if_messages_are_missing() {
    let node = node();
    let sub = Subscriber::start(node.clients(), &["a.b"], &[]);
    interrupt(&sub.child);
    assert_eq!(sub.end().good().stderr, "interrupted with 0 messages received\n");
    let sub = Subscriber::start(node.clients(), &["a.b"], &["--count", "2"]);
    interrupt(&sub.child);
    let ended = sub.end();
    assert_eq!(
        (ended.code, ended.stderr.as_str()),
        (Some(1), "multibeam: interrupted with 0 of 2 messages received\n")
    );
}

#[test]
fn sub_reports_a_reconnect_and_loses_nothing() {
    let node = node();
    let generation = node.generation();
    let proxy = Proxy::to(node.clients());
    let mut sub = Subscriber::start(proxy.address, &["a.b"], &["--count", "3"]);
    publish(&node, &["a.b", "1"]);
    assert_eq!(sub.line(), format!("a.b {generation}:1 1"));
    proxy.cut();
    sub.error_line("reconnecting");
    publish(&node, &["a.b", "2"]);
    sub.error_line("reconnected");
    publish(&node, &["a.b", "3"]);
    assert_eq!(sub.end().good().stdout, format!("a.b {generation}:2 2\na.b {generation}:3 3\n"));
}

/// A full pipe, as with a pager: the client still sends heartbeats.
#[test]
fn blocked_output_does_not_close_the_connection() {
    let config = "[limits]\nheartbeat_interval_ms = 1000\n";
    let node = NodeProcess::start(Command::new(PROGRAM), config);
    let sub = Subscriber::start(node.clients(), &["a.b"], &["--count", "150"]);
    let body = "x".repeat(4000);
    publish(&node, &["a.b", &body, "--count", "150"]);
    std::thread::sleep(Duration::from_millis(4500));
    let ended = sub.end().good();
    assert_eq!((ended.stdout.lines().count(), ended.stderr.as_str()), (150, ""));
}

#[test]
fn sub_exits_when_its_output_is_closed() {
    let node = node();
    let Subscriber { mut child, stdout, .. } = Subscriber::start(node.clients(), &["a.b"], &[]);
    drop(stdout);
    publish(&node, &["a.b", "x"]);
    assert!(child.wait().unwrap().success());
}

#[test]
fn sub_resumes_a_filter() {
    let node = node();
    let dir = scratch("filter");
    let file = dir.join("alarms.cursor");
    let file = file.to_str().unwrap();
    let run = |count: &str| {
        let args = ["alarm.>", "--start", "first", "--cursor-file", file, "--count", count, "--json"];
        output(client("sub", node.clients(), &args)).good()
    };
    for topic in ["alarm.fire", "alarm.water", "alarm.fire.north", "chat.room"] {
        publish(&node, &[topic, topic]);
    }
    let all = run("3");
    let topics = |messages: &[Value]| {
        let mut topics: Vec<String> =
            messages.iter().map(|message| message["topic"].as_str().unwrap().to_owned()).collect();
        topics.sort();
        topics
    };
    assert_eq!(topics(&all.messages()), ["alarm.fire", "alarm.fire.north", "alarm.water"]);
    publish(&node, &["alarm.gas", "x"]);
    assert_eq!(topics(&run("1").messages()), ["alarm.gas"]);
    std::fs::remove_dir_all(&dir).unwrap();
}

/// With a scripted node, which sees the headers.
#[test]
fn member_waits_for_its_retry_time_and_acknowledges_only_what_it_printed() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let sub = client("sub", listener.local_addr().unwrap(), &["a.b", "--group", "g", "--count", "2"]);
    let sub = std::thread::spawn(move || output(sub));
    // Answers the HELLO of the next connection, and returns all that the client sends.
    let serve = |payloads: &[Payload<'_>]| {
        let (mut stream, _) = listener.accept().unwrap();
        stream.peek(&mut [0]).unwrap();
        let mut bytes = Vec::new();
        let mut seq = Seq(0);
        for payload in payloads {
            seq = seq.plus(payload.frame_type().sequenced().into());
            payload.encode(seq, Seq(0), 64, &mut bytes);
        }
        stream.write_all(&std::mem::take(&mut bytes)).unwrap();
        stream.read_to_end(&mut bytes).unwrap();
        bytes
    };
    let addresses = wire::Addresses::NONE;
    serve(&[Payload::Reject(wire::Reject { code: 403, retry_after_ms: 500, addresses, detail: "" })]);

    let welcome = Payload::Welcome(wire::Welcome {
        features: wire::Features::NONE,
        window_unit: wire::WindowUnit::DEFAULT,
        heartbeat_interval_ms: 10_000,
        generation: wire::Generation(1),
        session: 1,
        requests_in_flight_max: 256,
        has_lease: true,
        addresses,
        user: "",
    });
    let channel = wire::ChannelId(5);
    let from = wire::Position::new(1, 0);
    let parts = [wire::Part { channel, partition: 3, from, head: from, count: 0, gap: false, waits: false }];
    let subscribed =
        wire::Subscribed { subscription: wire::SubscriptionId(1), parts: wire::Parts::new(&parts) };
    let message = |offset| {
        let position = wire::Position::new(1, offset);
        let prev = wire::Offset(offset - 1);
        Payload::Delivery(wire::Delivery {
            channel,
            position,
            prev,
            skipped: false,
            topic: None,
            metadata: wire::Metadata::default(),
            body: b"x",
        })
    };
    let mut inbound = wire::Inbound::new(wire::Direction::ToNode);
    inbound.push(&serve(&[welcome, Payload::Subscribed(subscribed), message(1), message(2), message(3)]));
    inbound.established();
    let mut start_is_group = false;
    let acked = loop {
        let frame = inbound.next_frame().unwrap().expect("UNSUBSCRIBE or BYE");
        start_is_group |=
            matches!(frame.payload, Payload::Subscribe(it) if it.start == wire::Start::Group("g"));
        if matches!(frame.payload, Payload::Unsubscribe(_) | Payload::Bye(_)) {
            break frame.header.ack_seq;
        }
    };
    assert_eq!((start_is_group, acked), (true, Seq(2)));
    let ended = sub.join().unwrap().good();
    assert_eq!(ended.stdout, "a.b 1:1 x\na.b 1:2 x\n");
    for part in ["(SURGE); the next attempt is in 500 ms", "in group g; lanes of this member: 1"] {
        assert!(ended.stderr.contains(part), "{ended:?}");
    }
}
