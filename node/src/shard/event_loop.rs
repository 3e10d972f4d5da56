//! Event loop of one shard. It runs unchanged on every kernel.
//!
//! ```text
//!  turn(now)     disarm ─► client scans ─► events ─► commands ─► accept ─► read ─► timers
//!  release(now)  commit publishes ─► send commands ─► stage and send output ─► close
//!                ─► send commands ─► arm ─► Next
//! ```
//!
//! A turn never blocks and never reads a clock; the driver does both between turns. All work has a budget,
//! and a connection whose budget is used up stays queued for the next turn. `enqueue` decides whether a
//! connection has work, `has_work` whether the loop has, and `Shard::wake` whether its shard has. A sleeping
//! loop with pending work always has a registered wake-up source: an edge, the doorbell or a timer.
//!
//! Sockets are edge-triggered: that one has become readable or writable is reported only once, so the loop
//! remembers this edge in the flags of the connection. The doorbell wakes the loop when another thread has
//! sent it a command. The slot of a connection is its index in the table, and is reused after it has closed.

mod accepting;
mod borrowing;
mod closing;
mod connections;
mod deadlines;
mod handshakes;
mod inspect;
mod memory;
mod opening;
mod partial_frames;
mod reading;
mod sending;
mod socket_buffers;
mod tail;
mod timers;
mod transporting;

pub use borrowing::Reserves;
pub use connections::{Footprint, footprint};
pub use inspect::{Asleep, Sleeper};

use crate::config::{CurrentReader, LoopLimits};
use crate::shard::close::CloseReason;
use crate::shard::kernel::{Event, Kernel};
use crate::shard::lease::LeaseCell;
use crate::shard::metrics::ShardMetrics;
use crate::shard::refusal_log::RefusalLog;
use accepting::LimitLog;
use closing::CloseState;
use connections::{Connections, Flags};
use memory::Peaks;
use multibeam_broker::collections::scheduler::Scheduler;
use multibeam_broker::collections::shedding_queue::SheddingQueue;
use multibeam_broker::commands::command::{Command, Redirect, ShardCommand};
use multibeam_broker::stats::Stat;
use multibeam_broker::subscription::Loss;
use multibeam_broker::turn::wake::Wake;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::prefetch::CACHE_LINE_BYTES;
use multibeam_model::{ShardId, Time};
use multibeam_shard::{FrameRange, Needs, Shard, Splice, Staged};
use multibeam_transport::HELD_BYTES_MAX;
use multibeam_wire::HEADER_BYTES;
use multibeam_wire::limits::PAYLOAD_BYTES_MAX;
use partial_frames::PartialFrames;
use sending::Writers;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::sync::Arc;
use timers::Timers;
use transporting::TransportBuffers;

/// A command in a ring, with the word that publishes it.
const SLOT_BYTES: usize = size_of::<Command>() + size_of::<u64>();

/// Cache lines that threads share for each batch: the tail of the ring, the credit of the producer, and the
/// doorbell.
const BATCH_CACHE_LINES: usize = 3;

/// Commands that are taken from the mailbox together, so that the memory which they need is loaded in
/// parallel.
const COMMANDS_AHEAD: usize = 32;

/// Pending handshakes that a turn reads before the connected clients.
const HANDSHAKES_FIRST: usize = 1;

/// A loop that does not sleep publishes its metrics after this many turns.
const STATS_INTERVAL_TURNS: u64 = 64;

/// What the driver does after a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Collect events without waiting, then run the next turn.
    Again,
    /// Wait for an event, the doorbell, or this time.
    Sleep(Option<Time>),
    /// The shard has stopped.
    Done,
}

/// Output staged for one connection in a turn.
#[derive(Clone, Debug)]
struct StagedSend {
    slot: u32,
    /// Range in `staged_bytes`.
    bytes: std::ops::Range<usize>,
    /// Range in `staged_splices`.
    splices: std::ops::Range<usize>,
    /// The length of `bytes`, the splices and `range` together.
    len: usize,
    /// Frames sent directly from a topic log, after `bytes`.
    range: Option<FrameRange>,
    /// Range in `staged_frames`.
    frames: std::ops::Range<usize>,
}

