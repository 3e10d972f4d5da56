//! Publishes from the call to their result, over all connections.
//!
//! ```text
//!   waiting ──fits──► queue ──first sent──► sent ──acked, refused, deadline──► result
//!   (not accepted)    (accepted)            (numbered; sent again, in order,
//!                                            on each new connection)
//! ```
//!
//! A publish gets its producer sequence numbers, one for each key, when it is first sent. So numbers have no
//! holes and grow in the order of ids. The queue is limited by messages and bytes, `sent` by numbers.

use super::credentials::Refresh;
use super::outputs::Notice;
use crate::config::{Config, millis};
use crate::error::{KeysError, PublishError, RefusalError};
use crate::ids::PublishId;
use crate::publish::{Publish, Published};
use crate::receipt::Receipt;
use multibeam_wire::limits::DEDUP_WINDOW;
use multibeam_wire::{self as wire, Generation, Keys, Outcome};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

#[derive(Debug)]
struct Message {
    publish: Publish,
    /// The newest request for a token when the publish was made. The publish belongs to the user of that
    /// token.
    made_in: Refresh,
    /// `None` for no deadline.
    deadline_ms: Option<u64>,
    /// End of the time to live.
    expires_ms: Option<u64>,
}

impl Message {
    /// With an idempotency key, another client may have stored the message already.
    fn allow_for_earlier_attempts(&self, error: RefusalError) -> RefusalError {
        if self.publish.idempotency_key_option().is_some() {
            RefusalError { outcome: Outcome::Unknown, ..error }
        } else {
            error
        }
    }

    /// When the publish ends if it is not sent before.
    fn unsent_until_ms(&self) -> Option<u64> {
        self.deadline_ms.into_iter().chain(self.expires_ms).min()
    }
}

#[derive(Debug)]
struct Sent {
    message: Message,
    number: u64,
    first_sent_in: Generation,
    /// Receipt from the current connection, of a publish without keys.
    receipt: Option<Receipt>,
}

/// The publish to send next.
#[derive(Clone, Copy, Debug)]
pub(super) struct Front<'a> {
    message: &'a Message,
    number: u64,
    retry_of: Option<Generation>,
}

impl<'a> Front<'a> {
    /// The keys, borrowed by [`Self::frame`].
    pub(super) fn keys(&self) -> Vec<&'a str> {
        self.message.publish.keys().iter().map(String::as_str).collect()
    }

    /// The frame to send. The time to live is at least 1 ms: a publish that was sent before is sent again
    /// even after it, because only the answer tells whether it is stored.
    pub(super) fn frame(&self, keys: &'a [&'a str], now_ms: u64) -> wire::Publish<'a> {
        let left_ms = |expires_ms: u64| expires_ms.saturating_sub(now_ms).clamp(1, wire::limits::TTL_MS_MAX);
        wire::Publish {
            number: self.number,
            topic: self.message.publish.topic(),
            keys: Keys::new(keys),
            retry_of: self.retry_of,
            ttl_ms: self.message.expires_ms.map(left_ms),
            idempotency_key: self.message.publish.idempotency_key_option(),
            headers: self.message.publish.headers(),
            is_last_value: self.message.publish.is_last_value(),
            body: self.message.publish.body(),
        }
    }
}

/// Publishes that have not ended.
#[derive(Debug)]
pub(super) struct Publishes {
    messages_max: usize,
    bytes_max: usize,
    numbers_max: u64,
    deadline_ms: Option<u64>,
    next_id: u64,
    next_number: u64,
    waiting: BTreeMap<PublishId, Message>,
    queue: BTreeMap<PublishId, Message>,
    sent: BTreeMap<PublishId, Sent>,
    /// The part of `sent` that was not yet sent on the current connection.
    to_resend: BTreeSet<PublishId>,
    /// Publishes past their deadline that the node has not answered on the current connection, and how many
    /// numbers each uses. They still count against the limit.
    abandoned: BTreeMap<PublishId, u64>,
    /// Deadlines and ends of times to live.
    timers: BTreeSet<(u64, PublishId)>,
    /// Size of `queue` and `sent`.
    bytes: usize,
    /// Numbers used by `sent` and `abandoned`.
    numbers: u64,
    /// Newest generation of the receipts on the current connection. The node may learn of it after its
    /// WELCOME.
    generation: Generation,
}

