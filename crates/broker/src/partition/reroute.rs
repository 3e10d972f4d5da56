//! [`Rerouting`]: takes the publishes that have no result at a switch of the classes to the partitions that
//! have their topics now, in the order of their producers.
//!
//! A parent and its children usually have different home shards, and each shard switches at another moment.
//! A client's next publish could therefore reach the child while an earlier one still waits in the parent, or
//! is in the ring to it. The child would then refuse the earlier one, because its sequence number has passed.
//!
//! So each shard holds the publishes for parents and children until the node has passed a [`Barrier`]:
//!
//! ```text
//!  switch        takes the publishes out of its parents, and sends each shard a marker
//!    │
//!  all markers   has all publishes that were routed to it by earlier classes. It divides them by their new
//!    │           home shards, and sends each shard one batch, even an empty one.
//!  all batches   has all earlier publishes for its partitions, and lets them enter before the later ones
//! ```
//!
//! Each held publish names the partition that it was routed to as its source. A child has a higher class id
//! than its parent, so sorting by the source restores the order. That also holds if the next switch comes
//! before the barrier is passed, in which case the barrier simply begins again. A set that begins empty takes
//! publishes from unrelated sources, which [`merge`] puts in order.
//!
//! Publishes are only rerouted on the node of their client. A leader drops those that other nodes have
//! forwarded to a parent, because those nodes send them again after their own switch.

mod barrier;
mod merge;
mod predecessors;

use super::publish_queue::Entering;
use super::state::Publish;
use super::{Origin, Partitions, PartitionsState, Reply};
use crate::commands::command::{Attempt, PublishRefusal, PublishResult, ShardCommand};
use crate::commands::switch::{Rerouted, ReroutedPublish, ReroutedResults, Ticket};
use crate::turn::wake::Wake;
use crate::turn::{Turn, work};
use barrier::Barrier;
use multibeam_model::class::{ClassSet, PartitionId};
use multibeam_model::{ShardId, Time};
use multibeam_wire::ErrorCode;
use predecessors::{Chains, Refusals};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tracing::debug;

/// A publish is held for at most this long while the publishes without a result exceed their memory. Passing
/// the barrier takes a few turns, unless a shard is stuck.
const HOLD_WHILE_SHORT_MAX: Duration = Duration::from_secs(1);

/// See the module's documentation. Each publish here has its source as its [`Entering::partition`].
#[derive(Debug)]
pub(super) struct Rerouting {
    barrier: Barrier,
    /// The publishes that wait for the barrier. Those with the same source are in order.
    held: VecDeque<Entering>,
    /// The batches that wait for a slot in the ring to their shard.
    unsent: BTreeMap<ShardId, Vec<Entering>>,
    /// The size of the publishes in both, and of the cheap ones among them.
    bytes: usize,
    cheap_bytes: usize,
    /// The source and the origin of each publish that this shard has passed on, by the number of its ticket.
    tickets: BTreeMap<u64, (PartitionId, Origin)>,
    last_ticket: u64,
    /// Results that wait for a slot in the ring to the shard of their tickets.
    results: BTreeMap<ShardId, ReroutedResults>,
    /// Replies for clients of this shard. They are taken in each turn.
    replies: Vec<Reply>,
    pub(super) refusals: Refusals,
}

impl Rerouting {
    pub(super) fn new(turn: &Turn) -> Self {
        Self {
            barrier: Barrier::new(turn.setup.other_shards(), turn.config.classes.version()),
            held: VecDeque::new(),
            unsent: BTreeMap::new(),
            bytes: 0,
            cheap_bytes: 0,
            tickets: BTreeMap::new(),
            last_ticket: 0,
            results: BTreeMap::new(),
            replies: Vec::new(),
            refusals: Refusals::new(turn.setup.seed),
        }
    }

    /// Whether the publishes of this node for a partition have to wait for the barrier. A parent that stays
    /// waits too, because its publishes may name predecessors that have moved.
    #[inline]
    pub(super) fn holds(&self, partition: PartitionId, classes: &ClassSet) -> bool {
        self.barrier.closed_since().is_some_and(|version| {
            let mut switches = classes.switches_since(version);
            switches.any(|switch| switch.takes_from(partition) || switch.added.contains(&partition.class))
        })
    }

    #[cold]
    pub(super) fn hold(&mut self, entering: Entering) {
        let bytes = entering.publish.entry.bytes();
        self.bytes += bytes;
        self.cheap_bytes += if entering.is_expensive { 0 } else { bytes };
        self.held.push_back(entering);
    }

