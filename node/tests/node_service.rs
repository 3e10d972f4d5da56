//! Tests a complete node in this process with real clients.

use multibeam_client::{
    Client, Config, ConnectionError, Event, Position, Start, State, Subscription, TcpConnector,
};
use multibeam_node::config::{NodeConfig, Reload};
use multibeam_node::linux::os::{OsPlatform, StopHandle};
use multibeam_node::monitoring::WatchdogSettings;
use multibeam_node::{Ready, RunError, run};
use multibeam_wire::CloseCode;
use std::assert_matches;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::{Arc, Barrier, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

/// Timeout for everything that must happen.
const PATIENCE: Duration = Duration::from_secs(30);

struct Node {
    ready: Ready,
    stop: StopHandle,
    thread: Option<JoinHandle<Result<(), RunError>>>,
}

impl Node {
    fn start(data_dir: &Path, shards: usize) -> Self {
        Self::with_config(NodeConfig { shards, ..NodeConfig::with_data_dir(data_dir.to_owned()) })
    }

    fn with_config(mut config: NodeConfig) -> Self {
        config.listen.set_port(0);
        config.admin.set_port(0);
        let (started_in, started) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            tokio::task::LocalSet::new().block_on(&runtime, async {
                let platform = OsPlatform::open(&config.data_dir).unwrap();
                let stop = platform.stop_handle();
                run(platform, config, |ready, _| started_in.send((ready.clone(), stop)).unwrap()).await
            })
        });
        let (ready, stop) = started.recv_timeout(PATIENCE).unwrap();
        Self { ready, stop, thread: Some(thread) }
    }

    fn client(&self) -> Client {
        Client::connect(Config::new(self.ready.listening.to_string()), TcpConnector)
    }

    fn get(&self, path: &str) -> (u16, String) {
        self.get_as("localhost", path)
    }

    /// Sends a request for `path` of `host`.
    fn get_as(&self, host: &str, path: &str) -> (u16, String) {
        self.ask(&format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n"))
    }

    /// Sends a command with a body of JSON.
    fn post(&self, path: &str, body: &str) -> (u16, String) {
        let length = body.len();
        self.ask(&format!(
            "POST {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
             Content-Type: application/json\r\n\
             Content-Length: {length}\r\n\r\n{body}"
        ))
    }

    /// Status and body of the answer of the admin server.
    fn ask(&self, request: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(self.ready.admin).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
    }

    /// Values of a metric, by shard.
    fn metric(&self, name: &str) -> Vec<u64> {
        let (_, text) = self.get("/metrics");
        let series = text.lines().filter(|line| line.starts_with(&format!("{name}{{")));
        series.map(|line| line.rsplit_once(' ').unwrap().1.parse().unwrap()).collect()
    }

    fn stop(mut self) {
        self.stop.stop();
        self.thread.take().unwrap().join().unwrap().unwrap();
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let bounded = async { tokio::time::timeout(PATIENCE, future).await };
    runtime.block_on(bounded).expect("no timeout")
}

async fn subscribed(client: &Client, topic: &str, start: Start) -> Subscription {
    let mut subscription = client.subscribe(topic, start).unwrap();
    let first = subscription.next().await.unwrap();
    assert_matches!(first, Event::Subscribed { .. });
    subscription
}

#[track_caller]
fn message(event: Option<Event>) -> (Position, Vec<u8>) {
    match event {
        Some(Event::Message(message)) => (message.position, message.body.to_vec()),
        other => panic!("expected a message, not {other:?}"),
    }
}

#[test]
fn messages_cross_shards_in_order() {
    const CLIENTS: u64 = 32;
    const MESSAGES: u64 = 50;
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path(), 4);
    block_on(async {
        let clients: Vec<Client> = (1..=CLIENTS).map(|_| node.client()).collect();
        let mut all = Vec::new();
        for (index, client) in clients.iter().enumerate() {
            let own = subscribed(client, &format!("own.{index}"), Start::New).await;
            all.push((own, subscribed(client, "alarm.all", Start::New).await));
        }
        // All 32 connections on one of four shards: once in 10^18 runs.
        let busy = node.metric("multibeam_sessions").iter().filter(|&&sessions| sessions > 0).count();
        assert!(busy > 1, "all connections are on one shard");
        for number in 0..MESSAGES {
            // The topic of another client, whose home shard may be any of the four.
            let to = number % CLIENTS;
            let from = &clients[(number * 7 % CLIENTS) as usize];
            from.publish(format!("own.{to}"), number.to_string()).await.unwrap();
            clients[0].publish("alarm.all", number.to_string()).await.unwrap();
        }
        for (index, (own, shared)) in all.iter_mut().enumerate() {
            for number in (0..MESSAGES).filter(|number| number % CLIENTS == index as u64) {
                assert_eq!(message(own.next().await).1, number.to_string().into_bytes());
            }
            for number in 0..MESSAGES {
                assert_eq!(message(shared.next().await).1, number.to_string().into_bytes());
            }
        }
    });
    node.stop();
}

