//! Connection tracking and `multibeam connections` with real sockets: with two capabilities, and with none.
//! Also `multibeam top`.

use crate::command_line::{PROGRAM, multibeam, output, wait_until};
use crate::node_process::NodeProcess;
use crate::wire_client::hello_and_subscribe;
use multibeam_model::identity::{ClientId, bound_producer};
use multibeam_wire::ProducerId;
use rustix::thread::CapabilitySet;
use serde_json::Value;
use socket2::{Domain, Socket, Type};
use std::io::Write;
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::process::Command;

/// The clients of these tests send no heartbeats.
const CONFIG: &str = "[limits]\nheartbeat_interval_ms = 600000\nack_timeout_ms = 600000\n\
    publish_deadline_ms = 60000\n\
                      [[class]]\npattern = 'bulk.*'\nretain_bytes = 16777216\n";

fn has(capabilities: CapabilitySet) -> bool {
    rustix::thread::capabilities(None).unwrap().effective.contains(capabilities)
}

/// A subscriber that reads nothing, and its id.
fn client(node: &NodeProcess, producer: u8, topic: &str) -> (Socket, String) {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    socket.connect(&node.clients().into()).unwrap();
    let bytes = hello_and_subscribe(u16::MAX, producer.into(), topic).concat();
    (&socket).write_all(&bytes).unwrap();
    wait_until("it has subscribed", || connections(node, &["--topic", topic]).len() == 1);
    (socket, ClientId::from(bound_producer(None, ProducerId(producer.into()))).to_string())
}

/// Makes the kernel drop the packets for a socket, by demanding a higher time to live than they have. A
/// socket filter would need privileges on recent kernels.
#[allow(unsafe_code, reason = "neither rustix nor socket2 has the option")]
fn drop_incoming_packets(socket: &Socket) {
    let ttl: libc::c_int = 255;
    let length = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the descriptor is open, and the call reads `length` bytes of `ttl`.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_IP,
            libc::IP_MINTTL,
            (&raw const ttl).cast(),
            length,
        )
    };
    assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
}

fn run(node: &NodeProcess, arguments: &[&str]) -> String {
    output(multibeam(&[arguments, &["--admin", &node.admin().to_string()]].concat())).good().stdout
}

/// The ids of the clients that are listed.
fn connections(node: &NodeProcess, options: &[&str]) -> Vec<String> {
    let answer: Value =
        serde_json::from_str(&run(node, &[&["connections", "--json"], options].concat())).unwrap();
    let id = |connection: &Value| connection["client"].as_str().unwrap_or_default().to_owned();
    answer["connections"].as_array().unwrap().iter().map(id).collect()
}

fn clients_in_trouble_are_named(capabilities: &str, source: &str) {
    let mut command = Command::new("setpriv");
    if has(CapabilitySet::SETPCAP) {
        command.args(["--bounding-set", capabilities]);
    }
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("node.log");
    command.arg(PROGRAM).stderr(std::fs::File::create(&log).unwrap());
    let node = NodeProcess::start(command, CONFIG);
    let logged = |parts: &[&str]| {
        let has_all = |line: &str| parts.iter().all(|part| line.contains(part));
        wait_until(&format!("the log has {parts:?}"), || {
            std::fs::read_to_string(&log).unwrap().lines().any(has_all)
        });
    };
    let [(_healthy, healthy), (cut, cut_off), (closing, not_reading)] =
        [(1, "bulk.healthy"), (2, "bulk.cut"), (3, "bulk.full")]
            .map(|(producer, topic)| client(&node, producer, topic));
    logged(&[&format!("tracking connections by {source}")]);
    let publish = |topic, body: &str| {
        output(multibeam(&["pub", topic, body, "--server", &node.clients().to_string()])).good()
    };

    drop_incoming_packets(&cut);
    publish("bulk.cut", "x");
    logged(&["WARN", "does not acknowledge retransmissions", &cut_off]);

    let body = "x".repeat(60_000);
    wait_until("the socket of the node is full", || {
        (0..4).for_each(|_| drop(publish("bulk.full", &body)));
        node.metric("multibeam_partial_writes_total", "") > 0
    });
    logged(&["WARN", "does not read", &not_reading]);
    closing.shutdown(Shutdown::Write).unwrap();
    logged(&["WARN", "has closed its side", &not_reading]);

    for (options, expected) in [
        (["--state", "unanswered"], &cut_off),
        (["--state", "close_wait"], &not_reading),
        (["--unread", "10000"], &not_reading),
        (["--client", &healthy], &healthy),
        (["--topic", "bulk.healthy"], &healthy),
    ] {
        assert_eq!(connections(&node, &options), [&**expected], "{options:?}");
    }
    for options in [["--address", "127.0.0.9"], ["--round-trip", "60s"]] {
        assert!(connections(&node, &options).is_empty(), "{options:?}");
    }
    let table = run(&node, &["connections", "--address", "127.0.0.1"]);
    assert!(table.contains("close_wait, half_closed"), "{table}");
    assert!(table.lines().nth(3).unwrap().contains(&healthy), "{table}");
    assert!(!std::fs::read_to_string(&log).unwrap().contains(&healthy));
    if source == "eBPF" {
        assert!(node.metric("multibeam_tcp_retransmits_total", "") > 0);
        assert!(node.metric("multibeam_tcp_lifetime_seconds_count", "") >= 2, "those of the publishers");
    }
}

