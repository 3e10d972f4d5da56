//! Consumer groups: the members of a group divide the [lanes](multibeam_model::class::Lane) of a topic or
//! filter, at any node.
//!
//! There is no coordinator. Each shard with members publishes its member list (`Roster`), and all shards
//! compute the same assignment from the member lists. A member list is valid while its node's incarnation is
//! in the cluster metadata, so no heartbeats are needed.
//!
//! ```text
//!  $.group-NAME-HASH.shard.NODE-SHARD   the member list of a shard
//!  $.group-NAME-HASH.cursor.LANE        the stored progress: everything up to it is acknowledged
//! ```
//!
//! The assignment only says which shard should read a lane. Before a shard delivers anything, it has to own
//! the value with the progress, see [`Records`]. A lane moves to another member in these steps:
//!
//! ```text
//!  former shard   stop sending ─► await acknowledgements ─► release the value with the final progress ──┐
//!  next shard     send ◄─ take the value ◄── await the release ◄────────────────────────────────────────┘
//! ```
//!
//! A shard takes the owned value without a release if its owner has left the cluster, or does not release it
//! in time. The former owner stops when its next write fails, and what it had not stored is delivered again.
//!
//! A change of the classes can give a group other lanes, which inherit the progress of the former ones, see
//! `class_change`.
//!
//! A new group can get a gap although it has lost nothing, if the partition that stores the progress has ever
//! lost its messages. Telling a new group from one whose progress is lost would need a list of all groups in
//! the metadata, which clients could make grow without limit.

mod assignment;
mod claimed_lane;
mod class_change;
mod ended;
mod former_lanes;
mod inheritance;
mod lane_key;
mod names;
mod other_shards;
mod progress;
mod report;
mod restart;

pub(crate) use ended::EndedGroups;
pub use names::progress_topics;
pub use names::{hold_topic, is_hold_topic};
pub(crate) use progress::group_cursors;
pub use restart::Restart;

use crate::clients::ledger::{AccountId, Exceeded};
use crate::clients::requests::Answer;
use crate::clients::{Client, ClientsState};
use crate::numbers::RequestNumber;
use crate::records::{Payer, Records};
use crate::services::topics::{Event, Kind, Mailbox, Priority, SendId, ServiceTopics, WatchStart, Watched};
use crate::services::{ServiceContext, Services, ServicesState, Users};
use crate::stats::Stat;
use crate::turn::wake::Wake;
use crate::turn::{Turn, work};
use claimed_lane::ClaimedLane;
use former_lanes::FormerLanes;
use lane_key::LaneKey;
use multibeam_model::class::{ClassSet, GroupOrder, LaneId, PartitionId};
use multibeam_model::ids::ClientSlot;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::routes::Routes;
use multibeam_model::{ConnectionId, Replica, ShardId, Time};
use multibeam_wire::{ErrorCode, Position, SubscriptionId};
use names::{checked_lanes, key_of, name_of, progress_filter, progress_topic, right_of};
use other_shards::OtherShards;
use progress::{HeldProgress, LaneProgress};
use serde::{Deserialize, Serialize};
use smol_str::{SmolStr, format_smolstr};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tracing::debug;

/// The member list with which a shard leaves a group expires after this time, so that the store can remove
/// its topic.
const LAST_ROSTER_TTL: Duration = Duration::from_hours(1);

/// The charge for a group on a shard, with its member lists and its watches.
const GROUP_BYTES: usize = 4096;

/// The charge for each lane of a group: its claim, and the read of its progress.
const LANE_BYTES: usize = 1024;

const _: () = assert!(Records::<HeldProgress>::CLAIM_BYTES + 2 * size_of::<ClaimedLane>() <= LANE_BYTES);

/// The charge for each delivery that a member has not acknowledged, in a list that may be half empty.
const SEND_BYTES: usize = 48;

/// Maximum number of groups per client. They share its window.
pub const GROUPS_PER_CLIENT_MAX: usize = 16;

/// Maximum number of members of a group on one shard. They are all in the member list of the shard.
const MEMBERS_MAX: usize = 256;

/// Interval at which progress is stored. If a node dies, messages acknowledged within the last interval are
/// delivered again.
const SAVE_EACH: Duration = Duration::from_millis(100);

/// Interval at which a group is checked while a lane moves to another member.
const HAND_OVER_EACH: Duration = Duration::from_millis(20);

