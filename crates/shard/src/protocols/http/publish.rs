//! [`Publishing`]: passes the messages of a call to the broker, and collects their results.

use multibeam_broker::clients::requests::{Answer, Receipt};
use multibeam_broker::commands::call::{CallMessage, CallResult};
use multibeam_broker::commands::command::{PublishRefusal, PublishResult};
use multibeam_broker::interface::{Broker, Halted, Ordered, PublishOrder, Retry};
use multibeam_broker::numbers::RequestNumber;
use multibeam_broker::turn::work;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::limits::KEYS_MAX;
use multibeam_wire::{ErrorCode, Headers, Keys, Outcome, Publish, flow};
use std::ops::Range;
use tracing::debug;

/// The result of a message that was not passed on when the call ended.
const UNSENT: PublishRefusal = PublishRefusal { code: ErrorCode::Deadline, outcome: Outcome::NotStored };

/// The result of one that was passed on, and has no answer yet.
const UNANSWERED: PublishRefusal = PublishRefusal { code: ErrorCode::Deadline, outcome: Outcome::Unknown };

#[derive(Debug)]
pub(super) struct Publishing {
    /// The request and the sequence number of the first message.
    first_request: RequestNumber,
    first_number: u64,
    /// For each message that was passed on, where its topics are in `results`.
    sent: Vec<Range<usize>>,
    results: Vec<PublishResult>,
    /// Set if the call has an idempotency key.
    order: Option<PublishOrder>,
    /// The call exceeds the publish rate, so no message is passed on.
    is_refused: bool,
}

/// Whether the order of a call allows its next message to be passed on.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextMessage {
    MayFollow,
    /// It waits for the results of the earlier messages.
    Waits,
    /// An earlier message has failed. The call ends as if it were late, and its caller retries.
    MustNotFollow,
}

/// Adapts the results of a call with an idempotency key, which may be a retry. An earlier attempt may have
/// stored any valid message.
pub(super) fn allow_for_earlier_attempts(results: &mut [PublishResult]) {
    for refusal in results.iter_mut().filter_map(|result| result.as_mut().err()) {
        if !is_invalid(refusal.code) {
            refusal.outcome = Outcome::Unknown;
        }
    }
}

/// Whether every attempt of a message is refused with this code.
const fn is_invalid(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::BodyTooLong
            | ErrorCode::HeadersInvalid
            | ErrorCode::TopicInvalid
            | ErrorCode::KeysInvalid
            | ErrorCode::TopicReserved
    )
}

/// The sequence numbers that the messages before the one at `index` take. Each takes as many as it could have
/// keys, also an invalid one. So if a caller corrects a message and repeats the request with the same key,
/// the other messages are still recognised.
const fn numbers_before(index: usize, message: &CallMessage) -> u64 {
    ((index + message.invalid_before) * KEYS_MAX) as u64
}

impl Publishing {
    /// Takes the sequence numbers after `last_number`. A call that may be retried needs an `order`. The
    /// publish rate applies to the call as a whole, because every retry counts all of its messages again. If
    /// the call exceeds the rate, all its messages are refused by the first [`Publishing::advance`].
    pub(super) fn new(
        broker: &mut Broker<'_>,
        id: ConnectionId,
        messages: &[CallMessage],
        last_number: &mut u64,
        order: Option<PublishOrder>,
        now: Time,
    ) -> Self {
        let topics = messages.iter().map(CallMessage::topics).sum();
        let first_request = broker.client(id).last_request().plus(1);
        let first_number = *last_number + 1;
        *last_number += messages.last().map_or(0, |last| numbers_before(messages.len(), last));
        let refused = broker.count_batch(id, topics, now).err();
        if let Some(code) = refused {
            debug!(client = ?id, messages = topics, code = code.label(), "refusing a batch of publishes");
        }
        // Each message has this result until it is passed on.
        let initial = refused.map_or(UNSENT, |code| PublishRefusal { code, outcome: Outcome::NotStored });
        let results = vec![Err(initial); topics];
        Self { first_request, first_number, sent: Vec::new(), results, order, is_refused: refused.is_some() }
    }

    /// Collects results, and passes further messages on. Returns the results once all messages have theirs,
    /// or the call can't go on. `is_late` means that the deadline of the call has passed, so open messages
    /// keep [`UNSENT`] or [`UNANSWERED`]. Returns `None` while the call goes on, and for a client that was
    /// closed before its first message.
    pub(super) fn advance(
        &mut self,
        broker: &mut Broker<'_>,
        id: ConnectionId,
        messages: &[CallMessage],
        is_late: bool,
        now: Time,
    ) -> Option<CallResult> {
        broker.expire_requests(id, now);
        self.receive(broker, id, now);
        if self.is_refused {
            return Some(CallResult::Published(std::mem::take(&mut self.results)));
        }
        let next = self.check_order(broker, id);
        let is_late = is_late || next == NextMessage::MustNotFollow;
        if !is_late && next == NextMessage::MayFollow {
            self.send_remaining(broker, id, messages, now);
        }
        let client = broker.client(id);
        let has_ended = if client.accepts_input() {
            is_late || (self.sent.len() == messages.len() && client.are_requests_done())
        } else {
            // The client was closed, but some of its messages may be stored, and the caller has to learn
            // that.
            !self.sent.is_empty()
        };
        has_ended.then(|| CallResult::Published(std::mem::take(&mut self.results)))
    }

