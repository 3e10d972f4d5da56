//! The requests of a client: open requests, unsent answers and receipts, and the number up to which all
//! requests are done.
//!
//! The tables are allocated on demand, and freed when they are empty. A client that publishes keeps them
//! until it is idle.
//!
//! A request counts as done when it has succeeded without needing an answer, or when its answer was sent.

use crate::commands::command::{PublishRefusal, PublishResult, Stored};
use crate::config::ShardConfig;
use crate::numbers::{DeliveryNumber, RequestNumber};
use multibeam_model::Time;
use multibeam_model::mutations::{self, Mutation};
use multibeam_wire::limits::{DEDUP_WINDOW, RECEIPT_RANGES_MAX, REQUESTS_IN_FLIGHT_MAX};
use multibeam_wire::{ErrorCode, Offset, Outcome, Position, SubscriptionId};
use std::collections::VecDeque;

/// The result of a publish whose deadline has passed. The message may still have been stored.
const LATE: PublishRefusal = PublishRefusal { code: ErrorCode::Deadline, outcome: Outcome::Unknown };

/// Consecutive publishes that were stored at consecutive offsets.
#[derive(Clone, Copy, Debug)]
pub struct Receipt {
    pub first: RequestNumber,
    pub count: u32,
    /// Where the first of them is stored.
    pub stored: Stored,
}

/// An unsent answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The client is admitted.
    Connected {
        /// Whether the answer includes the addresses of other nodes.
        names_nodes: bool,
    },
    /// The latest token was accepted.
    Authorized,
    /// The token of a subscription was accepted, and is valid for this long.
    SubscriptionAuthorized {
        request: RequestNumber,
        subscription: SubscriptionId,
        valid_ms: u32,
    },
    /// The shard has ended a subscription, because the client has lost the right to it.
    Unsubscribed {
        subscription: SubscriptionId,
        code: ErrorCode,
    },
    /// The subscription has started. `request` is `None` for the system subscription.
    Subscribed {
        request: Option<RequestNumber>,
        subscription: SubscriptionId,
    },
    Refused {
        request: RequestNumber,
        code: ErrorCode,
        outcome: Outcome,
    },
    /// The results of a publish with keys, see `Requests::results`.
    Results {
        request: RequestNumber,
    },
}

impl Answer {
    /// The subscription whose start it reports.
    const fn started(self) -> Option<SubscriptionId> {
        if let Self::Subscribed { subscription, .. } = self { Some(subscription) } else { None }
    }

    /// The request that it answers.
    fn request(self) -> Option<RequestNumber> {
        match self {
            Self::Connected { .. } | Self::Authorized | Self::Unsubscribed { .. } => None,
            Self::Subscribed { request, .. } => request,
            Self::Refused { request, .. }
            | Self::Results { request }
            | Self::SubscriptionAuthorized { request, .. } => Some(request),
        }
    }
}

/// A client's requests after the last one that is done. A stored publish needs no answer other than being
/// marked as done.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    /// All requests up to this one are done.
    done: RequestNumber,
    pub(crate) wants_receipts: bool,
    /// Whether the client has published; then its tables are kept while it is active.
    publishes: bool,
    tables: Option<Box<Tables>>,
}

#[derive(Debug, Default)]
struct Tables {
    /// Requests `done + 1`, `done + 2`, …; the first is never done.
    open: VecDeque<Request>,
    /// Credit of the publishes in `open`.
    credit: u64,
    /// Total number of keys of the publishes in `open`. Each key gets its own result.
    keys: usize,
    answers: VecDeque<Answer>,
    receipts: VecDeque<Receipt>,
    /// The last acknowledged delivery and the last request when [`Requests::count_without_ack`] began to
    /// count.
    counted_from: Option<(DeliveryNumber, RequestNumber)>,
}

impl Tables {
    fn is_idle(&self) -> bool {
        self.open.is_empty() && self.answers.is_empty() && self.receipts.is_empty()
    }
}

/// Size of the empty tables.
pub const TABLES_BYTES: usize = size_of::<Tables>();

/// Size of an open request.
pub const REQUEST_BYTES: usize = size_of::<Request>();

#[derive(Debug)]
struct Request {
    state: State,
    credit: u32,
    /// Set for a publish with keys.
    keys: Option<Box<KeyResults>>,
}

