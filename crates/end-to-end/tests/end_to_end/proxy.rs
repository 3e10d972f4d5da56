//! A TCP load balancer in front of the nodes. All clients connect through it.

use crate::admin::Admin;
use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet, spawn_local};
use tokio::time::{sleep, timeout};

/// The clients and the proxy have a host of their own, so this port is free.
pub(crate) const ADDRESS: &str = "127.0.0.1:7400";

const CHECK_EACH: Duration = Duration::from_millis(500);

/// Time for a node to answer a health check or to accept a connection.
const ANSWER_MAX: Duration = Duration::from_secs(1);

pub(crate) struct Proxy {
    nodes: Vec<Node>,
    /// The task that owns the listener and all connections.
    server: RefCell<Option<JoinHandle<()>>>,
    stops: Cell<u32>,
}

struct Node {
    address: SocketAddr,
    is_ready: Cell<bool>,
}

impl Proxy {
    pub(crate) fn start(admin: &Admin) -> Rc<Self> {
        let places = admin.layout.places.iter();
        let nodes = places.map(|place| Node { address: place.clients, is_ready: Cell::new(true) }).collect();
        let proxy = Rc::new(Self { nodes, server: RefCell::default(), stops: Cell::new(0) });
        for node in 0..proxy.nodes.len() {
            spawn_local(Rc::clone(&proxy).check(admin.clone(), node));
        }
        proxy.listen();
        proxy
    }

    pub(crate) fn listen(self: &Rc<Self>) {
        self.server.replace(Some(spawn_local(Rc::clone(self).serve())));
    }

    /// Closes the listener and all connections at once.
    pub(crate) fn stop(&self) {
        self.stops.set(self.stops.get() + 1);
        self.server.take().unwrap().abort();
    }

    /// How often the proxy has stopped.
    pub(crate) fn stops(&self) -> u32 {
        self.stops.get()
    }

    async fn check(self: Rc<Self>, admin: Admin, node: usize) {
        loop {
            let answer = timeout(ANSWER_MAX, admin.check_ready(node)).await;
            self.nodes[node].is_ready.set(matches!(answer, Ok(Ok(()))));
            sleep(CHECK_EACH).await;
        }
    }

    /// Gives connections to the ready nodes round-robin, and closes them if no node is ready.
    async fn serve(self: Rc<Self>) {
        let listener = TcpListener::bind(ADDRESS).await.unwrap();
        let mut connections = JoinSet::new();
        let mut nodes = self.nodes.iter().cycle();
        loop {
            let (client, _) = listener.accept().await.unwrap();
            if let Some(node) = nodes.by_ref().take(self.nodes.len()).find(|node| node.is_ready.get()) {
                connections.spawn_local(forward(client, node.address));
            }
            while connections.try_join_next().is_some() {}
        }
    }
}

async fn forward(mut client: TcpStream, node: SocketAddr) -> std::io::Result<()> {
    let mut server = timeout(ANSWER_MAX, TcpStream::connect(node)).await??;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await?;
    Ok(())
}
