//! World of a script: a node, its clients and time, controlled by the script's bytes.

use super::bytes::Bytes;
use super::client::{Client, Kind, TOPICS};
use super::history::History;
use super::node::{Node, Setup};
use super::{Outcome, SCRIPT_BYTES_MAX};
use crate::chooser::Chooser;
use crate::invariants::check_sleep;
use crate::sockets::Caps;
use crate::{classes_keeping, shard_config};
use multibeam_broker::config::ShardConfig;
use multibeam_model::{ConnectionId, Time};
use multibeam_node::config::LoopLimits;
use multibeam_node::shard::event_loop::Next;
use multibeam_wire::Start;
use std::cell::RefCell;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;
use std::time::Duration;

/// Limit for the clients of a script.
const CLIENTS_MAX: usize = 6;
/// Address of most clients. If the node trusts it, they send a PROXY header first.
const LOAD_BALANCER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));
/// Header of the PROXY protocol for a client at 192.0.2.7.
const PROXY_HEADER: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0C\xC0\0\x02\x07\x0A\0\0\x01\xC8\x22\x1C\xE8";
/// Turns after the end of the script before a loop that never sleeps is reported.
const TURNS_MAX: usize = 200_000;

pub(super) struct World {
    script: Rc<RefCell<Bytes>>,
    now: Time,
    node: Node,
    /// How often the script changed the lease.
    lease_steps: usize,
    /// Clients reconnect often.
    churn: bool,
    /// A thread that rarely runs, so that requests to it take long.
    slow_thread: Option<usize>,
    clients: Vec<Client>,
    history: History,
    /// When each shard last held as many connections as it may. A full shard does not wait until a client has
    /// read BYE.
    full_at: Vec<Time>,
    outcome: Outcome,
    turns: usize,
}

impl World {
    pub(super) fn new(script: &[u8]) -> Self {
        let script = Rc::new(RefCell::new(Bytes::new(script)));
        let pick = |n: usize| script.borrow_mut().pick(n);
        // 0 chooses the large setting, so that short scripts rarely reach a limit.
        let shards = [2, 1, 3, 2][pick(4)];
        let caps = Caps {
            rx_bytes: [4096, 1, 7, 64][pick(4)],
            tx_bytes: [4096, 1, 7, 64][pick(4)],
            backlog: 8,
            descriptors: [64, 2, 3][pick(3)],
        };
        let config = ShardConfig {
            access: multibeam_broker::config::Access::default(),
            heartbeat_interval: [Duration::from_secs(100_000), Duration::from_secs(5)][pick(2)],
            ack_timeout: Duration::from_secs(100_000),
            hello_timeout: Duration::from_secs(100_000),
            publish_deadline: Duration::from_secs(50_000),
            goaway_spread: Duration::from_secs(1),
            publish_window_bytes: [64 * 1024, 16, 64][pick(3)],
            requests_in_flight_max: [256, 1, 2][pick(3)],
            topics_bytes_max: [1024, 2][pick(2)] * multibeam_shard::footprint().idle_topic,
            classes: classes_keeping([64, 1, 2][pick(3)]),
            messages_bytes_max: [1 << 20, 40_000][pick(2)],
            dedup_bytes_max: 20_000,
            scan_step: [4096, 1][pick(2)],
            connection_work_max: [10_000, 1, 40][pick(3)],
            turn_work_max: [100_000, 1, 100][pick(3)],
            ring_replies: [64, 1, 2][pick(3)],
            command_batch: [16, 1][pick(2)],
            small_fan_out_max: 1,
            subscriptions_max: 16,
            history_entries: 16,
            ..shard_config()
        };
        let limits = LoopLimits {
            read_budget: [65_536, 2, 40][pick(3)],
            read_chunk: [65_536, 2, 20][pick(3)],
            accept_budget: [64, 1][pick(2)],
            trusted_proxies: if pick(2) == 0 { Vec::new() } else { vec![LOAD_BALANCER.into()] },
            send_budget: [256, 1, 2][pick(3)],
            send_bytes: [65_536, 1, 40][pick(3)],
            stage_bytes: [1 << 20, 1][pick(2)],
            command_budget: [1024, 1][pick(2)],
            connections_max: [64, 2][pick(2)],
            ..LoopLimits::default()
        };
        let slow_thread = [None, Some(0), Some(1), Some(2)][pick(4)];
        let churn = pick(4) == 3;
        let quotas = ([64, 1, 2][pick(3)], config.ring_replies);
        let setup = Setup { shards, config, limits, caps, quotas };
        Self {
            node: Node::start(setup, Rc::clone(&script) as Rc<RefCell<dyn Chooser>>),
            script,
            now: Time(1_000_000),
            lease_steps: 0,
            churn,
            slow_thread,
            clients: Vec::new(),
            history: History::default(),
            full_at: vec![Time(0); shards],
            outcome: Outcome::default(),
            turns: 0,
        }
    }

