//! [`EndedGroups`]: deletes the progress of a shared subscription after its last hold has gone.
//!
//! All values of a group are in one partition. Each replica notes the groups whose values have changed, so
//! that a new leader goes on where the former one has stopped. The leader deletes the progress if the group
//! has no hold, no owner of a lane, and has never had a native member. Each deletion is conditional on its
//! owned value being unchanged and on there being no hold, so it can't hit a new member.
//!
//! In the same way, it deletes the owned values of the former lanes of any group once all present lanes have
//! taken their progress (G7).

use super::GroupKey;
use super::lane_key::LaneKey;
use super::names::{hold_topic_of, holds_prefix, is_hold_topic, key_in, order_of, progress_prefix};
use super::progress::LaneProgress;
use crate::log::values::{ValueChange, Values};
use crate::records::{Record, Write};
use crate::services::topics::{Mailbox, Message, Priority, ServiceTopics};
use crate::turn::wake::Wake;
use crate::turn::{Turn, work};
use multibeam_model::Time;
use multibeam_model::class::{ClassSet, Destination, GroupOrder};
use multibeam_model::entry::add_absence_condition;
use multibeam_model::mutations::{self, Mutation};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tracing::debug;

/// A group is checked again after this time while it has progress but no hold. The pause doubles up to
/// [`GRACE`].
const PAUSE_MIN: Duration = Duration::from_millis(50);

/// The time for which a group may lack its hold although a session has it. A new member stores its hold after
/// the progress, and a session that is resumed just before its expiry may find that its hold has expired.
/// Both take at most one CONNECT or SUBSCRIBE.
const GRACE: Duration = Duration::from_secs(16);

/// No further group is checked while this many deletions have no result, so that they leave the internal
/// client to the members.
const DELETIONS_MAX: usize = 64;

#[derive(Debug)]
pub(crate) struct EndedGroups {
    mailbox: Mailbox,
    /// The groups that may have ended. One that has no values left is removed at its next check, so the
    /// budget for values bounds them.
    candidates: BTreeMap<GroupKey, Candidate>,
    due: BTreeSet<(Time, GroupKey)>,
    /// The number of deletions without a result.
    deletions: usize,
}

#[derive(Clone, Copy, Debug)]
struct Candidate {
    check_at: Time,
    /// The pause after that check.
    pause: Duration,
    /// The end of the grace period of the last hold that has expired.
    grace_until: Time,
}

enum Verdict {
    /// The group needs all its owned values, or nothing is left of it.
    Settled,
    /// A lane is not released or has no progress yet, or another node leads the partition.
    Later,
    /// These messages delete its progress, or that of its former lanes.
    Ended(Vec<Message>),
}

impl EndedGroups {
    pub(crate) fn new(topics: &mut ServiceTopics) -> Self {
        let mailbox = topics.open_mailbox(Priority::Services);
        Self { mailbox, candidates: BTreeMap::new(), due: BTreeSet::new(), deletions: 0 }
    }

    pub(crate) fn wake(&self) -> Wake {
        Wake::at(self.next_check())
    }

    /// Takes the changes of the values, and checks the groups that are due, within one share of the turn.
    pub(crate) fn advance(&mut self, values: &mut Values, topics: &mut ServiceTopics, turn: &mut Turn) {
        // The next check of a group shows whether its deletions have succeeded.
        self.deletions -= std::iter::from_fn(|| topics.poll(self.mailbox)).count();
        for (topic, change) in values.take_group_changes() {
            turn.work += work::MATCH;
            self.handle_change(&topic, change, turn);
        }
        let work_max = turn.end_of_share();
        while turn.work < work_max && self.next_check().is_some_and(|at| at <= turn.now) {
            let (_, key) = self.due.pop_first().expect("a check is due");
            let candidate = self.candidates.remove(&key).expect("a group with a timer is a candidate");
            match judge(&key, values, turn) {
                Verdict::Settled => continue,
                Verdict::Later => {}
                Verdict::Ended(deletions) => {
                    debug!(
                        group = %key,
                        lanes = deletions.len(),
                        "deleting the progress of a group without holds, or of its former lanes"
                    );
                    self.deletions += deletions.len();
                    deletions.into_iter().for_each(|deletion| _ = topics.send(self.mailbox, deletion));
                }
            }
            let check_at = turn.now + candidate.pause;
            self.schedule(key, Candidate { check_at, pause: GRACE.min(2 * candidate.pause), ..candidate });
        }
    }

    pub(crate) fn invariants(&self) {
        assert_eq!(self.candidates.len(), self.due.len(), "a group that may have ended is never checked");
    }

    fn next_check(&self) -> Option<Time> {
        self.due.first().map(|(at, _)| *at).filter(|_| self.deletions < DELETIONS_MAX)
    }

