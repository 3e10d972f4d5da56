//! `BacklogScan`: finds the messages in memory that stored sessions and groups have not acknowledged, so
//! that they are evicted last (K2).
//!
//! ```text
//!  read all cursors ─► measure each backlog ─► rank ─► admit those that fit ─► release the others ─► pin
//!       `scan`                              `backlogs`
//! ```
//!
//! Each home shard runs its own backlog scan, whether it leads its partitions or follows, so a failover
//! changes nothing. The owned values of connected sessions count too. Their cursors may be a few seconds old,
//! which only protects more.
//!
//! A retention pin in a topic log protects its messages after a position. The backlog of a stored cursor is
//! what its topics hold after it.
//!
//! Guessing from local reads would not work, because an unread reply looks like an unread command. A copy of
//! each cursor in the partitions that it reads would add writes there, and the two could disagree. The price
//! is that the cost of a scan grows with the sessions times the shards.

mod backlogs;
mod scan;

pub use backlogs::UnprotectedBacklogs;

use crate::console::topic_for_log;
use crate::groups::group_cursors;
use crate::log::Logs;
use crate::log::budgets::StoredBytes;
use crate::services::Services;
use crate::stats::Stat;
use crate::subscription::OwnReader;
use crate::turn::wake::Wake;
use crate::turn::{Turn, work};
use backlogs::Backlogs;
use multibeam_model::Time;
use multibeam_model::class::ClassSet;
use multibeam_model::entry::Entry;
use multibeam_model::ids::LogSlot;
use multibeam_model::log_name::TopicLogName;
use multibeam_wire::Position;
use scan::{Scan, Scanned};
use std::time::Duration;
use tracing::debug;

/// A shard runs backlog scans while it uses more than one part in this many of its equal part of a budget.
const USED_PART: usize = 4;

/// The next backlog scan is due when the shard has stored one part in this many of its limit.
const STORED_PART: usize = 16;

/// The pause for each unit of work, which takes about 20 ns. So a backlog scan takes about a twentieth of the
/// time of its shard.
const PAUSE_PER_WORK: Duration = Duration::from_nanos(380);

/// A backlog scan may be this far ahead of that pace, so that a small one never waits for a timer.
const LEAD_MAX: Duration = Duration::from_millis(20);

/// The least time from the beginning of one backlog scan to that of the next.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The pause before a page that was not available is requested again.
const RETRY: Duration = Duration::from_millis(100);

/// Each backlog scan refuses the backlog of an abandoned session again, so that is reported only this often.
const REPORT_INTERVAL: Duration = Duration::from_mins(5);

/// The position up to which a stored subscription or a lane of a group has acknowledged the messages of one
/// partition.
#[derive(Debug)]
pub struct StoredPosition {
    pub name: TopicLogName,
    pub position: Position,
}

/// Returns the positions in a last value, if that is the owned value of a session. Only the protocol knows
/// its encoding. The positions are in the partitions of these classes, whenever the owned value was stored
/// (G6).
pub(crate) type SessionCursors = fn(&Entry, &ClassSet) -> Vec<StoredPosition>;

#[derive(Debug)]
pub(crate) struct BacklogScan {
    session_cursors: SessionCursors,
    phase: Phase,
    /// When the present or the last backlog scan began, and [`Logs::added`] at that time.
    began_at: Time,
    added_before: StoredBytes,
    /// The version of the classes at that time.
    version: u32,
    /// The last scan has read all partitions of owned values.
    is_complete: bool,
    /// The last backlog scan has left admitted messages unpinned, because their partition was being copied.
    awaits_copy: bool,
    paused_until: Time,
    /// The backlogs that were not pinned, since the start.
    refused: u64,
    /// Those of the last backlog scan, until they are polled.
    report: Option<UnprotectedBacklogs>,
    next_report_at: Time,
}

#[derive(Debug)]
enum Phase {
    Idle,
    /// It reads the owned values, and collects the backlogs of their cursors.
    Reading(Scan, Backlogs),
    /// It decides which backlogs fit.
    Admitting(Backlogs),
    /// The logs from this slot on may still have pins that the backlog scan has not confirmed.
    Releasing(LogSlot),
    /// The logs from this slot on may still lack their new pins. Those are set last, because together with
    /// all former ones they could take the whole budget, and the wrong ones would then be revoked.
    Settling(LogSlot),
}

