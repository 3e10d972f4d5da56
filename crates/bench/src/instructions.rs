//! `instructions`: counts the instructions that the core executes for a native message to one user.
//!
//! The program runs itself under Valgrind's callgrind. The child drives one [`Shard`] as the event loop
//! would, with simulated time and without sockets. So the count is the same in each run of a build, however
//! noisy the machine is.

use crate::BODY_BYTES;
use crate::processes::{new_folder, this_program};
use crate::report::print;
use anyhow::{Context as _, Result, anyhow, bail};
use clap::Args;
use multibeam_broker::config::ShardConfig;
use multibeam_broker::turn::ShardSetup;
use multibeam_model::class::{ClassSet, catch_all};
use multibeam_model::routes::Routes;
use multibeam_model::{ConnectionId, Replica, ShardId, Time};
use multibeam_random::Random;
use multibeam_shard::{Shard, Staged, Staging};
use multibeam_wire::{
    Decoder, Direction, Encoder, Features, Generation, Hello, Payload, ProducerId, Publish, Seq, Start, Step,
    Subscribe, SubscriptionId, SystemStart, WindowUnit,
};
use serde::Serialize;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// The count of an optimised build for x86-64. Lower it when the path of a message has become shorter.
const EXPECTED: u64 = 8_035;

/// Another compiler or C library changes the count by a little.
const TOLERANCE_PERCENT: u64 = 3;

/// The load of the benchmark `unicast`.
const USERS: usize = 1_000;
const PUBLISHERS: usize = 2;
const ROUND_MESSAGES: usize = 500;
const ROUND_TIME: Duration = Duration::from_millis(5);

/// Subscribers acknowledge every 500 ms, as those of the SDK do.
const ROUNDS_PER_ACK: usize = 100;

const WARM_UP_ROUNDS: usize = 200;
const COUNTED_ROUNDS: usize = 200;

const WINDOW_BYTES: u32 = 256 << 10;
const SEND_BYTES_MAX: usize = 64 << 10;

#[derive(Debug, Args)]
pub(crate) struct InstructionsArgs {
    /// Prints one JSON document.
    #[arg(long)]
    json: bool,
    /// Keeps the profile in this file, for callgrind_annotate or KCachegrind.
    #[arg(long, value_name = "FILE")]
    profile: Option<PathBuf>,
}

#[derive(Serialize)]
struct Report {
    instructions_per_message: u64,
    expected: u64,
}

/// Fails if the count has risen, or has fallen so far that a later rise would go unnoticed.
pub(crate) fn instructions(args: &InstructionsArgs) -> Result<()> {
    let folder = new_folder()?;
    let temporary = folder.path().join("profile.callgrind");
    let file = args.profile.as_ref().unwrap_or(&temporary);
    let status = Command::new("valgrind")
        .args(["--tool=callgrind", "--quiet", "--toggle-collect=*counted_turn"])
        .arg(format!("--callgrind-out-file={}", file.display()))
        .arg(this_program()?.get_program())
        .arg("core")
        .status()
        .map_err(|error| anyhow!("can't run valgrind: {error}; install the package valgrind"))?;
    let profile = std::fs::read_to_string(file).unwrap_or_default();
    let total = profile.lines().find_map(|line| line.strip_prefix("summary: ")?.parse::<u64>().ok());
    let total = total.filter(|total| status.success() && *total > 0);
    let count = total.context("valgrind has counted nothing")? / (COUNTED_ROUNDS * ROUND_MESSAGES) as u64;
    let text =
        format!("a message to one of {USERS} users takes {count} instructions; expected: {EXPECTED}\n");
    print(&Report { instructions_per_message: count, expected: EXPECTED }, args.json, &text)?;
    if count * 100 > EXPECTED * (100 + TOLERANCE_PERCENT) {
        bail!("the path of a message has become longer; find out where with --profile");
    }
    if count * 100 < EXPECTED * (100 - 2 * TOLERANCE_PERCENT) {
        bail!("the path of a message has become shorter; lower `EXPECTED` in instructions.rs");
    }
    Ok(())
}

/// The child process.
pub(crate) fn core() -> Result<()> {
    let mut node = Node::new();
    let mut clients: Vec<Client> = (0..PUBLISHERS + USERS).map(Client::new).collect();
    for index in 0..clients.len() {
        clients[index].connect(index);
        node.shard.opened(connection(index), node.now);
        node.run(&mut clients, turn)?;
    }
    let mut random = Random::new(1);
    for round in 0..WARM_UP_ROUNDS + COUNTED_ROUNDS {
        let (publishers, subscribers) = clients.split_at_mut(PUBLISHERS);
        for message in 0..ROUND_MESSAGES {
            publishers[message % PUBLISHERS].publish(random.below(USERS as u64));
        }
        for subscriber in subscribers.iter_mut().skip(round % ROUNDS_PER_ACK).step_by(ROUNDS_PER_ACK) {
            subscriber.put(&Payload::Ack);
        }
        node.run(&mut clients, if round < WARM_UP_ROUNDS { turn } else { counted_turn })?;
    }
    let delivered: usize = clients.iter().map(|client| client.deliveries).sum();
    let published = (WARM_UP_ROUNDS + COUNTED_ROUNDS) * ROUND_MESSAGES;
    if delivered != published {
        bail!("{delivered} of {published} messages were delivered");
    }
    Ok(())
}

const fn connection(index: usize) -> ConnectionId {
    ConnectionId { slot: index as u32, generation: 1 }
}

struct Node {
    shard: Shard,
    now: Time,
    /// The clients that have unread input, and those that have got output.
    readable: Vec<usize>,
    written: Vec<usize>,
    writable: Vec<ConnectionId>,
    staged: Vec<Staged>,
}

