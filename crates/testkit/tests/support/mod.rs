//! A node with one shard, and its clients, controlled by a test.

mod split;

use multibeam_broker::commands::command::ShardCommand;
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_broker::turn::ShardSetup;
use multibeam_model::class::ClassSet;
use multibeam_model::routes::Routes;
use multibeam_model::{Replica, ShardId, Time};
use multibeam_node::config::{Current, CurrentPublisher, LoopLimits, NodeConfig};
use multibeam_node::shard::event_loop::{Loop, Next};
use multibeam_node::shard::kernel::Mailbox;
use multibeam_node::shard::lease::LeaseCell;
use multibeam_node::shard::metrics::ShardMetrics;
use multibeam_shard::Shard;
use multibeam_testkit::invariants::check_sleep;
use multibeam_testkit::mailboxes::{Mailboxes, ModelMailbox};
use multibeam_testkit::raw_client::{self, RawClient};
pub(crate) use multibeam_testkit::raw_client::{publish, subscribe};
use multibeam_testkit::sockets::{Caps, SocketId, Sockets};
use multibeam_testkit::{Chooser, ModelIo, ModelKernel, NoFaults};
use multibeam_wire::{Generation, Payload, Seq, SubscriptionId};
use std::cell::RefCell;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

pub(crate) struct Node {
    pub(crate) shard: Loop<ModelKernel>,
    pub(crate) sockets: Rc<RefCell<Sockets>>,
    pub(crate) runtime: ModelMailbox,
    pub(crate) link_thread: ModelMailbox,
    settings: CurrentPublisher,
    pub(crate) lease: LeaseCell,
    pub(crate) now: Time,
    pub(crate) done: bool,
    /// Runs between the halves of each turn.
    pub(crate) between_halves: Option<Box<dyn Fn()>>,
}

impl Node {
    pub(crate) fn new(config: ShardConfig, limits: LoopLimits, caps: Caps) -> Self {
        Self::with_idle_shards(0, config, limits, caps)
    }

    /// A node with `idle` further shards that never run.
    pub(crate) fn with_idle_shards(idle: u16, config: ShardConfig, limits: LoopLimits, caps: Caps) -> Self {
        let shards = 1 + idle;
        let chooser: Rc<RefCell<dyn Chooser>> = Rc::new(RefCell::new(NoFaults));
        let mailboxes = Mailboxes::new(ShardSetup::threads_for(shards.into()), 8, 8, Rc::clone(&chooser));
        let sockets = Rc::new(RefCell::new(Sockets::new(caps, chooser)));
        let kernel =
            ModelKernel::new(ModelIo::new(Rc::clone(&sockets)), ModelMailbox::new(Rc::clone(&mailboxes), 0));
        let setup = ShardSetup {
            id: ShardId(0),
            shards,
            routes: Arc::new(Routes::alone(Replica::default(), Generation(3))),
            seed: 1,
        };
        let lease = LeaseCell::unlimited();
        let node = NodeConfig {
            shard: config.clone(),
            limits: limits.clone(),
            ..NodeConfig::with_data_dir("x".into())
        };
        let (settings, readers) = Current::cell(node, Default::default());
        let link_thread = ModelMailbox::new(Rc::clone(&mailboxes), setup.link_thread().0.into());
        let shard = Loop::new(kernel, Shard::new(config, setup), limits, ShardMetrics::new(), lease.clone())
            .with_settings(readers.register());
        let runtime = ModelMailbox::new(mailboxes, usize::from(shards));
        Self {
            shard,
            sockets,
            runtime,
            link_thread,
            settings,
            lease,
            now: Time(1_000_000),
            done: false,
            between_halves: None,
        }
    }

    pub(crate) fn with_transports(mut self, transports: multibeam_transport::Settings) -> Self {
        self.settings.update(|present| Arc::new(Current { transports, ..Current::clone(present) })).unwrap();
        self
    }

    /// Replaces the keys for tokens and the wall clock, as a reload does.
    pub(crate) fn set_access(&mut self, access: multibeam_broker::config::Access) {
        self.reload(access);
        self.run();
    }

