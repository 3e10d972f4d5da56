//! Clients that publish and subscribe during the restarts, and the messages that were stored before.

use super::LOOK_EACH;
use crate::failover::fresh_seed;
use multibeam::Failure;
use multibeam::load::Stopwatch;
use multibeam::local_cluster::{Layout, Place};
use multibeam_client::{Client, Config, Event, Start, Subscription, TcpConnector, TokenSource};
use serde::Serialize;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::rc::Rc;
use std::time::Duration;

/// Pause between two publishes of a client. Times without service are measured this exactly.
const PUBLISH_EACH: Duration = Duration::from_millis(200);

/// Time for the last results and messages to arrive.
const ARRIVED_MAX: Duration = Duration::from_secs(30);

/// Topics of the history, and size of its messages.
const TOPICS: usize = 64;
const BODY_BYTES: usize = 4096;

/// Time for the next message while the history is read.
const READ_MAX: Duration = Duration::from_secs(30);

/// The longest time between two events.
#[derive(Clone, Copy, Debug)]
struct Pause {
    last: Duration,
    longest: Duration,
}

impl Pause {
    fn end(&mut self, now: Duration) {
        self.longest = self.longest.max(now.saturating_sub(self.last));
        self.last = now;
    }
}

/// What a client did and got. Its messages are numbered from 0.
#[derive(Debug)]
struct Log {
    published: usize,
    acked: Vec<usize>,
    refused: usize,
    /// How often each message arrived.
    arrived: Vec<u32>,
    out_of_order: usize,
    answers: Pause,
    deliveries: Pause,
}

struct Shared {
    watch: Stopwatch,
    publishes: Cell<bool>,
    logs: RefCell<Vec<Log>>,
    refusals: RefCell<BTreeMap<String, usize>>,
}

pub(crate) struct Load {
    clients: Vec<Client>,
    shared: Rc<Shared>,
}

/// Sums over all clients.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Served {
    acknowledged: usize,
    refused: usize,
    /// Refused publishes by error.
    refusals: BTreeMap<String, usize>,
    /// Acknowledged and not delivered.
    lost: usize,
    repeated: usize,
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

fn connect(servers: Vec<String>) -> Client {
    let token = multibeam::token::from_environment().map(TokenSource::fixed);
    Client::connect(Config { servers, token, ..Config::new("", fresh_seed()) }, TcpConnector)
}

async fn subscribe(client: &Client, topic: &str, start: Start) -> Result<Subscription, Failure> {
    let mut subscription = client.subscribe(topic, start).map_err(|error| error.to_string())?;
    match subscription.next().await {
        Some(Event::Subscribed { .. }) => Ok(subscription),
        other => Err(format!("a client could not subscribe to {topic}: {other:?}").into()),
    }
}

impl Load {
    /// Connects the clients, as many to each node, and lets them publish once all are subscribed.
    pub(crate) async fn start(places: &[Place], count: usize) -> Result<Self, Failure> {
        let servers: Vec<String> = places.iter().map(|place| place.clients.to_string()).collect();
        Self::start_at(&servers, count).await
    }

    /// As [`Self::start`], with the client addresses of the nodes.
    pub(crate) async fn start_at(servers: &[String], count: usize) -> Result<Self, Failure> {
        let clients = (0..count).map(|index| {
            let mut rotated = servers.to_vec();
            rotated.rotate_left(index % servers.len());
            connect(rotated)
        });
        let clients: Vec<Client> = clients.collect();
        let shared = Rc::new(Shared {
            watch: Stopwatch::start(),
            publishes: Cell::new(true),
            logs: RefCell::new(Vec::new()),
            refusals: RefCell::default(),
        });
        let mut subscriptions = Vec::new();
        for (index, client) in clients.iter().enumerate() {
            subscriptions.push(subscribe(client, &format!("rolling.{index}"), Start::New).await?);
        }
        let now = Pause { last: shared.watch.elapsed(), longest: Duration::ZERO };
        for (index, (client, subscription)) in clients.iter().zip(subscriptions).enumerate() {
            shared.logs.borrow_mut().push(Log {
                published: 0,
                acked: Vec::new(),
                refused: 0,
                arrived: Vec::new(),
                out_of_order: 0,
                answers: now,
                deliveries: now,
            });
            tokio::task::spawn_local(Rc::clone(&shared).follow(index, subscription));
            tokio::task::spawn_local(Rc::clone(&shared).publish(index, count, client.clone()));
        }
        Ok(Self { clients, shared })
    }

