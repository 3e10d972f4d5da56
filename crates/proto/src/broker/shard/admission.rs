//! Admission of new sessions: surge control, and the limits by address and subject.
//!
//! ```text
//!  HELLO ─► token bucket ──────────────────────────────────────────► token is checked ─► WELCOME
//!                │ empty                                         ▲
//!                └─► queue of new clients, or of returning ones ─┘
//!                          │ full, or waited too long
//!                          └─► REJECT: another node that has room, or a slot at this one
//! ```
//!
//! Slots are given at seven eighths of the rate, and the queue of returning clients gets at least that. So a client that
//! keeps its slot is admitted, however many new ones arrive. Within a queue the addresses take turns, and the one with the
//! most is refused first. That also limits a client that claims to return although it has no slot.
//!
//! The shard that gave a slot is not always the one at which the client returns, because the system chooses the shard of
//! a connection. So only the node as a whole gets returning clients at the pace of the slots. A shard that gets more than
//! its share borrows tokens from the others, which would spend them on new clients.

use super::frames::Handled;
use super::{Farewell, Shard, session_mut};
use crate::broker::client::ClientAddress;
use crate::broker::command::Command;
use crate::broker::session::{Gate, Stall};
use crate::broker::stats::Stat;
use crate::broker::turn_queue::TurnQueue;
use crate::broker::work;
use crate::ids::{ConnectionId, ShardId};
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_token::Authorization;
use multibeam_wire::CloseCode;
use multibeam_wire::limits::ADDRESSES_MAX;
use smol_str::SmolStr;
use std::cmp::Reverse;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;
use std::time::Duration;

const SECOND_NS: u64 = 1_000_000_000;

/// Of so many admissions one is kept for new clients.
const NEW_EACH: u64 = 8;

/// The latest slot. With the default rate it is that of the five millionth client.
const SLOT_MAX: Duration = Duration::from_secs(600);

/// A client that is refused at a limit of connections returns after one to two times this.
const LIMIT_PAUSE: Duration = Duration::from_secs(5);

/// From this value on, a limit of connections can't be reached, and they are not counted.
pub const CONNECTIONS_UNCOUNTED: u32 = 1 << 24;

/// Other nodes that have room: the address of each, and the clients per second that this node may send there.
pub type Room = Arc<[(SmolStr, u32)]>;

#[derive(Debug, Default)]
pub(super) struct Admission {
    bucket: Bucket,
    new: Queue,
    returning: Queue,
    admitted: u64,
    /// Tokens of other shards, by the time from which each may be used. At most one for each returning client.
    borrowed: BinaryHeap<Reverse<Time>>,
    /// Number of requests for such tokens, which go to the other shards round-robin.
    borrow_requests: u64,
    /// The next slot, in nanoseconds.
    slot_ns: u64,
    /// The same for addresses that fill most of a queue, so that their slots do not postpone those of others.
    crowd_slot_ns: u64,
    room: Vec<(SmolStr, u32, Bucket)>,
    by_address: BTreeMap<ClientAddress, u32>,
    by_subject: BTreeMap<SmolStr, u32>,
}

type Queue = TurnQueue<ConnectionId, ClientAddress>;

/// Token bucket that holds the tokens of one second, or one token.
#[derive(Clone, Copy, Debug, Default)]
struct Bucket {
    full_at_ns: u64,
}

impl Bucket {
    fn next_token(self, interval_ns: u64) -> Time {
        Time(self.full_at_ns.saturating_sub(SECOND_NS.saturating_sub(interval_ns)).div_ceil(1000))
    }

    fn take(&mut self, interval_ns: u64, now: Time) -> bool {
        let has_token = self.next_token(interval_ns) <= now;
        if has_token {
            self.reserve(interval_ns, now);
        }
        has_token
    }

