//! Output and exit codes of the command line.

use crate::command_line::{
    Ended, PROGRAM, Subscriber, client, fails, multibeam, node, output, output_of, publish, scratch,
    wait_until,
};
use crate::node_process::NodeProcess;
use multibeam_node::config::{Limit, LimitsFile};
use serde_json::json;
use std::process::Command;

#[test]
fn wrong_arguments() {
    fails(&["--bogus"], 2, &["--bogus"]);
    fails(&["serve", "--shards", "0"], 2, &["--shards", "1 to 256"]);
    fails(&["--listen", "localhost:1"], 2, &["--listen", "IP:PORT"]);
    for (line, parts) in [
        ("pub a.b", &["<BODY|--stdin|--file <FILE>>"][..]),
        ("pub a..b x", &["a..b", "empty segment"]),
        ("pub a.* x", &["a.*", "--keys"]),
        ("pub a.b x --keys 1,2", &["a.b", "exactly one '*' segment"]),
        ("pub a.* x --keys 1,b.c", &["b.c", "single segment"]),
        ("pub a.b x --stdin", &["BODY", "--stdin"]),
        ("pub a.b --stdin --count 3", &["--count", "--stdin"]),
        ("pub a.b - --count 3", &["--count", "standard input"]),
        ("pub a.b x --count 0", &["--count"]),
        ("pub a.b x --rate 0", &["--rate", "above 0"]),
        ("pub a.b x --ttl soon", &["--ttl", "30s"]),
        ("pub a.b x --ttl 50d", &["--ttl", "49d"]),
        ("pub a.b x --header a", &["--header", "NAME:VALUE"]),
        ("pub a.b x --header $a:1", &["--header", "reserved"]),
        ("pub a.b x --header a:1 --header a:2", &["--header", "same name"]),
        ("sub a --since yesterday", &["--since", "10m"]),
        ("sub a --since 10m --start first", &["--since", "--start"]),
        ("sub a --since 10m --group g", &["--since", "--group"]),
        ("sub", &["TOPIC|FILTER"]),
        ("sub a.b*", &["a.b*", "whole segment"]),
        ("sub a.>.b", &["a.>.b", "the last segment"]),
        ("sub a --after yesterday", &["yesterday", "3:17"]),
        ("sub a --start 3:17", &["first", "--after"]),
        ("sub a.* --after 3:17", &["--after", "each partition", "0/0=3:17"]),
        ("sub a --after 0/0=3:17", &["--after", "single position"]),
        ("sub a b --after 3:17", &["--after", "one topic or filter"]),
        ("sub a b --cursor-file x.cursor", &["--cursor-file", "one topic or filter"]),
        ("sub a --group g --start first", &["--group", "--start"]),
        ("sub a --group g --cursor-file x.cursor", &["--group", "--cursor-file"]),
        ("sub a --group a.b", &["--group", "without dots"]),
        ("sub a --cursor-file x", &["--cursor-file", "alarms.cursor"]),
        ("sub a --server here", &["HOST:PORT"]),
        ("sub a --count 0", &["--count"]),
        ("history", &["<TOPIC|FILTER>"]),
        ("history a..b", &["a..b", "empty segment"]),
        ("history a --last 0", &["--last"]),
        ("history a --before 3:17", &["--last"]),
        ("history a.* --last 1 --before 3:17", &["--before", "each partition"]),
        ("history a --last 1 --since 10m", &["--last", "--since"]),
    ] {
        fails(&line.split(' ').collect::<Vec<_>>(), 2, parts);
    }
    let keys = vec!["k"; 65].join(",");
    fails(&["pub", "a.*", "x", "--keys", &keys], 2, &["64 keys", "65"]);
}

#[test]
fn connection_refused_names_the_address() {
    for command in [&["pub", "a.b", "x"][..], &["sub", "a.b"], &["history", "a.b"]] {
        fails(&[command, &["--server", "127.0.0.1:1"]].concat(), 1, &["127.0.0.1:1", "--server"]);
    }
    fails(&["pub", "a.b", "--file", "/no/such/file"], 1, &["/no/such/file", "No such file"]);
    fails(&["pub", "a.b", "--file", "/"], 1, &["/", "directory"]);
}

#[test]
fn notice_is_stored_for_all_clients() {
    let node = node();
    let admin = node.admin().to_string();
    let notice = |args: &[&str]| output(multibeam(&[&["notice", "--admin", &admin], args].concat())).good();
    let generation = node.generation();
    let first = notice(&["$notice.news", "maintenance at 22:00"]).stdout;
    assert_eq!(first, format!("stored in $notice.news at {generation}:1\n"));
    let second = notice(&["$notice.news", "done", "--json"]).json().remove(0);
    assert_eq!(
        second,
        json!({
            "topic": "$notice.news",
            "partition": "1/0",
            "position": format!("{generation}:2"),
            "replicas": 1,
        })
    );
    let history = output(client("history", node.clients(), &["$notice.news", "--json"])).good();
    assert_eq!(history.bodies(), ["maintenance at 22:00", "done"]);
    fails(
        &["notice", "alarm.fire", "x", "--admin", &admin],
        1,
        &["match $notice.", "alarm.fire", "multibeam pub"],
    );
}

