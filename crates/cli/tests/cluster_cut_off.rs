//! A node is cut off from the others while clients still reach it. Uses network namespaces; see [`Network`].
//!
//! ```text
//!           links (bridge)                 user, reaches all nodes
//!     ┌───────┼───────┐ ✂                    │
//!  node-1  node-2  node-3 ───── lone      clients (bridge)
//!     └───────┴───────┴──────────────────────┘
//! ```

use crate::command_line::{PROGRAM, multibeam, output, scratch, wait_until};
use crate::node_process::NodeProcess;
use crate::processes::{agreed, cluster, config, ready, status};
use crate::sdk::User;
use multibeam::local_cluster::Network;
use multibeam_client::State;
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

/// By host.
const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
const CUT_OFF: &str = NODES[2];

/// The networks of links, of clients, and between the third node and its lone user.
const LINKS: &str = "198.18.0";
const CLIENTS: &str = "198.18.1";
const LONE: [&str; 2] = ["198.18.2.1", "198.18.2.2"];

const CLIENTS_PORT: u16 = 7400;
const LINKS_PORT: u16 = 7401;

fn address(network: &str, node: usize, port: u16) -> SocketAddr {
    format!("{network}.{}:{port}", node + 1).parse().unwrap()
}

fn hosts() -> Option<Network> {
    let network = Network::new(&["links", "clients"]);
    if let Err(error) = &network {
        // Write to standard error directly, since the test harness captures `eprintln!`.
        let line = format!("\n*** SKIPPED: no network namespaces here, so nothing is cut off: {error}\n\n");
        let _ = std::io::stderr().write_all(line.as_bytes());
    }
    let mut network = network.ok()?;
    for (index, node) in NODES.into_iter().enumerate() {
        network.host(node).unwrap();
        network.plug(node, "links", &format!("{LINKS}.{}", index + 1)).unwrap();
        network.plug(node, "clients", &format!("{CLIENTS}.{}", index + 1)).unwrap();
    }
    network.host("user").unwrap();
    network.plug("user", "clients", &format!("{CLIENTS}.100")).unwrap();
    network.host("lone").unwrap();
    network.connect([CUT_OFF, "lone"], LONE).unwrap();
    Some(network)
}

/// Links that leave a host need certificates.
fn certificates(folder: &Path) {
    let mut args = vec!["cluster".to_owned(), "init-ca".to_owned(), "--out".to_owned()];
    args.push(folder.to_str().unwrap().to_owned());
    for (index, node) in NODES.into_iter().enumerate() {
        args.extend(["--node".to_owned(), format!("{node},{LINKS}.{}", index + 1)]);
    }
    output(multibeam(&args.iter().map(String::as_str).collect::<Vec<_>>())).good();
}

fn node(network: &Network, index: usize, certificates: &Path) -> NodeProcess {
    let voters: Vec<SocketAddr> = (0..NODES.len()).map(|node| address(LINKS, node, LINKS_PORT)).collect();
    let name = NODES[index];
    let folder = certificates.display();
    let sections = format!(
        "advertise_clients = \"{}\"\n\
         [cluster.tls]\nca = \"{folder}/ca.pem\"\ncertificate = \"{folder}/{name}.pem\"\nkey = \
         \"{folder}/{name}.key\"\n\
         [auth]\nanonymous = \"all\"\n[limits]\ngoaway_spread_ms = 1\npublish_deadline_ms = 10000",
        address(CLIENTS, index, CLIENTS_PORT),
    );
    let config = config(voters[index], &voters, &sections);
    let listen = SocketAddr::from(([0, 0, 0, 0], CLIENTS_PORT));
    network.on(name, || NodeProcess::start_at(Command::new(PROGRAM), listen, &config))
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn isolated_node_redirects_clients_and_recovers() {
    let Some(network) = hosts() else { return };
    let folder = scratch("cut-off");
    certificates(&folder);
    let nodes: Vec<NodeProcess> = (0..NODES.len()).map(|index| node(&network, index, &folder)).collect();
    let on = |index: usize, what: &(dyn Fn(&NodeProcess) -> bool + Sync)| {
        network.on(NODES[index], || what(&nodes[index]))
    };
    let metadata = |index: usize| network.on(NODES[index], || agreed(&status(&nodes[index])));
    let is_ready = |node: &NodeProcess| ready(node).0 == 200;
    let isolated = |node: &NodeProcess| {
        let (status, why) = ready(node);
        status == 503 && why.starts_with("isolated: no lease for ")
    };
    let all_agree = || metadata(0) == metadata(1) && metadata(1) == metadata(2) && metadata(2).2.len() == 3;
    wait_until("there are links to all", || on(0, &|node| cluster(node, &["bootstrap"]).code == Some(0)));
    wait_until("all agree", all_agree);
    (0..NODES.len()).for_each(|index| wait_until("each is ready", || on(index, &is_ready)));

    // Both are at the third node; one can reach no other.
    let third = address(CLIENTS, 2, CLIENTS_PORT).to_string();
    let user = network.on("user", || User::start(&third, "cut.news"));
    let lone = network.on("lone", || User::start(&format!("{}:{CLIENTS_PORT}", LONE[0]), "cut.lone"));
    user.publish("before");
    lone.publish("before");
    let before = metadata(2);

    network.cut(CUT_OFF, "links").unwrap();
    // Until then no other node leads its partitions.
    wait_until("its lease has run out", || on(2, &|node| !is_ready(node)));
    let during = lone.begin_publish("during");
    user.wait_for("it finds another node", |status| {
        status.state == State::Connected && status.server.as_ref().is_some_and(|server| *server != third)
    });
    lone.wait_for("the client knows that its node is isolated", |status| status.state == State::Stale);
    wait_until("the third is red", || on(2, &isolated));
    wait_until("the others go on without it", || metadata(0).2.len() == 2 && metadata(1).2.len() == 2);
    user.publish("during");
    assert_eq!(metadata(2), before, "a node that is cut off changes nothing");
    assert!(metadata(0).0 > before.0);
    assert!(on(2, &|node| node.metric("multibeam_cluster_lease_seconds", "") == 0));
    assert!(on(2, &isolated));
    assert!(on(0, &is_ready));
    assert!(on(1, &is_ready));
    assert!(lone.end(during).is_err(), "node-3 has no lease, so it acknowledges nothing");
    assert_eq!(lone.state(), State::Stale);
    assert_eq!(lone.stats().connects, 1, "it never left");

    network.join(CUT_OFF, "links").unwrap();
    wait_until("all agree again", all_agree);
    wait_until("the third is ready", || on(2, &is_ready));
    assert!(metadata(2).0 > before.0);
    lone.wait_for("it is served again", |status| status.state == State::Connected);
    lone.publish("after");
    // It keeps trying its server's address on a second connection, and moves there if that one reports the
    // lease first.
    assert_eq!(lone.stats().connects, 1 + lone.stats().redirects, "it was never without a connection");
    user.publish("after");
    assert_eq!((user.stats().connects, user.stats().redirects), (2, 1), "and this one left once");
    std::fs::remove_dir_all(folder).unwrap();
}
