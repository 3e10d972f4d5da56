//! Events in the queue of a subscription, with their effects on the receive window and on cursors.

use crate::cursor::Cursor;
use crate::event::Event;
use crate::ids::PartitionId;
use multibeam_wire::{Position, Seq};

/// An event for the application.
#[derive(Debug)]
pub(super) struct QueuedEvent {
    pub(super) event: Event,
    pub(super) frame: ReceivedFrame,
    pub(super) cursor_update: CursorUpdate,
}

/// Identifies a numbered frame over all connections of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FrameId {
    /// Number of the connection, from 1.
    pub(super) connection: u64,
    pub(super) seq: Seq,
}

/// The frame to acknowledge for an event, and its share of the receive window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReceivedFrame {
    /// `None` for events that the client made itself.
    pub(super) id: Option<FrameId>,
    pub(super) credit: u32,
}

impl ReceivedFrame {
    pub(super) const NONE: Self = Self { id: None, credit: 0 };
}

/// How an event moves a cursor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CursorUpdate {
    Keep,
    Begin(Cursor),
    Advance(PartitionId, Position),
}

impl CursorUpdate {
    pub(super) fn apply(self, cursor: &mut Option<Cursor>) {
        match (self, cursor) {
            (Self::Begin(begin), cursor) => *cursor = Some(begin),
            (Self::Advance(partition, position), Some(cursor)) => cursor.advance(partition, position),
            (Self::Advance(..), None) => unreachable!("a message before SUBSCRIBED"),
            (Self::Keep, _) => {}
        }
    }

    /// Removes partitions that the subscription no longer covers from a cursor and from its next updates.
    /// They stay until the cursor has another partition.
    pub(super) fn retain<'a>(
        cursor: Option<&mut Cursor>,
        updates: impl Iterator<Item = &'a mut Self>,
        keep: impl Fn(PartitionId) -> bool,
    ) {
        let mut has_kept = cursor.is_some_and(|cursor| cursor.retain(&keep));
        for update in updates {
            match update {
                Self::Begin(cursor) => has_kept = cursor.retain(&keep),
                Self::Advance(partition, _) if has_kept && !keep(*partition) => *update = Self::Keep,
                Self::Advance(..) | Self::Keep => {}
            }
        }
    }
}
