//! Catch-up: lets a subscription read older messages in pages, which a replica builds on request from the
//! retained messages.
//!
//! Some topic logs only cache the latest messages, for example that of a filter. A subscription whose cursor
//! is before such a log reads pages until it has caught up, or it would miss messages that the topics still
//! retain (R14). A subscription to a log that has the whole history of its topic only reads pages during its
//! replay.
//!
//! ```text
//!             ┌── AwaitsRetry ◄──┐ no replica can serve it
//!             ▼                  │
//!  Idle ─► Queued ─────────► Requested ─► Held ─► sent to the client ─► Idle, or back to the topic log
//! ```
//!
//! The subscription stays a subscriber of the filter's log all the time. The requests of users are served
//! round-robin, and a client has only a few pages that are requested or not sent yet. So pages are read as
//! fast as the client takes them, and no faster. Subscriptions to the same filter that are at the same
//! position share a request and its page.

use super::Subscriptions;
use super::lookahead::Reads;
use super::page_readers::PageReaders;
use super::ranges::Ranges;
use crate::clients::cursors::{Cursors, SubState};
use crate::collections::fair_queue::{FairQueue, UserKey};
use crate::config::ShardConfig;
use crate::console::topic_for_log;
use crate::log::TopicLogState;
use crate::log::topic_log::{Arrival, SubscriberRef, TopicLog};
use crate::stats::Stat;
use crate::turn::wake::Wake;
use crate::turn::{Turn, work};
use multibeam_model::class::PartitionId;
use multibeam_model::ids::{ClientSlot, SubIndex};
use multibeam_model::page::losses::Losses;
use multibeam_model::page::{Page, PageRequest, Replay, ReplayKind, Seek};
use multibeam_model::{ConnectionId, Time, TopicLogId};
use multibeam_wire::{Offset, Position};
use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;
use tracing::debug;

/// Pages of one client that are requested or not sent yet. Its subscriptions catch up in parallel, so that on
/// a slow connection one long page does not hold up all the others.
const CLIENT_PAGES_MAX: usize = 8;

/// The factor by which [`CatchUp::enough`] grows.
const PAGE_GROWTH: NonZeroU32 = NonZeroU32::new(4).expect("it is not 0");

/// Pause before a request is repeated that no replica could serve.
const RETRY: Duration = Duration::from_millis(50);

/// A part of the shard that reads pages without a subscription, one at a time.
#[derive(Clone, Copy, Debug)]
pub(crate) enum OwnReader {
    BacklogScan,
    Query,
}

/// The numbers of their requests. Those of subscriptions begin at 1.
const OWN_REQUESTS: [u64; 2] = [0, u64::MAX];

/// No replica can serve a page at the moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unavailable;

/// The subscriptions of a shard that read pages.
#[derive(Debug, Default)]
pub(super) struct CatchUps {
    all: BTreeMap<SubscriberRef, CatchUp>,
    clients: BTreeMap<ClientSlot, ClientPages>,
    /// Clients that may send a request, round-robin by user.
    eligible: FairQueue<ClientSlot>,
    /// Numbers the subscriptions in the order in which they are queued.
    last_ticket: u64,
    /// The subscriptions of each unanswered request, by its number. They may have ended since.
    requests: BTreeMap<u64, Vec<SubscriberRef>>,
    last_request: u64,
    readers: PageReaders,
    /// The unanswered requests that further subscriptions may join, by the log of their filter and their
    /// cursor.
    joinable: BTreeMap<(TopicLogId, Position), u64>,
    /// The subscriptions that have a page, by the number of its request.
    held: BTreeMap<u64, BTreeSet<SubscriberRef>>,
    held_bytes: usize,
    /// Subscriptions whose request has failed, each with the time at which it is repeated. The times ascend.
    retries: VecDeque<(Time, SubscriberRef)>,
}

