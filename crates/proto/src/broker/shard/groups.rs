//! Consumer groups: the members of a group divide the partitions of a topic or filter, at any node.
//!
//! There is no coordinator. The shards that have members agree through two kinds of retained messages, which are in one
//! partition and so in one order:
//!
//! ```text
//!  $.GROUP.shard.NODE-SHARD   record of a shard: its members, and the partitions that it claims
//!  $.GROUP.cursor.PARTITION   progress: members have acknowledged everything up to this position
//! ```
//!
//! A record counts while the incarnation of its node is in the cluster metadata, so there are no heartbeats. Each shard
//! computes the same assignment from the records. A partition changes its member in these steps:
//!
//! ```text
//!  former shard   stop sending ─► await acknowledgements ─► store progress ─► drop claim ─┐
//!  next shard     claim ─► read own claim back ─► await that no other shard claims it ◄───┘─► read progress ─► send
//! ```
//!
//! While nodes disagree about the members of the cluster, two members may have a partition. That only repeats messages.

mod assignment;
mod claim;

use super::own_client::{Watched, Watcher};
use super::{Shard, session_mut};
use crate::broker::session::Answer;
use crate::broker::stats::Stat;
use crate::broker::work;
use crate::class::{PartitionId, stable_hash};
use crate::ids::{ConnectionId, Replica, ShardId};
use crate::mutations::{self, Mutation};
use crate::time::Time;
use claim::Claim;
use multibeam_wire::limits::PARTS_MAX;
use multibeam_wire::link::NodeId;
use multibeam_wire::{ErrorCode, Seq, SubscriptionId, TopicName};
use serde::{Deserialize, Serialize};
use smol_str::{SmolStr, format_smolstr};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Groups of one session, so that one client can't take all those of a shard.
const GROUPS_PER_SESSION_MAX: usize = 16;

/// Members of a group on one shard. A group has no more partitions than that.
const MEMBERS_MAX: usize = PARTS_MAX;

/// Interval at which progress is stored. What members acknowledge within it is repeated if their node dies.
const SAVE_EACH: Duration = Duration::from_millis(100);

/// Interval at which a group is checked while a partition changes its member.
const HAND_OVER_EACH: Duration = Duration::from_millis(20);

/// A shard repeats its record after so many of others, so that the log of the filter has it for a shard that joins.
const REPEAT_AFTER: u32 = crate::class::UNICAST_FILTER_MESSAGES / 4;

/// Start of the topics of a group, made of its name and its topic or filter.
pub(super) type GroupKey = SmolStr;

#[derive(Debug, Default)]
pub(super) struct Groups {
    all: BTreeMap<GroupKey, Group>,
    /// The group of each member, by the slot of its session.
    memberships: BTreeMap<(u32, SubscriptionId), GroupKey>,
    due: BTreeSet<(Time, GroupKey)>,
}

#[derive(Debug)]
struct Group {
    /// Topic or filter.
    text: SmolStr,
    watch: SubscriptionId,
    /// Members on this shard.
    members: BTreeMap<u64, Member>,
    /// The last record of each other shard.
    records: BTreeMap<(NodeId, u16), Record>,
    /// The last record that this shard has put.
    own: Record,
    /// Its first version since the watch may have missed a record, and the last of those that was read back.
    first_version: u64,
    read_back: Option<u64>,
    /// Records of others since then.
    records_since: u32,
    /// `None` if it has to be computed again.
    assigned: Option<BTreeMap<PartitionId, u64>>,
    claims: BTreeMap<PartitionId, Claim>,
    due_at: Option<Time>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Member {
    connection: ConnectionId,
    subscription: SubscriptionId,
    /// Its SUBSCRIBE.
    request: Seq,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    node: Replica,
    shard: u16,
    version: u64,
    members: Vec<u64>,
    claims: Vec<PartitionId>,
}

impl Groups {
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn next_tick(&self) -> Option<Time> {
        self.due.first().map(|(at, _)| *at)
    }

