//! Operating a cluster of processes: configuration files, commands, the admin server.

use crate::command_line;
use crate::command_line::{PROGRAM, fails, interrupt, multibeam, node, output, wait_until};
use crate::node_process::NodeProcess;
use crate::ports::{free_addresses, free_base};
use crate::processes::{agree, cluster, config, http, ready, start, status, three};
use crate::wire_client::BlockingClient;
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

/// The drain is requested once at another node, and once at the node itself.
#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn drained_node_leaves_the_cluster_and_ends() {
    for asked in [0, 2] {
        let mut nodes = three("");
        let unknown = cluster(&nodes[0], &["drain", "10.0.0.9:7401"]);
        assert_eq!(unknown.code, Some(1), "{unknown:?}");
        assert!(unknown.stderr.contains("10.0.0.9:7401"), "{unknown:?}");
        let id = status(&nodes[2])["node"].as_str().unwrap().to_owned();
        let drained = cluster(&nodes[asked], &["drain", &id]).good();
        assert_eq!(drained.stdout, format!("node {id} has left the cluster, and its disk may be deleted\n"));
        let (ended, _) = nodes.remove(2).wait();
        assert!(ended.success(), "{ended}");
        let members = agree(&nodes.iter().collect::<Vec<_>>(), 2);
        assert!(members.iter().all(|(node, _, _)| *node != id), "{members:?}");
    }
}

/// Browsers and health checks open such connections. They can't be asked to move.
#[test]
fn stop_does_not_wait_for_a_connection_that_has_sent_nothing() {
    let mut nodes = three("drain_ms = 3600000\n[limits]\nhello_timeout_ms = 60000");
    let mut client = std::net::TcpStream::connect(nodes[0].clients()).unwrap();
    wait_until("it is accepted", || nodes[0].metric("multibeam_connections{", "") > 0);
    let (ended, _) = nodes.remove(0).stop();
    assert!(ended.success(), "{ended}");
    // A stop is announced with a BYE, but a connection that hits the handshake timeout gets nothing.
    assert_ne!(client.read(&mut [0; 64]).unwrap(), 0);
}

