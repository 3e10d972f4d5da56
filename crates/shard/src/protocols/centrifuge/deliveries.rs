//! [`Deliveries`]: the sink that writes the messages of running channels, and passes those of other
//! subscriptions to their tasks.

use super::connection::Connection;
use super::presence::count_in;
use super::queries::{Query, Reading};
use super::tasks::Task;
use crate::driver::encoded::{EncodedMessages, is_long};
use crate::driver::long_body::LongBody;
use crate::driver::writer::Writer;
use multibeam_broker::subscription::delivery::{Blocked, Offered, Sink};
use multibeam_broker::subscription::lookahead::Gap;
use multibeam_broker::subscription::outgoing::{CursorView, Outgoing};
use multibeam_broker::turn::work;
use multibeam_wire::centrifuge::PublicationPush;
use multibeam_wire::{GapReason, Position, SubscriptionId};
use std::sync::Arc;

/// A sink for one step of one subscription. It can't call the broker, so it leaves that to its caller in
/// `next_action`.
pub(super) struct Deliveries<'a, 'b> {
    pub(super) connection: &'a mut Connection,
    pub(super) encoded: &'a mut EncodedMessages<Vec<u8>>,
    pub(super) out: &'a mut Writer<'b>,
    pub(super) next_action: NextAction,
}

/// What has to follow a step.
#[derive(Clone, Copy, Debug)]
pub(super) enum NextAction {
    Nothing,
    /// The task of this subscription may be complete.
    Advance(SubscriptionId),
    /// The subscription can't go on, because a gap comes next.
    Gap(SubscriptionId, GapReason),
    /// The next message is large, and has to begin a WebSocket message of its own.
    EndFrame,
}

impl Sink for Deliveries<'_, '_> {
    #[inline]
    fn begin(&mut self, source: &CursorView<'_>) {
        if self.connection.task(source.subscription).is_some() {
            self.next_action = NextAction::Advance(source.subscription);
        }
    }

    fn reads_history(&self, source: &CursorView<'_>) -> bool {
        matches!(self.connection.task(source.subscription), Some(Task::Query(_) | Task::Watch(_)))
    }

    fn gap(&mut self, from: &mut Outgoing<'_>, source: &CursorView<'_>, gap: Gap) -> Result<(), Blocked> {
        let subscription = source.subscription;
        let mut task = self.connection.take_task(subscription);
        let goes_on = match task.as_deref_mut() {
            Some(Task::Opening(opening)) => {
                opening.handle_gap(gap.to);
                true
            }
            Some(Task::Query(Query { reading: Reading::History(history), .. })) => {
                history.handle_gap(gap);
                true
            }
            Some(Task::Query(Query { reading: Reading::Count(_), .. })) => true,
            // Values are never evicted, so a replay of them misses none unless their partition was lost.
            Some(Task::Query(_) | Task::Watch(_)) => {
                gap.reason != GapReason::Generation && from.replay_end(source.sub).is_some()
            }
            // A round trip for each skipped message would only slow the client down further.
            Some(Task::Conflated) | None if gap.reason == GapReason::Conflated => {
                task = Some(Box::new(Task::Conflated));
                true
            }
            Some(Task::Conflated) | None => false,
        };
        if let Some(task) = task {
            self.connection.put_task(subscription, task);
        }
        if goes_on {
            return Ok(());
        }
        // The gap does not count as sent, because the client gets it when it has subscribed again.
        self.next_action = NextAction::Gap(subscription, gap.reason);
        Err(Blocked)
    }

    #[inline]
    fn message(
        &mut self,
        from: &mut Outgoing<'_>,
        source: &CursorView<'_>,
        message: Offered<'_>,
    ) -> Result<(), Blocked> {
        match self.connection.task(source.subscription) {
            None => self.write(from, &message, None),
            Some(Task::Conflated) => {
                self.write(from, &message, Some(GapReason::Conflated))?;
                self.connection.take_task(source.subscription);
                Ok(())
            }
            Some(Task::Opening(_) | Task::Query(_) | Task::Watch(_)) => {
                self.pass_to_task(from, source.subscription, &message)
            }
        }
    }

