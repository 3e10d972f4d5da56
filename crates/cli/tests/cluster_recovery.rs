//! Disasters on real processes: a lost quorum, backups of the metadata, and data directories that go back in
//! time.

use crate::cluster_messages::history;
use crate::command_line::{
    Ended, PROGRAM, client, multibeam, output, output_of, publish, scratch, wait_until,
};
use crate::disk::command;
use crate::node_process::NodeProcess;
use crate::ports::free_addresses;
use crate::processes::{agree, all_ready, begin, cluster, config, http, start, status};
use multibeam_cluster::metadata::Backup;
use serde_json::Value;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const CLASS: &str = "[[class]]\npattern = 'many.*'\npartitions = 4\n";

fn back_up_metadata(node: &NodeProcess, file: &str) -> Ended {
    let admin = node.admin().to_string();
    output(multibeam(&["backup", "--metadata-only", file, "--admin", &admin, "--timeout", "20"]))
}

/// Starts a node with the files of an earlier one. Its log goes to a file.
fn start_logged(own: SocketAddr, voters: &[SocketAddr], data_dir: PathBuf) -> NodeProcess {
    let mut command = Command::new(PROGRAM);
    command.stderr(File::create(data_dir.join("log")).unwrap());
    NodeProcess::start_in(command, &config(own, voters, ""), data_dir)
}

#[track_caller]
fn wait_for_log(node: &NodeProcess, text: &str) {
    let log = node.data_dir().join("log");
    wait_until(&format!("the log says {text:?}"), || fs::read_to_string(&log).unwrap().contains(text));
}

/// A cluster with a class of its own, messages, and a revocation.
fn populated(addresses: &[SocketAddr], voters: &[SocketAddr]) -> Vec<NodeProcess> {
    populated_with(addresses, voters, CLASS)
}

fn populated_in_memory(voters: &[SocketAddr]) -> Vec<NodeProcess> {
    populated_with(voters, voters, &format!("{CLASS}storage = 'memory'\n"))
}

fn populated_with(addresses: &[SocketAddr], voters: &[SocketAddr], class: &str) -> Vec<NodeProcess> {
    let nodes: Vec<NodeProcess> = addresses.iter().map(|own| start(*own, voters, class)).collect();
    begin(&nodes);
    wait_until("all replicas are in sync", || status(&nodes[0])["partitions"]["moving"] == 0);
    (0..8).for_each(|topic| drop(publish(&nodes[0], &[&format!("many.{topic}"), "before"])));
    revoke(&nodes[0], "thief");
    nodes
}

