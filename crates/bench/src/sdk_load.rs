//! Load of SDK clients that publish and subscribe while nodes fail, restart or join. It measures how long
//! they are without service, and counts messages that are lost or repeated.

use anyhow::{Context as _, Result, anyhow, bail};
use multibeam::load::Stopwatch;
use multibeam::local_cluster::Place;
use multibeam_client::{Client, Config, Event, Start, Subscription, TcpConnector, TokenSource};
use serde::Serialize;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::rc::Rc;
use std::time::Duration;

/// Pause between two looks at the clients.
const LOOK_EACH: Duration = Duration::from_millis(20);

/// Time for the last results and messages to arrive.
const ARRIVED_MAX: Duration = Duration::from_secs(30);

/// What the clients publish and subscribe to.
#[derive(Clone, Debug)]
pub(crate) enum Topics {
    /// Each client has a topic of its own, and publishes every 200 ms.
    Own,
    /// All clients share this topic, and each publishes every 5 ms.
    Shared(String),
}

impl Topics {
    fn of(&self, client: usize) -> String {
        match self {
            Self::Own => format!("rolling.{client}"),
            Self::Shared(topic) => topic.clone(),
        }
    }

    /// Pause between two publishes of a client, and so the resolution of the measured times.
    const fn publish_each(&self) -> Duration {
        Duration::from_millis(if matches!(self, Self::Own) { 200 } else { 5 })
    }
}

/// Times at which a client was served, either by acknowledgements or by deliveries.
#[derive(Clone, Copy, Debug, Default)]
struct Service {
    last: Duration,
    longest_pause: Duration,
    /// The first time that it was served with a message that was published after the fault.
    after_fault: Option<Duration>,
}

impl Service {
    fn record(&mut self, now: Duration, is_after_fault: bool) {
        self.longest_pause = self.longest_pause.max(now.saturating_sub(self.last));
        self.last = now;
        self.after_fault = self.after_fault.or(is_after_fault.then_some(now));
    }
}

/// What a client did and got. Its messages are numbered from 0.
#[derive(Clone, Debug, Default)]
struct Log {
    published: usize,
    /// Number of its first message after the fault.
    first_after_fault: Option<usize>,
    acked: Vec<usize>,
    refused: usize,
    /// By publisher: how often each of its messages arrived.
    arrived: BTreeMap<usize, Vec<u32>>,
    out_of_order: usize,
    answers: Service,
    deliveries: Service,
}

impl Log {
    fn is_after_fault(&self, number: usize) -> bool {
        self.first_after_fault.is_some_and(|first| number >= first)
    }

    fn has(&self, publisher: usize, number: usize) -> bool {
        self.arrived.get(&publisher).and_then(|counts| counts.get(number)).is_some_and(|count| *count > 0)
    }
}

struct Shared {
    topics: Topics,
    watch: Stopwatch,
    publishes: Cell<bool>,
    logs: RefCell<Vec<Log>>,
    refusals: RefCell<BTreeMap<String, usize>>,
}

pub(crate) struct Load {
    clients: Vec<Client>,
    shared: Rc<Shared>,
}

/// Times from a fault until a client was served again.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Recovery {
    /// The next acknowledged publish.
    pub(crate) publish: Duration,
    /// The next delivery of a message that was published after the fault.
    pub(crate) delivery: Duration,
}

/// Sums over all clients.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Served {
    pub(crate) acknowledged: usize,
    refused: usize,
    /// Refused publishes by error.
    refusals: BTreeMap<String, usize>,
    /// Acknowledged, and not delivered to all subscribers.
    pub(crate) lost: usize,
    pub(crate) repeated: usize,
    out_of_order: usize,
}

impl Served {
    /// Whether each publish was acknowledged, and arrived once and in order.
    pub(crate) const fn is_whole(&self) -> bool {
        self.lost + self.repeated + self.out_of_order + self.refused == 0
    }

    /// Lines for people.
    pub(crate) fn text(&self) -> String {
        let Self { acknowledged, refused, refusals, lost, repeated, out_of_order } = self;
        let mut text = format!(
            "{acknowledged} messages acknowledged, {refused} refused; {lost} lost, {repeated} repeated, \
             {out_of_order} out of order\n"
        );
        for (error, count) in refusals {
            let _ = writeln!(text, "{count} publishes refused: {error}");
        }
        text
    }
}