impl BacklogScan {
    pub(crate) fn new(session_cursors: SessionCursors) -> Self {
        Self {
            session_cursors,
            phase: Phase::Idle,
            began_at: Time(0),
            added_before: StoredBytes::default(),
            version: 0,
            is_complete: true,
            awaits_copy: false,
            paused_until: Time(0),
            refused: 0,
            report: None,
            next_report_at: Time(0),
        }
    }

    pub(crate) const fn refused(&self) -> u64 {
        self.refused
    }

    pub(crate) const fn poll_report(&mut self) -> Option<UnprotectedBacklogs> {
        self.report.take()
    }

    /// The memory of the running backlog scan.
    pub(crate) const fn bytes(&self) -> usize {
        match &self.phase {
            Phase::Reading(_, backlogs) | Phase::Admitting(backlogs) => backlogs.bytes(),
            Phase::Idle | Phase::Releasing(_) | Phase::Settling(_) => 0,
        }
    }

    /// When the backlog scan can take its next step. `has_page` says whether the page of owned values that it
    /// has asked for has arrived.
    pub(crate) fn wake(&self, logs: &Logs, has_page: bool, turn: &Turn) -> Wake {
        let has_work = match &self.phase {
            Phase::Idle => self.is_due(logs, turn),
            Phase::Reading(scan, _) => has_page || !scan.awaits_page(),
            Phase::Admitting(_) | Phase::Releasing(_) | Phase::Settling(_) => true,
        };
        match has_work {
            false => Wake::Idle,
            true if self.paused_until <= turn.now => Wake::Now,
            true => Wake::At(self.paused_until),
        }
    }

    /// A backlog scan is due when enough was stored since the last one, and the shard is full enough for
    /// evictions to be near. A switch counts as enough, because a child has only the pins that its parent had
    /// during the copy. It is also due after a copy that has kept the last one from pinning.
    fn is_due(&self, logs: &Logs, turn: &Turn) -> bool {
        let has_switched = self.version != turn.config.classes.version();
        let is_due = |bytes: fn(StoredBytes) -> usize| {
            (has_switched
                || bytes(logs.added()) - bytes(self.added_before) > bytes(logs.budgets) / STORED_PART)
                && bytes(logs.needed()) > bytes(StoredBytes::part_of(&turn.config)) / USED_PART
        };
        is_due(|bytes| bytes.messages)
            || is_due(|bytes| bytes.topics)
            || (self.awaits_copy && logs.last_copy_finished_at() >= self.began_at)
    }

    /// Counts the backlogs that a backlog scan has not protected, and reports them at most once per
    /// [`REPORT_INTERVAL`].
    fn handle_refused(&mut self, refused: UnprotectedBacklogs, now: Time) {
        debug!(
            count = refused.count,
            topic = topic_for_log(&refused.topic),
            "backlog scan leaves backlogs unprotected"
        );
        self.refused += refused.count;
        if now >= self.next_report_at {
            self.next_report_at = now + REPORT_INTERVAL;
            self.report = Some(refused);
        }
    }

    /// Makes the backlog scan pay for its work with a pause, see [`PAUSE_PER_WORK`].
    fn pause_after(&mut self, work: u64, now: Time) {
        let earliest = Time(now.0.saturating_sub(LEAD_MAX.as_micros() as u64));
        self.paused_until = self.paused_until.max(earliest) + PAUSE_PER_WORK * work as u32;
    }
}

