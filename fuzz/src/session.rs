//! Fuzz target for one of two shards: bytes decide the actions of valid and invalid clients, commands of the
//! other shard, ring quotas, time, and partial writes.
//!
//! ```text
//!   client ── frames, garbage ──► Shard ── commands ──► peer (simulates the other shard)
//!   checks ◄── staged frames ────       ◄── answers, appends, publishes, follows ──
//! ```
//!
//! [`World`] replaces the event loop and checks what the loop relies on: each connection with output is
//! reported, no command is sent without room, and earlier deadlines are reported. [`checks`] contains the
//! checks of clients: P2, P3, P7, answers. After the last byte there are no more faults, and clients must
//! receive everything they are due.

mod bytes;
mod checks;
mod client;
mod history;
mod output;
mod peer;
mod plan;

use bytes::Bytes;
use client::{Client, Producer};
use history::History;
use multibeam_proto::{
    Command, ConnectionId, Redirect, Replica, Routes, Shard, ShardId, ShardSetup, Stat, Stats, Time,
};
use multibeam_wire::{CloseCode, Generation};
use peer::Peer;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

type Check = Result<(), String>;

/// Generation of all partitions.
const GENERATION: u64 = 1;
/// Thread id of the runtime, which follows those of the shards.
const RUNTIME: ShardId = ShardId(2);
/// Limit for open connections.
const CLIENTS_MAX: usize = 4;
/// Limit for the steps of one input.
const STEPS_MAX: usize = 600;
/// Rounds after the last byte in which the shard must become idle.
const ROUNDS_MAX: usize = 2000;

/// Counts of a run.
#[derive(Debug, Default)]
pub struct Counts {
    /// Messages received by clients.
    pub delivered: u64,
    /// Counts of the shard.
    pub stats: Stats,
}

/// Runs the bytes.
///
/// # Errors
/// The first violation of a guarantee.
pub fn run(bytes: &[u8]) -> Result<Counts, String> {
    let mut bytes = Bytes::new(bytes);
    let mut world = World::new(&mut bytes);
    for _ in 0..STEPS_MAX {
        if bytes.is_at_end() {
            break;
        }
        world.step(&mut bytes)?;
        world.settle()?;
    }
    world.finish()
}

struct World {
    names: plan::Names,
    shard: Shard,
    has_lease: bool,
    isolated: bool,
    peer: Peer,
    peer_id: ShardId,
    now: Time,
    clients: Vec<Option<Client>>,
    generations: [u32; CLIENTS_MAX],
    producers: [Producer; 3],
    history: History,
    /// Slots of connections that may have output, as reported by the shard.
    queued: BTreeSet<u32>,
    /// Deadline of each connection, as last reported by the shard.
    noted: BTreeMap<u32, Option<Time>>,
    delivered: u64,
}

impl World {
    fn new(bytes: &mut Bytes<'_>) -> Self {
        let id = ShardId(bytes.pick(2) as u16);
        let config = plan::config(bytes);
        let names = plan::Names::draw(bytes);
        let others = ["n2:7400", "n3:7400"].into_iter().map(Into::into);
        let routes = Routes::alone(Replica::default(), Generation(GENERATION)).with_others(others);
        let routes = Arc::new(routes);
        let setup = ShardSetup { id, shards: 2, routes, seed: 7 };
        let peer_id = ShardId(1 - id.0);
        Self {
            shard: Shard::new(config.clone(), setup),
            has_lease: true,
            isolated: false,
            peer: Peer::new(peer_id, id, config.ring_replies),
            peer_id,
            now: Time(1_000_000),
            clients: (0..CLIENTS_MAX).map(|_| None).collect(),
            generations: [0; CLIENTS_MAX],
            producers: Default::default(),
            history: History::new(Arc::clone(&config.classes)),
            queued: BTreeSet::new(),
            noted: BTreeMap::new(),
            delivered: 0,
            names,
        }
    }

    fn step(&mut self, bytes: &mut Bytes<'_>) -> Check {
        let what = bytes.pick(32);
        let slot = bytes.pick(CLIENTS_MAX);
        match what {
            0 | 1 => self.open(slot, bytes),
            // Usually a socket accepts bytes, and the peer answers.
            2..=5 => return self.send(&[slot], bytes, false),
            6 | 7 => return self.send(&[0, 1, 2, 3], bytes, false),
            8..=11 => return self.peer_step(bytes),
            12 => self.set_room(bytes.of(&[16, 0, 1, 2, 3])),
            13 => {
                let command = self.peer.publish(&self.names, bytes, &mut self.history, self.now);
                self.tell(command);
            }
            14 => {
                let command = self.peer.follow(&self.names, bytes, &self.history);
                self.tell(command);
            }
            15 => return self.advance(bytes),
            16 => match bytes.pick(64) {
                62 => self.shard.command(RUNTIME, Command::Probe { id: 1 }, self.now),
                63 => self.shard.command(RUNTIME, Command::Stop, self.now),
                51 | 52 => self.isolate(true),
                53 => self.isolate(false),
                lease @ 54..=59 => self.has_lease = lease % 2 == 0,
                _ => self.shard.tick(self.now),
            },
            _ => self.client_step(what, slot, bytes),
        }
        Ok(())
    }