    /// After a change of the classes, the next message may go to another partition than its predecessor, and
    /// so can't name that. It waits for the results of all earlier ones instead, and then begins a new order.
    fn check_order(&mut self, broker: &mut Broker<'_>, id: ConnectionId) -> NextMessage {
        if !self.order.as_ref().is_some_and(|order| order.is_outdated(&broker.turn().config.classes)) {
            return NextMessage::MayFollow;
        }
        if !broker.client(id).are_requests_done() {
            return NextMessage::Waits;
        }
        let sent = &self.results[..self.sent.last().map_or(0, |range| range.end)];
        if sent.iter().any(|result| result.is_err_and(|refusal| !is_invalid(refusal.code))) {
            return NextMessage::MustNotFollow;
        }
        self.order = Some(PublishOrder::new(&broker.turn().config.classes));
        NextMessage::MayFollow
    }

    /// Passes messages on until the client stalls or closes.
    fn send_remaining(
        &mut self,
        broker: &mut Broker<'_>,
        id: ConnectionId,
        messages: &[CallMessage],
        now: Time,
    ) {
        while let Some(message) = messages.get(self.sent.len()) {
            let may_send = broker
                .find_client(id)
                .is_some_and(|client| client.accepts_input() && client.stalled().is_none());
            if !may_send || self.send(broker, id, message, now).is_err() {
                return;
            }
        }
    }

    /// Passes the next message to the broker, whose refusal or receipt arrives later. With [`Halted`], the
    /// client is stalled or closing, and the message was not taken.
    fn send(
        &mut self,
        broker: &mut Broker<'_>,
        id: ConnectionId,
        message: &CallMessage,
        now: Time,
    ) -> Result<(), Halted> {
        broker.require_share(id)?;
        broker.check_request(id, now)?;
        broker.turn().work += work::FRAME;
        let start = self.sent.last().map_or(0, |range| range.end);
        let keys: Vec<&str> = message.keys.iter().map(String::as_str).collect();
        let publish = Publish {
            keys: Keys::new(&keys),
            ttl_ms: message.ttl_ms,
            headers: Headers::from_encoded(&message.headers),
            is_last_value: message.is_last_value,
            ..Publish::new(
                self.first_number + numbers_before(self.sent.len(), message),
                &message.topic,
                &message.body,
            )
        };
        broker.publish_in_batch(
            id,
            &publish,
            self.order.as_mut().map(|order| Ordered { order, retry: Retry::Always }),
            flow::credit((message.headers.len() + message.body.len()) as u32),
            now,
        )?;
        self.results[start..start + message.topics()].fill(Err(UNANSWERED));
        self.sent.push(start..start + message.topics());
        Ok(())
    }

    /// Takes the receipts and answers of the client, and stores them as the results of their messages.
    fn receive(&mut self, broker: &mut Broker<'_>, id: ConnectionId, now: Time) {
        let mut out = broker.outgoing(id, now);
        // A receipt stands for `count` consecutive requests that were stored at consecutive offsets.
        for Receipt { first, count, mut stored } in out.client().receipts().copied() {
            for request in (0..count).map(|step| first.plus(step)) {
                self.results_of(request).fill(Ok(stored));
                stored.position.offset.0 += 1;
            }
        }
        let receipts = out.client().receipts().count();
        out.receipts_sent(receipts);
        while let Some(answer) = out.client().first_answer() {
            match answer {
                Answer::Refused { request, code, outcome } => {
                    self.results_of(request).fill(Err(PublishRefusal { code, outcome }));
                }
                // A message with keys has one result for each key.
                Answer::Results { request } => {
                    self.results_of(request).copy_from_slice(out.client().results(request))
                }
                Answer::Connected { .. }
                | Answer::Authorized
                | Answer::SubscriptionAuthorized { .. }
                | Answer::Unsubscribed { .. }
                | Answer::Subscribed { .. } => {}
            }
            out.answer_sent();
        }
        broker.end_output(id, now);
    }

    /// The results of the message with this request, one for each of its topics. The requests of a call are
    /// consecutive.
    fn results_of(&mut self, request: RequestNumber) -> &mut [PublishResult] {
        let topics = self.sent[self.first_request.distance(request) as usize].clone();
        &mut self.results[topics]
    }
}