    /// As [`Node::set_access`], without running the shard.
    pub(crate) fn reload(&mut self, access: multibeam_broker::config::Access) {
        let mut next = Current::clone(self.settings.current());
        next.config.shard.access = access;
        self.settings.publish(Arc::new(next)).unwrap();
    }

    pub(crate) fn turn(&mut self) {
        self.shard.turn(self.now);
        self.shard.release(self.now);
    }

    /// Runs turns until the shard sleeps, and checks for lost wake-ups.
    pub(crate) fn run(&mut self) {
        for _ in 0..10_000 {
            self.shard.turn(self.now);
            if let Some(action) = &self.between_halves {
                action();
            }
            match self.shard.release(self.now) {
                Next::Again => {}
                Next::Sleep(until) => {
                    check_sleep(&mut self.shard, 0, until).unwrap();
                    if !self.sockets.borrow().has_edges() {
                        return;
                    }
                }
                Next::Done => {
                    self.done = true;
                    return;
                }
            }
        }
        panic!("the shard never sleeps");
    }

    pub(crate) fn advance(&mut self, time: Duration) {
        // In steps, so that timers fire in time.
        let until = self.now + time;
        while self.now < until {
            self.now = (self.now + Duration::from_millis(20)).min(until);
            self.run();
        }
    }

    pub(crate) fn connect(&mut self) -> Peer {
        self.connect_from(Ipv4Addr::LOCALHOST.into())
    }

    pub(crate) fn connect_from(&mut self, address: IpAddr) -> Peer {
        let socket = self.sockets.borrow_mut().connect_from(address).expect("refused");
        self.run();
        let mut raw = RawClient::new(4096);
        raw.ack = Some(Seq(0));
        Peer { socket, raw }
    }

    /// A client that has received WELCOME.
    pub(crate) fn client(&mut self) -> Peer {
        self.client_from(Ipv4Addr::LOCALHOST.into())
    }

    pub(crate) fn client_from(&mut self, address: IpAddr) -> Peer {
        let mut peer = self.connect_from(address);
        peer.send(self, &hello());
        assert!(peer.receive(self).iter().any(|frame| frame.starts_with("Welcome")));
        peer
    }

    /// The mailbox of another thread, for a test that simulates it.
    pub(crate) fn mailbox_of(&self, thread: usize) -> ModelMailbox {
        ModelMailbox::new(Rc::clone(self.runtime.mailboxes()), thread)
    }

    /// Sends a command of the runtime.
    pub(crate) fn command(&mut self, command: ShardCommand) {
        self.send(command);
        self.run();
    }

    /// As [`Node::command`], without running the shard.
    pub(crate) fn send(&mut self, command: ShardCommand) {
        self.runtime.send_to_shard(0, command);
        self.runtime.flush();
        self.runtime.arm();
    }

    pub(crate) fn stop(&mut self) {
        self.command(ShardCommand::Stop);
    }

    pub(crate) fn set_classes(&mut self, classes: ClassSet, generation: u64) {
        self.send_classes(classes, generation);
        self.run();
    }

    /// As [`Node::set_classes`], without running the shard.
    pub(crate) fn send_classes(&mut self, classes: ClassSet, generation: u64) {
        let mut routes = Routes::alone(Replica::default(), Generation(generation));
        routes.classes = Some(Arc::new(classes));
        self.send(ShardCommand::Routes(Arc::new(routes)));
    }

    /// Lets the partition of a topic begin a generation that keeps its messages up to an offset, as after a
    /// recovery.
    pub(crate) fn keep_log(&mut self, classes: Arc<ClassSet>, topic: &str, offset: u64) {
        use multibeam_model::ancestors::Ancestors;
        use multibeam_model::routes::PartitionInfo;
        let before = Routes::alone(Replica::default(), Generation(3));
        let kept = multibeam_wire::Position::new(3, offset);
        let mut records: std::collections::BTreeMap<_, _> =
            classes.partitions().map(|id| (id, before.partition(id))).collect();
        let partition = classes.partition_of(topic);
        let renewed = PartitionInfo {
            generation: Generation(9),
            partition_epoch: 9,
            leader_epoch: 9,
            keeps_log: true,
            ancestors: Ancestors::default().continued(kept.generation, kept),
            ..before.partition(partition)
        };
        records.insert(partition, renewed);
        let mut routes = Routes::new(before.own, 9, Some(classes), records);
        routes.members = before.members;
        routes.joined = before.joined;
        self.command(ShardCommand::Routes(Arc::new(routes)));
    }