#[test]
fn top_lists_a_user_with_the_sums_of_all_shards() {
    let node = NodeProcess::start(Command::new(PROGRAM), CONFIG);
    let _sockets = ["a.1", "a.2", "a.3"].map(|topic| client(&node, 7, topic));
    let clients = node.clients().to_string();
    output(multibeam(&["pub", "--server", &clients, "b", "x", "--count", "5000"])).good();
    let top = || serde_json::from_str::<Value>(&run(&node, &["top", "--json"])).unwrap()["users"].take();
    wait_until("the publisher has left", || top()[0]["connections"] == 3);
    let user = &top()[0];
    assert!(user["bytes"].as_u64() > Some(3 * 4096), "{user}");
    assert!(user["work_us"].as_u64() > Some(0), "{user}");
    assert!(run(&node, &["top"]).lines().nth(1).unwrap().contains("127.0.0.1"));
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn ebpf_names_clients_in_trouble_with_two_capabilities() {
    if has(CapabilitySet::BPF | CapabilitySet::PERFMON) && std::fs::exists("/sys/kernel/btf/vmlinux").unwrap()
    {
        clients_in_trouble_are_named("-all,+bpf,+perfmon", "eBPF");
    } else {
        println!("SKIPPED: this process can't load eBPF programs");
    }
}

#[test]
fn sock_diag_names_clients_in_trouble_without_capabilities() {
    clients_in_trouble_are_named("-all", "sock_diag");
}

#[test]
fn slowest_message_leads_to_its_trace_and_its_client() {
    let node = NodeProcess::start(Command::new(PROGRAM), CONFIG);
    let (_subscriber, id) = client(&node, 1, "bulk.a");
    output(multibeam(&["pub", "bulk.a", "x", "--server", &node.clients().to_string()])).good();
    let mut line = None;
    wait_until("it was sent", || {
        line = run(&node, &["why", "--slowest"])
            .lines()
            .find(|line| line.contains("stored_to_sent"))
            .map(str::to_owned);
        line.is_some()
    });
    let [.., client, topic, partition, position] =
        line.as_ref().unwrap().split_whitespace().collect::<Vec<_>>()[..]
    else {
        panic!("{line:?}");
    };
    assert_eq!((client, topic), (&*id, "bulk.a"));
    assert!(run(&node, &["why", client, topic]).contains("in flight"));
    let trace = run(&node, &["why", "--message", partition, position]);
    for event in ["accepted from the publisher", "stored by the leader", "committed", "sent to 1 subscriber"]
    {
        assert!(trace.contains(event), "{trace}");
    }
}

#[test]
fn topic_of_the_console_needs_its_secret_and_a_right() {
    let folder = tempfile::tempdir().unwrap();
    let key = folder.path().join("secret.key");
    output(multibeam(&["token", "anybody", "--key", key.to_str().unwrap()])).good();
    let start = |rights| {
        NodeProcess::start(
            Command::new(PROGRAM),
            &format!("[auth]\nkeys = [{key:?}]\nanonymous = '{rights}'"),
        )
    };
    let nodes = ["manage monitor", "subscribe news.>"].map(start);
    let answer: Value = serde_json::from_str(&nodes[0].get("/console")).unwrap();
    let [allowed, refused] = nodes.map(|node| {
        let topic = answer["topic"].as_str().unwrap();
        let server = node.clients().to_string();
        output(multibeam(&["sub", topic, "--count", "1", "--timeout", "20", "--server", &server]))
    });
    assert!(allowed.stdout.contains("percentiles_us"), "{allowed:?}");
    assert!(refused.stderr.contains("FORBIDDEN"), "{refused:?}");
    let node = NodeProcess::start(Command::new(PROGRAM), "");
    let server = node.clients().to_string();
    let printed =
        output(multibeam(&["sub", "$.*.>", "--group", "g", "--timeout", "20", "--server", &server]));
    assert!(printed.stderr.contains("TOPIC_RESERVED"), "{printed:?}");
}
