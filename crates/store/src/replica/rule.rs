//! [`Rule`]: decides which records of a replica are retained (D22).
//!
//! The leader states the limits of the class, and the offsets up to which messages are too old, in trims.
//! During its burst, a young message is retained even beyond the limits. A message without QoS 0 and those
//! with QoS 0 that follow it in its topic form a [`Run`](super::block::Run). A class that shortens its topics
//! keeps a message with QoS 0 only during its burst, or for the sake of its `Run`.
//!
//! The rule depends only on the committed log. Reads apply it, so it does not matter when a compaction
//! removes the other records.
//!
//! Replicas may differ in one case: messages with QoS 0 whose `Run` began with a message that was freed
//! early, because it had expired or was the marker of a purge. A replica that has since copied or repaired
//! the topic, or deleted its index entry, keeps them only within the limit.

use super::block::{Record, Run, Totals};
use super::stored_log::StoredLog;
use super::summary::Head;
use multibeam_model::class::{BURST_BYTES_MAX, FLOOR_MESSAGES, Floor, RETAIN_BYTES_MAX};
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::trim::{FormerLimits, Limits, Trim, Trims};
use multibeam_wire::Offset;

#[derive(Clone, Debug)]
pub(super) struct Rule {
    pub(super) trims: Trims,
    /// See [`ReplicaState::early_trim`](super::summary::ReplicaState::early_trim).
    early_trim: Option<Trim>,
}

impl StoredLog {
    pub(super) fn rule(&self) -> Rule {
        Rule { trims: self.header.trims.clone(), early_trim: self.header.early_trim }
    }
}

impl Rule {
    /// The rule as it was at an earlier commit offset, apart from what has aged since.
    pub(super) fn up_to(&self, end: Offset) -> Self {
        Self { trims: self.trims.up_to(end), early_trim: None }
    }

    /// Whether a topic retains no message at all.
    pub(super) fn is_empty(&self, head: &Head) -> bool {
        let is_run_kept =
            || Candidate::first_of(head.run, head.totals).is_some_and(|first| self.allows(head, first));
        let is_last_spent = head.run.at_most_once > 0 && head.last <= self.spent_to();
        head.is_empty() || head.last <= self.trims.present.aged_to || (is_last_spent && !is_run_kept())
    }

    /// The messages with QoS 0 up to here are no longer retained, unless their `Run` keeps them.
    pub(super) fn spent_to(&self) -> Offset {
        let Trim { limits, burst_to, .. } = self.trims.present;
        if limits.frees_spent() { burst_to } else { Offset(0) }
    }

    /// Whether a record is retained. The messages that a topic does not retain all come before those that it
    /// does.
    pub(super) fn retains(&self, head: &Head, record: &Record<'_>) -> bool {
        record.offset > head.start && Candidate::of_run(record).any(|message| self.allows(head, message))
    }

    /// Whether the age and all limits allow a message. The log start offset does not matter here, because
    /// compactions raise it at other times on each replica.
    fn allows(&self, head: &Head, message: Candidate) -> bool {
        let allows = |trim: &Trim| message.is_kept(trim.limits, head.totals, trim.burst_to);
        // What former limits had displaced when they were replaced stays removed. Otherwise raising the
        // limits would bring messages back on the replicas that have not removed them in a compaction yet.
        let has_allowed = |former: &FormerLimits| {
            let totals =
                head.totals_before(former.replaced_at).filter(|_| message.offset < former.replaced_at);
            let was_spent = message.can_be_spent(former.limits) && message.offset <= former.burst_to;
            !was_spent && totals.is_none_or(|totals| message.is_kept(former.limits, totals, former.burst_to))
        };
        message.offset > self.trims.present.aged_to
            && allows(&self.trims.present)
            && self.early_trim.iter().all(allows)
            && self.trims.former.iter().all(has_allowed)
    }

    /// Whether a record is within the limits of its topic for the number and the bytes of messages, so that
    /// it stays after its burst.
    pub(super) fn fits(&self, head: &Head, record: &Record<'_>) -> bool {
        Candidate::of_run(record).any(|message| message.fits(self.trims.present.limits, head.totals))
    }

