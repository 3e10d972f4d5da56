//! Decides how a filling disk shortens the largest topics (F2, F3).
//!
//! ```text
//!  short of space ─► compactions measure the largest topics ─► lower limits are due ─► the leader's trim
//!        ▲                                                                                     │
//!        └──────────────────────────── a compaction frees the space ───────────────────────────┘
//! ```
//!
//! Each step takes a quarter off the largest topics of the whole store. Once no topic has more bytes than its
//! [minimum retention](Floor), the steps lower the age. The result is only advice, which the leader of a
//! partition turns into a trim. It follows from the limits in the logs and from measurements, so nothing
//! sinks on a follower.

use super::block::Record;
use super::rule::Rule;
use super::stored_log::StoredLog;
use super::summary::Head;
use multibeam_model::Time;
use multibeam_model::class::{FLOOR_AGE, FLOOR_BYTES, FLOOR_MESSAGES, Floor, PartitionId, Retention};
use multibeam_model::store::Shortening;
use multibeam_model::trim::{Limits, Shortened};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

const HOUR_MS: u64 = 3_600_000;

/// A replica whose limits stay the same for this long after a step has its leader on another disk.
const STEP_PATIENCE: Duration = Duration::from_secs(10);

/// How much of the file of messages its content takes. The file seldom shrinks, but uses freed pages again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileUse {
    file_bytes: u64,
    /// The most content that a file of this size has had. It has grown only when it had no free pages, so the
    /// two give the space that a byte of content takes.
    peak_bytes: u64,
    /// What it may have had before the first measurement. This counts until the file grows.
    assumed_bytes: u64,
}

impl FileUse {
    /// Takes a measurement, and returns the bytes of the file that are in use.
    pub fn update(&mut self, file_bytes: u64, content_bytes: u64) -> u64 {
        if self.file_bytes == 0 {
            // Nothing is known of this file. Free pages that count as used would shorten topics for nothing,
            // so it is taken to have been as dense as a file can be.
            self.assumed_bytes = file_bytes / 5 * 4;
        } else if file_bytes > self.file_bytes {
            self.assumed_bytes = 0;
        } else {
            self.peak_bytes = scale(self.peak_bytes, file_bytes, self.file_bytes);
            self.assumed_bytes = scale(self.assumed_bytes, file_bytes, self.file_bytes);
        }
        self.file_bytes = file_bytes;
        self.peak_bytes = self.peak_bytes.max(content_bytes);
        self.space_of(content_bytes)
    }

    /// The space that some content takes in the file.
    #[must_use]
    pub fn space_of(&self, content_bytes: u64) -> u64 {
        scale(content_bytes, self.file_bytes, self.peak_bytes.max(self.assumed_bytes))
    }
}

fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    (u128::from(value) * u128::from(numerator) / u128::from(denominator.max(1))) as u64
}

/// How full a store is, in bytes of its file.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fill {
    pub used_bytes: u64,
    /// The part of that which compactions will free without lower limits.
    pub passing_bytes: u64,
    /// The file and the free space, less the reserve.
    pub capacity_bytes: u64,
}

impl Fill {
    /// Whether the messages take half of what they could have. Compactions need the other half.
    #[must_use]
    pub const fn is_crowded(self) -> bool {
        self.used_bytes > self.capacity_bytes / 2
    }

    const fn is_urgent(self) -> bool {
        self.used_bytes > self.capacity_bytes / 4 * 3
    }

    /// The share of the largest topics that a step leaves, in quarters. `None` if no step is due.
    const fn quarters_to_keep(self) -> Option<u64> {
        let lasting_bytes = self.used_bytes.saturating_sub(self.passing_bytes);
        if lasting_bytes > self.capacity_bytes / 2 {
            Some(if self.is_urgent() { 2 } else { 3 })
        } else if self.is_urgent() && lasting_bytes > self.capacity_bytes / 3 {
            // This makes room for bursts. No step can free those, so further ones would be in vain.
            Some(3)
        } else {
            None
        }
    }

    /// Whether the limits of the classes apply again. A step ends above this, so that they do not swing.
    const fn has_room(self) -> bool {
        self.used_bytes <= self.capacity_bytes / 3
    }
}