impl Publishes {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            messages_max: config.publish_queue_messages_max,
            bytes_max: config.publish_queue_bytes_max,
            numbers_max: config.publish_in_flight_max as u64,
            deadline_ms: config.publish_deadline.map(millis),
            next_id: 1,
            next_number: 1,
            waiting: BTreeMap::new(),
            queue: BTreeMap::new(),
            sent: BTreeMap::new(),
            to_resend: BTreeSet::new(),
            abandoned: BTreeMap::new(),
            timers: BTreeSet::new(),
            bytes: 0,
            numbers: 0,
            generation: Generation(0),
        }
    }

    /// Adds a publish that was checked.
    pub(super) fn push(
        &mut self,
        publish: Publish,
        made_in: Refresh,
        now_ms: u64,
        notices: &mut VecDeque<Notice>,
    ) -> PublishId {
        let id = PublishId(self.next_id);
        self.next_id += 1;
        let deadline_ms = publish.deadline_option().map(millis).or(self.deadline_ms);
        let message = Message {
            deadline_ms: deadline_ms.map(|deadline_ms| now_ms + deadline_ms),
            expires_ms: publish.ttl_option().map(|ttl| now_ms + millis(ttl)),
            publish,
            made_in,
        };
        self.timers.extend(message.unsent_until_ms().map(|due_ms| (due_ms, id)));
        self.waiting.insert(id, message);
        self.expire(now_ms, notices);
        id
    }

    /// Whether a publish of this size would be accepted at once.
    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        self.waiting.is_empty() && self.fits(bytes)
    }

    /// Number and size of the accepted messages that have not ended.
    pub(super) fn held(&self) -> (usize, usize) {
        (self.queue.len() + self.sent.len(), self.bytes)
    }

    /// Removes a publish that is not yet accepted. Has no effect on others.
    pub(super) fn cancel(&mut self, id: PublishId, notices: &mut VecDeque<Notice>) {
        if let Some(message) = self.waiting.remove(&id) {
            self.forget_timer(message.unsent_until_ms(), id);
            self.admit(notices);
        }
    }

    /// Prepares to send all of `sent` again on a new connection.
    pub(super) fn handle_connected(&mut self) {
        self.to_resend = self.sent.keys().copied().collect();
        self.numbers -= std::mem::take(&mut self.abandoned).values().sum::<u64>();
        self.sent.values_mut().for_each(|sent| sent.receipt = None);
        self.generation = Generation(0);
        self.invariants();
    }

    /// The next publish to send on the current connection, if limits allow it. A publish is held back until
    /// the token that it needs has arrived. `token` is the refresh that produced the present one.
    pub(super) fn front(&self, token: Refresh) -> Option<Front<'_>> {
        if let Some(&id) = self.to_resend.first() {
            let Sent { message, number, first_sent_in, .. } = self.sent.get(&id)?;
            return Some(Front { message, number: *number, retry_of: Some(*first_sent_in) });
        }
        let (_, message) = self.queue.first_key_value().filter(|(_, message)| message.made_in <= token)?;
        let numbers = message.publish.numbers();
        let oldest = self.sent.first_key_value().map_or(self.next_number, |(_, sent)| sent.number);
        if self.next_number + numbers - oldest > DEDUP_WINDOW as u64 {
            // The cluster could no longer recognise a repetition of the oldest publish.
            return None;
        }
        if self.numbers > 0 && self.numbers + numbers > self.numbers_max {
            return None;
        }
        Some(Front { message, number: self.next_number, retry_of: None })
    }

    /// The front was sent to a node whose WELCOME had this generation. Returns its id, and whether it was
    /// sent before.
    pub(super) fn front_sent(&mut self, generation: Generation) -> Option<(PublishId, bool)> {
        if let Some(id) = self.to_resend.pop_first() {
            return Some((id, true));
        }
        let (id, message) = self.queue.pop_first()?;
        self.forget_timer(message.unsent_until_ms(), id);
        self.timers.extend(message.deadline_ms.map(|due_ms| (due_ms, id)));
        let number = self.next_number;
        let numbers = message.publish.numbers();
        self.next_number += numbers;
        self.numbers += numbers;
        let first_sent_in = generation.max(self.generation);
        let sent = Sent { message, number, first_sent_in, receipt: None };
        self.sent.insert(id, sent);
        self.invariants();
        Some((id, false))
    }

    /// Stores the position of a publish without keys.
    pub(super) fn handle_receipt(&mut self, id: PublishId, receipt: Receipt) {
        self.generation = self.generation.max(receipt.position.generation);
        if let Some(sent) = self.sent.get_mut(&id) {
            sent.receipt = Some(receipt);
        }
    }

    /// The node has answered a publish with keys; `results` are in their order. Returns whether the message
    /// is stored for all of them. Has no effect if the publish had already ended.
    pub(super) fn handle_results(
        &mut self,
        id: PublishId,
        results: Vec<Result<Receipt, RefusalError>>,
        notices: &mut VecDeque<Notice>,
    ) -> bool {
        let generations = results.iter().flatten().map(|receipt| receipt.position.generation);
        self.generation = generations.fold(self.generation, Generation::max);
        let Some(sent) = self.sent.get(&id) else { return false };
        let result = if results.len() != sent.message.publish.keys().len() {
            Err(PublishError::Unknown)
        } else if results.iter().all(Result::is_ok) {
            Ok(Published { receipts: results.into_iter().flatten().collect() })
        } else {
            let allow = |error| sent.message.allow_for_earlier_attempts(error);
            Err(KeysError { results: results.into_iter().map(|result| result.map_err(allow)).collect() }
                .into())
        };
        let stored = result.is_ok();
        self.end_sent(id, result, notices);
        stored
    }

    /// The node has acknowledged the publish. Returns false if it had already ended.
    pub(super) fn handle_stored(&mut self, id: PublishId, notices: &mut VecDeque<Notice>) -> bool {
        let result = match self.sent.get(&id) {
            Some(Sent { message, .. }) if !message.publish.keys().is_empty() => Err(PublishError::Unknown),
            Some(Sent { receipt, .. }) => Ok(Published { receipts: receipt.iter().copied().collect() }),
            None => {
                self.forget_abandoned(id);
                return false;
            }
        };
        let stored = result.is_ok();
        self.end_sent(id, result, notices);
        stored
    }

    fn end_sent(
        &mut self,
        id: PublishId,
        result: Result<Published, PublishError>,
        notices: &mut VecDeque<Notice>,
    ) {
        self.remove_sent(id);
        notices.push_back(Notice::PublishEnded(id, result));
        self.admit(notices);
    }

    /// The node has refused the publish. Has no effect if it had already ended.
    pub(super) fn handle_refusal(
        &mut self,
        id: PublishId,
        error: RefusalError,
        notices: &mut VecDeque<Notice>,
    ) {
        if let Some(sent) = self.sent.get(&id) {
            let error = PublishError::Refused(sent.message.allow_for_earlier_attempts(error));
            self.end_sent(id, Err(error), notices);
        } else {
            self.forget_abandoned(id);
        }
    }

    pub(super) fn next_deadline_ms(&self) -> Option<u64> {
        self.timers.first().map(|&(due_ms, _)| due_ms)
    }

    /// Ends publishes whose deadline or time to live is over.
    pub(super) fn expire(&mut self, now_ms: u64, notices: &mut VecDeque<Notice>) {
        while let Some(&(_, id)) = self.timers.first().filter(|(due_ms, _)| *due_ms <= now_ms) {
            let carried = !self.to_resend.contains(&id);
            let error = if let Some(sent) = self.remove_sent(id) {
                if carried {
                    let numbers = sent.message.publish.numbers();
                    self.abandoned.insert(id, numbers);
                    self.numbers += numbers;
                }
                PublishError::Unknown
            } else if let Some(message) = self.remove_unsent(id) {
                let expired = message.expires_ms.is_some_and(|expires_ms| expires_ms <= now_ms);
                if expired { PublishError::Expired } else { PublishError::TimedOut }
            } else {
                unreachable!("timer without a publish")
            };
            notices.push_back(Notice::PublishEnded(id, Err(error)));
        }
        self.admit(notices);
    }

    /// Ends the publishes of a former user. None of them may be waiting for an answer on a connection that
    /// stays.
    pub(super) fn end_of_former_user(
        &mut self,
        is_former: impl Fn(Refresh) -> bool,
        notices: &mut VecDeque<Notice>,
    ) {
        let sent = self.sent.iter().map(|(id, sent)| (id, &sent.message));
        let all = sent.chain(&self.queue).chain(&self.waiting);
        let former: Vec<PublishId> =
            all.filter(|(_, message)| is_former(message.made_in)).map(|(id, _)| *id).collect();
        for id in former {
            let was_sent = self.remove_sent(id).is_some();
            self.remove_unsent(id);
            notices.push_back(Notice::PublishEnded(id, Err(PublishError::UserChanged { was_sent })));
        }
        self.admit(notices);
    }

    /// Ends all publishes, because the client is closed.
    pub(super) fn close(&mut self, notices: &mut VecDeque<Notice>) {
        self.to_resend.clear();
        self.abandoned.clear();
        self.timers.clear();
        self.bytes = 0;
        self.numbers = 0;
        for id in std::mem::take(&mut self.sent).into_keys() {
            notices.push_back(Notice::PublishEnded(id, Err(PublishError::Unknown)));
        }
        for unsent in [&mut self.queue, &mut self.waiting] {
            for id in std::mem::take(unsent).into_keys() {
                notices.push_back(Notice::PublishEnded(id, Err(PublishError::Closed)));
            }
        }
    }

    fn fits(&self, bytes: usize) -> bool {
        let (messages, held_bytes) = self.held();
        // A message that is larger than the queue is accepted alone.
        messages == 0 || (messages < self.messages_max && held_bytes + bytes <= self.bytes_max)
    }

    fn remove_sent(&mut self, id: PublishId) -> Option<Sent> {
        let sent = self.sent.remove(&id)?;
        self.to_resend.remove(&id);
        self.forget_timer(sent.message.deadline_ms, id);
        self.bytes -= sent.message.publish.bytes();
        self.numbers -= sent.message.publish.numbers();
        Some(sent)
    }

    fn forget_abandoned(&mut self, id: PublishId) {
        self.numbers -= self.abandoned.remove(&id).unwrap_or(0);
        self.invariants();
    }

    fn remove_unsent(&mut self, id: PublishId) -> Option<Message> {
        let queued = self.queue.remove(&id);
        self.bytes -= queued.as_ref().map_or(0, |message| message.publish.bytes());
        let message = queued.or_else(|| self.waiting.remove(&id))?;
        self.forget_timer(message.unsent_until_ms(), id);
        Some(message)
    }

    fn forget_timer(&mut self, due_ms: Option<u64>, id: PublishId) {
        let had_timer = due_ms.is_none_or(|due_ms| self.timers.remove(&(due_ms, id)));
        assert!(had_timer, "no timer for {id:?}");
    }

    fn admit(&mut self, notices: &mut VecDeque<Notice>) {
        while let Some((_, first)) = self.waiting.first_key_value() {
            let bytes = first.publish.bytes();
            if !self.fits(bytes) {
                break;
            }
            let Some((id, message)) = self.waiting.pop_first() else { break };
            self.bytes += bytes;
            self.queue.insert(id, message);
            notices.push_back(Notice::PublishAccepted(id));
        }
        self.invariants();
    }

    pub(super) fn invariants(&self) {
        let (messages, bytes) = self.held();
        assert!(messages <= self.messages_max);
        assert!(bytes <= self.bytes_max || messages == 1);
        assert!(self.numbers <= DEDUP_WINDOW as u64);
        debug_assert!(self.to_resend.iter().all(|id| self.sent.contains_key(id)));
        if cfg!(debug_assertions) {
            let publishes = || self.sent.values().map(|sent| &sent.message.publish);
            let queued = self.queue.values().map(|message| message.publish.bytes()).sum::<usize>();
            let abandoned = self.abandoned.values().sum::<u64>();
            assert_eq!(publishes().map(Publish::numbers).sum::<u64>() + abandoned, self.numbers);
            assert_eq!(publishes().map(Publish::bytes).sum::<usize>() + queued, self.bytes);
        }
        if let (Some((last_queued, _)), Some((first_waiting, _))) =
            (self.queue.last_key_value(), self.waiting.first_key_value())
        {
            assert!(last_queued < first_waiting);
        }
    }
}