    /// The bytes that the limit would have to fall below to remove a record that [fits](Rule::fits). `None`
    /// if the minimum retention of its class keeps it.
    pub(super) fn bytes_to_keep(&self, head: &Head, record: &Record<'_>) -> Option<u64> {
        let limits = self.trims.present.limits;
        let lowest = super::shortening::with_lowest_bytes(limits)?;
        let keepers = || Candidate::of_run(record).filter(|message| message.fits(limits, head.totals));
        let is_floor = keepers().any(|message| message.fits(lowest, head.totals));
        keepers().map(|message| message.bytes_from(head.totals)).min().filter(|_| !is_floor)
    }

    /// Whether the trims since an earlier rule may have removed the message at an offset.
    pub(super) fn may_have_removed_since(&self, earlier: &Self, offset: Offset) -> bool {
        let has_passed = |end: fn(&Trim) -> Offset| {
            end(&earlier.trims.present) < offset && offset <= end(&self.trims.present)
        };
        has_passed(|trim| trim.aged_to)
            || has_passed(|trim| trim.burst_to)
            || self.trims.changed_at() != earlier.trims.changed_at()
    }
}

/// A message that may be retained, as far as the limits need to know it.
#[derive(Clone, Copy)]
struct Candidate {
    offset: Offset,
    /// The messages of its topic, up to and including this one.
    messages: u64,
    /// Those of them that do not have QoS 0, unless this one has it.
    reliable: Option<u64>,
    /// The bytes of the earlier messages.
    bytes_before: u64,
}

impl Candidate {
    /// The messages that can keep a record: its own, and the first one of its [`Run`](super::block::Run).
    fn of_run(record: &Record<'_>) -> impl Iterator<Item = Self> {
        let totals = record.totals;
        let own = Self {
            offset: record.offset,
            messages: totals.messages,
            reliable: record.run.is_none().then_some(totals.reliable()),
            bytes_before: totals.bytes.saturating_sub(record.bytes()),
        };
        std::iter::once(own).chain(record.run.and_then(|run| Self::first_of(run, totals)))
    }

    /// The first message of a `Run` that has led to these totals.
    fn first_of(run: Run, totals: Totals) -> Option<Self> {
        (run.first > Offset(0)).then(|| Self {
            offset: run.first,
            messages: totals.messages.saturating_sub(run.at_most_once.into()),
            reliable: Some(totals.reliable()),
            bytes_before: totals.bytes.saturating_sub(run.bytes.into()),
        })
    }

    fn can_be_spent(self, limits: Limits) -> bool {
        self.reliable.is_none() && limits.frees_spent()
    }

    /// Whether it fits, or belongs to a burst. Bursts have ended up to `burst_to`.
    fn is_kept(self, limits: Limits, totals: Totals, burst_to: Offset) -> bool {
        let has_bursts = !limits.retention.burst.is_zero() && !mutations::on(Mutation::BurstEvicted);
        let is_young = has_bursts && self.offset > burst_to;
        let is_in_burst =
            || self.bytes_from(totals) <= BURST_BYTES_MAX.into() || self.is_within(limits, totals);
        self.fits(limits, totals) || (is_young && is_in_burst())
    }

    /// Whether it stays after its burst.
    fn fits(self, limits: Limits, totals: Totals) -> bool {
        !self.can_be_spent(limits) && self.is_within(limits, totals)
    }

    /// Whether it is within the limits at a moment at which its topic has these totals.
    fn is_within(self, Limits { retention, conflates, floor, .. }: Limits, totals: Totals) -> bool {
        let later = totals.messages.saturating_sub(self.messages);
        // Messages with QoS 0 do not displace others (K6).
        let displacing = match self.reliable {
            Some(reliable) if !conflates => later.min(totals.reliable().saturating_sub(reliable)),
            Some(_) | None => later,
        };
        let is_within = |messages: u32, bytes: u32| {
            displacing < messages.into() && self.bytes_from(totals) <= bytes.into()
        };
        // The last message of a topic stays even if it exceeds the limits by itself.
        later == 0
            || is_within(retention.messages, retention.bytes)
            || (floor == Floor::LastMessages && is_within(FLOOR_MESSAGES, RETAIN_BYTES_MAX))
    }

    /// The bytes of the message and of the later ones of its topic.
    const fn bytes_from(self, totals: Totals) -> u64 {
        totals.bytes.saturating_sub(self.bytes_before)
    }
}