/// The event loop of one shard; see the module documentation.
#[derive(Debug)]
pub struct Loop<K: Kernel> {
    kernel: K,
    shard: Shard,
    limits: LoopLimits,
    settings: Option<CurrentReader>,
    /// The version of the cell that was applied last.
    settings_version: Option<u64>,
    metrics: Arc<ShardMetrics>,
    lease: LeaseCell,
    connections: Connections<K::Sock>,
    timers: Timers,
    /// Taken from the mailbox and not handled yet, with their senders.
    commands: VecDeque<(usize, ShardCommand)>,
    /// Slots queued for reading.
    readers: Scheduler,
    /// Slots queued for reading whose handshake is still pending. They are not in `readers`.
    handshakes: SheddingQueue<u32>,
    writers: Writers,
    /// The listener may have pending connections. Cleared only by `Again`.
    acceptable: bool,
    /// End of the pause after a failed accept.
    accept_at: Option<Time>,
    /// While stopping: when the remaining connections are closed.
    stop_at: Option<Time>,
    /// When a sleeping loop checks for the lease that publishes wait for.
    lease_at: Option<Time>,
    sends: Vec<StagedSend>,
    staged_bytes: Vec<u8>,
    /// The parts of shared bodies that are sent between those bytes.
    staged_splices: Vec<Splice>,
    /// The work of staging in this turn that has not led to output, converted to bytes.
    staging_work_bytes: usize,
    staged_frames: Vec<Staged>,
    events: Vec<Event>,
    /// Slots whose timers have expired.
    due: VecDeque<u32>,
    /// Set while these timers are those that have expired during a suspension, which do not show that a
    /// client is silent.
    resumed_at: Option<Time>,
    last_turn_at: Time,
    partial: PartialFrames,
    /// The buffer for reads. It holds a partial frame, the bytes that its transport has not decoded, and one
    /// further read.
    scratch: Vec<u8>,
    transports: multibeam_transport::Settings,
    buffers: TransportBuffers,
    /// Slots with a transport that were queued for sending, but had nothing to send.
    unsent: Vec<u32>,
    refusals: RefusalLog,
    loss_log: RefusalLog,
    /// `None` unless the shard shares its budgets with others.
    borrowed: Option<borrowing::Borrowed>,
    /// Closed connections, by [`CloseReason::index`].
    closed: Vec<u64>,
    /// Turns since the loop last slept.
    turns_awake: u64,
    threads: usize,
    peaks: Peaks,
    trim_heap: bool,
    connection_limit: LimitLog,
    descriptor_limit: LimitLog,
    /// Whether clients are being redirected, for the log.
    redirect: Redirect,
}