impl Node {
    fn new() -> Self {
        let inboxes = multibeam_model::class::Class {
            pattern: multibeam_model::class::Pattern::new("user.{id}.msg").expect("the pattern is valid"),
            partitions: 128,
            ..catch_all()
        };
        let classes = Arc::new(ClassSet::new(vec![inboxes]).expect("the class is valid"));
        let routes = Arc::new(Routes::alone(Replica::default(), Generation(1)));
        let setup = ShardSetup { id: ShardId(0), shards: 1, routes, seed: 1 };
        Self {
            shard: Shard::new(ShardConfig { classes, ..ShardConfig::default() }, setup),
            now: Time(1_000_000),
            readable: Vec::new(),
            written: Vec::new(),
            writable: Vec::new(),
            staged: Vec::new(),
        }
    }

    /// Runs turns until all input is handled and all output is sent, and lets the clients read that.
    fn run(&mut self, clients: &mut [Client], turn: fn(&mut Self, &mut [Client])) -> Result<()> {
        self.now = self.now + ROUND_TIME;
        self.readable.extend((0..clients.len()).filter(|index| !clients[*index].unsent.is_empty()));
        while !self.readable.is_empty() || self.shard.wake().is_due(self.now) {
            turn(self, clients);
        }
        self.written.drain(..).try_for_each(|index| clients[index].read())
    }

    /// Passes the connections that have changed to the queue of those with output.
    fn queue_touched(&mut self) {
        while let Some(id) = self.shard.poll_touched() {
            if self.shard.needs(id).wants_to_send {
                self.writable.push(id);
            }
        }
    }
}

/// Only the instructions inside of this function are counted.
#[inline(never)]
fn counted_turn(node: &mut Node, clients: &mut [Client]) {
    turn(node, clients);
    // Otherwise the compiler would merge the two functions.
    std::hint::black_box(());
}

/// The calls that the event loop makes in one turn.
#[inline(never)]
fn turn(node: &mut Node, clients: &mut [Client]) {
    let now = node.now;
    node.shard.turn_started(now);
    node.shard.advance_client_scans(ROUND_MESSAGES);
    node.readable.retain(|index| {
        let (id, input) = (connection(*index), &mut clients[*index].unsent);
        if !node.shard.is_turn_full() && node.shard.stalled(id).is_none() {
            input.drain(..node.shard.received(id, input, now).used);
        }
        !input.is_empty()
    });
    node.shard.tick(now);
    node.shard.commit_publishes(true, now);
    node.queue_touched();
    while let Some(id) = node.writable.pop() {
        let output = &mut clients[id.slot as usize].unread;
        let before = output.len();
        let splices = &mut Vec::new();
        let staging =
            Staging { bytes: output, splices, bytes_max: SEND_BYTES_MAX, splice_bytes: 0, takes_range: true };
        if let Some(range) = node.shard.stage(id, staging, &mut node.staged, now).range {
            output.extend_from_slice(node.shard.range_bytes(&range));
        }
        node.shard.commit(id, output.len() - before, &node.staged, now);
        node.staged.clear();
        node.written.push(id.slot as usize);
        if node.shard.needs(id).wants_to_send {
            node.writable.push(id);
        }
    }
    node.queue_touched();
    while node.shard.poll_command().is_some() {}
    let _ = std::hint::black_box(node.shard.wake());
}

struct Client {
    producer: ProducerId,
    encoder: Encoder,
    decoder: Decoder,
    unsent: Vec<u8>,
    unread: Vec<u8>,
    sent: Seq,
    received: Seq,
    published: u64,
    deliveries: usize,
}

impl Client {
    fn new(index: usize) -> Self {
        Self {
            producer: ProducerId(index as u128 + 1),
            encoder: Encoder::new(),
            decoder: Decoder::new(Direction::ToClient),
            unsent: Vec::new(),
            unread: Vec::new(),
            sent: Seq(0),
            received: Seq(0),
            published: 0,
            deliveries: 0,
        }
    }

    fn connect(&mut self, index: usize) {
        self.put(&Payload::Hello(Hello {
            features: Features::COMPACT,
            window_unit_log2: WindowUnit::DEFAULT.log2().into(),
            producer: self.producer,
            agent: "instructions",
            system: SystemStart::None,
            token: "",
        }));
        if let Some(user) = index.checked_sub(PUBLISHERS) {
            let topic = format!("user.{user}.msg");
            self.sent = self.sent.next();
            self.put(&Payload::Subscribe(Subscribe {
                subscription: SubscriptionId(1),
                topic: &topic,
                start: Start::New,
                presence: true,
            }));
        }
    }

    fn publish(&mut self, user: u64) {
        self.published += 1;
        self.sent = self.sent.next();
        let topic = format!("user.{user}.msg");
        self.put(&Payload::Publish(Publish::new(self.published, &topic, &[0; BODY_BYTES])));
    }

    fn put(&mut self, payload: &Payload<'_>) {
        let window = WindowUnit::DEFAULT.window(WINDOW_BYTES);
        self.encoder.encode(payload, self.sent, self.received, window, &mut self.unsent);
    }

    fn read(&mut self) -> Result<()> {
        let bytes = std::mem::take(&mut self.unread);
        let mut used = 0;
        while let Step::Frame(frame, count) = self.decoder.step(&bytes[used..])? {
            self.decoder.advance(&frame.header);
            self.received = frame.header.seq;
            self.deliveries += usize::from(matches!(frame.payload, Payload::Delivery(_)));
            if matches!(frame.payload, Payload::Welcome(_)) {
                self.encoder.agree_compact();
                self.decoder.agree_compact();
            }
            used += count;
        }
        // The buffer is kept, so that the node's output needs no allocation.
        self.unread = bytes;
        self.unread.drain(..used);
        Ok(())
    }
}