    fn progress(&mut self, _from: &mut Outgoing<'_>, source: &CursorView<'_>, to: Position) {
        // The protocol can't move the position of a running channel without a message.
        let Some(mut task) = self.connection.take_task(source.subscription) else { return };
        match &mut *task {
            Task::Opening(opening) => opening.handle_progress(to),
            Task::Query(Query { reading: Reading::History(history), .. }) => history.handle_progress(to),
            Task::Query(_) | Task::Watch(_) | Task::Conflated => {}
        }
        self.connection.put_task(source.subscription, task);
    }
}

impl Deliveries<'_, '_> {
    /// Writes a publication, or the start of a large one. `gap` says why messages before it are missing.
    #[inline]
    fn write(
        &mut self,
        from: &mut Outgoing<'_>,
        message: &Offered<'_>,
        gap: Option<GapReason>,
    ) -> Result<(), Blocked> {
        let log = message.log();
        let is_long = is_long(log, message.index());
        let large = if is_long { log.large_body(message.index()) } else { None };
        if large.is_some() && !self.out.is_empty() {
            self.next_action = NextAction::EndFrame;
            return Err(Blocked);
        }
        let out = &mut *self.out.bytes;
        let mut encode = |out: &mut Vec<u8>| {
            encode_publication(message, gap, !is_long, out);
            from.turn_mut().work += work::MESSAGE;
        };
        if gap.is_some() {
            encode(out);
        } else {
            out.extend_from_slice(self.encoded.get(log, message.index(), |record| {
                record.clear();
                encode(record);
            }));
        }
        match large {
            Some(body) => self.out.append_long(LongBody::new(Arc::clone(body))),
            None if is_long => out.extend_from_slice(message.decode().1.body),
            None => {}
        }
        Ok(())
    }

    fn pass_to_task(
        &mut self,
        from: &mut Outgoing<'_>,
        subscription: SubscriptionId,
        message: &Offered<'_>,
    ) -> Result<(), Blocked> {
        let rare = self.connection.rare();
        let mut task = rare.tasks.take(subscription).expect("the subscription has a task");
        let body = message.decode().1.body;
        let mut taken = Ok(());
        let mut work = work::MESSAGE;
        match &mut *task {
            // The message is offered again after the reply.
            Task::Opening(opening) => {
                opening.handle_message();
                taken = Err(Blocked);
            }
            Task::Query(Query { reading: Reading::History(history), .. }) => {
                work += work::of_bytes(history.handle_message(message));
            }
            Task::Query(Query { reading: Reading::Users(roster), .. }) => {
                roster.apply(message.topic(), body);
                work += work::of_parsed(body.len());
            }
            Task::Query(Query { reading: Reading::Count(count), .. }) => {
                *count = count_in(body);
                work += work::of_parsed(body.len());
            }
            Task::Watch(watch) => {
                watch.handle_value(message.topic(), body, &mut rare.replies);
                work += work::of_parsed(body.len());
            }
            Task::Conflated => unreachable!("a running channel writes its messages"),
        }
        rare.tasks.put(subscription, task);
        from.turn_mut().work += work;
        taken
    }
}

/// Appends the push of a message, with its body or up to that.
fn encode_publication(message: &Offered<'_>, gap: Option<GapReason>, has_body: bool, out: &mut Vec<u8>) {
    let (_, delivery) = message.decode();
    let push = PublicationPush {
        channel: message.topic(),
        offset: message.position().offset,
        time_ms: delivery.metadata.time_ms,
        sender: delivery.metadata.sender.unwrap_or_default(),
        headers: delivery.metadata.headers,
        gap,
        data_bytes: delivery.body.len(),
    };
    push.encode_head(out);
    if has_body {
        out.extend_from_slice(delivery.body);
    }
}