    /// Takes the next token, even if it is not there yet. Returns the time from which it may be used.
    fn reserve(&mut self, interval_ns: u64, now: Time) -> Time {
        let at = self.next_token(interval_ns);
        self.full_at_ns = self.full_at_ns.max(now.0.saturating_mul(1000)).saturating_add(interval_ns);
        at
    }
}

impl Admission {
    pub(super) fn waiting(&self) -> usize {
        self.new.len() + self.returning.len()
    }

    pub(super) fn add_borrowed(&mut self, at: Option<Time>) {
        if self.borrowed.len() < self.returning.len() {
            self.borrowed.extend(at.map(Reverse));
        }
    }

    /// Whether more returning clients wait for this shard's own tokens than it has in a second.
    fn is_behind(&self, interval_ns: u64) -> bool {
        self.returning.len().saturating_sub(self.borrowed.len()) as u64 > SECOND_NS / interval_ns
    }

    fn next_token(&self, interval_ns: u64) -> Time {
        let own = self.bucket.next_token(interval_ns);
        self.borrowed.peek().map_or(own, |Reverse(at)| own.min(*at))
    }

    /// The next waiting client, for a token that is due.
    fn pop(&mut self, interval_ns: u64, now: Time) -> Option<ConnectionId> {
        // Returning clients come as fast as their share serves them, so chance alone would fill their queue.
        let is_behind = self.is_behind(interval_ns) || self.has_borrowed(now);
        let is_turn_of_new =
            (self.admitted.is_multiple_of(NEW_EACH) && !is_behind) || mutations::on(Mutation::SlotNotKept);
        if self.returning.is_empty() || (is_turn_of_new && !self.new.is_empty()) {
            self.new.pop()
        } else {
            self.returning.pop()
        }
    }

    /// Uses a token that is due, a borrowed one first.
    fn take_token(&mut self, interval_ns: u64, now: Time) {
        if self.has_borrowed(now) {
            self.borrowed.pop();
        } else {
            self.bucket.reserve(interval_ns, now);
        }
        self.admitted += 1;
    }

    fn has_borrowed(&self, now: Time) -> bool {
        self.borrowed.peek().is_some_and(|Reverse(at)| *at <= now)
    }
}

impl Shard {
    /// The time between two tokens, for this shard's share of a rate.
    fn interval_ns(&self, per_second: u32) -> u64 {
        SECOND_NS * u64::from(self.setup.shards) / u64::from(per_second.max(1))
    }

    /// Decides about a HELLO. `None`: it is handled now.
    pub(super) fn admit(&mut self, id: ConnectionId, is_returning: bool, now: Time) -> Option<Handled> {
        let interval_ns = self.interval_ns(self.config.admissions_per_second);
        let session = session_mut(&mut self.sessions, id)?;
        let address = session.address;
        if session.gate == Gate::Full {
            return Some(self.refuse_at_limit(id, CloseCode::ConnectionsMax, now));
        }
        let has_token = session.gate == Gate::Admitted
            || (self.admission.waiting() == 0 && self.admission.bucket.take(interval_ns, now))
            || mutations::on(Mutation::BucketIgnored);
        if has_token {
            self.stats.add(Stat::Admitted, 1);
            return None;
        }
        session.gate = Gate::Queued;
        self.stats.add(Stat::AdmissionsDelayed, 1);
        // The clients of one second; of two for returning ones, whose shards are chosen by chance.
        let (queue, seconds, borrowed) = if is_returning && !mutations::on(Mutation::SlotNotKept) {
            (&mut self.admission.returning, 2, self.admission.borrowed.len())
        } else {
            (&mut self.admission.new, 1, 0)
        };
        queue.push(address, id);
        if queue.len() as u64 > (seconds * SECOND_NS / interval_ns).max(1) + borrowed as u64 {
            let is_of_crowd = queue.lead_of_last() > queue.len() as u64 / 2;
            if let Some(last) = queue.pop_last() {
                self.refuse_in_surge(last, is_of_crowd && !mutations::on(Mutation::SlotsNotShared), now);
            }
        }
        if is_returning && self.admission.is_behind(interval_ns) {
            self.borrow_admission();
        }
        Some(if self.closing(id).is_some() { Handled::Done } else { Handled::Stall(Stall::Admission) })
    }

