//! Migration: lets the subscriptions of connected clients continue in the children of a split (G6, G9).
//!
//! After a switch, a client gets no output until it has been checked, so all its cursors are still valid in
//! the children. Clients are checked when they are touched, and otherwise over several turns.
//!
//! A subscription whose partitions have changed resumes as if its client had reconnected, but on the same
//! connection:
//!
//! ```text
//!  before          after
//!  parent at 40 ─┬─► child at 40      all its cursors wait for the state of their logs,
//!                └─► parent at 40     and then start with one answer
//!  other at 7 ─────► other at 7
//! ```
//!
//! What has changed is found by comparing the cursors with the present classes. So a client that has missed
//! several switches needs only one migration, and checking a client twice does no harm.
//!
//! A switch empties the caches of the filters that may match a moved topic. Each of them remembers where its
//! messages were until the migration is over, so a cursor with unsent messages moves to just before the first
//! of those, and reads pages from there.

use super::parts::{Beginning, Continuation, Part};
use super::start::system_log;
use super::{Dismissal, LeaveCause, Subscriptions};
use crate::clients::cursors::{Reported, StartKind, Sub, SubState, Waiting};
use crate::log::topic_log::SubscriberRef;
use crate::turn::work;
use multibeam_model::ConnectionId;
use multibeam_model::class::{ClassSet, LaneId, PartitionId};
use multibeam_model::ids::EXTRA_SLOT;
use multibeam_model::ids::{ClientSlot, LogSlot, SubIndex};
use multibeam_model::log_name::TopicLogName;
use multibeam_wire::{CloseCode, Position, SubscriptionId};
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};
use tracing::debug;

/// The state of a shard from a change of the classes until all its clients are checked.
#[derive(Debug, Default)]
pub(super) struct Migration {
    /// The clients with a socket in the slots below this one are unchecked, except for those in `checked`.
    unchecked_below: ClientSlot,
    checked: BTreeSet<ClientSlot>,
    /// For each parent, the position up to which the topic logs of this shard had received its messages at
    /// the switch.
    received_to: BTreeMap<PartitionId, Position>,
}

impl Migration {
    fn is_unchecked(&self, slot: ClientSlot) -> bool {
        slot < self.unchecked_below && !self.checked.contains(&slot)
    }
}

/// What a change of the classes means for one subscription.
#[derive(Debug)]
enum Change {
    /// It continues in these logs.
    Continues(Vec<Target>),
    /// It is the system subscription, and no class is delivered on connect any more.
    Ends,
    /// Some of its topics begin anew in a partition in which its cursors mean nothing.
    BeginsAnew,
}

/// A log in which a subscription continues.
#[derive(Debug)]
struct Target {
    name: TopicLogName,
    /// The cursor from which it continues there.
    source: SubIndex,
    /// Set if that cursor is in an ancestor: the seal up to which both partitions agree.
    seal: Option<Position>,
}

/// The outcome of checking a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Checked {
    /// Its subscriptions have the right partitions.
    Unaffected,
    /// It has been migrated or dismissed, and so is going to get output.
    Affected,
}

