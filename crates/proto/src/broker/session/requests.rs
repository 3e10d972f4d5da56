//! Requests of a client: open ones, their answers and receipts, and the cumulative acknowledgement.
//!
//! The tables are allocated on demand. They are freed when they are empty; for a session that publishes, only
//! once it is idle.

use crate::broker::command::{PublishRefusal, Stored};
use crate::broker::config::ShardConfig;
use crate::class::PartitionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::limits::{DEDUP_WINDOW, RECEIPT_RANGES_MAX};
use multibeam_wire::{ErrorCode, KeyResult, Offset, Outcome, Position, Receipt, Seq, SubscriptionId};
use std::collections::VecDeque;

/// An unsent answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    Welcome {
        /// With the addresses of other nodes.
        names_nodes: bool,
    },
    /// The latest token was accepted.
    Authorized,
    /// The subscription has started. `request` is `None` for the system subscription.
    Subscribed {
        request: Option<Seq>,
        subscription: SubscriptionId,
    },
    Refused {
        request: Seq,
        code: ErrorCode,
        outcome: Outcome,
    },
    /// What became of the messages of a publish with keys, see [`Requests::results`].
    Results {
        request: Seq,
    },
}

impl Answer {
    /// The request that it answers.
    fn request(self) -> Option<Seq> {
        match self {
            Self::Welcome { .. } | Self::Authorized => None,
            Self::Subscribed { request, .. } => request,
            Self::Refused { request, .. } | Self::Results { request } => Some(request),
        }
    }
}

/// The client's sequenced frames after the last acknowledged one.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    /// Cumulative acknowledgement.
    done: Seq,
    /// Whether the session has published; then its tables are kept while it is active.
    publishes: bool,
    busy: Option<Box<Busy>>,
}

#[derive(Debug, Default)]
struct Busy {
    /// Requests `done + 1`, `done + 2`, …; the first is never done.
    open: VecDeque<Request>,
    /// Credit of the publishes in `open`, see [`multibeam_wire::flow::credit`].
    credit: u64,
    /// Number of keys of the publishes in `open`. Each has a result of its own.
    keys: usize,
    answers: VecDeque<Answer>,
    receipts: VecDeque<Receipt>,
}

impl Busy {
    fn is_idle(&self) -> bool {
        self.open.is_empty() && self.answers.is_empty() && self.receipts.is_empty()
    }
}

/// Size of the empty tables.
pub(crate) const TABLES_BYTES: usize = size_of::<Busy>();

/// Size of an open request.
pub(crate) const REQUEST_BYTES: usize = size_of::<Request>();

#[derive(Debug)]
struct Request {
    state: State,
    credit: u32,
    /// Why a publish was not stored.
    refused: Option<PublishRefusal>,
    /// Set for a publish with keys.
    keys: Option<Box<KeyResults>>,
}

#[derive(Debug)]
struct KeyResults {
    /// Home shards that have not returned their results.
    parts: usize,
    /// In the order of the keys.
    results: Box<[KeyResult]>,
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
    fn busy(&mut self) -> &mut Busy {
        self.busy.get_or_insert_default()
    }

    /// Sequence number of the last frame received.
    pub(crate) fn last(&self) -> Seq {
        self.done.plus(self.len() as u32)
    }

    /// Cumulative acknowledgement.
    pub(crate) fn done(&self) -> Seq {
        self.done
    }

