//! [`Subscriptions`]: starts and ends the cursors of clients in topic logs, and decides what each of them
//! gets next.
//!
//! A subscription has one cursor in each partition that it reads. The cursor is stored in the row of its
//! client, and is listed as a subscriber in the topic log. It waits until its start position is known. Waking
//! a subscriber puts its cursor into its client's queue of pending cursors, which may have something to
//! deliver.
//!
//! | module | what it does |
//! | --- | --- |
//! | `parts` | finds the partitions of a subscription, and where it is to start in each |
//! | `start` | waits until the state of a subscription's topic logs is known, and then places its cursors |
//! | `start_passes` | the order in which waiting subscriptions are tried over several turns |
//! | `migration` | lets subscriptions continue in the children of a split |
//! | `early_logs` | wakes cursors from an earlier generation when the routes say where they go on |
//! | `fan_out` | adds messages to topic logs, and wakes their subscribers |
//! | `broadcasts` | wakes the subscribers of large topic logs over several turns |
//! | `catch_up` | reads pages for the subscriptions that are before the log of their filter |
//! | `page_readers` | limits the requests of the users whose pages have large messages |
//! | `progress` | tells up to which position a topic log has no further message |
//! | `lookahead` | decides what a subscription gets next: messages, gaps or progress |
//! | `done` | the messages that a member of a group skips after a split |
//! | `outgoing` | what a client has to get, and moves its cursors once that was sent |
//! | `delivery` | the loop that passes deliveries to the sink of a protocol |
//! | `merge` | the same loop for a client that gets each partition in one order across subscriptions |
//! | `order_waits` | wakes such a client when no earlier message can be on its way any more |
//! | `missed` | counts the messages that subscribers miss, and reports them |
//! | `unlisted` | the cursors that do not make their users present |
//! | `prefetch` | loads what the next messages need into the processor's cache |

mod broadcast_hold;
mod broadcasts;
mod catch_up;
pub mod delivery;
mod done;
mod early_logs;
mod fan_out;
pub mod lookahead;
pub mod merge;
mod migration;
mod missed;
mod order_waits;
pub mod outgoing;
mod page_readers;
mod parts;
pub mod prefetch;
mod progress;
mod ranges;
mod start;
mod start_passes;
mod unlisted;

pub(crate) use catch_up::{OwnReader, Unavailable};
pub(crate) use migration::Checked;
pub use missed::Loss;
pub use parts::{Part, partitions_of};

use crate::clients::cursors::{INDEXED_BYTES, Sub, SubState};
use crate::clients::{Client, Clients, ClientsState};
use crate::commands::Outbox;
use crate::console::topic_for_log;
use crate::feed::{Feeds, FeedsState};
use crate::log::Logs;
use crate::log::idle::log_bytes;
use crate::log::topic_log::{SubscriberRef, TopicLog};
use crate::partition::{Partitions, PartitionsState};
use crate::stats::Stat;
use crate::trace::Trace;
use crate::trace::history::Event;
use crate::trace::latency::Tracing;
use crate::trace::why::Ending;
use crate::turn::wake::Wake;
use crate::turn::{Turn, work};
use broadcasts::Broadcasts;
use catch_up::CatchUps;
use multibeam_model::ConnectionId;
use multibeam_model::class::{LaneId, PartitionId};
use multibeam_model::identity::UserId;
use multibeam_model::ids::{ClientSlot, LogSlot, SubIndex};
use multibeam_model::page::Page;
use multibeam_wire::{CloseCode, Position, SubscriptionId};
use order_waits::OrderWaits;
use outgoing::SentToMember;
use progress::ProgressQueue;
use std::collections::{BTreeMap, VecDeque};
use tracing::debug;
use unlisted::Unlisted;

/// The charge for an entry among the subscribers of a topic log, whose list is at least a quarter full.
const SUBSCRIBER_BYTES: usize = 4 * size_of::<SubscriberRef>();

/// The charge for a topic log with subscribers on this shard, and for the log that it follows on its home
/// shard. The user of the first subscriber pays it, and passes it on when that one leaves.
fn shared_bytes(text: &str, is_filter: bool, partition: PartitionId, turn: &Turn) -> usize {
    log_bytes(text, is_filter, usize::from(partition.home(turn.setup.shards) != turn.setup.id))
}

/// The most that is charged for a cursor, without its log: its entries among the subscribers and in a table
/// that is half full with its index, and its part of an MQTT session.
const CURSOR_BYTES_MAX: usize = SUBSCRIBER_BYTES + 2 * size_of::<Sub>() + INDEXED_BYTES + 64;