    /// The partition to which a shard that has not switched has routed a topic. `None` if that shard has the
    /// present classes, or if its partition has lost no topic since.
    #[inline]
    pub(super) fn source_of(&self, topic: &str, from: ShardId, classes: &ClassSet) -> Option<PartitionId> {
        let version = self.barrier.earlier_version_of(from)?;
        let source = classes.switches_since(version).next()?.before.partition_of(topic);
        classes.has_lost_topics_since(source, version).then_some(source)
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The size of the publishes here that no window of a user bounds.
    pub(super) const fn cheap_bytes(&self) -> usize {
        self.cheap_bytes
    }

    /// Whether publishes wait for other shards, or for the results that those have to send.
    pub(super) fn awaits_shards(&self) -> bool {
        !self.held.is_empty() || !self.tickets.is_empty()
    }

    /// Everything else waits for a command or for a slot in a ring, which both cause a turn.
    pub(super) fn wake(&self) -> Wake {
        Wake::at(self.held.front().map(|first| first.publish.overdue_at))
    }

    pub(super) fn invariants(&self) {
        let publishes = || self.held.iter().chain(self.unsent.values().flatten());
        let bytes = |entering: &Entering| entering.publish.entry.bytes();
        assert_eq!(publishes().map(bytes).sum::<usize>(), self.bytes);
        let cheap = publishes().filter(|entering| !entering.is_expensive);
        assert_eq!(cheap.map(bytes).sum::<usize>(), self.cheap_bytes);
        assert!(self.held.is_empty() || self.barrier.closed_since().is_some(), "a publish is held for good");
    }

    /// Stops counting a publish that leaves [`Rerouting::held`] or [`Rerouting::unsent`] for good.
    fn uncount(&mut self, entering: &Entering) {
        let bytes = entering.publish.entry.bytes();
        self.bytes -= bytes;
        self.cheap_bytes -= if entering.is_expensive { 0 } else { bytes };
    }

    /// Takes the held publishes, with those that were routed by earlier classes first.
    fn take_in_order(&mut self) -> Vec<Entering> {
        let mut held = Vec::from(std::mem::take(&mut self.held));
        // The sort is stable, which keeps the order within each source.
        held.sort_by_key(|entering| entering.partition.class);
        held
    }

    /// Turns a publish into the form in which it leaves this shard, whose id is `own`.
    fn pass_on(&mut self, entering: Entering, own: ShardId) -> ReroutedPublish {
        self.uncount(&entering);
        let Entering { partition: source, publish, is_expensive } = entering;
        // A publish that moves for the second time keeps its ticket, so that its result takes the direct way.
        let ticket = if let Origin::Rerouted(ticket) = publish.origin {
            ticket
        } else {
            self.last_ticket += 1;
            self.tickets.insert(self.last_ticket, (source, publish.origin));
            Ticket { shard: own, number: self.last_ticket }
        };
        let Publish { entry, attempt, accepted_at, .. } = publish;
        ReroutedPublish { source, ticket, entry, attempt, accepted_at, is_expensive }
    }
}

impl PartitionsState {
    /// Another shard has switched to this version of the classes.
    pub fn handle_marker(&mut self, from: ShardId, version: u32) {
        self.rerouting.barrier.handle_marker(from, version);
    }

    /// Holds the publishes that another shard has rerouted to this one.
    pub fn handle_rerouted(&mut self, from: ShardId, batch: Rerouted, now: Time) {
        self.rerouting.barrier.handle_batch(from, batch.version);
        for ReroutedPublish { source, ticket, entry, attempt, accepted_at, is_expensive } in batch.publishes {
            let publish = Publish::new(entry, attempt, Origin::Rerouted(ticket), accepted_at, now);
            self.rerouting.hold(Entering { partition: source, publish, is_expensive });
        }
    }
}

impl Partitions<'_> {
    /// Takes the publishes out of the partitions that the shard's new classes have taken topics from. It has
    /// to be called before partitions are removed, or their publishes would never get a result.
    pub fn withdraw_moved_publishes(&mut self) {
        let version_before = self.state.rerouting.barrier.version();
        if self.turn.config.classes.version() > version_before {
            self.begin_barrier(version_before);
        }
        // The first classes of the cluster replace those of the node's file without a switch.
        for id in self.state.ids() {
            self.refuse_misrouted(id);
        }
    }