fn revoke(node: &NodeProcess, subject: &str) {
    let body = format!(r#"{{"sub": "{subject}"}}"#);
    let request = format!(
        "POST /v1/disconnect HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {}\r\n\r\n\
         {body}",
        body.len()
    );
    wait_until("it is revoked", || http(node.admin(), &request).0 == 200);
}

/// Classes and revocations.
fn lasting(node: &NodeProcess) -> [Value; 2] {
    let backup = back_up_metadata(node, "-").good().json().remove(0);
    [backup["classes"].clone(), backup["revocations"].clone()]
}

#[track_caller]
fn assert_refused(ended: &Ended, text: &str) {
    assert_eq!(ended.code, Some(1), "{ended:?}");
    assert!(ended.stderr.contains(text), "{ended:?}");
}

/// Waits until so many members are voters, and returns the disks of the voters.
fn wait_for_voters(node: &NodeProcess, count: usize) -> Vec<Value> {
    let mut voters = Vec::new();
    wait_until(&format!("{count} members are voters"), || {
        voters.clone_from(status(node)["voters"].as_array().unwrap());
        voters.len() == count && voters.iter().all(|voter| voter["node"] != "")
    });
    voters.iter().map(|voter| voter["disk"].clone()).collect()
}

fn generation(node: &NodeProcess) -> u64 {
    let stored = publish(node, &["many.0", "new", "--json"]).json().remove(0);
    stored["position"].as_str().unwrap().split_once(':').unwrap().0.parse().unwrap()
}

/// The offset and the body of each retained message. A recovery changes only their generation.
fn retained(node: &NodeProcess) -> Vec<String> {
    history(node).lines().filter_map(|line| Some(line.split_once(':')?.1.to_owned())).collect()
}

fn store(data_dir: &Path) -> PathBuf {
    data_dir.join(multibeam_node::storage::CONSENSUS_FILE)
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn survivors_of_a_lost_quorum_keep_their_messages_and_the_former_majority_stays_out() {
    let addresses = free_addresses(4);
    let voters = &addresses[..3];
    let mut nodes = populated(&addresses, voters);
    let messages = retained(&nodes[0]);
    assert_eq!(messages.len(), 8);
    let kept = lasting(&nodes[0]);
    let before = status(&nodes[0]);
    assert_refused(&cluster(&nodes[0], &["recover", "--yes"]), "the quorum is not lost");
    let again = cluster(&nodes[0], &["bootstrap"]).good().stdout;
    assert!(again.contains("exists already"), "{again}");
    assert!(!again.contains("created"), "{again}");

    let lost: Vec<PathBuf> = nodes.drain(1..3).map(NodeProcess::kill).collect();
    wait_until("the quorum is lost", || cluster(&nodes[0], &["recover", "--dry-run"]).code == Some(0));
    assert_refused(&cluster(&nodes[0], &["bootstrap"]), "multibeam cluster recover");
    let admin = nodes[0].admin().to_string();
    let recover = |answer: &[u8]| output_of(multibeam(&["cluster", "recover", "--admin", &admin]), answer);
    let declined = recover(b"no\n");
    assert_refused(&declined, "nothing was changed");
    assert!(voters.iter().all(|voter| declined.stderr.contains(&voter.to_string())), "{declined:?}");
    let body = r#"{"survivors": []}"#;
    let request = format!(
        "POST /cluster/recover HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nConnection: \
         close\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    assert_eq!(http(nodes[0].admin(), &request).0, 409, "other survivors were confirmed");
    assert_eq!(status(&nodes[0])["cluster"], before["cluster"]);
    recover(b"yes\n").good();

    // The member without a vote has not restarted.
    let members = agree(&[&nodes[0], &nodes[1]], 2);
    wait_until("the status names what is missing", || {
        let warnings = status(&nodes[0])["warnings"].to_string();
        warnings.contains("of its 3 configured voters") && warnings.contains("fewer copies")
    });
    let is_same =
        |member: &Value| members.iter().any(|(_, _, incarnation)| member["incarnation"] == *incarnation);
    assert_eq!(before["members"].as_array().unwrap().iter().filter(|member| is_same(member)).count(), 2);
    all_ready(&nodes);
    assert_eq!(
        (retained(&nodes[0]), retained(&nodes[1]), lasting(&nodes[1])),
        (messages.clone(), messages, kept)
    );
    publish(&nodes[1], &["many.0", "after"]);

    let returned =
        lost.into_iter().zip(&voters[1..]).map(|(data_dir, own)| start_logged(*own, voters, data_dir));
    for (node, own) in returned.collect::<Vec<_>>().into_iter().zip(&voters[1..]) {
        wait_for_log(&node, "empty its data directory");
        assert_eq!(status(&node)["lease_ms"], 0);
        // It still knows that after a restart, when no recovered node can tell it.
        nodes.iter().for_each(|node| node.signal(rustix::process::Signal::STOP));
        let again = start_logged(*own, voters, node.kill());
        assert!(cluster(&again, &["status"]).stdout.contains("empty its data directory"));
        nodes.iter().for_each(|node| node.signal(rustix::process::Signal::CONT));
    }
    agree(&[&nodes[0], &nodes[1]], 2);
    nodes.extend(voters[1..].iter().map(|own| start(*own, voters, "")));
    agree(&nodes.iter().collect::<Vec<_>>(), 4);
    wait_for_voters(&nodes[0], 3);
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn subscriber_that_was_ahead_of_the_survivor_gets_a_gap_and_all_later_messages() {
    let voters = free_addresses(3);
    let mut nodes = populated(&voters, &voters);
    nodes[0].signal(rustix::process::Signal::STOP);
    agree(&[&nodes[1], &nodes[2]], 2);
    // A message is acknowledged only after the stopped node has left the in-sync set, so the next one is not
    // sent to it.
    publish(&nodes[1], &["many.0", "lost"]);
    let stored = publish(&nodes[1], &["many.0", "lost", "--json"]).json().remove(0);
    nodes.truncate(1);
    nodes[0].signal(rustix::process::Signal::CONT);
    wait_until("it is recovered", || cluster(&nodes[0], &["recover", "--yes"]).code == Some(0));
    all_ready(&nodes);
    // The survivor may have had the lost messages in its tail, so two more are needed to reach the count.
    for body in ["1", "2", "3", "4", "5"] {
        publish(&nodes[0], &["many.0", body]);
    }

    let args = ["many.0", "--after", stored["position"].as_str().unwrap(), "--count", "5", "--json"];
    let events = output(client("sub", nodes[0].clients(), &args)).good().json();
    assert!(events.iter().any(|event| event["reason"] == "generation"), "{events:?}");
    let texts = events.iter().filter_map(|event| event["text"].as_str());
    assert_eq!(texts.filter(|text| *text != "lost").take(3).collect::<Vec<_>>(), ["1", "2", "3"]);
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn recovery_can_discard_messages_and_takes_in_nodes_that_were_wiped_before() {
    let voters = free_addresses(3);
    let mut nodes = populated_in_memory(&voters);
    let before = generation(&nodes[0]);
    nodes.truncate(1);
    let _wiped: Vec<NodeProcess> = voters[1..].iter().map(|own| start(*own, &voters, "")).collect();
    let recover = || cluster(&nodes[0], &["recover", "--yes", "--discard-messages", "--json"]);
    wait_until("it is recovered", || recover().code == Some(0));
    wait_for_voters(&nodes[0], 3);
    all_ready(&nodes);
    assert!(!history(&nodes[0]).contains("before"));
    assert!(generation(&nodes[0]) > before);
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn backup_creates_a_cluster_or_is_added_to_one() {
    let voters = free_addresses(3);
    let nodes = populated(&voters, &voters);
    let kept = lasting(&nodes[0]);
    let file = scratch("cluster-backup").join("cluster.json");
    let name = file.to_str().unwrap();
    back_up_metadata(&nodes[0], name).good();
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let sound = fs::read_to_string(&file).unwrap();
    fs::write(&file, "a secret").unwrap();
    assert_refused(&back_up_metadata(&nodes[0], name), "is not a backup");
    // As if the clocks had been a year ahead.
    let mut backup: Backup = serde_json::from_str(&sound).unwrap();
    backup.epoch += 365 * 86_400_000;
    let ahead = backup.epoch;
    fs::write(&file, serde_json::to_vec(&backup).unwrap()).unwrap();
    assert_refused(&command(&nodes[0], &["restore", name]), "is damaged");
    drop(nodes);
    backup.checksum = backup.expected_checksum();
    fs::write(&file, serde_json::to_vec(&backup).unwrap()).unwrap();

    let nodes: Vec<NodeProcess> = voters.iter().map(|own| start(*own, &voters, "")).collect();
    wait_until("there are links to all", || command(&nodes[1], &["restore", name]).code == Some(0));
    agree(&nodes.iter().collect::<Vec<_>>(), 3);
    all_ready(&nodes);
    assert_eq!(lasting(&nodes[2]), kept);
    assert!(generation(&nodes[0]) > ahead);
    drop(nodes);

    let nodes: Vec<NodeProcess> = voters.iter().map(|own| start(*own, &voters, "")).collect();
    begin(&nodes);
    revoke(&nodes[0], "another");
    assert_refused(&command(&nodes[0], &["restore", name, "--yes"]), "empty data directories");
    assert_refused(&back_up_metadata(&nodes[0], name), "a backup of another cluster");
    let admin = nodes[0].admin().to_string();
    let unasked = output_of(multibeam(&["restore", "-", "--admin", &admin]), sound.as_bytes());
    assert_eq!(unasked.code, Some(1), "{unasked:?}");
    assert!(unasked.stderr.contains("Move many.*"), "{unasked:?}");
    output_of(multibeam(&["restore", "-", "--yes", "--admin", &admin]), sound.as_bytes()).good();
    let [classes, revocations] = lasting(&nodes[0]);
    assert_eq!((&classes, revocations["subjects"].as_array().unwrap().len()), (&kept[0], 2));
    fs::write(&file, "{}").unwrap();
    assert_refused(&output(multibeam(&["restore", name, "--admin", &admin])), "is not a backup");
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn voter_whose_disk_went_back_joins_with_a_new_one() {
    let voters = free_addresses(3);
    let mut nodes = populated(&voters, &voters);
    let disk = status(&nodes[2])["disk"].clone();
    // The snapshot is taken while the process runs.
    nodes[2].signal(rustix::process::Signal::STOP);
    wait_until("it stands still", || nodes[2].stands_still());
    let snapshot = fs::read(store(nodes[2].data_dir())).unwrap();
    nodes[2].signal(rustix::process::Signal::CONT);
    // Without the second voter, no decision is made before the third has stored it.
    let second = nodes.remove(1).kill();
    revoke(&nodes[0], "later");
    nodes.insert(1, start_logged(voters[1], &voters, second));
    agree(&nodes.iter().collect::<Vec<_>>(), 3);
    let kept = lasting(&nodes[0]);

    let data_dir = nodes.pop().unwrap().kill();
    fs::write(store(&data_dir), snapshot).unwrap();
    let restored = start_logged(voters[2], &voters, data_dir);
    wait_for_log(&restored, "was rolled back to an earlier state, for example");
    wait_until("its vote is replaced", || !wait_for_voters(&nodes[0], 3).contains(&disk));
    assert_eq!(lasting(&nodes[1]), kept);
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn generations_do_not_repeat_after_all_disks_went_back() {
    let voters = free_addresses(3);
    let stop = |nodes: Vec<NodeProcess>| nodes.into_iter().map(NodeProcess::kill).collect::<Vec<_>>();
    let mut data_dirs = stop(populated_in_memory(&voters));
    let backup: Vec<Vec<u8>> = data_dirs.iter().map(|data_dir| fs::read(store(data_dir)).unwrap()).collect();
    let mut generations = Vec::new();
    for _ in 0..4 {
        data_dirs.iter().zip(&backup).for_each(|(data_dir, copy)| fs::write(store(data_dir), copy).unwrap());
        let nodes =
            data_dirs.into_iter().zip(&voters).map(|(data_dir, own)| start_logged(*own, &voters, data_dir));
        let nodes: Vec<NodeProcess> = nodes.collect();
        all_ready(&nodes);
        generations.push(generation(&nodes[0]));
        data_dirs = stop(nodes);
    }
    data_dirs.iter().for_each(|data_dir| fs::remove_dir_all(data_dir).unwrap());
    assert!(generations.is_sorted_by(|earlier, later| earlier < later), "{generations:?}");
}
