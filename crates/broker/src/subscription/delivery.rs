//! The delivery loop: passes the gaps and messages of a client's subscriptions to a [`Sink`], and moves the
//! cursors past what that takes.
//!
//! A protocol only encodes. The loop chooses the next subscription, reports conflated messages as a gap,
//! counts the deliveries in flight, and serves the subscriptions round-robin.

use super::lookahead::{Gap, Lookahead, Next};
use super::outgoing::{CursorView, NO_CREDIT, Outgoing, SentKind};
use crate::log::segment::IndexEntry;
use crate::log::topic_log::TopicLog;
use crate::trace::history::Extent;
use crate::turn::Turn;
use multibeam_model::ids::SubIndex;
use multibeam_wire::{Delivery, GapReason, Position};

/// Takes the deliveries of one client. Whatever it accepts counts as sent. `source` is the cursor that a
/// delivery is for.
pub trait Sink {
    /// The work that is counted for each step, which is a progress, or a message with the gaps before it.
    const STEP_WORK: u64 = 0;

    /// The following deliveries are for this cursor.
    fn begin(&mut self, _source: &CursorView<'_>) {}

    /// Whether this cursor only looks at what is stored. Its client has then lost nothing with a gap.
    fn reads_history(&self, _source: &CursorView<'_>) -> bool {
        false
    }

    /// Takes a range of messages that will not be delivered. `from` is the output of the client, through
    /// which a sink reads cursors and counts work.
    fn gap(&mut self, from: &mut Outgoing<'_>, source: &CursorView<'_>, gap: Gap) -> Result<(), Blocked>;

    /// Takes the next message. After `Ok`, the loop moves the cursor past it.
    fn message(
        &mut self,
        from: &mut Outgoing<'_>,
        source: &CursorView<'_>,
        message: Offered<'_>,
    ) -> Result<(), Blocked>;

    /// How the last message was sent.
    fn last_sent(&self) -> SentKind {
        SentKind::AwaitsAck
    }

    /// For the delivery history: why the client will not acknowledge the last message, if it will not.
    fn last_exception(&self) -> Option<Extent> {
        None
    }

    /// The subscription has no further message up to this position.
    fn progress(&mut self, from: &mut Outgoing<'_>, source: &CursorView<'_>, to: Position);

    /// Whether it takes a further step. By default, each call of [`Outgoing::deliver`] takes one step, so
    /// that the subscriptions alternate after each message.
    fn has_capacity(&self, _turn: &Turn) -> bool {
        false
    }
}

/// A sink can't take a delivery until its client has acknowledged earlier ones. The delivery is offered again
/// later.
#[derive(Clone, Copy, Debug)]
pub struct Blocked;

/// Why [`Outgoing::deliver`] has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// No subscription has anything to deliver.
    Exhausted,
    /// The sink has no capacity for a further step.
    Full,
    /// The next deliveries have to wait.
    Blocked,
    /// Messages were evicted before the client got them, and their class says to disconnect it. The protocol
    /// has to do that.
    TooSlow,
}

/// Why one subscription has stopped, if its sink has refused nothing.
pub(super) enum Served {
    Stopped(Stop),
    /// Its next message has this position, which is beyond the limit.
    Before(Position),
}

/// A message in a log that is offered to a sink.
#[derive(Clone, Copy)]
pub struct Offered<'a> {
    ahead: Lookahead<'a>,
    index: u64,
}

impl<'a> Offered<'a> {
    /// The topic log of the subscription, or the log that holds its page.
    pub const fn log(&self) -> &'a TopicLog {
        self.ahead.log
    }

    /// Its index in that log.
    pub const fn index(&self) -> u64 {
        self.index
    }

    pub fn position(&self) -> Position {
        self.log().position(self.log().offset(self.index).expect("the message is in the log"))
    }

    pub fn decode(&self) -> (IndexEntry, Delivery<'a>) {
        self.log().message(self.index).expect("the message is in the log")
    }

    pub fn topic(&self) -> &'a str {
        self.decode().1.topic.unwrap_or(&self.log().text)
    }

    /// Whether it comes from a replay of last values.
    pub fn is_replayed_value(&self) -> bool {
        self.ahead.is_replaying_values()
    }

    /// The message that will be offered after this one, unless something else comes first.
    pub(super) fn following(mut self) -> Option<Self> {
        self.ahead.take_one();
        Self::next_of(self.ahead)
    }

    /// The position up to which its page has all messages, if it comes from a page.
    pub(super) fn end_of_page(&self) -> Option<Position> {
        self.ahead.page.map(|page| page.log.position(page.to))
    }

    /// The next message, unless a gap or anything else comes before it.
    fn next_of(mut ahead: Lookahead<'a>) -> Option<Self> {
        let Next::Deliver { gaps: [None, None], message, is_conflated: false } = ahead.next()? else {
            return None;
        };
        Some(Self { ahead, index: message? })
    }
}

