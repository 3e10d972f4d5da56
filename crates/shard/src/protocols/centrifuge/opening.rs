//! [`Opening`]: a subscription whose client has not been told yet where it starts, and whether it has
//! recovered.
//!
//! The SDKs can only learn of a gap from that reply. So the reply waits until the cursor has reached a
//! message or the end offset of its topic, and the gaps on the way there make it a failed recovery.

use multibeam_broker::subscription::outgoing::Started;
use multibeam_model::Time;
use multibeam_wire::centrifuge::{SubscribeRequest, SubscribeResult, epoch_of, position_of};
use multibeam_wire::{Position, Start};

#[derive(Clone, Copy, Debug)]
pub(super) struct Opening {
    /// `None` for a server-side subscription.
    pub(super) command: Option<SubscribeCommand>,
    recovery: Recovery,
    /// The position that the client has named, or up to which the cursor has come since.
    position: Option<Position>,
    progress: Progress,
}

/// The command that waits for the reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct SubscribeCommand {
    pub(super) id: u32,
    pub(super) deadline: Time,
    /// When the token of the subscription is to be renewed, if it expires.
    pub(super) ttl_s: Option<u32>,
    /// The client wants an error in place of a failed recovery.
    pub(super) rejects_unrecovered: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Recovery {
    NotRequested,
    /// No message is missing so far.
    Intact,
    Failed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    /// The subscription has not started.
    Waiting,
    /// The cursor is on its way to this position.
    Towards(Position),
    /// A message comes next, which must not be sent before the reply.
    AtMessage,
    /// As `AtMessage`, but the reply waits for other channels. The subscription has been ended meanwhile, so
    /// that its message does not hold up theirs.
    Parked,
}

impl Opening {
    /// `request` has the position of the client, if it has one.
    pub(super) fn new(command: Option<SubscribeCommand>, request: Option<&SubscribeRequest>) -> Self {
        let resumed = request.filter(|request| request.recover);
        let position = resumed.and_then(|request| position_of(&request.epoch, request.offset));
        let recovery = match (resumed, position) {
            (None, _) => Recovery::NotRequested,
            (Some(_), Some(_)) => Recovery::Intact,
            // The SDKs send an invalid epoch on purpose when their state is outdated.
            (Some(_), None) => Recovery::Failed,
        };
        Self { command, recovery, position, progress: Progress::Waiting }
    }

    /// Where its subscription has to start.
    pub(super) fn start(&self) -> Start<'static> {
        self.position.map_or(Start::New, Start::After)
    }

    pub(super) const fn deadline(&self) -> Option<Time> {
        match self.command {
            Some(command) => Some(command.deadline),
            None => None,
        }
    }

    /// The subscription has started, or has started again after a split.
    pub(super) fn handle_started(&mut self, started: &Started) {
        self.position = Some(started.from);
        let end = if started.has_gap { started.head.max(started.from.next()) } else { started.head };
        self.progress = Progress::Towards(end);
    }

    /// The position of the client does not exist, so the subscription has to start anew.
    pub(super) const fn discard_position(&mut self) {
        self.recovery = Recovery::Failed;
        self.position = None;
        self.progress = Progress::Waiting;
    }

    pub(super) fn handle_gap(&mut self, to: Position) {
        self.position = Some(to);
        if self.recovery == Recovery::Intact {
            self.recovery = Recovery::Failed;
        }
    }

    pub(super) const fn handle_progress(&mut self, to: Position) {
        self.position = Some(to);
    }

    pub(super) const fn handle_message(&mut self) {
        self.progress = Progress::AtMessage;
    }

    /// Whether its subscription has to be ended until the reply is written.
    pub(super) fn park_if_at_message(&mut self) -> bool {
        let is_at_message = self.progress == Progress::AtMessage;
        if is_at_message {
            self.progress = Progress::Parked;
        }
        is_at_message
    }

    pub(super) fn is_parked(&self) -> bool {
        self.progress == Progress::Parked
    }

    /// Whether it is known that no further gap comes before the next message.
    pub(super) fn is_settled(&self) -> bool {
        match self.progress {
            Progress::Waiting => false,
            Progress::Towards(end) => self.position >= Some(end),
            Progress::AtMessage | Progress::Parked => true,
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.recovery == Recovery::Failed
    }

    /// What the client is told. `None` while there is no position.
    ///
    /// The SDKs store this position at once. It is therefore the one before the missed messages, which would
    /// otherwise be lost if the connection broke before they have arrived.
    pub(super) fn result(&self) -> Option<SubscribeResult> {
        let position = self.position?;
        let ttl_s = self.command.and_then(|command| command.ttl_s);
        Some(SubscribeResult {
            expires: ttl_s.is_some(),
            ttl: ttl_s.unwrap_or(0),
            recoverable: true,
            positioned: true,
            epoch: epoch_of(position.generation),
            offset: position.offset.0,
            was_recovering: self.recovery != Recovery::NotRequested,
            recovered: self.recovery == Recovery::Intact,
        })
    }
}
