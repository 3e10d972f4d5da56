//! Numbered frames sent on one connection: which are answered, and how many more the node accepts.
//!
//! ```text
//!   1 …… acked │ acked+1 …… last │ last+1 …
//!     answered │    in flight    │  allowed by send window and request limit
//! ```

use crate::ids::PublishId;
use multibeam_wire::limits::{PAYLOAD_BYTES_MAX, REQUESTS_IN_FLIGHT_MAX};
use multibeam_wire::{Header, Misbehaved, Seq, SubscriptionId, WindowUnit, flow};
use std::collections::VecDeque;

/// What a numbered frame asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Publish(PublishId),
    Subscribe(SubscriptionId),
    SubscriptionToken(SubscriptionId),
    Unsubscribe,
}

#[derive(Debug)]
struct InFlight {
    request: Request,
    /// What counts against the send window, see [`flow::credit`]; 0 for frames other than DATA.
    window_bytes: u32,
}

#[derive(Debug)]
pub(super) struct Requests {
    last: Seq,
    acked: Seq,
    in_flight: VecDeque<InFlight>,
    bytes_in_flight: u64,
    /// Send window granted by the node; 0 before WELCOME.
    window_bytes: u64,
    unit: Option<WindowUnit>,
    requests_max: usize,
    /// Since when the oldest request has been the next to be answered.
    waits_since_ms: u64,
}

impl Requests {
    pub(super) const fn new() -> Self {
        Self {
            last: Seq(0),
            acked: Seq(0),
            in_flight: VecDeque::new(),
            bytes_in_flight: 0,
            window_bytes: 0,
            unit: None,
            requests_max: REQUESTS_IN_FLIGHT_MAX,
            waits_since_ms: 0,
        }
    }

    /// Number of the last frame sent.
    pub(super) const fn last(&self) -> Seq {
        self.last
    }

    /// Sets the limits from WELCOME.
    pub(super) fn handle_welcome(&mut self, unit: WindowUnit, requests_max: u32) {
        self.unit = Some(unit);
        self.requests_max =
            usize::try_from(requests_max).unwrap_or(REQUESTS_IN_FLIGHT_MAX).clamp(1, REQUESTS_IN_FLIGHT_MAX);
    }

    /// Sets the send window from a frame header. Process the `ack_seq` of the same header first.
    pub(super) fn set_window(&mut self, window: u16) {
        self.window_bytes = self.unit.map_or(0, |unit| u64::from(unit.bytes(window)));
    }

    /// Since when the node has answered no request, if one is open.
    pub(super) fn waits_since_ms(&self) -> Option<u64> {
        (!self.in_flight.is_empty()).then_some(self.waits_since_ms)
    }

    /// The node is busy with a large message in either direction, which its answers have to wait for.
    pub(super) const fn restart_wait(&mut self, now_ms: u64) {
        self.waits_since_ms = now_ms;
    }

    /// Whether the oldest request is a publish that does not fit into a frame.
    pub(super) fn is_first_large(&self) -> bool {
        self.in_flight.front().is_some_and(|first| first.window_bytes as usize > PAYLOAD_BYTES_MAX)
    }

    /// Whether the request limit allows another request.
    pub(super) fn has_capacity_for_request(&self) -> bool {
        self.in_flight.len() < self.requests_max
    }

    /// Whether the send window allows DATA with this credit. If none is in flight, any size is allowed.
    pub(super) const fn has_capacity_for_data(&self, credit: u32) -> bool {
        flow::fits_window(self.window_bytes, self.bytes_in_flight, credit as u64)
    }

    /// Assigns the next number to a frame.
    pub(super) fn send(&mut self, request: Request, window_bytes: u32, now_ms: u64) -> Seq {
        assert!(self.has_capacity_for_request());
        if self.in_flight.is_empty() {
            self.waits_since_ms = now_ms;
        }
        self.last = self.last.next();
        self.bytes_in_flight += u64::from(window_bytes);
        self.in_flight.push_back(InFlight { request, window_bytes });
        self.invariants();
        self.last
    }

    /// Processes a cumulative acknowledgement and returns the requests it covers, oldest first.
    ///
    /// # Errors
    /// [`Misbehaved::AckInvalid`] if it goes backwards or covers a frame that was never sent.
    pub(super) fn handle_ack(&mut self, header: &Header, now_ms: u64) -> Result<Vec<Request>, Misbehaved> {
        let newly = flow::newly_acked(self.acked, header, self.last)? as usize;
        if newly > 0 {
            self.waits_since_ms = now_ms;
        }
        let done: Vec<_> = self.in_flight.drain(..newly).collect();
        self.bytes_in_flight -= done.iter().map(|sent| u64::from(sent.window_bytes)).sum::<u64>();
        self.acked = header.ack_seq;
        self.invariants();
        Ok(done.into_iter().map(|sent| sent.request).collect())
    }

    /// The request with number `seq`, if it is in flight. It stays in flight until an acknowledgement covers
    /// it. `frame`: type of the answer that names it, for the error.
    ///
    /// # Errors
    /// [`Misbehaved::AckInvalid`] if no such frame was sent.
    pub(super) fn get(&self, seq: Seq, frame: &'static str) -> Result<Option<Request>, Misbehaved> {
        if seq.distance(self.last) < 0 {
            return Err(Misbehaved::AckInvalid { frame, acked: self.acked, ack: seq, sent: self.last });
        }
        let index = usize::try_from(i64::from(self.acked.distance(seq)) - 1).ok();
        Ok(index.and_then(|index| self.in_flight.get(index)).map(|sent| sent.request))
    }

    pub(super) fn invariants(&self) {
        debug_assert_eq!(i64::from(self.acked.distance(self.last)), self.in_flight.len() as i64);
        debug_assert_eq!(
            self.bytes_in_flight,
            self.in_flight.iter().map(|sent| u64::from(sent.window_bytes)).sum::<u64>()
        );
        assert!(self.in_flight.len() <= REQUESTS_IN_FLIGHT_MAX);
    }
}