impl<'a> Outgoing<'a> {
    /// Serves each pending subscription at most once. See [`Stop`] for the result.
    pub fn deliver(&mut self, sink: &mut impl Sink) -> Stop {
        while let Some(sub) = self.client().first_pending() {
            let no_limit = None;
            let stop = match self.deliver_from(sub, no_limit, sink) {
                Ok(Served::Stopped(stop)) => stop,
                Ok(Served::Before(_)) => {
                    unreachable!("a subscription stopped at a limit that it does not have")
                }
                // The subscription stays first in the queue, so that the same delivery is offered again.
                Err(Blocked) => return Stop::Blocked,
            };
            if stop != Stop::Exhausted {
                self.requeue(sub);
                return stop;
            }
            self.mark_exhausted(sub);
            if !sink.has_capacity(self.turn()) {
                return Stop::Full;
            }
        }
        Stop::Exhausted
    }

    /// Serves one subscription, but with no message after `limit`. The cursor moves past each delivery as
    /// soon as the sink has taken it.
    ///
    /// # Errors
    /// The sink has refused a delivery. The cursor is just before that one.
    pub(super) fn deliver_from<S: Sink>(
        &mut self,
        sub: SubIndex,
        limit: Option<Position>,
        sink: &mut S,
    ) -> Result<Served, Blocked> {
        let source = self.cursor(sub);
        let mut ahead = self.begin(&source, sink);
        while let Some(next) = ahead.next() {
            match next {
                // The client is about to be found too slow, and first has to get what was found so far.
                Next::Pause => return Ok(Served::Stopped(Stop::Full)),
                Next::TooSlow => {
                    self.log_too_slow(sub);
                    return Ok(Served::Stopped(Stop::TooSlow));
                }
                Next::Progress(to) => self.send_progress(&source, to, sink),
                Next::Deliver { gaps, message, is_conflated } => {
                    // Only the native protocol has a flag for a message that stands for earlier ones. Sinks
                    // get a gap instead.
                    let replaced =
                        message.filter(|_| is_conflated).and_then(|index| self.conflated_gap(sub, index));
                    for gap in gaps.into_iter().flatten().chain(replaced) {
                        sink.gap(self, &source, gap)?;
                        if sink.reads_history(&source) {
                            self.pass_gap(sub, gap.to, gap.reason);
                        } else {
                            self.gap_sent(sub, gap.to, gap.reason);
                        }
                    }
                    if let Some(message) = message.map(|index| Offered { ahead, index }) {
                        if limit.is_some_and(|limit| limit < message.position()) {
                            return Ok(self.stop_before(&source, message.position(), sink));
                        }
                        sink.message(self, &source, message)?;
                        let batch = ahead.take_one();
                        // The message counts as in flight until it is acknowledged, but takes no bytes of the
                        // window.
                        self.charge(sub, batch.to, NO_CREDIT, sink.last_sent());
                        self.messages_sent_as(sub, &batch, sink.last_exception());
                    }
                }
            }
            self.turn_mut().work += S::STEP_WORK;
            // A subscription that has just sent its last message is exhausted, so that it leaves the queue at
            // once.
            if !sink.has_capacity(self.turn()) && !ahead.is_at_end() {
                return Ok(Served::Stopped(Stop::Full));
            }
        }
        Ok(Served::Stopped(Stop::Exhausted))
    }

    /// The message that a subscription will offer next, unless something else comes first.
    pub(super) fn next_message(&self, sub: SubIndex, sink: &mut impl Sink) -> Option<Offered<'a>> {
        Offered::next_of(self.begin(&self.cursor(sub), sink))
    }

    /// Tells the sink which cursor comes next, and looks ahead from that cursor.
    fn begin(&self, source: &CursorView<'_>, sink: &mut impl Sink) -> Lookahead<'a> {
        let ahead = self.lookahead(source.sub).expect("only subscriptions that have started are served");
        sink.begin(source);
        ahead
    }

    fn send_progress(&mut self, source: &CursorView<'_>, to: Position, sink: &mut impl Sink) {
        sink.progress(self, source, to);
        self.progress_sent(source.sub, to);
    }

    /// A page may be dropped while its next message waits. The cursor is therefore moved up to that message,
    /// so that the other subscriptions can still go as far.
    fn stop_before(&mut self, source: &CursorView<'_>, next: Position, sink: &mut impl Sink) -> Served {
        let reads_pages = self.log_slot(source.sub).is_none();
        if reads_pages && self.cursor(source.sub).position < Some(next.previous()) {
            self.send_progress(source, next.previous(), sink);
        }
        Served::Before(next)
    }

    /// The gap for the messages that the one at `index` has replaced, unless the cursor is past them.
    fn conflated_gap(&self, sub: SubIndex, index: u64) -> Option<Gap> {
        let log = self.log(sub);
        let from = self.cursor(sub).position?;
        let to = log.position(log.prev(index)?);
        (from < to).then_some(Gap::new(from, to, GapReason::Conflated))
    }
}
