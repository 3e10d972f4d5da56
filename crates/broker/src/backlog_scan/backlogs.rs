//! [`Backlogs`]: decides which backlogs of one backlog scan are protected, and pins their logs.
//!
//! The backlog of a subscription is all that its topics hold after its cursor. Each user's backlogs are
//! sorted by size, and all are admitted in the order of these running totals while they fit into half of both
//! budgets. This is max-min fairness: the largest backlog of the largest user is the first that counts as
//! mere history. Bytes that several backlogs share count once.
//!
//! A backlog that does not fit gets a second try without the topics that have only messages with QoS 0 (K6).

use super::StoredPosition;
use crate::log::Logs;
use crate::log::budgets::StoredBytes;
use crate::log::marks::TopicSearch;
use crate::turn::{Turn, work};
use multibeam_model::Time;
use multibeam_model::budget::{Budget, Shares};
use multibeam_model::identity::UserId;
use multibeam_model::ids::LogSlot;
use multibeam_model::log_name::TopicLogName;
use multibeam_model::mutations::{self, Mutation};
use multibeam_wire::{Generation, Offset, Position};
use smol_str::SmolStr;
use std::collections::{BTreeMap, BTreeSet};

/// The topics that one step examines.
const STEP: usize = 16;

/// The filters of one user may examine each topic of the shard this often, beside one step each. That
/// suffices for a group with all its lanes. The user's further backlogs are not protected, so that it can't
/// delay the backlog scan of others for long.
const PASSES_PER_USER: usize = 32;

/// The memory of a backlog without its name, with its entry in [`Backlogs::ids`], and that for each user who
/// has it.
const BACKLOG_BYTES: usize = 176;
const READER_BYTES: usize = 64;

/// A backlog scan takes at most one part in this many of the budget for topics, which suffices for a backlog
/// in each topic that it can protect.
const MEMORY_PART: usize = 2;

/// A backlog within this part of the budgets is pinned as soon as it is admitted. Larger ones wait for the
/// end of the backlog scan.
const SMALL_PART: usize = 64;

/// Those early pins may add this part of the budgets to the former ones, which is what a shard stores between
/// two backlog scans.
const EARLY_PART: usize = super::STORED_PART;

/// The backlogs that one backlog scan has not protected.
#[derive(Clone, Debug)]
pub struct UnprotectedBacklogs {
    pub count: u64,
    /// The topic or filter of the last of them in the order of admission.
    pub topic: SmolStr,
}

/// An index in [`Backlogs::all`].
type BacklogId = usize;

#[derive(Debug)]
pub(super) struct Backlogs {
    /// The cursors of the last owned value that are not added yet, each with its user and the end of its
    /// partition.
    incoming: Vec<(UserId, StoredPosition, Offset)>,
    all: Vec<Backlog>,
    /// Cursors share a backlog if they have the same name and generation, and the same binary logarithm of
    /// their lag.
    ids: BTreeMap<(TopicLogName, Generation, Option<u32>), BacklogId>,
    /// The backlogs of each user pass through these three sets in turn. Each step moves one, so none has to
    /// sort them all.
    unmeasured: BTreeSet<(UserId, BacklogId)>,
    by_size: BTreeSet<(UserId, u64, BacklogId)>,
    by_total: BTreeSet<(u64, BacklogId)>,
    /// The memory of all this, by user.
    memory: Shares<UserId>,
    memory_budget: Budget,
    /// The topics that the backlogs of the user being measured have examined.
    examined: Tally<usize>,
    /// The size so far of the backlogs of the user being ranked.
    total: Tally<u64>,
    walk: Option<Walk>,
    /// What is left of the halves of the budgets.
    free: StoredBytes,
    /// What may still be pinned before the end of the backlog scan.
    free_early: StoredBytes,
    /// When the backlog scan began.
    began_at: Time,
    refused: Option<UnprotectedBacklogs>,
    /// The topics of the present step. It is kept only for its memory.
    found: Vec<LogSlot>,
}

/// A sum over the backlogs of one user. The sets are ordered by user, so it begins again when the next one
/// comes.
#[derive(Debug, Default)]
struct Tally<T> {
    user: UserId,
    sum: T,
}

#[derive(Debug)]
struct Backlog {
    cursor: StoredPosition,
    /// `None` until it is measured.
    size: Option<StoredBytes>,
    /// It was admitted or refused, so the other users who have it change nothing.
    is_decided: bool,
    /// Whether the whole backlog was refused, so that only its topics with reliable messages still count.
    is_reduced: bool,
}