#[derive(Debug)]
struct KeyResults {
    /// Number of home shards that have not returned their results yet.
    parts: usize,
    /// In the order of the keys.
    results: Box<[PublishResult]>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// In progress; ends with outcome unknown at the deadline, if there is one.
    Waiting(Option<Time>),
    /// Its answer is queued; it is done when the answer was sent.
    Answered,
    Done,
}

impl Requests {
    /// The tables, which are allocated if there are none.
    fn tables_mut(&mut self) -> &mut Tables {
        self.tables.get_or_insert_default()
    }

    /// The number of the last request.
    pub(crate) fn last(&self) -> RequestNumber {
        self.done.plus(self.len() as u32)
    }

    /// All requests up to this one are done.
    pub(crate) fn done(&self) -> RequestNumber {
        self.done
    }

    /// The number of requests that were read since the first call with this acknowledgement.
    pub(super) fn count_without_ack(&mut self, acked: DeliveryNumber) -> u32 {
        let last = self.last();
        let tables = self.tables_mut();
        tables.counted_from.take_if(|(earlier, _)| *earlier != acked);
        let (_, first) = tables.counted_from.get_or_insert((acked, last));
        last.0.wrapping_sub(first.0)
    }

    /// Number of requests after `done`.
    pub(crate) fn len(&self) -> usize {
        self.tables.as_ref().map_or(0, |tables| tables.open.len())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether all requests are done, and all answers and receipts are sent.
    pub(crate) fn is_idle(&self) -> bool {
        self.tables.as_ref().is_none_or(|tables| tables.is_idle())
    }

    /// Whether the shard has to stop reading from the client until a request is answered.
    pub(crate) fn are_full(&self, config: &ShardConfig) -> bool {
        let Some(tables) = &self.tables else { return false };
        tables.open.len() >= config.requests_in_flight_max
            || tables.credit >= config.publish_window_bytes.into()
            || tables.keys >= DEDUP_WINDOW
            // Not every answer belongs to an open request.
            || tables.answers.len() > 2 * REQUESTS_IN_FLIGHT_MAX
            || tables.receipts.len() >= RECEIPT_RANGES_MAX
    }

    /// Adds the next request and returns its number. `credit` is what it uses of the window for publishes.
    #[inline(always)]
    pub(crate) fn open(&mut self, credit: u32, deadline: Option<Time>) -> RequestNumber {
        // Only publishes have a deadline.
        self.publishes |= deadline.is_some();
        let request = Request { state: State::Waiting(deadline), credit, keys: None };
        let tables = self.tables_mut();
        tables.open.push_back(request);
        tables.credit += u64::from(credit);
        self.last()
    }

    /// Adds the next request, which is not a publish, and returns its number.
    pub(crate) fn open_without_deadline(&mut self) -> RequestNumber {
        let credit = 0;
        let deadline = None;
        self.open(credit, deadline)
    }

    /// Adds a publish with this number of keys. `parts` home shards will return results.
    pub(crate) fn open_keys(
        &mut self,
        credit: u32,
        deadline: Time,
        keys: usize,
        parts: usize,
    ) -> RequestNumber {
        let number = self.open(credit, Some(deadline));
        let tables = self.tables_mut();
        tables.keys += keys;
        if let Some(request) = tables.open.back_mut() {
            // A key whose result has not come by the deadline keeps this one.
            request.keys = Some(Box::new(KeyResults { parts, results: vec![Err(LATE); keys].into() }));
        }
        number
    }

    /// `None` if the request is at or before `done`, and so has left the table.
    fn find(&mut self, number: RequestNumber) -> Option<&mut Request> {
        let at = self.done.plus(1).distance(number);
        let tables = self.tables.as_mut()?;
        usize::try_from(at).ok().and_then(|at| tables.open.get_mut(at))
    }

    /// Whether request `number` is still in progress.
    pub(crate) fn waits(&mut self, number: RequestNumber) -> bool {
        self.find(number).is_some_and(|request| matches!(request.state, State::Waiting(_)))
    }

    /// Whether a request has succeeded, or its answer was sent.
    pub(crate) fn is_done(&self, number: RequestNumber) -> bool {
        let Some(tables) = &self.tables else { return true };
        let Ok(index) = usize::try_from(self.done.plus(1).distance(number)) else { return true };
        tables.open.get(index).is_none_or(|request| request.state == State::Done)
    }

    /// Answers a publish without keys.
    ///
    /// A refusal is queued as an answer. A stored publish is done at once, and gets a receipt only if the
    /// client wants those.
    #[inline(always)]
    pub(super) fn end_publish(&mut self, request: RequestNumber, result: PublishResult) {
        match result {
            Ok(stored) => {
                if self.wants_receipts {
                    self.add_receipt(request, stored);
                }
                self.finish(request);
            }
            Err(refusal) => {
                self.answer(Answer::Refused { request, code: refusal.code, outcome: refusal.outcome })
            }
        }
    }

    /// Stores the results from one home shard, each with the index of its key. If no other shard is
    /// outstanding, answers the publish and returns true.
    pub(super) fn end_keys(
        &mut self,
        request: RequestNumber,
        results: impl Iterator<Item = (usize, PublishResult)>,
    ) -> bool {
        let keys = self
            .find(request)
            .and_then(|request| request.keys.as_mut())
            .expect("the request is a publish with keys");
        results.for_each(|(index, result)| keys.results[index] = result);
        keys.parts -= 1;
        let is_complete = keys.parts == 0;
        if is_complete {
            self.answer(Answer::Results { request });
        }
        is_complete
    }

    /// The results of a publish with keys, in the order of the keys.
    pub(crate) fn results(&self, request: RequestNumber) -> &[PublishResult] {
        let at = self.done.plus(1).distance(request) as usize;
        let request = self.tables.as_ref().and_then(|tables| tables.open[at].keys.as_ref());
        &request.expect("the request is a publish with keys").results
    }

    /// Answers the publishes whose deadlines have passed, and returns their number.
    ///
    /// Their outcome is reported as unknown. A publish with keys keeps the results that have come so far.
    pub(crate) fn expire(&mut self, now: Time) -> u64 {
        let mut expired = 0;
        while let Some(request) = self.overdue(now) {
            if self.find(request).is_some_and(|request| request.keys.is_some()) {
                self.answer(Answer::Results { request });
            } else {
                self.end_publish(request, Err(LATE));
            }
            expired += 1;
        }
        expired
    }

    /// Marks a request as done, unless it is done already.
    #[inline]
    pub(crate) fn finish(&mut self, number: RequestNumber) {
        if let Some(request) = self.find(number) {
            request.state = State::Done;
        }
        self.pop_done();
    }

    /// Moves `done` over the requests at the front that are done, and releases their credit and their keys.
    fn pop_done(&mut self) {
        let Some(tables) = &mut self.tables else { return };
        while let Some(request) = tables.open.pop_front_if(|request| request.state == State::Done) {
            tables.credit -= u64::from(request.credit);
            tables.keys -= request.keys.map_or(0, |keys| keys.results.len());
            self.done = self.done.plus(1);
        }
    }

    /// Returns the number up to which all requests are done once `answered` is, given that all up to `done`
    /// are.
    pub(crate) fn done_with(&self, done: RequestNumber, answered: RequestNumber) -> RequestNumber {
        // An earlier request is still open, so the acknowledgement can't move.
        if done.plus(1) != answered {
            return done;
        }
        let Some(tables) = &self.tables else { return answered };
        let after = self.done.distance(answered).max(0) as usize;
        let finished = tables.open.iter().skip(after).take_while(|request| request.state == State::Done);
        answered.plus(finished.count() as u32)
    }

    /// The earliest deadline.
    #[inline]
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        // Deadlines are in ascending order, except just after a split. A later publish may then expire as
        // late as the one before it. Requests without a deadline are answered by this node without delay.
        self.tables.as_ref()?.open.iter().find_map(|request| match request.state {
            State::Waiting(deadline) => deadline,
            State::Answered | State::Done => None,
        })
    }

