//! Workload: well-behaved publishers and subscribers, built on the real client, on HTTP, on MQTT or on the
//! protocol of Centrifugo's SDKs.

pub(crate) mod centrifuge;
pub mod connector;
pub mod http;
pub(crate) mod mqtt;
mod protocol_errors;
mod publisher;
pub mod restart;
mod subscriber;

use crate::clients::Shared;
use crate::plan::tokens::token;
use crate::plan::{ClientKnobs, Interface, MqttKnobs, TokenKnobs};
use crate::platform::Phase;
use crate::random::Random;
use centrifuge::{CentrifugeClient, CentrifugePublisher};
use connector::{MonitorConfig, SimConnector, Streams};
use http::HttpClient;
use mqtt::{MqttClient, MqttPublisher};
use multibeam_client::{Client, Config, TokenSource};
use multibeam_wire::WindowUnit;
use publisher::Sender;
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;

/// A run with fewer deliveries fails, because it tests too little.
pub(crate) const DELIVERIES_MIN: u64 = 200;
/// Simultaneous attempts to connect per host. More could overflow turmoil's queue.
pub(crate) const CONNECTS_MAX: usize = 32;

/// Shared by the clients of one process.
#[derive(Clone)]
struct Network {
    streams: Streams,
    permits: Arc<Semaphore>,
}

/// Drops the streams of a killed host after its clients.
pub(crate) struct DropStreams(pub(crate) Streams);

impl Drop for DropStreams {
    fn drop(&mut self) {
        self.0.drop_all();
    }
}

/// Runs one process of a client host until it is killed.
pub async fn run_host(shared: Rc<Shared>, host: usize) {
    shared.world.wait_for_phase(Phase::Faults).await;
    let process = {
        let mut processes = shared.processes.started.borrow_mut();
        processes[host] += 1;
        processes[host]
    };
    let network = Network { streams: Streams::default(), permits: Arc::new(Semaphore::new(CONNECTS_MAX)) };
    shared.processes.streams.borrow_mut()[host] = network.streams.clone();
    let _last = DropStreams(network.streams.clone());
    for (index, plan) in shared.plan.workload.publishers.iter().enumerate() {
        if plan.host == host {
            let sender = if shared.plan.posts(index) {
                Sender::Http(Box::new(http_client(&shared, &plan.client, index, process, &network)))
            } else if let Some(mqtt) = plan.client.interface.mqtt() {
                let client = mqtt_client(&shared, &plan.client, mqtt, index, process, &network);
                Sender::Mqtt(Box::new(MqttPublisher::new(client, process)))
            } else if plan.client.interface.is_centrifuge() {
                let client = centrifuge_client(&shared, &plan.client, index, process, &network);
                Sender::Centrifuge(Box::new(CentrifugePublisher::new(client)))
            } else {
                Sender::Sdk(connect(&shared, &plan.client, index, process, &network))
            };
            tokio::task::spawn_local(publisher::run(Rc::clone(&shared), sender, index, process));
        }
    }
    for (index, plan) in shared.plan.workload.subscribers.iter().enumerate() {
        if plan.host == host {
            let late = if process == 1 { plan.start_ms } else { 0 };
            let shared = Rc::clone(&shared);
            let network = network.clone();
            let plan = plan.clone();
            tokio::task::spawn_local(async move {
                tokio::time::sleep(Duration::from_millis(late)).await;
                if plan.starts_at_end {
                    shared.world.wait_for_phase(Phase::Settling).await;
                }
                loop {
                    run_subscriber(&shared, &plan.client, index, process, &network).await;
                }
            });
        }
    }
    if host == 0 && shared.plan.rehearsal.is_none() {
        tokio::task::spawn_local(ask_admin(Rc::clone(&shared)));
    }
    std::future::pending().await
}

/// Runs the application of a subscriber until a fault restarts it.
async fn run_subscriber(
    shared: &Rc<Shared>,
    knobs: &ClientKnobs,
    subscriber: usize,
    process: usize,
    network: &Network,
) {
    let index = shared.plan.workload.publishers.len() + subscriber;
    let restart = &shared.controls.restarts[subscriber];
    let http_client = || http_client(shared, knobs, index, process, network);
    let task = match knobs.interface {
        Interface::Http => tokio::task::spawn_local(http::read_history(http_client(), subscriber)),
        Interface::EventStream => tokio::task::spawn_local(http::follow_stream(http_client(), subscriber)),
        Interface::Mqtt(mqtt) => {
            let client = mqtt_client(shared, knobs, mqtt, index, process, network);
            tokio::task::spawn_local(mqtt::subscribe(client, subscriber))
        }
        Interface::Centrifuge(channels) => {
            let client = centrifuge_client(shared, knobs, index, process, network);
            tokio::task::spawn_local(centrifuge::subscribe(client, subscriber, channels))
        }
        Interface::Sdk => {
            let client = connect(shared, knobs, index, process, network);
            let tasks = subscriber::run(shared, &client, subscriber);
            restart.wait_for_request().await;
            tasks.iter().for_each(tokio::task::JoinHandle::abort);
            return restart.close_client(&client, &shared.controls.connections[index]).await;
        }
    };
    restart.wait_for_request().await;
    task.abort();
}

fn http_client(
    shared: &Rc<Shared>,
    knobs: &ClientKnobs,
    index: usize,
    process: usize,
    network: &Network,
) -> HttpClient {
    let random = |purpose: &str| Random::new(shared.plan.seed, &format!("{purpose} {index} {process}"));
    HttpClient::new(
        shared,
        connector(shared, knobs, index, network, random("client")),
        knobs,
        index,
        random("http"),
    )
}

