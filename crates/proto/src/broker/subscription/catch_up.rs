//! Catch-up: a subscription reads pages while it is before a log that only caches the latest messages, such as that of a filter (R14).
//! A subscription to a log that has the history of its topic only reads pages during a replay.
//!
//! ```text
//!             ┌── no replica can serve it ◄──┐
//!             ▼                              │
//!  Idle ─► Queued ─────────────────────► Requested ─► Held ─► sent to the client ─► Idle, or back to the log of the filter
//! ```
//!
//! The subscription stays a subscriber of the filter's log all the time. Users take turns with their requests, and a client has only a
//! few pages that are requested or not sent yet. So pages are read as fast as the client takes them, and no faster. Subscriptions
//! to the same filter that are at the same position share a request and its page.

use super::Subscriptions;
use super::lookahead::Reads;
use super::page_readers::PageReaders;
use crate::broker::base::config::ShardConfig;
use crate::broker::base::fair_queue::{FairQueue, UserKey};
use crate::broker::base::stats::Stat;
use crate::broker::base::wake::Wake;
use crate::broker::base::{ClientSlot, SubIndex, Turn, work};
use crate::broker::clients::cursors::{Cursors, SubState};
use crate::broker::log::losses::Losses;
use crate::broker::log::pages::Replay;
use crate::broker::log::topic_log::{Arrival, SubscriberRef, TopicLog};
use crate::broker::log::{Page, PageRequest, TopicLogState};
use crate::class::PartitionId;
use crate::ids::TopicLogId;
use crate::time::Time;
use multibeam_wire::{Offset, Position};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Pages of one client that are requested or not sent yet. Its subscriptions catch up in parallel, so that on a slow connection one long
/// page does not hold up all the others.
const CLIENT_PAGES_MAX: usize = 8;

/// Pause before a request is repeated that no replica could serve.
const RETRY: Duration = Duration::from_millis(50);

/// The number of the request that the shard makes for itself. Those of subscriptions begin at 1.
const OWN_REQUEST: u64 = 0;

/// No replica can serve a page at the moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unavailable;

/// The subscriptions of a shard that read pages.
#[derive(Debug, Default)]
pub(super) struct CatchUps {
    all: BTreeMap<SubscriberRef, CatchUp>,
    clients: BTreeMap<ClientSlot, ClientPages>,
    /// Clients that may send a request.
    turns: FairQueue<ClientSlot>,
    /// Numbers the subscriptions in the order in which they are queued.
    last_ticket: u64,
    /// The subscriptions of each unanswered request, by its number. They may have ended since.
    requests: BTreeMap<u64, Vec<SubscriberRef>>,
    last_request: u64,
    readers: PageReaders,
    /// The unanswered requests that further subscriptions may join, by the log of their filter and their cursor.
    joinable: BTreeMap<(TopicLogId, Position), u64>,
    /// The subscriptions that have a page, by the number of its request.
    held: BTreeMap<u64, BTreeSet<SubscriberRef>>,
    held_bytes: usize,
    retries: VecDeque<(Time, SubscriberRef)>,
}

#[derive(Debug)]
pub(super) struct CatchUp {
    pub(super) replay: Option<Replay>,
    /// Gaps up to here were there before the subscription began, so they do not mean that the client is too slow.
    pub(super) began_at: Offset,
    /// The end of a replay that lies beyond the head of the log. Pages are read up to here, so that the client learns when it has all.
    reads_to: Offset,
    /// A gap that begins at the cursor, and goes on beyond the pages that were read so far. It is reported in one piece with a later page.
    open_gap: Losses,
    urgency: Urgency,
    phase: Phase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    /// The other pages of the client can't be sent before the next page of this subscription has arrived, so they do not count against it.
    Urgent,
    Normal,
}

#[derive(Debug)]
enum Phase {
    Idle,
    /// With its key in [`ClientPages::queued`].
    Queued((Urgency, u64)),
    Requested(u64),
    AwaitsRetry,
    Held(u64, Arc<HeldPage>),
}

