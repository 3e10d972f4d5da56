//! [`Scan`]: reads the owned values of all sessions and groups of the cluster, one page at a time.

use crate::subscription::Unavailable;
use crate::turn::Turn;
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::entry::Entry;
use multibeam_model::log_name::TopicLogName;
use multibeam_model::page::{Page, PageRequest, Replay, ReplayKind};
use multibeam_wire::{Offset, Position};
use smol_str::SmolStr;
use std::sync::Arc;
use std::time::Duration;
use tracing::debug;

/// It matches the topics of all owned values.
const RECORDS: SmolStr = SmolStr::new_static("$.>");

/// After this many failed requests, a scan skips each partition that fails, so that the sessions in the
/// others are still protected.
const FAILURES_MAX: u8 = 4;

/// Each save moves an owned value to the end of its partition, so busy sessions can outrun a scan. It follows
/// them for this long.
const CHASE_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Scan {
    /// The partitions that are not read to their end yet. It reads the last one.
    partitions: Vec<PartitionId>,
    after: Position,
    /// The rest of the last page.
    records: Vec<(Offset, Arc<Entry>)>,
    awaits_page: bool,
    failures: u8,
    /// When it began to read this partition, and when it first met an owned value that was saved after that.
    began_at: Time,
    chases_since: Option<Time>,
    is_complete: bool,
}

/// The result of one step.
pub(crate) enum Scanned {
    /// The next step needs the answer to this request.
    Request(PageRequest),
    /// The last request has failed, and is repeated by the next step.
    Unavailable,
    Record(Arc<Entry>),
    End {
        is_complete: bool,
    },
}

impl Scan {
    pub(super) fn new(turn: &Turn) -> Self {
        let classes = &turn.config.classes;
        let of_class =
            |class| (0..classes.class(class).partitions).map(move |index| PartitionId { class, index });
        let partitions = classes.internal_class().into_iter().flat_map(of_class).collect();
        Self {
            partitions,
            after: Position::default(),
            records: Vec::new(),
            awaits_page: false,
            failures: 0,
            began_at: turn.now,
            chases_since: None,
            is_complete: true,
        }
    }

    pub(super) const fn awaits_page(&self) -> bool {
        self.awaits_page
    }

    /// Returns the next owned value, or says what the scan needs next. `answer` is the result of the last
    /// [`Scanned::Request`], and has to be set exactly if the scan [awaits a page](Scan::awaits_page). The
    /// scan ends as incomplete if it has skipped or given up a partition.
    pub(super) fn step(&mut self, answer: Option<Result<Box<Page>, Unavailable>>, turn: &Turn) -> Scanned {
        assert_eq!(std::mem::take(&mut self.awaits_page), answer.is_some());
        match answer {
            None => {}
            Some(Ok(page)) => {
                self.records = page.messages;
                self.after.offset = page.to;
                let is_recent = |(_, record): &(Offset, Arc<Entry>)| {
                    record.ingress.at_age(Duration::ZERO) > self.began_at
                };
                if self.records.last().is_some_and(is_recent) {
                    self.chases_since.get_or_insert(turn.now);
                }
                let is_outrun = self.chases_since.is_some_and(|since| turn.now > since + CHASE_MAX);
                // A page without a replay is the last one of its partition.
                if page.replay.is_none() || is_outrun {
                    if page.replay.is_some() {
                        debug!(
                            partition = self.partitions.last().map(tracing::field::display),
                            "backlog scan gives up a partition whose records outrun it"
                        );
                    }
                    self.is_complete &= page.replay.is_none();
                    self.next_partition(turn.now);
                }
            }
            Some(Err(Unavailable)) => {
                self.failures = self.failures.saturating_add(1);
                if self.failures <= FAILURES_MAX {
                    return Scanned::Unavailable;
                }
                debug!(
                    partition = self.partitions.last().map(tracing::field::display),
                    "backlog scan skips a partition that is unavailable"
                );
                self.is_complete = false;
                self.next_partition(turn.now);
            }
        }
        if let Some((_, record)) = self.records.pop() {
            return Scanned::Record(record);
        }
        match self.partitions.last() {
            // The class of the owned values was split. The switch makes another backlog scan due, which reads
            // the children.
            Some(partition) if !turn.config.classes.contains(*partition) => {
                Scanned::End { is_complete: false }
            }
            Some(partition) => Scanned::Request(self.request(*partition, turn)),
            None => Scanned::End { is_complete: self.is_complete },
        }
    }

    fn next_partition(&mut self, now: Time) {
        self.began_at = now;
        self.chases_since = None;
        self.partitions.pop();
        self.after = Position::default();
    }

    /// The request for the next page of last values in a partition. The scan awaits its answer from now on.
    fn request(&mut self, partition: PartitionId, turn: &Turn) -> PageRequest {
        let generation = turn.routes().partition(partition).generation;
        // Offsets of another generation mean nothing in this one, so the partition is read from its
        // beginning.
        if self.after.generation != generation {
            self.after = Position { generation, offset: Offset(0) };
        }
        self.awaits_page = true;
        let replay = Some(Replay::new(ReplayKind::AllValues, Offset(u64::MAX)));
        PageRequest::new(TopicLogName::of_filter(RECORDS, partition), self.after, replay)
    }
}