    /// The first request whose deadline has passed.
    fn overdue(&self, now: Time) -> Option<RequestNumber> {
        let is_overdue = |request: &Request| match request.state {
            State::Waiting(Some(deadline)) => deadline <= now,
            State::Waiting(None) | State::Answered | State::Done => false,
        };
        let at = self.tables.as_ref()?.open.iter().position(is_overdue)?;
        Some(self.done.plus(at as u32 + 1))
    }

    /// Queues an answer. A subscription may be refused after its request is done.
    pub(crate) fn answer(&mut self, answer: Answer) {
        if let Some(request) = answer.request() {
            let open = self.find(request);
            let is_refusal = matches!(answer, Answer::Refused { .. });
            debug_assert!(open.is_some() || is_refusal, "answer to {request:?}, which is already done");
            if let Some(request) = open {
                request.state = State::Answered;
            }
        }
        self.tables_mut().answers.push_back(answer);
    }

    /// Queues [`Answer::Authorized`] unless one is queued already. Its content is built when it is sent.
    pub(crate) fn answer_token(&mut self) {
        if !self.tables_mut().answers.contains(&Answer::Authorized) {
            self.tables_mut().answers.push_back(Answer::Authorized);
        }
    }

    /// Queues another answer for a subscription, because more of its partitions have started.
    pub(crate) fn answer_again(&mut self, subscription: SubscriptionId) {
        let answer = Answer::Subscribed { request: None, subscription };
        let is_same = |queued: &Answer| queued.started() == Some(subscription);
        // One queued answer is enough, because its content is built when it is sent.
        if !self.tables_mut().answers.iter().any(is_same) {
            self.tables_mut().answers.push_back(answer);
        }
    }