impl<K: Kernel> Loop<K> {
    /// Creates a loop without connections. It publishes its counters to `metrics`, and commits publishes
    /// while `lease` holds.
    ///
    /// # Panics
    /// If a budget is 0, or the kernel has less than two sockets.
    #[must_use]
    pub fn new(
        kernel: K,
        shard: Shard,
        limits: LoopLimits,
        metrics: Arc<ShardMetrics>,
        lease: LeaseCell,
    ) -> Self {
        assert!(limits.read_budget > 0);
        assert!(limits.read_chunk > 0);
        assert!(limits.send_bytes > 0);
        assert!(limits.stage_bytes > 0);
        assert!(limits.accept_budget > 0);
        assert!(limits.send_budget > 0);
        assert!(limits.command_budget > 0);
        let limits = limits.within(sockets_max(&kernel));
        let threads = shard.threads();
        Self {
            kernel,
            shard,
            metrics,
            lease,
            connections: Connections::new(),
            timers: Timers::default(),
            commands: VecDeque::with_capacity(COMMANDS_AHEAD),
            readers: Scheduler::default(),
            writers: Writers::default(),
            acceptable: true,
            accept_at: None,
            stop_at: None,
            lease_at: None,
            sends: Vec::new(),
            staged_bytes: Vec::new(),
            staged_splices: Vec::new(),
            staging_work_bytes: 0,
            staged_frames: Vec::new(),
            events: Vec::new(),
            due: VecDeque::new(),
            resumed_at: None,
            last_turn_at: Time::default(),
            partial: PartialFrames::new(),
            scratch: vec![0; HEADER_BYTES + PAYLOAD_BYTES_MAX + HELD_BYTES_MAX + limits.read_chunk],
            transports: multibeam_transport::Settings::default(),
            buffers: TransportBuffers::default(),
            unsent: Vec::new(),
            handshakes: SheddingQueue::default(),
            refusals: RefusalLog::default(),
            loss_log: RefusalLog::default(),
            borrowed: None,
            closed: vec![0; CloseReason::ALL.len()],
            turns_awake: 0,
            threads,
            peaks: Peaks::default(),
            trim_heap: false,
            connection_limit: LimitLog::default(),
            descriptor_limit: LimitLog::default(),
            redirect: Redirect::None,
            limits,
            settings: None,
            settings_version: None,
        }
    }

    /// Makes the loop follow the settings in a cell. Without one it has no TLS, and allows WebSocket for
    /// local pages only.
    #[must_use]
    pub fn with_settings(mut self, reader: CurrentReader) -> Self {
        self.settings = Some(reader);
        self.apply_settings();
        self
    }

    #[must_use]
    pub const fn settings(&self) -> Option<&CurrentReader> {
        self.settings.as_ref()
    }

    pub fn kernel(&mut self) -> &mut K {
        &mut self.kernel
    }

    /// First half of a turn: handles input.
    pub fn turn(&mut self, now: Time) {
        self.shard.turn_started(now);
        self.check_suspension(now);
        self.shard.set_metadata_current_until(self.lease.metadata_current_until());
        self.shard.stats().add(Stat::Turns, 1);
        self.kernel.disarm();
        // A push into a ring can't fail, so the shard must know in advance how many commands it may create.
        for to in self.others() {
            let capacity = self.kernel.free_capacity(usize::from(to.0));
            self.shard.set_quota(to, capacity);
        }
        // A scan over many clients, as for a revocation or a redirect, may only give output to so many
        // connections in one turn.
        self.shard.advance_client_scans(self.writers.capacity(&self.limits));
        self.take_events();
        self.take_commands(now);
        // This follows the commands, so that a turn that takes `SettingsChanged` also sees the change.
        self.apply_settings();
        self.accept(now);
        self.refresh_touched(now);
        // One handshake goes first, so that new clients get in even while connected ones fill each turn. The
        // others only get what is left of the turn, because they are expensive and need no credentials.
        self.read_handshakes(HANDSHAKES_FIRST, now);
        self.read(now);
        self.read_handshakes(self.handshakes.len(), now);
        self.limit_handshakes(now);
        self.run_timers(now);
        self.log_denials(now);
        self.peaks.record(self.connections.open().max(self.shard.topics()), self.peak_bytes());
    }

    /// Second half of a turn: commits publishes and sends output. The driver reads the clock again for it,
    /// because a commit needs a lease that still holds after all the acknowledgements that it counts were
    /// received.
    pub fn release(&mut self, now: Time) -> Next {
        self.shard.commit_publishes(self.lease.holds(now), now);
        self.refresh_touched(now);
        // Other threads begin their part while this one sends, which can take milliseconds.
        self.send_commands();
        self.stage(now);
        self.send(now);
        self.log_losses(now);
        self.enable_keep_alives();
        self.adjust_borrowing();
        self.refresh_touched(now);
        self.advance_stop(now);
        // Sends and closes have caused further commands, and none may stay behind while the loop sleeps.
        self.send_commands();
        let next = self.next_turn(now);
        self.turns_awake = if next == Next::Again { self.turns_awake + 1 } else { 0 };
        self.publish_stats();
        next
    }

