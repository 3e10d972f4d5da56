//! Numbered frames received on one connection: acknowledgements to send, and the receive window.
//!
//! ```text
//!   1 …… sent_ack │ sent_ack+1 …… acked │ acked+1 …… last
//!    ack was sent │ ack is to be sent   │ the application has not acked this frame or an earlier one
//! ```
//!
//! An acknowledgement is sent when a quarter of the window is acked, or 500 ms after the first acked frame,
//! whichever is first. Any other frame carries it too. Frames of consumer groups are acknowledged sooner.
//!
//! A frame that the application has not handled after a while is *overdue*. It is acknowledged nevertheless,
//! and its credit is taken from the window until it is handled. So a slow handler does not close the
//! connection, and holds up no other subscription as long as the window lasts. The frames of groups are never
//! overdue, because their acknowledgement is the progress of the group.

use multibeam_wire::{CloseCode, Misbehaved, Seq, WindowUnit, flow};
use std::collections::{BTreeMap, VecDeque};

/// How long an acknowledgement waits for another frame to carry it.
const ACK_DELAY_MS_MAX: u64 = 500;

/// Time after which a frame is overdue. It is less than the shortest `ack_timeout_ms` of a node.
const OVERDUE_MS: u64 = 750;

/// The time of [`ACK_DELAY_MS_MAX`] for a frame of a consumer group, which repeats what is unacknowledged
/// when a member fails.
const GROUP_ACK_DELAY_MS_MAX: u64 = 20;

/// Number of acked frames of consumer groups at which the acknowledgement is sent at once.
const GROUP_ACK_FRAMES_MAX: usize = 32;

/// Maximum number of unacknowledged GAP frames. They don't count against the window, so this limit bounds the
/// queues. A filter may also get one GAP before each message, so each unacknowledged message allows another.
const GAPS_UNACKED_MAX: usize = 65_536;

#[derive(Clone, Copy, Debug)]
enum Kind {
    Data { credit: u32 },
    Gap,
}

#[derive(Debug)]
struct Frame {
    kind: Kind,
    of_group: bool,
    received_ms: u64,
    acked: bool,
}

#[derive(Debug)]
pub(super) struct Deliveries {
    last: Seq,
    sent_ack: Seq,
    acked: Seq,
    /// Frames after `acked`.
    unacked: VecDeque<Frame>,
    /// Frames after `sent_ack`; the bytes are the credit of DATA frames, see [`flow::credit`].
    in_flight_bytes: u64,
    in_flight_data: usize,
    in_flight_gaps: usize,
    /// The part of these up to `acked`.
    acked_bytes: u64,
    acked_data: usize,
    acked_gaps: usize,
    acked_of_groups: usize,
    ack_due_ms: Option<u64>,
    /// The last frame before a HEARTBEAT, until it is acked.
    awaited: Option<Seq>,
    unit: WindowUnit,
    window_bytes_max: u32,
    /// Unacknowledged bytes from earlier connections; they reduce the window.
    carried_bytes: u64,
    /// The credit of each overdue frame by its number, and their sum, which reduces the window too.
    overdue: BTreeMap<u32, u32>,
    overdue_bytes: u64,
    sent_window: u16,
    /// The largest window that the node may have seen.
    granted_bytes: u64,
}

impl Deliveries {
    pub(super) const fn new(unit: WindowUnit, window_bytes_max: u32, carried_bytes: u64) -> Self {
        Self {
            last: Seq(0),
            sent_ack: Seq(0),
            acked: Seq(0),
            unacked: VecDeque::new(),
            in_flight_bytes: 0,
            in_flight_data: 0,
            in_flight_gaps: 0,
            acked_bytes: 0,
            acked_data: 0,
            acked_gaps: 0,
            acked_of_groups: 0,
            ack_due_ms: None,
            awaited: None,
            unit,
            window_bytes_max,
            carried_bytes,
            overdue: BTreeMap::new(),
            overdue_bytes: 0,
            sent_window: 0,
            granted_bytes: 0,
        }
    }

    /// Sets the window unit from WELCOME.
    pub(super) fn handle_welcome(&mut self, unit: WindowUnit) {
        if self.unit != unit {
            self.granted_bytes = self.granted_bytes.max(unit.bytes(self.sent_window).into());
            self.unit = unit;
        }
    }

    /// Number of the last frame. [`Self::receive_data`] and [`Self::receive_gap`] count the next one, so a
    /// frame that is invalid for other reasons is not counted.
    pub(super) const fn last(&self) -> Seq {
        self.last
    }

    /// Counts a DATA frame whose number was checked.
    ///
    /// # Errors
    /// [`Misbehaved::WindowExceeded`].
    pub(super) fn receive_data(
        &mut self,
        credit: u32,
        of_group: bool,
        now_ms: u64,
    ) -> Result<Seq, Misbehaved> {
        let in_flight_bytes = self.in_flight_bytes;
        self.last = self.last.next();
        self.unacked.push_back(Frame {
            kind: Kind::Data { credit },
            of_group,
            received_ms: now_ms,
            acked: false,
        });
        self.in_flight_bytes += u64::from(credit);
        self.in_flight_data += 1;
        self.invariants();
        flow::within_window(self.granted_bytes, in_flight_bytes, credit.into()).map(|()| self.last)
    }

    /// Counts a GAP or PROGRESS frame whose number was checked.
    ///
    /// # Errors
    /// [`CloseCode::WindowExceeded`] above [`GAPS_UNACKED_MAX`].
    pub(super) fn receive_gap(&mut self, of_group: bool, now_ms: u64) -> Result<Seq, CloseCode> {
        self.last = self.last.next();
        self.unacked.push_back(Frame { kind: Kind::Gap, of_group, received_ms: now_ms, acked: false });
        self.in_flight_gaps += 1;
        self.invariants();
        if self.in_flight_gaps > GAPS_UNACKED_MAX + self.in_flight_data {
            Err(CloseCode::WindowExceeded)
        } else {
            Ok(self.last)
        }
    }

