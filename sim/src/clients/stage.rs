//! What the clients of a scenario or of the operator share: random numbers, and a way to connect an SDK.

use super::Shared;
use super::workload::CONNECTS_MAX;
use super::workload::connector::host_of;
use crate::plan::CLIENT_PORT;
use crate::random::Random;
use multibeam_client::{Client, Config, Connector, TokenSource};
use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::Semaphore;
use turmoil::net::TcpStream;

/// What the clients of a scenario share.
pub(super) struct Stage {
    pub(super) shared: Rc<Shared>,
    pub(super) is_rough: bool,
    pub(super) random: RefCell<Random>,
    pub(super) permits: Arc<Semaphore>,
}

/// Connects, and counts the attempts of one client.
#[derive(Clone)]
pub(super) struct Attempts {
    pub(super) count: Arc<Mutex<usize>>,
    pub(super) permits: Arc<Semaphore>,
}

impl Attempts {
    pub(super) fn count(&self) -> usize {
        *self.count.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Connector for Attempts {
    type Stream = TcpStream;

    async fn connect(&self, server: &str) -> io::Result<TcpStream> {
        *self.count.lock().unwrap_or_else(PoisonError::into_inner) += 1;
        let _permit = self.permits.acquire().await.map_err(io::Error::other)?;
        TcpStream::connect((host_of(server), CLIENT_PORT)).await
    }
}

impl Stage {
    /// `purpose` names its sequence of random numbers.
    pub(super) fn new(shared: &Rc<Shared>, purpose: &str) -> Rc<Self> {
        Rc::new(Self {
            shared: Rc::clone(shared),
            is_rough: shared.plan.scenario.is_none_or(|scenario| scenario.is_rough),
            random: RefCell::new(Random::new(shared.plan.seed, purpose)),
            permits: Arc::new(Semaphore::new(CONNECTS_MAX)),
        })
    }

    pub(super) fn draw(&self, range: std::ops::RangeInclusive<u64>) -> u64 {
        self.random.borrow_mut().range(range)
    }

    pub(super) async fn pause(&self, range_ms: std::ops::RangeInclusive<u64>) {
        tokio::time::sleep(Duration::from_millis(self.draw(range_ms))).await;
    }

    /// A client that tries this node first.
    pub(super) fn client(&self, node: usize) -> (Client, Attempts) {
        self.client_with(node, None)
    }

    pub(super) fn client_with(&self, node: usize, token: Option<TokenSource>) -> (Client, Attempts) {
        let nodes = self.shared.plan.cluster.nodes;
        let servers = (0..nodes).map(|at| format!("{}:{CLIENT_PORT}", self.shared.name((node + at) % nodes)));
        let seed = self.random.borrow_mut().number();
        let backoff_max = Duration::from_millis(500);
        let system_messages = false;
        let config = Config {
            servers: servers.collect(),
            token,
            backoff_max,
            system_messages,
            simulation_seed: Some(seed),
            ..Config::new("")
        };
        let attempts = Attempts { count: Arc::default(), permits: Arc::clone(&self.permits) };
        (Client::connect(config, attempts.clone()), attempts)
    }

    pub(super) fn any_client(&self) -> Client {
        self.client(self.draw(0..=2) as usize).0
    }
}