/// A page in the form in which it is sent.
#[derive(Debug)]
pub(super) struct HeldPage {
    pub(super) log: TopicLog,
    pub(super) to: Offset,
    pub(super) losses: Losses,
    /// It has only the last message or value of each topic, so retained ones may lie between its messages.
    pub(super) omits_messages: bool,
    /// Becomes [`CatchUp::open_gap`] once the page is sent.
    open_gap: Losses,
}

#[derive(Debug, Default)]
struct ClientPages {
    user: UserKey,
    /// Its subscriptions that want a page, by urgency and then in the order in which they have asked.
    queued: BTreeMap<(Urgency, u64), SubIndex>,
    requests: usize,
    held: usize,
    /// The memory for pages was scarce when it got its last one. A further page might then only displace one that is not sent yet.
    is_memory_scarce: bool,
    has_turn: bool,
}

impl ClientPages {
    fn may_request(&self) -> bool {
        let is_within_limit = self.requests + self.held < CLIENT_PAGES_MAX && self.has_memory();
        match self.queued.keys().next() {
            None => false,
            Some((Urgency::Urgent, _)) => is_within_limit || self.requests == 0,
            Some((Urgency::Normal, _)) => is_within_limit,
        }
    }

    const fn has_memory(&self) -> bool {
        self.held == 0 || !self.is_memory_scarce
    }
}

impl CatchUp {
    pub(super) fn page(&self) -> Option<&HeldPage> {
        if let Phase::Held(_, page) = &self.phase { Some(page) } else { None }
    }
}

impl HeldPage {
    /// Stores the messages of a page for a subscription to `filter` at `cursor`. Returns `None` if another node has sent an invalid page.
    fn new(filter: &TopicLog, cursor: Position, page: &Page, catch_up: &CatchUp) -> Option<Self> {
        let open_gap = catch_up.open_gap;
        let omits_messages = catch_up.replay.is_some_and(Replay::omits_messages);
        let Position { generation, offset: mut last } = cursor;
        let losses = page.losses.including(open_gap);
        let state = TopicLogState {
            generation,
            start: last,
            head: last,
            head_prev: last,
            uncertain_to: losses.uncertain_to,
            newest: None,
        };
        let mut log = TopicLog::new(&filter.name(), filter.channel, filter.home, filter.source, state);
        log.note_overflow(losses.overflow_to);
        for (offset, entry) in &page.messages {
            if *offset <= last {
                return None;
            }
            // A message follows the previous one directly, unless a matching message may have been between them.
            let prev = filter.lane.last_offset(last, losses.to.min(Offset(offset.0 - 1)));
            log.append(&Arrival { position: log.position(*offset), prev, entry });
            last = *offset;
        }
        let (to, open_gap) = if page.losses.to > page.to || open_gap.to >= page.to {
            (last, losses.up_to(page.to))
        } else {
            (page.to, Losses::default())
        };
        (last <= page.to).then_some(Self { log, to, losses, omits_messages, open_gap })
    }

    fn memory(&self) -> usize {
        size_of::<Self>() + self.log.memory()
    }
}

impl CatchUps {
    pub(super) const fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Panics if the subscription does not read pages.
    pub(super) fn get(&self, subscriber: SubscriberRef) -> &CatchUp {
        &self.all[&subscriber]
    }

    fn may_request(&self, requests_max: usize) -> bool {
        self.requests.len() < requests_max && self.turns.has_user(|user| self.readers.may_request(user))
    }

    /// When a page can be requested, or a request has to be repeated.
    pub(super) fn wake(&self, requests_max: usize) -> Wake {
        Wake::now_if(self.may_request(requests_max)).min(Wake::at(self.retries.front().map(|(at, _)| *at)))
    }

    pub(super) fn remove(&mut self, subscriber: SubscriberRef) {
        self.set_phase(subscriber, Phase::Idle);
        self.all.remove(&subscriber);
    }