/// The common prefix of a group's topics, built from its name, its topic or filter, and its order.
type GroupKey = SmolStr;

/// How a member has joined its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberKind {
    /// The progress is kept until it expires, also after the member has left.
    Native,
    /// Through a shared subscription, which has a hold on the group. Without any holds, the next such member
    /// may [`Restart`] the group.
    Shared,
    /// The same for the topic `a` of the filter `a/#`. It has another group than a shared subscription to
    /// `a`.
    SharedParent,
}

#[derive(Debug)]
pub(crate) struct Groups {
    all: BTreeMap<GroupKey, Group>,
    records: Records<HeldProgress>,
    mailbox: Mailbox,
    /// The group of each watch.
    watches: BTreeMap<SubscriptionId, GroupKey>,
    /// The markers without a result, each with the watch that waits for it, see [`FormerLanes`].
    markers: BTreeMap<SendId, SubscriptionId>,
    /// The group of each member, by the slot of its client.
    memberships: BTreeMap<(ClientSlot, SubscriptionId), GroupKey>,
    /// When each group is checked next.
    due: BTreeSet<(Time, GroupKey)>,
}

#[derive(Debug)]
struct Group {
    /// Topic or filter.
    text: SmolStr,
    /// It is charged to the user that has opened the group on this shard.
    charge: Charge,
    /// The user for whom its member lists and its progress are stored.
    payer: Payer,
    /// The watch on the member lists.
    watch: SubscriptionId,
    /// Members on this shard, by the number of their subscription, which is unique in the cluster.
    members: BTreeMap<u64, Member>,
    others: OtherShards,
    /// The last member list that this shard has published.
    own: Roster,
    /// When the member list has to be published again even if it has not changed.
    repeat_at: Option<Time>,
    /// The member that should read each lane. `None` if it has to be computed again.
    assigned: Option<BTreeMap<LaneId, u64>>,
    /// The lanes that this shard owns, wants to own, or is giving up.
    claims: BTreeMap<LaneKey, ClaimedLane>,
    /// The lanes that it has with the present classes.
    lanes: BTreeSet<LaneKey>,
    /// The watch that reads the stored progress once, until it has done so.
    lanes_watch: Option<SubscriptionId>,
    /// Whether it is known to have had other lanes.
    has_former_lanes: bool,
    /// Set while a lane of this shard needs the progress of those.
    former: Option<FormerLanes>,
    /// They are not read again before this time.
    former_paused_until: Time,
    /// The log has said since the last switch that its new lanes wait for capacity.
    has_reported_wait: bool,
    /// It has had a native member on this shard.
    has_native_member: bool,
    /// Whether a member is known to have read a lane.
    has_begun: bool,
    /// Whether this shard has found the stored progress of any lane. A lane without progress then gets
    /// a gap for evicted messages, even if it was claimed before that was known.
    has_found_progress: bool,
    /// For a new group: where each partition ended when its first lane started on this shard.
    beginnings: BTreeMap<PartitionId, Position>,
    /// Its time in [`Groups::due`].
    due_at: Option<Time>,
    pass: Option<UnfinishedPass>,
}

/// A pass over the lanes of a group that has not fitted into its turn. The next check continues it. If that
/// began with the first lane again, lanes that cost work while they wait would keep the last ones from ever
/// being reached.
#[derive(Clone, Copy, Debug)]
struct UnfinishedPass {
    next: LaneKey,
    /// When the lanes before `next` have to be checked again.
    check_at: Option<Time>,
}

/// Memory that an account pays for.
#[derive(Clone, Copy, Debug)]
struct Charge {
    account: AccountId,
    bytes: usize,
    /// The part of `bytes` that does not count against the limit in a token.
    allowance: usize,
}

impl Charge {
    /// The members have not asked for the lanes in children (G9).
    fn allowance_for(lanes: &BTreeSet<LaneKey>, classes: &ClassSet) -> usize {
        LANE_BYTES * lanes.iter().filter(|lane| classes.is_child(lane.id.partition)).count()
    }