    /// The longest time since the last call in which a client got no answer to a publish, or no message.
    pub(crate) fn longest_wait(&self) -> Duration {
        let now = self.shared.watch.elapsed();
        let mut logs = self.shared.logs.borrow_mut();
        let pauses = logs.iter_mut().flat_map(|log| [&mut log.answers, &mut log.deliveries]);
        let longest =
            |pause: &mut Pause| std::mem::take(&mut pause.longest).max(now.saturating_sub(pause.last));
        pauses.map(longest).max().unwrap_or_default()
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
            lost: sum(Log::lost),
            repeated: sum(|log| log.arrived.iter().filter(|count| **count > 1).count()),
            out_of_order: sum(|log| log.out_of_order),
        }
    }
}

impl Log {
    fn lost(&self) -> usize {
        self.acked.iter().filter(|number| self.arrived.get(**number).is_none_or(|count| *count == 0)).count()
    }
}

impl Shared {
    fn is_complete(&self) -> bool {
        let is_complete = |log: &Log| log.published == log.acked.len() + log.refused && log.lost() == 0;
        self.logs.borrow().iter().all(is_complete)
    }

    async fn publish(self: Rc<Self>, index: usize, count: usize, client: Client) {
        // Spread over the interval.
        tokio::time::sleep(PUBLISH_EACH * index as u32 / count as u32).await;
        let mut interval = tokio::time::interval(PUBLISH_EACH);
        for number in 0.. {
            interval.tick().await;
            if !self.publishes.get() {
                return;
            }
            self.logs.borrow_mut()[index].published += 1;
            let publishing = client.publish(format!("rolling.{index}"), number.to_string());
            let shared = Rc::clone(&self);
            tokio::task::spawn_local(async move {
                let result = publishing.await;
                let log = &mut shared.logs.borrow_mut()[index];
                if let Err(error) = result {
                    log.refused += 1;
                    *shared.refusals.borrow_mut().entry(error.to_string()).or_default() += 1;
                } else {
                    log.acked.push(number);
                    log.answers.end(shared.watch.elapsed());
                }
            });
        }
    }

    async fn follow(self: Rc<Self>, index: usize, mut subscription: Subscription) {
        while let Some(event) = subscription.next().await {
            let Event::Message(message) = event else { continue };
            let Some(number) = number_of(&message.body) else { continue };
            let log = &mut self.logs.borrow_mut()[index];
            log.deliveries.end(self.watch.elapsed());
            log.out_of_order += usize::from(number + 1 < log.arrived.len());
            log.arrived.resize(log.arrived.len().max(number + 1), 0);
            log.arrived[number] += 1;
        }
    }
}

/// Messages that are stored before the restarts: [`TOPICS`] topics with as many each.
pub(super) struct History {
    each: usize,
}

/// What a node has of the history.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Read {
    pub(super) expected: usize,
    /// Read in order.
    pub(super) found: usize,
}

impl History {
    pub(super) async fn store(layout: &Layout, mebibytes: u32) -> Result<Self, Failure> {
        let each = ((mebibytes as usize) << 20) / (TOPICS * BODY_BYTES);
        let client = connect(layout.places.iter().map(|place| place.clients.to_string()).collect());
        for number in 0..each {
            let text = format!("{number}.{}", ".".repeat(BODY_BYTES));
            let body = &text.as_bytes()[..BODY_BYTES];
            let publishes: Vec<_> =
                (0..TOPICS).map(|topic| client.publish(format!("history.{topic}"), body)).collect();
            for publish in publishes {
                publish.await.map_err(|error| format!("the history can't be stored: {error}"))?;
            }
        }
        client.close().await;
        Ok(Self { each })
    }

    /// Reads all of it at one node.
    pub(super) async fn read(&self, place: &Place) -> Result<Read, Failure> {
        let client = connect(vec![place.clients.to_string()]);
        let mut read = Read { expected: TOPICS * self.each, found: 0 };
        for topic in 0..TOPICS {
            let mut subscription = subscribe(&client, &format!("history.{topic}"), Start::First).await?;
            let mut next = 0;
            while next < self.each {
                let Ok(Some(event)) = tokio::time::timeout(READ_MAX, subscription.next()).await else {
                    break;
                };
                let Event::Message(message) = event else { continue };
                if number_of(&message.body) == Some(next) {
                    read.found += 1;
                }
                next += 1;
            }
        }
        client.close().await;
        Ok(read)
    }
}

/// The number before the first dot, or all of it.
fn number_of(body: &[u8]) -> Option<usize> {
    std::str::from_utf8(body).ok()?.split('.').next()?.parse().ok()
}