/// Whether the charges for a cursor are exempt from the limit in a token. A client has not asked for the
/// cursors that splits have added to its filters, and must not lose its subscriptions to them (G9).
fn is_exempt(is_filter: bool, partition: PartitionId, turn: &Turn) -> bool {
    is_filter && turn.config.classes.is_child(partition)
}

/// The state that [`Subscriptions`] works on. The cursors themselves are in the rows of their clients.
#[derive(Debug, Default)]
pub struct SubscriptionsState {
    /// Subscriptions that wait for the state of a topic log, each with how it is to begin.
    waiting: BTreeMap<(LogSlot, SubscriberRef), parts::Beginning>,
    /// Topic logs whose waiting subscriptions are started over several turns.
    starting: start_passes::StartPasses,
    /// A topic log whose subscribers were not woken for its last messages. Consecutive messages wake them
    /// only once.
    unwoken: Option<(LogSlot, UserId)>,
    /// Buffer for the filters that match a message.
    matching: Vec<LogSlot>,
    broadcasts: Broadcasts,
    catch_ups: CatchUps,
    /// The answers to [`Subscriptions::request_own_page`], by [`OwnReader`].
    own_pages: [Option<Result<Box<Page>, Unavailable>>; 2],
    progress: ProgressQueue,
    order_waits: OrderWaits,
    /// Subscriptions whose next page holds up other subscriptions of their client.
    awaited_pages: Vec<SubscriberRef>,
    /// Subscriptions to filters that have sent all that they can read, and may need a page.
    exhausted: VecDeque<SubscriberRef>,
    early_logs: early_logs::EarlyLogs,
    /// The deliveries to a member of a group that its socket has just accepted.
    sent_to_member: Vec<SentToMember>,
    done: done::DoneByCursor,
    missed: missed::Missed,
    unlisted: Unlisted,
    /// Set while subscriptions or topic logs may still belong to the former classes.
    migration: Option<migration::Migration>,
}

/// Learns how subscriptions begin and end. This is how presence and groups hear of it.
pub trait Observer {
    /// A subscription is in a topic log, or is about to leave it. Returns the bytes to release and to charge
    /// for its client. `is_subscribed` tells the two cases apart, and `id` is the subscription.
    fn handle_presence(
        &mut self,
        turn: &mut Turn,
        log: &TopicLog,
        connection: ConnectionId,
        client: &Client,
        id: SubscriptionId,
        is_subscribed: bool,
    ) -> (usize, usize);

    /// The subscription `id` of `client` starts a lane that its group has not read before, and its partition
    /// ends at `head`. Returns where the partition ended when the first such lane started.
    fn handle_new_lane(
        &mut self,
        client: ClientSlot,
        id: SubscriptionId,
        partition: PartitionId,
        head: Position,
    ) -> Position;

    /// Whether a subscription of a client is that of a member of a group.
    fn is_member(&self, client: ClientSlot, id: SubscriptionId) -> bool;

    /// A subscription of a member of a group ends. With `None`, all its subscriptions do.
    fn handle_member_left(
        &mut self,
        turn: &Turn,
        connection: ConnectionId,
        client: &mut Client,
        id: Option<SubscriptionId>,
    );
}

/// The outcome of [`Subscriptions::dismiss`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dismissal {
    /// The client has no subscriptions any more, and waits in the queue of clients that will be closed.
    Queued,
    /// Nothing has changed, and the caller has to close the client at once.
    MustCloseNow,
}

/// Why a cursor leaves its topic log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaveCause {
    /// All subscriptions of the client end, because it closes or is dismissed.
    ClientEnds,
    /// The subscription ends, for example because it is unsubscribed or refused.
    SubscriptionEnds,
    /// The group has taken this lane from its member.
    LaneTaken,
    /// The subscription continues elsewhere, or starts again, after a split.
    Migrated,
}

/// The subscriptions of a shard, with the owners that they use.
pub struct Subscriptions<'a> {
    pub state: &'a mut SubscriptionsState,
    pub observer: &'a mut dyn Observer,
    pub turn: &'a mut Turn,
    pub trace: &'a mut Trace,
    pub logs: &'a mut Logs,
    pub outbox: &'a mut Outbox,
    pub partitions: &'a mut PartitionsState,
    pub feeds: &'a mut FeedsState,
    pub clients: &'a mut ClientsState,
}

impl SubscriptionsState {
    /// Memory of the pages that are not sent yet.
    pub const fn page_bytes(&self) -> usize {
        self.catch_ups.held_bytes()
    }