    const fn bytes_for(lanes: usize) -> usize {
        GROUP_BYTES + lanes * LANE_BYTES
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Member {
    connection: ConnectionId,
    subscription: SubscriptionId,
    /// The request with which it has subscribed.
    request: RequestNumber,
}

/// The members of a group on one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Roster {
    node: Replica,
    shard: u16,
    /// How often the shard has missed member lists. When this changes, the others publish theirs again.
    gaps: u64,
    members: Vec<u64>,
}

impl Group {
    /// The claim whose consumer gets the messages of a lane. One of an earlier version may still wait for its
    /// acknowledgements.
    fn claim_being_read(&mut self, id: LaneId) -> Option<&mut ClaimedLane> {
        let versions = self.claims.range_mut(LaneKey { id, version: 0 }..=LaneKey { id, version: u32::MAX });
        versions.map(|(_, claim)| claim).find(|claim| claim.is_being_read())
    }
}

impl Groups {
    pub(crate) fn new(topics: &mut ServiceTopics) -> Self {
        Self {
            all: BTreeMap::new(),
            records: Records::new(topics),
            mailbox: topics.open_mailbox(Priority::Services),
            watches: BTreeMap::new(),
            markers: BTreeMap::new(),
            memberships: BTreeMap::new(),
            due: BTreeSet::new(),
        }
    }

    pub(crate) fn wake(&self, turn: &Turn) -> Wake {
        Wake::at(self.next_check()).min(self.records.wake(turn))
    }

    fn next_check(&self) -> Option<Time> {
        self.due.first().map(|(at, _)| *at)
    }

    /// The routes are about to change from `before` to `after`.
    pub(crate) fn handle_routes(&mut self, before: &Routes, after: &Routes, now: Time) {
        self.records.handle_routes(before, after, now);
    }

    /// Adds a group without members, and begins to read its member lists and its lanes.
    fn open(
        &mut self,
        key: &GroupKey,
        text: &str,
        lanes: BTreeSet<LaneKey>,
        charge: Charge,
        payer: Payer,
        topics: &mut ServiceTopics,
    ) {
        debug!(group = %key, topic = text, "opening a group on this shard");
        let watch = topics.watch(self.mailbox, format_smolstr!("{key}.shard.*"), WatchStart::Oldest);
        let lanes_watch = topics.watch(self.mailbox, progress_filter(key), WatchStart::Values);
        self.watches.insert(watch, key.clone());
        self.watches.insert(lanes_watch, key.clone());
        let group = Group {
            text: text.into(),
            charge,
            payer,
            watch,
            members: BTreeMap::new(),
            others: OtherShards::default(),
            own: Roster::default(),
            repeat_at: None,
            assigned: None,
            claims: BTreeMap::new(),
            lanes,
            lanes_watch: Some(lanes_watch),
            has_former_lanes: false,
            former: None,
            has_reported_wait: false,
            former_paused_until: Time::default(),
            has_native_member: false,
            has_begun: false,
            has_found_progress: false,
            beginnings: BTreeMap::new(),
            due_at: None,
            pass: None,
        };
        self.all.insert(key.clone(), group);
    }

    fn unwatch(&mut self, watch: SubscriptionId, topics: &mut ServiceTopics) {
        self.watches.remove(&watch);
        topics.unwatch(watch);
    }

    fn of_client(&self, slot: ClientSlot) -> impl Iterator<Item = (SubscriptionId, &GroupKey)> {
        let all = (slot, SubscriptionId(0))..=(slot, SubscriptionId(u32::MAX));
        self.memberships.range(all).map(|((_, subscription), key)| (*subscription, key))
    }

    /// Returns a group that must exist, because it has members, claims, watches or a timer.
    #[track_caller]
    fn group_mut(&mut self, key: &GroupKey) -> &mut Group {
        self.all.get_mut(key).expect("the group exists")
    }

    /// Schedules a check of all lanes of a group for `at` or earlier.
    fn schedule(&mut self, key: &GroupKey, at: Time) {
        if let Some(pass) = &mut self.group_mut(key).pass {
            pass.check_at = Time::earliest(pass.check_at, Some(at));
        }
        self.set_due(key, at);
    }

    /// As [`Self::schedule`], but the check may only continue an unfinished pass.
    fn set_due(&mut self, key: &GroupKey, at: Time) {
        let group = self.group_mut(key);
        if group.due_at.is_none_or(|due| at < due) {
            if let Some(before) = group.due_at.replace(at) {
                self.due.remove(&(before, key.clone()));
            }
            self.due.insert((at, key.clone()));
        }
    }

