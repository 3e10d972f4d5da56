//! Events of a subscription that the application has received but not acknowledged, oldest first.
//!
//! ```text
//!   … acked │ first ……………………… last │ returned …
//!           │ waiting for an ack, rejected,
//!           │ or acked after one that is not
//! ```
//!
//! The `returned` cursor covers every event returned to the application; the `acked` cursor covers everything
//! before the first event without an ack. A process that resumes after the `acked` cursor misses nothing.

use super::queued_event::{CursorUpdate, QueuedEvent, ReceivedFrame};
use crate::cursor::Cursor;
use crate::event::{Event, Message};
use crate::ids::AckId;
use std::collections::{BTreeSet, VecDeque};

/// Number of entries from which acked ones are compacted. The receive window does not limit them: after a
/// reconnect, the messages that follow one that is never acked are acknowledged to the node and leave the
/// window.
const COMPACT_AT_ENTRIES_MIN: usize = 1024;

#[derive(Debug, PartialEq, Eq)]
enum State {
    /// Acked when the application asks for the next event.
    AutoAck,
    /// The application has the message and must ack it. The copy is kept to deliver it again.
    ManualAck(Message),
    /// To be delivered again.
    Nacked(Message),
    Acked,
}

#[derive(Debug)]
struct Entry {
    id: u64,
    state: State,
    frame: ReceivedFrame,
    cursor_update: CursorUpdate,
}

#[derive(Debug)]
pub(super) struct Unacked {
    manual_acks: bool,
    next_id: u64,
    /// Sorted by id.
    entries: VecDeque<Entry>,
    compact_at_entries: usize,
    /// Ids of the entries in state `AutoAck`.
    auto_ack: Vec<u64>,
    /// Ids of the entries in state `Nacked`.
    nacked: BTreeSet<u64>,
    returned: Option<Cursor>,
    acked: Option<Cursor>,
}

impl Unacked {
    pub(super) fn new(cursor: Option<Cursor>) -> Self {
        Self {
            manual_acks: false,
            next_id: 0,
            compact_at_entries: COMPACT_AT_ENTRIES_MIN,
            entries: VecDeque::new(),
            auto_ack: Vec::new(),
            nacked: BTreeSet::new(),
            returned: cursor.clone(),
            acked: cursor,
        }
    }

    /// Selects manual or automatic acks for messages returned from now on.
    pub(super) const fn set_manual_acks(&mut self, manual_acks: bool) {
        self.manual_acks = manual_acks;
    }

    pub(super) const fn returned(&self) -> Option<&Cursor> {
        self.returned.as_ref()
    }

    pub(super) const fn acked(&self) -> Option<&Cursor> {
        self.acked.as_ref()
    }

    /// Adds an event and returns it for the application, with an id if it needs a manual ack.
    pub(super) fn push(&mut self, queued: QueuedEvent) -> (Event, Option<AckId>) {
        let QueuedEvent { event, frame, cursor_update } = queued;
        cursor_update.clone().apply(&mut self.returned);
        let state = match &event {
            Event::Message(message) if self.manual_acks => State::ManualAck(message.clone()),
            Event::Message(_)
            | Event::Subscribed { .. }
            | Event::Unreachable { .. }
            | Event::Gap { .. }
            | Event::Progress { .. }
            | Event::Ended(_) => State::AutoAck,
        };
        let id = self.next_id;
        self.next_id += 1;
        let ack_id = matches!(state, State::ManualAck(_)).then_some(AckId(id));
        if ack_id.is_none() {
            self.auto_ack.push(id);
        }
        if self.entries.len() >= self.compact_at_entries {
            self.compact();
        }
        self.entries.push_back(Entry { id, state, frame, cursor_update });
        self.invariants();
        (event, ack_id)
    }

    /// Takes the oldest nacked message, to deliver it again.
    pub(super) fn next_redelivery(&mut self) -> Option<(Message, AckId)> {
        let id = AckId(self.nacked.pop_first()?);
        let entry = self.get_mut(id)?;
        let State::Nacked(message) = &mut entry.state else { return None };
        message.attempt = message.attempt.saturating_add(1);
        let message = message.clone();
        entry.state = State::ManualAck(message.clone());
        self.invariants();
        Some((message, id))
    }

    /// Acks all events that need no manual ack, and appends their frames to `acked_frames`.
    pub(super) fn auto_ack(&mut self, acked_frames: &mut Vec<ReceivedFrame>) {
        let Self { entries, auto_ack, .. } = self;
        for id in auto_ack.drain(..) {
            let entry = index_of(entries, id).and_then(|index| entries.get_mut(index));
            let Some(entry) = entry else { continue };
            entry.state = State::Acked;
            acked_frames.push(entry.frame);
        }
        self.remove_acked_prefix();
    }

    /// Acks a message. Has no effect if it is acked or nacked already, or was removed.
    pub(super) fn ack(&mut self, id: AckId, acked_frames: &mut Vec<ReceivedFrame>) {
        let entry = self.get_mut(id).filter(|entry| matches!(entry.state, State::ManualAck(_)));
        let Some(entry) = entry else { return };
        entry.state = State::Acked;
        acked_frames.push(entry.frame);
        self.remove_acked_prefix();
    }

    /// Marks a message for redelivery. Returns false if it does not wait for an ack.
    pub(super) fn nack(&mut self, id: AckId) -> bool {
        let Some(entry) = self.get_mut(id) else { return false };
        entry.state = match std::mem::replace(&mut entry.state, State::Acked) {
            State::ManualAck(message) => State::Nacked(message),
            other @ (State::AutoAck | State::Nacked(_) | State::Acked) => {
                entry.state = other;
                return false;
            }
        };
        self.nacked.insert(id.0);
        self.invariants();
        true
    }