    pub(crate) const fn unlisted(&self) -> &Unlisted {
        &self.unlisted
    }

    pub(crate) const fn is_migrating(&self) -> bool {
        self.migration.is_some()
    }

    pub(crate) const fn has_own_page(&self, reader: OwnReader) -> bool {
        self.own_pages[reader as usize].is_some()
    }

    pub(crate) const fn take_own_page(
        &mut self,
        reader: OwnReader,
    ) -> Option<Result<Box<Page>, Unavailable>> {
        self.own_pages[reader as usize].take()
    }

    pub fn poll_loss(&mut self) -> Option<Loss> {
        self.missed.poll()
    }

    pub(crate) fn take_sent_to_member(&mut self) -> Vec<SentToMember> {
        std::mem::take(&mut self.sent_to_member)
    }

    /// Subscribers have to be woken or started, or can go on to their next page.
    pub fn wake(&self, turn: &Turn) -> Wake {
        Wake::earliest([
            self.broadcasts.wake(),
            Wake::now_if(!self.starting.is_empty() || !self.exhausted.is_empty()),
            self.catch_ups.wake(turn.config.page_requests_max()),
            Wake::now_if(!self.awaited_pages.is_empty()),
            self.progress.wake(turn.now),
            self.order_waits.wake(),
        ])
    }

    pub fn invariants(&self, clients: &ClientsState, logs: &Logs, turn: &Turn) {
        let internal = clients.internal().into_iter().flat_map(|client| client.cursors.iter());
        let mut count = 0;
        let mut reading_pages = internal.filter(|(_, sub)| sub.reads_pages()).count();
        for id in clients.ids() {
            let client = &clients[id.slot];
            for (index, sub) in client.cursors.iter() {
                count += 1;
                reading_pages += usize::from(sub.reads_pages());
                let log = &logs[sub.log];
                let subscriber = SubscriberRef { client: id.slot, sub: index };
                assert_eq!(
                    log.subscribers.get(sub.subscriber as usize),
                    Some(&subscriber),
                    "{:?} is not in {}",
                    sub.id,
                    log.text
                );
                assert_eq!(
                    self.waiting.contains_key(&(sub.log, subscriber)),
                    sub.is_waiting(),
                    "{:?}",
                    sub.id
                );
                if let SubState::Active { next_index, .. } = sub.state {
                    // The index alone does not tell, because a copy can get messages that are before the
                    // cursor.
                    let has_all = next_index >= log.next_index() || sub.cursor >= log.last();
                    // A cursor with unread messages that nothing is going to wake would wait for ever.
                    let catches_up = sub.reads_pages() || self.exhausted.contains(&subscriber);
                    assert!(
                        has_all
                            || catches_up
                            || self.early_logs.contains(&logs.id(sub.log))
                            || sub.is_pending()
                            || client.is_blocked
                            || self.broadcasts.will_wake(logs, sub.log, sub.subscriber as usize),
                        "{:?} has messages but is not pending",
                        sub.id
                    );
                }
            }
        }
        self.broadcasts.invariants(logs);
        self.order_waits.invariants();
        self.unlisted.invariants(|subscriber| clients.sub(subscriber).map(|sub| sub.log));
        self.catch_ups.invariants(reading_pages);
        assert_eq!(count, turn.stats.load(Stat::Subscriptions), "subscriptions are miscounted");
    }
}

