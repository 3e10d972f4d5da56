//! The delivery loop: passes the gaps and messages of a client's subscriptions to a [`Sink`], and moves the cursors past what that takes.
//!
//! A protocol only encodes. The loop chooses the next subscription, reports conflated messages as a gap, counts the deliveries in flight,
//! and lets the subscriptions take turns.

use super::lookahead::{Gap, Lookahead, Next};
use super::outgoing::{CursorView, Outgoing};
use crate::broker::base::{SubIndex, Turn};
use crate::broker::log::frames::IndexEntry;
use crate::broker::log::topic_log::TopicLog;
use multibeam_wire::{Delivery, GapReason, Position};

/// Takes the deliveries of one client. Whatever it accepts counts as sent. `source` is the cursor that a delivery is for.
pub(crate) trait Sink {
    /// The work that is counted for each step, which is a progress, or a message with the gaps before it.
    const STEP_WORK: u64 = 0;

    /// The following deliveries are for this cursor.
    fn begin(&mut self, _source: &CursorView<'_>) {}

    /// Whether this cursor gets moved values. By default that depends on how the subscription began.
    fn wants_values(&self) -> Option<bool> {
        None
    }

    fn gap(&mut self, from: &mut Outgoing<'_>, source: &CursorView<'_>, gap: Gap) -> Result<(), Blocked>;

    fn message(
        &mut self,
        from: &mut Outgoing<'_>,
        source: &CursorView<'_>,
        message: Offered<'_>,
    ) -> Result<(), Blocked>;

    /// The subscription has no further message up to this position.
    fn progress(&mut self, from: &mut Outgoing<'_>, source: &CursorView<'_>, to: Position);

    /// Whether it takes a further step. By default, each call of [`Outgoing::deliver`] takes one step, so that the subscriptions take
    /// turns after each message.
    fn has_capacity(&self, _turn: &Turn) -> bool {
        false
    }
}

/// A sink can't take a delivery until its client has acknowledged earlier ones. The delivery is offered again later.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Blocked {
    /// The sink has sent something for this cursor, so the others come first next time.
    pub(crate) has_sent: bool,
    /// The sink would take nothing for other cursors either.
    pub(crate) blocks_all: bool,
}

/// Why [`Outgoing::deliver`] has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// No subscription has anything to deliver.
    Exhausted,
    /// The sink has no capacity for a further step.
    Full,
    /// The sink has refused the next delivery of each subscription that has one.
    Blocked,
    /// Messages were evicted before the client got them, and their class says to disconnect it. The protocol has to do that.
    TooSlow,
}

/// A message in a log that is offered to a sink.
#[derive(Clone, Copy)]
pub(crate) struct Offered<'a> {
    ahead: Lookahead<'a>,
    index: u64,
}

impl<'a> Offered<'a> {
    /// The topic log of the subscription, or the log that holds its page.
    pub(crate) const fn log(&self) -> &'a TopicLog {
        self.ahead.log
    }

    /// Its index in that log.
    pub(crate) const fn index(&self) -> u64 {
        self.index
    }

    pub(crate) fn position(&self) -> Position {
        self.log().position(self.log().offset(self.index).expect("the message is in the log"))
    }

    pub(crate) fn decode(&self) -> (IndexEntry, Delivery<'a>) {
        self.log().message(self.index).expect("the message is in the log")
    }

    pub(crate) fn topic(&self) -> &'a str {
        self.decode().1.topic.unwrap_or(&self.log().text)
    }

    /// Whether it comes from a replay of last values.
    pub(crate) fn is_replayed_value(&self) -> bool {
        self.ahead.is_replaying_values()
    }

    /// The message that will be offered after this one, unless something else comes first.
    pub(crate) fn following(mut self) -> Option<Self> {
        self.ahead.take(1, false);
        let Next::Deliver { gaps: [None, None], message, is_conflated: false } = self.ahead.next()? else {
            return None;
        };
        Some(Self { index: message?, ..self })
    }
}

impl Outgoing<'_> {
    /// Serves each pending subscription at most once. See [`Stop`] for the result.
    pub(crate) fn deliver(&mut self, sink: &mut impl Sink) -> Stop {
        let mut stop = Stop::Exhausted;
        let mut next = self.client().first_pending();
        while let Some(sub) = next {
            next = self.client().pending_after(sub);
            match self.deliver_from(sub, sink) {
                Ok(Stop::Exhausted) => {
                    self.requeue(sub, false);
                    if !sink.has_capacity(self.turn()) {
                        return Stop::Full;
                    }
                }
                Ok(stop) => {
                    self.requeue(sub, true);
                    return stop;
                }
                Err(Blocked { has_sent, blocks_all }) => {
                    stop = Stop::Blocked;
                    if has_sent {
                        self.requeue(sub, true);
                    }
                    if blocks_all {
                        break;
                    }
                }
            }
        }
        stop
    }

    fn deliver_from<S: Sink>(&mut self, sub: SubIndex, sink: &mut S) -> Result<Stop, Blocked> {
        let mut ahead = self.lookahead(sub).expect("only subscriptions that have started are pending");
        let source = self.cursor(sub);
        sink.begin(&source);
        ahead.wants_values = sink.wants_values().unwrap_or(ahead.wants_values);
        while let Some(next) = ahead.next() {
            self.turn_mut().work += S::STEP_WORK;
            match next {
                Next::Pause => return Ok(Stop::Full),
                Next::TooSlow => return Ok(Stop::TooSlow),
                Next::Progress(to) => {
                    sink.progress(self, &source, to);
                    self.progress_sent(sub, to);
                }
                Next::Deliver { gaps, message, is_conflated } => {
                    let replaced =
                        message.filter(|_| is_conflated).and_then(|index| self.gap_before(sub, index));
                    for gap in gaps.into_iter().flatten().chain(replaced) {
                        sink.gap(self, &source, gap)?;
                        self.gap_sent(sub, gap.to, gap.reason);
                    }
                    if let Some(index) = message {
                        sink.message(self, &source, Offered { ahead, index })?;
                        let batch = ahead.take(1, false);
                        self.charge_one(sub, batch.to, 0);
                        self.messages_sent(sub, &batch);
                    }
                }
            }
            if !sink.has_capacity(self.turn()) && !ahead.is_at_end() {
                return Ok(Stop::Full);
            }
        }
        Ok(Stop::Exhausted)
    }

    /// The gap for the messages that the one at `index` has replaced, unless the cursor is past them.
    fn gap_before(&self, sub: SubIndex, index: u64) -> Option<Gap> {
        let log = self.log(sub);
        let from = self.cursor(sub).position?;
        let to = log.position(log.prev(index)?);
        (from < to).then_some(Gap { from, to, reason: GapReason::Conflated })
    }
}