    /// The runtime reports whether the node is isolated.
    fn isolate(&mut self, isolated: bool) {
        self.isolated = isolated;
        self.shard.command(
            RUNTIME,
            Command::Redirect(if isolated { Redirect::Isolated } else { Redirect::None }),
            self.now,
        );
    }

    fn client_step(&mut self, what: usize, slot: usize, bytes: &mut Bytes<'_>) {
        let Self { clients, producers, history, names, .. } = self;
        let Some(client) = &mut clients[slot] else { return };
        match what {
            17..=19 => client.subscribe(names, bytes, history),
            20 => client.unsubscribe(bytes),
            21..=23 => {
                for _ in 0..bytes.of(&[1, 1, 3, 8]) {
                    client.publish(false, false, names, bytes, producers, history);
                }
            }
            24 => client.publish(false, true, names, bytes, producers, history),
            25 => client.publish(true, false, names, bytes, producers, history),
            26..=28 => client.acknowledge(bytes),
            29 => client.hello(bytes),
            30 => match bytes.pick(24) {
                5 => client.send_invalid(bytes),
                6 => client.send_raw(bytes),
                7 => client.send_bye(),
                _ => client.acknowledge(bytes),
            },
            _ => match bytes.pick(12) {
                0 => client.ending = true,
                1..=9 => client.acknowledge(bytes),
                10 => self.close(slot),
                _ => {
                    let id = client.id;
                    self.shard.close(id, CloseCode::MemoryMax);
                }
            },
        }
    }

    fn open(&mut self, slot: usize, bytes: &mut Bytes<'_>) {
        if self.clients[slot].is_some() || self.shard.stopping() {
            return;
        }
        self.generations[slot] += 1;
        let id = ConnectionId { slot: slot as u32, generation: self.generations[slot] };
        self.shard.opened(id, self.now);
        self.noted.insert(id.slot, self.shard.needs(id).deadline);
        let mut client = Client::new(id, bytes);
        if !bytes.rarely(8) {
            client.hello(bytes);
        }
        self.clients[slot] = Some(client);
    }

    fn close(&mut self, slot: usize) {
        if let Some(client) = self.clients[slot].take() {
            self.delivered += client.received.delivered;
            self.shard.closed(client.id);
            self.queued.remove(&client.id.slot);
            self.noted.remove(&client.id.slot);
        }
    }

    fn set_room(&mut self, room: usize) {
        // All sent commands are processed by now, so the quota may shrink.
        self.peer.set_room(room);
        self.shard.set_quota(self.peer_id, room);
        self.shard.set_quota(RUNTIME, room);
    }

    fn tell(&mut self, command: Option<Command>) {
        if let Some(command) = command {
            self.shard.command(self.peer_id, command, self.now);
        }
    }

    fn peer_step(&mut self, bytes: &mut Bytes<'_>) -> Check {
        let command = self.peer.step(bytes, &mut self.history, self.now)?;
        self.tell(command);
        Ok(())
    }

    /// Advances time, and reports expired deadlines to the shard.
    fn advance(&mut self, bytes: &mut Bytes<'_>) -> Check {
        let ms = bytes.of(&[1, 100, 100, 400, 400, 1000, 5000, 30_000]);
        self.now = Time(self.now.0 + ms * 1000);
        for slot in 0..CLIENTS_MAX {
            let Some(client) = &self.clients[slot] else { continue };
            let (id, unread) = (client.id, !client.outgoing.is_empty());
            if self.shard.needs(id).deadline.is_none_or(|at| at > self.now) {
                continue;
            }
            if self.shard.timeout(id, unread, self.now) {
                self.close(slot);
            } else if self.shard.needs(id).deadline.is_some_and(|at| at <= self.now) {
                return Err(format!("{id:?} has a deadline in the past"));
            }
        }
        if self.shard.next_tick().is_some_and(|at| at <= self.now) {
            self.shard.tick(self.now);
            if self.shard.next_tick().is_some_and(|at| at <= self.now) {
                return Err("the shard has a deadline in the past".to_owned());
            }
        }
        Ok(())
    }