    /// Removes all entries. Later acks for them have no effect.
    pub(super) fn clear(&mut self, acked_frames: &mut Vec<ReceivedFrame>) {
        acked_frames.extend(self.frames());
        self.entries.clear();
        self.auto_ack.clear();
        self.nacked.clear();
    }

    /// Frames without an ack.
    pub(super) fn frames(&self) -> impl Iterator<Item = ReceivedFrame> + '_ {
        self.entries.iter().filter(|entry| entry.state != State::Acked).map(|entry| entry.frame)
    }

    /// Sets both cursors for a subscription that begins anew.
    pub(super) fn reset(&mut self, cursor: Option<&Cursor>) {
        assert!(self.entries.is_empty());
        self.returned = cursor.cloned();
        self.acked = cursor.cloned();
    }

    /// Removes partitions from the cursors that the subscription no longer covers, see
    /// [`CursorUpdate::retain`]. `queue` has the updates by the events that come next.
    pub(super) fn retain<'a>(
        &mut self,
        queue: impl Iterator<Item = &'a mut CursorUpdate>,
        received: &Cursor,
    ) {
        let entries = self.entries.iter_mut().map(|entry| &mut entry.cursor_update);
        CursorUpdate::retain(self.acked.as_mut(), entries, received);
        CursorUpdate::retain(self.returned.as_mut(), queue, received);
    }

    fn get_mut(&mut self, id: AckId) -> Option<&mut Entry> {
        let index = index_of(&self.entries, id.0)?;
        self.entries.get_mut(index)
    }

    fn remove_acked_prefix(&mut self) {
        while self.entries.front().is_some_and(|entry| entry.state == State::Acked) {
            let Some(entry) = self.entries.pop_front() else { break };
            entry.cursor_update.apply(&mut self.acked);
        }
        self.invariants();
    }

    /// Removes acked entries whose cursor update is overwritten by a later one, with no unacked entry in
    /// between. The `acked` cursor never stops between the two.
    fn compact(&mut self) {
        let mut advanced_later = BTreeSet::new();
        let mut begins_later = false;
        for entry in std::mem::take(&mut self.entries).into_iter().rev() {
            let is_needed = match entry.cursor_update {
                _ if entry.state != State::Acked => {
                    advanced_later = BTreeSet::new();
                    begins_later = false;
                    true
                }
                CursorUpdate::Keep => false,
                CursorUpdate::Begin(_) => !std::mem::replace(&mut begins_later, true),
                CursorUpdate::Advance(partition, _) => !begins_later && advanced_later.insert(partition),
            };
            if is_needed {
                self.entries.push_front(entry);
            }
        }
        self.compact_at_entries = COMPACT_AT_ENTRIES_MIN.max(2 * self.entries.len());
    }

    pub(super) fn invariants(&self) {
        debug_assert_eq!(
            self.auto_ack.len(),
            self.entries.iter().filter(|entry| entry.state == State::AutoAck).count()
        );
        debug_assert!(self.entries.front().is_none_or(|entry| entry.state != State::Acked));
        debug_assert!(self.nacked.iter().all(|id| {
            index_of(&self.entries, *id)
                .is_some_and(|index| matches!(self.entries[index].state, State::Nacked(_)))
        }));
        debug_assert!(match (&self.acked, &self.returned) {
            (Some(acked), Some(returned)) => acked.is_within(returned),
            (Some(_), None) => false,
            (None, _) => true,
        });
    }
}

fn index_of(entries: &VecDeque<Entry>, id: u64) -> Option<usize> {
    entries.binary_search_by_key(&id, |entry| entry.id).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::PartitionId;
    use multibeam_wire::{Offset, Position, TopicName};

    /// A message of a filter with three partitions, which are used round-robin.
    fn message(offset: u64) -> QueuedEvent {
        let partition = PartitionId((offset % 3) as u32);
        let position = Position::new(1, offset);
        let message = Message {
            topic: TopicName::new("a.b").unwrap(),
            partition,
            position,
            prev: Offset(0),
            skipped: false,
            attempt: 1,
            time: std::time::UNIX_EPOCH,
            sender: None,
            headers: crate::Headers::default(),
            last_value: false,
            body: [].into(),
            ack: None,
        };
        let cursor_update = CursorUpdate::Advance(partition, position);
        QueuedEvent { event: Event::Message(message), frame: ReceivedFrame::NONE, cursor_update }
    }

    #[test]
    fn acked_events_after_an_unacked_message_take_bounded_memory() {
        let start = Cursor::of_filter((0..3).map(|it| (PartitionId(it), Position::default()))).unwrap();
        let mut unacked = Unacked::new(Some(start));
        unacked.set_manual_acks(true);
        // The unacked messages, each with the cursor before it.
        let mut held = Vec::new();
        for offset in 1..=10_000 {
            let before = unacked.returned().cloned();
            let id = unacked.push(message(offset)).1.unwrap();
            if offset % 3000 == 5 {
                held.push((id, before));
            } else {
                unacked.ack(id, &mut Vec::new());
            }
            assert!(unacked.entries.len() <= COMPACT_AT_ENTRIES_MIN, "{} entries", unacked.entries.len());
        }
        assert!(unacked.nack(held[2].0));
        assert_eq!(unacked.next_redelivery().unwrap().0.position, Position::new(1, 6005));
        for (id, before) in held {
            assert_eq!(unacked.acked(), before.as_ref());
            unacked.ack(id, &mut Vec::new());
        }
        assert_eq!(unacked.acked(), unacked.returned());
    }
}