/// A pass over the topics of one backlog.
#[derive(Debug)]
struct Walk {
    id: BacklogId,
    purpose: Purpose,
    /// The name with which it goes on.
    from: SmolStr,
    /// The bytes that it has found and that were not admitted yet.
    bytes: StoredBytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// Finds its whole size, by which it is ranked.
    Measure,
    /// The backlog only fits if a part of it was admitted for others.
    MeasureRest,
    /// Protects its messages.
    Admit,
}

impl Backlogs {
    pub(super) fn new(logs: &Logs, began_at: Time) -> Self {
        Self {
            incoming: Vec::new(),
            all: Vec::new(),
            ids: BTreeMap::new(),
            unmeasured: BTreeSet::new(),
            by_size: BTreeSet::new(),
            by_total: BTreeSet::new(),
            memory: Shares::default(),
            memory_budget: Budget::lasting(logs.budgets.topics / MEMORY_PART),
            examined: Default::default(),
            total: Default::default(),
            walk: None,
            free: logs.budgets.divided_by(2),
            free_early: logs.budgets.divided_by(EARLY_PART),
            began_at,
            refused: None,
            found: Vec::new(),
        }
    }

    pub(super) fn into_refused(self) -> Option<UnprotectedBacklogs> {
        self.refused
    }

    pub(super) const fn bytes(&self) -> usize {
        self.memory.total()
    }

    /// Queues a cursor of a user for [`Backlogs::add_next`]. Its partition ends at `end`.
    pub(super) fn push(&mut self, user: UserId, cursor: StoredPosition, end: Offset) {
        self.incoming.push((user, cursor, end));
    }

    /// Adds the backlog of one queued cursor, unless it is plainly empty. Returns false if no cursor was
    /// queued.
    ///
    /// The backlog is refused if its user has used up its share of the memory of the backlog scan.
    pub(super) fn add_next(&mut self, logs: &Logs, turn: &mut Turn) -> bool {
        let Some((user, cursor, end)) = self.incoming.pop() else { return false };
        // This looks only at the first few topics of the cursor. `rest` is set if there are more.
        let TopicSearch { examined, rest } = logs.find_topics(&cursor.name, "", STEP, &mut self.found);
        turn.work += work::SUBSCRIPTION * (1 + examined as u64);
        let has_messages =
            self.found.drain(..).any(|slot| logs.unadmitted_after(slot, cursor.position).messages > 0);
        if !has_messages && rest.is_none() {
            return true;
        }
        let backlog_bytes = BACKLOG_BYTES + cursor.name.text.len();
        if !self.memory_budget.admits(self.memory.usage(user).with(backlog_bytes + READER_BYTES)) {
            self.refuse(cursor.name.text);
            return true;
        }
        let Position { generation, offset } = cursor.position;
        // Sharing bounds the number of backlogs on a topic, and protects at most twice the lag of a cursor.
        let lag = end.0.saturating_sub(offset.0).checked_ilog2();
        let id = *self.ids.entry((cursor.name.clone(), generation, lag)).or_insert(self.all.len());
        match self.all.get_mut(id) {
            Some(shared) => shared.cursor.position = shared.cursor.position.min(cursor.position),
            None => {
                self.all.push(Backlog { cursor, size: None, is_decided: false, is_reduced: false });
                self.memory.adjust(user, 0, backlog_bytes);
            }
        }
        if self.unmeasured.insert((user, id)) {
            self.memory.adjust(user, 0, READER_BYTES);
        }
        true
    }

    /// Takes one step after all cursors are added. Returns false once all backlogs are pinned or refused.
    ///
    /// It finishes the present walk first. Then it measures all backlogs, then ranks them by the running
    /// total of their user, and then admits them in that order.
    pub(super) fn step(&mut self, logs: &mut Logs, turn: &mut Turn) -> bool {
        turn.work += work::SUBSCRIPTION;
        if let Some(walk) = self.walk.take() {
            self.continue_walk(walk, logs, turn);
        } else if let Some((user, id)) = self.unmeasured.first().copied() {
            self.measure(user, id, logs);
        } else if let Some((user, size, id)) = self.by_size.pop_first() {
            if self.total.user != user {
                self.total = Tally { user, sum: 0 };
            }
            self.total.sum += size;
            self.by_total.insert((self.total.sum, id));
        } else if let Some((_, id)) = self.by_total.pop_first() {
            self.admit(id);
        } else {
            return false;
        }
        true
    }