    pub(super) fn has_member(&self, slot: u32, subscription: SubscriptionId) -> bool {
        self.memberships.contains_key(&(slot, subscription))
    }

    fn of_session(&self, slot: u32) -> impl Iterator<Item = (SubscriptionId, &GroupKey)> {
        let all = (slot, SubscriptionId(0))..=(slot, SubscriptionId(u32::MAX));
        self.memberships.range(all).map(|((_, subscription), key)| (*subscription, key))
    }

    /// The topics that a session needs the right to subscribe to, for its groups.
    pub(super) fn rights_needed(&self, slot: u32) -> Vec<SmolStr> {
        let of = |(_, key): (_, &GroupKey)| {
            let name = key["$.".len()..].rsplit_once('-')?.0;
            Some([right_of(name), self.all.get(key)?.text.clone()])
        };
        self.of_session(slot).filter_map(of).flatten().collect()
    }

    fn schedule(&mut self, key: &GroupKey, at: Time) {
        let Some(group) = self.all.get_mut(key).filter(|group| group.due_at.is_none_or(|due| at < due))
        else {
            return;
        };
        if let Some(before) = group.due_at.replace(at) {
            self.due.remove(&(before, key.clone()));
        }
        self.due.insert((at, key.clone()));
    }

    /// The members of the cluster or the topic classes have changed.
    pub(super) fn reassign_all(&mut self, now: Time) {
        self.all.values_mut().for_each(|group| group.assigned = None);
        for key in self.all.keys().cloned().collect::<Vec<_>>() {
            self.schedule(&key, now);
        }
    }
}

/// A member needs the right to subscribe to this topic.
fn right_of(name: &str) -> SmolStr {
    format_smolstr!("$group.{name}")
}

impl Shard {
    /// Handles a SUBSCRIBE with a group, whose number is not in use.
    pub(super) fn join_group(
        &mut self,
        (connection, subscription, request): (ConnectionId, SubscriptionId, Seq),
        name: &str,
        text: &str,
    ) -> Result<(), ErrorCode> {
        // A filter in the class of the nodes would match the secret topic of the console.
        if text.starts_with("$.") {
            return Err(ErrorCode::TopicReserved);
        }
        if name.contains('.') || TopicName::check(name).is_err() {
            return Err(ErrorCode::GroupInvalid);
        }
        self.partitions_of(text, true)?;
        self.check_subscribe(connection, text)?;
        self.check_subscribe(connection, &right_of(name))?;
        if !self.has_own_topics() {
            return Err(ErrorCode::GroupsUnavailable);
        }
        let key = format_smolstr!("$.{name}-{:016x}", stable_hash(text.as_bytes()));
        let has_room = match self.groups.all.get(&key) {
            // The rights were checked for this text, and not for another one with its hash.
            Some(group) => group.text == text && group.members.len() < MEMBERS_MAX,
            None => self.groups.all.len() < self.config.groups_max,
        };
        if !has_room || self.groups.of_session(connection.slot).count() >= GROUPS_PER_SESSION_MAX {
            return Err(ErrorCode::GroupsMax);
        }
        let id = self.subscription_id(connection, subscription);
        let group = self.groups.all.entry(key.clone()).or_insert_with(|| Group {
            text: text.into(),
            watch: self.own.watch(format_smolstr!("{key}.shard.*"), Watcher::Members(key.clone())),
            members: BTreeMap::new(),
            records: BTreeMap::new(),
            own: Record { version: self.now.0, ..Record::default() },
            // Above the versions of an earlier time at which this shard had members.
            first_version: self.now.0 + 1,
            read_back: None,
            records_since: 0,
            assigned: None,
            claims: BTreeMap::new(),
            due_at: None,
        });
        group.members.insert(id, Member { connection, subscription, request });
        group.assigned = None;
        self.groups.schedule(&key, self.now);
        self.groups.memberships.insert((connection.slot, subscription), key);
        if let Some(session) = session_mut(&mut self.sessions, connection) {
            session.is_in_group = true;
            session.requests.answer(Answer::Subscribed { request: Some(request), subscription });
        }
        self.touch(connection);
        Ok(())
    }

