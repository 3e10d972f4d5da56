//! A lane of a group that this shard owns or wants to own: its progress, and the member that reads it.
//!
//! When the lane has to move, it is revoked: its consumer gets no further messages, and has some time to
//! acknowledge those that it has. See [`Records`] for the claim on the stored progress.

use super::inheritance::Inheritance;
use super::lane_key::LaneKey;
use super::progress::{HeldProgress, LaneProgress};
use super::{GroupKey, HAND_OVER_EACH, Member, SAVE_EACH, progress_topic};
use crate::numbers::DeliveryNumber;
use crate::records::{ClaimEvent, ClaimId, Records, Urgency, is_disk_fault};
use crate::services::Services;
use crate::subscription::outgoing::{SentKind, SentToMember};
use crate::turn::{Turn, work};
use multibeam_model::Time;
use multibeam_model::class::Retention;
use multibeam_model::log_name::TopicLogName;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::page::losses::Done;
use multibeam_wire::{ErrorCode, Generation, Offset, Position};
use std::collections::VecDeque;
use std::time::Duration;
use tracing::{debug, warn};

/// Time for a member to acknowledge the messages of a revoked lane. Afterwards the next member gets them
/// again.
pub(super) const REVOKED_MAX: Duration = Duration::from_secs(5);

/// The owned value of a lane is read this often before it is taken from its owner. That takes about twice
/// [`REVOKED_MAX`].
const PATIENCE: u8 = 56;

/// The pause after a claim or a write has failed for a reason that does not go away at once.
const RETRY: Duration = Duration::from_millis(200);

/// A lane that a split has added waits this long for the capacity for its owned value, before its member is
/// refused. By then, the groups that have got all their new owned values have had their former ones deleted.
const CAPACITY_WAIT_MAX: Duration = Duration::from_mins(1);

/// Maximum number of unacknowledged sends that are tracked separately; later ones are merged. A member's
/// window holds fewer messages, but gaps use no credit.
const SENDS_MAX: usize = 4096;

/// The progress is stored at least this often within its time to live.
const RENEWALS: u32 = 16;

/// Progress that has only passed over the messages of other lanes is stored after this time. One message
/// would otherwise cause a write for each lane of its topic.
const PASSED_DELAY_MAX: Duration = Duration::from_mins(1);

/// That delay is also at most this part of the time for which the class keeps each message. If the node
/// fails, the next owner would otherwise find the messages after the stored position evicted, and report a
/// gap for them.
const PASSED_DELAY_PART: u32 = 4;

