//! [`Merge`]: the delivery loop for a client that gets the messages of each partition in one order, across
//! its subscriptions.
//!
//! The partitions are served round-robin. Among the cursors of one partition, this is a k-way merge by
//! position. A message is only sent when no other cursor can have an earlier one. A cursor that has no
//! message at hand sets a `Bound` instead:
//!
//! * A cursor that has not resumed yet may have any message. Its start wakes the client.
//! * A cursor that needs a page has no message before the position after it. The page wakes the client.
//! * A cursor that has read its whole log has no message before the progress of that log, nor before the
//!   watermark of the partition, below which no log of this shard receives a further message. A message or
//!   `order_waits` wakes the client.
//!
//! Feeding all logs in the order of the partition would make the merge unnecessary, but one user with
//! thousands of filters could then delay all others (P11).

use super::delivery::{Blocked, Offered, Served, Sink, Stop};
use super::outgoing::{CursorView, Outgoing};
use crate::turn::work;
use multibeam_model::class::PartitionId;
use multibeam_model::ids::SubIndex;
use multibeam_model::mutations::{self, Mutation};
use multibeam_wire::{Position, SubscriptionId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

/// A [`Sink`] for [`Merge::deliver`].
pub trait OrderedSink: Sink {
    /// Whether a subscription is a member of a group. Its lanes come and go, and so have no place in the
    /// order.
    fn is_member(&self, subscription: SubscriptionId) -> bool;

    /// Whether a subscription may go on although the sink has just refused an earlier message of another one.
    fn may_overtake(&self, subscription: SubscriptionId) -> bool;

    /// After it has refused a message: how many of the next messages, beginning with that one, it wants to
    /// [preview](Self::preview).
    fn take_previews_wanted(&mut self) -> usize;

    /// Shows a message that will be offered later. It does not count as sent.
    fn preview(&mut self, from: &Outgoing<'_>, source: &CursorView<'_>, message: Offered<'_>);
}

/// The buffers of the merge, which all clients of a shard share. It keeps nothing between two calls.
#[derive(Debug, Default)]
pub struct Merge {
    inputs: Vec<Input>,
    heap: Heap,
    /// The subscriptions whose next page holds up their stream.
    awaiting_pages: Vec<SubIndex>,
}

/// For each input of a stream: a position that its next message is not before, and its index in the stream.
type Heap = BinaryHeap<Reverse<(Position, usize)>>;

/// A cursor that takes part in the merge.
#[derive(Clone, Copy, Debug)]
struct Input {
    /// Its partition, and for the lane of a group also its own index.
    stream: (PartitionId, Option<SubIndex>),
    sub: SubIndex,
    subscription: SubscriptionId,
    /// The index in the queue of pending subscriptions: at first its own, and then the lowest of its stream.
    rank: Option<u32>,
    /// Whether it has to be in that queue afterwards.
    is_pending: bool,
    /// Whether its stream has sent anything in this call.
    has_stream_advanced: bool,
}

/// A position beyond which a stream can't go yet, with the cursor that is the reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Bound {
    pub(super) position: Position,
    pub(super) awaits: Awaited,
    pub(super) sub: SubIndex,
}

/// What a cursor needs before its [`Bound`] can move. See the module's documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Awaited {
    Start,
    Page,
    Watermark,
}

/// Why a stream has stopped.
enum Merged {
    Stopped(Stop),
    /// The message at this position lies beyond the bound.
    HeldBack(Position, Bound),
}

