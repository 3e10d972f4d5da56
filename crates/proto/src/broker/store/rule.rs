//! [`Rule`]: decides which records of a replica are retained (D22).
//!
//! It depends only on the committed log. Reads apply it, so it does not matter when a sweep removes the other records.

use super::block::{Record, Totals};
use super::stored_log::StoredLog;
use super::summary::Head;
use crate::broker::base::trim::{FormerLimits, Limits, Trim, Trims};
use crate::class::BURST_BYTES_MAX;
use crate::mutations::{self, Mutation};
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
        head.is_empty() || head.last <= self.trims.present.aged_to
    }

    /// The messages that a topic does not retain all come before those that it does.
    pub(super) fn retains(&self, head: &Head, record: &Record<'_>) -> bool {
        let allows = |trim: &Trim| Bounds::new(trim.limits, head, head.totals).keep(record, trim.burst_to);
        let has_allowed = |former: &FormerLimits| {
            let totals =
                head.totals_before(former.replaced_at).filter(|_| record.offset < former.replaced_at);
            totals.is_none_or(|totals| Bounds::new(former.limits, head, totals).keep(record, former.burst_to))
        };
        record.offset > head.start.max(self.trims.present.aged_to)
            && allows(&self.trims.present)
            && self.early_trim.iter().all(allows)
            && self.trims.former.iter().all(has_allowed)
    }

    /// Whether a record is within the limits of its topic for the number and the bytes of messages.
    pub(super) fn fits(&self, head: &Head, record: &Record<'_>) -> bool {
        Bounds::new(self.trims.present.limits, head, head.totals).fit(record)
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

/// The limits of one topic, at a moment at which it had these totals.
struct Bounds {
    limits: Limits,
    totals: Totals,
    /// See [`Head::reliable_removed`].
    reliable_removed: u64,
}

impl Bounds {
    const fn new(limits: Limits, head: &Head, totals: Totals) -> Self {
        Self { limits, totals, reliable_removed: head.reliable_removed }
    }

    /// Whether a record fits, or belongs to a burst. Bursts have ended up to `burst_to`.
    fn keep(&self, record: &Record<'_>, burst_to: Offset) -> bool {
        let is_young = !self.limits.retention.burst.is_zero()
            && record.offset > burst_to
            && !mutations::on(Mutation::BurstEvicted);
        self.fit(record) || (is_young && self.bytes_from(record) <= BURST_BYTES_MAX.into())
    }

    fn fit(&self, record: &Record<'_>) -> bool {
        let Limits { retention, conflates } = self.limits;
        let later = self.totals.messages.saturating_sub(record.totals.messages);
        let count_max = u64::from(retention.messages);
        // Messages with QoS 0 do not displace others (K6). A log has no holes, so they stay too while an earlier one of those does.
        let reliable = record.totals.reliable();
        let is_spared = !conflates
            && reliable > self.reliable_removed
            && self.totals.reliable().saturating_sub(reliable) < count_max;
        later == 0 || ((later < count_max || is_spared) && self.bytes_from(record) <= retention.bytes.into())
    }

    /// The bytes of a record and of the later ones of its topic.
    const fn bytes_from(&self, record: &Record<'_>) -> u64 {
        self.totals.bytes.saturating_sub(record.totals.bytes) + record.bytes()
    }
}