    /// Processes all consequences of the last step, then checks the invariants.
    fn settle(&mut self) -> Check {
        loop {
            self.shard.turn_started(self.now);
            let mut moved = false;
            for slot in 0..CLIENTS_MAX {
                moved |= self.deliver_input(slot);
            }
            self.shard.commit_publishes(self.has_lease, self.now);
            while let Some(id) = self.shard.poll_touched() {
                self.update_connection(id);
            }
            while let Some((to, command)) = self.shard.poll_command() {
                moved = true;
                if to == self.peer_id {
                    self.peer.receive(command, &mut self.history)?;
                } else if !matches!(command, Command::Probed { id: 1 }) {
                    return Err(format!("{command:?} to {to:?}"));
                }
            }
            if !moved && !self.shard.has_backlog() {
                break;
            }
        }
        self.shard.check();
        for client in self.clients.iter().flatten() {
            let id = client.id;
            if self.shard.wants_to_send(id) && !self.queued.contains(&id.slot) {
                return Err(format!("{id:?} has output, but was not reported"));
            }
            let (noted, next) = (self.noted.get(&id.slot).copied().flatten(), self.shard.needs(id).deadline);
            if next.is_some_and(|next| noted.is_none_or(|noted| next < noted)) {
                return Err(format!("{id:?} has deadline {next:?}, but reported {noted:?}"));
            }
        }
        Ok(())
    }

    fn update_connection(&mut self, id: ConnectionId) {
        let slot = id.slot as usize;
        if self.clients[slot].as_ref().is_none_or(|client| client.id != id) {
            return;
        }
        if self.shard.wants_to_send(id) {
            self.queued.insert(id.slot);
        }
        self.noted.insert(id.slot, self.shard.needs(id).deadline);
        let tail = self.clients[slot].as_ref().is_some_and(|client| !client.tail.is_empty());
        if self.shard.finished(id) && !tail {
            self.close(slot);
        }
    }

    /// Passes the client's bytes to the shard. True if it accepted any.
    fn deliver_input(&mut self, slot: usize) -> bool {
        let Some(client) = &mut self.clients[slot] else { return false };
        let id = client.id;
        let ignores_input = client.ended || self.shard.closing(id).is_some();
        if ignores_input || self.shard.stalled(id).is_some() {
            return false;
        }
        let mut used = 0;
        if !client.outgoing.is_empty() {
            used = self.shard.received(id, &client.outgoing, self.now).used;
            client.accepted(used, &mut self.history, self.now);
        }
        let stuck = self.shard.stalled(id).is_some() || self.shard.closing(id).is_some();
        if client.ending && !stuck {
            client.ended = true;
            self.shard.peer_ended(id, self.now);
        }
        used > 0
    }

    /// Ends all faults, runs until the shard is idle, and checks that clients got everything.
    fn finish(mut self) -> Result<Counts, String> {
        let mut rounds = 0;
        self.has_lease = true;
        loop {
            let mut moved = false;
            self.set_room(16);
            self.settle()?;
            while !self.peer.is_idle(&self.history) {
                self.peer_step(&mut Bytes::new(&[]))?;
                self.settle()?;
                moved = true;
            }
            for slot in 0..CLIENTS_MAX {
                let Some(client) = &mut self.clients[slot] else { continue };
                moved |= client.catch_up() || !client.tail.is_empty();
                moved |= self.queued.contains(&(slot as u32));
                self.send(&[slot], &mut Bytes::new(&[]), true)?;
            }
            self.settle()?;
            // It has more for the other shard than the ring can take.
            moved |= self.shard.wants_ring(self.peer_id);
            if !moved {
                break;
            }
            rounds += 1;
            if rounds > ROUNDS_MAX {
                return Err("the shard never becomes idle".to_owned());
            }
        }
        self.check_end()
    }

    fn check_end(mut self) -> Result<Counts, String> {
        for client in self.clients.iter().flatten() {
            let id = client.id;
            if client.received.bye || client.ended {
                continue;
            }
            if client.received.must_close || self.shard.closing(id).is_some() {
                return Err(format!("{id:?} got no BYE"));
            }
            if let Some(stall) = self.shard.stalled(id) {
                return Err(format!("{id:?} is still stalled: {stall:?}"));
            }
            if client.is_valid() {
                client.received.check_complete(&self.history).map_err(|error| format!("{id:?}: {error}"))?;
                client.received.check_redirect(self.isolated).map_err(|error| format!("{id:?}: {error}"))?;
            }
        }
        if !self.shard.stopping() {
            self.peer.check_complete(&self.history)?;
        }
        let delivered = self.clients.iter().flatten().map(|client| client.received.delivered).sum::<u64>();
        let mut stats = Stats::default();
        for stat in Stat::ALL {
            stats.add(*stat, self.shard.refresh_stats().load(*stat));
        }
        let evictions = [Stat::EvictedByBudget, Stat::EvictedByAge, Stat::TopicsEvicted];
        if self.peer.has_losses && evictions.iter().all(|stat| stats.load(*stat) == 0) {
            return Err("P3: a topic log lost messages, but none was evicted".to_owned());
        }
        Ok(Counts { delivered: self.delivered + delivered, stats })
    }
}