/// Client addresses of the nodes.
pub(crate) fn servers_of(places: &[Place]) -> Vec<String> {
    places.iter().map(|place| place.clients.to_string()).collect()
}

/// A number that differs from those of earlier runs, for producer ids and the names of topics.
pub(crate) fn fresh_seed() -> u64 {
    let mut seed = [0; 8];
    let drawn = rustix::rand::getrandom(&mut seed, rustix::rand::GetRandomFlags::empty());
    drawn.unwrap_or_else(|error| panic!("the system has no random numbers: {error}"));
    u64::from_ne_bytes(seed)
}

pub(crate) fn connect(servers: Vec<String>) -> Client {
    let token = multibeam::token::from_environment().map(TokenSource::fixed);
    Client::connect(Config { servers, token, ..Config::new("") }, TcpConnector)
}

/// Publishes an empty message, and returns its partition as the status of a cluster names it.
pub(crate) async fn partition_of(client: &Client, topic: &str) -> Result<String> {
    let published = client.publish(topic, "").await.with_context(|| topic.to_string())?;
    let receipt = published.receipts.first().context("a publish has no receipt")?;
    Ok(receipt.partition.to_string())
}

pub(crate) async fn subscribe(client: &Client, topic: &str, start: Start) -> Result<Subscription> {
    let mut subscription = client.subscribe(topic, start)?;
    match subscription.next().await {
        Some(Event::Subscribed { .. }) => Ok(subscription),
        other => Err(anyhow!("a client could not subscribe to {topic}: {other:?}")),
    }
}

impl Load {
    /// Connects the clients, as many to each server, and lets them publish once all are subscribed.
    pub(crate) async fn start(servers: &[String], count: usize, topics: Topics) -> Result<Self> {
        let clients = (0..count).map(|index| {
            let mut rotated = servers.to_vec();
            rotated.rotate_left(index % servers.len());
            connect(rotated)
        });
        let clients: Vec<Client> = clients.collect();
        let mut subscriptions = Vec::new();
        for (index, client) in clients.iter().enumerate() {
            subscriptions.push(subscribe(client, &topics.of(index), Start::New).await?);
        }
        let shared = Rc::new(Shared {
            topics,
            watch: Stopwatch::start(),
            publishes: Cell::new(true),
            logs: RefCell::new(vec![Log::default(); count]),
            refusals: RefCell::default(),
        });
        for (index, (client, subscription)) in clients.iter().zip(subscriptions).enumerate() {
            tokio::task::spawn_local(Rc::clone(&shared).follow(index, subscription));
            tokio::task::spawn_local(Rc::clone(&shared).publish(index, count, client.clone()));
        }
        Ok(Self { clients, shared })
    }

    /// The longest time since the last call in which a client got no answer to a publish, or no message.
    pub(crate) fn longest_wait(&self) -> Duration {
        let now = self.shared.watch.elapsed();
        let mut logs = self.shared.logs.borrow_mut();
        let services = logs.iter_mut().flat_map(|log| [&mut log.answers, &mut log.deliveries]);
        let longest =
            |it: &mut Service| std::mem::take(&mut it.longest_pause).max(now.saturating_sub(it.last));
        services.map(longest).max().unwrap_or_default()
    }

    /// Calls `fail`, which lets the node at `server` fail, and waits until all clients are served again.
    /// Returns the longest times among the clients of other nodes, and among those of that node.
    pub(crate) async fn recovery_from(
        &self,
        server: &str,
        fail: impl FnOnce() -> Result<()>,
        within: Duration,
    ) -> Result<[Recovery; 2]> {
        let is_affected = |client: &Client| client.status().server.as_deref() == Some(server);
        let affected: Vec<bool> = self.clients.iter().map(is_affected).collect();
        let Shared { logs, watch, .. } = &*self.shared;
        logs.borrow_mut().iter_mut().for_each(|log| log.first_after_fault = Some(log.published));
        let failed_at = watch.elapsed();
        fail()?;
        let is_waiting = |log: &Log| log.answers.after_fault.and(log.deliveries.after_fault).is_none();
        while logs.borrow().iter().any(is_waiting) {
            if watch.elapsed() > failed_at + within {
                bail!("some clients were not served again within {} s", within.as_secs());
            }
            tokio::time::sleep(LOOK_EACH).await;
        }
        let mut longest = [Recovery::default(); 2];
        let waited = |service: Service| service.after_fault.unwrap_or_default().saturating_sub(failed_at);
        for (log, is_affected) in logs.borrow().iter().zip(affected) {
            let longest = &mut longest[usize::from(is_affected)];
            longest.publish = longest.publish.max(waited(log.answers));
            longest.delivery = longest.delivery.max(waited(log.deliveries));
        }
        Ok(longest)
    }

