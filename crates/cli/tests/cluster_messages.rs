//! Messages in a cluster: every node serves them, killing a node loses none, and a restarted node gets them
//! all back.

use crate::command_line::{PROGRAM, client, multibeam, output, publish, wait_until};
use crate::node_process::NodeProcess;
use crate::ports::free_addresses;
use crate::processes::{agree, begin, cluster, config, restart, start, status, three};
use crate::sdk::User;
use std::process::Command;
use std::time::Duration;

/// Enough topics for each node to lead the partitions of some.
const TOPICS: usize = 12;

/// All messages of these topics, in any order.
pub(crate) fn history(node: &NodeProcess) -> String {
    let server = node.clients().to_string();
    let printed = output(multibeam(&["history", "many.>", "--server", &server])).good().stdout;
    let mut lines: Vec<&str> = printed.lines().collect();
    lines.sort_unstable();
    lines.join("\n")
}

#[test]
fn acknowledged_messages_survive_a_killed_node_and_reach_it_again() {
    let voters = free_addresses(3);
    let mut nodes: Vec<NodeProcess> = voters.iter().map(|own| start(*own, &voters, "")).collect();
    begin(&nodes);
    let user =
        |node: usize, topic: usize| User::start(&nodes[node].clients().to_string(), &format!("many.{topic}"));
    let writers: Vec<User> = (0..TOPICS).map(|topic| user(0, topic)).collect();
    let readers: Vec<User> = (0..TOPICS).map(|topic| user(1, topic)).collect();
    writers.iter().for_each(|writer| writer.publish("before"));

    let data_dir = nodes.pop().unwrap().kill();
    for writer in &writers {
        // On a busy machine, a takeover may last longer than publishes wait.
        wait_until("it is stored", || writer.end(writer.begin_publish("after")).is_ok());
    }
    for reader in &readers {
        assert_eq!([reader.message(), reader.message()], [b"before".to_vec(), b"after".to_vec()]);
    }

    nodes.push(NodeProcess::start_in(Command::new(PROGRAM), &config(voters[2], &voters, ""), data_dir));
    agree(&nodes.iter().collect::<Vec<_>>(), 3);
    let expected = history(&nodes[0]);
    assert!(expected.lines().count() >= 2 * TOPICS, "{expected}");
    assert_eq!(history(&nodes[1]), expected);
    wait_until("the restarted node has all messages", || history(&nodes[2]) == expected);
}

/// As a deployment does it: the next node is restarted as soon as the one before it is ready.
#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn all_nodes_are_restarted_and_lose_nothing() {
    const IN_MEMORY: &str = "[[class]]\npattern = '>'\nstorage = 'memory'\n";
    let voters = free_addresses(3);
    let mut nodes: Vec<NodeProcess> = voters.iter().map(|own| start(*own, &voters, IN_MEMORY)).collect();
    begin(&nodes);
    let body = "x".repeat(60_000);
    let server = nodes[0].clients().to_string();
    // Copying them takes longer than joining the cluster.
    for topic in 0..80 {
        let user = User::start(&server, &format!("many.{topic}"));
        (0..10).for_each(|_| user.publish(&body));
    }
    let expected = history(&nodes[0]);
    assert_eq!(expected.lines().count(), 800);
    for at in 0..nodes.len() {
        restart(&mut nodes, at, &voters, IN_MEMORY);
    }
    assert!(history(&nodes[0]) == expected, "messages were lost");
}

#[test]
fn every_node_serves_topics_whose_only_replica_is_elsewhere() {
    let nodes = three(ONE_REPLICA);
    let user =
        |node: usize, topic: usize| User::start(&nodes[node].clients().to_string(), &format!("many.{topic}"));
    let writers: Vec<User> = (0..TOPICS).map(|topic| user(topic % 3, topic)).collect();
    let readers: Vec<User> = (0..3 * TOPICS).map(|n| user(n / TOPICS, n % TOPICS)).collect();
    for body in ["one", "two"] {
        writers.iter().for_each(|writer| writer.publish(body));
    }
    for reader in &readers {
        assert_eq!([reader.message(), reader.message()], [b"one".to_vec(), b"two".to_vec()]);
    }
    let expected = history(&nodes[0]);
    assert_eq!(expected.lines().count(), 2 * TOPICS, "{expected}");
    assert_eq!([history(&nodes[1]), history(&nodes[2])], [expected.clone(), expected]);
}