    /// Where the new group of a member has begun in a partition. It begins at `head` if this is its first
    /// lane there.
    pub(crate) fn beginning(
        &mut self,
        client: ClientSlot,
        subscription: SubscriptionId,
        partition: PartitionId,
        head: Position,
    ) -> Position {
        let key = self.memberships.get(&(client, subscription)).expect("only members have lanes").clone();
        *self.group_mut(&key).beginnings.entry(partition).or_insert(head)
    }

    /// Ends one membership of a client, or all of them. Later acknowledgements do not count, because a client
    /// also acknowledges the messages that it discards.
    ///
    /// `subscription` is `None` for all of them. The lanes of the member are assigned again at the next check
    /// of its group, which is due at once.
    pub(crate) fn leave(
        &mut self,
        id: ConnectionId,
        client: &mut Client,
        subscription: Option<SubscriptionId>,
        now: Time,
    ) {
        let mut acked = client.window.acked();
        if mutations::on(Mutation::ProgressOfSent) {
            acked = client.window.sent();
        }
        let ended: Vec<(SubscriptionId, GroupKey)> = self
            .of_client(id.slot)
            .filter(|(member, _)| subscription.is_none_or(|ended| ended == *member))
            .map(|(member, key)| (member, key.clone()))
            .collect();
        for (subscription, key) in ended {
            debug!(group = %key, client = ?id, subscription = subscription.0, "member leaves its group");
            self.memberships.remove(&(id.slot, subscription));
            let group = self.group_mut(&key);
            let is_gone =
                |member: &Member| (member.connection.slot, member.subscription) == (id.slot, subscription);
            group.members.retain(|_, member| !is_gone(member));
            group.claims.values_mut().for_each(|claim| claim.end_consumer_if(is_gone, acked));
            group.assigned = None;
            self.schedule(&key, now);
        }
        client.is_in_group = self.of_client(id.slot).next().is_some();
    }

    /// Handles what the watches and the claims have received, within one share of the turn each.
    fn receive(&mut self, topics: &mut ServiceTopics, turn: &mut Turn) {
        let work_max = turn.end_of_share();
        while let Some(event) = topics.poll(self.mailbox) {
            match event {
                Event::Watched { watch, watched } => self.handle_watched(watch, &watched, topics, turn),
                Event::Sent { send, result } => self.handle_marker_sent(send, result, topics, turn.now),
            }
            if turn.work >= work_max {
                break;
            }
        }
        self.records.receive(topics, turn);
        while let Some((id, claim_event)) = self.records.poll_event() {
            let held = self.records.holder(id).expect("a claim with an event exists");
            let key = held.group.clone();
            let group = self.all.get_mut(&key).expect("a group outlives its claims");
            let claim = group.claims.get_mut(&held.progress.lane).expect("a lane outlives its claim");
            let had_progress = claim.has_progress();
            let needs_check = claim.handle_event(id, claim_event, &mut self.records, turn);
            group.has_found_progress |= !had_progress && claim.has_progress();
            if needs_check {
                self.schedule(&key, turn.now);
            }
        }
    }

    fn handle_watched(
        &mut self,
        watch: SubscriptionId,
        watched: &Watched,
        topics: &mut ServiceTopics,
        turn: &mut Turn,
    ) {
        let key = self.watches[&watch].clone();
        let group = self.group_mut(&key);
        if watch == group.watch {
            self.handle_roster(&key, watched, turn);
        } else if Some(watch) == group.lanes_watch {
            self.handle_stored_progress(&key, watched, topics, turn.now);
        } else {
            self.handle_former_lanes(&key, watched, topics, turn);
        }
    }