impl Subscriptions<'_> {
    /// Called when the shard has got classes that place topics differently from those `before`. It has to
    /// come before the parents are removed. All clients count as unchecked from here on.
    pub(crate) fn begin_migration(&mut self, before: &ClassSet) {
        let migration = self.state.migration.get_or_insert_default();
        migration.unchecked_below = self.clients.slots();
        migration.checked.clear();
        for switch in self.turn.config.classes.switches_since(before.version()) {
            for parent in switch.seals.keys() {
                // An earlier entry stays, because some logs of that switch may have lost their source since.
                let received_to = self.feeds.received_to(*parent, self.partitions);
                migration.received_to.entry(*parent).or_insert(received_to);
            }
            self.feeds.note_switch(self.turn.now);
        }
        // The pages that were requested so far may have messages of topics that have moved.
        self.state.catch_ups.close_requests();
    }

    /// Called when no topic log of the former classes is left.
    pub(crate) fn end_migration(&mut self) {
        self.state.migration = None;
        self.logs.forget_evicted();
    }

    /// Checks the clients without a socket, whose owners do not ask before they deliver. Their number is
    /// limited by budgets of their own.
    pub(super) fn check_socketless(&mut self) {
        if self.state.migration.is_some() {
            let internal = self.clients.at(EXTRA_SLOT).map(|(id, _)| id);
            for id in self.clients.socketless_ids().into_iter().chain(internal) {
                self.check(id);
            }
        }
    }

    /// Checks the next client. Returns `None` if all are checked.
    pub(crate) fn check_next(&mut self) -> Option<Checked> {
        let migration = self.state.migration.as_mut()?;
        let id = self.clients.last_below(migration.unchecked_below);
        migration.unchecked_below = id.map_or(0, |id| id.slot);
        let id = id?;
        Some(if migration.checked.remove(&id.slot) { Checked::Unaffected } else { self.check(id) })
    }

    /// Checks a client with a socket, unless that is done already.
    #[inline]
    pub fn check_if_due(&mut self, id: ConnectionId) {
        if let Some(migration) = self.state.migration.as_mut().filter(|it| it.is_unchecked(id.slot)) {
            migration.checked.insert(id.slot);
            self.check(id);
        }
    }

    /// Whether a client with a socket must get no output before it is checked. If so, it is touched, which
    /// leads to that check. This changes no topic log, so it may be called between staging output and marking
    /// it as sent.
    #[inline]
    pub fn must_wait_for_check(&mut self, id: ConnectionId) -> bool {
        self.state.migration.as_ref().is_some_and(|it| it.is_unchecked(id.slot)) && self.touch_if_affected(id)
    }

    /// Returns whether an unchecked client is affected. Otherwise it counts as checked from now on.
    #[cold]
    fn touch_if_affected(&mut self, id: ConnectionId) -> bool {
        if self.changes(id).is_empty() {
            self.state.migration.get_or_insert_default().checked.insert(id.slot);
            return false;
        }
        self.clients.touch(id.slot);
        true
    }

    /// Whether a log belongs to the former classes, so that its subscribers are about to leave it. Such a log
    /// can't tell whether their cursors are valid.
    pub(super) fn has_moved(&self, slot: LogSlot) -> bool {
        self.state.migration.is_some() && !self.logs[slot].name().is_placed(&self.turn.config.classes)
    }

    /// Brings all subscriptions of a client in line with the present classes.
    #[cold]
    fn check(&mut self, id: ConnectionId) -> Checked {
        let changes = self.changes(id);
        if changes.is_empty() {
            return Checked::Unaffected;
        }
        // A page of history is laid out by partition, so the HTTP API begins its call again on a new client.
        let is_of_api = !id.has_socket() && !id.is_internal();
        if is_of_api || changes.iter().any(|(_, change)| matches!(change, Change::BeginsAnew)) {
            self.turn.work += work::FRAME;
            if self.dismiss(id, CloseCode::TopicsMoved) == Dismissal::MustCloseNow {
                self.close(id, CloseCode::TopicsMoved);
            }
            return Checked::Affected;
        }
        for (subscription, change) in changes {
            // A refusal of an earlier subscription may have closed the client.
            if self.clients[id.slot].close_code().is_some() {
                break;
            }
            match change {
                Change::Continues(targets) => self.migrate(id, subscription, targets),
                Change::Ends | Change::BeginsAnew => self.end(id, subscription),
            }
        }
        // The client may get no answer yet, but the change may have unblocked its other subscriptions.
        self.clients.touch(id.slot);
        Checked::Affected
    }

    /// The subscriptions of a client that do not have the logs that they would get now. Members of groups are
    /// left out, because their groups assign their lanes.
    fn changes(&mut self, id: ConnectionId) -> Vec<(SubscriptionId, Change)> {
        let cursors = &self.clients[id.slot].cursors;
        self.turn.work += work::MATCH * u64::from(cursors.end());
        let by_subscription =
            cursors.iter().map(|(index, sub)| (sub.id, self.logs[sub.log].partition, index));
        let mut sorted: SmallVec<_, 4> = by_subscription.collect();
        sorted.sort_unstable();
        let subscriptions = sorted.chunk_by(|one, other| one.0 == other.0);
        subscriptions
            .filter_map(|own| {
                let (subscription, _, first) = own[0];
                if self.clients[id.slot].is_in_group && self.observer.is_member(id.slot, subscription) {
                    return None;
                }
                let cursor_in = |partition| {
                    let at = own.binary_search_by_key(&partition, |(_, partition, _)| *partition).ok()?;
                    Some(own[at].2)
                };
                let change = self.change_of(&cursors[first], own.len(), cursor_in)?;
                Some((subscription, change))
            })
            .collect()
    }

    /// What the present classes mean for a subscription with `count` cursors, of which `first` is one. `None`
    /// if nothing changes.
    fn change_of(
        &self,
        first: &Sub,
        count: usize,
        cursor_in: impl Fn(PartitionId) -> Option<SubIndex>,
    ) -> Option<Change> {
        let classes = &self.turn.config.classes;
        let former = self.logs[first.log].name();
        let mut name = former.clone();
        let partitions: SmallVec<PartitionId, 4> = if first.id == SubscriptionId::SYSTEM {
            let Some(system) = system_log(classes) else { return Some(Change::Ends) };
            name = system;
            [name.partition].into_iter().collect()
        } else if name.filter {
            classes.partitions_of_filter(&name.text).collect()
        } else {
            [classes.partition_of(&name.text)].into_iter().collect()
        };
        if name.text == former.text
            && partitions.len() == count
            && partitions.iter().all(|partition| cursor_in(*partition).is_some())
        {
            return None;
        }
        let target = |partition: PartitionId| {
            let name = TopicLogName { partition, ..name.clone() };
            if let Some(source) = cursor_in(partition) {
                return Some(Target { name, source, seal: None });
            }
            let (source, seal) = classes
                .lineage(partition)
                .find_map(|ancestor| Some((cursor_in(ancestor.partition)?, ancestor.seal)))?;
            Some(Target { name, source, seal: Some(seal) })
        };
        let targets: Option<Vec<Target>> = partitions.into_iter().map(target).collect();
        Some(targets.map_or(Change::BeginsAnew, Change::Continues))
    }

    /// Lets a subscription resume in these logs. No limit of its user applies (G9).
    ///
    /// Its unaffected cursors wait too. Otherwise they could deliver before an answer that is held back here,
    /// or would have to be listed in one that has the children only in part.
    fn migrate(&mut self, id: ConnectionId, subscription: SubscriptionId, targets: Vec<Target>) {
        let client = &mut self.clients[id.slot];
        // An answer is built when it is sent, and must not list the cursors while they wait.
        let unsent = client.requests.recall_subscribed(subscription);
        let unanswered = |(_, sub): (_, &Sub)| sub.waiting().filter(|waiting| !waiting.is_answered)?.request;
        let request = unsent.or_else(|| client.cursors.with_id(subscription).find_map(unanswered));
        let mut leaving: BTreeSet<SubIndex> =
            client.cursors.with_id(subscription).map(|(at, _)| at).collect();
        debug!(
            client = ?id,
            subscription = subscription.0,
            partitions_before = leaving.len(),
            partitions = targets.len(),
            "migrating a subscription after a split"
        );
        // The system subscription is not told that its partition is out of reach.
        let is_hidden = subscription != SubscriptionId::SYSTEM;
        let waiting = |part: &Part| Waiting {
            start: part.start,
            request,
            is_answered: false,
            is_hidden,
            replies_needed: 0,
        };
        let has_answer = request.is_none();
        let parts: Vec<(SubIndex, Part)> = targets
            .into_iter()
            .map(|target| (target.source, self.part_in(id.slot, target, has_answer)))
            .collect();
        let mut joining = Vec::new();
        for (source, part) in parts {
            if self.logs[self.clients[id.slot].cursors[source].log].name() == part.name {
                leaving.remove(&source);
                self.suspend(id, source, waiting(&part), part.beginning);
            } else {
                joining.push(part);
            }
        }
        // The cursors leave first, so that a client with few of them still needs no memory outside its row.
        leaving.into_iter().for_each(|index| self.leave(id, index, LeaveCause::Migrated));
        let mut search_from = 0;
        for part in joining {
            self.clients.ledger.force_charge(id.slot, self.charge_for(&part));
            let waiting = waiting(&part);
            search_from = self.attach(id, search_from, subscription, part, waiting);
        }
        if let Err(code) = self.start(id, subscription) {
            self.report_refusal(id, subscription, request, code);
        }
    }

    /// Where a subscription resumes in a log. `has_answer` says whether its client has got an answer for it.
    fn part_in(&self, client: ClientSlot, target: Target, has_answer: bool) -> Part {
        let Target { name, source, seal } = target;
        let subscriber = SubscriberRef { client, sub: source };
        let sub = &self.clients[client].cursors[source];
        let (start, beginning) = match sub.state {
            SubState::Waiting(waiting) => (waiting.start, self.state.waiting[&(sub.log, subscriber)].clone()),
            SubState::Active { reads_pages, reports, .. } => {
                let reports_replay_end = reports != Reported::Head;
                let replay = if reads_pages { self.state.catch_ups.get(subscriber).replay } else { None };
                let migration = self.state.migration.as_ref();
                let received_to = migration.and_then(|it| it.received_to.get(&self.logs[sub.log].partition));
                let continuation = Continuation { replay, complete_to: self.complete_to(sub, received_to) };
                let continuation = Some(Box::new(continuation));
                (StartKind::After, Beginning { reports_replay_end, continuation, ..Beginning::default() })
            }
        };
        let has_presence = !self.state.unlisted.contains(subscriber);
        let mut part = Part { name, start, cursor: sub.cursor, beginning, has_presence };
        // The cursor of a topic names no partition. If it is past the seal, it comes from the child already.
        if let Some(seal) = seal.filter(|_| part.name.filter) {
            part.limit_to(seal);
            if sub.id != SubscriptionId::SYSTEM {
                part.inherit(has_answer);
            }
        }
        part
    }

    /// As [`Subscriptions::complete_to`], for a lane of a member that the switch is about to end. `None` if
    /// it has not started.
    pub(crate) fn lane_complete_to(
        &self,
        id: ConnectionId,
        subscription: SubscriptionId,
        lane: LaneId,
    ) -> Option<Position> {
        let mut cursors = self.clients[id.slot].cursors.with_id(subscription);
        let (_, sub) = cursors.find(|(_, sub)| !sub.is_waiting() && self.logs[sub.log].lane_id() == lane)?;
        let received_to = self.feeds.received_to(lane.partition, self.partitions);
        Some(self.complete_to(sub, Some(&received_to)))
    }

    /// The position up to which an active cursor had nothing more to get from its log at the switch.
    /// `received_to` is the watermark of its partition at that time.
    ///
    /// The cursor of a quiet subscription is far behind the end of its partition. A child does not know the
    /// names of the topics that were evicted in between, and would report a gap for them.
    fn complete_to(&self, sub: &Sub, received_to: Option<&Position>) -> Position {
        let log = &self.logs[sub.log];
        let is_comparable = |to: &&Position| {
            to.generation == sub.cursor.generation && to.generation == log.generation() && !sub.reads_pages()
        };
        let Some(received_to) = received_to.filter(is_comparable).copied() else { return sub.cursor };
        let next = log.index_after(sub.cursor);
        let complete_to = match log.prev(next).zip(log.offset(next)) {
            Some((prev, offset)) if prev <= sub.cursor.offset => {
                received_to.min(log.position(offset).previous())
            }
            None if sub.cursor >= log.last().max(log.head()) => received_to,
            // The log has evicted messages after the cursor, or has still to receive them. If the switch
            // has evicted them, it is still known where they begin.
            Some(_) | None => {
                let evicted = self.logs.evicted_after(sub.log, sub.cursor);
                evicted.map_or(sub.cursor, |next| received_to.min(next.previous()))
            }
        };
        complete_to.max(sub.cursor)
    }

    /// Lets a cursor that stays in its log wait again.
    fn suspend(&mut self, id: ConnectionId, index: SubIndex, waiting: Waiting, beginning: Beginning) {
        self.turn.work += work::SUBSCRIPTION;
        let sub = self.clients[id.slot].cursors[index];
        self.end_deliveries(id, index, &sub, LeaveCause::Migrated);
        let replies_needed = sub.waiting().map_or(0, |earlier| earlier.replies_needed);
        self.clients[id.slot].cursors.suspend(index, Waiting { replies_needed, ..waiting });
        self.state.waiting.insert((sub.log, SubscriberRef { client: id.slot, sub: index }), beginning);
    }
}