    /// Schedules a check if this change of a value may mean that its group has ended.
    fn handle_change(&mut self, topic: &str, change: ValueChange, turn: &Turn) {
        // Only unordered groups can belong to shared subscriptions, and the others keep their lanes until a
        // switch.
        let is_lasting = order_of(topic) != GroupOrder::Unordered && turn.config.classes.version() == 0;
        if is_lasting || mutations::on(Mutation::EndedGroupKept) {
            return;
        }
        let now = turn.now;
        let key = key_in(topic);
        let candidate = self.candidates.get(key);
        let grace_until = candidate.map_or(now, |candidate| candidate.grace_until);
        let (check_at, grace_until) = match (is_hold_topic(topic), change) {
            // The grace period of another hold that has expired still applies.
            (true, ValueChange::Deleted) => (grace_until.max(now + PAUSE_MIN), grace_until),
            (true, ValueChange::Expired) => (now + GRACE, now + GRACE),
            // Its member may fail before it stores a hold. This also finds the groups of a replica that is
            // restored or copied.
            (false, ValueChange::Created) if candidate.is_none() => (now + GRACE, grace_until),
            // A new hold cannot end a group. Any other change of the progress leaves the checks as they are.
            (true, ValueChange::Created) | (false, _) => return,
        };
        self.schedule(key.into(), Candidate { check_at, pause: PAUSE_MIN, grace_until });
    }

    fn schedule(&mut self, key: GroupKey, candidate: Candidate) {
        if let Some(before) = self.candidates.insert(key.clone(), candidate) {
            self.due.remove(&(before.check_at, key.clone()));
        }
        self.due.insert((candidate.check_at, key));
    }
}

/// Decides from the values on this shard whether a group or its former lanes have ended.
fn judge(key: &GroupKey, values: &Values, turn: &mut Turn) -> Verdict {
    turn.work += work::FRAME;
    let holds = holds_prefix(key);
    let lanes = progress_prefix(key);
    // All values of a group are in one partition, so the topic of any hold finds it.
    let any_hold = hold_topic_of(key, 0);
    let classes = &turn.config.classes;
    let partition = classes.partition_of(&any_hold);
    let is_held =
        order_of(key) != GroupOrder::Unordered || values.in_partition(partition, &holds).next().is_some();
    if is_held && classes.version() == 0 {
        return Verdict::Settled;
    }
    let records = values.in_partition(partition, &lanes);
    let mut records: Vec<_> =
        records.filter_map(|value| Some((value, Record::<LaneProgress>::decode(value.body())?))).collect();
    turn.work += records.len() as u64 * work::SUBSCRIPTION;
    if records.is_empty() {
        // This shard may have them in a child, for which it has to go on after the switch.
        let is_moving = classes.plan().is_some_and(|plan| plan.destination(&any_hold) != Destination::Stays);
        return if is_moving { Verdict::Later } else { Verdict::Settled };
    }
    let has_ended = !is_held && records.iter().all(|(_, record)| !record.content.has_native_member);
    if !has_ended {
        match succession(records.iter().map(|(_, record)| &record.content), order_of(key), classes) {
            Succession::NotDue => return Verdict::Settled,
            Succession::InProgress => return Verdict::Later,
            Succession::Complete(present) => {
                records.retain(|(_, record)| !present.contains(&record.content.lane))
            }
        }
    }
    let routes = turn.routes();
    let mut owners = records.iter().filter_map(|(_, record)| record.owner);
    if routes.leader(partition) != Some(routes.own.node)
        || owners.any(|owner| !routes.has_ended(owner.membership))
    {
        return Verdict::Later;
    }
    let deletions = records.into_iter().map(|(value, record)| {
        // A write without an owned value deletes the progress, if that is still the version that was
        // examined.
        let write = Write::<LaneProgress> { expected: Some(record.tag), record: None };
        let ttl = None;
        let mut deletion = write.message(value.topic().into(), value.user(), ttl);
        if has_ended {
            add_absence_condition(&holds, &mut deletion.properties.headers);
        }
        deletion
    });
    Verdict::Ended(deletions.collect())
}

/// How far the present lanes of a group have taken over from the former ones.
enum Succession {
    /// There is no former lane, or a present one has no owned value yet. Its creation causes another check.
    NotDue,
    /// A present lane has an owned value without a position.
    InProgress,
    /// Each of these present lanes has a position.
    Complete(BTreeSet<LaneKey>),
}

fn succession<'a>(
    records: impl Iterator<Item = &'a LaneProgress>,
    order: GroupOrder,
    classes: &ClassSet,
) -> Succession {
    let records: Vec<_> = records.filter(|record| record.is_valid()).collect();
    let Some(any) = records.first() else { return Succession::NotDue };
    let lanes = LaneKey::present(classes, &any.text, order);
    let present = || records.iter().filter(|record| lanes.contains(&record.lane));
    if present().count() < lanes.len() || records.len() == lanes.len() {
        Succession::NotDue
    } else if present().any(|record| record.position.is_none()) {
        Succession::InProgress
    } else {
        Succession::Complete(lanes)
    }
}