    /// Counts the time that a turn has taken. Only the driver can measure it.
    pub fn add_busy_time(&mut self, time: std::time::Duration) {
        self.shard.stats().add(Stat::BusyMicroseconds, time.as_micros() as u64);
    }

    /// Logs the subscribers that have missed messages, at a limited rate, and the unread messages that are no
    /// longer protected from eviction.
    fn log_losses(&mut self, now: Time) {
        if let Some(unprotected) = self.shard.poll_unprotected() {
            tracing::warn!(
                subscriptions = unprotected.count,
                example = unprotected.topic.as_str(),
                "unread messages of stored sessions or groups may be evicted; delete those that nobody \
                 needs, or store the class on disk"
            );
        }
        while let Some(Loss { client, mqtt_id, topic, reason, messages, .. }) = self.shard.poll_loss() {
            if let Some(omitted) = self.loss_log.count(now) {
                tracing::warn!(
                    client = %client.id,
                    mqtt_id = mqtt_id.as_deref(),
                    subject = client.subject.as_deref(),
                    address = %client.address,
                    topic = topic.as_str(),
                    messages,
                    reason,
                    omitted,
                    "a subscriber has missed messages"
                );
            }
        }
    }

    /// Records the edges of the driver's last wait in the flags of the connections, and queues those that
    /// have work now.
    fn take_events(&mut self) {
        let mut events = std::mem::take(&mut self.events);
        self.kernel.events(&mut events);
        for event in events.drain(..) {
            match event {
                Event::Accept => self.acceptable = true,
                // Each turn reads the mailbox anyway.
                Event::Doorbell => {}
                Event::Socket { token, readable, writable, ended } => match self.connections.find(token) {
                    // The connection was closed after the kernel had reported the event.
                    None => self.shard.stats().add(Stat::StaleEvents, 1),
                    Some(slot) => {
                        if let Some(connection) = self.connections.at_mut(slot) {
                            if readable {
                                connection.flags.insert(Flags::READABLE);
                            }
                            if writable {
                                connection.flags.insert(Flags::WRITABLE);
                            }
                            if ended {
                                connection.flags.insert(Flags::ENDING);
                            }
                        }
                        self.enqueue(slot, self.shard.needs(self.connections.id(slot)));
                    }
                },
            }
        }
        self.events = events;
    }

    /// Handles commands of other threads, until their budget is used up or the turn is full.
    fn take_commands(&mut self, now: Time) {
        let mut popped = false;
        for left in (1..=self.limits.command_budget).rev() {
            if self.shard.is_turn_full() {
                break;
            }
            if self.commands.is_empty() {
                self.commands
                    .extend(std::iter::from_fn(|| self.kernel.receive()).take(left.min(COMMANDS_AHEAD)));
                popped |= !self.commands.is_empty();
                self.shard.prefetch_commands(self.commands.iter().map(|(_, command)| command));
            }
            let Some((from, command)) = self.commands.pop_front() else { break };
            self.log_redirect(&command);
            self.shard.command(ShardId(from as u16), command, now);
        }
        if popped {
            // The senders get their slots back once for all commands, since that writes to shared memory.
            self.kernel.drained();
        }
    }

    /// Applies the settings in the cell, if they have changed.
    fn apply_settings(&mut self) {
        let is_newer = |reader: &&CurrentReader| Some(reader.version()) > self.settings_version;
        let Some(current) = self.settings.as_ref().filter(is_newer).map(CurrentReader::load) else { return };
        tracing::debug!(shard = self.shard.id().0, version = current.version(), "applying settings");
        self.settings_version = Some(current.version());
        self.limits = current.config.limits.clone().within(sockets_max(&self.kernel));
        self.transports = current.transports.clone();
        self.shard.configure(&current.config.shard);
    }