fn mqtt_client(
    shared: &Rc<Shared>,
    knobs: &ClientKnobs,
    mqtt: MqttKnobs,
    index: usize,
    process: usize,
    network: &Network,
) -> MqttClient {
    let random = |purpose: &str| Random::new(shared.plan.seed, &format!("{purpose} {index} {process}"));
    let connector = connector(shared, knobs, index, network, random("client"));
    MqttClient::new(shared, connector, knobs, mqtt, index, random("mqtt"))
}

fn centrifuge_client(
    shared: &Rc<Shared>,
    knobs: &ClientKnobs,
    index: usize,
    process: usize,
    network: &Network,
) -> CentrifugeClient {
    let random = |purpose: &str| Random::new(shared.plan.seed, &format!("{purpose} {index} {process}"));
    let connector = connector(shared, knobs, index, network, random("client"));
    CentrifugeClient::new(shared, connector, knobs, index, random("centrifuge"))
}

fn connector(
    shared: &Shared,
    knobs: &ClientKnobs,
    index: usize,
    network: &Network,
    random: Random,
) -> SimConnector {
    let Network { streams, permits } = network.clone();
    let watch = MonitorConfig {
        monitor: shared.monitor.clone(),
        name: format!("client {index}"),
        handshake_ms: knobs.connect_timeout_ms,
    };
    SimConnector::new(
        &shared.plan,
        knobs.transport,
        shared.controls.connections[index].clone(),
        streams,
        watch,
        permits,
        random,
    )
}

fn connect(
    shared: &Rc<Shared>,
    knobs: &ClientKnobs,
    index: usize,
    process: usize,
    network: &Network,
) -> Client {
    let mut random = Random::new(shared.plan.seed, &format!("client {index} {process}"));
    let mut config = Config { simulation_seed: Some(random.number()), ..Config::new("") };
    let nodes = shared.plan.cluster.nodes;
    config.servers = (0..nodes).map(|at| shared.name((knobs.server + at) % nodes).to_owned()).collect();
    config.window_bytes = knobs.window_bytes;
    config.window_unit = WindowUnit::from_log2(knobs.window_unit_log2).unwrap_or(WindowUnit::DEFAULT);
    config.compact = knobs.compact;
    config.backoff_min = Duration::from_millis(knobs.backoff_ms_min);
    config.backoff_max = Duration::from_millis(knobs.backoff_ms_max);
    config.connect_timeout = Duration::from_millis(knobs.connect_timeout_ms);
    config.handshake_timeout = Duration::from_millis(knobs.connect_timeout_ms);
    config.publish_deadline = knobs.publish_deadline_ms.map(Duration::from_millis);
    config.publish_in_flight_max = knobs.publish_in_flight_max;
    config.publish_queue_messages_max = knobs.publish_queue_messages_max;
    config.receipts = knobs.receipts;
    if let Some(rehearsal) = &shared.plan.rehearsal {
        // Its clients follow only their own class, and queue a whole burst.
        config.system_messages = false;
        config.publish_queue_messages_max += rehearsal.setup.burst as usize;
        config.publish_queue_bytes_max += 2 * rehearsal.setup.burst as usize * rehearsal.setup.message_bytes;
    }
    config.token = shared.plan.node.tokens.clone().map(|TokenKnobs { lifetime_s }| {
        TokenSource::from_fn(move || async move {
            Ok::<_, Infallible>(token(&format!("client-{index}"), lifetime_s).0)
        })
    });
    let client = Client::connect(config, connector(shared, knobs, index, network, random));
    shared.processes.clients.borrow_mut()[index] = Some(client.clone());
    tokio::task::spawn_local(protocol_errors::watch(Rc::clone(shared), client.clone(), index));
    client
}

/// After the last fault, waits until the admin server of each node answers health and metrics requests.
async fn ask_admin(shared: Rc<Shared>) {
    const ADMIN: &str = "the admin servers";
    shared.set_awaited(ADMIN, Some("one of them does not answer".to_owned()));
    shared.world.wait_for_phase(Phase::Healing).await;
    // On a day of maintenance, the foreign node's host has a process only while it runs a duplicate.
    let hosts =
        if shared.plan.routine.is_empty() { shared.world.nodes.len() } else { shared.plan.cluster.nodes };
    for node in &shared.world.nodes[..hosts] {
        while !is_answered(node.name).await {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
    shared.set_awaited(ADMIN, None::<String>);
}

async fn is_answered(node: &str) -> bool {
    let health = get(node, "/healthz").await;
    let metrics = get(node, "/metrics").await;
    let healthy = health.is_some_and(|answer| answer.starts_with("HTTP/1.1 200"));
    let numbers = metrics.is_some_and(|answer| {
        answer.starts_with("HTTP/1.1 200") && answer.contains("multibeam_") && answer.contains("# EOF")
    });
    healthy && numbers
}

pub(crate) async fn get(node: &str, path: &str) -> Option<String> {
    request(node, "GET", path).await
}

/// The response of an admin server, with its header.
pub(crate) async fn request(node: &str, method: &str, path: &str) -> Option<String> {
    let ask = async {
        let mut stream = turmoil::net::TcpStream::connect((node, crate::plan::ADMIN_PORT)).await.ok()?;
        let content = if method == "GET" { "" } else { "Content-Type: application/json\r\n" };
        let request =
            format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\n{content}Connection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.ok()?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await.ok()?;
        String::from_utf8(answer).ok()
    };
    tokio::time::timeout(Duration::from_secs(2), ask).await.ok().flatten()
}