/// R11: the operator deletes the disks of drained nodes.
#[test]
fn draining_node_keeps_running_while_no_other_can_take_over() {
    let mut nodes = three("");
    // A client that ignores the redirect keeps the drain from ending at once.
    let client = BlockingClient::start(nodes[0].clients(), "news");
    let id = status(&nodes[0])["node"].as_str().unwrap().to_owned();
    wait_until("it drains", || {
        cluster(&nodes[1], &["drain", &id, "--within", "1s"]);
        status(&nodes[0])["members"].as_array().unwrap().iter().any(|member| member["state"] == "draining")
    });
    nodes[1..].iter().for_each(|node| node.signal(Signal::STOP));
    wait_until("it is isolated", || status(&nodes[0])["isolated"] == true);
    nodes[1..].iter().for_each(|node| node.signal(Signal::CONT));
    drop(client);
    let (ended, _) = nodes.remove(0).wait();
    assert!(ended.success(), "{ended}");
    let has_vote = |node| status(node)["voters"].as_array().unwrap().iter().any(|voter| voter["node"] == *id);
    wait_until("the others know that its vote has moved", || !nodes.iter().any(has_vote));
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn cluster_of_three_survives_the_loss_of_one_node() {
    let voters = free_addresses(3);
    let mut nodes: Vec<NodeProcess> = voters.iter().map(|own| start(*own, &voters, "")).collect();
    for node in &nodes {
        assert_eq!(
            ready(node),
            (
                503,
                "not in a cluster yet; run `multibeam cluster bootstrap` for a new cluster, or see the log \
                 for why this node cannot join one"
                    .to_owned()
            )
        );
        assert!(node.get("/healthz").contains("\"ok\""));
        assert!(cluster(node, &["status"]).good().stdout.contains("none; run "));
    }
    wait_until("there are links to all", || cluster(&nodes[0], &["bootstrap"]).code == Some(0));
    let all: Vec<&NodeProcess> = nodes.iter().collect();
    let members = agree(&all, 3);
    let id = |node: &NodeProcess| status(node)["cluster"].as_str().unwrap().to_owned();
    assert!(cluster(&nodes[0], &["bootstrap"]).good().stdout.contains(&id(&nodes[2])), "again is harmless");
    let again = cluster(&nodes[1], &["bootstrap"]);
    assert_eq!(again.code, Some(1), "{again:?}");
    assert!(again.stderr.contains(&id(&nodes[0])), "{again:?}");
    for node in &nodes {
        wait_until("each is ready", || ready(node) == (200, String::new()));
        assert_eq!(node.metric("multibeam_cluster_members", ""), 3);
        wait_until("there are links to both others", || {
            let links = |kind| node.metric("multibeam_cluster_links", kind);
            // One data connection serves both directions.
            let data = links("data_dialled") + links("data_accepted");
            (links("control_dialled"), links("control_accepted"), data) == (2, 2, 2)
        });
        // Each of the three votes, and the others lead by its grants.
        assert!(node.metric("multibeam_cluster_lease_requests_total", "granted") > 0);
    }

    // Every node passes the command on to the controller, which does not remove a live node.
    let third = voters[2].to_string();
    for node in &nodes {
        wait_until("the controller refuses to remove a live node", || {
            let refused = cluster(node, &["remove", &third]);
            assert_eq!(refused.code, Some(1), "{refused:?}");
            assert_eq!(refused.stderr.lines().count(), 1, "{refused:?}");
            refused.stderr.contains("is still running")
        });
    }
    assert_eq!(agree(&all, 3), members);

    let (name, _, before) = members.iter().find(|(_, address, _)| *address == third).unwrap().clone();
    let data_dir = nodes.pop().unwrap().kill();
    let left = agree(&nodes.iter().collect::<Vec<_>>(), 2);
    assert!(left.iter().all(|(node, _, _)| *node != name), "{left:?}");
    let text = cluster(&nodes[0], &["status"]).good().stdout;
    assert!(text.contains(&format!("\n{third}: ")), "{text}");

    nodes.push(NodeProcess::start_in(Command::new(PROGRAM), &config(voters[2], &voters, ""), data_dir));
    let back = agree(&nodes.iter().collect::<Vec<_>>(), 3);
    let (_, _, after) = back.iter().find(|(node, _, _)| *node == name).unwrap();
    assert!(after > &before, "{back:?}");
}

#[test]
fn standalone_node_refuses_cross_origin_changes() {
    let node = node();
    wait_until("it is ready", || ready(&node) == (200, String::new()));
    let bootstrap = cluster(&node, &["bootstrap"]);
    assert_eq!(bootstrap.code, Some(1), "{bootstrap:?}");
    assert!(bootstrap.stderr.contains("initial_voters"), "{bootstrap:?}");
    let unknown = cluster(&node, &["remove", "10.0.0.9:7401"]);
    assert_eq!(unknown.code, Some(1), "{unknown:?}");
    assert!(unknown.stderr.contains("10.0.0.9:7401"), "{unknown:?}");
    let post = |path: &str, headers: &str, body: &str| {
        let length = body.len();
        let request = format!(
            "POST {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{headers}Content-Length: \
             {length}\r\n\r\n{body}"
        );
        http(node.admin(), &request).0
    };
    let json = "Content-Type: application/json\r\n";
    for path in ["/cluster/bootstrap", "/cluster/remove", "/cluster/abandon"] {
        assert_eq!(post(path, "Content-Type: text/plain\r\n", "{}"), 415, "{path}");
        assert_eq!(post(path, &format!("{json}Origin: http://127.0.0.1:7480\r\n"), "{}"), 403, "{path}");
    }
    assert_eq!(post("/cluster/remove", json, "{}"), 400);
    assert_eq!(post("/cluster/remove", json, &format!("{{\"node\": \"{}\"}}", "x".repeat(2000))), 400);
    assert_eq!(post("/cluster/remove", json, "{\"node\": \"0000000000000001\"}"), 404);
    assert_eq!(post("/cluster/bootstrap", json, ""), 409);
}

#[test]
fn wrong_admin_address_is_named() {
    fails(
        &["cluster", "status", "--admin", "127.0.0.1:1"],
        1,
        &["nothing listens at 127.0.0.1:1", "--admin"],
    );
    fails(&["cluster", "bootstrap", "--admin", "here"], 2, &["--admin", "IP:PORT"]);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let args = ["cluster", "status", "--admin", &address, "--timeout", "300ms"];
    fails(&args, 1, &[&address, "did not answer within 0.3 s"]);
    let strange = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = strange.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for stream in strange.incoming() {
            stream.unwrap().write_all(b"220 mail ready\r\n").unwrap();
        }
    });
    fails(&["cluster", "status", "--admin", &address], 1, &[&address, "not the admin server"]);
    // The clients' port of a node speaks no HTTP either.
    let node = node();
    let clients = node.clients().to_string();
    fails(&["cluster", "status", "--admin", &clients], 1, &[&clients]);
}