    /// Logs when redirecting clients starts and ends.
    fn log_redirect(&mut self, command: &ShardCommand) {
        let ShardCommand::Redirect(redirect) = *command else { return };
        if std::mem::replace(&mut self.redirect, redirect) != redirect {
            let shard = self.shard.id().0;
            let connections = self.connections.open();
            match redirect {
                Redirect::Isolated => {
                    tracing::warn!(
                        shard,
                        connections,
                        "redirecting clients: the node is isolated from its cluster"
                    );
                }
                Redirect::Closed => {
                    tracing::warn!(
                        shard,
                        connections,
                        "closing client connections: the node is excluded from its cluster"
                    );
                }
                Redirect::Drain { .. } => {
                    tracing::info!(shard, connections, "redirecting clients: the node is stopping");
                }
                Redirect::None => tracing::info!(shard, connections, "no longer redirecting clients"),
            }
        }
    }

    /// Publishes the commands of the shard, whenever the batch for one thread is full and at the end.
    fn send_commands(&mut self) {
        while let Some(first) = self.shard.poll_command() {
            let mut batches: SmallVec<usize, 32> = std::iter::repeat_n(0, self.threads).collect();
            let mut cache_lines = 0;
            let mut next = Some(first);
            while let Some((to, command)) = next {
                let to = usize::from(to.0);
                cache_lines += command.cache_lines();
                self.kernel.push(to, command);
                batches[to] += 1;
                let is_full = batches[to] >= self.shard.config().command_batch;
                next = if is_full { None } else { self.shard.poll_command() };
            }
            self.kernel.flush();
            // The rest only serves the statistics, which estimate the memory traffic between the threads.
            let commands = batches.iter().sum::<usize>();
            let receivers = batches.iter().filter(|commands| **commands > 0).count();
            cache_lines += (commands * SLOT_BYTES).div_ceil(CACHE_LINE_BYTES) + receivers * BATCH_CACHE_LINES;
            let stats = self.shard.stats();
            stats.add(Stat::Commands, commands as u64);
            stats.add(Stat::CommandBatches, receivers as u64);
            stats.add(Stat::CommandCacheLines, cache_lines as u64);
        }
    }

    /// Queues a connection for reading and sending if it has such work. Must be called after each change of
    /// what it checks.
    #[inline]
    fn enqueue(&mut self, slot: u32, needs: Needs) {
        let id = self.connections.id(slot);
        // The shard may name a connection that has been closed since.
        let Some(connection) = self.connections.at_mut(slot) else { return };
        let has_whole_frame = connection.partial().is_some_and(|id| self.partial.is_ready(id));
        let readable = connection.flags.contains(Flags::READABLE) && !connection.flags.contains(Flags::ENDED);
        let output = !connection.tail.is_empty() || needs.wants_to_send;
        if output
            && connection.flags.contains(Flags::WRITABLE)
            && !connection.flags.contains(Flags::WRITE_QUEUED)
        {
            let is_broadcast = needs.wants_to_send && self.shard.has_only_broadcasts(id);
            self.writers.push(slot, &mut connection.flags, is_broadcast);
        }
        // A stalled session takes no input. `poll_touched` reports it when it can go on.
        if (readable || has_whole_frame)
            && !connection.flags.contains(Flags::READ_QUEUED)
            && !needs.is_stalled
        {
            connection.flags.insert(Flags::READ_QUEUED);
            // Behind a load balancer, the address is known after the PROXY header.
            let is_handshaking = connection.flags.contains(Flags::HANDSHAKING)
                && !connection.flags.contains(Flags::PROXY_HEADER);
            if is_handshaking && self.shard.awaits_hello(id) {
                self.queue_handshake(slot);
            } else {
                self.readers.push(slot);
            }
        }
    }

    /// Refreshes the connections whose sessions have changed, as `poll_touched` reports them.
    fn refresh_touched(&mut self, now: Time) {
        while let Some(id) = self.shard.poll_touched() {
            self.refresh(id.slot, now);
        }
    }