impl Merge {
    /// Serves each stream with a pending subscription at most once. After [`Stop::Blocked`], nothing can be
    /// sent until the sink takes messages again or a further subscription is pending. [`Stop::Exhausted`]
    /// means that no stream has anything left. [`Stop::Full`] and [`Stop::TooSlow`] end the call at once, and
    /// the remaining streams stay pending.
    pub fn deliver(&mut self, from: &mut Outgoing<'_>, sink: &mut impl OrderedSink) -> Stop {
        let examined = self.collect(from, sink);
        let mut stop = Stop::Exhausted;
        let mut has_sink_refused = false;
        // `collect` has given all inputs of a stream the same rank, and no two streams have the same one.
        for stream in self.inputs.chunk_by_mut(|a, b| a.rank == b.rank) {
            let sent_before = from.client().sent();
            let all_take_part = |_: &_, _| true;
            let mut merged = merge(stream, &mut self.heap, from, sink, all_take_part);
            if matches!(merged, Merged::Stopped(Stop::Blocked)) {
                has_sink_refused = true;
                stop = Stop::Blocked;
                preview(stream, from, sink);
                // The refusal need not hold up the subscriptions that the sink allows to overtake.
                merged = merge(stream, &mut self.heap, from, sink, |sink, id| sink.may_overtake(id));
            }
            let has_advanced = from.client().sent() != sent_before;
            stream.iter_mut().for_each(|input| input.has_stream_advanced = has_advanced);
            match merged {
                // The order only applies within a stream, so the other streams can still be served.
                Merged::Stopped(Stop::Exhausted | Stop::Blocked) => {}
                Merged::Stopped(end @ (Stop::Full | Stop::TooSlow)) => {
                    stop = end;
                    break;
                }
                Merged::HeldBack(position, bound) => {
                    stop = Stop::Blocked;
                    match bound.awaits {
                        // The start of that cursor wakes the client anyway.
                        Awaited::Start => {}
                        Awaited::Page => self.awaiting_pages.push(bound.sub),
                        Awaited::Watermark => from.await_watermark(bound.sub, position),
                    }
                }
            }
        }
        self.finish(from, has_sink_refused);
        // This is counted last, so that a client with very many subscriptions still has its share of the turn
        // for messages.
        from.turn_mut().work += work::of_subscribers(from.client().cursor_slots()) + examined as u64;
        stop
    }

    /// Moves the pending subscriptions into `inputs`, together with the other cursors of their streams that
    /// may matter, and sorts them by stream. Returns the number of cursors whose logs it has looked at.
    fn collect(&mut self, from: &mut Outgoing<'_>, sink: &impl OrderedSink) -> usize {
        let input = |sub, rank: Option<u32>| {
            let cursor = from.cursor(sub);
            let is_alone = (from.client().is_in_group() && sink.is_member(cursor.subscription))
                || mutations::on(Mutation::SubscriptionsNotMerged);
            let stream = (cursor.log.partition, is_alone.then_some(sub));
            Input {
                stream,
                sub,
                subscription: cursor.subscription,
                rank,
                is_pending: rank.is_some(),
                has_stream_advanced: false,
            }
        };
        let client = from.client();
        let pending = std::iter::successors(client.first_pending(), |sub| client.pending_after(*sub));
        self.inputs.extend(pending.zip(0..).map(|(sub, rank)| input(sub, Some(rank))));
        // A cursor that is not pending matters too if an earlier message for it may still be on its way.
        let is_beyond_watermark = self.inputs.iter().any(|input| from.is_beyond_watermark(input.sub));
        self.inputs.extend(from.unsettled_cursors(is_beyond_watermark).map(|sub| input(sub, None)));
        from.clear_pending();

        let examined = self.inputs.len();
        self.inputs.sort_unstable_by_key(|input| input.stream);
        // Streams are served in the order of their first pending cursors. A stream without one has no rank,
        // and nothing to send.
        for stream in self.inputs.chunk_by_mut(|a, b| a.stream == b.stream) {
            let rank = stream.iter().filter_map(|input| input.rank).min();
            stream.iter_mut().for_each(|input| input.rank = rank);
        }
        self.inputs.retain(|input| input.rank.is_some());
        self.inputs.sort_unstable_by_key(|input| (input.rank, input.subscription));
        examined
    }

    /// Queues the subscriptions that have more to send, and requests the pages that hold them up.
    fn finish(&mut self, from: &mut Outgoing<'_>, has_sink_refused: bool) {
        // An urgent page may displace another one, which would go on for ever while the client takes nothing.
        let is_taking = !has_sink_refused || self.inputs.iter().any(|input| input.has_stream_advanced);
        self.awaiting_pages.drain(..).filter(|_| is_taking).for_each(|sub| from.await_page(sub));
        // Streams that have sent nothing are queued first, so that a busy one can't starve them.
        for has_advanced in [false, true] {
            let is_next = |input: &&Input| input.is_pending && input.has_stream_advanced == has_advanced;
            self.inputs.iter().filter(is_next).for_each(|input| from.requeue(input.sub));
        }
        self.inputs.clear();
    }
}