    /// Lets a subscription of `user` wait for its turn to request a page.
    fn enqueue(&mut self, subscriber: SubscriberRef, user: UserKey) {
        self.clients.entry(subscriber.client).or_default().user = user;
        self.last_ticket += 1;
        self.set_phase(subscriber, Phase::Queued((self.get(subscriber).urgency, self.last_ticket)));
    }

    /// Makes the next page of a subscription urgent, unless it has got that page or has ended since.
    fn mark_urgent(&mut self, subscriber: SubscriberRef) {
        let Some(catch_up) = self.all.get_mut(&subscriber).filter(|it| it.page().is_none()) else { return };
        catch_up.urgency = Urgency::Urgent;
        if let Phase::Queued((Urgency::Normal, ticket)) = catch_up.phase {
            self.set_phase(subscriber, Phase::Queued((Urgency::Urgent, ticket)));
        }
    }

    /// A further subscription whose page is requested together with an urgent one, because its client is likely to need them all.
    fn next_prefetch(&self, slot: ClientSlot, requests_max: usize) -> Option<SubscriberRef> {
        let client = &self.clients[&slot];
        let is_allowed = client.requests < CLIENT_PAGES_MAX
            && client.has_memory()
            && self.requests.len() < requests_max
            && self.readers.may_request(client.user);
        let sub = client.queued.values().next().filter(|_| is_allowed)?;
        Some(SubscriberRef { client: slot, sub: *sub })
    }

    /// While memory is scarce, a client pays for an urgent page beyond its limit with one of its own. That is the page of the same
    /// partition that it needs last, or else its oldest one.
    fn evict_own_page(&mut self, slot: ClientSlot, partition: PartitionId, cursors: &Cursors) {
        let client = &self.clients[&slot];
        if client.held < CLIENT_PAGES_MAX || !client.is_memory_scarce {
            return;
        }
        let [first, last] = [0, SubIndex::MAX].map(|sub| SubscriberRef { client: slot, sub });
        let held = self.all.range(first..=last).filter_map(|(subscriber, catch_up)| {
            let Phase::Held(number, page) = &catch_up.phase else { return None };
            let needed_at = (page.log.partition == partition).then_some(cursors[subscriber.sub].cursor);
            Some((needed_at, Reverse(*number), *subscriber))
        });
        let (.., evicted) = held.max().expect("the client has pages");
        self.set_phase(evicted, Phase::Idle);
    }

    /// Changes the phase of a subscription, and keeps the queues and counters in step with it.
    fn set_phase(&mut self, subscriber: SubscriberRef, phase: Phase) {
        let client = self.clients.entry(subscriber.client).or_default();
        let CatchUp { phase: current, urgency, .. } =
            self.all.get_mut(&subscriber).expect("the subscription reads pages");
        match std::mem::replace(current, phase) {
            Phase::Queued(ticket) => _ = client.queued.remove(&ticket),
            Phase::Held(number, page) => {
                client.held -= 1;
                let holders = self.held.entry(number).or_default();
                holders.remove(&subscriber);
                if holders.is_empty() {
                    self.held.remove(&number);
                    self.held_bytes -= page.memory();
                }
            }
            // A request counts until it is answered.
            Phase::Idle | Phase::Requested(_) | Phase::AwaitsRetry => {}
        }
        match current {
            Phase::Queued(ticket) => _ = client.queued.insert(*ticket, subscriber.sub),
            Phase::Requested(number) => {
                self.requests.entry(*number).or_default().push(subscriber);
                client.requests += 1;
            }
            Phase::Held(number, page) => {
                *urgency = Urgency::Normal;
                client.held += 1;
                let holders = self.held.entry(*number).or_default();
                self.held_bytes += if holders.is_empty() { page.memory() } else { 0 };
                holders.insert(subscriber);
            }
            Phase::Idle | Phase::AwaitsRetry => {}
        }
        self.update_client(subscriber.client);
    }

    /// Gives a client a turn if it may send a request, and removes its state once that is empty.
    fn update_client(&mut self, slot: ClientSlot) {
        let client = self.clients.entry(slot).or_default();
        if client.may_request() && !std::mem::replace(&mut client.has_turn, true) {
            self.turns.push(client.user, slot);
        } else if client.queued.is_empty() && client.requests + client.held == 0 && !client.has_turn {
            self.clients.remove(&slot);
        }
    }