    /// Updates queues, deadline and closing state of a connection whose session may have changed.
    fn refresh(&mut self, slot: u32, now: Time) {
        let needs = self.shard.needs(self.connections.id(slot));
        if needs.is_ending && self.advance_close(slot, now) == CloseState::Closed {
            return;
        }
        self.enqueue(slot, needs);
        let Some(connection) = self.connections.at(slot) else { return };
        let linger = connection.closing().map(|closing| closing.deadline);
        if let Some(deadline) = Time::earliest(Time::earliest(needs.deadline, linger), connection.retry_at())
        {
            self.timers.set(slot, deadline);
        }
    }

    /// Decides whether the loop may sleep, and until when. Before a sleep, it frees unused memory and arms
    /// the doorbell.
    fn next_turn(&mut self, now: Time) -> Next {
        if self.stop_at.is_some() && self.connections.open() == 0 {
            assert_eq!(self.partial.reserved(), 0, "partial frames without a connection");
            return Next::Done;
        }
        if self.has_work(now) {
            return Next::Again;
        }
        let shard_timer = match self.shard.wake() {
            Wake::Now => return Next::Again,
            Wake::At(time) => Some(time),
            Wake::Idle => None,
        };
        self.free_unused(now);
        // Arm before the last check: a command that arrives after the check then rings the doorbell.
        let looked_first = mutations::on(Mutation::LookBeforeArm).then(|| self.has_commands_or_capacity());
        self.kernel.arm();
        if looked_first.unwrap_or_else(|| self.has_commands_or_capacity()) {
            return Next::Again;
        }
        // A change of the lease wakes no shard, so publishes that wait for one need a timer.
        self.lease_at = self.shard.awaits_lease().then(|| now + self.limits.lease_retry);
        let own = [self.accept_at, self.stop_at, self.lease_at, self.peaks.next_trim()];
        let shard = [self.timers.next(), shard_timer];
        Next::Sleep(own.into_iter().chain(shard).flatten().min())
    }

    fn has_work(&self, now: Time) -> bool {
        !self.commands.is_empty()
            || !self.readers.is_empty()
            || !self.handshakes.is_empty()
            || !self.writers.is_empty()
            || !self.due.is_empty()
            || (self.acceptable && self.stop_at.is_none() && self.accept_at.is_none_or(|at| at <= now))
    }

    /// Whether commands have arrived, or a ring for which work is waiting has a free slot. If not, both
    /// events will ring the doorbell.
    fn has_commands_or_capacity(&mut self) -> bool {
        for to in self.others() {
            // If the ring is still full, `want_capacity` requests the wake-up.
            if self.shard.wants_ring(to) && self.kernel.want_capacity(usize::from(to.0)) {
                return true;
            }
        }
        !self.kernel.is_empty()
    }

    /// The other threads of this node.
    fn others(&self) -> impl Iterator<Item = ShardId> + use<K> {
        let own = self.shard.id();
        (0..self.threads as u16).map(ShardId).filter(move |to| *to != own)
    }

    /// Publishes the metrics when the loop is about to sleep, and at intervals while it stays awake.
    fn publish_stats(&mut self) {
        if self.turns_awake.is_multiple_of(STATS_INTERVAL_TURNS) {
            let partial = self.partial.reserved() as u64;
            let awake = self.turns_awake;
            let stats = self.shard.refresh_stats();
            stats.set(Stat::PartialFrameBytes, partial);
            stats.set(Stat::ConnectionsMax, self.limits.connections_max as u64);
            stats.set(Stat::TurnsAwakeMax, stats.load(Stat::TurnsAwakeMax).max(awake));
            self.metrics.publish(stats, &self.closed);
        }
    }
}

fn sockets_max(kernel: &impl Kernel) -> usize {
    if mutations::on(Mutation::DescriptorReserveTaken) { usize::MAX } else { kernel.sockets_max() }
}