    /// Begins to measure the first of the unmeasured backlogs, or passes it on if its size is known.
    ///
    /// The backlog of a filter is refused instead if its user has used up [`PASSES_PER_USER`].
    fn measure(&mut self, user: UserId, id: BacklogId, logs: &Logs) {
        if self.examined.user != user {
            self.examined = Tally { user, sum: 0 };
        }
        let Backlog { cursor, size, .. } = &self.all[id];
        match size {
            Some(size) => {
                // The larger of its shares of the two budgets, as a fraction of 2^32.
                let share = |bytes: usize, max: usize| (((bytes as u128) << 32) / max.max(1) as u128) as u64;
                let size = share(size.messages, self.free.messages).max(share(size.topics, self.free.topics));
                self.by_size.extend((size > 0).then_some((user, size, id)));
            }
            None if self.examined.sum > PASSES_PER_USER * logs.len() && !cursor.name.has_one_topic() => {
                self.refuse(cursor.name.text.clone());
            }
            // It stays the first one, and is passed on once the walk has found its size.
            None => return self.begin_walk(id, Purpose::Measure),
        }
        self.unmeasured.pop_first();
    }

    /// Begins the walk that protects a backlog, unless that was decided for another user. One that does not
    /// fit is measured again first, because a part of it may be admitted for others by now.
    fn admit(&mut self, id: BacklogId) {
        if !std::mem::replace(&mut self.all[id].is_decided, true) {
            let fits = self.all[id].size.is_some_and(|size| size.is_within(self.free));
            self.begin_walk(id, if fits { Purpose::Admit } else { Purpose::MeasureRest });
        }
    }

    fn refuse(&mut self, topic: SmolStr) {
        let count = 1 + self.refused.as_ref().map_or(0, |refused| refused.count);
        self.refused = Some(UnprotectedBacklogs { count, topic });
    }

    fn begin_walk(&mut self, id: BacklogId, purpose: Purpose) {
        self.walk = Some(Walk { id, purpose, from: SmolStr::default(), bytes: StoredBytes::default() });
    }

    /// Examines the next few topics of a backlog, and decides how to go on at its end.
    fn continue_walk(&mut self, mut walk: Walk, logs: &mut Logs, turn: &mut Turn) {
        let Backlog { cursor: StoredPosition { name, position }, size, is_reduced, .. } = &self.all[walk.id];
        let TopicSearch { examined, rest } = logs.find_topics(name, &walk.from, STEP, &mut self.found);
        turn.work += work::SUBSCRIPTION * examined as u64;
        self.found.retain(|slot| !is_reduced || logs[*slot].has_reliable_messages());
        let is_small = size.is_some_and(|size| size.is_within(logs.budgets.divided_by(SMALL_PART)));
        for slot in self.found.drain(..) {
            let bytes = logs.unadmitted_after(slot, *position);
            walk.bytes.messages += bytes.messages;
            walk.bytes.topics += bytes.topics;
            if walk.purpose == Purpose::Admit && !mutations::on(Mutation::OwedNotMarked) {
                // This only notes the messages. They get their pin early if the backlog is small, and
                // otherwise at the end of the backlog scan.
                logs.admit_after(slot, *position);
                if is_small {
                    let added = logs.mark_early(slot, *position, self.free_early, self.began_at);
                    self.free_early = self.free_early.saturating_sub(added);
                }
            }
        }
        let fits = walk.bytes.is_within(self.free);
        match (walk.purpose, rest) {
            (Purpose::MeasureRest, _) if !fits => {
                // The second try leaves out the topics with only QoS 0, whose messages may be lost anyway.
                if !is_reduced {
                    self.refuse(name.text.clone());
                    self.all[walk.id].is_reduced = true;
                    self.begin_walk(walk.id, Purpose::MeasureRest);
                }
            }
            // The backlog has grown since it was measured, so its other topics stay unpinned.
            (Purpose::Admit, Some(_)) if !fits => {
                self.refuse(name.text.clone());
                self.free = self.free.saturating_sub(walk.bytes);
            }
            (_, Some(from)) => {
                self.examined.sum += examined;
                self.walk = Some(Walk { from, ..walk });
            }
            (Purpose::Measure, None) => self.all[walk.id].size = Some(walk.bytes),
            (Purpose::MeasureRest, None) => self.begin_walk(walk.id, Purpose::Admit),
            (Purpose::Admit, None) => self.free = self.free.saturating_sub(walk.bytes),
        }
    }
}