#[test]
fn a_bad_configuration_file() {
    let dir = scratch("config");
    let path = dir.join("node.toml");
    let path = path.to_str().unwrap();
    fails(&["--config", path], 1, &[path, "No such file"]);
    fails(&["--config", dir.to_str().unwrap()], 1, &[dir.to_str().unwrap(), "directory"]);
    for (text, parts) in [
        ("\nlisten = 7400", &["line 2", "listen"][..]),
        ("[limits]\nheartbeats = 1", &["line 2", "`heartbeats`"]),
        ("[limits]\nack_timeout_ms = 1", &["ack_timeout_ms = 1", "1000 to 3600000"]),
        ("admin = '0.0.0.0:7480'", &["0.0.0.0:7480", "loopback"]),
        ("[limits]\nmessages_bytes_max = 1048576", &["1048576 is too small", "fewer shards"]),
        ("\n[[class]]\npattern = 'a.{}'", &["line 3", "a.{}", "whole segment"]),
    ] {
        std::fs::write(path, text).unwrap();
        fails(&["--config", path], 1, parts);
    }
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn ports_and_data_directory_in_use_are_named() {
    let node = node();
    let dir = scratch("taken");
    let fresh = dir.to_str().unwrap();
    let clients = node.clients().to_string();
    let ports = ["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"];
    fails(
        &["--listen", &clients, "--admin", "127.0.0.1:0", "--data-dir", fresh],
        1,
        &[&clients, "in use", "--listen"],
    );
    let admin = node.admin().to_string();
    fails(
        &["--listen", "127.0.0.1:0", "--admin", &admin, "--data-dir", fresh],
        1,
        &[&admin, "in use", "--admin"],
    );
    let taken = node.data_dir().to_str().unwrap();
    fails(&[&ports[..], &["--data-dir", taken]].concat(), 1, &[taken, "another node", "--data-dir"]);
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn unusable_data_directory_is_named() {
    let dir = scratch("unusable");
    let beneath_a_file = dir.join("file/x");
    std::fs::write(dir.join("file"), "").unwrap();
    let path = beneath_a_file.to_str().unwrap();
    fails(&["--data-dir", path], 1, &[path, "--data-dir"]);
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn damaged_file_is_reported_with_a_remedy() {
    let (_, data_dir) = node().stop();
    let file = data_dir.join("consensus");
    let mut content = std::fs::read(&file).unwrap();
    // The name of a stored value. The file has several copies, of which one counts.
    let found = |at: &usize| content[*at..].starts_with(b"incarnation");
    let copies: Vec<usize> = (0..content.len()).filter(found).collect();
    assert!(!copies.is_empty());
    copies.into_iter().for_each(|at| content[at] ^= 1);
    std::fs::write(&file, &content).unwrap();
    let config = data_dir.join("node.toml");
    let [folder, config_name, file_name] = [&data_dir, &config, &file].map(|path| path.to_str().unwrap());
    let ports = ["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"];
    let args = [&ports[..], &["--data-dir", folder, "--config", config_name]].concat();
    for (text, remedy) in [
        ("", "save the messages with 'multibeam salvage --backup FILE'"),
        (
            "[cluster]\nlisten = \"127.0.0.1:0\"\nadvertise = \"127.0.0.1:1\"\n",
            "delete it and start the node again, and it rejoins its cluster with a new disk id",
        ),
    ] {
        std::fs::write(&config, text).unwrap();
        fails(&args, 1, &[file_name, "is damaged", remedy]);
        assert_eq!(std::fs::read(&file).unwrap(), content, "the file is left as it is");
    }
    std::fs::remove_dir_all(data_dir).unwrap();
}

#[test]
fn sub_prints_a_json_line_per_message() {
    let node = node();
    let generation = node.generation();
    let sub = Subscriber::start(node.clients(), &["alarm.fire"], &["--count", "3", "--json"]);
    publish(&node, &["alarm.fire", "hello", "--count", "3"]);
    let received = sub.end().good();
    let expected = |offset: u64| {
        json!({
            "type": "message",
            "topic": "alarm.fire",
            "partition": "6/0",
            "position": format!("{generation}:{offset}"),
            "text": "hello",
        })
    };
    let mut found = received.json();
    for message in &mut found {
        message.as_object_mut().unwrap().remove("time").unwrap();
    }
    assert_eq!(found, [expected(1), expected(2), expected(3)]);
    let first = received.stdout.lines().next().unwrap();
    let keys = ["type", "topic", "partition", "position", "time", "text"];
    assert!(keys.map(|key| first.find(key).unwrap()).is_sorted(), "{first}");
}

#[test]
fn pub_reads_messages_from_standard_input() {
    let node = node();
    let published = output_of(client("pub", node.clients(), &["a.b", "-"]), b"one\ntwo\n\xff\n").good();
    assert!(published.stdout.starts_with("3 messages stored in a.b"), "{published:?}");

    let [start, second] = [0, 1].map(|offset| format!("{}:{offset}", node.generation()));
    let sub = Subscriber::start(node.clients(), &["a.b"], &["--after", &second, "--count", "2", "--json"]);
    let received = sub.end().good().messages();
    assert_eq!((&received[0]["text"], &received[1]["base64"]), (&json!("two"), &json!("/w==")));
    let sub = Subscriber::start(node.clients(), &["a.b"], &["--after", &start, "--count", "1"]);
    assert_eq!(sub.end().good().stdout, format!("a.b {second} one\n"));
}

/// Also if all files but `consensus` are lost, which takes `--discard-store`, or all files.
#[test]
fn cursor_from_before_a_restart_gets_a_gap() {
    let mut node = node();
    for kept in [&["consensus", "lock", "node.toml"][..], &["consensus"], &[]] {
        for body in ["old", "old", "old", "old", "old"] {
            publish(&node, &["a.b", body]);
        }
        let before = node.generation();
        let data_dir = node.kill();
        for file in std::fs::read_dir(&data_dir).unwrap().map(Result::unwrap) {
            if !kept.contains(&file.file_name().to_str().unwrap()) {
                std::fs::remove_file(file.path()).unwrap();
            }
        }
        let mut command = Command::new(PROGRAM);
        command.args(["serve", "--discard-store"]);
        node = NodeProcess::start_in(command, "", data_dir);
        wait_until("the topic is online", || {
            output(client("history", node.clients(), &["a.b"])).code == Some(0)
        });
        publish(&node, &["a.b", "new", "--count", "5"]);
        let now = node.generation();
        assert!(now > before, "{now} after {before}");
        let from = format!("{before}:2");
        let args = ["--after", &from, "--count", "5"];
        let json = output(client("sub", node.clients(), &[&["a.b"][..], &args, &["--json"]].concat())).good();
        let gap = json!(from);
        let found = json.json();
        let found = found.iter().find(|line| line["type"] == "gap").unwrap_or_else(|| panic!("{json:?}"));
        assert_eq!((&found["from"], &found["reason"]), (&gap, &json!("generation")), "{json:?}");
        assert_eq!(json.bodies(), ["new"; 5]);
        let text = output(client("sub", node.clients(), &[&["a.b"][..], &args].concat())).good().stdout;
        let gap = format!(
            "--- gap in a.b: messages after {from} up to {now}:0 were not delivered, \
             because the server lost them, for example in a restart (generation) ---\n"
        );
        assert!(text.starts_with(&format!("{gap}a.b {now}:1 new\n")), "{text}");
    }
}

#[test]
fn node_serves_with_each_limit_at_its_bounds() {
    let at = |end: fn(&Limit) -> u64| {
        let lines = LimitsFile::ALL.iter().map(|limit| format!("{} = {}\n", limit.key, end(limit)));
        format!("shards = 2\n[limits]\n{}", lines.collect::<String>())
    };
    // Publisher and subscriber may share a shard; and each of the two shards needs its part.
    let low = at(|limit| match limit.key {
        "connections_per_shard_max" => 2,
        "admissions_per_second" => 4,
        "publishes_per_second" => 100,
        "messages_bytes_max" => 2 * limit.low,
        _ => limit.low,
    });
    for config in [low, at(|limit| limit.high)] {
        let node = NodeProcess::start(Command::new(PROGRAM), &config);
        let sub = Subscriber::start(node.clients(), &["a.b"], &["--count", "20"]);
        let published = output(client("pub", node.clients(), &["a.b", "x", "--count", "20"]));
        assert_eq!(published.code, Some(0), "{published:?}\n{config}");
        let received = sub.end();
        assert_eq!(received.stdout.lines().count(), 20, "{received:?}\n{config}");
        let (status, data_dir) = node.stop();
        assert!(status.success(), "{status}\n{config}");
        std::fs::remove_dir_all(data_dir).unwrap();
    }
}

#[test]
fn timeout_reports_progress() {
    let node = node();
    let server = node.clients().to_string();
    let args = ["sub", "a.b", "--server", &server, "--timeout", "0.2", "--count", "3"];
    let Ended { code, stderr, .. } = output(multibeam(&args));
    assert_eq!(code, Some(1));
    let last = stderr.lines().last().unwrap();
    assert_eq!(last, "multibeam: timed out after 0.2 s with 0 of 3 messages received");
}