/// A class whose partitions have one replica each.
const ONE_REPLICA: &str = "[[class]]\npattern = 'many.{id}'\nreplicas = 1\nmin_in_sync = 1\n";

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn time_to_live_and_notices_hold_at_every_node() {
    let nodes = three(ONE_REPLICA);
    let topics: Vec<String> = (0..TOPICS).map(|topic| format!("many.{topic}")).collect();
    for topic in &topics {
        publish(&nodes[0], &[topic, "short", "--ttl", "100ms"]);
        publish(&nodes[1], &[topic, "long", "--ttl", "1h"]);
    }
    let admin = nodes[1].admin().to_string();
    output(multibeam(&["notice", "$notice.news", "maintenance", "--admin", &admin])).good();
    std::thread::sleep(Duration::from_millis(200));
    for node in &nodes {
        // The first address reaches no node.
        let servers = format!("127.0.0.1:1,{}", node.clients());
        let history = |topic: &str| {
            let args = ["history", topic, "--json", "--server", &servers, "--timeout", "30"];
            output(multibeam(&args)).good()
        };
        for topic in &topics {
            let kept = history(topic);
            assert_eq!(kept.bodies(), ["long"]);
            let gap = kept.json().into_iter().find(|line| line["type"] == "gap").unwrap();
            assert_eq!(gap["reason"], "expired", "{topic}");
        }
        wait_until("the notice is there", || history("$notice.news").bodies() == ["maintenance"]);
    }
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn restarted_node_does_not_deliver_messages_whose_time_to_live_is_over() {
    const TTL: Duration = Duration::from_secs(8);
    let voters = free_addresses(3);
    let mut nodes: Vec<NodeProcess> = voters.iter().map(|own| start(*own, &voters, "")).collect();
    begin(&nodes);
    let keys = (0..TOPICS).map(|topic| topic.to_string()).collect::<Vec<_>>().join(",");
    let ttl = TTL.as_secs().to_string();
    publish(&nodes[0], &["many.*", "short", "--keys", &keys, "--ttl", &ttl]);
    let expiry = std::thread::spawn(|| std::thread::sleep(TTL + Duration::from_millis(200)));
    publish(&nodes[0], &["many.*", "long", "--keys", &keys, "--ttl", "1h"]);
    // The node copies the messages while they are alive, and must not count their time to live from then.
    std::thread::sleep(TTL / 4);
    restart(&mut nodes, 2, &voters, "");
    expiry.join().unwrap();
    for node in nodes.iter().rev() {
        let retained = output(client("history", node.clients(), &["many.*", "--json"])).good();
        assert_eq!(retained.bodies(), ["long"; TOPICS]);
    }
}

#[test]
fn operator_abandons_partitions_whose_replicas_are_away() {
    let mut nodes = three(&format!("abandon_after_ms = 0\n{ONE_REPLICA}"));
    let topics: Vec<String> = (0..TOPICS).map(|topic| format!("many.{topic}")).collect();
    topics.iter().for_each(|topic| drop(publish(&nodes[0], &[topic, "lost"])));
    nodes.pop().unwrap().kill();
    let offline = || status(&nodes[0])["partitions"]["offline"].as_u64().unwrap();
    wait_until("partitions are offline", || offline() > 0);
    let count = offline();
    // The controller may be either node, or not known yet.
    let abandoned = || {
        nodes.iter().find_map(|node| {
            let ended = cluster(node, &["abandon", "--yes"]);
            (ended.code == Some(0)).then_some(ended.stdout)
        })
    };
    let mut printed = None;
    wait_until("a controller has abandoned them", || {
        printed = abandoned();
        printed.is_some()
    });
    assert!(printed.unwrap().starts_with(&format!("{count} partitions have begun a new generation")));
    assert_eq!(offline(), 0);
    topics.iter().for_each(|topic| drop(publish(&nodes[0], &[topic, "new"])));
}

#[test]
fn classes_are_changed_on_all_nodes_while_they_serve() {
    let voters = free_addresses(3);
    let nodes: Vec<NodeProcess> = voters.iter().map(|own| start(*own, &voters, "")).collect();
    begin(&nodes);
    let user = |node: usize, topic: &str| User::start(&nodes[node].clients().to_string(), topic);
    let moved = user(0, "many.1");
    let reader = user(1, "many.1");
    let stays = user(2, "few.1");
    for user in [&moved, &stays] {
        user.publish("before");
        assert_eq!(user.message(), b"before");
    }
    assert_eq!(reader.message(), b"before");

    let file = nodes[0].data_dir().join("classes.toml");
    std::fs::write(&file, "[[class]]\npattern = 'many.*'\npartitions = 2\n").unwrap();
    let file = file.to_str().unwrap();
    let admin = nodes[2].admin().to_string();
    let apply = ["classes", "apply", file, "--admin", &admin];
    let refused = output(multibeam(&apply));
    assert!(refused.stderr.contains("--yes"), "{refused:?}");
    let printed = output(multibeam(&[&apply[..], &["--yes"]].concat())).good().stdout;
    assert!(printed.contains("+ many.*\n\nMove many.*\n"), "{printed}");
    let again = output(multibeam(&apply)).good().stdout;
    assert_eq!(again, "the cluster has these classes already\n");

    moved.publish("after");
    assert_eq!([moved.message(), reader.message()], [b"after", b"after"]);
    stays.publish("after");
    assert_eq!(stays.message(), b"after");
}