#[test]
fn resuming_after_a_restart_continues_without_a_gap() {
    let dir = tempfile::tempdir().unwrap();
    let mut before: Option<Position> = None;
    for _ in 0..3 {
        let node = Node::start(dir.path(), 2);
        let position = block_on(async {
            let client = node.client();
            let mut news = subscribed(&client, "some.news", before.map_or(Start::New, Start::from)).await;
            client.publish("some.news", "x").await.unwrap();
            message(news.next().await).0
        });
        assert!(
            before.is_none_or(|it| it.generation == position.generation && it < position),
            "{position:?}"
        );
        before = Some(position);
        node.stop();
    }
}

#[test]
fn stopping_node_sends_bye_to_all_clients() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path(), 2);
    block_on(async {
        let clients: Vec<Client> = (1..=8).map(|_| node.client()).collect();
        for client in &clients {
            client.wait_connected().await.unwrap();
        }
        let stopped = tokio::task::spawn_blocking(move || node.stop());
        for client in &clients {
            let mut status = client.status();
            while status.state == State::Connected {
                status = client.status_after(status.version).await;
            }
            match status.last_error {
                Some(ConnectionError::Bye { number, .. }) => assert_eq!(number, CloseCode::Shutdown as u16),
                other => panic!("expected BYE, not {other:?}"),
            }
        }
        stopped.await.unwrap();
    });
}

#[test]
fn one_message_reaches_a_thousand_connections() {
    const CONNECTIONS: u64 = 1000;
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path(), 2);
    block_on(async {
        let clients: Vec<Client> = (1..=CONNECTIONS).map(|_| node.client()).collect();
        let mut news = Vec::new();
        for client in &clients {
            news.push(subscribed(client, "alarm.news", Start::New).await);
        }
        assert_eq!(node.metric("multibeam_sessions").iter().sum::<u64>(), CONNECTIONS);
        let published = clients[0].publish("alarm.news", "hello").await.unwrap();
        let position = published.receipt().unwrap().position;
        for subscription in &mut news {
            assert_eq!(message(subscription.next().await), (position, b"hello".to_vec()));
        }
    });
    node.stop();
}

#[test]
fn admin_server_reports_health_and_metrics() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path(), 3);
    let (status, body) = node.get("/healthz");
    let body: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!((status, &body["status"], &body["shards"]), (200, &"ok".into(), &3.into()));
    // Simultaneous requests share a round of probes.
    std::thread::scope(|scope| {
        let asked: Vec<_> = (0..20).map(|_| scope.spawn(|| node.get("/healthz").0)).collect();
        assert!(asked.into_iter().all(|asked| asked.join().unwrap() == 200));
    });
    assert_eq!(node.metric("multibeam_turns_total").len(), 3);
    assert!(node.get("/").1.contains("/healthz"));
    assert_eq!(node.get("/nothing").0, 404);
    for path in ["/", "/healthz", "/metrics", "/cluster", "/nothing"] {
        let (status, body) = node.get_as("evil.example:7480", path);
        assert_eq!(status, 403, "{path}: {status} {body}");
        assert!(body.contains("http://localhost:7480"), "{path}: {status} {body}");
    }
    // An idle connection does not delay the stop.
    let _idle = TcpStream::connect(node.ready.admin).unwrap();
    node.stop();
}

#[test]
fn health_is_answered_beside_silent_admin_connections() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path(), 1);
    let mut silent = Vec::new();
    for _ in 0..3 {
        silent.extend((0..40).map(|_| TcpStream::connect(node.ready.admin).unwrap()));
        assert_eq!(node.get("/healthz").0, 200);
    }
    node.stop();
}