    fn pick(&self, n: usize) -> usize {
        self.script.borrow_mut().pick(n)
    }

    pub(super) fn run(mut self) -> Result<Outcome, String> {
        for _ in 0..SCRIPT_BYTES_MAX {
            if self.script.borrow().is_at_end() {
                break;
            }
            self.step()?;
        }
        self.finish()?;
        self.read_all_topics()?;
        self.stop()?;
        self.node.collect(&mut self.outcome);
        self.outcome.delivered = self.clients.iter().map(|client| client.delivered).sum();
        Ok(self.outcome)
    }

    fn step(&mut self) -> Result<(), String> {
        let threads = self.node.threads.len();
        match self.pick(16) {
            0..=2 => self.run_all()?,
            3 | 4 => {
                let mut at = self.pick(threads);
                if Some(at) == self.slow_thread && self.pick(16) != 0 {
                    at = (at + 1) % threads;
                }
                if self.node.is_runnable(at, self.now) {
                    self.turn(at)?;
                }
            }
            // A turn without a reason is allowed.
            5 => self.turn(self.pick(threads))?,
            6 => self.connect(),
            7..=9 => self.client_step()?,
            10 | 11 => {
                let max = self.pick(64) + 1;
                self.exchange(max)?;
            }
            12 => self.advance(Duration::from_millis([1, 20, 150, 1100][self.pick(4)])),
            13 => self.node.resume_preempted(),
            14 => self.node.probe(self.pick(threads)),
            _ => match self.pick(8) {
                7 => self.restart(),
                4..=6 => self.lease_step(),
                _ => {}
            },
        }
        Ok(())
    }

    /// Changes lease and isolation of the node.
    fn lease_step(&mut self) {
        self.lease_steps += 1;
        let isolated = self.pick(4);
        if isolated >= 2 {
            self.node.isolate(isolated == 2);
        }
        match self.pick(4) {
            0 => self.node.lease.set(Time(u64::MAX)),
            1 => self.node.lease.set(self.now + Duration::from_millis([1, 20, 150, 1100][self.pick(4)])),
            2 => self.node.lease.set(Time(0)),
            // Long enough that the node has only heartbeats to send.
            _ => {
                self.node.lease.set(Time(0));
                self.advance(Duration::from_secs(4));
                for client in &mut self.clients {
                    client.send_heartbeat();
                }
            }
        }
    }

    /// Between the halves of a turn, the thread may be suspended or the lease may end.
    fn between_halves(&mut self) {
        if self.node.lease.until() == Time(u64::MAX) {
            return;
        }
        match self.pick(8) {
            5 | 6 => self.advance(Duration::from_millis([1, 20, 150, 1100][self.pick(4)])),
            7 => self.node.lease.set(Time(0)),
            _ => {}
        }
    }

    /// Runs all clients and threads for a few rounds, except for the slow thread.
    fn run_all(&mut self) -> Result<(), String> {
        for _ in 0..4 {
            self.exchange(256)?;
            for at in 0..self.node.threads.len() {
                if Some(at) != self.slow_thread && self.node.is_runnable(at, self.now) {
                    self.turn(at)?;
                }
            }
        }
        Ok(())
    }

    fn connect(&mut self) {
        let which = self.pick(CLIENTS_MAX);
        if which >= self.clients.len() {
            let kind = match self.pick(8) {
                7 => Kind::Hostile,
                6 => Kind::Erratic,
                _ => Kind::Friendly,
            };
            self.clients.push(Client::new(self.clients.len() as u32 + 1, kind));
        }
        let which = which.min(self.clients.len() - 1);
        self.connect_client(which);
    }

    fn connect_client(&mut self, which: usize) {
        if self.clients[which].connection.is_some() {
            return;
        }
        let at = match self.slow_thread {
            // Connect elsewhere, so that requests to the slow thread cross threads.
            Some(slow) if self.node.threads.len() > 1 => (slow + 1) % self.node.threads.len(),
            Some(_) | None => self.pick(self.node.threads.len()),
        };
        let window = [1024, 1, 4, 0][self.pick(4)];
        let connected = self.node.threads[at].sockets.borrow_mut().connect_from(LOAD_BALANCER);
        let Some(socket) = connected else { return };
        let rotation = self.pick(4);
        self.clients[which].connected(at, socket, window, rotation, self.now);
        if let Some(connection) = &mut self.clients[which].connection
            && !self.node.setup.limits.trusted_proxies.is_empty()
        {
            PROXY_HEADER.iter().rev().for_each(|byte| connection.outgoing.push_front(*byte));
        }
    }