/// The state of one subscription while it reads pages.
#[derive(Debug)]
pub(super) struct CatchUp {
    /// The part of its replay that is still to be read. Each page brings the next value.
    pub(super) replay: Option<Replay>,
    /// Where the replay ended when it began. A search moves the end of `replay` backwards.
    pub(super) replay_end: Option<Offset>,
    /// Gaps up to here were there before the subscription began, so they do not mean that the client is too
    /// slow.
    pub(super) began_at: Offset,
    /// The end of a replay that lies beyond the end offset of the log. Pages are read up to here, so that the
    /// client learns when it has all.
    reads_to: Offset,
    /// A gap that begins at the cursor, and goes on beyond the pages that were read so far. It is reported in
    /// one piece with a later page.
    open_gap: Losses,
    /// `None` if each uncertain hole gets a gap. The output changes it while it reads the page.
    pub(super) ranges: Cell<Option<Ranges>>,
    /// The messages that the next page needs at most, if its reader may stop soon. It grows with each page.
    enough: Option<NonZeroU32>,
    urgency: Urgency,
    phase: Phase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    /// The other pages of the client can't be sent before the next page of this subscription has arrived, so
    /// they do not count against it.
    Urgent,
    Normal,
}

/// The key of a subscription in [`ClientPages::queued`]. Urgent ones sort first, and then the oldest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Ticket {
    urgency: Urgency,
    number: u64,
}

#[derive(Debug)]
enum Phase {
    /// It has no page and no request. It asks for one when its client has sent what it can.
    Idle,
    /// It waits until it may send a request.
    Queued(Ticket),
    /// It waits for the answer to the request with this number.
    Requested(u64),
    /// No replica could serve its request, so it is in [`CatchUps::retries`].
    AwaitsRetry,
    /// It has the page of this request, which other subscriptions may share.
    Held { request: u64, page: Arc<HeldPage> },
}

/// A page in the form in which it is sent.
#[derive(Debug)]
pub(super) struct HeldPage {
    /// The messages, in a log of their own, so that the delivery loop reads them like those of a topic log.
    pub(super) log: TopicLog,
    /// The offset to which the cursor moves once the page is sent.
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
    queued: BTreeMap<Ticket, SubIndex>,
    /// Number of its subscriptions with an unanswered request, including those that have ended since.
    requests: usize,
    /// Number of its pages that have arrived, and are not sent yet.
    held: usize,
    /// The memory for pages was scarce when it got its last one. A further page might then only displace one
    /// that is not sent yet.
    is_memory_scarce: bool,
    /// It is in [`CatchUps::eligible`].
    is_listed: bool,
}

impl ClientPages {
    fn may_request(&self) -> bool {
        let is_within_limit = self.requests + self.held < CLIENT_PAGES_MAX && self.has_memory();
        match self.queued.keys().next().map(|ticket| ticket.urgency) {
            None => false,
            // The held pages can't be sent before this one has arrived, so waiting for them to go would be a
            // deadlock.
            Some(Urgency::Urgent) => is_within_limit || self.requests == 0,
            Some(Urgency::Normal) => is_within_limit,
        }
    }

    /// Whether memory allows it a further page. It may always have one, or it would never catch up.
    const fn has_memory(&self) -> bool {
        self.held == 0 || !self.is_memory_scarce
    }
}

impl CatchUp {
    pub(super) fn page(&self) -> Option<&HeldPage> {
        if let Phase::Held { page, .. } = &self.phase { Some(page) } else { None }
    }
}

