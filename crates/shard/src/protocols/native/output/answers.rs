//! Encodes the frames that are not deliveries: receipts, answers, redirects, and the close frame.

use super::Sender;
use super::staged::{Effect, OutputBuilder};
use multibeam_broker::clients::CloseDetail;
use multibeam_broker::clients::requests::{self, Answer};
use multibeam_broker::commands::command::{PublishRefusal, PublishResult, Stored};
use multibeam_broker::numbers::RequestNumber;
use multibeam_broker::subscription::outgoing::{Outgoing, Started};
use multibeam_wire::limits::{PARTITIONS_MAX, PARTS_MAX, RECEIPT_RANGES_MAX};
use multibeam_wire::{
    Addresses, Authorized, Bye, ChannelId, CloseCode, Features, Generation, GoAway, KeyResult, Part, Parts,
    Payload, Position, Receipt, Receipts, Refusal, Reject, Results, Seq, Subscribed, SubscriptionAuthorized,
    SubscriptionId, Topics, Unsubscribed, Welcome,
};
use smallvec::SmallVec;
use smol_str::SmolStr;

/// The first channel for the parts of former partitions, on which nothing is ever sent. The channels of
/// cursors count up from 0 and down from the maximum, and never get here.
const FORMER_CHANNELS_FROM: u32 = 1 << 31;

/// Converts to the 32 bits of the wire format, and saturates.
fn millis(millis: impl TryInto<u32>) -> u32 {
    millis.try_into().unwrap_or(u32::MAX)
}

impl Sender<'_> {
    /// Stages the receipts and the queued answers, in order. They stay queued until they are marked as sent.
    pub(super) fn stage_answers(&mut self, output: &mut OutputBuilder<'_>) {
        self.stage_receipts(output);
        let client = self.out.client();
        for answer in client.answers() {
            if output.is_full() {
                break;
            }
            match answer {
                Answer::Connected { names_nodes } => self.stage_welcome(names_nodes, output),
                Answer::Authorized => {
                    let authorization =
                        client.authorization().expect("only clients with a token get this answer");
                    let wall_ms = self.out.turn().config.access.wall_ms(self.out.now());
                    let valid_ms = millis(authorization.expires_ms.saturating_sub(wall_ms));
                    let topics: Vec<&str> = authorization.topics.iter().collect();
                    output.frame(
                        &Payload::Authorized(Authorized { valid_ms, topics: Topics::new(&topics) }),
                        Effect::Answer,
                    );
                }
                Answer::Subscribed { request, subscription } => {
                    list_parts(&self.out, subscription, &mut self.buffers.parts);
                    let parts = &self.buffers.parts;
                    // The parts that do not fit into SUBSCRIBED go before it, in PARTS frames.
                    let (earlier, last) = parts.split_at(parts.len().saturating_sub(PARTS_MAX));
                    for parts in earlier.chunks(PARTS_MAX) {
                        output.frame(&Payload::Parts(Parts::new(parts)), Effect::Parts);
                    }
                    // The request is done once this frame is sent, so the frame can acknowledge it, which
                    // saves an ACK.
                    if let Some(request) = request {
                        output.ack = Seq(client.done_with(RequestNumber(output.ack.0), request).0);
                    }
                    output.frame(
                        &Payload::Subscribed(Subscribed { subscription, parts: Parts::new(last) }),
                        Effect::Answer,
                    );
                }
                Answer::SubscriptionAuthorized { subscription, valid_ms, .. } => {
                    let authorized = SubscriptionAuthorized { subscription, valid_ms };
                    output.frame(&Payload::SubscriptionAuthorized(authorized), Effect::Answer);
                }
                Answer::Unsubscribed { subscription, code } => {
                    output
                        .frame(&Payload::Unsubscribed(Unsubscribed::new(subscription, code)), Effect::Answer);
                }
                Answer::Refused { request, code, outcome } => {
                    output
                        .frame(&Payload::Error(Refusal::new(Seq(request.0), code, outcome)), Effect::Answer);
                }
                Answer::Results { request } => {
                    let results: Vec<KeyResult> = client.results(request).iter().map(key_result).collect();
                    output.frame(&Payload::Results(Results::new(Seq(request.0), &results)), Effect::Answer);
                }
            }
        }
    }

    /// Stages all receipts, which tell the client where its messages were stored. Receipts are sent no later
    /// than the acknowledgement of their publishes.
    fn stage_receipts(&mut self, output: &mut OutputBuilder<'_>) {
        let ack_before = output.sent_ack;
        let ack = output.ack;
        let receipts = &mut self.buffers.receipts;
        receipts.clear();
        receipts.extend(self.out.client().receipts().map(|receipt| {
            let requests::Receipt { first, count, stored: Stored { partition, position, replicas } } =
                *receipt;
            Receipt {
                seq: Seq(first.0),
                count,
                partition: partition.number(),
                position,
                replicas: replicas.into(),
            }
        }));
        for (at, ranges) in receipts.chunks(RECEIPT_RANGES_MAX).enumerate() {
            // Only the last frame carries the new acknowledgement, or it would cover publishes whose receipts
            // are still to come.
            let is_last_frame = (at + 1) * RECEIPT_RANGES_MAX >= receipts.len();
            output.ack = if is_last_frame { ack } else { ack_before };
            output.frame(&Payload::Receipts(Receipts::new(ranges)), Effect::Receipts(ranges.len()));
        }
    }

    /// Stages the answer to HELLO, with the agreed features and the limits of the session. With
    /// `names_nodes`, it lists the addresses of other nodes.
    fn stage_welcome(&self, names_nodes: bool, output: &mut OutputBuilder<'_>) {
        let client = self.out.client();
        let turn = self.out.turn();
        let flag = |is_set, features| if is_set { features } else { Features::NONE };
        let addresses = if names_nodes { turn.routes().others() } else { SmallVec::new() };
        let welcome = Welcome {
            features: flag(output.compact, Features::COMPACT)
                .with(flag(client.wants_receipts(), Features::RECEIPTS))
                .with(flag(client.knows_ranges(), Features::RANGES))
                .with(flag(names_nodes, Features::NODES))
                .with(flag(client.authorization().is_some(), Features::TOKEN)),
            window_unit: self.session.unit,
            heartbeat_interval_ms: millis(turn.config.heartbeat_interval.as_millis()),
            // Clients return it when they retry a publish.
            generation: Generation(turn.routes().epoch),
            session: turn.session_number(self.out.id()),
            requests_in_flight_max: turn.config.requests_in_flight_max as u32,
            has_lease: turn.has_lease,
            addresses: Addresses::new(&addresses),
            user: client.authorization().map_or("", |authorization| &authorization.subject),
        };
        output.frame(&Payload::Welcome(welcome), Effect::Answer);
    }

    /// Stages GOAWAY, which tells the client to move to another node, or withdraws an earlier GOAWAY.
    pub(super) fn stage_redirect(&self, output: &mut OutputBuilder<'_>) {
        let advice = self.out.redirect_advice();
        let go_away = GoAway {
            reason: advice.reason as u16,
            deadline_ms: millis(advice.deadline.as_millis()),
            retry_after_ms: advice.retry_after_ms,
            addresses: Addresses::new(&advice.addresses),
        };
        output.frame(&Payload::GoAway(go_away), Effect::Redirect);
    }

    /// Stages the last frame: REJECT for a client that was not admitted and should try again, and otherwise
    /// BYE.
    pub(super) fn stage_close(&self, code: CloseCode, output: &mut OutputBuilder<'_>) {
        let detail = code.sentence();
        let code = code as u16;
        match self.out.close_detail() {
            None => output.frame(&Payload::Bye(Bye { code, detail }), Effect::Bye),
            Some(CloseDetail::Text(detail)) => output.frame(&Payload::Bye(Bye { code, detail }), Effect::Bye),
            Some(CloseDetail::Retry { after_ms, addresses }) => {
                let addresses: Vec<&str> = addresses.iter().map(SmolStr::as_str).collect();
                let reject =
                    Reject { code, retry_after_ms: *after_ms, addresses: Addresses::new(&addresses), detail };
                output.frame(&Payload::Reject(reject), Effect::Bye);
            }
        }
    }
}