    /// Number of requests after `done`.
    pub(crate) fn len(&self) -> usize {
        self.busy.as_ref().map_or(0, |busy| busy.open.len())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether the session has to stop reading until a request is answered.
    pub(crate) fn are_full(&self, config: &ShardConfig) -> bool {
        let Some(busy) = &self.busy else { return false };
        busy.open.len() >= config.requests_in_flight_max
            || busy.credit >= config.publish_window_bytes.into()
            || busy.keys >= DEDUP_WINDOW
            || busy.receipts.len() >= RECEIPT_RANGES_MAX
    }

    /// Adds the next sequenced frame and returns its number.
    pub(crate) fn open(&mut self, credit: u32, deadline: Option<Time>) -> Seq {
        // Only publishes have a deadline.
        self.publishes |= deadline.is_some();
        let request = Request { state: State::Waiting(deadline), credit, refused: None, keys: None };
        let busy = self.busy();
        busy.open.push_back(request);
        busy.credit += u64::from(credit);
        self.last()
    }

    /// Adds a publish with this number of keys. `parts` home shards will return results.
    pub(crate) fn open_keys(&mut self, credit: u32, deadline: Time, keys: usize, parts: usize) -> Seq {
        let seq = self.open(credit, Some(deadline));
        let missing = KeyResult::Refused { code: ErrorCode::Deadline as u16, outcome: Outcome::Unknown };
        let busy = self.busy();
        busy.keys += keys;
        if let Some(request) = busy.open.back_mut() {
            request.keys = Some(Box::new(KeyResults { parts, results: vec![missing; keys].into() }));
        }
        seq
    }

    fn find(&mut self, seq: Seq) -> Option<&mut Request> {
        let at = self.done.next().distance(seq);
        let busy = self.busy.as_mut()?;
        usize::try_from(at).ok().and_then(|at| busy.open.get_mut(at))
    }

    /// Whether request `seq` is still in progress.
    pub(crate) fn waits(&mut self, seq: Seq) -> bool {
        self.find(seq).is_some_and(|request| matches!(request.state, State::Waiting(_)))
    }

    /// Sets the result of a publish without keys.
    pub(crate) fn publish_ended(&mut self, seq: Seq, result: Result<Stored, PublishRefusal>) {
        if let Some(request) = self.find(seq) {
            request.refused = result.err();
        }
    }

    /// Sets the results of one home shard, each with the index of its key. Returns whether all have answered.
    pub(crate) fn keys_ended(
        &mut self,
        seq: Seq,
        results: impl Iterator<Item = (usize, Result<Stored, PublishRefusal>)>,
    ) -> bool {
        let Some(keys) = self.find(seq).and_then(|request| request.keys.as_mut()) else { return false };
        for (index, result) in results {
            keys.results[index] = match result {
                Ok(Stored { partition, position, replicas }) => {
                    let (partition, replicas) = (partition.number(), replicas.into());
                    KeyResult::Stored { partition, position, replicas }
                }
                Err(PublishRefusal { code, outcome }) => KeyResult::Refused { code: code as u16, outcome },
            };
        }
        keys.parts -= 1;
        keys.parts == 0
    }

    /// Results of a publish with keys.
    pub(crate) fn results(&self, seq: Seq) -> &[KeyResult] {
        let at = self.done.next().distance(seq) as usize;
        let request = self.busy.as_ref().and_then(|busy| busy.open.get(at));
        request.and_then(|request| request.keys.as_ref()).map_or(&[], |keys| &keys.results)
    }

    /// Answers a publish that has ended. A stored one needs only the acknowledgement.
    pub(crate) fn answer_publish(&mut self, request: Seq) {
        let Some(publish) = self.find(request) else { return };
        if publish.keys.is_some() {
            self.answer(Answer::Results { request });
        } else if let Some(PublishRefusal { code, outcome }) = publish.refused {
            self.answer(Answer::Refused { request, code, outcome });
        } else {
            self.finish(request);
        }
    }

    /// The deadline of a publish has passed. What has no result may be stored.
    pub(crate) fn expire(&mut self, request: Seq) {
        let refusal = PublishRefusal { code: ErrorCode::Deadline, outcome: Outcome::Unknown };
        self.publish_ended(request, Err(refusal));
        self.answer_publish(request);
    }

    /// Marks a request as done. Returns whether the cumulative acknowledgement has advanced.
    pub(crate) fn finish(&mut self, seq: Seq) -> bool {
        if let Some(request) = self.find(seq) {
            request.state = State::Done;
        }
        let before = self.done;
        self.pop_done();
        self.done != before
    }

    fn pop_done(&mut self) {
        let Some(busy) = &mut self.busy else { return };
        while let Some(request) = busy.open.pop_front_if(|request| request.state == State::Done) {
            busy.credit -= u64::from(request.credit);
            busy.keys -= request.keys.map_or(0, |keys| keys.results.len());
            self.done = self.done.next();
        }
    }

    /// The acknowledgement after `done` once the request `answered` is done too.
    pub(crate) fn done_with(&self, done: Seq, answered: Seq) -> Seq {
        if done.next() != answered {
            return done;
        }
        let Some(busy) = &self.busy else { return answered };
        let behind = self.done.distance(answered).max(0) as usize;
        let finished = busy.open.iter().skip(behind).take_while(|request| request.state == State::Done);
        answered.plus(finished.count() as u32)
    }

    /// The earliest deadline.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        // Deadlines are in ascending order. Requests without a deadline are answered by this node without
        // delay.
        self.busy.as_ref()?.open.iter().find_map(|request| match request.state {
            State::Waiting(deadline) => deadline,
            State::Answered | State::Done => None,
        })
    }