impl Services<'_> {
    /// Continues the backlog scan, or begins one that is due, within one share of the turn.
    pub(crate) fn advance_backlog_scan(&mut self) {
        let work_before = self.turn.work;
        let work_max = self.turn.end_of_share();
        while self.turn.work < work_max
            && self.state.wake_for_backlog_scan(self.logs, self.subscriptions, self.turn) == Wake::Now
        {
            self.turn.work += 1;
            let phase = std::mem::replace(&mut self.state.backlog_scan.phase, Phase::Idle);
            self.state.backlog_scan.phase = self.step_backlog_scan(phase);
        }
        if self.turn.work > work_before {
            self.state.backlog_scan.pause_after(self.turn.work - work_before, self.turn.now);
        }
    }

    /// Takes one short step, and returns the phase after it.
    fn step_backlog_scan(&mut self, phase: Phase) -> Phase {
        let backlog_scan = &mut self.state.backlog_scan;
        let classes = &self.turn.config.classes;
        // The backlogs that it has found before a switch are in the parents, so it would release the pins of
        // their children.
        backlog_scan.is_complete &= backlog_scan.version == classes.version();
        match phase {
            Phase::Idle => {
                backlog_scan.began_at = self.turn.now;
                backlog_scan.added_before = self.logs.added();
                backlog_scan.version = classes.version();
                backlog_scan.awaits_copy = false;
                Phase::Reading(Scan::new(self.turn), Backlogs::new(self.logs, backlog_scan.began_at))
            }
            Phase::Reading(scan, backlogs) => self.read_records(scan, backlogs),
            Phase::Admitting(mut backlogs) => {
                if backlogs.step(self.logs, self.turn) {
                    return Phase::Admitting(backlogs);
                }
                if let Some(refused) = backlogs.into_refused() {
                    backlog_scan.handle_refused(refused, self.turn.now);
                }
                Phase::Releasing(0)
            }
            // An incomplete backlog scan may have missed the cursor that a pin is for, so it releases none.
            Phase::Releasing(slot) if backlog_scan.is_complete && slot < self.logs.end() => {
                // No cursor is in a pending child yet, so that keeps the pins of its parent.
                if self.logs.at(slot).is_some_and(|log| !classes.is_pending(log.partition)) {
                    // This takes the pin off the messages that this backlog scan has not admitted.
                    self.logs.release_mark(slot, backlog_scan.began_at);
                }
                Phase::Releasing(slot + 1)
            }
            Phase::Releasing(_) => Phase::Settling(0),
            Phase::Settling(slot) if slot < self.logs.end() => {
                self.turn.work += work::MATCH;
                // This pins the admitted messages. It returns false if it cannot, because their partition is
                // still being copied to this node.
                backlog_scan.awaits_copy |= !self.logs.settle_mark(slot, backlog_scan.began_at);
                Phase::Settling(slot + 1)
            }
            Phase::Settling(_) => {
                debug!(
                    is_complete = backlog_scan.is_complete,
                    awaits_copy = backlog_scan.awaits_copy,
                    "backlog scan has ended"
                );
                // Messages become old only if the unacknowledged ones are pinned.
                if backlog_scan.is_complete && !backlog_scan.awaits_copy {
                    self.logs.handle_backlog_scan(backlog_scan.began_at);
                    self.turn.stats.add(Stat::BacklogScans, 1);
                }
                backlog_scan.paused_until =
                    backlog_scan.paused_until.max(backlog_scan.began_at + INTERVAL_MIN);
                Phase::Idle
            }
        }
    }

    /// Takes one step of [`Phase::Reading`]. The cursors of one owned value are added before the next one is
    /// read.
    fn read_records(&mut self, mut scan: Scan, mut backlogs: Backlogs) -> Phase {
        if backlogs.add_next(self.logs, self.turn) {
            return Phase::Reading(scan, backlogs);
        }
        match scan.step(self.subscriptions.take_own_page(OwnReader::BacklogScan), self.turn) {
            Scanned::Request(request) => {
                self.subscriptions().request_own_page(OwnReader::BacklogScan, request)
            }
            Scanned::Unavailable => self.state.backlog_scan.paused_until = self.turn.now + RETRY,
            Scanned::Record(record) => {
                self.turn.work += work::FRAME + work::of_parsed(record.body.len());
                let mut cursors =
                    (self.state.backlog_scan.session_cursors)(&record, &self.turn.config.classes);
                cursors.extend(group_cursors(&record, &self.turn.config.classes));
                self.turn.work += work::of_subscribers(cursors.len());
                for mut cursor in cursors {
                    let partition = cursor.name.partition;
                    // A position of an earlier generation moves to the present one, as far as both have the
                    // same messages.
                    cursor.position = self.turn.routes().continued(partition, cursor.position);
                    // Only a partition whose home is this shard has an end here. Messages on disk are not
                    // lost by an eviction from memory.
                    if let Some(end) = self.partitions().applied(partition)
                        && !self.turn.is_on_disk(partition.class)
                    {
                        backlogs.push(record.properties.user, cursor, end);
                    }
                }
            }
            Scanned::End { is_complete } => {
                self.state.backlog_scan.is_complete = is_complete;
                return Phase::Admitting(backlogs);
            }
        }
        Phase::Reading(scan, backlogs)
    }
}