    /// Asks another shard for a token. If that has none or its ring is full, the next returning client asks the next one.
    fn borrow_admission(&mut self) {
        let shards = u64::from(self.setup.shards);
        let Some(step) = self.admission.borrow_requests.checked_rem(shards - 1) else { return };
        self.admission.borrow_requests += 1;
        let to = ShardId(((u64::from(self.setup.id.0) + 1 + step) % shards) as u16);
        if !mutations::on(Mutation::AdmissionsNotBorrowed)
            && self.quotas.requests(to) > 0
            && self.quotas.take_request(to)
        {
            self.outbox.push_back((to, Command::BorrowAdmission));
        }
    }

    /// Lends the next token unless the returning clients here would then wait for more than a second.
    pub(super) fn lend_admission(&mut self, to: ShardId, now: Time) {
        let interval_ns = self.interval_ns(self.config.admissions_per_second);
        let Admission { bucket, returning, .. } = &mut self.admission;
        let served_at = bucket.next_token(interval_ns).max(now)
            + Duration::from_nanos(returning.len() as u64 * interval_ns);
        let at = (served_at < now + Duration::from_secs(1)).then(|| bucket.reserve(interval_ns, now));
        self.outbox.push_back((to, Command::LentAdmission(at)));
    }

    /// When the next waiting session can be admitted.
    #[must_use]
    pub fn next_admission(&self) -> Option<Time> {
        (self.admission.waiting() > 0)
            .then(|| self.admission.next_token(self.interval_ns(self.config.admissions_per_second)))
    }

    /// Resumes waiting sessions while there are tokens.
    pub(super) fn admit_waiting(&mut self, now: Time) {
        let interval_ns = self.interval_ns(self.config.admissions_per_second);
        let work_max = self.work + self.config.connection_work_max;
        while self.work < work_max
            && self.admission.next_token(interval_ns) <= now
            && let Some(id) = self.admission.pop(interval_ns, now)
        {
            self.work += work::SUBSCRIPTION;
            if let Some(session) = session_mut(&mut self.sessions, id)
                && session.stalled == Some(Stall::Admission)
            {
                (session.gate, session.stalled) = (Gate::Admitted, None);
                self.admission.take_token(interval_ns, now);
                self.touch(id);
            }
        }
        if self.admission.waiting() == 0 {
            // Saved tokens would add to the burst that the bucket allows.
            self.admission.borrowed.clear();
        }
    }

    /// Refuses a session that waits for its admission.
    pub(super) fn refuse_in_surge(&mut self, id: ConnectionId, is_of_crowd: bool, now: Time) {
        if !self.awaits_hello(id) {
            return;
        }
        let interval_ns = self.interval_ns(self.config.admissions_per_second);
        let addresses = self.nodes_with_room(now);
        let now_ns = now.0.saturating_mul(1000);
        let drained_ns = now_ns + (self.admission.waiting() as u64 + 1) * interval_ns;
        let Admission { slot_ns, crowd_slot_ns, .. } = &mut self.admission;
        let next_ns = if is_of_crowd { crowd_slot_ns } else { slot_ns };
        let slot_ns = drained_ns.max(*next_ns);
        let mut slot = Duration::from_nanos(slot_ns - now_ns);
        if slot > SLOT_MAX {
            slot = Duration::from_secs(1 + self.random.below(SLOT_MAX.as_secs()));
        } else if addresses.is_empty() && !mutations::on(Mutation::SameSlotForAll) {
            *next_ns = slot_ns + interval_ns * NEW_EACH / (NEW_EACH - 1);
        }
        self.reject_hello(id, CloseCode::Surge, slot, addresses);
    }

