//! What a group does when a change of the classes gives it other lanes (G7). Its members stay connected.
//!
//! The former lanes are revoked at once, and released as in any hand-over. Each new lane claims an owned
//! value of its own, and takes its first progress from [`FormerLanes`].

use super::former_lanes::{FormerLanes, Step};
use super::lane_key::LaneKey;
use super::names::{order_of, progress_filter};
use super::{Charge, GroupKey, Groups, HAND_OVER_EACH, Member, SAVE_EACH};
use crate::services::Services;
use crate::services::topics::{SendId, SendResult, ServiceTopics, WatchStart, Watched};
use crate::turn::{Turn, work};
use multibeam_model::Time;
use tracing::debug;

impl Services<'_> {
    /// The shard has got new classes. This has to be called before any further output, because a former lane
    /// must not deliver a message from after the switch.
    pub fn change_lanes_of_groups(&mut self) {
        for key in self.state.groups.all.keys().cloned().collect::<Vec<_>>() {
            self.change_lanes(&key);
        }
    }

    fn change_lanes(&mut self, key: &GroupKey) {
        let now = self.turn.now;
        let group = self.state.groups.group_mut(key);
        let lanes = LaneKey::present(&self.turn.config.classes, &group.text, order_of(key));
        self.turn.work += work::of_subscribers(lanes.len());
        if lanes == group.lanes {
            return;
        }
        debug!(group = %key, before = group.lanes.len(), after = lanes.len(), "group has other lanes");
        // No limit applies, because the members have not asked for more lanes (G9).
        let bytes = Charge::bytes_for(lanes.len());
        self.clients.ledger.book_group(group.charge.account, group.charge.bytes, bytes);
        group.charge.bytes = bytes;
        let allowance = Charge::allowance_for(&lanes, &self.turn.config.classes);
        self.clients.ledger.adjust_allowance(group.charge.account, group.charge.allowance, allowance);
        group.charge.allowance = allowance;
        group.has_reported_wait = false;
        let former = group.claims.iter_mut().filter(|(lane, _)| !lanes.contains(lane));
        let revoked: Vec<_> = former.filter_map(|(lane, claim)| Some((*lane, claim.revoke(now)?))).collect();
        group.lanes = lanes;
        group.has_former_lanes = true;
        group.assigned = None;
        // A marker from before this change does not keep the lanes that it has ended from beginning.
        self.state.groups.end_former_lanes(key, &mut self.state.topics);
        self.state.groups.schedule(key, now);
        for (lane, Member { connection, subscription, .. }) in revoked {
            // A quiet lane rests at its last message. The new lanes would start there, and could not tell
            // whether the topics that were evicted as a whole since then had messages for them.
            if let Some(to) = self.subscriptions().lane_complete_to(connection, subscription, lane.id)
                && let Some(claim) = self.state.groups.group_mut(key).claims.get_mut(&lane)
            {
                claim.pass_to(to);
            }
            self.subscriptions().end_lane(connection, subscription, lane.id);
        }
    }
}

impl Groups {
    /// Begins to read the former lanes of a group, unless that is in progress or paused.
    pub(super) fn read_former_lanes(&mut self, key: &GroupKey, topics: &mut ServiceTopics, now: Time) {
        let mailbox = self.mailbox;
        let group = self.group_mut(key);
        if group.former.is_none() && group.former_paused_until <= now {
            debug!(group = %key, "reading the former lanes of a group");
            let watch = topics.watch(mailbox, progress_filter(key), WatchStart::Values);
            group.former = Some(FormerLanes::new(watch));
            self.watches.insert(watch, key.clone());
        }
    }

    pub(super) fn end_former_lanes(&mut self, key: &GroupKey, topics: &mut ServiceTopics) {
        if let Some(former) = self.group_mut(key).former.take() {
            self.unwatch(former.watch, topics);
        }
    }

    /// Handles what the watch on the former lanes of a group has received.
    pub(super) fn handle_former_lanes(
        &mut self,
        key: &GroupKey,
        watched: &Watched,
        topics: &mut ServiceTopics,
        turn: &mut Turn,
    ) {
        let group = self.group_mut(key);
        let former = group.former.as_mut().expect("a watch that has ended has no events");
        let watch = former.watch;
        match former.handle_watched(watched, key, &group.lanes, group.payer.user, turn) {
            Step::Nothing => {}
            Step::PublishMarker(marker) => _ = self.markers.insert(topics.send(self.mailbox, marker), watch),
            // Releases come in bursts, and one check is enough for each burst.
            Step::CheckLanes => self.schedule(key, turn.now + HAND_OVER_EACH),
            Step::ReadAgain => self.pause_former_lanes(key, topics, turn.now),
        }
    }

    /// A stored marker arrives through its watch. A refused one may never do so.
    pub(super) fn handle_marker_sent(
        &mut self,
        send: SendId,
        result: SendResult,
        topics: &mut ServiceTopics,
        now: Time,
    ) {
        let watch = self.markers.remove(&send).expect("the only messages of this mailbox are markers");
        if result.is_err()
            && let Some(key) = self.watches.get(&watch).cloned()
        {
            self.pause_former_lanes(&key, topics, now);
        }
    }

    /// Ends the read of the former lanes. A lane that needs them begins another one after a pause.
    fn pause_former_lanes(&mut self, key: &GroupKey, topics: &mut ServiceTopics, now: Time) {
        debug!(group = %key, "read of the former lanes of a group has to be repeated");
        self.end_former_lanes(key, topics);
        self.group_mut(key).former_paused_until = now + SAVE_EACH;
        self.schedule(key, now + SAVE_EACH);
    }
}