/// What complete compactions have found out about the topics of a replica.
#[derive(Debug, Default)]
pub(super) struct Gauge {
    is_crowded: bool,
    /// A step waits for a complete compaction of this replica.
    pub(super) is_measure_due: bool,
    running: Option<Measure>,
    last: Option<Measure>,
    /// The limits from which a step was due, and since when.
    advised: Option<(Limits, Time)>,
}

#[derive(Clone, Copy, Debug)]
struct Measure {
    limits: Limits,
    /// The size of the largest topic that has more than its minimum retention, or 0.
    largest_bytes: u64,
    keeps_few: bool,
    /// The size of the replica after the compaction.
    log_bytes: u64,
}

impl Gauge {
    /// A complete compaction pays once it frees this part of a replica.
    pub(super) const fn worthwhile_part(&self) -> u32 {
        if self.is_crowded { 8 } else { 2 }
    }

    pub(super) const fn begin_measure(&mut self, limits: Limits) {
        self.is_measure_due = false;
        self.running = Some(Measure { limits, largest_bytes: 0, keeps_few: false, log_bytes: 0 });
    }

    /// Counts a record that the compaction has left.
    pub(super) fn measure(&mut self, rule: &Rule, head: &Head, record: &Record<'_>) {
        let Some(measure) = self.running.as_mut().filter(|it| it.limits.floor != Floor::Limits) else {
            return;
        };
        measure.largest_bytes = measure.largest_bytes.max(rule.bytes_to_keep(head, record).unwrap_or(0));
        // The topic is at its limit, and so has lost messages or is about to.
        let later_bytes = head.totals.bytes.saturating_sub(record.totals.bytes);
        let is_at_limit = later_bytes + 2 * record.bytes() > measure.limits.retention.bytes.into();
        let later = head.totals.messages.saturating_sub(record.totals.messages);
        measure.keeps_few |= is_at_limit && later + 1 < FLOOR_MESSAGES.into() && record.run.is_none();
    }

    /// Ends a compaction of any kind, which has left so many bytes.
    pub(super) fn end_measure(&mut self, log_bytes: u64) {
        if let Some(measure) = self.running.take() {
            self.is_measure_due = false;
            self.last = Some(Measure { log_bytes, ..measure });
        }
    }
}

/// These limits with the lowest bytes that a step can give them. `None` if they are never lowered.
pub(super) fn with_lowest_bytes(limits: Limits) -> Option<Limits> {
    (limits.floor != Floor::Limits).then(|| with_bytes(limits, 0))
}

fn with_bytes(limits: Limits, bytes: u64) -> Limits {
    let bytes = bytes.max(FLOOR_BYTES.into()).min(limits.retention.bytes.into()) as u32;
    let shortened = limits.shortened.max(Shortened::Bytes);
    Limits { retention: Retention { bytes, ..limits.retention }, shortened, ..limits }
}

impl StoredLog {
    /// An estimate of its bytes that the next compactions will free.
    #[must_use]
    pub fn passing_bytes(&self) -> u64 {
        let compactions = &self.header.compactions;
        (compactions.displaced_bytes + compactions.surplus_bytes).min(compactions.bytes)
    }

    /// The size of its largest topic that has more than its minimum retention. `None` if a compaction has to
    /// measure that.
    fn largest_topic_bytes(&self) -> Option<u64> {
        let is_current = |last: &Measure| {
            last.limits == self.limits() && self.bytes() <= last.log_bytes + last.log_bytes / 4
        };
        self.gauge.last.filter(is_current).map(|last| last.largest_bytes)
    }

    fn ignores_steps(&self, now: Time) -> bool {
        self.gauge.advised.is_some_and(|(_, since)| now >= since + STEP_PATIENCE)
    }

    /// The age of its oldest record.
    fn age_ms(&self, now_ms: u64) -> u64 {
        self.header.compactions.oldest_ms.map_or(0, |oldest_ms| now_ms.saturating_sub(oldest_ms))
    }
}

/// What a step does to the replicas that exceed it.
#[derive(Clone, Copy)]
enum Step {
    Bytes(u64),
    Age(Duration),
}