/// Sends the messages of one stream in order, for the subscriptions that `takes_part` accepts.
///
/// It repeatedly takes the cursor whose next message may be the earliest, and lets it send up to where
/// another cursor may have one.
fn merge<S: OrderedSink>(
    stream: &mut [Input],
    heap: &mut Heap,
    from: &mut Outgoing<'_>,
    sink: &mut S,
    takes_part: impl Fn(&S, SubscriptionId) -> bool,
) -> Merged {
    let mut bound = None;
    heap.clear();
    for (index, input) in stream.iter().enumerate() {
        let cursor = from.cursor(input.sub);
        // A subscription that is going to start with new messages has no position, and can't get an earlier
        // message.
        let Some(position) = cursor.position.filter(|_| takes_part(sink, cursor.subscription)) else {
            continue;
        };
        // A cursor that has not started, or has used up its page, has no message at hand.
        let awaits_page = !input.is_pending && from.log_slot(input.sub).is_none();
        if cursor.is_waiting || awaits_page {
            bound = lowest(bound, Some(from.bound(input.sub)));
        } else {
            // The true position of its next message is only found out when it is served.
            heap.push(Reverse((position.next(), index)));
        }
    }

    let mut held_back = None;
    while let Some(Reverse((_, index))) = heap.pop() {
        let input = &mut stream[index];
        // If several subscriptions have the same message, the oldest one comes first, so that the others can
        // tell that it has sent it.
        let next_of_others = heap
            .peek()
            .map(|Reverse((position, other))| if *other < index { position.previous() } else { *position });
        let limit = lowest(next_of_others, bound.map(|bound| bound.position));
        let sent_before = from.client().sent();
        // The cursor stays pending, whatever stops it, unless it turns out to be exhausted.
        input.is_pending = true;
        match from.deliver_from(input.sub, limit, sink) {
            Err(Blocked) => return Merged::Stopped(Stop::Blocked),
            // The next message of this cursor lies beyond the limit. If the bound is the reason, it has to
            // wait for a later call. Otherwise another cursor comes first, and this one returns to the heap.
            Ok(Served::Before(next)) if bound.is_some_and(|bound| bound.position < next) => {
                held_back = lowest(held_back, Some(next));
            }
            Ok(Served::Before(next)) => heap.push(Reverse((next, index))),
            // The cursor has no message at hand any more, so it now limits the others.
            Ok(Served::Stopped(Stop::Exhausted)) => {
                input.is_pending = false;
                from.mark_exhausted(input.sub);
                bound = lowest(bound, Some(from.bound(input.sub)));
            }
            Ok(Served::Stopped(stop)) => return Merged::Stopped(stop),
        }
        if from.client().sent() != sent_before && !sink.has_capacity(from.turn()) {
            return Merged::Stopped(Stop::Full);
        }
    }
    match held_back.zip(bound) {
        Some((position, bound)) => Merged::HeldBack(position, bound),
        None => Merged::Stopped(Stop::Exhausted),
    }
}

/// Shows the sink as many of the next messages of a stream as it wants, in order. It stops where a further
/// page may have earlier messages, because the later ones would occupy packet ids for a long time.
fn preview(stream: &[Input], from: &mut Outgoing<'_>, sink: &mut impl OrderedSink) {
    let wanted = sink.take_previews_wanted();
    if wanted == 0 {
        return;
    }
    let mut upcoming = BTreeMap::new();
    let mut end = None;
    for Input { sub, subscription, is_pending, .. } in stream {
        if *is_pending && let Some(message) = from.next_message(*sub, sink) {
            upcoming.insert((message.position(), *subscription, *sub), message);
        } else {
            let bound = from.bound(*sub);
            end = lowest(end, (bound.awaits == Awaited::Page).then_some(bound.position));
        }
    }
    for _ in 0..wanted {
        let Some(((position, subscription, sub), message)) = upcoming.pop_first() else { return };
        // A page that has not arrived may have an earlier message.
        if end.is_some_and(|end| end < position) {
            return;
        }
        sink.preview(from, &from.cursor(sub), message);
        match message.following() {
            Some(next) => _ = upcoming.insert((next.position(), subscription, sub), next),
            None => end = lowest(end, message.end_of_page()),
        }
    }
}

/// The minimum, where `None` means "no limit". `Option::min` would treat it as the smallest value.
fn lowest<T: Ord>(a: Option<T>, b: Option<T>) -> Option<T> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (a, b) => a.or(b),
    }
}