    /// Ends the load and counts messages.
    pub(crate) async fn finish(self) -> Served {
        self.shared.publishes.set(false);
        let begun = Stopwatch::start();
        while !self.shared.is_complete() && begun.elapsed() < ARRIVED_MAX {
            tokio::time::sleep(LOOK_EACH).await;
        }
        for client in &self.clients {
            client.close().await;
        }
        let logs = self.shared.logs.borrow();
        let sum = |count: fn(&Log) -> usize| logs.iter().map(count).sum();
        Served {
            acknowledged: sum(|log| log.acked.len()),
            refused: sum(|log| log.refused),
            refusals: self.shared.refusals.take(),
            lost: self.shared.lost(),
            repeated: sum(|log| log.arrived.values().flatten().filter(|count| **count > 1).count()),
            out_of_order: sum(|log| log.out_of_order),
        }
    }
}

impl Shared {
    /// Acknowledged messages that some subscriber of their topic did not get.
    fn lost(&self) -> usize {
        let logs = self.logs.borrow();
        let lost_of = |(publisher, log): (usize, &Log)| {
            let subscribers = match self.topics {
                Topics::Own => std::slice::from_ref(log),
                Topics::Shared(_) => &logs[..],
            };
            log.acked
                .iter()
                .filter(|number| !subscribers.iter().all(|it| it.has(publisher, **number)))
                .count()
        };
        logs.iter().enumerate().map(lost_of).sum()
    }

    fn is_complete(&self) -> bool {
        self.logs.borrow().iter().all(|log| log.published == log.acked.len() + log.refused)
            && self.lost() == 0
    }

    async fn publish(self: Rc<Self>, index: usize, count: usize, client: Client) {
        let topic = self.topics.of(index);
        let publish_each = self.topics.publish_each();
        // Spread over the interval.
        tokio::time::sleep(publish_each * index as u32 / count as u32).await;
        let mut interval = tokio::time::interval(publish_each);
        for number in 0.. {
            interval.tick().await;
            if !self.publishes.get() {
                return;
            }
            self.logs.borrow_mut()[index].published += 1;
            let publishing = client.publish(&topic, format!("{index}.{number}"));
            let shared = Rc::clone(&self);
            tokio::task::spawn_local(async move {
                let result = publishing.await;
                let log = &mut shared.logs.borrow_mut()[index];
                if let Err(error) = result {
                    log.refused += 1;
                    *shared.refusals.borrow_mut().entry(error.to_string()).or_default() += 1;
                } else {
                    log.acked.push(number);
                    let is_after_fault = log.is_after_fault(number);
                    log.answers.record(shared.watch.elapsed(), is_after_fault);
                }
            });
        }
    }

    async fn follow(self: Rc<Self>, index: usize, mut subscription: Subscription) {
        while let Some(event) = subscription.next().await {
            let Event::Message(message) = event else { continue };
            let Some((publisher, number)) = id_of(&message.body) else { continue };
            let mut logs = self.logs.borrow_mut();
            let is_after_fault = logs.get(publisher).is_some_and(|log| log.is_after_fault(number));
            let log = &mut logs[index];
            log.deliveries.record(self.watch.elapsed(), is_after_fault);
            let arrived = log.arrived.entry(publisher).or_default();
            log.out_of_order += usize::from(number + 1 < arrived.len());
            arrived.resize(arrived.len().max(number + 1), 0);
            arrived[number] += 1;
        }
    }
}

/// Publisher and number of a message.
fn id_of(body: &[u8]) -> Option<(usize, usize)> {
    let (publisher, number) = std::str::from_utf8(body).ok()?.split_once('.')?;
    Some((publisher.parse().ok()?, number.parse().ok()?))
}
