//! [`Connection`]: what this protocol keeps for one connection, beside the row of its client.

use super::channels::Channels;
use super::input::LargeCommand;
use super::replies::Replies;
use super::tasks::{Task, Tasks};
use crate::driver::protocol::ConnectionState;
use multibeam_broker::clients::ClientView;
use multibeam_broker::numbers::RequestNumber;
use multibeam_model::Time;
use multibeam_wire::SubscriptionId;
use std::collections::VecDeque;

/// A client is closed after this many whole intervals between pings in which it has shown no sign of life.
/// With the interval of its last pong, that makes three, as in the native protocol.
const SILENT_INTERVALS_MAX: u8 = 2;

#[derive(Debug)]
pub(crate) struct Connection {
    pub(super) step: Step,
    /// When the next ping is due, or when the wait of the present step ends. Before the client is admitted,
    /// and after the end of its input, it is when that phase began.
    pub(super) timer: Time,
    pub(super) channels: Channels,
    /// The sequence number of its last publish.
    pub(super) last_number: u64,
    /// The client has presented a token, so it can be asked to renew that.
    pub(super) has_token: bool,
    pub(super) is_ping_owed: bool,
    /// Something has arrived since the last ping was due.
    pub(super) has_input: bool,
    silent_intervals: u8,
    /// What its user is charged for `channels` and `rare`.
    charged: u32,
    pub(super) rare: Option<Box<Rare>>,
}

// A node holds a million of these, so an idle connection must not cost much more than a native session.
const _: () = assert!(size_of::<Option<Connection>>() <= 72);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The client is not admitted yet.
    Connecting,
    /// The reply to this connect waits for the positions of the topics in the token.
    Starting {
        command: u32,
    },
    Connected,
    /// The connect has got an error, and the close frame waits. An SDK that saw both at once might miss the
    /// error, and return with the same token for ever.
    Refused,
    /// The close frame is written.
    Ended,
}

/// State that an idle connection does not have.
#[derive(Debug, Default)]
pub(super) struct Rare {
    pub(super) tasks: Tasks,
    pub(super) replies: Replies,
    /// The publishes without a result, each with the id of its command.
    pub(super) publishes: VecDeque<(RequestNumber, u32)>,
    /// The command that is arriving in pieces.
    pub(super) large: Option<LargeCommand>,
    /// The node drains, and the connection ends once its publishes have their replies. No further command is
    /// read meanwhile.
    pub(super) is_leaving: bool,
}

/// The client has been silent for too long.
pub(super) struct Silent;

impl Connection {
    pub(super) fn new(accepted_at: Time) -> Self {
        Self {
            step: Step::Connecting,
            timer: accepted_at,
            channels: Channels::default(),
            last_number: 0,
            has_token: false,
            is_ping_owed: false,
            has_input: false,
            silent_intervals: 0,
            charged: 0,
            rare: None,
        }
    }

    /// The rare state, which is allocated if there is none.
    pub(super) fn rare(&mut self) -> &mut Rare {
        self.rare.get_or_insert_default()
    }

    pub(super) fn task(&self, subscription: SubscriptionId) -> Option<&Task> {
        self.rare.as_ref()?.tasks.get(subscription)
    }

    /// Removes the task of a subscription. It has to be put back unless it is done.
    #[inline]
    pub(super) fn take_task(&mut self, subscription: SubscriptionId) -> Option<Box<Task>> {
        self.rare.as_mut()?.tasks.take(subscription)
    }

    pub(super) fn put_task(&mut self, subscription: SubscriptionId, task: impl Into<Box<Task>>) {
        self.rare().tasks.put(subscription, task.into());
    }

    /// Whether a connection of a draining node is to be closed now.
    pub(super) fn is_ready_to_leave(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| rare.is_leaving && rare.publishes.is_empty())
    }

    /// Begins the next interval with a ping. A client that sends but does not read counts as silent too.
    /// `is_unread` means that the node itself has not read all input.
    pub(super) fn begin_interval(&mut self, is_unread: bool, ends_at: Time) -> Result<(), Silent> {
        let is_alive = (self.has_input || is_unread) && !self.is_ping_owed;
        self.silent_intervals = if is_alive { 0 } else { self.silent_intervals + 1 };
        self.has_input = false;
        self.is_ping_owed = true;
        self.timer = ends_at;
        if self.silent_intervals < SILENT_INTERVALS_MAX { Ok(()) } else { Err(Silent) }
    }

    /// Lets the close frame of a refused client follow.
    pub(super) fn end_refusal(&mut self) {
        if self.step == Step::Refused {
            self.step = Step::Connecting;
        }
    }

    /// Frees the rare state if it is empty. Returns the charge before and after.
    #[inline]
    pub(super) fn recount(&mut self) -> (usize, usize) {
        self.rare.take_if(|rare| rare.is_empty());
        let bytes = self.channels.bytes() + self.rare.as_ref().map_or(0, |rare| rare.bytes());
        let before = std::mem::replace(&mut self.charged, bytes as u32);
        (before as usize, bytes)
    }

    fn has_replies(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| !rare.replies.is_empty())
    }

    pub(super) fn invariants(&self) {
        self.channels.invariants();
        if let Some(rare) = &self.rare {
            rare.tasks.invariants(&self.channels);
            rare.replies.invariants();
        }
    }
}

impl Rare {
    /// Whether further commands have to wait in the input.
    pub(super) fn pauses_input(&self) -> bool {
        self.replies.is_full() || self.is_leaving
    }

    fn is_empty(&self) -> bool {
        self.tasks.is_empty()
            && self.replies.is_empty()
            && self.publishes.is_empty()
            && self.large.is_none()
            && !self.is_leaving
    }

    /// The broker charges for the body in `large`.
    fn bytes(&self) -> usize {
        let publishes = self.publishes.capacity() * size_of::<(RequestNumber, u32)>();
        size_of::<Self>() + self.tasks.bytes() + self.replies.bytes() + publishes
    }
}

impl ConnectionState for Connection {
    fn phase_began_at(&self) -> Time {
        self.timer
    }

    fn begin_phase(&mut self, now: Time) {
        self.timer = now;
    }

    #[inline]
    fn deadline(&self, _client: ClientView<'_>) -> Option<Time> {
        Time::earliest(self.rare.as_ref().and_then(|rare| rare.tasks.next_deadline()), Some(self.timer))
    }

    fn deadline_while_closing(&self) -> Option<Time> {
        (self.step == Step::Refused).then_some(self.timer)
    }

    fn restart_silence(&mut self, _now: Time) {
        self.has_input = true;
    }

    #[inline]
    fn has_control_output(&self, client: ClientView<'_>) -> bool {
        self.is_ping_owed || self.has_replies() || client.has_answers()
    }

    fn has_last_output(&self) -> bool {
        if self.step == Step::Refused { self.has_replies() } else { !self.is_ended() }
    }

    fn is_ended(&self) -> bool {
        self.step == Step::Ended
    }
}
