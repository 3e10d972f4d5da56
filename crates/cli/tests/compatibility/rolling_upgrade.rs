//! A rolling upgrade to a build with the next feature level, and a rollback, while clients publish and
//! subscribe.

use super::newer_data::assert_refused;
use crate::command_line::{PROGRAM, scratch, wait_until};
use crate::custom_build::next_level;
use crate::disk::history;
use crate::node_process::NodeProcess;
use crate::ports::free_addresses;
use crate::processes::{all_ready, begin, cluster, config, status};
use multibeam_client::{Client, Config, Event, Start, TcpConnector};
use multibeam_cluster::metadata::FEATURE_LEVEL;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

const CLASSES: &str = "
[[class]]
pattern = 'user.{id}.msg'
storage = 'disk'
partitions = 6
retain_messages = 65536
[[class]]
pattern = 'memory.{id}'
storage = 'memory'
partitions = 6
retain_messages = 65536";

const TOPICS: [&str; 6] = ["user.1.msg", "user.2.msg", "user.3.msg", "memory.1", "memory.2", "memory.3"];

/// Each publisher sends this many messages at once, and pauses when they have arrived.
const BATCH: usize = 5;
const PAUSE: Duration = Duration::from_millis(50);

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn rollback_and_rolling_upgrade_under_load_lose_nothing() {
    let mut site = Site::new();
    let loads: Vec<_> = (0..).zip(TOPICS).map(|(at, topic)| Load::start(&site.clients, at, topic)).collect();
    let old = || Command::new(PROGRAM);
    let rollback = [(0, next_level()), (1, next_level()), (0, old()), (1, old())];
    let upgrade = [(2, next_level()), (1, next_level()), (0, next_level())];
    for (at, program) in rollback.into_iter().chain(upgrade) {
        loads.iter().for_each(Load::await_progress);
        let data_dir = site.stop(at);
        loads.iter().for_each(Load::await_progress);
        assert!(site.has_level(FEATURE_LEVEL), "the level has risen although an old node may return");
        site.start(at, program, data_dir);
        all_ready(&site.nodes);
    }
    wait_until("the level rises", || site.has_level(FEATURE_LEVEL + 1));

    // Now it is too late for a rollback, and trying it does no harm.
    let data_dir = site.stop(1);
    assert_refused(&data_dir, &format!("feature level {}", FEATURE_LEVEL + 1));
    site.start(1, next_level(), data_dir);
    all_ready(&site.nodes);
    loads.iter().for_each(Load::await_progress);

    let counts: Vec<_> = loads.into_iter().map(Load::finish).collect();
    println!("messages per topic: {counts:?}");
    for (topic, count) in TOPICS.into_iter().zip(counts) {
        let stored = history(&site.nodes[1], topic);
        assert!(
            stored.into_iter().eq((0..count).map(|number| number.to_string())),
            "{topic} has lost messages"
        );
    }
    site.assert_old_version_cannot_join();
}

/// Three nodes that keep their addresses when they restart.
struct Site {
    links: Vec<SocketAddr>,
    clients: Vec<SocketAddr>,
    nodes: Vec<NodeProcess>,
}

impl Site {
    fn new() -> Self {
        let mut site = Self { links: free_addresses(3), clients: free_addresses(3), nodes: Vec::new() };
        (0..3).for_each(|at| site.start(at, Command::new(PROGRAM), scratch(&format!("upgrade-{at}"))));
        begin(&site.nodes);
        site
    }

    fn start(&mut self, at: usize, program: Command, data_dir: PathBuf) {
        let config = config(self.links[at], &self.links, CLASSES);
        self.nodes.insert(at, NodeProcess::start_with(program, self.clients[at], &config, data_dir));
    }

    fn stop(&mut self, at: usize) -> PathBuf {
        cluster(&self.nodes[at], &["may-stop", &self.links[at].to_string(), "--wait", "1m"]).good();
        let (ended, data_dir) = self.nodes.remove(at).stop();
        assert!(ended.success(), "{ended}");
        data_dir
    }

    fn has_level(&self, level: u16) -> bool {
        self.nodes.iter().all(|node| status(node)["feature_level"] == level)
    }

    fn assert_old_version_cannot_join(&self) {
        let data_dir = scratch("upgrade-late");
        let log = data_dir.join("log");
        let mut old = Command::new(PROGRAM);
        old.stderr(File::create(&log).unwrap());
        let _node = NodeProcess::start_in(old, &config(free_addresses(1)[0], &self.links, CLASSES), data_dir);
        wait_until("its log says why", || fs::read_to_string(&log).unwrap().contains("higher feature level"));
        assert_eq!(status(&self.nodes[0])["members"].as_array().unwrap().len(), 3);
    }
}

/// A publisher and a subscriber of one topic. Each publish must succeed, and arrive once, in order and
/// without a gap.
struct Load {
    state: Arc<LoadState>,
    thread: JoinHandle<()>,
}

#[derive(Default)]
struct LoadState {
    delivered: AtomicUsize,
    is_finished: AtomicBool,
}

impl Load {
    /// The publisher begins at the server `first`, and the subscriber at the next one.
    fn start(servers: &[SocketAddr], first: usize, topic: &'static str) -> Self {
        let configs = [first, first + 1].map(|first| Config {
            servers: servers
                .iter()
                .cycle()
                .skip(first)
                .take(servers.len())
                .map(ToString::to_string)
                .collect(),
            ..Config::new("")
        });
        let state = Arc::<LoadState>::default();
        let shared = Arc::clone(&state);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        Self {
            state,
            thread: std::thread::spawn(move || runtime.block_on(exchange(configs, topic, &shared))),
        }
    }

    fn await_progress(&self) {
        let delivered = || self.state.delivered.load(Ordering::Relaxed);
        let before = delivered();
        wait_until("messages arrive", || {
            assert!(!self.thread.is_finished(), "a client has failed");
            delivered() > before + BATCH
        });
    }

    /// Returns the number of messages.
    fn finish(self) -> usize {
        self.state.is_finished.store(true, Ordering::Relaxed);
        wait_until("the last messages arrive", || self.thread.is_finished());
        self.thread.join().unwrap();
        self.state.delivered.load(Ordering::Relaxed)
    }
}

async fn exchange(configs: [Config; 2], topic: &str, state: &LoadState) {
    let [publisher, subscriber] = configs.map(|config| Client::connect(config, TcpConnector));
    let mut subscription = subscriber.subscribe(topic, Start::New).unwrap();
    assert!(matches!(subscription.next().await.unwrap(), Event::Subscribed { .. }));
    let mut next = 0;
    while !state.is_finished.load(Ordering::Relaxed) {
        let end = next + BATCH;
        let batch: Vec<_> = (next..end).map(|number| publisher.publish(topic, number.to_string())).collect();
        for publishing in batch {
            publishing.await.unwrap();
        }
        while next < end {
            let event = subscription.next().await.unwrap();
            assert!(!matches!(event, Event::Gap { .. } | Event::Ended(_)), "{topic}: {event:?}");
            if let Event::Message(message) = event {
                assert_eq!(&message.body[..], next.to_string().as_bytes(), "{topic}");
                next += 1;
            }
        }
        state.delivered.store(next, Ordering::Relaxed);
        tokio::time::sleep(PAUSE).await;
    }
}