    pub(crate) fn stat(&mut self, stat: Stat) -> u64 {
        self.shard.stats().load(stat)
    }
}

pub(crate) struct Peer {
    pub(crate) socket: SocketId,
    /// Acknowledges only what the test sets.
    pub(crate) raw: RawClient,
}

impl Peer {
    /// Sends bytes that the node reads in its next turn.
    pub(crate) fn push(&mut self, node: &Node, bytes: &[u8]) {
        assert_eq!(node.sockets.borrow_mut().push(self.socket, bytes), bytes.len());
    }

    pub(crate) fn send_raw(&mut self, node: &mut Node, bytes: &[u8]) {
        let mut sent = 0;
        while sent < bytes.len() {
            let accepted = node.sockets.borrow_mut().push(self.socket, &bytes[sent..]);
            assert!(accepted > 0, "the node does not read");
            sent += accepted;
            node.run();
        }
    }

    /// Sends a frame with the next number.
    pub(crate) fn send(&mut self, node: &mut Node, payload: &Payload<'_>) {
        let bytes = self.raw.encode(payload);
        self.send_raw(node, &bytes);
    }

    /// Received frames, as text, without those for system topics.
    pub(crate) fn receive(&mut self, node: &mut Node) -> Vec<String> {
        let mut received = Vec::new();
        loop {
            node.run();
            if !self.take_sent(node, &mut received) {
                return received;
            }
        }
    }

    /// Appends the frames that the node has sent until now. Returns whether it has sent anything.
    pub(crate) fn take_sent(&mut self, node: &Node, received: &mut Vec<String>) -> bool {
        let bytes = node.sockets.borrow_mut().pull(self.socket, usize::MAX);
        self.raw.push(&bytes);
        while let Some(frame) = self.raw.next_frame().unwrap() {
            if !matches!(frame.payload, Payload::Subscribed(it) if it.subscription == SubscriptionId::SYSTEM)
            {
                received.push(format!("{:?}", frame.payload));
            }
        }
        !bytes.is_empty()
    }

    /// Code of a received BYE.
    pub(crate) fn bye(&mut self, node: &mut Node) -> Option<u16> {
        let received = self.receive(node);
        let last = received.last()?;
        let code = last.strip_prefix("Bye(Bye { code: ")?.split(',').next()?;
        code.parse().ok()
    }

    /// Code and slot of a received REJECT.
    pub(crate) fn reject(&mut self, node: &mut Node) -> Option<(u16, u32)> {
        let last = self.receive(node).pop()?;
        let (code, rest) = last.strip_prefix("Reject(Reject { code: ")?.split_once(", retry_after_ms: ")?;
        code.parse().ok().zip(rest.split(',').next()?.parse().ok())
    }

    pub(crate) fn ended(&self, node: &Node) -> bool {
        node.sockets.borrow().ended(self.socket)
    }
}

pub(crate) fn hello() -> Payload<'static> {
    Payload::Hello(raw_client::hello(9))
}

/// Defines the struct `Reached` with a counter for each name.
macro_rules! reached {
    ($($name:ident,)*) => {
        /// Counts of events and rare states.
        #[derive(Clone, Copy, Debug, Default)]
        pub(crate) struct Reached { $(pub $name: u64,)* }

        impl Reached {
            pub(crate) fn add(&mut self, other: &Self) {
                $(self.$name += other.$name;)*
            }

            pub(crate) fn all(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name),)*]
            }
        }
    };
}
pub(crate) use reached;