    /// The subscription whose turn it is. The caller has to change its phase.
    fn next_queued(&mut self) -> Option<SubscriberRef> {
        loop {
            let (_, slot) = self.turns.pop_from(|user| self.readers.may_request(user))?;
            let client = self.clients.entry(slot).or_default();
            client.has_turn = false;
            let next = client.queued.values().next();
            if let Some(sub) = next.copied().filter(|_| client.may_request()) {
                return Some(SubscriberRef { client: slot, sub });
            }
            self.update_client(slot);
        }
    }

    /// Ends a request, and returns the subscriptions that still wait for it.
    fn end_request(&mut self, number: u64) -> BTreeSet<SubscriberRef> {
        let subscribers = self.requests.remove(&number).expect("each request is answered once");
        self.joinable.retain(|_, joinable| *joinable != number);
        for subscriber in &subscribers {
            self.clients.entry(subscriber.client).or_default().requests -= 1;
            self.update_client(subscriber.client);
        }
        let waits =
            |catch_up: &CatchUp| matches!(catch_up.phase, Phase::Requested(awaited) if awaited == number);
        subscribers.into_iter().filter(|subscriber| self.all.get(subscriber).is_some_and(waits)).collect()
    }

    /// `reading` is the number of subscriptions that read pages.
    pub(super) fn invariants(&self, reading: usize) {
        assert_eq!(self.all.len(), reading, "the subscriptions that read pages are miscounted");
        let pages = self.held.values().filter_map(|holders| self.get(*holders.first()?).page());
        assert_eq!(
            pages.map(HeldPage::memory).sum::<usize>(),
            self.held_bytes,
            "the memory of pages is miscounted"
        );
        assert_eq!(
            self.clients.values().map(|client| client.requests).sum::<usize>(),
            self.requests.values().map(Vec::len).sum::<usize>()
        );
        assert!(
            self.clients.values().all(|client| client.has_turn || !client.may_request()),
            "a client has lost its turn"
        );
    }
}

/// How a subscription reads this log.
#[inline]
pub(super) fn reads_of(log: &TopicLog, turn: &Turn) -> Reads {
    Reads::of(log, turn.config.classes.class(log.partition.class))
}

/// Whether a subscription to a log with only the latest messages has to read a page next, because the log does not continue at its cursor.
pub(super) fn is_before(log: &TopicLog, cursor: Position, next_index: u64, now: Time) -> bool {
    cursor.generation == log.generation()
        && log.next_step(cursor, next_index, now).is_some_and(|step| step.gap.is_some())
}