    /// Closes the barrier, and holds the publishes of all partitions that have lost topics since a version.
    fn begin_barrier(&mut self, version_before: u32) {
        let classes = &self.turn.config.classes;
        let is_source = |id: PartitionId| classes.has_lost_topics_since(id, version_before);
        let PartitionsState { table, publish_queue, publish_bytes, rerouting, .. } = &mut *self.state;
        rerouting.barrier.close(classes.version());
        // The batches of the last switch have to be divided again.
        rerouting.held.extend(std::mem::take(&mut rerouting.unsent).into_values().flatten());
        for (id, partition) in table.iter_mut().filter(|(id, _)| is_source(*id)) {
            for mut publish in partition.take_publishes(id) {
                *publish_bytes -= publish.entry.bytes();
                if let Some(charge) = publish.charge.take() {
                    publish_queue.release(charge, &publish.entry);
                }
                if !matches!(publish.origin, Origin::Peer { .. }) {
                    // It has had its turn in the publish queue.
                    rerouting.hold(Entering { partition: id, publish, is_expensive: false });
                }
            }
        }
        // These have arrived after the publishes of their users that were in the partitions.
        publish_queue.remove(is_source).into_iter().for_each(|entering| rerouting.hold(entering));
        debug!(
            shard = self.turn.setup.id.0,
            version = classes.version(),
            held = rerouting.held.len(),
            "holding publishes until all shards have switched"
        );
    }

    /// Refuses the publishes of a partition whose topics belong to another one. The outcome is unknown for a
    /// publish that was already appended or forwarded, or is a retry.
    fn refuse_misrouted(&mut self, id: PartitionId) {
        let classes = &self.turn.config.classes;
        let partition = self.state.partition_mut(id);
        for publish in partition.remove_publishes(|topic| classes.partition_of(topic) != id) {
            let refusal = PublishRefusal { code: ErrorCode::Offline, outcome: publish.outcome() };
            let reply = self.finish(id, publish.into(), Err(refusal));
            self.state.rerouting.replies.extend(reply);
        }
    }

    /// Takes the steps through the barrier that have become possible. Called in each turn after the commands.
    /// Returns the replies for clients of this shard.
    #[inline]
    pub fn reroute(&mut self, now: Time) -> Vec<Reply> {
        if self.state.rerouting.barrier.closed_since().is_some() {
            if self.state.rerouting.barrier.poll_all_markers() {
                self.divide_held(now);
            }
            if self.state.rerouting.barrier.poll_passed() {
                self.release_held(now);
            }
            self.refuse_overdue_held(now);
        }
        std::mem::take(&mut self.state.rerouting.replies)
    }

    /// Gives each held publish its predecessor in its new partition, and puts it into the batch for the home
    /// shard of that, unless it is this one.
    #[cold]
    fn divide_held(&mut self, now: Time) {
        self.state.rerouting.unsent = self.turn.setup.other_shards().map(|to| (to, Vec::new())).collect();
        let mut chains = Chains::default();
        for mut entering in self.state.rerouting.take_in_order() {
            self.turn.work += work::MESSAGE;
            let classes = &self.turn.config.classes;
            let rerouting = &mut self.state.rerouting;
            let source = entering.partition;
            let Publish { entry, attempt, .. } = &mut entering.publish;
            let target = classes.partition_of(&entry.topic);
            // A set that begins empty has no sequence numbers of the source, and could not recognise a retry.
            if attempt.is_resent_by_node && merge::is_merged(source, target, classes) {
                let since = rerouting.barrier.closed_since().expect("the barrier is closed");
                if merge::may_be_stored(*attempt, source, classes, since) {
                    self.refuse_held(entering, ErrorCode::Offline);
                    continue;
                }
                *attempt = Attempt { predecessor: attempt.predecessor, ..Attempt::default() };
            }
            // The parent would have refused it too. The child can't, because it does not learn of the other.
            let is_after_failure = attempt.predecessor.is_some_and(|predecessor| {
                !chains.contains(predecessor) && rerouting.refusals.may_include(predecessor, now)
            });
            if is_after_failure {
                self.refuse_held(entering, ErrorCode::PredecessorFailed);
                continue;
            }
            attempt.predecessor = chains.push(entry, attempt.predecessor, target);
            match rerouting.unsent.get_mut(&target.home(self.turn.setup.shards)) {
                Some(batch) => batch.push(entering),
                None => rerouting.held.push_back(entering),
            }
        }
    }