    /// Handles what the watch on the member lists of a group has received.
    fn handle_roster(&mut self, key: &GroupKey, watched: &Watched, turn: &mut Turn) {
        let now = turn.now;
        let group = self.group_mut(key);
        // While memory is short, each member list may be evicted before it is read. Repeating it at once
        // would keep the shards busy.
        let after_pause = Some(now + SAVE_EACH);
        match watched {
            // The check that is scheduled below can now assign the lanes.
            Watched::Current => {}
            Watched::Skipped | Watched::Lost | Watched::Interrupted => {
                // The next member list of this shard has a new count of gaps, which makes the others repeat
                // theirs.
                debug!(group = %key, ?watched, "rosters of a group may have been missed");
                let repeat_at = if matches!(watched, Watched::Skipped) { after_pause } else { Some(now) };
                group.repeat_at = Time::earliest(group.repeat_at, repeat_at);
                group.others.handle_gap();
            }
            Watched::Message(body) => {
                let Ok(roster) = postcard::from_bytes::<Roster>(body) else {
                    debug!(group = %key, bytes = body.len(), "ignoring an invalid roster");
                    return;
                };
                turn.work += work::of_parsed(body.len());
                if roster.node == turn.routes().own && ShardId(roster.shard) == turn.setup.id {
                    // The other shards can see this member list too, so the time in which they have to repeat
                    // theirs begins.
                    group.others.handle_own_roster(&roster, now);
                } else {
                    debug!(
                        group = %key,
                        peer = %roster.node.node,
                        shard = roster.shard,
                        members = roster.members.len(),
                        "received the roster of another shard"
                    );
                    let changes = group.others.handle_roster(roster);
                    if changes.needs_own_roster {
                        group.repeat_at = Time::earliest(group.repeat_at, after_pause);
                    }
                    if changes.have_members_changed {
                        group.assigned = None;
                    }
                }
            }
        }
        self.schedule(key, now);
    }

    /// Handles what the watch on the progress of all lanes has received. It reads the stored progress once,
    /// to learn whether the group has begun, and with which lanes.
    fn handle_stored_progress(
        &mut self,
        key: &GroupKey,
        watched: &Watched,
        topics: &mut ServiceTopics,
        now: Time,
    ) {
        let group = self.group_mut(key);
        match watched {
            Watched::Message(body) => {
                if let Some(stored) = LaneProgress::of_record(body).filter(|stored| stored.start().is_some())
                {
                    group.has_former_lanes |= !group.lanes.contains(&stored.lane);
                    group.has_begun = true;
                    group.has_found_progress = true;
                }
            }
            Watched::Current => {
                if let Some(watch) = group.lanes_watch.take() {
                    self.unwatch(watch, topics);
                }
                // A lane without progress may have waited for this, see `acquire_lane`.
                self.schedule(key, now);
            }
            Watched::Skipped | Watched::Lost | Watched::Interrupted => {}
        }
    }

    pub(crate) fn invariants(&self, clients: &ClientsState) {
        self.records.invariants();
        let members = || {
            self.all.iter().flat_map(|(key, group)| group.members.values().map(move |member| (key, member)))
        };
        assert_eq!(members().count(), self.memberships.len(), "members and memberships differ");
        for (key, Member { connection, subscription, .. }) in members() {
            assert_eq!(self.memberships.get(&(connection.slot, *subscription)), Some(key));
            assert!(
                clients.get(*connection).is_some_and(|client| client.is_in_group),
                "a member of {key} has left"
            );
        }
        assert!(
            self.due.iter().all(|(at, key)| self.all[key].due_at == Some(*at)),
            "a group has two due times"
        );
    }
}

impl ServicesState {
    /// Number of groups with members on this shard.
    pub(crate) fn groups(&self) -> usize {
        self.groups.all.len()
    }

    pub(crate) fn is_member(&self, client: ClientSlot, subscription: SubscriptionId) -> bool {
        self.groups.memberships.contains_key(&(client, subscription))
    }

    /// The topics and filters that a client needs permission to subscribe to because of its groups.
    pub(crate) fn rights_needed(
        &self,
        client: ClientSlot,
    ) -> impl Iterator<Item = (SubscriptionId, SmolStr)> {
        self.groups.of_client(client).flat_map(|(subscription, key)| {
            [right_of(name_of(key)), self.groups.all[key].text.clone()].map(|text| (subscription, text))
        })
    }