/// Replaces `parts` by those of a subscription, ordered by partition.
fn list_parts(out: &Outgoing<'_>, subscription: SubscriptionId, parts: &mut Vec<Part>) {
    parts.clear();
    for cursor in out.cursors_of(subscription).filter(|cursor| !cursor.is_hidden) {
        let channel = out.client().channel(cursor.sub);
        let partition = cursor.log.lane_id().number();
        parts.push(match out.started(cursor.sub) {
            Some(Started { from, head, count, has_gap }) => {
                Part { channel, partition, from, head, count, gap: has_gap, waits: false }
            }
            // The partition is out of reach. A further SUBSCRIBED follows when it has started.
            None => waiting_part(channel, partition),
        });
    }
    // The client keeps its position in a partition for as long as that is listed.
    let capacity = PARTITIONS_MAX.saturating_sub(parts.len());
    let former = out.former_ancestors(subscription).into_iter().take(capacity).zip(FORMER_CHANNELS_FROM..);
    parts.extend(former.map(|(partition, channel)| waiting_part(ChannelId(channel), partition.number())));
    parts.sort_unstable_by_key(|part| part.partition);
}

fn waiting_part(channel: ChannelId, partition: u32) -> Part {
    let none = Position::default();
    Part { channel, partition, from: none, head: none, count: 0, gap: false, waits: true }
}

fn key_result(result: &PublishResult) -> KeyResult {
    match *result {
        Ok(Stored { partition, position, replicas }) => {
            KeyResult::Stored { partition: partition.number(), position, replicas: replicas.into() }
        }
        Err(PublishRefusal { code, outcome }) => KeyResult::Refused { code: code as u16, outcome },
    }
}
