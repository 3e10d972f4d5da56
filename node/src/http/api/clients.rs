//! Clients with which the HTTP API uses its own node, and the limits on them.

use super::super::caller::Caller;
use super::super::lock;
use super::shares::Shares;
use super::{ANSWER_MAX, events};
use crate::shard::gateway::GatewaySecret;
use multibeam_client::{Client, Config, Connector, ProducerId, State, TokenSource};
use ring::digest::{Context, SHA256};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, io};
use tokio::io::AsyncWriteExt;

/// Requests in progress, if the server has enough connections. Each holds a batch or a page of history.
const REQUESTS_MAX: usize = 256;

/// Time for which the publishes of one caller share a connection and a producer.
const PUBLISHER_KEPT: Duration = Duration::from_secs(30);

/// State of the HTTP API.
pub struct Api {
    pub(super) requests: Shares,
    pub(super) streams: Shares,
    connect: Box<dyn Fn(Config, IpAddr) -> Client + Send + Sync>,
    node: SocketAddr,
    /// The secret from which the seeds of clients are derived, and the number of seeds so far.
    seeds: Mutex<(u128, u64)>,
    /// Clients that are reused for publishes, by the address and token of the caller.
    publishers: Mutex<BTreeMap<(IpAddr, Option<String>), Client>>,
    publishers_max: usize,
}

/// Begins each connection with the header for the shard, and never goes to another node.
struct Gateway<C> {
    connector: C,
    node: String,
    header: Vec<u8>,
}

impl<C: Connector> Connector for Gateway<C> {
    type Stream = C::Stream;

    async fn connect(&self, _server: &str) -> io::Result<C::Stream> {
        let mut stream = self.connector.connect(&self.node).await?;
        stream.write_all(&self.header).await?;
        Ok(stream)
    }
}

impl Api {
    /// `node` is the client port of this node. The API opens fewer connections to it than the HTTP server may have, and
    /// leaves a quarter of the server's connections to health checks and idle callers.
    pub fn new(
        connector: impl Connector + Clone,
        node: SocketAddr,
        secret: GatewaySecret,
        connections: usize,
    ) -> Self {
        let connect = move |config, client| {
            let (node, header) = (node.to_string(), secret.header(client));
            Client::connect(config, Gateway { connector: connector.clone(), node, header })
        };
        Self {
            requests: Shares::new("requests in progress", REQUESTS_MAX.min(connections / 4)),
            streams: Shares::new("streams", connections / 2),
            connect: Box::new(connect),
            node,
            seeds: Mutex::new((secret.0, 0)),
            publishers: Mutex::default(),
            publishers_max: connections / 8,
        }
    }

    /// A number that no caller can predict.
    pub(super) fn random(&self) -> u64 {
        let mut seeds = lock(&self.seeds);
        seeds.1 += 1;
        hash(&[&seeds.0.to_le_bytes(), &seeds.1.to_le_bytes()]) as u64
    }

    /// Creates a client for a single request.
    pub(super) fn client(&self, caller: &Caller, producer: Option<ProducerId>) -> Client {
        let config = Config {
            token: caller.token.as_ref().map(|(token, _)| TokenSource::fixed(token)),
            agent: "multibeam-http".to_owned(),
            producer,
            system_messages: false,
            publish_deadline: Some(ANSWER_MAX),
            ..Config::new(self.node.to_string(), self.random())
        };
        (self.connect)(config, caller.address)
    }

    /// The client that publishes for a caller. It is reused, because with a new producer for each request a busy caller
    /// would evict the producers of others from the deduplication table.
    pub(super) fn publisher(self: &Arc<Self>, caller: &Caller) -> Client {
        let key = (caller.address, caller.token.as_ref().map(|(token, _)| token.clone()));
        let mut publishers = lock(&self.publishers);
        let cached = publishers.get(&key);
        if let Some(client) = cached.filter(|client| client.state() != State::Closed) {
            return client.clone();
        }
        let client = self.client(caller, None);
        if cached.is_none() && publishers.len() < self.publishers_max {
            publishers.insert(key.clone(), client.clone());
            let (api, kept) = (Arc::clone(self), client.clone());
            tokio::spawn(async move {
                // A node that drains waits for its clients to leave.
                let _ = tokio::time::timeout(PUBLISHER_KEPT, events::ended(&kept)).await;
                lock(&api.publishers).remove(&key);
            });
        }
        client
    }
}

impl fmt::Debug for Api {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Api").field("node", &self.node).finish_non_exhaustive()
    }
}

/// The first half of the SHA-256 of the parts, each with its length.
pub(super) fn hash(parts: &[&[u8]]) -> u128 {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(&(part.len() as u64).to_le_bytes());
        context.update(part);
    }
    context.finish().as_ref().first_chunk().map_or(0, |first| u128::from_le_bytes(*first))
}