impl Subscriptions<'_> {
    #[inline]
    fn partitions(&mut self) -> Partitions<'_> {
        Partitions {
            state: self.partitions,
            turn: self.turn,
            trace: self.trace,
            logs: self.logs,
            outbox: self.outbox,
        }
    }

    #[inline]
    pub(crate) fn feeds(&mut self) -> Feeds<'_> {
        Feeds {
            state: self.feeds,
            turn: self.turn,
            logs: self.logs,
            outbox: self.outbox,
            partitions: self.partitions,
        }
    }

    /// Closes a client, unless it is closing already. It still gets its queued answers.
    pub(crate) fn close(&mut self, id: ConnectionId, code: CloseCode) {
        if self.clients.begin_close(id.slot, code) {
            self.end_all(id);
        }
    }

    /// Ends all subscriptions of an open client, and queues it to be closed with `code`. The queue spreads
    /// the reconnects of many clients over time.
    #[must_use]
    pub(crate) fn dismiss(&mut self, id: ConnectionId, code: CloseCode) -> Dismissal {
        let client = &self.clients[id.slot];
        if client.dismissal().is_some() {
            return Dismissal::Queued;
        }
        // A client that waits for an answer, or for the partitions of a group, would never get them once its
        // subscriptions have ended.
        let awaits_answer =
            client.is_in_group || client.requests.has_answers() || client.cursors.waiting().next().is_some();
        if awaits_answer || !id.has_socket() {
            return Dismissal::MustCloseNow;
        }
        self.clients.queue_dismissal(id, code);
        self.end_all(id);
        Dismissal::Queued
    }

    /// Removes a client whose connection is gone.
    pub(crate) fn remove_client(&mut self, id: ConnectionId) {
        self.end_all(id);
        let client = &self.clients[id.slot];
        // A latency sample of any of its subscriptions would never be completed.
        if client.tracing != Tracing::None {
            self.trace.latencies().cancel(id, None);
        }
        // These are read first, because removing the client empties its window.
        let acked = client.window.acked();
        let sent = client.window.sent();
        debug!(client = ?id, phase = ?client.phase(), sent = sent.0, acked = acked.0, "removing a client");
        let removed = Clients { state: self.clients, turn: self.turn, outbox: self.outbox }.remove(id);
        // A connection that was neither admitted nor refused leaves nothing in the delivery history.
        let Some(client) = removed else { return };
        let closed = Event::Closed {
            client: client.info(),
            ending: client.ending().unwrap_or(Ending::Broken),
            sent,
            acked,
            acknowledges: client.abilities.acknowledges(),
        };
        self.trace.record_event(id, self.turn.now, closed);
    }

    /// Ends all subscriptions of a client.
    pub(crate) fn end_all(&mut self, id: ConnectionId) {
        self.end_membership(id, None);
        // An unsent `Subscribed` is built from the cursors when it is sent, so it has to go with them.
        self.clients[id.slot].requests.withdraw_all_subscribed();
        // Removing the cursors from the queue one by one would search it for each of them.
        self.clients[id.slot].cursors.clear_pending();
        // The last entry of the table is never free, so this visits each cursor once.
        while let Some(last) = self.clients[id.slot].cursors.end().checked_sub(1) {
            let client = &mut self.clients[id.slot];
            // A waiting subscription will get no answer now, and its open request would hold up all later
            // ones.
            if let Some(request) = client.cursors[last].request() {
                client.requests.finish(request);
            }
            self.leave(id, last, LeaveCause::ClientEnds);
        }
    }

    /// Ends one subscription, in all its partitions.
    pub(crate) fn end(&mut self, id: ConnectionId, subscription: SubscriptionId) {
        self.end_membership(id, Some(subscription));
        // An unsent `Subscribed` is built from the cursors when it is sent, so it has to go with them.
        self.clients[id.slot].requests.withdraw_subscribed(subscription);
        let cursors = &self.clients[id.slot].cursors;
        let indexes: Vec<SubIndex> = cursors.with_id(subscription).map(|(index, _)| index).collect();
        for index in indexes {
            self.leave(id, index, LeaveCause::SubscriptionEnds);
        }
    }

    /// Takes one lane from the subscription of a member of a group, if it has that lane.
    pub(crate) fn end_lane(&mut self, id: ConnectionId, subscription: SubscriptionId, lane: LaneId) {
        let reads_lane = |(_, sub): &(SubIndex, &Sub)| self.logs[sub.log].lane_id() == lane;
        let cursors = &self.clients[id.slot].cursors;
        let Some((index, _)) = cursors.with_id(subscription).find(reads_lane) else { return };
        // The member learns of the change from a new answer, which lists the lanes that it still has.
        self.clients[id.slot].requests.answer_again(subscription);
        self.leave(id, index, LeaveCause::LaneTaken);
        self.clients.touch(id.slot);
    }

    /// Tells presence again about the subscriptions of a client, whose token or whose settings may have
    /// changed.
    pub(crate) fn refresh_presence(&mut self, id: ConnectionId) {
        for index in 0..self.clients[id.slot].cursors.end() {
            let client = &self.clients[id.slot];
            let Some(sub) = client.cursors.at(index) else { continue };
            let log = &self.logs[sub.log];
            let is_subscribed = !self.state.unlisted.contains(SubscriberRef { client: id.slot, sub: index });
            let (released, charged) =
                self.observer.handle_presence(self.turn, log, id, client, sub.id, is_subscribed);
            self.clients.ledger.adjust(id.slot, released, charged);
        }
    }

    /// Takes a client out of the group of one subscription, or out of all its groups if `subscription` is
    /// `None`.
    fn end_membership(&mut self, id: ConnectionId, subscription: Option<SubscriptionId>) {
        let client = &mut self.clients[id.slot];
        if client.is_in_group {
            self.observer.handle_member_left(self.turn, id, client, subscription);
            // The observer clears this flag when the client has left its last group.
            if !client.is_in_group {
                self.clients.ledger.release_member(id.slot);
            }
        }
    }

    /// Removes a cursor from its client and from its topic log, and releases what was charged for it. The
    /// topic log may be removed too.
    fn leave(&mut self, id: ConnectionId, index: SubIndex, cause: LeaveCause) {
        let client = &mut self.clients[id.slot];
        let subscriber = SubscriberRef { client: id.slot, sub: index };
        let cursors_bytes_before = client.cursors.memory();
        let sub = client.cursors.remove(index);
        self.state.done.remove(subscriber);
        let unlisted_bytes = self.state.unlisted.remove(subscriber, sub.log);
        let cursors_bytes = client.cursors.memory();
        self.end_deliveries(id, index, &sub, cause);
        let client = &self.clients[id.slot];
        let log = &mut self.logs[sub.log];
        debug!(
            client = ?id,
            subscription = sub.id.0,
            topic = topic_for_log(&log.text),
            partition = %log.partition,
            position = %sub.cursor,
            head = %log.head(),
            had_started = !sub.is_waiting(),
            ?cause,
            "subscription ended"
        );
        let is_subscribed = false;
        // The user of a migrated subscription stays present, and its next cursor takes over the entry.
        let (presence_bytes, _) = if cause == LeaveCause::Migrated {
            (0, 0)
        } else {
            self.observer.handle_presence(self.turn, log, id, client, sub.id, is_subscribed)
        };
        self.turn.work += work::SUBSCRIPTION;
        self.turn.stats.sub(Stat::Subscriptions, u64::from(!id.is_internal()));

        let removed = log.subscribers.swap_remove(sub.subscriber as usize);
        assert_eq!(removed, subscriber, "{} has another subscriber there", log.text);
        // The user of the first subscriber pays for the topic log itself.
        let shared = if sub.subscriber == 0 {
            shared_bytes(&log.text, log.filter, log.partition, self.turn)
        } else {
            0
        };
        let is_exempt = is_exempt(log.filter, log.partition, self.turn);
        if is_exempt {
            self.clients.ledger.allow(id.slot, CURSOR_BYTES_MAX + shared, 0);
        }
        let released = SUBSCRIBER_BYTES + shared + cursors_bytes_before + presence_bytes + unlisted_bytes;
        self.clients.ledger.adjust(id.slot, released, cursors_bytes);
        // The last subscriber has moved to the free index, and takes over the charge if it is the first one
        // now.
        if let Some(moved) = log.subscribers.get(sub.subscriber as usize) {
            self.clients[moved.client].cursors[moved.sub].subscriber = sub.subscriber;
            self.clients.ledger.force_charge(moved.client, shared);
            if is_exempt {
                self.clients.ledger.allow(moved.client, 0, shared);
            }
        }
        // `SUBSCRIBER_BYTES` only covers a list that is a quarter full. Despite its name, `grow` also
        // shrinks.
        if log.subscribers.len() < log.subscribers.capacity() / 4 {
            log.subscribers.grow(2 * log.subscribers.len());
        }
        if log.subscribers.is_empty() {
            log.subscribers = smallvec::SmallVec::new();
            self.turn.work += work::LOG;
            self.feeds().release(sub.log);
        }
    }

    /// Drops what the shard keeps for the deliveries of a cursor, which was at `index`, or for its start.
    fn end_deliveries(&mut self, id: ConnectionId, index: SubIndex, sub: &Sub, cause: LeaveCause) {
        let subscriber = SubscriberRef { client: id.slot, sub: index };
        if sub.reads_pages() {
            self.state.catch_ups.remove(subscriber);
        }
        let client = &mut self.clients[id.slot];
        // A latency sample that waits for a delivery of this cursor would never be completed.
        if client.tracing == Tracing::Send && self.trace.latencies().cancel(id, Some(index)) {
            client.tracing = Tracing::None;
        }
        let was_waiting = self.state.waiting.remove(&(sub.log, subscriber)).is_some();
        // The delivery history has no start of a waiting cursor, so it gets no end either.
        if !was_waiting {
            let log = &self.logs[sub.log];
            let left = Event::Left {
                sub: index,
                text: log.text.clone(),
                lane: log.lane_id(),
                to: sub.cursor,
                last_sent: client.window.sent(),
                is_by_close: cause == LeaveCause::ClientEnds,
            };
            self.trace.record_event(id, self.turn.now, left);
        }
    }
}
