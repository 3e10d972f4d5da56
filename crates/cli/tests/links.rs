//! How a node handles the links of a peer. The tests play the peer, and send any frames they like.

use crate::command_line::{PROGRAM, multibeam, output, scratch, wait_until};
use crate::node_process::NodeProcess;
use crate::ports::free_addresses;
use crate::processes::{agree, all_ready, begin, cluster, config, start, status};
use multibeam_cluster::metadata::{Batch, ClusterMetadata, Op};
use multibeam_wire::link::{
    ClusterId, DiskId, Epoch, Identity, Incarnation, KnownPeer, LinkDecoder, LinkDirection, LinkHeartbeat,
    LinkHello, LinkPayload, LinkPurpose, LinkWelcome, NodeId, Part, State,
};
use multibeam_wire::{CloseCode, Seq, Step};
use serde_json::Value;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

#[expect(clippy::disallowed_methods, reason = "a measurement, outside any node")]
fn now() -> Instant {
    Instant::now()
}

/// A cluster that the peer says it belongs to.
const CLUSTER: ClusterId = ClusterId(0xc1);

fn identity(cluster: ClusterId) -> Identity {
    Identity {
        feature_level: 1,
        cluster,
        node: NodeId(0xb2),
        disk: DiskId(0xd2),
        incarnation: Incarnation(7),
        epoch: Epoch(0),
    }
}

/// One connection, driven frame by frame.
struct Wire {
    stream: TcpStream,
    decoder: LinkDecoder,
    input: Vec<u8>,
    seq: Seq,
}

/// What ended a connection.
#[derive(Debug, PartialEq, Eq)]
enum End {
    Bye(u16, String),
    Closed,
}

impl Wire {
    fn new(stream: TcpStream, direction: LinkDirection) -> Self {
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        let mut decoder = LinkDecoder::new(direction);
        decoder.established();
        Self { stream, decoder, input: Vec::new(), seq: Seq(0) }
    }

    /// Takes the node's next connection of that purpose, as a node of `cluster`.
    fn accept(listener: &TcpListener, purpose: LinkPurpose, cluster: ClusterId) -> Self {
        loop {
            let mut wire = Self::new(listener.accept().unwrap().0, LinkDirection::ToAcceptor);
            let said =
                wire.next(
                    |payload| {
                        if let LinkPayload::Hello(hello) = payload { Some(hello.purpose) } else { None }
                    },
                );
            if said == Ok(purpose) {
                let identity = identity(cluster);
                let dialler = KnownPeer::default();
                wire.send(&LinkPayload::Welcome(LinkWelcome { identity, disk_writes: 0, dialler }));
                return wire;
            }
        }
    }

    /// Connects to the node as one of `cluster`.
    fn dial(node: SocketAddr, cluster: ClusterId, address: SocketAddr) -> Self {
        let mut wire = Self::new(TcpStream::connect(node).unwrap(), LinkDirection::ToDialler);
        let address = address.to_string();
        let hello = LinkHello {
            cluster_name: "",
            identity: identity(cluster),
            purpose: LinkPurpose::Control,
            address: &address,
            clients: "",
            weight: 1,
            store: Default::default(),
            zone: "",
        };
        wire.send(&LinkPayload::Hello(hello));
        wire.next(|payload| matches!(payload, LinkPayload::Welcome(_)).then_some(())).unwrap();
        wire
    }

    fn send(&mut self, payload: &LinkPayload<'_>) {
        if payload.frame_type().sequenced() {
            self.seq = self.seq.next();
        }
        let mut frame = Vec::new();
        payload.encode(self.seq, Seq(0), 64, &mut frame);
        self.stream.write_all(&frame).unwrap();
    }

    fn state(&mut self, to: u64, bytes: &[u8]) {
        let part = Part { more: false, bytes };
        self.send(&LinkPayload::State(State { from: Epoch(0), to: Epoch(to), snapshot: true, part }));
    }

