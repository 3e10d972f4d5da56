//! Trims: the part of a log on disk that says which of its messages are still retained (D22).
//!
//! A replica on disk removes no message by its own classes or its own clock. It applies only the trims that
//! the leader has appended and that are committed, so all replicas retain the same messages at the same
//! commit offset.
//!
//! Replaced limits go on applying to the messages before the change, so raising them revives nothing. One
//! saved set of totals would not do, because a second change can come before the compaction has ended. A
//! replica still decides by its own retention clock when it deletes empty index entries, old markers of
//! purges, and the ended state of groups and sessions. One that is early reports an uncertain gap for cursors
//! from before a deleted index entry.

use crate::class::{Class, Floor, Overflow, Retention};
use multibeam_wire::Offset;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The former limits that a replica remembers. Each change begins a compaction, so older ones have long had
/// their effect.
const FORMER_MAX: usize = 16;

/// The settings of a class that decide what its topics retain, as far as the disk has room for that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(into = "StoredLimits", try_from = "StoredLimits")]
pub struct Limits {
    pub retention: Retention,
    /// In a class that conflates, messages with QoS 0 displace others too.
    pub conflates: bool,
    pub floor: Floor,
    pub shortened: Shortened,
}

/// Which limits a filling disk has lowered below those of the class (F3).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Shortened {
    #[default]
    No,
    Bytes,
    /// The age too. The bytes are at the minimum that [`Floor`] allows.
    Age,
}

/// The last byte is `conflates` alone in limits that feature level 1 knows.
#[derive(Serialize, Deserialize)]
struct StoredLimits {
    retention: Retention,
    flags: u8,
}

const FLOOR_SHIFT: u8 = 1;
const SHORTENED_SHIFT: u8 = 3;

impl From<Limits> for StoredLimits {
    fn from(Limits { retention, conflates, floor, shortened }: Limits) -> Self {
        let flags = u8::from(conflates) | (floor as u8) << FLOOR_SHIFT | (shortened as u8) << SHORTENED_SHIFT;
        Self { retention, flags }
    }
}

impl TryFrom<StoredLimits> for Limits {
    type Error = &'static str;

    fn try_from(StoredLimits { retention, flags }: StoredLimits) -> Result<Self, Self::Error> {
        let floors = [Floor::Limits, Floor::LastMessages, Floor::Newest];
        let degrees = [Shortened::No, Shortened::Bytes, Shortened::Age];
        let floor = *floors.get(usize::from(flags >> FLOOR_SHIFT & 0b11)).ok_or("unknown floor")?;
        let shortened = *degrees.get(usize::from(flags >> SHORTENED_SHIFT)).ok_or("unknown flags")?;
        Ok(Self { retention, conflates: flags & 1 == 1, floor, shortened })
    }
}

impl Limits {
    #[must_use]
    pub fn of(class: &Class) -> Self {
        let conflates = class.overflow == Overflow::Conflate;
        Self { retention: class.retain, conflates, floor: class.floor(), shortened: Shortened::No }
    }

    /// These limits of a class, lowered as far as the `other` ones are, and as its [`Floor`] allows.
    #[inline]
    #[must_use]
    pub fn shortened_like(mut self, other: Self) -> Self {
        if other.shortened == Shortened::No || self.floor == Floor::Limits {
            return self;
        }
        if other.retention.bytes < self.retention.bytes {
            self.retention.bytes = other.retention.bytes;
            self.shortened = Shortened::Bytes;
        }
        let age = |limits: Self| limits.retention.age.unwrap_or(Duration::MAX);
        if other.shortened == Shortened::Age && self.floor == Floor::Newest && age(other) < age(self) {
            self.retention.age = other.retention.age;
            self.shortened = Shortened::Age;
        }
        self
    }

    /// Whether messages with QoS 0 are no longer retained after their burst (F1).
    pub fn frees_spent(self) -> bool {
        self.floor == Floor::Newest && !self.retention.burst.is_zero()
    }

    /// Whether feature level 1 does not know such limits.
    #[must_use]
    pub fn needs_level_2(self) -> bool {
        self.floor != Floor::Limits
    }
}

impl Default for Limits {
    /// A log without a trim retains everything.
    fn default() -> Self {
        let retention = Retention { messages: u32::MAX, bytes: u32::MAX, age: None, burst: Duration::ZERO };
        Self { retention, conflates: false, floor: Floor::Limits, shortened: Shortened::No }
    }
}