    fn reset(&mut self, which: usize) {
        if let Some(connection) = &self.clients[which].connection {
            self.node.threads[connection.shard].sockets.borrow_mut().reset(connection.socket);
            self.clients[which].disconnected();
        }
    }

    fn client_step(&mut self) -> Result<(), String> {
        if self.clients.is_empty() {
            return Ok(());
        }
        let which = self.pick(self.clients.len());
        if self.clients[which].kind == Kind::Hostile {
            let bytes: Vec<u8> = (0..=self.pick(40)).map(|_| self.script.borrow_mut().next()).collect();
            // Half of them begin like a valid frame.
            let framed = [&b"MB\x01"[..], &bytes].concat();
            self.clients[which].send_raw(if bytes[0].is_multiple_of(2) { &framed } else { &bytes });
            return Ok(());
        }
        let topic = self.pick(TOPICS.len());
        let action = self.pick(16);
        match action.max(if self.churn { action * 2 } else { 0 }).min(15) {
            0..=9 if self.clients[which].kind == Kind::Erratic => {
                self.clients[which].send_erratic(&mut self.script.borrow_mut());
            }
            0..=6 => {
                for _ in 0..=self.pick(4) {
                    let bytes = [12, 40, 200, 12][self.pick(4)];
                    self.clients[which].publish(topic, bytes);
                }
            }
            7..=9 => {
                let start = [Start::New, Start::Last][self.pick(2)];
                self.clients[which].subscribe(topic, start);
            }
            10 | 11 => {
                let window = [1024, 0, 1, 8][self.pick(4)];
                self.clients[which].set_window(window);
            }
            12 => self.clients[which].end(),
            13 => self.reset(which),
            _ => {
                self.reset(which);
                self.connect_client(which);
            }
        }
        self.clients[which].send_due();
        Ok(())
    }

    /// Moves bytes between clients and their sockets, up to `max` per client and direction.
    fn exchange(&mut self, max: usize) -> Result<bool, String> {
        let mut moved = false;
        for client in &mut self.clients {
            client.send_due();
            let Some(connection) = &mut client.connection else { continue };
            let mut sockets = self.node.threads[connection.shard].sockets.borrow_mut();
            let socket = connection.socket;
            let count = max.min(connection.outgoing.len());
            let chunk: Vec<u8> = connection.outgoing.iter().take(count).copied().collect();
            let taken = sockets.push(socket, &chunk);
            connection.outgoing.drain(..taken);
            moved |= taken > 0;
            if connection.ending && connection.outgoing.is_empty() && !connection.ended {
                connection.ended = true;
                sockets.end(socket);
                moved = true;
            }
            let bytes = sockets.pull(socket, max);
            let over = sockets.ended(socket);
            let destroyed = sockets.destroyed(socket);
            let opened = connection.opened;
            let token = sockets.token(socket);
            let registered = token.is_some();
            drop(sockets);
            moved |= !bytes.is_empty();
            let shard = connection.shard;
            client.receive(&bytes, &mut self.history)?;
            for (seq, topic) in client.new_acks.drain(..) {
                let Some(token) = token else { continue };
                let id = ConnectionId { slot: token.slot(), generation: token.generation() };
                let topic = TOPICS[topic];
                if !self.node.is_stored(topic, shard, id, seq) {
                    return Err(format!(
                        "P1: frame {seq} of {id:?} was acknowledged before the home shard of {topic} stored \
                         it"
                    ));
                }
            }
            if over || destroyed {
                if over {
                    client.check_end()?;
                }
                let got_bye = client.connection.as_ref().is_some_and(|connection| connection.bye.is_some());
                let in_time = self.now < opened + self.node.setup.limits.linger;
                if destroyed && registered && !got_bye && in_time && self.full_at[shard] < opened {
                    return Err(format!("P9: client {} was reset without BYE", client.id));
                }
                client.disconnected();
                moved = true;
            }
        }
        Ok(moved)
    }

    fn connections_max(&self) -> usize {
        self.node.setup.limits.clone().within(self.node.setup.caps.descriptors).connections_max
    }

    fn advance(&mut self, time: Duration) {
        self.now = self.now + time;
    }

    /// Kills the node and starts it again with the next generation.
    fn restart(&mut self) {
        self.node.collect(&mut self.outcome);
        self.outcome.restarts += 1;
        for client in &mut self.clients {
            client.disconnected();
        }
        self.node.restart();
    }