    /// Reads frames until `wanted` returns a value for one.
    fn next<T>(&mut self, wanted: impl Fn(&LinkPayload<'_>) -> Option<T>) -> Result<T, End> {
        loop {
            match self.decoder.step(&self.input).unwrap() {
                Step::Frame(frame, taken) => {
                    let found = wanted(&frame.payload);
                    let bye = if let LinkPayload::Bye(bye) = frame.payload {
                        Some(End::Bye(bye.code, bye.detail.to_owned()))
                    } else {
                        None
                    };
                    self.input.drain(..taken);
                    if let Some(bye) = bye {
                        return Err(bye);
                    }
                    if let Some(found) = found {
                        return Ok(found);
                    }
                }
                Step::Partial(_) => {
                    let mut bytes = [0; 4096];
                    match self.stream.read(&mut bytes) {
                        Ok(0) => return Err(End::Closed),
                        Ok(read) => self.input.extend_from_slice(&bytes[..read]),
                        Err(error) => panic!("the node neither speaks nor closes: {error}"),
                    }
                }
            }
        }
    }

    /// Code and text of the BYE that ends the connection.
    #[track_caller]
    fn bye(&mut self) -> (u16, String) {
        match self.next(|_| None::<()>) {
            Err(End::Bye(code, detail)) => (code, detail),
            other => panic!("no BYE: {other:?}"),
        }
    }
}

/// A node that dials the listener and finds no other peer.
fn linked() -> (NodeProcess, SocketAddr, TcpListener) {
    let peer = TcpListener::bind("127.0.0.1:0").unwrap();
    let own = free_addresses(2);
    let voters = [own[0], own[1], peer.local_addr().unwrap()];
    let node = start(own[0], &voters, "");
    (node, own[0], peer)
}

/// Metadata of a cluster that begins with that epoch.
fn metadata(epoch: u64) -> ClusterMetadata {
    let mut metadata = ClusterMetadata::default();
    let join = Op::Join {
        node: NodeId(0xb2),
        incarnation: Incarnation(epoch),
        disk: DiskId(0xd2),
        address: "127.0.0.1:1".into(),
        clients: "".into(),
        weight: 1,
        store: Default::default(),
        zone: "".into(),
        feature_level: 1,
    };
    metadata.apply(&Batch { if_epoch: None, ops: vec![join, Op::AdvanceEpoch { to: epoch }] });
    assert_eq!(metadata.epoch(), epoch);
    metadata
}

fn epoch(node: &NodeProcess) -> u64 {
    status(node)["epoch"].as_u64().unwrap()
}

#[test]
fn malformed_state_closes_the_link_with_a_reason() {
    let (node, _, peer) = linked();
    let mut later = metadata(3).encode();
    later[0] = u8::MAX;
    let damaged = metadata(3).encode();
    let refused = |to: u64, bytes: &[u8]| {
        let mut wire = Wire::accept(&peer, LinkPurpose::Control, CLUSTER);
        wire.state(to, bytes);
        wire.bye()
    };
    let (code, detail) = refused(3, &damaged[..damaged.len() - 1]);
    assert_eq!((code, &*detail), (CloseCode::BadPayload as u16, "cluster metadata is damaged"));
    let other = (CloseCode::BadPayload as u16, "metadata has another epoch than announced".to_owned());
    assert_eq!(refused(4, &metadata(3).encode()), other);
    let (code, detail) = refused(3, &later);
    assert_eq!(code, CloseCode::BadVersion as u16);
    assert!(detail.contains("cluster metadata has version 255"), "{detail}");
    assert!(detail.contains("use the build"), "{detail}");
    let text = cluster(&node, &["status"]).good().stdout;
    let trouble = format!("{}: incompatible metadata: {detail}", peer.local_addr().unwrap());
    assert!(text.contains(&trouble), "{text}");

    let mut wire = Wire::accept(&peer, LinkPurpose::Control, CLUSTER);
    wire.stream.write_all(b"MBnonsense that is no frame at all").unwrap();
    assert_eq!(wire.bye().0, CloseCode::BadVersion as u16);
    assert_eq!(epoch(&node), 0);

    let mut wire = Wire::accept(&peer, LinkPurpose::Control, CLUSTER);
    wire.state(3, &metadata(3).encode());
    wait_until("a good one is taken", || epoch(&node) == 3);
}

#[test]
fn metadata_is_accepted_only_from_dialled_members_and_by_the_controller_only_from_voters() {
    let (node, links, peer) = linked();
    // The peer belongs to no cluster, like the node.
    let mut virgin = Wire::accept(&peer, LinkPurpose::Control, ClusterId::default());
    virgin.state(9, &metadata(9).encode());
    let heard = virgin.next(|payload| matches!(payload, LinkPayload::Heartbeat(_)).then_some(()));
    assert_eq!((heard, epoch(&node)), (Ok(()), 0));
    let mut dialler = Wire::dial(links, CLUSTER, peer.local_addr().unwrap());
    dialler.state(9, &metadata(9).encode());
    assert_eq!(dialler.bye().0, CloseCode::WrongDirection as u16);
    // Any process could claim that address. The node joins the cluster that it finds when it dials it.
    assert_eq!((status(&node)["cluster"].as_str(), epoch(&node)), (Some(""), 0));
    drop(virgin);
    let mut member = Wire::accept(&peer, LinkPurpose::Control, CLUSTER);
    member.state(2, &metadata(2).encode());
    wait_until("it is taken", || epoch(&node) == 2);

    let peer = TcpListener::bind("127.0.0.1:0").unwrap();
    let own = free_addresses(1)[0];
    let leader = start(own, &[own], &format!("join = [\"{}\"]", peer.local_addr().unwrap()));
    wait_until("it begins alone", || cluster(&leader, &["bootstrap"]).code == Some(0));
    wait_until("it leads", || status(&leader)["role"] == "leader" && epoch(&leader) > 0);
    let id = status(&leader)["cluster"].as_str().unwrap().to_owned();
    let id = ClusterId(u128::from_str_radix(&id, 16).unwrap());
    let mut member = Wire::accept(&peer, LinkPurpose::Control, id);
    let later = epoch(&leader) + 3_600_000;
    member.state(later, &metadata(later).encode());
    for _ in 0..3 {
        member.next(|payload| matches!(payload, LinkPayload::Heartbeat(_)).then_some(())).unwrap();
    }
    assert!(epoch(&leader) < later);
}

#[test]
fn peer_with_two_addresses_has_one_link() {
    let links = free_addresses(3);
    let named: Vec<String> = links.iter().map(|at| format!("\"localhost:{}\"", at.port())).collect();
    let start = |own: &SocketAddr| {
        let config = format!(
            "shards = 1\n[cluster]\nlisten = \"{own}\"\ninitial_voters = [{}]\n\
             join = [\"127.0.0.1:{}\", \"localhost:{}\"]\n",
            named.join(", "),
            links[0].port(),
            links[0].port(),
        );
        NodeProcess::start(Command::new(PROGRAM), &config)
    };
    let nodes: Vec<NodeProcess> = links.iter().map(start).collect();
    wait_until("there are links to all", || cluster(&nodes[1], &["bootstrap"]).code == Some(0));
    agree(&nodes.iter().collect::<Vec<_>>(), 3);
    let stands = |link: &Value| link["dialled"] == true && link["accepted"] == true;
    let linked = |node: &NodeProcess| {
        let status = status(node);
        let links = status["links"].as_array().unwrap().iter().filter(|link| stands(link)).count();
        links == 2 && status["link_errors"] == serde_json::json!([])
    };
    let dials = || nodes.iter().map(|node| node.metric("multibeam_cluster_dials_total", "")).sum::<u64>();
    wait_until("all links are up and dialling has stopped", || {
        let all = nodes.iter().all(linked);
        let before = dials();
        std::thread::sleep(Duration::from_millis(500));
        all && dials() == before && nodes.iter().all(linked)
    });
}

#[test]
fn two_addresses_of_one_node_are_not_two_voters() {
    let links = free_addresses(2);
    let ports: Vec<u16> = links.iter().map(SocketAddr::port).collect();
    let start = |own: &SocketAddr| {
        let config = format!(
            "shards = 1\n[cluster]\nlisten = \"{own}\"\n\
             initial_voters = [\"127.0.0.1:{}\", \"127.0.0.1:{}\", \"localhost:{}\"]\n",
            ports[0], ports[1], ports[1],
        );
        NodeProcess::start(Command::new(PROGRAM), &config)
    };
    let nodes: Vec<NodeProcess> = links.iter().map(start).collect();
    for node in &nodes {
        let said = format!("127.0.0.1:{} and localhost:{}", ports[1], ports[1]);
        wait_until("each names the two", || {
            let refused = cluster(node, &["bootstrap"]);
            assert_eq!(refused.code, Some(1), "{refused:?}");
            refused.stderr.contains(&said)
        });
        assert_eq!(status(node)["cluster"], "");
    }
}

#[test]
fn two_nodes_with_one_name_are_not_two_voters() {
    let links = free_addresses(3);
    let start = |(own, name): (&SocketAddr, &str)| {
        let config = format!(
            "shards = 1\n[cluster]\nname = '{name}'\nlisten = '{own}'\ninitial_voters = ['{}', '{}', '{}']\n",
            links[0], links[1], links[2],
        );
        NodeProcess::start(Command::new(PROGRAM), &config)
    };
    let nodes: Vec<NodeProcess> = links.iter().zip(["one", "two", "two"]).map(start).collect();
    wait_until("the error names both addresses", || {
        let refused = cluster(&nodes[0], &["bootstrap"]);
        assert_eq!(refused.code, Some(1), "{refused:?}");
        refused
            .stderr
            .contains(&format!("{} and {} in initial_voters have the same name", links[1], links[2]))
    });
    assert_eq!(status(&nodes[0])["cluster"], "");
}

#[test]
fn plain_links_are_limited_to_loopback() {
    let (node, links, _peer) = linked();
    let far = "192.0.2.1:7401";
    let mut wire = Wire::new(TcpStream::connect(links).unwrap(), LinkDirection::ToDialler);
    let hello = LinkHello {
        cluster_name: "",
        identity: identity(ClusterId::default()),
        purpose: LinkPurpose::Control,
        address: far,
        clients: "",
        weight: 1,
        store: Default::default(),
        zone: "",
    };
    wire.send(&LinkPayload::Hello(hello));
    wire.next(|payload| matches!(payload, LinkPayload::Welcome(_)).then_some(())).unwrap();
    wait_until("it is known", || status(&node)["links"][0]["address"] == far);
    // Longer than a dial may take.
    for number in 0..15 {
        wire.send(&LinkPayload::Heartbeat(LinkHeartbeat { number, epoch: Epoch(0) }));
        wire.next(|payload| matches!(payload, LinkPayload::Lease(_)).then_some(())).unwrap();
        std::thread::sleep(Duration::from_millis(100));
    }
    assert_eq!(status(&node)["links"][0]["address"], far);
    let errors = status(&node)["link_errors"].to_string();
    assert!(!errors.contains(far), "{errors}");
}

#[test]
fn silent_connections_do_not_block_new_links() {
    let (node, links, peer) = linked();
    let silent: Vec<TcpStream> = (0..600).map(|_| TcpStream::connect(links).unwrap()).collect();
    let mut wire = Wire::dial(links, ClusterId::default(), peer.local_addr().unwrap());
    wire.send(&LinkPayload::Heartbeat(LinkHeartbeat { number: 1, epoch: Epoch(0) }));
    wire.next(|payload| matches!(payload, LinkPayload::Lease(_)).then_some(())).unwrap();
    assert_eq!(status(&node)["links"][0]["accepted"], true);
    assert_eq!(silent.len(), 600);
}

/// Keeps a connection to a node on which the peer states these ids, until it is dropped.
struct ForgedLink {
    dropped: Arc<AtomicBool>,
    attacker: Option<JoinHandle<usize>>,
}

impl ForgedLink {
    fn to(node: SocketAddr, identity: Identity, address: SocketAddr) -> Self {
        let dropped = Arc::new(AtomicBool::new(false));
        let ends = Arc::clone(&dropped);
        let attacker = std::thread::spawn(move || {
            let frame = |payload: LinkPayload<'_>| {
                let mut frame = Vec::new();
                payload.encode(Seq(0), Seq(0), 64, &mut frame);
                frame
            };
            let address = address.to_string();
            let purpose = LinkPurpose::Control;
            let hello = frame(LinkPayload::Hello(LinkHello {
                cluster_name: "",
                identity,
                purpose,
                address: &address,
                clients: "",
                weight: 1,
                store: Default::default(),
                zone: "",
            }));
            let beat = frame(LinkPayload::Heartbeat(LinkHeartbeat { number: 1, epoch: Epoch(1) }));
            let mut connections = 0;
            while !ends.load(Ordering::Relaxed) {
                let Ok(mut stream) = TcpStream::connect(node) else { continue };
                connections += 1;
                let mut sent = stream.write_all(&hello);
                while sent.is_ok() && !ends.load(Ordering::Relaxed) {
                    std::thread::sleep(Duration::from_millis(50));
                    sent = stream.write_all(&beat);
                }
            }
            connections
        });
        Self { dropped, attacker: Some(attacker) }
    }
}