    /// Computes all assignments again, because the members of the cluster have changed.
    pub(crate) fn reassign_groups(&mut self, now: Time) {
        for key in self.groups.all.keys().cloned().collect::<Vec<_>>() {
            self.groups.group_mut(&key).assigned = None;
            self.groups.schedule(&key, now);
        }
    }
}

impl Services<'_> {
    /// Makes a subscription, whose id is not in use, a member of a group. It gets its lanes later.
    ///
    /// `name` is the name of the group, and `text` is its topic or filter. The client needs the right to
    /// both. On success, `request` is answered at once. The first member on this shard opens the group, and
    /// its user pays for it. After an error nothing has changed, and the caller refuses the request.
    pub(crate) fn join_group(
        &mut self,
        connection: ConnectionId,
        subscription: SubscriptionId,
        request: RequestNumber,
        name: &str,
        text: &str,
        (order, kind): (GroupOrder, MemberKind),
    ) -> Result<(), ErrorCode> {
        let key = key_of(name, text, order, kind)?;
        let lanes = checked_lanes(&self.turn.config.classes, text, order)?;
        self.clients().check_subscribe(connection, subscription, text)?;
        self.clients().check_subscribe(connection, subscription, &right_of(name))?;
        // Member lists and progress are stored in internal topics.
        if self.turn.config.classes.internal_class().is_none() {
            return Err(ErrorCode::GroupsUnavailable);
        }
        let existing = self.state.groups.all.get(&key);
        if existing.is_some_and(|group| group.members.len() >= MEMBERS_MAX)
            || self.state.groups.of_client(connection.slot).count() >= GROUPS_PER_CLIENT_MAX
        {
            return Err(ErrorCode::GroupsMax);
        }
        if existing.is_none() {
            let bytes = Charge::bytes_for(lanes.len());
            let allowance = Charge::allowance_for(&lanes, &self.turn.config.classes);
            let account = self.clients.charge_group(connection.slot, bytes, allowance, &self.turn.config);
            let charge = Charge { account: account.map_err(Exceeded::error_code)?, bytes, allowance };
            let payer = self.payer(connection);
            self.state.groups.open(&key, text, lanes, charge, payer, &mut self.state.topics);
        }
        debug!(
            group = %key,
            client = ?connection,
            subscription = subscription.0,
            ?kind,
            "member joins a group"
        );
        let groups = &mut self.state.groups;
        let now = self.turn.now;
        let group = groups.group_mut(&key);
        group.members.insert(
            self.turn.subscription_number(connection, subscription),
            Member { connection, subscription, request },
        );
        group.has_native_member |= kind == MemberKind::Native;
        group.assigned = None;
        groups.schedule(&key, now);
        groups.memberships.insert((connection.slot, subscription), key);
        self.clients[connection.slot].is_in_group = true;
        self.clients.answer(connection.slot, Answer::Subscribed { request: Some(request), subscription });
        Ok(())
    }

    /// Prepares the writes that make the unordered group `name` begin at the cursors of `subscription`, which
    /// is an ordinary subscription to the same topic or filter `text`. Nothing is written yet. It fails if
    /// the group is invalid, if the client has no right to it, or if the cluster has no class for groups.
    pub(crate) fn restart_of_group(
        &mut self,
        connection: ConnectionId,
        subscription: SubscriptionId,
        name: &str,
        text: &str,
        kind: MemberKind,
    ) -> Result<Restart, ErrorCode> {
        let key = key_of(name, text, GroupOrder::Unordered, kind)?;
        self.clients().check_subscribe(connection, subscription, &right_of(name))?;
        // The member could not join afterwards, and nothing would delete the progress.
        if self.turn.config.classes.internal_class().is_none() {
            return Err(ErrorCode::GroupsUnavailable);
        }
        let cursors = self.clients[connection.slot].cursors.with_id(subscription);
        let cursors: BTreeMap<_, _> =
            cursors.map(|(_, sub)| (self.logs[sub.log].partition, sub.cursor)).collect();
        let lanes = LaneKey::present(&self.turn.config.classes, text, GroupOrder::Unordered);
        self.turn.work += work::of_subscribers(lanes.len());
        // After a switch, it takes some turns until all subscriptions have their cursors in the children.
        let start_in = |partition| {
            let ancestors = self.turn.config.classes.lineage(partition).map(|parent| parent.partition);
            std::iter::once(partition).chain(ancestors).find_map(|partition| cursors.get(&partition).copied())
        };
        let starts = lanes.into_iter().filter_map(|lane| Some((lane, start_in(lane.id.partition)?)));
        Ok(Restart::new(key, text, starts))
    }

