//! P12, availability while a fault lasts: some node is ready, and every ready node serves each partition that
//! has `min_in_sync` in-sync replicas on connected nodes.
//!
//! The oracle acts as a load balancer and its users would. It asks `/readyz`, and then subscribes and
//! publishes at each node that is ready. It counts as connected the nodes that are ready, and those that no
//! fault has touched, which must be ready. A node that keeps pausing is ready only now and then. It does not
//! count as connected if the cluster removes it during the check.

use crate::clients::Shared;
use crate::clients::workload::get;
use crate::plan::{CLIENT_PORT, PROBE_PARTITIONS, PROBE_PATTERN, PlanKind};
use multibeam_client::{Client, Config, Connector, Event, Start};
use multibeam_cluster::metadata::ClusterMetadata;
use multibeam_model::Replica;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use turmoil::net::TcpStream;

const ORACLE: &str = "P12";

/// Name of the host that runs the check.
pub(crate) const HOST: &str = "availability";

/// Time to connect, subscribe, publish and receive, with retries as an application would make them.
const DELIVERY_MAX: Duration = Duration::from_secs(3);

/// The same with slow links or disks. The hand-over of a partition may then use most of the default deadline
/// of a publish.
const SLOW_DELIVERY_MAX: Duration = Duration::from_secs(6);

const RETRY: Duration = Duration::from_millis(100);

/// Connects the phase, which runs between the steps of the simulation, with the host.
#[derive(Debug, Default)]
pub(crate) struct ServiceCheck {
    /// Set when a check is due.
    pub(crate) request: RefCell<Option<Request>>,
    /// Set when the check is over: the number of messages that were published and received.
    pub(crate) served: Cell<Option<u64>>,
}

#[derive(Debug)]
pub(crate) struct Request {
    /// The nodes that no fault has touched.
    pub(crate) untouched: BTreeSet<usize>,
    /// A check that fails is repeated until this time.
    pub(crate) until_ms: u64,
}

/// Runs each check when it is due.
pub(crate) async fn run_host(shared: Rc<Shared>) {
    let delivery_max = if shared.plan.cluster.is_slow() { SLOW_DELIVERY_MAX } else { DELIVERY_MAX };
    let mut patience = delivery_max;
    loop {
        sleep(RETRY).await;
        let Some(request) = shared.service_check.request.take() else { continue };
        match check(&shared, &request.untouched, patience).await {
            Ok(served) => {
                patience = delivery_max;
                shared.service_check.served.set(Some(served));
            }
            Err(detail) if shared.time_us() / 1000 >= request.until_ms => shared.fail(ORACLE, detail),
            Err(detail) => {
                shared.world.log(shared.time_us() / 1000, &format!("the check will be repeated: {detail}"));
                // A stress plan has no deadlines, so its tiny limits may need more time for one message.
                if shared.plan.kind() == PlanKind::Stress {
                    patience += DELIVERY_MAX;
                }
                shared.service_check.request.replace(Some(request));
            }
        }
    }
}

async fn check(shared: &Rc<Shared>, untouched: &BTreeSet<usize>, patience: Duration) -> Result<u64, String> {
    let ready = ready_nodes(shared, untouched).await?;
    let mut checks = JoinSet::new();
    for &node in &ready {
        let Some(cluster) = shared.world.nodes[node].cluster.borrow().clone() else { continue };
        let before = cluster.metadata();
        let topics = servable_topics(shared, &before, &ready, node);
        // The seed decides the producer id. With that of an earlier check, the node would take the messages
        // for duplicates.
        let seed = shared.world.nodes[node].seed ^ shared.time_us();
        let client = Client::connect(
            Config { system_messages: false, simulation_seed: Some(seed), ..Config::new("node") },
            Pinned(shared.name(node)),
        );
        for topic in topics {
            let client = client.clone();
            let name = shared.name(node);
            let is_touched = !untouched.contains(&node);
            let shared = Rc::clone(shared);
            let cluster = cluster.clone();
            let before = before.clone();
            let ready = ready.clone();
            let untouched = untouched.clone();
            let is_still_servable = move |topic: &String| {
                let stayed = |other: &usize| {
                    untouched.contains(other) || has_stayed(&shared, *other, [&before, &cluster.metadata()])
                };
                servable_topics(&shared, &before, &ready.into_iter().filter(stayed).collect(), node)
                    .contains(topic)
            };
            checks.spawn_local(async move {
                match deliver(&client, &topic, patience).await {
                    Ok(()) => Ok(1),
                    Err(_) if is_touched && readiness(name).await.is_err() => Ok(0),
                    Err(why) => match is_still_servable(&topic) {
                        true => Err(format!("{name} is ready, and does not serve {topic}: {why}")),
                        false => Ok(0),
                    },
                }
            });
        }
    }
    checks.join_all().await.into_iter().sum()
}

/// Whether a node was a member all the time between two versions of the metadata.
fn has_stayed(shared: &Shared, node: usize, versions: [&ClusterMetadata; 2]) -> bool {
    let Some(cluster) = shared.world.nodes[node].cluster.borrow().clone() else { return false };
    let [before, after] =
        versions.map(|it| it.members().get(&cluster.own().node).map(|member| member.joined));
    before.is_some() && before == after
}