    /// Removes the unsent [`Answer::Subscribed`] of a subscription that has ended. Its content is built from
    /// the cursors when it is sent, and those are gone. Its request is done.
    pub(crate) fn withdraw_subscribed(&mut self, ended: SubscriptionId) {
        self.withdraw_where(|answer| answer.started() == Some(ended));
    }

    /// Takes back the unsent [`Answer::Subscribed`] of a subscription that has to start again. Returns its
    /// request, if it has one, which is in progress again.
    pub(crate) fn recall_subscribed(&mut self, subscription: SubscriptionId) -> Option<RequestNumber> {
        let answers = &mut self.tables.as_mut()?.answers;
        let is_recalled = |answer: &Answer| answer.started() == Some(subscription);
        let request = answers.iter().copied().filter(is_recalled).find_map(Answer::request);
        answers.retain(|answer| !is_recalled(answer));
        self.find(request?)?.state = State::Waiting(None);
        request
    }

    /// Removes the unsent [`Answer::Subscribed`] of all subscriptions, which have ended. Their requests are
    /// done.
    pub(crate) fn withdraw_all_subscribed(&mut self) {
        self.withdraw_where(|answer| answer.started().is_some());
    }

    fn withdraw_where(&mut self, is_withdrawn: impl Fn(&Answer) -> bool) {
        while let Some(tables) = &mut self.tables
            && let Some(at) = tables.answers.iter().position(&is_withdrawn)
        {
            if let Some(Answer::Subscribed { request: Some(request), .. }) = tables.answers.remove(at) {
                self.finish(request);
            }
        }
    }