/// A leader's statement of what its partition retains. A field that is zero leaves the one of an earlier trim
/// in force.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Trim {
    pub limits: Limits,
    /// A time that has passed, in milliseconds since 1970. Messages whose time to live has ended by then may
    /// be deleted.
    pub time_ms: u64,
    /// The messages up to here are too old.
    pub aged_to: Offset,
    /// The messages up to here are older than the time of a burst, so the limits for the number and the bytes
    /// apply to them.
    pub burst_to: Offset,
}

/// Limits that a later trim has replaced. What they had displaced by then stays gone, even if no compaction
/// has removed it yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FormerLimits {
    pub limits: Limits,
    pub burst_to: Offset,
    /// The offset of the entry that has replaced them.
    pub replaced_at: Offset,
}

/// The last consecutive offsets that have only trims, or that a start has skipped: those after one offset and
/// up to another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TrimRun {
    after: Offset,
    to: Offset,
}

impl TrimRun {
    /// Records that the entry at an offset has only a trim.
    pub const fn push(&mut self, offset: Offset) {
        self.extend(Offset(offset.0 - 1), offset);
    }

    /// Records that the offsets after one and up to another have no messages.
    pub const fn extend(&mut self, after: Offset, to: Offset) {
        // A message has come in between, so a new run begins.
        if after.0 != self.to.0 {
            self.after = after;
        }
        self.to = to;
    }

    /// The end of a log without the trims that follow its last message.
    pub fn last_message(self, end: Offset) -> Offset {
        if end <= self.to { end.min(self.after) } else { end }
    }

    /// The part of it in a log that ends at `end`.
    pub fn up_to(self, end: Offset) -> Self {
        Self { after: self.after.min(end), to: self.to.min(end) }
    }
}

/// The result of all trims of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Trims {
    pub present: Trim,
    /// The oldest come first.
    pub former: Vec<FormerLimits>,
    pub last_run: TrimRun,
}

impl Trims {
    /// Applies the trim of the entry at an offset. It takes effect before the message of that entry.
    pub fn apply(&mut self, offset: Offset, trim: &Trim) {
        let Trim { limits, burst_to, .. } = self.present;
        // The default limits retain everything, so they have displaced nothing that would have to stay gone.
        if limits != trim.limits && limits != Limits::default() {
            self.former.push(FormerLimits { limits, burst_to, replaced_at: offset });
            self.former.drain(..self.former.len().saturating_sub(FORMER_MAX));
        }
        self.present.limits = trim.limits;
        self.present.burst_to = burst_to.max(trim.burst_to);
        self.apply_age(trim, offset);
    }

    /// Applies only the time of a trim, to the messages up to `end`. That is safe for any trim that is
    /// committed later in the log too.
    pub fn apply_age(&mut self, trim: &Trim, end: Offset) {
        let aged_to = self.present.aged_to.max(trim.aged_to.min(end));
        self.present.aged_to = aged_to;
        // The time may go back, so that a wrong clock that was corrected does not shorten the life of later
        // messages.
        if trim.time_ms > 0 {
            self.present.time_ms = trim.time_ms;
        }
        // Former limits only concern the messages before the entry that has replaced them. They are dropped
        // once all those are too old.
        self.former.retain(|former| former.replaced_at.0 > aged_to.0 + 1);
    }

    /// The trims for a copy of this log that ends earlier, at `end`. They have the limits that were in force
    /// there.
    #[must_use]
    pub fn up_to(&self, end: Offset) -> Self {
        let Self { mut present, mut former, last_run } = self.clone();
        while let Some(last) = former.pop_if(|last| last.replaced_at > end) {
            present.limits = last.limits;
            present.burst_to = last.burst_to;
        }
        present.aged_to = present.aged_to.min(end);
        present.burst_to = present.burst_to.min(end);
        Self { present, former, last_run: last_run.up_to(end) }
    }

    /// Takes over the trims of another replica, for a snapshot chunk that ends at `end`.
    pub fn copy(&mut self, other: &Self, end: Offset) {
        // An earlier chunk may have come from a leader that had committed more.
        let own = std::mem::replace(self, other.up_to(end)).present;
        self.present.aged_to = self.present.aged_to.max(own.aged_to);
        self.present.burst_to = self.present.burst_to.max(own.burst_to);
    }

    /// The offset of the last entry that has replaced the limits, if any former ones still matter.
    pub fn changed_at(&self) -> Option<Offset> {
        self.former.last().map(|former| former.replaced_at)
    }
}