/// Works out the limits that are due for the replicas of a store, and asks for the compactions that this
/// needs. `fill` is `None` if no compaction can free anything now, so that all limits stay.
pub fn plan_shortening<'a>(
    logs: impl Iterator<Item = (PartitionId, &'a mut StoredLog)>,
    fill: Option<Fill>,
    now: Time,
    now_ms: u64,
) -> BTreeMap<PartitionId, Shortening> {
    let mut logs: Vec<_> = logs.collect();
    for (_, log) in &mut logs {
        log.gauge.is_crowded = fill.is_some_and(Fill::is_crowded);
        let (present, is_crowded) = (log.limits(), log.gauge.is_crowded);
        log.gauge.advised.take_if(|(from, _)| *from != present || !is_crowded);
        // The alert needs a measurement after a start too.
        log.gauge.is_measure_due = log.limits().shortened != Shortened::No && log.gauge.last.is_none();
    }
    logs.retain(|(_, log)| log.limits().floor != Floor::Limits);
    let step = fill.and_then(|fill| {
        // The largest topic may be in a partition that a node with more space leads. Others give way for it
        // only when publishes would soon be refused.
        let counts = |log: &&mut StoredLog| !(fill.is_urgent() && log.ignores_steps(now));
        let logs = logs.iter_mut().map(|(_, log)| &mut **log).filter(counts);
        next_step(&mut logs.collect::<Vec<_>>(), fill.quarters_to_keep()?, now_ms)
    });
    let shortening_of = |(partition, log): (PartitionId, &mut StoredLog)| {
        let present = log.limits();
        let due = match step {
            _ if fill.is_some_and(Fill::has_room) => Limits { shortened: Shortened::No, ..present },
            Some(Step::Bytes(bytes)) if log.largest_topic_bytes() > Some(bytes) => with_bytes(present, bytes),
            Some(Step::Age(age))
                if present.floor == Floor::Newest
                    && log.age_ms(now_ms) > age.as_millis() as u64
                    && present.retention.age.is_none_or(|present| age < present) =>
            {
                let retention = Retention { age: Some(age), ..with_bytes(present, 0).retention };
                Limits { retention, shortened: Shortened::Age, ..present }
            }
            Some(_) | None => present,
        };
        if due != present {
            log.gauge.advised.get_or_insert((present, now));
        }
        let keeps_few = present.floor == Floor::Newest && log.gauge.last.is_some_and(|last| last.keeps_few);
        let is_listed = present.shortened != Shortened::No || due != present;
        is_listed.then_some((partition, Shortening { present, due, keeps_few }))
    };
    logs.into_iter().filter_map(shortening_of).collect()
}

/// The next step for replicas whose limits can be lowered. `None` while it waits for a compaction.
fn next_step(logs: &mut [&mut StoredLog], quarters: u64, now_ms: u64) -> Option<Step> {
    let largest = logs.iter().filter_map(|log| log.largest_topic_bytes()).max().unwrap_or(0);
    let mut waits = false;
    for log in logs.iter_mut() {
        // No topic is larger than its replica.
        if log.largest_topic_bytes().is_none() && log.bytes() > largest.max(FLOOR_BYTES.into()) {
            log.gauge.is_measure_due = true;
            waits = true;
        }
    }
    if waits {
        return None;
    }
    if largest > 0 {
        return Some(Step::Bytes(largest / 4 * quarters));
    }
    let shortening = logs.iter().filter(|log| log.limits().floor == Floor::Newest);
    let oldest_ms = shortening.map(|log| log.age_ms(now_ms)).max()?;
    // Whole hours keep the advice the same while the time passes.
    Some(Step::Age(Duration::from_hours(oldest_ms / 4 * quarters / HOUR_MS).max(FLOOR_AGE)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_of_content_is_measured_while_the_file_grows() {
        let mut file = FileUse::default();
        assert_eq!(file.update(100, 0), 0);
        assert_eq!(file.update(30_000, 10_000), 30_000);
        assert_eq!(file.update(30_000, 4000), 12_000, "the file keeps its size after a sweep");
        assert_eq!(file.update(15_000, 4000), 12_000, "the file has given free pages back");
        let mut unknown = FileUse::default();
        assert_eq!(unknown.update(30_000, 4000), 5000, "most of an unknown file may be free");
        assert_eq!(unknown.update(31_000, 9000), 31_000, "a file that grows has no free pages");
    }
}