#[test]
fn notice_reaches_all_connected_clients() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path(), 4);
    block_on(async {
        let clients: Vec<Client> = (1..=8).map(|_| node.client()).collect();
        let mut notices: Vec<_> = clients.iter().map(|client| client.subscribe_system().unwrap()).collect();
        for system in &mut notices {
            let first = system.next().await.unwrap();
            assert_matches!(first, Event::Subscribed { .. });
        }
        for (offset, text) in [(1, "maintenance at 22:00"), (2, "done")] {
            let body = serde_json::json!({ "topic": "$notice.news", "text": text });
            let (status, answer) = node.post("/publish", &body.to_string());
            let answer: serde_json::Value = serde_json::from_str(&answer).unwrap();
            let (generation, stored_at) = answer["position"].as_str().unwrap().split_once(':').unwrap();
            assert_eq!((status, stored_at.parse()), (200, Ok(offset)));
            let generation = generation.parse().unwrap();
            for system in &mut notices {
                assert_eq!(message(system.next().await), (Position::new(generation, offset), text.into()));
            }
        }
    });
    let (status, answer) = node.post("/publish", r#"{"topic": "alarm.fire", "text": "x"}"#);
    assert_eq!(status, 400, "{status} {answer}");
    assert!(answer.contains("match $notice."), "{status} {answer}");
    node.stop();
}

/// A node that starts with `config`, and whose reloads read the settings that `change` makes of it.
fn reloading_node(mut config: NodeConfig, change: impl Fn(&mut NodeConfig) + Send + Sync + 'static) -> Node {
    let first = config.clone();
    let load = move || {
        let mut next = first.clone();
        change(&mut next);
        Ok(next)
    };
    config.reload = Some(Reload { load: Arc::new(load), requested: Arc::default() });
    Node::with_config(config)
}

#[test]
fn reload_reaches_sleeping_shards_and_the_admin_server() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = NodeConfig { shards: 4, ..NodeConfig::with_data_dir(dir.path().to_owned()) };
    // Neither a heartbeat nor a query of the tracker wakes a shard during the test.
    config.shard.heartbeat_interval = Duration::from_secs(600);
    config.monitor.trouble_after = None;
    config.shard.hello_timeout = Duration::from_secs(600);
    let node = reloading_node(config, |config| config.auth.policy.anonymous = None);
    block_on(async {
        let clients: Vec<Client> = (1..=32).map(|_| node.client()).collect();
        for client in &clients {
            client.wait_connected().await.unwrap();
        }
        assert_eq!(node.post("/reload", "{}").0, 200);
        for client in &clients {
            let mut status = client.status();
            while status.state == State::Connected {
                status = client.status_after(status.version).await;
            }
        }
    });
    assert_eq!(node.get("/cluster").0, 401);
    node.stop();
}

#[test]
fn reload_reaches_the_tracker_and_the_sampler() {
    let dir = tempfile::tempdir().unwrap();
    let node = reloading_node(NodeConfig::with_data_dir(dir.path().to_owned()), |config| {
        config.monitor.trouble_after = None;
        config.monitor.sample_interval = None;
    });
    let wait_until_off = |is_off: bool| {
        block_on(async {
            // Each request for metrics makes the shards run a turn.
            while node.get("/metrics").1.contains("tcp_tracking{source=\"off\"} 1") != is_off
                || node.get("/flame?seconds=0").1.contains("stacks are not sampled") != is_off
            {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
    };
    wait_until_off(false);
    assert_eq!(node.post("/reload", "{}").0, 200);
    wait_until_off(true);
    node.stop();
}

#[test]
fn node_answers_while_a_reload_waits_for_the_file_system() {
    let dir = tempfile::tempdir().unwrap();
    let barrier = Arc::new(Barrier::new(2));
    let reading = Arc::clone(&barrier);
    let node = reloading_node(NodeConfig::with_data_dir(dir.path().to_owned()), move |_| {
        reading.wait();
        reading.wait();
    });
    std::thread::scope(|scope| {
        let reload = scope.spawn(|| node.post("/reload", "{}").0);
        barrier.wait();
        assert_eq!([node.get("/healthz").0, node.get("/cluster").0], [200; 2]);
        barrier.wait();
        assert_eq!(reload.join().unwrap(), 200);
    });
    node.stop();
}

#[test]
fn healthz_fails_with_the_reason_once_the_watchdog_finds_the_node_stuck() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = NodeConfig::with_data_dir(dir.path().to_owned());
    // No check can pass within this limit.
    config.watchdog = WatchdogSettings { interval: Duration::from_millis(10), limit_min: Duration::ZERO };
    let node = Node::with_config(config);
    let pause = || std::thread::sleep(Duration::from_millis(10));
    let mut answers = (0..3000).inspect(|_| pause()).map(|_| node.get("/healthz"));
    let (status, body) = answers.find(|(_, body)| body.contains(r#""status":"stuck""#)).unwrap();
    assert_eq!(status, 503);
    assert!(body.contains("shard 0 has passed no self-check"), "{body}");
}