    /// Lets the held publishes enter their partitions.
    #[cold]
    fn release_held(&mut self, now: Time) {
        let held = self.state.rerouting.take_in_order();
        debug!(shard = self.turn.setup.id.0, held = held.len(), "all shards have switched");
        let classes = &self.turn.config.classes;
        let (merged, others): (Vec<_>, Vec<_>) = held.into_iter().partition(|entering| {
            merge::is_merged(entering.partition, classes.partition_of(&entering.publish.entry.topic), classes)
        });
        // The other publishes for the same partitions were routed to their set, and so are later.
        for entering in merge::in_order(merged).into_iter().chain(others) {
            self.turn.work += work::MESSAGE;
            self.state.rerouting.uncount(&entering);
            let Entering { mut publish, is_expensive, .. } = entering;
            // The pause of the parent must not shorten the wait for the leader of the child.
            publish.received_at = now;
            let target = self.turn.config.classes.partition_of(&publish.entry.topic);
            let entry = Arc::clone(&publish.entry);
            let with_entry = |entry| {
                publish.entry = entry;
                publish
            };
            self.admit(target, entry, with_entry, is_expensive, now);
        }
    }

    /// Refuses the publishes that can't wait any longer for a shard that is stuck or has stopped.
    fn refuse_overdue_held(&mut self, now: Time) {
        loop {
            let is_short = self.state.must_shed_publishes(self.turn);
            let is_overdue = |Entering { publish, .. }: &mut Entering| {
                publish.is_overdue(now)
                    || (is_short && now.since(publish.received_at) >= HOLD_WHILE_SHORT_MAX)
            };
            let Some(entering) = self.state.rerouting.held.pop_front_if(is_overdue) else { return };
            self.refuse_held(entering, ErrorCode::Offline);
        }
    }

    fn refuse_held(&mut self, entering: Entering, code: ErrorCode) {
        self.state.rerouting.uncount(&entering);
        let reply = self.refuse_outside(entering, code);
        self.state.rerouting.replies.extend(reply);
    }

    /// Sends the markers, batches and results for all shards, as far as the rings have free slots. Called at
    /// the end of each turn.
    #[inline]
    pub(super) fn send_rerouted(&mut self) {
        let Rerouting { unsent, results, .. } = &self.state.rerouting;
        if self.outbox.has_unsent_markers() || !unsent.is_empty() || !results.is_empty() {
            self.turn.setup.other_shards().for_each(|to| self.send_rerouted_to(to));
        }
    }

    /// Sends the marker, batch and results for one thread. It has to be called before a ring that was full
    /// is used for anything else, because other traffic could otherwise keep the barrier closed.
    pub fn send_rerouted_to(&mut self, to: ShardId) {
        let rerouting = &mut self.state.rerouting;
        if rerouting.unsent.contains_key(&to)
            && self.outbox.quotas_mut().take_first(to)
            && let Some(batch) = rerouting.unsent.remove(&to)
        {
            let own = self.turn.setup.id;
            let publishes = batch.into_iter().map(|entering| rerouting.pass_on(entering, own)).collect();
            let batch = Rerouted { version: rerouting.barrier.version(), publishes };
            self.outbox.send_to_shard(to, ShardCommand::Rerouted(batch));
        }
        if rerouting.results.contains_key(&to)
            && self.outbox.quotas_mut().take_first(to)
            && let Some(results) = rerouting.results.remove(&to)
        {
            self.outbox.send_to_shard(to, ShardCommand::ReroutedResults(results));
        }
        self.outbox.send_marker(to);
    }

    /// Passes the result of a rerouted publish to its origin, by way of the shard of its ticket. Returns the
    /// reply if a client of this shard is waiting for it.
    #[cold]
    pub(super) fn redeem(&mut self, ticket: Ticket, result: PublishResult) -> Option<Reply> {
        let rerouting = &mut self.state.rerouting;
        if ticket.shard != self.turn.setup.id {
            rerouting.results.entry(ticket.shard).or_default().0.push((ticket.number, result));
            return None;
        }
        let (source, origin) = rerouting.tickets.remove(&ticket.number).expect("a ticket has one result");
        self.route_result(source, origin, result)
    }

    /// Takes the results of publishes that this shard has passed on. The replies for its own clients are
    /// returned by [`Partitions::reroute`].
    pub fn handle_rerouted_results(&mut self, results: ReroutedResults) {
        for (number, result) in results.0 {
            self.turn.work += work::FRAME;
            let reply = self.redeem(Ticket { shard: self.turn.setup.id, number }, result);
            self.state.rerouting.replies.extend(reply);
        }
    }
}