    /// Records, for the messages just sent to a member, which acknowledgement will cover each position.
    ///
    /// It also charges the user for these owned values, and schedules the check that stores the progress.
    pub(crate) fn note_sent_to_member(&mut self, client: ClientSlot, now: Time) {
        let window = &self.clients[client].window;
        let in_flight = window.acked().distance(window.sent()).unsigned_abs() as usize;
        self.clients.ledger.raise_member(client, in_flight * SEND_BYTES);
        let groups = &mut self.state.groups;
        for sends in self.subscriptions.take_sent_to_member().chunk_by(|a, b| a.sub == b.sub) {
            self.turn.work += work::SUBSCRIPTION + work::of_subscribers(sends.len());
            let sub = &self.clients[client].cursors[sends[0].sub];
            // The client may also have subscriptions without a group, which have no progress.
            if let Some(key) = groups.memberships.get(&(client, sub.id)).cloned()
                && let Some(claim) = groups.group_mut(&key).claim_being_read(self.logs[sub.log].lane_id())
            {
                sends.iter().for_each(|send| claim.note_sent(send, now));
                groups.schedule(&key, now + SAVE_EACH);
            }
        }
    }

    /// Checks the groups that are due, within one share of the turn, and lets their claims take their steps.
    pub(crate) fn advance_groups(&mut self, now: Time) {
        self.state.groups.receive(&mut self.state.topics, self.turn);
        let work_max = self.turn.end_of_share();
        while self.state.groups.next_check().is_some_and(|at| at <= now)
            && self.turn.work < work_max
            && let Some((_, key)) = self.state.groups.due.pop_first()
        {
            self.state.groups.group_mut(&key).due_at = None;
            if let Some(pause) = self.advance_group(&key, work_max, now) {
                self.state.groups.set_due(&key, now + pause);
            }
        }
        let ServicesState { groups, topics, .. } = self.state;
        groups.records.advance(&mut ServiceContext {
            topics,
            values: &self.logs.values,
            users: Users { ledger: &self.clients.ledger },
            turn: self.turn,
        });
    }

    /// Advances a group, and returns the time until its next check. `None` if it is removed, or if only an
    /// event can give it something to do.
    ///
    /// It assigns the lanes if that is due, takes a step for each lane of this shard, and publishes the
    /// member list. A group without members and lanes is removed. `work_max` is the work of the turn at which
    /// the remaining lanes are left to the next check.
    fn advance_group(&mut self, key: &GroupKey, work_max: u64, now: Time) -> Option<Duration> {
        let group = self.state.groups.group_mut(key);
        if group.others.remove_silent(now) {
            debug!(group = %key, "dropping the rosters that were not repeated after a gap");
            group.assigned = None;
        }
        // A new assignment also concerns the lanes that a pass has left already.
        if let Some(pass) = group.pass.as_mut().filter(|_| group.assigned.is_none()) {
            pass.check_at = Some(now);
        }
        self.assign_lanes(key);
        let pause = self.advance_claims(key, work_max, now);
        let group = self.state.groups.group_mut(key);
        if group.former.is_some() && group.claims.values().all(ClaimedLane::has_progress) {
            self.state.groups.end_former_lanes(key, &mut self.state.topics);
        }
        let own = self.turn.routes().own;
        let topic = format_smolstr!("{key}.shard.{:x}-{}", own.node.0, self.turn.setup.id.0);
        // The other shards can't assign lanes to members that no stored member list lists. One member is
        // refused for each refusal, and the shorter member list is tried next.
        if let Some(code) = self.state.topics.take_refusal(&topic)
            && let Some(Member { connection, subscription, request }) =
                self.state.groups.group_mut(key).members.values().next().copied()
        {
            debug!(
                group = %key,
                client = ?connection,
                ?code,
                "refusing a member because the roster is not stored"
            );
            self.subscriptions().refuse(connection, subscription, request, code);
            return Some(Duration::ZERO);
        }
        self.publish_roster_if_due(key, &topic, now);
        let group = self.state.groups.group_mut(key);
        let is_roster_stored = self.state.topics.is_stored(&topic);
        if !group.members.is_empty() || !group.claims.is_empty() {
            // The member list may still be refused, and no event would tell that.
            let pause = pause.or((!is_roster_stored).then_some(SAVE_EACH));
            let timer = Time::earliest(group.repeat_at, group.others.next_removal());
            return pause.into_iter().chain(timer.map(|at| at.since(now))).min();
        }
        // The group stays until its empty member list is stored, which tells the other shards to take over
        // its lanes.
        if !is_roster_stored {
            return Some(SAVE_EACH);
        }
        self.remove_group(key);
        None
    }