    /// Ends one membership of a session, or all. Later acknowledgements do not count: a client also acknowledges the
    /// messages that it discards.
    pub(super) fn leave_groups(&mut self, id: ConnectionId, subscription: Option<SubscriptionId>) {
        let Some(session) = session_mut(&mut self.sessions, id).filter(|session| session.is_in_group) else {
            return;
        };
        let is_all_done = mutations::on(Mutation::ProgressOfSent);
        let acked = if is_all_done { session.credit.sent() } else { session.credit.acked() };
        let is_meant = |(own, _): &(SubscriptionId, &GroupKey)| subscription.is_none_or(|it| it == *own);
        let left = self.groups.of_session(id.slot).filter(is_meant).map(|(own, key)| (own, key.clone()));
        for (subscription, key) in left.collect::<Vec<_>>() {
            self.groups.memberships.remove(&(id.slot, subscription));
            let Some(group) = self.groups.all.get_mut(&key) else { continue };
            let is_gone =
                |member: &Member| (member.connection.slot, member.subscription) == (id.slot, subscription);
            group.members.retain(|_, member| !is_gone(member));
            group.claims.values_mut().for_each(|claim| claim.end_reader_if(is_gone, acked));
            group.assigned = None;
            self.groups.schedule(&key, self.now);
        }
        session.is_in_group = self.groups.of_session(id.slot).next().is_some();
    }

    /// A session with groups has sent frames: notes which acknowledgement will cover each position.
    pub(super) fn note_sent_to_member(&mut self, id: ConnectionId, now: Time) {
        let Some(session) = self.sessions.at(id.slot) else { return };
        for sends in std::mem::take(&mut self.sent_to_member).chunk_by(|a, b| a.place == b.place) {
            self.work += work::SUBSCRIPTION + work::of_members(sends.len());
            if let Some(sub) = session.subscriptions.at(sends[0].place)
                && let Some(key) = self.groups.memberships.get(&(id.slot, sub.id))
                && let Some(topic_log) = self.topics.at(sub.topic_log)
                && let Some(group) = self.groups.all.get_mut(key)
                && let Some(claim) = group.claims.get_mut(&topic_log.partition)
            {
                sends.iter().for_each(|send| claim.note_sent(send.seq, send.to));
                self.groups.schedule(&key.clone(), now + SAVE_EACH);
            }
        }
    }

    pub(super) fn handle_member_record(&mut self, key: &GroupKey, watched: Watched<'_>, now: Time) {
        let own = (self.topics.routes().own, self.setup.id);
        let Some(group) = self.groups.all.get_mut(key) else { return };
        match watched {
            // The record of another shard may have been replaced by one that comes after that of this shard, but before
            // its next one. After a loss, the records of others stay until their shards put them again.
            Watched::Current | Watched::Skipped | Watched::Lost => {
                (group.first_version, group.read_back) = (group.own.version + 1, None);
                group.records_since = REPEAT_AFTER;
            }
            Watched::Message(body) => {
                let Ok(record) = postcard::from_bytes::<Record>(body) else { return };
                self.work += work::of_parsed(body.len());
                if (record.node, ShardId(record.shard)) == own {
                    let is_complete =
                        record.version >= group.first_version && self.own.is_current(group.watch);
                    group.read_back = is_complete.then_some(record.version);
                } else {
                    group.handle_record(record);
                }
            }
        }
        self.groups.schedule(key, now);
    }

    pub(super) fn handle_progress(
        &mut self,
        key: &GroupKey,
        partition: PartitionId,
        watched: Watched<'_>,
        now: Time,
    ) {
        let claim = self.groups.all.get_mut(key).and_then(|group| group.claims.get_mut(&partition));
        if claim.is_some_and(|claim| claim.handle_watched(watched)) {
            self.groups.schedule(key, now);
        }
    }