    /// The first request whose deadline has passed.
    pub(crate) fn overdue(&self, now: Time) -> Option<Seq> {
        let is_overdue = |request: &Request| match request.state {
            State::Waiting(Some(deadline)) => deadline <= now,
            State::Waiting(None) | State::Answered | State::Done => false,
        };
        let at = self.busy.as_ref()?.open.iter().position(is_overdue)?;
        Some(self.done.plus(at as u32 + 1))
    }

    /// Queues an answer. A subscription may be refused after its request is done.
    pub(crate) fn answer(&mut self, answer: Answer) {
        if let Some(request) = answer.request() {
            let known = self.find(request);
            let is_refusal = matches!(answer, Answer::Refused { .. });
            debug_assert!(known.is_some() || is_refusal, "answer to {request:?}, which is already done");
            if let Some(request) = known {
                request.state = State::Answered;
            }
        }
        self.busy().answers.push_back(answer);
    }

    /// Queues AUTHORIZED unless one waits: its content is made when it is sent.
    pub(crate) fn answer_token(&mut self) {
        if !self.busy().answers.contains(&Answer::Authorized) {
            self.busy().answers.push_back(Answer::Authorized);
        }
    }

    /// More partitions of an answered subscription have begun.
    pub(crate) fn answer_again(&mut self, subscription: SubscriptionId) {
        let answer = Answer::Subscribed { request: None, subscription };
        let is_same = |queued: &Answer| match queued {
            Answer::Subscribed { subscription: queued, .. } => *queued == subscription,
            Answer::Welcome { .. } | Answer::Authorized | Answer::Refused { .. } | Answer::Results { .. } => {
                false
            }
        };
        // The content is made when it is sent.
        if !self.busy().answers.iter().any(is_same) {
            self.busy().answers.push_back(answer);
        }
    }

    /// Removes the unsent SUBSCRIBED of a subscription that has ended, or of all if `ended` is `None`. Their
    /// requests are done.
    pub(crate) fn withdraw(&mut self, ended: Option<SubscriptionId>) {
        let begun = |answer: &Answer| match answer {
            Answer::Subscribed { subscription, .. } => ended.is_none_or(|ended| ended == *subscription),
            Answer::Welcome { .. } | Answer::Authorized | Answer::Refused { .. } | Answer::Results { .. } => {
                false
            }
        };
        while let Some(busy) = &mut self.busy
            && let Some(at) = busy.answers.iter().position(begun)
        {
            if let Some(Answer::Subscribed { request: Some(request), .. }) = busy.answers.remove(at) {
                self.finish(request);
            }
        }
    }

