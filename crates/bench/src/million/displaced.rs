//! The clients of the node that is killed.

use super::STEP_MAX;
use crate::BODY_BYTES;
use anyhow::{Context as _, Result, anyhow, bail};
use multibeam::load::{Latencies, Stopwatch, machine_ns};
use multibeam_client::{Client, Config, Event, Message, Publish, Start, Subscription, TcpConnector};
use multibeam_wire::limits::KEYS_MAX;
use std::ops::Range;
use tokio::task::JoinSet;

/// Clients that connect at a time; many more would overflow the backlog of the node.
const OPENING_MAX: usize = 256;

pub(super) struct Displaced {
    users: Range<usize>,
    _clients: Vec<Client>,
    /// Subscriptions that wait for their first message.
    notices: Vec<Subscription>,
    own: Vec<Subscription>,
}

impl Displaced {
    /// Connects them to the last of the servers. Each also knows one of the others.
    pub(super) async fn connect(users: Range<usize>, servers: &[String]) -> Result<Self> {
        let (last, others) = servers.split_last().context("there is no node")?;
        let mut clients = Vec::new();
        let mut notices = Vec::new();
        let mut own = Vec::<Subscription>::new();
        for batch in users.clone().collect::<Vec<_>>().chunks(OPENING_MAX) {
            for user in batch {
                let servers = vec![last.clone(), others[user % others.len()].clone()];
                let client = Client::connect(Config { servers, ..Config::new("") }, TcpConnector);
                notices.push(client.subscribe_system()?);
                own.push(client.subscribe(&format!("user.{user}.msg"), Start::New)?);
                clients.push(client);
            }
            for subscription in own.iter_mut().rev().take(batch.len()) {
                let event = tokio::time::timeout(STEP_MAX, subscription.next()).await;
                if !matches!(event, Ok(Some(Event::Subscribed { .. }))) {
                    bail!("{} has not begun: {event:?}", subscription.topic());
                }
            }
        }
        Ok(Self { users, _clients: clients, notices, own })
    }

    /// Waits until each client has the broadcast.
    pub(super) async fn await_notice(&mut self) -> Result<Latencies> {
        let latency_ns = |message: &Message| {
            Some(machine_ns().saturating_sub(str::from_utf8(&message.body).ok()?.parse().ok()?))
        };
        first_messages(std::mem::take(&mut self.notices), latency_ns).await
    }

    /// Publishes a message for each client at `server`. Returns how long after this call each one had it.
    pub(super) async fn await_service(&mut self, server: &str) -> Result<Latencies> {
        let watch = Stopwatch::start();
        let users = self.users.clone().collect::<Vec<_>>();
        let publisher = Client::connect(Config::new(server), TcpConnector);
        let publish = async {
            let to = |users: &[usize]| {
                Publish::to_each("user.*.msg", users.iter().map(usize::to_string), [0; BODY_BYTES])
            };
            for publishing in
                users.chunks(KEYS_MAX).map(|users| publisher.publish_with(to(users))).collect::<Vec<_>>()
            {
                publishing.await.context("a publish failed")?;
            }
            Ok(())
        };
        let served =
            first_messages(std::mem::take(&mut self.own), move |_| Some(watch.elapsed().as_nanos() as u64));
        tokio::try_join!(publish, served).map(|((), latencies)| latencies)
    }
}

/// Waits for the first message of each subscription. A gap before it is an error.
async fn first_messages(
    subscriptions: Vec<Subscription>,
    latency_ns: impl Fn(&Message) -> Option<u64> + Copy + Send + 'static,
) -> Result<Latencies> {
    let first = |mut subscription: Subscription| async move {
        loop {
            match subscription.next().await {
                // The subscription is kept, since ending it would be further load.
                Some(Event::Message(message)) => return Ok((latency_ns(&message), subscription)),
                Some(Event::Subscribed { .. } | Event::Unreachable { .. }) => {}
                other => bail!("a client of {} got {other:?}", subscription.topic()),
            }
        }
    };
    let count = subscriptions.len();
    let tasks = subscriptions.into_iter().map(first).collect::<JoinSet<_>>();
    let late = |_| anyhow!("not all of {count} clients have their message after {} s", STEP_MAX.as_secs());
    let mut latencies = Latencies::default();
    for result in tokio::time::timeout(STEP_MAX, tasks.join_all()).await.map_err(late)? {
        latencies.record(result?.0.context("a broadcast has no time")?);
    }
    Ok(latencies)
}