impl Subscriptions<'_> {
    /// Lets a subscription read pages from its cursor on.
    pub(super) fn begin_catch_up(&mut self, subscriber: SubscriberRef, replay: Option<Replay>) {
        let sub = &mut self.clients[subscriber.client].cursors[subscriber.sub];
        let SubState::Active { reads_pages, has_delivered, .. } = &mut sub.state else {
            unreachable!("a waiting subscription catches up")
        };
        *reads_pages = true;
        let head = self.logs[sub.log].head().offset;
        let began_at = if *has_delivered { Offset(0) } else { head };
        let reads_to = replay.map(|replay| replay.to).filter(|to| *to > head).unwrap_or_default();
        self.state.catch_ups.all.insert(
            subscriber,
            CatchUp {
                replay,
                began_at,
                reads_to,
                open_gap: Losses::default(),
                urgency: Urgency::Normal,
                phase: Phase::Idle,
            },
        );
        self.state.catch_ups.enqueue(subscriber, self.clients.ledger.user_key(subscriber.client));
    }

    /// Lets a subscription whose cursor is before the generation of its log get the gap for that, and then go on with its replay.
    pub(super) fn hold_start_of_generation(&mut self, subscriber: SubscriberRef) {
        let log = &self.logs[self.clients[subscriber.client].cursors[subscriber.sub].log];
        let catch_ups = &mut self.state.catch_ups;
        let page = Page { to: Offset(0), messages: Vec::new(), losses: Losses::default(), replay: None };
        let held = HeldPage::new(log, log.position(Offset(0)), &page, catch_ups.get(subscriber));
        catch_ups.last_request += 1;
        let phase = Phase::Held(catch_ups.last_request, Arc::new(held.expect("an empty page is valid")));
        catch_ups.set_phase(subscriber, phase);
    }

    /// Continues the subscriptions that have run out of messages, and exchanges requests and pages with the feeds. Called after the
    /// commits of a turn.
    pub(super) fn advance_catch_ups(&mut self) {
        let now = self.turn.now;
        while let Some((_, subscriber)) = self.state.catch_ups.retries.pop_front_if(|(at, _)| *at <= now) {
            if self
                .state
                .catch_ups
                .all
                .get(&subscriber)
                .is_some_and(|it| matches!(it.phase, Phase::AwaitsRetry))
            {
                self.state.catch_ups.set_phase(subscriber, Phase::Idle);
                self.continue_reading(subscriber);
            }
        }
        while let Some(subscriber) = self.state.exhausted.pop_front() {
            self.continue_reading(subscriber);
        }
        self.state
            .awaited_pages
            .drain(..)
            .for_each(|subscriber| self.state.catch_ups.mark_urgent(subscriber));
        let work_max = self.turn.end_of_share();
        let requests_max = self.turn.config.page_requests_max();
        while self.turn.work < work_max
            && self.state.catch_ups.may_request(requests_max)
            && let Some(subscriber) = self.state.catch_ups.next_queued()
        {
            self.request_page(subscriber);
            if self.state.catch_ups.get(subscriber).urgency == Urgency::Urgent {
                let cursors = &self.clients[subscriber.client].cursors;
                let partition = self.logs[cursors[subscriber.sub].log].partition;
                self.state.catch_ups.evict_own_page(subscriber.client, partition, cursors);
                while let Some(other) = self.state.catch_ups.next_prefetch(subscriber.client, requests_max) {
                    self.request_page(other);
                }
            }
        }
        self.feeds().answer_page_requests();
        while let Some((number, page)) = self.feeds.poll_page() {
            self.handle_page(number, page);
        }
    }

    /// Requests the next page of a subscription, or lets it join a request for the same page.
    fn request_page(&mut self, subscriber: SubscriberRef) {
        self.turn.work += work::SUBSCRIPTION;
        let catch_ups = &mut self.state.catch_ups;
        let sub = &self.clients[subscriber.client].cursors[subscriber.sub];
        let CatchUp { replay, open_gap, .. } = *catch_ups.get(subscriber);
        let after = Position { offset: sub.cursor.offset.max(open_gap.to), ..sub.cursor };
        catch_ups.last_request += 1;
        let new = catch_ups.last_request;
        let is_joinable = replay.is_none() && after == sub.cursor;
        let number = if is_joinable {
            *catch_ups.joinable.entry((self.logs.id(sub.log), after)).or_insert(new)
        } else {
            new
        };
        catch_ups.set_phase(subscriber, Phase::Requested(number));
        if number == new {
            catch_ups.readers.begin(number, self.clients.ledger.user_key(subscriber.client));
            let request = PageRequest { name: self.logs[sub.log].name(), after, replay };
            self.feeds().request_page(number, Box::new(request));
        }
    }

    /// Decides where a subscription that may read pages gets its next messages from. It may have ended, or got a page, since it ran out.
    fn continue_reading(&mut self, subscriber: SubscriberRef) {
        self.turn.work += work::SUBSCRIPTION;
        let Some(sub) = self.clients.sub(subscriber).filter(|sub| !sub.is_waiting()) else { return };
        let log = &self.logs[sub.log];
        let cursor = sub.cursor;
        let index = log.index_after(cursor);
        let is_before =
            reads_of(log, self.turn) == Reads::Latest && is_before(log, cursor, index, self.turn.now);
        let Some(catch_up) = self.state.catch_ups.all.get_mut(&subscriber) else {
            if is_before {
                return self.begin_catch_up(subscriber, None);
            }
            // The log has changed since, for example by beginning a new generation.
            return self.clients.wake_subscriber(subscriber);
        };
        match &catch_up.phase {
            Phase::Held(_, page) if page.log.position(page.to) > cursor => return,
            Phase::Queued(_) | Phase::Requested(_) | Phase::AwaitsRetry => return,
            Phase::Held(_, page) => catch_up.open_gap = page.open_gap,
            Phase::Idle => {}
        }
        let scanned_to = cursor.offset.max(catch_up.open_gap.to);
        catch_up.replay.take_if(|replay| replay.to <= scanned_to || cursor.generation < log.generation());
        let is_unfinished = scanned_to < catch_up.reads_to && cursor.generation == log.generation();
        if is_before || is_unfinished || catch_up.replay.is_some() {
            return self.state.catch_ups.enqueue(subscriber, self.clients.ledger.user_key(subscriber.client));
        }
        self.state.catch_ups.remove(subscriber);
        if let SubState::Active { reads_pages, next_index, .. } =
            &mut self.clients[subscriber.client].cursors[subscriber.sub].state
        {
            *reads_pages = false;
            *next_index = index;
        }
        self.clients.wake_subscriber(subscriber);
    }

    /// Requests a page without a subscription. The answer has to be taken with
    /// [`take_own_page`](super::SubscriptionsState::take_own_page) before the next call.
    pub(crate) fn request_own_page(&mut self, request: PageRequest) {
        self.feeds().request_page(OWN_REQUEST, Box::new(request));
    }

    /// Handles the answer to a request for a page.
    pub(crate) fn handle_page(&mut self, number: u64, page: Option<Box<Page>>) {
        if number == OWN_REQUEST {
            self.state.own_page = Some(page.ok_or(Unavailable));
            return;
        }
        let catch_ups = &mut self.state.catch_ups;
        let subscribers = catch_ups.end_request(number);
        catch_ups.readers.end(number, page.as_deref(), self.turn.now);
        self.turn.work += subscribers.len() as u64 * work::MATCH;
        let Some(first) = subscribers.first().copied() else { return };
        let sub = &self.clients[first.client].cursors[first.sub];
        let hold = |page: &Page| {
            HeldPage::new(&self.logs[sub.log], sub.cursor, page, catch_ups.get(first)).map(Arc::new)
        };
        let Some((held, page)) = page.as_deref().and_then(hold).zip(page) else {
            for subscriber in subscribers {
                catch_ups.retries.push_back((self.turn.now + RETRY, subscriber));
                catch_ups.set_phase(subscriber, Phase::AwaitsRetry);
            }
            return;
        };
        self.turn.stats.add(Stat::Pages, 1);
        for (_, entry) in page.messages {
            self.turn.work += work::MATCH + work::of_bytes(entry.copied_bytes());
            self.outbox.entries().release(entry);
        }
        // A request with a replay is not shared.
        catch_ups.all.entry(first).and_modify(|catch_up| catch_up.replay = page.replay);
        let bytes_max = ShardConfig::pages_bytes_max(self.turn.config.messages_bytes_max);
        let is_scarce = catch_ups.held_bytes + held.memory() > bytes_max / 2;
        for subscriber in subscribers {
            catch_ups.clients.entry(subscriber.client).or_default().is_memory_scarce = is_scarce;
            catch_ups.set_phase(subscriber, Phase::Held(number, Arc::clone(&held)));
            self.clients.wake_subscriber(subscriber);
        }
        // A page with a large message may exceed the limit alone, and would be read again for ever.
        while catch_ups.held_bytes > bytes_max
            && catch_ups.held.len() > 1
            && let Some(holder) = catch_ups.held.values().next().and_then(BTreeSet::first).copied()
        {
            // It is still pending, so it asks again as soon as its client can take more.
            catch_ups.set_phase(holder, Phase::Idle);
        }
    }
}