impl Part {
    /// Takes all positions back to the seal. They are later if the subscription has started in a parent that
    /// stays, after the switch.
    fn limit_to(&mut self, seal: Position) {
        self.cursor = self.cursor.min(seal);
        if let Some(after) = self.beginning.requested.as_mut().and_then(|replay| replay.after.as_mut()) {
            *after = seal.offset.min(*after);
        }
        if let Some(continuation) = &mut self.beginning.continuation {
            continuation.complete_to = continuation.complete_to.min(seal);
            if let Some(replay) = &mut continuation.replay {
                replay.to = replay.to.min(seal.offset);
            }
        }
    }

    /// Makes it the part of a filter in a child, for which the client has no position yet.
    fn inherit(&mut self, has_answer: bool) {
        if self.start == StartKind::After {
            self.start = StartKind::Inherited;
        }
        if let Some(continuation) = &self.beginning.continuation {
            // The client takes this position from the answer, which saves it a page and a frame.
            self.cursor = continuation.complete_to;
            // The client would otherwise take the messages up to the present end offset for a part of its
            // replay.
            self.beginning.reports_replay_end |= has_answer;
        }
        let resumes_replay = self.beginning.requested.is_some_and(|replay| replay.after.is_some());
        self.beginning.reports_replay_end |= resumes_replay;
    }
}