    /// Unsent answers in order.
    pub(crate) fn answers(&self) -> impl Iterator<Item = Answer> + '_ {
        self.busy.iter().flat_map(|busy| busy.answers.iter().copied())
    }

    pub(crate) fn has_answers(&self) -> bool {
        self.busy.as_ref().is_some_and(|busy| !busy.answers.is_empty() || !busy.receipts.is_empty())
    }

    /// Removes the first answer, which was sent. Its request is done.
    pub(crate) fn answer_sent(&mut self) {
        let sent = self.busy.as_mut().and_then(|busy| busy.answers.pop_front());
        if let Some(request) = sent.and_then(Answer::request) {
            self.finish(request);
        }
    }

    /// Adds a receipt for request `seq`.
    pub(crate) fn stored(&mut self, seq: Seq, stored: Stored) {
        let Stored { partition, position, replicas } = stored;
        let partition = PartitionId::number(partition);
        let later = u64::from(mutations::on(Mutation::ReceiptOffByOne));
        let position = Position { offset: Offset(position.offset.0 + later), ..position };
        let receipts = &mut self.busy().receipts;
        if let Some(last) = receipts.back_mut() {
            let next = Offset(last.position.offset.0 + u64::from(last.count));
            let follows = last.seq.plus(last.count) == seq
                && last.partition == partition
                && position == Position { offset: next, ..last.position };
            if follows {
                last.count += 1;
                return;
            }
        }
        receipts.push_back(Receipt { seq, count: 1, partition, position, replicas: replicas.into() });
    }

    /// Unsent receipts.
    pub(crate) fn receipts(&mut self) -> &[Receipt] {
        match &mut self.busy {
            Some(busy) => busy.receipts.make_contiguous(),
            None => &[],
        }
    }

    /// Removes the first `count` receipts, which were sent.
    pub(crate) fn receipts_taken(&mut self, count: usize) {
        if let Some(busy) = &mut self.busy {
            busy.receipts.drain(..count);
        }
    }

    /// Frees the tables if they are empty. For a session that publishes, only if `found_idle`.
    pub(crate) fn release_memory(&mut self, found_idle: bool) {
        if (found_idle || !self.publishes) && self.busy.as_ref().is_some_and(|busy| busy.is_idle()) {
            self.busy = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn acknowledgement_covers_the_longest_finished_prefix(count in 1usize..40, order in proptest::collection::vec(0usize..40, 1..80)) {
            let mut requests = Requests::default();
            let seqs: Vec<Seq> = (0..count).map(|n| requests.open(n as u32, None)).collect();
            let mut finished = vec![false; count];
            for n in order {
                let n = n % count;
                finished[n] = true;
                requests.finish(seqs[n]);
                let prefix = finished.iter().take_while(|done| **done).count();
                prop_assert_eq!(requests.done(), Seq(prefix as u32));
                prop_assert_eq!(requests.last(), Seq(count as u32));
                let credit: usize = (prefix..count).sum();
                prop_assert_eq!(requests.busy.as_ref().map_or(0, |busy| busy.credit), credit as u64);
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
        assert!(!requests.waits(a) && requests.waits(b));
        assert_eq!(requests.overdue(Time(25)), Some(b));
        requests.finish(b);
        assert_eq!(requests.done(), Seq(0));
        requests.finish(a);
        assert_eq!(requests.done(), Seq(2));
    }

    #[test]
    fn publish_with_keys_is_answered_once_with_a_result_for_each_key() {
        let mut requests = Requests::default();
        let seq = requests.open_keys(9, Time(10), 3, 2);
        let stored = Stored { partition: PartitionId::default(), position: Position::new(1, 7), replicas: 1 };
        let refusal = PublishRefusal { code: ErrorCode::TopicsMax, outcome: Outcome::NotStored };
        assert!(!requests.keys_ended(seq, [(1, Ok(stored))].into_iter()));
        assert!(requests.keys_ended(seq, [(0, Err(refusal)), (2, Ok(stored))].into_iter()));
        requests.answer_publish(seq);
        assert!(requests.answers().eq([Answer::Results { request: seq }]));
        let stored = KeyResult::Stored { partition: 0, position: Position::new(1, 7), replicas: 1 };
        let refused = KeyResult::Refused { code: ErrorCode::TopicsMax as u16, outcome: Outcome::NotStored };
        assert_eq!(requests.results(seq), [refused, stored, stored]);
        requests.answer_sent();
        assert!(requests.done() == seq && requests.results(seq).is_empty());
    }

    #[test]
    fn keys_with_a_result_have_it_at_the_deadline_too() {
        let mut requests = Requests::default();
        let seq = requests.open_keys(9, Time(10), 2, 2);
        let stored = Stored { partition: PartitionId::default(), position: Position::new(1, 7), replicas: 1 };
        requests.keys_ended(seq, [(1, Ok(stored))].into_iter());
        requests.expire(seq);
        assert!(requests.answers().eq([Answer::Results { request: seq }]) && !requests.waits(seq));
        let stored = KeyResult::Stored { partition: 0, position: Position::new(1, 7), replicas: 1 };
        let late = KeyResult::Refused { code: ErrorCode::Deadline as u16, outcome: Outcome::Unknown };
        assert_eq!(requests.results(seq), [late, stored]);
    }

    #[test]
    fn consecutive_receipts_are_merged() {
        let mut requests = Requests::default();
        let stored = |offset| Stored {
            partition: PartitionId::default(),
            position: Position::new(1, offset),
            replicas: 1,
        };
        for (seq, offset) in [(1, 10), (2, 11), (3, 13), (5, 14)] {
            requests.stored(Seq(seq), stored(offset));
        }
        let ranges: Vec<_> =
            requests.receipts().iter().map(|r| (r.seq.0, r.count, r.position.offset.0)).collect();
        assert_eq!(ranges, [(1, 2, 10), (3, 1, 13), (5, 1, 14)]);
    }
}