/// For this long, a new consumer may still be passing over old messages, which can be evicted at any time.
const STARTING: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct ClaimedLane {
    ownership: Ownership,
    /// The group has not read the lane before, so it begins with the oldest message and without a gap.
    is_new: bool,
    /// The group had begun with other lanes before this one was claimed. It then gets a gap here if messages
    /// were evicted.
    is_late: bool,
    /// The highest position that any member is known to have acknowledged. It outlives a claim, because the
    /// owned value may have been lost.
    progress: Option<Position>,
    /// What the former lanes of the group have acknowledged after that (G7).
    done: Vec<Done>,
    /// The position that the claim has read, or was last asked to save.
    saving: Option<Position>,
    /// The progress up to here is saved without a delay, because a member would otherwise get its deliveries
    /// again after a failure.
    urgent_to: Option<Position>,
    /// The last delivery that a member has to acknowledge. The progress after it needs no sync (S1).
    synced_to: Option<Position>,
    /// Since when the progress has been past `saving` and `urgent_to`.
    passed_at: Option<Time>,
    /// The version of the last save, and that of the last one that is stored.
    version: u32,
    stored_version: u32,
    /// When the progress has to be saved again, so that it does not expire.
    renew_at: Time,
    /// Nothing is claimed or saved before this time.
    paused_until: Time,
    /// The error for the member, because there is no capacity for the owned value.
    refusal: Option<ErrorCode>,
    /// Since when it has waited for that capacity instead.
    waits_since: Option<Time>,
    consumer: Option<Consumer>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Ownership {
    #[default]
    Unclaimed,
    Claiming(ClaimId),
    /// The owned value was taken in this generation of the partition that stores it.
    Owned(ClaimId, Generation),
    /// The claim is closed or has failed, and is not done yet.
    Ending,
}

/// The member that gets the messages of a lane.
#[derive(Debug)]
struct Consumer {
    member: Member,
    began_at: Time,
    /// Positions that were sent, each with the delivery whose acknowledgement covers it.
    sends: VecDeque<(DeliveryNumber, Position)>,
    /// Set once the lane is revoked: the deadline for the member's remaining acknowledgements.
    revoked_until: Option<Time>,
}

impl ClaimedLane {
    pub(super) fn new(is_late: bool) -> Self {
        Self { is_late, ..Self::default() }
    }

    pub(super) const fn has_progress(&self) -> bool {
        self.progress.is_some()
    }

    /// Whether a member here gets further messages of the lane.
    pub(super) fn is_being_read(&self) -> bool {
        self.consumer.as_ref().is_some_and(|consumer| consumer.revoked_until.is_none())
    }

    /// Begins the time for the last acknowledgements of the consumer. Returns the member whose cursor has to
    /// end, unless the lane is not being read.
    pub(super) fn revoke(&mut self, now: Time) -> Option<Member> {
        let consumer = self.consumer.as_mut().filter(|consumer| consumer.revoked_until.is_none())?;
        consumer.revoked_until = Some(now + REVOKED_MAX);
        Some(consumer.member)
    }

    /// The lane has no message between the last one that was sent and `to`, so the progress may move there
    /// once the consumer has acknowledged everything.
    pub(super) fn pass_to(&mut self, to: Position) {
        match self.consumer.as_mut().and_then(|consumer| consumer.sends.back_mut()) {
            Some((_, last)) => *last = to.max(*last),
            None => self.progress = self.progress.max(Some(to)),
        }
    }

    /// The progress of the lane, while a member here reads it.
    pub(super) fn progress_of_consumer(&self) -> Option<Position> {
        self.consumer.as_ref().and(self.progress)
    }

    /// Notes that the progress may move to a position once the member has acknowledged a delivery.
    ///
    /// If it has delivered something, or the consumer has just begun, the progress up to there will be saved
    /// without the delay for positions that were only passed over.
    pub(super) fn note_sent(&mut self, sent: &SentToMember, now: Time) {
        if let Some(consumer) = &mut self.consumer {
            // The dropped send is covered by this one, so its position only counts later.
            consumer.sends.truncate(SENDS_MAX - 1);
            consumer.sends.push_back((sent.number, sent.to));
            if sent.kind == SentKind::AwaitsAck {
                self.synced_to = self.synced_to.max(Some(sent.to));
            }
            if sent.kind != SentKind::Progress || now < consumer.began_at + STARTING {
                self.urgent_to = self.urgent_to.max(Some(sent.to));
            }
        }
    }

    /// Moves the progress over the sends that the member has acknowledged.
    fn handle_ack(&mut self, acked: DeliveryNumber) {
        let Some(consumer) = &mut self.consumer else { return };
        let is_done = |(number, _): &mut (DeliveryNumber, Position)| number.distance(acked) >= 0;
        while let Some((_, position)) = consumer.sends.pop_front_if(is_done) {
            self.progress = self.progress.max(Some(position));
        }
        if consumer.sends.is_empty() {
            consumer.sends.shrink_to(16);
        }
    }

    /// Ends the consumer if its member has left. `acked` is its last acknowledgement.
    pub(super) fn end_consumer_if(&mut self, is_gone: impl Fn(&Member) -> bool, acked: DeliveryNumber) {
        if self.consumer.as_ref().is_some_and(|consumer| is_gone(&consumer.member)) {
            self.handle_ack(acked);
            self.consumer = None;
        }
    }

    /// Ends a revoked consumer once its member has acknowledged everything, or its time is over.
    fn end_revoked_consumer(&mut self, key: &GroupKey, lane: LaneKey, now: Time) {
        let is_over = |consumer: &mut Consumer| {
            consumer.revoked_until.is_some_and(|until| consumer.sends.is_empty() || until <= now)
        };
        if let Some(consumer) = self.consumer.take_if(is_over) {
            debug!(
                group = %key,
                ?lane,
                unacknowledged = consumer.sends.len(),
                progress = ?self.progress,
                "consumer of a revoked lane has ended"
            );
        }
    }

    /// Handles an event of its claim. Returns whether the lane has to be checked.
    pub(super) fn handle_event(
        &mut self,
        id: ClaimId,
        claim_event: ClaimEvent,
        records: &mut Records<HeldProgress>,
        turn: &Turn,
    ) -> bool {
        match claim_event {
            ClaimEvent::Opened(generation) if self.ownership == Ownership::Claiming(id) => {
                let stored = &records.holder(id).expect("a claim with an event exists").progress;
                let found = stored.position;
                if found >= self.progress {
                    self.done.clone_from(&stored.done);
                }
                self.ownership = Ownership::Owned(id, generation);
                // Stored progress beyond its own shows that another shard has read the lane in the meantime.
                self.is_new &= found <= self.progress;
                self.progress = self.progress.max(found);
                self.saving = found;
                self.version = 0;
                self.stored_version = 0;
                self.renew_at = turn.now + turn.config.group_expiry / RENEWALS;
            }
            ClaimEvent::Saved(version) => {
                self.stored_version = version;
                self.waits_since = None;
                // Only a new lane waits for a save, see `acquire_lane`.
                return self.is_new;
            }
            // Another shard has probably taken the owned value, which a write will show.
            ClaimEvent::Wanted => {
                records.verify(id);
                return false;
            }
            // Another shard has the owned value, or it was lost. The next check revokes the consumer.
            ClaimEvent::Lost => self.ownership = Ownership::Ending,
            // Another shard has won the race for the owned value, so the next claim comes after a pause.
            ClaimEvent::Outrun => {
                self.ownership = Ownership::Ending;
                self.paused_until = turn.now + RETRY;
            }
            ClaimEvent::Refused(code) => {
                // The last save is not stored, so it has to be repeated after the pause.
                self.saving = None;
                // The entries of `done` have made the owned value grow. Leaving them out only makes a later
                // owner repeat messages.
                records.change_holder(id, |held| held.progress.done.clear());
                self.paused_until = turn.now + RETRY;
                self.refusal = Some(code);
            }
            ClaimEvent::Done => {
                records.remove(id);
                self.ownership = Ownership::Unclaimed;
            }
            // A claim may open after the lane was released. The other events do not concern groups.
            ClaimEvent::Opened(_)
            | ClaimEvent::Adopted
            | ClaimEvent::Taken
            | ClaimEvent::Published
            | ClaimEvent::Dropped
            | ClaimEvent::Cancelled => return false,
        }
        true
    }

    /// When the progress has to be saved, because it has moved or has to be renewed. The first call that
    /// finds it only passing over messages starts the delay for that.
    fn next_save(&mut self, lane: LaneKey, turn: &Turn) -> Time {
        // A change of the classes may have removed the partition.
        let is_passing = self.consumer.is_some() && turn.config.classes.contains(lane.id.partition);
        let moved_at = if self.progress <= self.saving {
            self.renew_at
        } else if self.urgent_to > self.saving || self.saving.is_none() || !is_passing {
            turn.now
        } else {
            let Retention { burst, age, .. } = turn.config.classes.class(lane.id.partition.class).retain;
            let delay = PASSED_DELAY_MAX.min(age.map_or(burst, |age| age.min(burst)) / PASSED_DELAY_PART);
            *self.passed_at.get_or_insert(turn.now) + delay
        };
        moved_at.min(self.renew_at).max(self.paused_until)
    }

    /// Saves the progress if that is due, or if it has to be marked for a native member.
    fn save_if_due(
        &mut self,
        lane: LaneKey,
        has_native_member: bool,
        records: &mut Records<HeldProgress>,
        turn: &mut Turn,
    ) {
        // Only the owner may write the owned value.
        let Ownership::Owned(id, _) = self.ownership else { return };
        let lacks_mark =
            has_native_member && records.holder(id).is_some_and(|held| !held.progress.has_native_member);
        if self.next_save(lane, turn) <= turn.now || (lacks_mark && self.paused_until <= turn.now) {
            turn.work += work::MATCH;
            let has_moved = self.saving.is_some() && self.saving < self.progress;
            let needs_sync = !has_moved || self.saving < self.synced_to || lacks_mark;
            self.saving = self.progress;
            self.passed_at = None;
            self.version = self.version.wrapping_add(1);
            self.renew_at = turn.now + turn.config.group_expiry / RENEWALS;
            let change = |held: &mut HeldProgress| {
                held.advance(self.progress);
                held.progress.has_native_member |= has_native_member;
            };
            if needs_sync {
                records.save(id, self.version, Urgency::Urgent, change);
            } else {
                records.save_unsynced(id, self.version, Urgency::Urgent, change);
            }
        }
    }

    /// Gives a lane without stored progress its first one, so that the group gets a gap for whatever it
    /// misses from now on.
    ///
    /// If the partition that stores the progress has ever lost its messages, a new group can't be told from
    /// one that has lost its progress. The group then resumes at the very beginning, and also gets a gap for
    /// what it may have missed before. So does a group whose topics have moved to partitions that began
    /// empty.
    fn begin_progress(&mut self, turn: &Turn, lane: LaneKey, history: History) {
        let of_messages = turn.routes().partition(lane.id.partition);
        self.is_new = !(self.is_late || history.may_be_lost || history.has_moved);
        // A position before all generations gets a gap for the messages of earlier generations too.
        let has_lost_generation = !self.is_new && (of_messages.is_renewed || history.has_moved);
        let first = Position { generation: of_messages.generation, offset: Offset(0) };
        self.progress = Some(if has_lost_generation { Position::default() } else { first });
    }
}

/// Why a lane without progress may have had one.
#[derive(Clone, Copy, Debug)]
struct History {
    /// The partition that stores the progress has lost its messages at some time.
    may_be_lost: bool,
    /// The group has had other lanes, and its messages there were not carried over to this one.
    has_moved: bool,
}

impl Services<'_> {
    /// Takes the next steps for a lane. Returns when it has to be checked again, unless an event of its claim
    /// will cause that.
    ///
    /// It moves the progress over what is acknowledged and saves it, and then revokes, acquires or releases
    /// the lane as the assignment demands.
    pub(super) fn advance_claim(&mut self, key: &GroupKey, lane: LaneKey, now: Time) -> Option<Duration> {
        let groups = &mut self.state.groups;
        let group = groups.all.get_mut(key).expect("the group exists");
        // Nothing moves while the assignment is outdated. The watch on the member lists schedules the group
        // once it is current.
        let assigned = group.assigned.as_ref()?.get(&lane.id).filter(|_| group.lanes.contains(&lane));
        // This is `None` if the lane belongs to a member on another shard.
        let next = assigned.and_then(|member| group.members.get(member)).copied();
        let claim = group.claims.get_mut(&lane).expect("the lane is claimed");
        if let Some(consumer) = &claim.consumer {
            claim.handle_ack(self.clients[consumer.member.connection.slot].window.acked());
        }
        claim.end_revoked_consumer(key, lane, now);
        // The members of a group that has begun wait for the disk, so that workers outlast its fault.
        let is_new = !group.has_begun && group.lanes_watch.is_none();
        let mut refusal = claim.refusal.take().filter(|code| is_new || !is_disk_fault(*code));
        // For some time, they also wait for the owned values of the lanes that a split has given them (G9).
        if let Some(code) = refusal.filter(|_| !is_new && lane.version > 0 && claim.stored_version == 0) {
            if !std::mem::replace(&mut group.has_reported_wait, true) {
                warn!(
                    group = %key,
                    ?code,
                    wait = ?CAPACITY_WAIT_MAX,
                    "no capacity for the progress of the lanes that a split has added to a group; they \
                     deliver nothing, and its members are refused after the wait; raise \
                     limits.values_bytes_max"
                );
            }
            refusal.take_if(|_| now < *claim.waits_since.get_or_insert(now) + CAPACITY_WAIT_MAX);
        }
        if let Some(code) = refusal
            && let Some(member) = claim.consumer.as_ref().map(|consumer| consumer.member).or(next)
        {
            debug!(
                group = %key,
                ?lane,
                client = ?member.connection,
                ?code,
                "refusing a member because the progress is not stored"
            );
            self.subscriptions().refuse(member.connection, member.subscription, member.request, code);
            return Some(Duration::ZERO);
        }
        claim.save_if_due(lane, group.has_native_member, &mut groups.records, self.turn);
        let is_owned = matches!(claim.ownership, Ownership::Owned(..));
        match (&mut claim.consumer, next) {
            // Acknowledgements cause no check, so a revoked consumer is polled.
            (Some(Consumer { revoked_until: Some(_), .. }), _) => Some(HAND_OVER_EACH),
            (Some(consumer), _) if Some(consumer.member) == next && is_owned => {
                let is_idle = consumer.sends.is_empty();
                Some(if is_idle { claim.next_save(lane, self.turn).since(now) } else { SAVE_EACH })
            }
            // The lane belongs to another member now, or this shard has lost its owned value.
            (Some(_), _) => {
                let Member { connection, subscription, .. } = claim.revoke(now)?;
                debug!(group = %key, ?lane, client = ?connection, is_owned, "revoking a lane");
                self.subscriptions().end_lane(connection, subscription, lane.id);
                Some(Duration::ZERO)
            }
            (None, Some(member)) => self.acquire_lane(key, lane, member, now),
            (None, None) => {
                self.release_lane(key, lane);
                None
            }
        }
    }

    /// Takes the next step towards giving a lane to a member: it claims the owned value, gives a new lane its
    /// first progress, and starts the consumer. Returns when it has to be checked again, or `None` if it
    /// waits for an event or for a watch.
    fn acquire_lane(&mut self, key: &GroupKey, lane: LaneKey, member: Member, now: Time) -> Option<Duration> {
        let groups = &mut self.state.groups;
        let group = groups.all.get_mut(key).expect("the group exists");
        let claim = group.claims.get_mut(&lane).expect("the lane is claimed");
        if now < claim.paused_until {
            return Some(claim.paused_until.since(now));
        }
        match claim.ownership {
            Ownership::Unclaimed => {
                self.turn.work += work::SUBSCRIPTION;
                let progress = LaneProgress {
                    lane,
                    text: group.text.clone(),
                    has_native_member: group.has_native_member,
                    ..LaneProgress::default()
                };
                let held = |_| HeldProgress { group: key.clone(), progress };
                let patience = if mutations::on(Mutation::ClaimsIgnored) { 0 } else { PATIENCE };
                claim.ownership =
                    Ownership::Claiming(groups.records.claim(held, group.payer, patience, self.turn));
                None
            }
            // The events of the claim cause the next check.
            Ownership::Claiming(_) | Ownership::Ending => None,
            Ownership::Owned(id, generation) if claim.progress.is_none() => {
                self.find_first_progress(key, lane, id, generation)
            }
            // The first progress has to be stored before anything is delivered. Otherwise a successor would
            // take the lane for new too, and report no gap.
            Ownership::Owned(..) if claim.is_new && claim.stored_version != claim.version => None,
            Ownership::Owned(..) => {
                self.begin_consumer(key, lane, member);
                // The next check schedules the renewal of the progress.
                Some(SAVE_EACH)
            }
        }
    }

    /// Gives a lane its first progress, as soon as that can be decided. The claim `id` has taken its owned
    /// value in this `generation` of the partition that stores it. The result is that of `acquire_lane`.
    fn find_first_progress(
        &mut self,
        key: &GroupKey,
        lane: LaneKey,
        id: ClaimId,
        generation: Generation,
    ) -> Option<Duration> {
        let topic = progress_topic(key, lane);
        let stored_in = self.turn.routes().partition(self.turn.config.classes.partition_of(&topic));
        // Routes that are older than the claim can't tell whether progress may have been lost.
        if stored_in.generation < generation {
            return Some(HAND_OVER_EACH);
        }
        let groups = &mut self.state.groups;
        let group = groups.all.get_mut(key).expect("the group exists");
        // Whether the group has begun is not known until this watch is done, which then schedules the group.
        if group.lanes_watch.is_some() {
            return None;
        }
        let mut inherited = Inheritance::default();
        let mut has_former_progress = false;
        if lane.version > 0 || group.has_former_lanes {
            let Some(former) = &group.former else {
                groups.read_former_lanes(key, &mut self.state.topics, self.turn.now);
                return Some(SAVE_EACH);
            };
            // A release schedules the group, but the end of the wait for it does not.
            let Some(found) = former.inheritance(lane, self.turn) else { return Some(RETRY) };
            inherited = found;
            has_former_progress = former.has_progress();
            group.has_native_member |= former.has_native_member();
        }
        let claim = group.claims.get_mut(&lane).expect("the lane is claimed");
        let fallback = groups.records.holder(id).and_then(|held| held.progress.fallback);
        claim.progress = if inherited.is_empty() { fallback } else { inherited.start };
        if claim.progress.is_none() {
            let began_empty = self.turn.config.classes.has_predecessor(lane.id.partition.class);
            let has_moved = has_former_progress && inherited.is_empty() && began_empty;
            claim.is_late |= has_former_progress || group.has_found_progress;
            claim.begin_progress(self.turn, lane, History { may_be_lost: stored_in.is_renewed, has_moved });
        }
        debug!(
            group = %key,
            ?lane,
            is_inherited = !inherited.is_empty(),
            is_new = claim.is_new,
            progress = ?claim.progress,
            "lane has no stored progress"
        );
        claim.done = inherited.done;
        groups.records.change_holder(id, |held| held.progress.done.clone_from(&claim.done));
        Some(Duration::ZERO)
    }

    /// Lets a member read a lane that this shard owns, from the progress of the lane on.
    fn begin_consumer(&mut self, key: &GroupKey, lane: LaneKey, member: Member) {
        let group = self.state.groups.group_mut(key);
        let claim = group.claims.get_mut(&lane).expect("the lane is claimed");
        // Without a cursor, the lane begins with its oldest message and without a gap.
        let cursor = if std::mem::take(&mut claim.is_new) { None } else { claim.progress };
        claim.consumer =
            Some(Consumer { member, began_at: self.turn.now, sends: VecDeque::new(), revoked_until: None });
        claim.done.retain(|done| Some(done.to) > claim.progress);
        // A later generation may have kept some of these messages at their offsets (D21).
        let continued =
            |done: &Done| Done { to: self.turn.routes().continued(lane.id.partition, done.to), ..*done };
        let done: Vec<Done> = claim.done.iter().map(continued).collect();
        group.has_begun = true;
        let name = TopicLogName::of_lane(group.text.clone(), lane.id);
        debug!(group = %key, ?lane, client = ?member.connection, ?cursor, "giving a lane to a member");
        let Member { connection, subscription, request } = member;
        self.subscriptions().add_lane(connection, subscription, request, name, cursor);
        if !done.is_empty() {
            self.subscriptions().skip_done(connection, subscription, lane.id, done);
        }
    }

    /// Takes the next step towards giving up a lane that no member here reads.
    fn release_lane(&mut self, key: &GroupKey, lane: LaneKey) {
        let groups = &mut self.state.groups;
        let claims = &mut groups.all.get_mut(key).expect("the group exists").claims;
        let claim = claims.get_mut(&lane).expect("the lane is claimed");
        match claim.ownership {
            Ownership::Unclaimed => _ = claims.remove(&lane),
            Ownership::Claiming(id) | Ownership::Owned(id, _) => {
                self.turn.work += work::MATCH;
                debug!(group = %key, ?lane, progress = ?claim.progress, "releasing a lane");
                groups.records.close(id, Urgency::Urgent, |held| held.advance(claim.progress));
                claim.ownership = Ownership::Ending;
            }
            // The lane is removed after `ClaimEvent::Done`, which has to find it.
            Ownership::Ending => {}
        }
    }
}