    fn turn(&mut self, at: usize) -> Result<(), String> {
        if self.node.threads[at].next == Next::Done {
            return Ok(());
        }
        self.turns += 1;
        let thread = &mut self.node.threads[at];
        thread.shard.turn(self.now);
        self.between_halves();
        let thread = &mut self.node.threads[at];
        thread.next = thread.shard.release(self.now);
        if self.node.threads[at].sockets.borrow().held() >= self.connections_max() {
            self.full_at[at] = self.now;
        }
        if self.node.lease.holds(self.now) {
            for client in &mut self.clients {
                client.leased_turns += 1;
            }
        }
        let thread = &mut self.node.threads[at];
        if let Next::Sleep(until) = thread.next {
            thread.shard.check();
            check_sleep(&mut thread.shard, at, until)
                .map_err(|violation| format!("shard {at}: {violation}"))?;
        }
        Ok(())
    }

    /// Runs everything until it is idle, for at most `time_max`. Time passes only when all threads sleep.
    fn settle(&mut self, time_max: Duration) -> Result<(), String> {
        let give_up = self.now + time_max;
        self.turns = 0;
        loop {
            self.node.resume_preempted();
            let mut moved = self.exchange(usize::MAX)?;
            for at in 0..self.node.threads.len() {
                while self.node.is_runnable(at, self.now) {
                    moved = true;
                    self.turn(at)?;
                    if self.turns > TURNS_MAX {
                        return Err(format!("shard {at} never sleeps"));
                    }
                    if self.node.threads[at].next != Next::Again {
                        break;
                    }
                }
            }
            self.node.take_runtime_commands();
            if moved {
                continue;
            }
            match self.node.wakes_at() {
                Some(wake) if wake <= give_up => self.now = self.now.max(wake),
                Some(_) | None => return Ok(()),
            }
        }
    }

    /// Ends all faults, opens all windows, and checks that clients get everything.
    fn finish(&mut self) -> Result<(), String> {
        self.node.lease.set(Time(u64::MAX));
        for client in &mut self.clients {
            client.set_window(u16::MAX);
        }
        self.settle(Duration::from_secs(4))?;
        for client in self.clients.iter().filter(|client| !self.waits_for_place(client)) {
            client.check_complete(&self.history)?;
            client.check_redirect(|shard| self.node.is_isolated(shard))?;
        }
        Ok(())
    }

    /// Whether the client was not accepted yet, because the shard uses all its sockets. That takes a while if
    /// rejected clients do not close.
    fn waits_for_place(&self, client: &Client) -> bool {
        client.connection.as_ref().is_some_and(|connection| {
            let sockets = self.node.threads[connection.shard].sockets.borrow();
            !sockets.registered(connection.socket) && sockets.held() == sockets.sockets_max()
        })
    }

    /// A new client reads all topics from the beginning of this generation, and publishes to each: its
    /// messages must be delivered.
    fn read_all_topics(&mut self) -> Result<(), String> {
        let connected = self.clients.iter().filter(|client| client.connection.is_some()).count();
        if connected >= self.connections_max()
            || self.node.setup.config.topics_bytes_max
                < TOPICS.len() * multibeam_shard::footprint().idle_topic
        {
            return Ok(());
        }
        let mut reader = Client::new(1000, Kind::Friendly);
        let Some(socket) = self.node.threads[0].sockets.borrow_mut().connect() else { return Ok(()) };
        reader.connected(0, socket, u16::MAX, 0, self.now);
        for topic in 0..TOPICS.len() {
            let start = Start::After(multibeam_wire::Position::new(self.node.generation, 0));
            reader.subscribe(topic, start);
        }
        for topic in 0..TOPICS.len() {
            reader.publish(topic, 12);
        }
        self.clients.push(reader);
        self.settle(Duration::from_secs(4))?;
        for client in self.clients.iter().filter(|client| !self.waits_for_place(client)) {
            client.check_complete(&self.history)?;
        }
        let Some(reader) = self.clients.last() else { return Ok(()) };
        if let Some(connection) = &reader.connection
            && connection.bye.is_none()
            && let Some(missing) = reader.acked.iter().find(|id| !self.history.contains(**id))
        {
            return Err(format!("P10: {missing:?} was acknowledged and not delivered"));
        }
        self.history.check_order()
    }

    /// Stops the node, and checks that it holds no sockets afterwards.
    fn stop(&mut self) -> Result<(), String> {
        // A node without a lease must stop too.
        if !self.lease_steps.is_multiple_of(2) {
            self.node.lease.set(Time(0));
        }
        self.node.stop()?;
        self.settle(self.node.setup.limits.stop_deadline + Duration::from_secs(1))?;
        self.node.check_stopped()
    }
}