impl Drop for ForgedLink {
    fn drop(&mut self) {
        self.dropped.store(true, Ordering::Relaxed);
        let connections = self.attacker.take().map(JoinHandle::join);
        assert!(matches!(connections, Some(Ok(1..))) || std::thread::panicking());
    }
}

/// `GET /cluster` shows all ids. Later incarnations replace earlier ones, so a forged one could keep the node
/// out.
#[test]
fn forged_incarnation_does_not_keep_a_node_out() {
    let voters = free_addresses(3);
    let mut nodes: Vec<NodeProcess> = voters.iter().map(|own| start(*own, &voters, "")).collect();
    begin(&nodes);
    let members = agree(&nodes.iter().collect::<Vec<_>>(), 3);
    let victim = status(&nodes[2]);
    let id = |key: &str| u64::from_str_radix(victim[key].as_str().unwrap(), 16).unwrap();
    let cluster = u128::from_str_radix(victim["cluster"].as_str().unwrap(), 16).unwrap();
    let later = victim["incarnation"].as_u64().unwrap() + 1_000_000_000;
    let forged = Identity {
        node: NodeId(id("node")),
        disk: DiskId(id("disk")),
        incarnation: Incarnation(later),
        ..identity(ClusterId(cluster))
    };
    let attack: Vec<ForgedLink> =
        voters[..2].iter().map(|node| ForgedLink::to(*node, forged, voters[2])).collect();
    // Three times as long as a new incarnation needs to join.
    std::thread::sleep(Duration::from_millis(1500));
    assert_eq!(agree(&nodes.iter().collect::<Vec<_>>(), 3), members);

    let data_dir = nodes.pop().unwrap().kill();
    agree(&nodes.iter().collect::<Vec<_>>(), 2);
    nodes.push(NodeProcess::start_in(Command::new(PROGRAM), &config(voters[2], &voters, ""), data_dir));
    let back = agree(&nodes.iter().collect::<Vec<_>>(), 3);
    assert!(back.iter().all(|(_, _, incarnation)| *incarnation < later), "{back:?}");
    all_ready(&nodes);
    drop(attack);
}