    pub(super) fn advance_groups(&mut self, now: Time) {
        if self.groups.next_tick().is_none_or(|at| now < at) {
            return;
        }
        let work_max = self.work + self.config.connection_work_max;
        while self.work < work_max
            && self.groups.next_tick().is_some_and(|at| at <= now)
            && let Some((_, key)) = self.groups.due.pop_first()
        {
            let Some(group) = self.groups.all.get_mut(&key) else { continue };
            group.due_at = None;
            if let Some(pause) = self.advance_group(&key, work_max, now) {
                self.groups.schedule(&key, now + pause);
            }
        }
    }

    /// Returns when the group has to be checked again.
    fn advance_group(&mut self, key: &GroupKey, work_max: u64, now: Time) -> Option<Duration> {
        self.assign_partitions(key);
        let claimed: Vec<PartitionId> = self.groups.all.get(key)?.claims.keys().copied().collect();
        self.work += work::FRAME + work::of_members(claimed.len());
        let mut pause = None;
        for partition in claimed {
            let next = self.advance_claim(key, partition, work_max, now);
            pause = pause.into_iter().chain(next).min();
        }
        let (node, shard) = (self.topics.routes().own, self.setup.id.0);
        let topic = format_smolstr!("{key}.shard.{:x}-{shard}", node.node.0);
        let group = self.groups.all.get_mut(key)?;
        let (members, claims) =
            (group.members.keys().copied().collect(), group.claims.keys().copied().collect());
        let record = Record { node, shard, version: group.own.version, members, claims };
        if record != group.own || group.records_since >= REPEAT_AFTER {
            (group.own, group.records_since) = (Record { version: record.version + 1, ..record }, 0);
            self.own.put(&topic, postcard::to_extend(&group.own, Vec::new()).unwrap_or_default());
        }
        if group.members.is_empty() && group.claims.is_empty() {
            if !self.own.is_stored(&topic) {
                return Some(SAVE_EACH);
            }
            self.own.unwatch(group.watch);
            self.groups.all.remove(key);
        }
        pause
    }

    /// Computes the assignment if it is outdated, and claims the partitions of the members here.
    fn assign_partitions(&mut self, key: &GroupKey) {
        let Some(group) = self.groups.all.get(key) else { return };
        // The records of the other shards come before the first one of this shard.
        if group.assigned.is_some() || group.read_back.is_none() {
            return;
        }
        let partitions = self.partitions_of(&group.text, true).unwrap_or_default();
        let others = self.live_records(group).flat_map(|record| record.members.iter());
        let members: Vec<u64> = group.members.keys().chain(others).copied().collect();
        self.work += work::of_members(members.len() + partitions.len() * members.len().min(partitions.len()));
        let assigned = assignment::assign(&partitions, members);
        let Some(group) = self.groups.all.get_mut(key) else { return };
        for (partition, _) in assigned.iter().filter(|(_, member)| group.members.contains_key(member)) {
            group
                .claims
                .entry(*partition)
                .or_insert_with(|| Claim::new(key, *partition, group.own.version + 1));
        }
        group.assigned = Some(assigned);
        self.stats.add(Stat::GroupAssignments, 1);
    }

    /// Records of other shards whose nodes are members of the cluster.
    fn live_records<'a>(&'a self, group: &'a Group) -> impl Iterator<Item = &'a Record> {
        let is_live = |record: &&Record| {
            self.topics.routes().is_member(record.node) || mutations::on(Mutation::DeadMembersKept)
        };
        group.records.values().filter(is_live)
    }
}

impl Group {
    fn handle_record(&mut self, record: Record) {
        let shard = (record.node.node, record.shard);
        self.records_since += 1;
        let before = if record.members.is_empty() && record.claims.is_empty() {
            self.records.remove(&shard)
        } else {
            self.records.insert(shard, record.clone())
        };
        if before.is_none_or(|before| (before.node, before.members) != (record.node, record.members)) {
            self.assigned = None;
        }
    }
}
