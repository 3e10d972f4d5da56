//! Faults that are planted in a running shard show in flame graphs, and in the comparison with the kernel's
//! table.
//!
//! They run within the shard's calls to the log. A process has one subscriber of the log, so this test has
//! its own.

use multibeam_client::{Client, Config, TcpConnector};
use multibeam_node::Ready;
use multibeam_node::config::{NodeConfig, Overrides};
use serde_json::Value;
use socket2::{Domain, Socket, Type};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Mutex, mpsc};
use std::time::Duration;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

const DELAY: Duration = Duration::from_millis(40);

/// What the shard runs when it logs the next time.
static PLANTED: Mutex<Option<fn()>> = Mutex::new(None);
static CONTENDED: Mutex<()> = Mutex::new(());

struct Planter;

impl<S: tracing::Subscriber> Layer<S> for Planter {
    fn on_event(&self, _: &tracing::Event<'_>, _: Context<'_, S>) {
        if std::thread::current().name().is_some_and(multibeam_node::linux::os::is_shard) {
            let planted = PLANTED.lock().expect("no thread panics").take();
            if let Some(fault) = planted {
                fault();
            }
        }
    }
}

fn read_clock(clock: rustix::time::ClockId) -> Duration {
    rustix::time::clock_gettime(clock).try_into().expect("a positive time")
}

#[inline(never)]
fn planted_busy_loop() {
    let end = read_clock(rustix::time::ClockId::ThreadCPUTime) + DELAY;
    while read_clock(rustix::time::ClockId::ThreadCPUTime) < end {
        (0..10_000).for_each(|number| _ = std::hint::black_box(number));
    }
}

#[inline(never)]
fn planted_lock_wait() {
    let (locked, is_locked) = mpsc::channel();
    std::thread::spawn(move || {
        let _guard = CONTENDED.lock();
        let _ = locked.send(());
        std::thread::sleep(DELAY);
    });
    let _ = is_locked.recv();
    drop(CONTENDED.lock());
}

#[inline(never)]
fn planted_disk_wait() {
    let mut file = std::fs::File::create(folder().join("synced")).expect("the folder can be written");
    let end = read_clock(rustix::time::ClockId::Monotonic) + DELAY;
    while read_clock(rustix::time::ClockId::Monotonic) < end {
        write_and_sync(&mut file);
    }
}

/// If the C library has no frame pointers, a sample lacks the function that calls it. That must not be the
/// planted one.
#[inline(never)]
fn write_and_sync(file: &mut std::fs::File) {
    file.write_all(&[0; 1 << 16]).and_then(|()| file.sync_all()).expect("the disk has room");
}

fn folder() -> std::path::PathBuf {
    std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join("planted")
}

fn get(address: SocketAddr, path: &str, headers: &str) -> String {
    let mut stream = TcpStream::connect(address).expect("the node accepts");
    write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\n{headers}Connection: close\r\n\r\n")
        .expect("the node reads");
    let mut answer = String::new();
    let _ = stream.read_to_string(&mut answer);
    answer.split_once("\r\n\r\n").map(|(_, body)| body.to_owned()).unwrap_or_default()
}

/// The shard logs that it refuses this request, ten times in ten seconds at most.
fn plant(node: &Ready, fault: fn()) {
    *PLANTED.lock().expect("no thread panics") = Some(fault);
    get(node.listening, "/", "Origin: https://other.example\r\n");
    assert!(PLANTED.lock().expect("no thread panics").is_none(), "the shard has logged nothing");
}