    /// The application has acked the frame `seq`. Frames can be acked in any order; repeated calls have no
    /// effect.
    pub(super) fn ack(&mut self, seq: Seq, now_ms: u64) {
        self.overdue_bytes -= u64::from(self.overdue.remove(&seq.0).unwrap_or(0));
        let Ok(index) = usize::try_from(i64::from(self.acked.distance(seq)) - 1) else { return };
        assert!(index < self.unacked.len(), "{seq:?} was never received");
        self.unacked[index].acked = true;
        while self.unacked.front().is_some_and(|front| front.acked) {
            let Some(front) = self.unacked.pop_front() else { break };
            self.acked = self.acked.next();
            let due_ms = now_ms + if front.of_group { GROUP_ACK_DELAY_MS_MAX } else { ACK_DELAY_MS_MAX };
            self.ack_due_ms = Some(self.ack_due_ms.map_or(due_ms, |earlier_ms| earlier_ms.min(due_ms)));
            self.acked_of_groups += usize::from(front.of_group);
            match front.kind {
                Kind::Data { credit } => {
                    self.acked_bytes += u64::from(credit);
                    self.acked_data += 1;
                }
                Kind::Gap => self.acked_gaps += 1,
            }
        }
        let is_quarter = self.acked_bytes >= u64::from(self.window_bytes_max / 4) && self.acked_bytes > 0;
        if is_quarter || self.acked_of_groups >= GROUP_ACK_FRAMES_MAX {
            self.ack_due_ms = Some(now_ms);
        }
        self.hasten_awaited_ack(now_ms);
        self.invariants();
    }

    /// The node may have a large message that waits for the acknowledgement of the frames so far, so that one
    /// is not delayed.
    pub(super) fn handle_heartbeat(&mut self, now_ms: u64) {
        self.awaited = Some(self.last);
        self.hasten_awaited_ack(now_ms);
    }

    fn hasten_awaited_ack(&mut self, now_ms: u64) {
        if self.awaited.take_if(|awaited| awaited.distance(self.acked) >= 0).is_some() {
            self.ack_due_ms = self.ack_due_ms.map(|_| now_ms);
        }
    }

    /// When the oldest frame that the application has not handled is overdue.
    pub(super) fn overdue_at_ms(&self) -> Option<u64> {
        let oldest =
            self.unacked.front().filter(|oldest| !oldest.of_group && self.overdue.len() < GAPS_UNACKED_MAX);
        oldest.map(|oldest| oldest.received_ms + OVERDUE_MS)
    }

    /// Acknowledges the frames that are overdue, and the following ones, so that each of them needs no
    /// acknowledgement of its own.
    pub(super) fn ack_overdue(&mut self, now_ms: u64) {
        if self.overdue_at_ms().is_none_or(|at_ms| now_ms < at_ms) {
            return;
        }
        while self.overdue_at_ms().is_some() {
            let credit = if let Kind::Data { credit } = self.unacked[0].kind { credit } else { 0 };
            let seq = self.acked.next();
            self.ack(seq, now_ms);
            self.overdue.insert(seq.0, credit);
            self.overdue_bytes += u64::from(credit);
        }
        self.ack_due_ms = Some(now_ms);
    }

    /// Sets what is left of the bytes from earlier connections. What they have delivered since this one was
    /// opened does not count: a window that was granted can't shrink.
    pub(super) fn set_carried_bytes(&mut self, carried_bytes: u64) {
        self.carried_bytes = self.carried_bytes.min(carried_bytes);
    }

    /// When to send an acknowledgement if no other frame has carried it.
    pub(super) const fn ack_due_ms(&self) -> Option<u64> {
        self.ack_due_ms
    }

    /// Whether the window has grown enough to tell the node.
    pub(super) fn window_update_due(&self) -> bool {
        let window = self.window();
        let grown_bytes = self.unit.bytes(window.saturating_sub(self.sent_window));
        window > self.sent_window && (self.sent_window == 0 || grown_bytes >= self.window_bytes_max / 4)
    }

    /// `ack_seq` and `window` for the next frame header.
    pub(super) fn header_fields(&self) -> (Seq, u16) {
        (self.acked, self.window())
    }

    /// A frame with the current [`Self::header_fields`] was encoded.
    pub(super) fn header_sent(&mut self) {
        self.sent_ack = self.acked;
        self.in_flight_bytes -= std::mem::take(&mut self.acked_bytes);
        self.in_flight_data -= std::mem::take(&mut self.acked_data);
        self.in_flight_gaps -= std::mem::take(&mut self.acked_gaps);
        self.acked_of_groups = 0;
        self.ack_due_ms = None;
        self.sent_window = self.window();
        self.granted_bytes = self.granted_bytes.max(self.unit.bytes(self.sent_window).into());
        self.invariants();
    }

    /// The current receive window. It shrinks only by the credit that an acknowledgement frees at the same
    /// time.
    fn window(&self) -> u16 {
        let carried = u32::try_from(self.carried_bytes + self.overdue_bytes).unwrap_or(u32::MAX);
        self.unit.window(self.window_bytes_max.saturating_sub(carried))
    }

    pub(super) fn invariants(&self) {
        debug_assert_eq!(i64::from(self.acked.distance(self.last)), self.unacked.len() as i64);
        assert!(self.sent_ack.distance(self.acked) >= 0);
        assert!(self.acked_bytes <= self.in_flight_bytes);
        assert!(self.acked_data + self.acked_gaps <= self.in_flight_data + self.in_flight_gaps);
    }
}