/// A process of `multibeam dev`. If a test fails, it is stopped together with its nodes.
struct Dev {
    child: Option<Child>,
}

impl Drop for Dev {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

#[test]
fn dev_runs_a_cluster_reports_exits_and_stops_its_nodes() {
    let base = free_base();
    let mut command = multibeam(&["dev", "--nodes", "3", "--base-port", &base.to_string()]);
    let mut dev = Dev { child: Some(command.spawn().unwrap()) };
    let stdout = dev.child.as_mut().unwrap().stdout.take().unwrap();
    let mut lines = BufReader::new(stdout).lines().map(Result::unwrap);
    let shown: Vec<String> = lines.by_ref().take_while(|line| !line.contains("Ctrl-C")).collect();
    let folder = shown.iter().find_map(|line| line.strip_prefix("configurations, data and logs: "));
    let folder: PathBuf = folder.unwrap_or_else(|| panic!("{shown:?}")).into();
    let process = |name: &str| {
        let row = shown.iter().find(|line| line.ends_with(name)).unwrap();
        row.split_whitespace().nth_back(1).unwrap().parse::<i32>().unwrap()
    };
    let processes = ["node-1", "node-2", "node-3"].map(process);
    let admin = format!("127.0.0.1:{}", base + 80);
    let members = || {
        let status = output(multibeam(&["cluster", "status", "--json", "--admin", &admin])).good();
        status.json()[0]["members"].as_array().unwrap().len()
    };
    assert_eq!(members(), 3);
    kill_process(Pid::from_raw(processes[2]).unwrap(), Signal::KILL).unwrap();
    let printed = lines.next().unwrap();
    for part in
        [&format!("node 127.0.0.1:{} (process {}) ended, signal: 9", base + 21, processes[2]), "node-3.toml"]
    {
        assert!(printed.contains(part), "{printed}");
    }
    wait_until("the others go on without it", || members() == 2);
    let child = dev.child.take().unwrap();
    interrupt(&child);
    let ended = command_line::ended(child);
    assert_eq!(ended.code, Some(0), "{ended:?}");
    for process in processes {
        assert!(!Path::new(&format!("/proc/{process}")).exists(), "{process} runs on");
    }
    assert!(!folder.exists(), "{} is left", folder.display());
}

#[test]
fn failed_dev_names_only_existing_folders() {
    let base = free_base();
    let alone = ["dev", "--nodes", "1", "--base-port", &base.to_string(), "--timeout", "1ms"];
    let late = output(multibeam(&alone));
    assert_eq!(late.code, Some(1), "{late:?}");
    let folder = late.stderr.split_whitespace().find(|word| word.contains("multibeam-dev-")).unwrap();
    assert!(Path::new(folder).join("node-1.log").exists(), "{late:?}");
    std::fs::remove_dir_all(folder).unwrap();

    let _taken = TcpListener::bind(("127.0.0.1", base + 11)).unwrap();
    let failed = output(multibeam(&["dev", "--base-port", &base.to_string()]));
    assert_eq!(failed.code, Some(1), "{failed:?}");
    let stderr = &failed.stderr;
    assert!(stderr.contains(&format!(":{} (process ", base + 11)), "{stderr}");
    assert!(stderr.contains("the address is in use"), "{stderr}");
    assert!(!stderr.contains("multibeam-dev-"), "{stderr}");
}
