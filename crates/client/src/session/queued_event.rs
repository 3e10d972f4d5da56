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

    /// Removes the partitions that `received` does not have from a cursor and from its next updates.
    ///
    /// A cursor keeps them until it has all partitions of `received`. A node finds the position in a
    /// partition that a split has added from the one in its parent, so a cursor without either would lose its
    /// place.
    pub(super) fn retain<'a>(
        cursor: Option<&mut Cursor>,
        updates: impl Iterator<Item = &'a mut Self>,
        received: &Cursor,
    ) {
        let is_kept = |partition| received.position_in(partition).is_some();
        let retain = |cursor: &mut Cursor| {
            received.parts().all(|(partition, _)| cursor.position_in(partition).is_some())
                && cursor.retain(is_kept)
        };
        let mut has_dropped = cursor.is_some_and(retain);
        for update in updates {
            match update {
                Self::Begin(cursor) => has_dropped = retain(cursor),
                Self::Advance(partition, _) if has_dropped && !is_kept(*partition) => *update = Self::Keep,
                Self::Advance(..) | Self::Keep => {}
            }
        }
    }
}