impl HeldPage {
    /// Stores the messages of a page for a subscription to `topic_log` at `cursor`. Returns `None` if another
    /// node has sent an invalid page. The replay and the open gap of `catch_up` are those from before this
    /// page.
    fn new(topic_log: &TopicLog, cursor: Position, page: &Page, catch_up: &CatchUp) -> Option<Self> {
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
        let mut log =
            TopicLog::new(&topic_log.name(), topic_log.channel, topic_log.home, topic_log.source, state);
        log.note_overflow(losses.overflow_to);
        for (offset, entry) in &page.messages {
            // The page may come from another node, and `append` would panic on offsets that do not ascend.
            if *offset <= last {
                return None;
            }
            // A message follows the previous one directly, unless a matching message may have been between
            // them.
            let prev = topic_log.lane.last_offset(last, losses.to.min(Offset(offset.0 - 1)));
            log.append(&Arrival { position: log.position(*offset), prev, entry });
            last = *offset;
        }
        // A gap that goes on beyond this page would reach the client in one piece for each page. So the
        // cursor stops at the last message, and the gap is carried over to the next page.
        let does_gap_continue = page.losses.to > page.to || open_gap.to >= page.to;
        let to = if does_gap_continue { last } else { page.to };
        let open_gap = if does_gap_continue { losses.up_to(page.to) } else { Losses::default() };
        // A page with messages beyond its own end is invalid too.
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

    /// Lets a subscription that reads pages begin with a short one.
    pub(super) fn set_enough(&mut self, subscriber: SubscriberRef, enough: Option<NonZeroU32>) {
        self.all.entry(subscriber).and_modify(|catch_up| catch_up.enough = enough);
    }

    fn may_request(&self, requests_max: usize) -> bool {
        self.requests.len() < requests_max && self.eligible.has_user(|user| self.readers.may_request(user))
    }

    /// When a page can be requested, or a request has to be repeated.
    pub(super) fn wake(&self, requests_max: usize) -> Wake {
        Wake::now_if(self.may_request(requests_max)).min(Wake::at(self.retries.front().map(|(at, _)| *at)))
    }

    pub(super) fn remove(&mut self, subscriber: SubscriberRef) {
        self.set_phase(subscriber, Phase::Idle);
        self.all.remove(&subscriber);
    }

    /// Lets no further subscription join the requests that are unanswered now.
    pub(super) fn close_requests(&mut self) {
        self.joinable.clear();
    }

    /// Queues a subscription of `user` that wants to request a page.
    fn enqueue(&mut self, subscriber: SubscriberRef, user: UserKey) {
        self.clients.entry(subscriber.client).or_default().user = user;
        self.last_ticket += 1;
        let ticket = Ticket { urgency: self.get(subscriber).urgency, number: self.last_ticket };
        self.set_phase(subscriber, Phase::Queued(ticket));
    }

    /// Makes the next page of a subscription urgent, unless it has got that page or has ended since.
    fn mark_urgent(&mut self, subscriber: SubscriberRef) {
        let Some(catch_up) = self.all.get_mut(&subscriber) else { return };
        if catch_up.page().is_some() {
            return;
        }
        catch_up.urgency = Urgency::Urgent;
        if let Phase::Queued(Ticket { urgency: Urgency::Normal, number }) = catch_up.phase {
            self.set_phase(subscriber, Phase::Queued(Ticket { urgency: Urgency::Urgent, number }));
        }
    }

    /// A further subscription whose page is requested together with an urgent one, because its client is
    /// likely to need them all.
    fn next_prefetch(&self, slot: ClientSlot, requests_max: usize) -> Option<SubscriberRef> {
        let client = &self.clients[&slot];
        let is_allowed = client.requests < CLIENT_PAGES_MAX
            && client.has_memory()
            && self.requests.len() < requests_max
            && self.readers.may_request(client.user);
        let sub = client.queued.values().next().filter(|_| is_allowed)?;
        Some(SubscriberRef { client: slot, sub: *sub })
    }

    /// While memory is scarce, a client pays for an urgent page beyond its limit with one of its own. That is
    /// the page of the same partition that it needs last, or else its oldest one.
    fn evict_own_page(&mut self, id: ConnectionId, partition: PartitionId, cursors: &Cursors) {
        let slot = id.slot;
        let client = &self.clients[&slot];
        if client.held < CLIENT_PAGES_MAX || !client.is_memory_scarce {
            return;
        }
        let [first, last] = [0, SubIndex::MAX].map(|sub| SubscriberRef { client: slot, sub });
        let held = self.all.range(first..=last).filter_map(|(subscriber, catch_up)| {
            let Phase::Held { request, page } = &catch_up.phase else { return None };
            // `Some` sorts after `None`, so the maximum is in the same partition if any page is.
            let needed_at = (page.log.partition == partition).then_some(cursors[subscriber.sub].cursor);
            Some((needed_at, Reverse(*request), *subscriber))
        });
        let (.., evicted) = held.max().expect("the client has pages");
        self.set_phase(evicted, Phase::Idle);
        debug!(
            client = ?id,
            subscription = cursors[evicted.sub].id.0,
            "dropping an unsent page for an urgent one"
        );
    }

    /// Changes the phase of a subscription, and keeps the queues and counters in step with it.
    fn set_phase(&mut self, subscriber: SubscriberRef, phase: Phase) {
        let client = self.clients.entry(subscriber.client).or_default();
        let CatchUp { phase: current, urgency, .. } =
            self.all.get_mut(&subscriber).expect("the subscription reads pages");
        // The first match undoes what the old phase has counted, and the second one counts the new phase.
        match std::mem::replace(current, phase) {
            Phase::Queued(ticket) => _ = client.queued.remove(&ticket),
            Phase::Held { request: number, page } => {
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
            Phase::Held { request: number, page } => {
                *urgency = Urgency::Normal;
                client.held += 1;
                let holders = self.held.entry(*number).or_default();
                // A shared page is counted once.
                self.held_bytes += if holders.is_empty() { page.memory() } else { 0 };
                holders.insert(subscriber);
            }
            Phase::Idle | Phase::AwaitsRetry => {}
        }
        self.update_client(subscriber.client);
    }

    /// Lists a client as eligible if it may send a request, and removes its state once that is empty.
    fn update_client(&mut self, slot: ClientSlot) {
        let client = self.clients.entry(slot).or_default();
        if client.may_request() && !std::mem::replace(&mut client.is_listed, true) {
            self.eligible.push(client.user, slot);
        } else if client.queued.is_empty() && client.requests + client.held == 0 && !client.is_listed {
            self.clients.remove(&slot);
        }
    }

    /// The subscription that may request a page next. The caller has to change its phase.
    fn next_queued(&mut self) -> Option<SubscriberRef> {
        loop {
            let (_, slot) = self.eligible.pop_from(|user| self.readers.may_request(user))?;
            let client = self.clients.entry(slot).or_default();
            client.is_listed = false;
            let next = client.queued.values().next();
            if let Some(sub) = next.copied().filter(|_| client.may_request()) {
                return Some(SubscriberRef { client: slot, sub });
            }
            // Its subscriptions have ended, or it has reached a limit, since it was listed.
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
        // A subscription may have ended, and another one may have taken its index.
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
            self.clients.values().all(|client| client.is_listed || !client.may_request()),
            "a client that may request a page is not listed"
        );
    }
}

/// How a subscription reads this log.
#[inline]
pub(super) fn reads_of(log: &TopicLog, turn: &Turn) -> Reads {
    Reads::of(log, turn.config.classes.class(log.partition.class))
}

/// Whether a subscription to a log with only the latest messages has to read a page next, because the log
/// does not continue at its cursor.
pub(super) fn is_before_log(log: &TopicLog, cursor: Position, next_index: u64, now: Time) -> bool {
    // A cursor from an earlier generation first gets the gap for that, which needs no page.
    cursor.generation == log.generation()
        && log.next_step(cursor, next_index, now).is_some_and(|step| step.gap.is_some())
}

impl Subscriptions<'_> {
    /// Lets a subscription read pages from its cursor on. `replay` is `None` if it has only fallen before its
    /// topic log. The first request is queued here, and sent after the commits of the turn.
    pub(super) fn begin_catch_up(&mut self, subscriber: SubscriberRef, replay: Option<Replay>) {
        let id = self.clients.id(subscriber.client);
        let knows_ranges = self.clients[subscriber.client].knows_ranges;
        let sub = &mut self.clients[subscriber.client].cursors[subscriber.sub];
        let SubState::Active { reads_pages, has_delivered, .. } = &mut sub.state else {
            unreachable!("a waiting subscription catches up")
        };
        *reads_pages = true;
        let log = &self.logs[sub.log];
        debug!(
            client = ?id,
            subscription = sub.id.0,
            topic = topic_for_log(&log.text),
            partition = %log.partition,
            position = %sub.cursor,
            head = %log.head(),
            ?replay,
            "switching to pages"
        );
        let head = log.head().offset;
        // A subscription that has delivered before has fallen behind, so each gap from now on shows that it
        // is too slow.
        let began_at = if *has_delivered { Offset(0) } else { head };
        let reads_to = replay.map(|replay| replay.to).filter(|to| *to > head).unwrap_or_default();
        // A page of history that is read backwards drops its first items, and would drop the gap with them.
        let is_backwards =
            replay.is_some_and(|replay| matches!(replay.kind, ReplayKind::Seek(Seek::Recent { .. })));
        let ranges = (knows_ranges && log.filter && !is_backwards).then(|| Ranges::new(began_at));
        self.state.catch_ups.all.insert(
            subscriber,
            CatchUp {
                replay,
                replay_end: replay.map(|replay| replay.to),
                began_at,
                reads_to,
                open_gap: Losses::default(),
                ranges: Cell::new(ranges),
                enough: None,
                urgency: Urgency::Normal,
                phase: Phase::Idle,
            },
        );
        self.state.catch_ups.enqueue(subscriber, self.clients.ledger.user_key(subscriber.client));
    }

    /// Gives a subscription a page without messages, for the offsets after `from` and up to `to`. A cursor
    /// from an earlier generation gets the gap for that from it, and any other only a progress.
    pub(super) fn hold_empty_page(&mut self, subscriber: SubscriberRef, from: Offset, to: Offset) {
        let log = &self.logs[self.clients[subscriber.client].cursors[subscriber.sub].log];
        let catch_ups = &mut self.state.catch_ups;
        let page = Page { to, messages: Vec::new(), losses: Losses::default(), replay: None };
        let held = HeldPage::new(log, log.position(from), &page, catch_ups.get(subscriber));
        catch_ups.last_request += 1;
        let phase = Phase::Held {
            request: catch_ups.last_request,
            page: Arc::new(held.expect("an empty page is valid")),
        };
        catch_ups.set_phase(subscriber, phase);
    }

    /// Continues the subscriptions that have run out of messages, and exchanges requests and pages with the
    /// feeds. Called after the commits of a turn.
    pub(super) fn advance_catch_ups(&mut self) {
        self.retry_pages();
        while let Some(subscriber) = self.state.exhausted.pop_front() {
            self.continue_reading(subscriber);
        }
        for subscriber in self.state.awaited_pages.drain(..) {
            self.state.catch_ups.mark_urgent(subscriber);
        }
        self.request_queued_pages();
        self.feeds().answer_page_requests();
        while let Some((number, page)) = self.feeds.poll_page() {
            self.handle_page(number, page);
        }
    }

    /// Continues the subscriptions whose pause after a failed request is over.
    fn retry_pages(&mut self) {
        let now = self.turn.now;
        while let Some((_, subscriber)) = self.state.catch_ups.retries.pop_front_if(|(at, _)| *at <= now) {
            // The subscription may have ended during the pause.
            let catch_up = self.state.catch_ups.all.get(&subscriber);
            if catch_up.is_some_and(|catch_up| matches!(catch_up.phase, Phase::AwaitsRetry)) {
                self.state.catch_ups.set_phase(subscriber, Phase::Idle);
                self.continue_reading(subscriber);
            }
        }
    }

    /// Sends the requests of queued subscriptions, as far as the limits and one share of the turn allow.
    fn request_queued_pages(&mut self) {
        let work_max = self.turn.end_of_share();
        let requests_max = self.turn.config.page_requests_max();
        while self.turn.work < work_max
            && self.state.catch_ups.may_request(requests_max)
            && let Some(subscriber) = self.state.catch_ups.next_queued()
        {
            self.request_page(subscriber);
            // An urgent page may exceed the limit of its client, which may have to give up a page for it. Its
            // other queued subscriptions get their requests at the same time.
            if self.state.catch_ups.get(subscriber).urgency == Urgency::Urgent {
                let id = self.clients.id(subscriber.client);
                let cursors = &self.clients[subscriber.client].cursors;
                let partition = self.logs[cursors[subscriber.sub].log].partition;
                self.state.catch_ups.evict_own_page(id, partition, cursors);
                while let Some(other) = self.state.catch_ups.next_prefetch(subscriber.client, requests_max) {
                    self.request_page(other);
                }
            }
        }
    }

    /// Requests the next page of a subscription, or lets it join a request for the same page.
    fn request_page(&mut self, subscriber: SubscriberRef) {
        self.turn.work += work::SUBSCRIPTION;
        let catch_ups = &mut self.state.catch_ups;
        let sub = &self.clients[subscriber.client].cursors[subscriber.sub];
        let CatchUp { replay, open_gap, enough, .. } = *catch_ups.get(subscriber);
        // The cursor stays before an open gap, but earlier pages have searched up to its end.
        let after = Position { offset: sub.cursor.offset.max(open_gap.to), ..sub.cursor };
        catch_ups.last_request += 1;
        let new_number = catch_ups.last_request;
        let done = self.state.done.after(subscriber, after);
        // A replay, an open gap and what a group has done belong to one subscription, and change its page.
        let is_joinable = replay.is_none() && after == sub.cursor && done.is_empty() && enough.is_none();
        let number = if is_joinable {
            *catch_ups.joinable.entry((self.logs.id(sub.log), after)).or_insert(new_number)
        } else {
            new_number
        };
        catch_ups.set_phase(subscriber, Phase::Requested(number));
        if number == new_number {
            catch_ups.readers.begin(number, self.clients.ledger.user_key(subscriber.client));
            let request =
                PageRequest { name: self.logs[sub.log].name(), after, replay, done: done.to_vec(), enough };
            self.feeds().request_page(number, Box::new(request));
        }
    }

    /// Decides where a subscription that may read pages gets its next messages from. It may have ended, or
    /// got a page, since it ran out. It either queues a request for a page, or returns to its topic log and
    /// is woken. Nothing changes while it has a page to send or waits for one.
    fn continue_reading(&mut self, subscriber: SubscriberRef) {
        self.turn.work += work::SUBSCRIPTION;
        let Some(sub) = self.clients.sub(subscriber).filter(|sub| !sub.is_waiting()) else { return };
        let log = &self.logs[sub.log];
        let cursor = sub.cursor;
        let index = log.index_after(cursor);
        // `Reads::Latest` means that the log is only a cache, so the messages that it lacks may still be
        // retained.
        let needs_page =
            reads_of(log, self.turn) == Reads::Latest && is_before_log(log, cursor, index, self.turn.now);
        let Some(catch_up) = self.state.catch_ups.all.get_mut(&subscriber) else {
            if needs_page {
                return self.begin_catch_up(subscriber, None);
            }
            // The log has changed since, for example by beginning a new generation.
            return self.clients.wake_subscriber(subscriber);
        };
        match &catch_up.phase {
            // The rest of its page has to be sent first.
            Phase::Held { page, .. } if page.log.position(page.to) > cursor => return,
            // Its next page is on its way.
            Phase::Queued(_) | Phase::Requested(_) | Phase::AwaitsRetry => return,
            Phase::Held { page, .. } => catch_up.open_gap = page.open_gap,
            Phase::Idle => {}
        }
        let scanned_to = cursor.offset.max(catch_up.open_gap.to);
        // The replay is over when its end is reached. It also ends with its generation, because its offsets
        // mean nothing in the next one.
        catch_up.replay.take_if(|replay| replay.to <= scanned_to || cursor.generation < log.generation());
        let is_unfinished = scanned_to < catch_up.reads_to && cursor.generation == log.generation();
        if needs_page || is_unfinished || catch_up.replay.is_some() {
            return self.state.catch_ups.enqueue(subscriber, self.clients.ledger.user_key(subscriber.client));
        }
        debug!(
            client = ?self.clients.id(subscriber.client),
            subscription = sub.id.0,
            topic = topic_for_log(&log.text),
            partition = %log.partition,
            position = %cursor,
            head = %log.head(),
            "switching from pages to the live log"
        );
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
    pub(crate) fn request_own_page(&mut self, reader: OwnReader, request: PageRequest) {
        self.feeds().request_page(OWN_REQUESTS[reader as usize], Box::new(request));
    }

    /// Handles the answer to the request with this number. `page` is `None` if no replica could serve it, and
    /// the request is then repeated after a pause. Otherwise all subscriptions that wait for the page hold it
    /// and are woken, and older unsent pages may be dropped to make room.
    pub fn handle_page(&mut self, number: u64, page: Option<Box<Page>>) {
        if let Some(reader) = OWN_REQUESTS.iter().position(|own| *own == number) {
            self.state.own_pages[reader] = Some(page.ok_or(Unavailable));
            return;
        }
        let catch_ups = &mut self.state.catch_ups;
        let subscribers = catch_ups.end_request(number);
        catch_ups.readers.end(number, page.as_deref(), self.turn.now);
        self.turn.work += subscribers.len() as u64 * work::MATCH;
        let Some(first) = subscribers.first().copied() else {
            debug!(request = number, "ignoring a page whose subscriptions have ended");
            return;
        };
        // Subscriptions that share a request have the same log and cursor, so the first one stands for all.
        let id = self.clients.id(first.client);
        let sub = &self.clients[first.client].cursors[first.sub];
        let log = &self.logs[sub.log];
        let is_served = page.is_some();
        let hold = |page: &Page| HeldPage::new(log, sub.cursor, page, catch_ups.get(first)).map(Arc::new);
        let Some((held, page)) = page.as_deref().and_then(hold).zip(page) else {
            debug!(
                client = ?id,
                subscription = sub.id.0,
                partition = %log.partition,
                after = %sub.cursor,
                reason = if is_served { "its offsets are invalid" } else { "no replica can serve it" },
                "requesting a page again"
            );
            for subscriber in subscribers {
                catch_ups.retries.push_back((self.turn.now + RETRY, subscriber));
                catch_ups.set_phase(subscriber, Phase::AwaitsRetry);
            }
            return;
        };
        debug!(
            client = ?id,
            subscription = sub.id.0,
            partition = %log.partition,
            after = %sub.cursor,
            to = page.to.0,
            messages = page.messages.len(),
            lost_to = page.losses.to.0,
            subscribers = subscribers.len(),
            "page received"
        );
        self.turn.stats.add(Stat::Pages, 1);
        let growth = if page.messages.is_empty() { NonZeroU32::MIN } else { PAGE_GROWTH };
        // The held page has its own copy of the messages, so their entries can be used again.
        for (_, entry) in page.messages {
            self.turn.work += work::MATCH + work::of_bytes(entry.copied_bytes());
            self.outbox.entries().release(entry);
        }
        // The page says how the replay goes on. A request with a replay is not shared, so there is no other
        // subscription to update.
        catch_ups.all.entry(first).and_modify(|catch_up| catch_up.replay = page.replay);
        let bytes_max = ShardConfig::pages_bytes_max(self.turn.config.messages_bytes_max);
        let is_scarce = catch_ups.held_bytes + held.memory() > bytes_max / 2;
        for subscriber in subscribers {
            catch_ups.clients.entry(subscriber.client).or_default().is_memory_scarce = is_scarce;
            catch_ups.all.entry(subscriber).and_modify(|catch_up| {
                catch_up.enough = catch_up.enough.and_then(|count| count.checked_mul(growth));
            });
            catch_ups.set_phase(subscriber, Phase::Held { request: number, page: Arc::clone(&held) });
            self.clients.wake_subscriber(subscriber);
        }
        // The oldest pages are dropped while the memory exceeds its limit. The last one stays: a page with a
        // large message may exceed the limit alone, and would be read again for ever.
        while catch_ups.held_bytes > bytes_max
            && catch_ups.held.len() > 1
            && let Some(holder) = catch_ups.held.values().next().and_then(BTreeSet::first).copied()
        {
            debug!(
                client = ?self.clients.id(holder.client),
                held_bytes = catch_ups.held_bytes,
                bytes_max,
                "dropping an unsent page for lack of memory"
            );
            // Its cursor is still pending, so it asks again as soon as its client can take more.
            catch_ups.set_phase(holder, Phase::Idle);
        }
    }
}
