//! Finds out for the leader of a partition which of its messages have got too old, or have left their burst
//! (D22).
//!
//! The leader states that in a trim, so that all replicas remove the same messages.

use super::reader::{Reader, Source};
use super::stored_log::StoredLog;
use multibeam_model::entry::WRONG_LEAD_MS;
use multibeam_model::store::NextTrim;
use multibeam_model::trim::{Limits, Trim};
use multibeam_wire::Offset;
use std::time::Duration;

/// While only few messages have outlived their time to live, a trim follows after this long. The weekly
/// compaction then frees them.
const FEW_EXPIRED_AFTER_MS: u64 = 86_400_000;

/// A replica with times to live is checked at least this often, because it only estimates when they end.
const EXPIRY_CHECK_MS: u64 = 3_600_000;

/// What the times to live of a replica mean for its trims.
struct Expiry {
    /// A compaction could free space if it knew that the time has passed.
    is_due: bool,
    /// When that may change.
    next_ms: Option<u64>,
}

/// Where the messages that have reached some age end.
struct AgeBoundary {
    /// The last message that has reached the age.
    to: Offset,
    /// When the next message will reach it. `None` if there is no later message, or no such age.
    next_ms: Option<u64>,
}

impl StoredLog {
    /// Whether some messages may be retained only because they belong to a burst. Otherwise the end of a
    /// burst removes nothing.
    fn may_have_surplus(&self) -> bool {
        let compactions = &self.header.compactions;
        // These amounts are incomplete during a compaction, and after a change of the limits.
        compactions.displaced_bytes + compactions.surplus_bytes > 0
            || compactions.is_unfinished
            || self.header.trims.changed_at().is_some()
    }

    /// Decides whether the times to live call for a trim at `time_ms`. A compaction removes an expired
    /// message only once a committed trim has stated a time after its expiry.
    fn expiry(&self, time_ms: u64) -> Expiry {
        let expiring = &self.header.expiring;
        let trimmed_ms = self.header.trims.present.time_ms;
        let expired_bytes = expiring.expired_bytes(time_ms);
        // A trim costs an entry in the log of each replica, so it waits until it frees much, or for a day.
        let is_worth_a_trim =
            expired_bytes > self.bytes() / 2 || time_ms >= trimmed_ms + FEW_EXPIRED_AFTER_MS;
        // A complete compaction counts the times to live again, and may not have reached them yet.
        let next_ms = if self.header.compactions.is_unfinished {
            Some(time_ms)
        } else {
            let latest_ms = (!expiring.is_empty()).then_some(time_ms + EXPIRY_CHECK_MS);
            expiring.next_ms(time_ms).into_iter().chain(latest_ms).min()
        };
        let has_more_expired = expired_bytes > expiring.expired_bytes(trimmed_ms);
        Expiry { is_due: is_worth_a_trim && has_more_expired, next_ms }
    }
}

impl<S: Source> Reader<'_, S> {
    /// The trim that applies these limits. Deleting can't be undone, so its time has passed both by the
    /// agreed clock of the cluster and by the retention clock of this store. The result also says whether it
    /// is needed now, and when the next one will be. It changes nothing: the leader has to append it.
    pub(super) fn next_trim(&mut self, limits: Limits, agreed_ms: u64) -> Result<NextTrim, S::Error> {
        let last = self.rule.trims.present;
        let time_ms = self.retention_clock_ms.min(agreed_ms);
        let burst = Some(limits.retention.burst).filter(|burst| !burst.is_zero());
        let aged = self.find_older(limits.retention.age, time_ms, last.aged_to)?;
        // Messages that are too old are gone anyway, so the end of their burst need not be searched.
        let burst_ended_to = last.burst_to.max(aged.to);
        let past_burst = self.find_older(burst, time_ms, burst_ended_to)?;
        let (has_surplus, expiry) =
            self.source.with_log(|log| (log.may_have_surplus(), log.expiry(time_ms)))?;
        let ends_surplus = has_surplus && past_burst.to > burst_ended_to;
        Ok(NextTrim {
            trim: Trim { limits, time_ms, aged_to: aged.to, burst_to: past_burst.to },
            is_needed: limits != last.limits || aged.to > last.aged_to || ends_surplus || expiry.is_due,
            next_ms: [aged.next_ms, past_burst.next_ms, expiry.next_ms].into_iter().flatten().min(),
        })
    }

    /// Finds the last message that has reached an age at `time_ms`. The boundary stays at `after` if no later
    /// one has, or if the class has no such age.
    fn find_older(
        &mut self,
        age: Option<Duration>,
        time_ms: u64,
        after: Offset,
    ) -> Result<AgeBoundary, S::Error> {
        let Some(age_ms) = age.map(|age| age.as_millis() as u64) else {
            return Ok(AgeBoundary { to: after, next_ms: None });
        };
        // A message that is exactly as old as the age has reached it.
        let young_from_ms = (time_ms + 1).saturating_sub(age_ms);
        let last = self.last_before(young_from_ms, after, self.end.max(after))?;
        let next_ms = self.time_after(last)?.map(|stored_ms| {
            // A message from a clock that was ahead goes with the later ones, whose times are not known here.
            if stored_ms > time_ms + WRONG_LEAD_MS { time_ms } else { stored_ms.saturating_add(age_ms) }
        });
        Ok(AgeBoundary { to: last, next_ms })
    }

    /// The time of the first record after an offset.
    fn time_after(&mut self, after: Offset) -> Result<Option<u64>, S::Error> {
        let mut reached = after;
        while reached < self.end {
            let block = self.source.block(Offset(reached.0 + 1))?;
            if let Some(record) = block.records().find(|record| record.offset > after) {
                return Ok(Some(record.time_ms));
            }
            // Compactions and entries with only a trim leave offsets without records, so the search goes on.
            reached = block.to;
        }
        Ok(None)
    }
}
