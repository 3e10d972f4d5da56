//! The simulated kernel passes the conformance suite, over connections of the simulated network.

use multibeam_node::platform::{Platform, ShardsSetup};
use multibeam_node::shard::event_loop::Loop;
use multibeam_sim::draw::plain_plan;
use multibeam_sim::monitors::Monitors;
use multibeam_sim::plan::ClusterPlan;
use multibeam_sim::plan::Plan;
use multibeam_sim::platform::World;
use multibeam_sim::platform::{SimMailbox, SimPlatform};
use multibeam_testkit::ModelKernel;
use multibeam_testkit::conformance::{self, Peer, Rig};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use turmoil::Sim;
use turmoil::net::TcpStream;

/// Bytes that a peer reads ahead.
const HELD_MAX: usize = 256;

thread_local! {
    /// The kernel created by the platform, taken out of its event loop.
    static KERNEL: RefCell<Option<ModelKernel>> = const { RefCell::new(None) };
}

#[derive(Default)]
struct Line {
    outgoing: VecDeque<u8>,
    incoming: VecDeque<u8>,
    ending: bool,
    resetting: bool,
    ended: bool,
}

type Lines = Rc<RefCell<Vec<Rc<RefCell<Line>>>>>;

struct SimRig {
    sim: Sim<'static>,
    kernel: ModelKernel,
    other: SimMailbox,
    world: Rc<World>,
    lines: Lines,
}

impl SimRig {
    fn new() -> Self {
        let world = World::new(plan(), false, Rc::<Monitors>::default());
        let lines = Lines::default();
        let mailbox = Rc::new(RefCell::new(None));
        let mut builder = turmoil::Builder::new();
        builder
            .rng_seed(1)
            .tick_duration(Duration::from_millis(1))
            .simulation_duration(Duration::from_secs(600));
        builder.tcp_capacity(64).max_message_latency(Duration::from_millis(2));
        let mut sim = builder.build();
        let (node, node_mailbox) = (Rc::clone(&world), Rc::clone(&mailbox));
        sim.host("node", move || {
            let (world, mailbox) = (Rc::clone(&node), Rc::clone(&node_mailbox));
            async move {
                let listen = "0.0.0.0:7400".parse()?;
                let setup = ShardsSetup {
                    listen,
                    further_listeners: Vec::new(),
                    shards: 1,
                    ring_commands: 3,
                    ring_replies: 3,
                };
                let started =
                    SimPlatform::new(&world, 0).start_shards(&setup, |_, kernel| idle(kernel)).await?;
                *mailbox.borrow_mut() = Some(started.mailbox);
                std::future::pending().await
            }
        });
        let peers = Rc::clone(&lines);
        sim.host("peers", move || peer_host(Rc::clone(&peers)));
        while mailbox.borrow().is_none() || KERNEL.with_borrow(Option::is_none) {
            sim.step().unwrap();
        }
        let other = mailbox.borrow_mut().take().unwrap();
        let kernel = KERNEL.take().unwrap();
        Self { sim, kernel, other, world, lines }
    }

    fn line(&self, peer: Peer) -> Rc<RefCell<Line>> {
        Rc::clone(&self.lines.borrow()[peer.0])
    }
}

fn plan() -> Plan {
    let mut plan = plain_plan(1, ClusterPlan::single_node());
    plan.kernel.clear();
    (plan.host.rx_bytes, plan.host.tx_bytes, plan.host.relay_bytes) = (300, 200, 64);
    (plan.host.backlog, plan.host.descriptors) = (64, 64);
    plan
}

/// Takes the kernel and gives the driver an event loop without work.
fn idle(kernel: ModelKernel) -> Loop<ModelKernel> {
    KERNEL.set(Some(kernel));
    conformance::idle_loop()
}

/// Opens a connection for each new line.
async fn peer_host(lines: Lines) -> turmoil::Result {
    let mut opened = 0;
    loop {
        let fresh = lines.borrow().get(opened).cloned();
        match fresh {
            Some(line) => {
                opened += 1;
                tokio::task::spawn_local(play(line));
            }
            None => tokio::time::sleep(Duration::from_millis(1)).await,
        }
    }
}

/// Moves the bytes of one line until it is reset.
async fn play(line: Rc<RefCell<Line>>) {
    let stream = TcpStream::connect(("node", 7400)).await.unwrap();
    let (mut read, mut write) = stream.into_split();
    let reading = Rc::clone(&line);
    let reader = tokio::task::spawn_local(async move {
        let mut buffer = [0; 64];
        loop {
            let room = HELD_MAX - reading.borrow().incoming.len();
            if room == 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
                continue;
            }
            match read.read(&mut buffer[..room.min(64)]).await {
                Ok(0) | Err(_) => break,
                Ok(count) => reading.borrow_mut().incoming.extend(&buffer[..count]),
            }
        }
        reading.borrow_mut().ended = true;
    });
    let mut shut = false;
    loop {
        let chunk: Vec<u8> = {
            let mut line = line.borrow_mut();
            if line.resetting {
                break;
            }
            let count = line.outgoing.len().min(64);
            line.outgoing.drain(..count).collect()
        };
        if !chunk.is_empty() {
            let _ = write.write_all(&chunk).await;
            continue;
        }
        if line.borrow().ending && !shut {
            shut = true;
            let _ = write.shutdown().await;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    reader.abort();
}

impl Rig for SimRig {
    type Kernel = ModelKernel;
    type Other = SimMailbox;

    fn kernel(&mut self) -> &mut ModelKernel {
        &mut self.kernel
    }

    fn other(&mut self) -> &mut SimMailbox {
        &mut self.other
    }

    fn connect(&mut self) -> Peer {
        self.lines.borrow_mut().push(Rc::default());
        Peer(self.lines.borrow().len() - 1)
    }

    fn peer_address(&self) -> IpAddr {
        self.sim.lookup("peers")
    }

    fn push(&mut self, peer: Peer, bytes: &[u8]) {
        self.line(peer).borrow_mut().outgoing.extend(bytes);
    }

    fn pull(&mut self, peer: Peer, max: usize) -> Vec<u8> {
        let line = self.line(peer);
        let mut line = line.borrow_mut();
        let count = max.min(line.incoming.len());
        line.incoming.drain(..count).collect()
    }

    fn end(&mut self, peer: Peer) {
        self.line(peer).borrow_mut().ending = true;
    }

    fn reset(&mut self, peer: Peer) {
        self.line(peer).borrow_mut().resetting = true;
    }

    fn saw_end(&mut self, peer: Peer) -> bool {
        let line = self.line(peer);
        let line = line.borrow();
        line.ended && line.incoming.is_empty()
    }

    fn wait(&mut self) {
        for _ in 0..3 {
            self.sim.step().unwrap();
        }
    }

    fn woken(&mut self) -> bool {
        let incarnation = self.world.nodes[0].incarnation().unwrap();
        let mailboxes = incarnation.mailboxes.borrow();
        mailboxes.as_ref().unwrap().borrow().rung(0)
    }
}

#[test]
fn simulated_kernel_conforms() {
    conformance::all(SimRig::new);
}