    /// Unsent answers in order.
    pub(crate) fn answers(&self) -> impl Iterator<Item = Answer> + '_ {
        self.tables.iter().flat_map(|tables| tables.answers.iter().copied())
    }

    pub(crate) fn has_answers(&self) -> bool {
        self.tables.as_ref().is_some_and(|tables| !tables.answers.is_empty() || !tables.receipts.is_empty())
    }

    /// Removes the first answer, which was sent. Its request is done.
    pub(crate) fn answer_sent(&mut self) {
        let sent = self.tables.as_mut().and_then(|tables| tables.answers.pop_front());
        if let Some(request) = sent.and_then(Answer::request) {
            self.finish(request);
        }
    }

    /// Queues the receipt of a publish. It extends the last receipt if both the request and the offset follow
    /// that one directly.
    fn add_receipt(&mut self, request: RequestNumber, mut stored: Stored) {
        stored.position.offset.0 += u64::from(mutations::on(Mutation::ReceiptOffByOne));
        let receipts = &mut self.tables_mut().receipts;
        let continues = |last: &&mut Receipt| {
            let offset = Offset(last.stored.position.offset.0 + u64::from(last.count));
            last.first.plus(last.count) == request
                && (stored.partition, stored.position)
                    == (last.stored.partition, Position { offset, ..last.stored.position })
        };
        match receipts.back_mut().filter(continues) {
            Some(last) => last.count += 1,
            None => receipts.push_back(Receipt { first: request, count: 1, stored }),
        }
    }

    /// Unsent receipts in order.
    pub(crate) fn receipts(&self) -> impl Iterator<Item = &Receipt> {
        self.tables.iter().flat_map(|tables| &tables.receipts)
    }

    /// Removes the first `count` receipts, which were sent.
    pub(crate) fn receipts_sent(&mut self, count: usize) {
        if let Some(tables) = &mut self.tables {
            tables.receipts.drain(..count);
        }
    }

    /// Frees the tables if they are unused, unless the client has ever published. Such a client keeps them,
    /// so that its next publish does not allocate. `acked` is the last delivery that the client has
    /// acknowledged.
    #[inline]
    pub(crate) fn release_memory_unless_publishing(&mut self, acked: DeliveryNumber) {
        if !self.publishes {
            self.release_memory(acked);
        }
    }

    /// Frees the tables if they are empty. They stay while they count the requests since the acknowledgement
    /// `acked`.
    pub(crate) fn release_memory(&mut self, acked: DeliveryNumber) {
        let is_unused = |tables: &Tables| {
            tables.is_idle() && tables.counted_from.is_none_or(|(earlier, _)| earlier != acked)
        };
        if self.tables.as_deref().is_some_and(is_unused) {
            self.tables = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::class::PartitionId;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn acknowledgement_covers_the_longest_finished_prefix(
            count in 1usize..40,
            order in proptest::collection::vec(0usize..40, 1..80),
        ) {
            let mut requests = Requests::default();
            let seqs: Vec<RequestNumber> = (0..count).map(|n| requests.open(n as u32, None)).collect();
            let mut finished = vec![false; count];
            for n in order {
                let n = n % count;
                finished[n] = true;
                requests.finish(seqs[n]);
                let prefix = finished.iter().take_while(|done| **done).count();
                prop_assert_eq!(requests.done(), RequestNumber(prefix as u32));
                prop_assert_eq!(requests.last(), RequestNumber(count as u32));
                let credit: usize = (prefix..count).sum();
                prop_assert_eq!(requests.tables.as_ref().map_or(0, |tables| tables.credit), credit as u64);
            }
        }
    }

    #[test]
    fn only_open_requests_have_deadlines() {
        let mut requests = Requests::default();
        let a = requests.open(1, Some(Time(10)));
        let b = requests.open(1, Some(Time(20)));
        assert_eq!(requests.next_deadline(), Some(Time(10)));
        assert_eq!(requests.overdue(Time(9)), None);
        assert_eq!(requests.overdue(Time(25)), Some(a));
        requests.answer(Answer::Refused { request: a, code: ErrorCode::Deadline, outcome: Outcome::Unknown });
        assert!(!requests.waits(a));
        assert!(requests.waits(b));
        assert_eq!(requests.overdue(Time(25)), Some(b));
        requests.finish(b);
        assert_eq!(requests.done(), RequestNumber(0));
        requests.finish(a);
        assert_eq!(requests.done(), RequestNumber(2));
    }

    #[test]
    fn publish_with_keys_is_answered_once_with_a_result_for_each_key() {
        let mut requests = Requests::default();
        let number = requests.open_keys(9, Time(10), 3, 2);
        let stored = Stored { partition: PartitionId::default(), position: Position::new(1, 7), replicas: 1 };
        let refusal = PublishRefusal { code: ErrorCode::TopicsMax, outcome: Outcome::NotStored };
        assert!(!requests.end_keys(number, [(1, Ok(stored))].into_iter()));
        assert!(requests.end_keys(number, [(0, Err(refusal)), (2, Ok(stored))].into_iter()));
        assert_eq!(requests.answers().collect::<Vec<_>>(), [Answer::Results { request: number }]);
        assert_eq!(requests.results(number), [Err(refusal), Ok(stored), Ok(stored)]);
        requests.answer_sent();
        assert_eq!(requests.done(), number);
    }

    #[test]
    fn keys_with_a_result_have_it_at_the_deadline_too() {
        let mut requests = Requests::default();
        let number = requests.open_keys(9, Time(10), 2, 2);
        let stored = Stored { partition: PartitionId::default(), position: Position::new(1, 7), replicas: 1 };
        requests.end_keys(number, [(1, Ok(stored))].into_iter());
        assert_eq!(requests.expire(Time(10)), 1);
        assert_eq!(requests.answers().collect::<Vec<_>>(), [Answer::Results { request: number }]);
        assert!(!requests.waits(number));
        assert_eq!(requests.results(number), [Err(LATE), Ok(stored)]);
    }

    #[test]
    fn consecutive_receipts_are_merged() {
        let mut requests = Requests::default();
        let stored = |offset| Stored {
            partition: PartitionId::default(),
            position: Position::new(1, offset),
            replicas: 1,
        };
        for (number, offset) in [(1, 10), (2, 11), (3, 13), (5, 14)] {
            requests.add_receipt(RequestNumber(number), stored(offset));
        }
        let ranges: Vec<_> =
            requests.receipts().map(|r| (r.first.0, r.count, r.stored.position.offset.0)).collect();
        assert_eq!(ranges, [(1, 2, 10), (3, 1, 13), (5, 1, 14)]);
    }
}