    /// Begins or continues a pass over the lanes of this shard, and returns the time until the next check.
    fn advance_claims(&mut self, key: &GroupKey, work_max: u64, now: Time) -> Option<Duration> {
        let group = self.state.groups.group_mut(key);
        let pass = group.pass.take();
        let mut check_at = pass.and_then(|pass| pass.check_at);
        let is_left = |lane: &LaneKey| pass.is_none_or(|pass| *lane >= pass.next);
        let claimed: Vec<LaneKey> = group.claims.keys().copied().filter(is_left).collect();
        self.turn.work += work::FRAME + work::of_subscribers(group.claims.len());
        // Looking at many lanes can take the whole share, so at least one of them has to get its step.
        let work_max = work_max.max(self.turn.work + 1);
        for lane in claimed {
            if self.turn.work >= work_max {
                let group = self.state.groups.group_mut(key);
                group.pass =
                    Some(UnfinishedPass { next: lane, check_at: Time::earliest(check_at, group.due_at) });
                return Some(Duration::ZERO);
            }
            check_at = Time::earliest(check_at, self.advance_claim(key, lane, now).map(|pause| now + pause));
        }
        check_at.map(|at| at.since(now))
    }

    /// Publishes the member list of this shard in `topic`, if it has changed or has to be repeated.
    fn publish_roster_if_due(&mut self, key: &GroupKey, topic: &SmolStr, now: Time) {
        let group = self.state.groups.group_mut(key);
        // The count of gaps is left out of the comparison, because a gap has to wait for `repeat_at`.
        let roster = Roster {
            node: self.turn.routes().own,
            shard: self.turn.setup.id.0,
            gaps: group.own.gaps,
            members: group.members.keys().copied().collect(),
        };
        if roster != group.own || group.repeat_at.is_some_and(|at| at <= now) {
            group.own = Roster { gaps: group.others.gaps(), ..roster };
            group.repeat_at = None;
            debug!(group = %key, members = group.members.len(), gaps = group.own.gaps, "publishing a roster");
            let body = postcard::to_vec(&group.own).unwrap_or_default();
            let kind = if group.members.is_empty() { Kind::Expiring(LAST_ROSTER_TTL) } else { Kind::Message };
            self.state.topics.put(group.payer.user, topic, body, kind);
        }
    }

    fn remove_group(&mut self, key: &GroupKey) {
        debug!(group = %key, "closing a group on this shard");
        let ServicesState { groups, topics, .. } = self.state;
        let group = groups.all.remove(key).expect("the group exists");
        if let Some(watch) = group.lanes_watch {
            groups.unwatch(watch, topics);
        }
        groups.unwatch(group.watch, topics);
        let Charge { account, bytes, allowance } = group.charge;
        self.clients.ledger.adjust_allowance(account, allowance, 0);
        self.clients.ledger.release_group(account, bytes);
    }

    /// Computes the assignment if it is outdated, and claims the lanes of the members here.
    fn assign_lanes(&mut self, key: &GroupKey) {
        let group = self.state.groups.group_mut(key);
        // Until it has read the retained member lists, this shard would claim lanes that belong to the
        // members of others.
        if group.assigned.is_some() || !self.state.topics.is_current(group.watch) {
            return;
        }
        let lanes: Vec<LaneId> = group.lanes.iter().map(|lane| lane.id).collect();
        let others = group.others.live(self.turn.routes()).flat_map(|roster| roster.members.iter());
        let members: Vec<u64> = group.members.keys().chain(others).copied().collect();
        self.turn.work += work::of_subscribers(members.len() + lanes.len() * members.len().min(lanes.len()));
        debug!(group = %key, lanes = lanes.len(), members = members.len(), "assigning the lanes of a group");
        let assigned = assignment::assign(&lanes, members);
        let is_own =
            |lane: &&LaneKey| assigned.get(&lane.id).is_some_and(|member| group.members.contains_key(member));
        for lane in group.lanes.iter().filter(is_own) {
            group.claims.entry(*lane).or_insert_with(|| ClaimedLane::new(group.has_begun));
        }
        group.assigned = Some(assigned);
        self.turn.stats.add(Stat::GroupAssignments, 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixtures_of_rosters_keep_their_meaning() {
        multibeam_fixtures::check_samples::<Roster>("group-roster");
    }
}