/// The nodes that are ready. They are at least one, and include the untouched ones.
async fn ready_nodes(shared: &Shared, untouched: &BTreeSet<usize>) -> Result<BTreeSet<usize>, String> {
    let mut asked = JoinSet::new();
    for node in (0..shared.plan.cluster.nodes).filter(|node| shared.world.nodes[*node].is_up()) {
        let name = shared.name(node);
        asked.spawn_local(async move { (node, readiness(name).await) });
    }
    let answers: BTreeMap<usize, _> = asked.join_all().await.into_iter().collect();
    let ready: BTreeSet<usize> = answers.iter().filter(|(_, it)| it.is_ok()).map(|(node, _)| *node).collect();
    if ready.is_empty() || !untouched.is_subset(&ready) {
        return Err(format!("too few nodes are ready: {answers:?}; no fault has touched {untouched:?}"));
    }
    Ok(ready)
}

async fn readiness(node: &str) -> Result<(), String> {
    let answer = get(node, "/readyz").await.ok_or("no answer")?;
    let body = answer.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    if answer.starts_with("HTTP/1.1 200") {
        Ok(())
    } else {
        Err(body.split_whitespace().collect::<Vec<_>>().join(" "))
    }
}

/// A topic for `node` in each partition that has enough in-sync replicas on the connected nodes.
fn servable_topics(
    shared: &Shared,
    metadata: &ClusterMetadata,
    connected: &BTreeSet<usize>,
    node: usize,
) -> Vec<String> {
    let Some(classes) = metadata.classes() else { return Vec::new() };
    let names =
        (0..20 * PROBE_PARTITIONS).map(|number| PROBE_PATTERN.replace("{id}", &format!("{node}-{number}")));
    // With the default classes, those topics share one partition. The inboxes have many, which are on disk.
    let inboxes = (0..PROBE_PARTITIONS).map(|number| format!("user.probe-{node}-{number}.msg"));
    // Where users have tokens, a client without one may not read an inbox.
    let may_read_inboxes = shared.plan.settings.is_some() && shared.plan.node.tokens.is_none();
    let names = names.chain(inboxes.filter(|_| may_read_inboxes));
    let by_partition: BTreeMap<_, _> = names.map(|topic| (classes.partition_of(&topic), topic)).collect();
    let is_servable = |partition| {
        // A node whose disk hangs serves clients, but it can't hold a copy of a message on disk.
        let can_store = |node: &&usize| {
            !metadata.is_on_disk(partition) || !shared.world.nodes[**node].consensus_disk().is_stalled()
        };
        let processes: Vec<Replica> = connected
            .iter()
            .filter(can_store)
            .filter_map(|node| shared.world.nodes[*node].process())
            .collect();

        metadata.records().get(&partition).is_some_and(|record| {
            let replicas = record.in_sync.iter().filter(|replica| processes.contains(replica));
            replicas.count() >= usize::from(record.min_in_sync)
        })
    };
    by_partition
        .into_iter()
        .filter(|(partition, _)| is_servable(*partition))
        .map(|(_, topic)| topic)
        .collect()
}

/// Publishes a message and receives it. A gap is no service: with the smallest limits a message may be
/// evicted before it is sent, and then the next one has to arrive in the same time.
async fn deliver(client: &Client, topic: &str, patience: Duration) -> Result<(), String> {
    let mut last = "the subscription has not begun".to_owned();
    let attempts = async {
        let mut subscription = client.subscribe(topic, Start::New).map_err(|error| error.to_string())?;
        // The client may first be told that the partition is unreachable for a moment.
        while let Some(event) = subscription.next().await {
            if let Event::Ended(refusal) = event {
                return Err(format!("the subscription was refused: {refusal}"));
            }
            if matches!(event, Event::Subscribed { parts } if !parts.is_empty()) {
                break;
            }
        }
        let mut gaps = 0;
        loop {
            last = format!("the publish has no result, after {gaps} gaps");
            while let Err(error) = client.publish(topic, "").await {
                last = error.to_string();
                sleep(RETRY).await;
            }
            last = format!("the message was stored and has not arrived, after {gaps} gaps");
            loop {
                let event = subscription.next().await.ok_or("the subscription has ended")?;
                if matches!(event, Event::Message(_)) {
                    return Ok(());
                }
                if matches!(event, Event::Gap { .. }) {
                    break;
                }
            }
            gaps += 1;
            sleep(RETRY).await;
        }
    };
    timeout_at(Instant::now() + patience, attempts).await.unwrap_or(Err(last))
}

/// Connects to one node, wherever the client is sent.
#[derive(Clone, Copy)]
struct Pinned(&'static str);

impl Connector for Pinned {
    type Stream = TcpStream;

    async fn connect(&self, _server: &str) -> std::io::Result<TcpStream> {
        TcpStream::connect((self.0, CLIENT_PORT)).await
    }
}