    fn refuse_at_limit(&mut self, id: ConnectionId, code: CloseCode, now: Time) -> Handled {
        let addresses =
            if code == CloseCode::ConnectionsMax { self.nodes_with_room(now) } else { Vec::new() };
        let slot = LIMIT_PAUSE + LIMIT_PAUSE * self.random.below(1024) as u32 / 1024;
        self.reject_hello(id, code, slot, addresses);
        Handled::Done
    }

    fn reject_hello(&mut self, id: ConnectionId, code: CloseCode, slot: Duration, addresses: Vec<SmolStr>) {
        self.stats.add(Stat::Rejected, 1);
        self.close(id, code);
        let retry_after_ms = slot.as_micros().div_ceil(1000) as u32;
        self.farewells.insert(id.slot, Farewell::Reject { retry_after_ms, addresses });
        self.report_refusal(id, code, code.sentence().to_owned());
    }

    /// Addresses for a REJECT. The client tries the first one, so it counts against the room of that node.
    fn nodes_with_room(&mut self, now: Time) -> Vec<SmolStr> {
        let mut room = std::mem::take(&mut self.admission.room);
        let first = room.iter_mut().position(|(_, rate, bucket)| {
            bucket.take(self.interval_ns(*rate), now) || mutations::on(Mutation::RoomUnlimited)
        });
        let addresses = first.map_or(&[][..], |first| &room[first..]).iter();
        let addresses = addresses.map(|(address, ..)| address.clone()).collect();
        self.admission.room = room;
        addresses
    }

    pub(super) fn set_room(&mut self, room: &Room) {
        let before = std::mem::take(&mut self.admission.room);
        let bucket = |address: &SmolStr| before.iter().find(|known| known.0 == *address).map(|known| known.2);
        let node =
            |(address, rate): &(SmolStr, u32)| (address.clone(), *rate, bucket(address).unwrap_or_default());
        self.admission.room = room.iter().take(ADDRESSES_MAX).map(node).collect();
    }

    /// Counts an admitted session for its address and its subject. `None` if it is within their limits.
    pub(super) fn count_client(
        &mut self,
        id: ConnectionId,
        authorization: Option<&Authorization>,
        now: Time,
    ) -> Option<Handled> {
        let session = session_mut(&mut self.sessions, id)?;
        let Admission { by_address, by_subject, .. } = &mut self.admission;
        let (address_max, subject) =
            (self.config.address_connections_max, authorization.map(|it| &it.subject));
        let subjects = subject.and_then(|subject| by_subject.get(subject));
        if by_address.get(&session.address).is_some_and(|count| *count >= address_max) {
            return Some(self.refuse_at_limit(id, CloseCode::AddressMax, now));
        }
        if subjects.is_some_and(|count| *count >= self.config.subject_connections_max) {
            return Some(self.refuse_at_limit(id, CloseCode::SubjectMax, now));
        }
        if address_max < CONNECTIONS_UNCOUNTED {
            session.gate = Gate::Counted;
            *by_address.entry(session.address).or_default() += 1;
        }
        if let Some(subject) = subject {
            *by_subject.entry(subject.clone()).or_default() += 1;
        }
        None
    }

    /// Reverts [`Shard::count_client`] when the connection is gone.
    pub(super) fn uncount_client(&mut self, id: ConnectionId) {
        let Some(session) = session_mut(&mut self.sessions, id) else { return };
        if session.gate == Gate::Counted {
            decrement(&mut self.admission.by_address, session.address);
        }
        if let Some(authorization) = &session.authorization {
            decrement(&mut self.admission.by_subject, authorization.subject.clone());
        }
    }
}

fn decrement<K: Ord>(counts: &mut BTreeMap<K, u32>, key: K) {
    if let Entry::Occupied(mut count) = counts.entry(key) {
        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
        }
    }
}