#[tokio::test]
async fn planted_delays_and_a_leaked_descriptor_are_found() {
    tracing_subscriber::registry().with(Planter).init();
    let _ = std::fs::remove_dir_all(folder());
    std::fs::create_dir_all(folder()).unwrap();
    // A profile covers the last minute, which the syncs of so many publishes could exceed.
    let file = folder().join("multibeam.toml");
    std::fs::write(&file, "shards = 1\ndata_dir = '.'\n[[class]]\npattern = 'a.*'\nstorage = 'memory'\n")
        .unwrap();
    let (started, ready) = mpsc::channel();
    std::thread::spawn(move || {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let config = NodeConfig::load(Some(&file), Overrides::default(), |_| None).unwrap();
        let config = NodeConfig { listen: any, admin: any, ..config };
        multibeam_linux_node::serve(config, Box::new(move |node| drop(started.send(node.clone()))))
    });
    let node = ready.recv().unwrap();
    let client = Client::connect(Config::new(node.listening.to_string()), TcpConnector);
    let load = async |publishes| {
        for _ in 0..publishes {
            client.publish("a.b", "x").await.unwrap();
        }
    };
    load(1).await;
    // The shard opens its perf events in its first turn.
    for _ in 0..3 {
        get(node.admin, "/flame?seconds=0&off_cpu_seconds=60", "");
        tokio::time::sleep(Duration::from_millis(200)).await;
        load(1).await;
    }
    for fault in [planted_busy_loop, planted_lock_wait, planted_disk_wait] {
        load(8000).await;
        plant(&node, fault);
    }
    // The shard hands over its samples at the end of a turn, after it has sent its answers. Only a further
    // answer shows that it has done so; otherwise the last fault could arrive between the requests for the
    // two graphs.
    for _ in 0..2 {
        tokio::time::sleep(Duration::from_millis(200)).await;
        load(1).await;
    }
    compare_flame_graphs(node.admin);

    assert!(get(node.admin, "/metrics", "").contains("multibeam_tcp_troubles_total{trouble=\"leaked\"} 0\n"));
    let peer = TcpListener::bind("127.0.0.1:0").unwrap();
    let peer_address = peer.local_addr().unwrap();
    let _leaked = connect_from(node.listening, peer_address);
    for _ in 0..600 {
        if get(node.admin, "/connections?state=leaked", "").contains(&format!("\"{peer_address}\"")) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    panic!("the leaked descriptor is not found");
}

/// Opens a connection from the node's client port. In the kernel's table it looks like one that a shard has
/// accepted, and has forgotten without closing it.
fn connect_from(listening: SocketAddr, peer: SocketAddr) -> Socket {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a descriptor is free");
    socket
        .set_reuse_address(true)
        .and_then(|()| socket.set_reuse_port(true))
        .expect("Linux has these options");
    socket.bind(&listening.into()).expect("the listeners of the node share their port");
    socket.connect(&peer.into()).expect("the peer listens");
    socket
}

fn compare_flame_graphs(admin: SocketAddr) {
    let [p99, all] = ["false", "true"].map(|all| {
        let graph: Value = serde_json::from_str(&get(admin, &format!("/flame?all={all}"), "")).expect("JSON");
        let file = folder().join(format!("all-{all}.svg"));
        std::fs::write(file, graph["svg"].as_str().unwrap_or_default()).expect("the folder can be written");
        graph
    });
    if p99["error"].as_str().is_some_and(|error| error.contains("perf_event_open failed")) {
        return println!("SKIPPED: {}", p99["error"]);
    }
    let time = |graph: &Value, matches: &dyn Fn(&str) -> bool| -> u64 {
        let stacks = graph["stacks_us"].as_object().expect("stacks").iter();
        stacks.filter(|(stack, _)| matches(stack)).filter_map(|(_, us)| us.as_u64()).sum()
    };
    // Without CAP_PERFMON, waits are not sampled.
    let names = ["planted_busy_loop", "planted_lock_wait", "planted_disk_wait"];
    for name in &names[..if p99["note"].is_null() { 3 } else { 1 }] {
        let [in_p99, in_all] = [&p99, &all].map(|graph| time(graph, &|stack| stack.contains(name)));
        let share = |us: u64, graph| 100.0 * us as f64 / time(graph, &|_| true) as f64;
        println!(
            "{name}: {:.1} % of the P99 graph, {:.1} % of the ordinary one",
            share(in_p99, &p99),
            share(in_all, &all)
        );
        assert!(in_p99 > 0, "{name}: {in_p99} of {in_all} us");
        assert_eq!(in_p99, in_all, "{name}: {in_p99} of {in_all} us");
    }
    let is_usual = |stack: &str| !stack.contains("planted_") && !stack.ends_with("[waiting]");
    let [in_p99, in_all] = [&p99, &all].map(|graph| time(graph, &is_usual));
    assert!(in_p99 < in_all / 2, "the P99 graph has {in_p99} of {in_all} us of the usual work");
}