/// The lines that `init-ca` prints for the configuration of a node.
fn tls_of(printed: &str, node: &str) -> String {
    let (_, section) = printed.split_once(&format!("in the configuration of {node}:\n")).unwrap();
    section.split("\n\n").next().unwrap().to_owned()
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn certificate_of_another_ca_is_refused_and_reported_until_its_files_are_replaced() {
    let dir = scratch("links-tls");
    let folder = |name: &str| dir.join(name).to_str().unwrap().to_owned();
    let hosts = ["127.0.0.1", "127.0.0.2", "127.0.0.3", "127.0.0.4"];
    let init_ca = |ca: &str, nodes: std::ops::Range<usize>| {
        let nodes: Vec<String> = nodes.map(|at| format!("--node=node-{at},{}", hosts[at])).collect();
        let nodes: Vec<&str> = nodes.iter().map(String::as_str).collect();
        output(multibeam(&[&["cluster", "init-ca", "--out", &folder(ca)], &*nodes].concat())).good().stdout
    };
    let ours = init_ca("ours", 0..3);
    let others = init_ca("others", 3..4);
    let mut links = free_addresses(hosts.len());
    links.iter_mut().zip(hosts).for_each(|(link, host)| link.set_ip(host.parse().unwrap()));
    let of = |at: usize| {
        let tls = tls_of(if at < 3 { &ours } else { &others }, &format!("node-{at}"));
        config(links[at], &links[..3], &format!("name = \"node-{at}\"\n{tls}"))
    };
    let mut nodes: Vec<NodeProcess> =
        (0..3).map(|at| NodeProcess::start(Command::new(PROGRAM), &of(at))).collect();
    wait_until("there are links to all", || cluster(&nodes[0], &["bootstrap"]).code == Some(0));
    let all = |nodes: &[NodeProcess], members| agree(&nodes.iter().collect::<Vec<_>>(), members);
    all(&nodes, 3);
    let handshakes = |node: &NodeProcess, kind| node.metric("multibeam_cluster_tls_handshakes_total", kind);
    for node in &nodes {
        wait_until("data goes on from what control has made", || handshakes(node, "resumed") >= 2);
        assert!(handshakes(node, "full") >= 2);
    }

    let data_dir = nodes.pop().unwrap().kill();
    all(&nodes, 2);
    nodes.push(NodeProcess::start_in(Command::new(PROGRAM), &of(2), data_dir));
    all(&nodes, 3);

    let stranger = NodeProcess::start(Command::new(PROGRAM), &of(3));
    let shows = |node: &NodeProcess, trouble: &str| {
        wait_until(trouble, || cluster(node, &["status"]).good().stdout.contains(trouble));
    };
    shows(
        &stranger,
        &format!(
            "{}: no link with the node at 127.0.0.1: it has a certificate that was not issued \
             by this cluster's CA",
            links[0]
        ),
    );
    let here =
        "no link with the connecting node: it says that this node's certificate was not issued by its CA";
    shows(&nodes[0], &format!("127.0.0.1: {here}"));
    assert_eq!(status(&stranger)["cluster"], "");
    all(&nodes, 3);

    init_ca("ours", 3..4);
    let replace =
        |file: &str| std::fs::copy(dir.join("ours").join(file), dir.join("others").join(file)).unwrap();
    replace("node-3.pem");
    shows(&stranger, "The certificate for links was not reloaded");
    assert_eq!(stranger.metric("multibeam_tls_certificate_reload_failed", "links"), 1);
    replace("node-3.key");
    replace("ca.pem");
    nodes.push(stranger);
    all(&nodes, 4);
    std::fs::remove_dir_all(dir).unwrap();
}

#[test]
fn dial_backs_off_when_a_peer_closes_at_once() {
    let (node, _, peer) = linked();
    let accept = || drop(Wire::accept(&peer, LinkPurpose::Control, ClusterId::default()));
    accept();
    let began = now();
    (0..9).for_each(|_| accept());
    let took = began.elapsed();
    // At least half of 100, 200 and 400 ms, and of 500 ms six times.
    assert!(took > Duration::from_millis(1500), "{took:?}");
    let count = |name: &str| node.metric(&format!("multibeam_cluster_{name}_total"), "");
    assert!(count("dials_failed") <= count("dials"));
}
