//! Runs the internal client as a native session without a socket.

use super::Shard;
use crate::broker::base::columns::EXTRA_SLOT;
use crate::broker::base::work;
use crate::broker::native::Staged;
use crate::broker::services::internal_client::{Request, Watched};
use crate::ids::ConnectionId;
use crate::time::Time;
use multibeam_random::mix;
use multibeam_wire::{Decoder, Direction, Frame, GapReason, Payload, ProducerId, Step};
use std::collections::VecDeque;

/// Output that is handled in a turn.
const STAGED_BYTES_MAX: usize = 16 * 1024;

impl Shard {
    fn own_id(&self) -> ConnectionId {
        ConnectionId { slot: EXTRA_SLOT, generation: self.services.topics.generation }
    }

    pub(super) fn next_own_tick(&self) -> Option<Time> {
        self.services.topics.link.as_ref()?;
        let deadline = self.clients.get(self.own_id())?.requests.next_deadline();
        Time::earliest(deadline, self.services.topics.refused.front().map(|(at, _)| *at))
    }

    /// Handles the output of the session, lets the users of the own client act, and sends their requests.
    pub(super) fn run_own_client(&mut self, now: Time) {
        if std::mem::take(&mut self.services.topics.is_due)
            || self.next_own_tick().is_some_and(|at| at <= now)
        {
            self.read_own(now);
            self.services.topics.is_due = true;
        }
        self.services().advance(now);
        self.queries().advance(now);
        if std::mem::take(&mut self.services.topics.is_due) {
            self.write_own(now);
        }
    }

    fn read_own(&mut self, now: Time) {
        let id = self.own_id();
        let Some(client) = self.clients.get_mut(id) else { return };
        client.requests.expire(now);
        let (mut bytes, mut staged) = (Vec::new(), Vec::<Staged>::new());
        self.stage(id, STAGED_BYTES_MAX, false, &mut bytes, &mut staged, now);
        self.commit(id, bytes.len(), &staged, now);
        let (mut decoder, mut rest) = (Decoder::new(Direction::ToClient), &bytes[..]);
        decoder.established();
        while let Ok(Step::Frame(frame, length)) = decoder.step(rest) {
            self.turn.work += work::FRAME;
            self.handle_own_frame(&frame, now);
            rest = &rest[length..];
        }
        if self.bye_sent(id) {
            self.close_own();
            let own = &mut self.services.topics;
            own.queued.extend(own.values.keys().cloned().map(Request::Publish));
            own.queued.extend(own.watches.keys().copied().map(Request::Subscribe));
            for watcher in own.watches.values().map(|watch| watch.watcher.clone()).collect::<Vec<_>>() {
                self.services().notify_watcher(&watcher, Watched::Lost, now);
            }
        }
    }

    fn handle_own_frame(&mut self, frame: &Frame<'_>, now: Time) {
        let Some(link) = &mut self.services.topics.link else { return };
        link.received = frame.header.seq;
        let mut reached = None;
        if let Payload::Subscribed(subscribed) = &frame.payload
            && let Some(watch) = self.services.topics.watches.get_mut(&subscribed.subscription)
            && let Some(part) = subscribed.parts.iter().find(|part| !part.waits)
        {
            link.channels.insert(part.channel, subscribed.subscription);
            (watch.channel, watch.head) = (Some(part.channel), Some(part.head));
            reached = Some((part.channel, part.from, None));
        } else if let Payload::Delivery(delivery) = &frame.payload {
            reached = Some((delivery.channel, delivery.position, Some(Watched::Message(delivery.body))));
        } else if let Payload::Gap(gap) = &frame.payload {
            let is_lost = matches!(gap.reason, GapReason::Generation | GapReason::Uncertain);
            reached =
                Some((gap.channel, gap.to, Some(if is_lost { Watched::Lost } else { Watched::Skipped })));
        } else if let Payload::Error(refusal) = &frame.payload
            && let Some(watcher) = self.services.topics.handle_refusal(refusal.ref_seq, now)
        {
            self.services().notify_watcher(&watcher, Watched::Lost, now);
        }
        if let Some((channel, position, watched)) = reached
            && let Some((watcher, is_current)) = self.services.topics.advance(channel, position)
        {
            for watched in watched.into_iter().chain(is_current.then_some(Watched::Current)) {
                self.services().notify_watcher(&watcher, watched, now);
            }
        }
        self.services.topics.handle_ack(frame.header.ack_seq);
    }

    fn write_own(&mut self, now: Time) {
        while let Some((_, request)) = self.services.topics.refused.pop_front_if(|(at, _)| *at <= now) {
            self.services.topics.queued.push_back(request);
        }
        if self.services.topics.values.is_empty() && self.services.topics.watches.is_empty() {
            return self.close_own();
        }
        if self.services.topics.link.is_none() {
            self.open_own(now);
        }
        let id = self.own_id();
        while self
            .clients
            .get(id)
            .is_some_and(|session| session.stalled().is_none() && session.accepts_input())
            && let Some(frame) = self.services.topics.encode_next()
        {
            let is_handled = self.received(id, &frame, now).used > 0;
            if let Some(link) = self.services.topics.link.as_mut().filter(|_| !is_handled) {
                link.input = frame;
            }
        }
        // Each frame touches the session. Only its output needs another turn.
        self.services.topics.is_due = self.wants_to_send(id);
    }

    fn open_own(&mut self, now: Time) {
        self.services.topics.generation = self.services.topics.generation.wrapping_add(1);
        self.services.topics.link = Some(Box::default());
        let (id, seed) = (self.own_id(), mix(self.turn.setup.seed) ^ u64::from(self.turn.setup.id.0));
        self.clients.open_internal(id, ProducerId(u128::from(mix(seed)) << 64 | u128::from(mix(!seed))), now);
        self.native.open_established(id, now);
    }

    fn close_own(&mut self) {
        self.closed(self.own_id());
        self.services.topics.link = None;
        (self.services.topics.queued, self.services.topics.refused) = (VecDeque::new(), VecDeque::new());
    }

    /// The session of the own client may have output, or may take input again.
    pub(super) fn handle_own_touched(&mut self, id: ConnectionId) {
        let has_input = !self.services.topics.queued.is_empty()
            || self.services.topics.link.as_ref().is_some_and(|it| !it.input.is_empty());
        self.services.topics.is_due |= self.wants_to_send(id) || (has_input && self.stalled(id).is_none());
    }
}
