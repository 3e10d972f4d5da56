//! Reachability: finds the members that this node cannot exchange data with, and reports them to the voters
//! (R12).
//!
//! A link counts as broken if it has been down without a break for `exclude_after`. It counts as unstable if
//! it has kept failing for twice that time, although it could be opened again in between. A network that
//! drops large packets causes that, but so does an overloaded node, and the controller treats the two kinds
//! differently.
//!
//! Members close their data connections to an excluded node when a token is revoked. The node does not count
//! that as a failure if the connection is soon open again, or frequent revocations would keep it out.

use crate::config::ClusterConfig;
use crate::controller::ControllerInput;
use crate::metadata::Member;
use multibeam_model::{Replica, Time};
use multibeam_wire::link::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// Heartbeats between two checks of the links, and so between two reports.
pub(crate) const REPORT_HEARTBEATS: u32 = 3;

/// What a node tells the voters about its links. A member without any such problem sends no reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkReport {
    /// Members to which the link is broken. An excluded node lists all whose link has failed recently.
    pub broken: Vec<NodeId>,
    /// Members to which the link keeps failing.
    pub unstable: Vec<NodeId>,
    /// The node does not reach a majority of the voters, so it gets no lease.
    pub lacks_majority: bool,
}

impl LinkReport {
    /// Whether the node reaches all members and a majority of the voters.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.broken.is_empty() && self.unstable.is_empty() && !self.lacks_majority
    }
}

/// A link that is down, or was recently.
#[derive(Clone, Copy, Debug)]
struct Outage {
    began: Time,
    /// When the link was last seen down.
    last: Time,
    /// Since when it has been down without a break.
    down_since: Option<Time>,
}

/// See the module's documentation.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reachability {
    /// Open data connections. One that replaces another is listed beside it for a moment.
    data_links: Vec<Replica>,
    /// Outages by member and the epoch in which it joined.
    outages: BTreeMap<(NodeId, u64), Outage>,
    /// Until this time, members may close their data connections to this node because of revocations.
    expects_closes_until: Time,
    /// The members that have done so a moment ago, each with the time of the close.
    reopening: BTreeMap<NodeId, Time>,
    lacks_majority_since: Option<Time>,
    updated_at: Time,
    report: LinkReport,
}

impl Reachability {
    pub(crate) fn handle_opened(&mut self, peer: Replica) {
        self.data_links.push(peer);
        let outages = self.outages.range_mut((peer.node, 0)..=(peer.node, u64::MAX));
        outages.for_each(|(_, outage)| outage.down_since = None);
    }

    /// A data connection has closed. `member` is the peer, if it is a member in that incarnation.
    pub(crate) fn handle_closed(&mut self, peer: Replica, member: Option<&Member>, now: Time) {
        if let Some(at) = self.data_links.iter().position(|link| *link == peer) {
            self.data_links.swap_remove(at);
        }
        match member {
            Some(_) if now < self.expects_closes_until => _ = self.reopening.insert(peer.node, now),
            Some(member) => self.mark_down(peer.node, member.joined, now),
            None => {}
        }
    }

    /// This node is excluded, and has learnt of a revocation for which members close their data connections.
    ///
    /// The close for this revocation may already have counted as a failure. The next ones are tolerated for
    /// longer than the node needs to return after one failure.
    pub(crate) fn expect_closes(&mut self, config: &ClusterConfig, now: Time) {
        self.expects_closes_until = now + config.exclude_after * 2;
    }

    fn mark_down(&mut self, node: NodeId, joined: u64, now: Time) {
        let outage =
            self.outages.entry((node, joined)).or_insert(Outage { began: now, last: now, down_since: None });
        outage.last = now;
        outage.down_since.get_or_insert(now);
    }

    /// The result of the last [`Reachability::update`].
    pub(crate) const fn report(&self) -> &LinkReport {
        &self.report
    }

    /// Checks all links, and returns whether the voters need the report. `reaches_majority` says whether this
    /// node reaches a majority of the voters.
    pub(crate) fn update(&mut self, input: &ControllerInput<'_>, reaches_majority: bool, now: Time) -> bool {
        let ControllerInput { own, metadata, config, .. } = input;
        let is_excluded = metadata.is_excluded(own.node);
        let is_member = metadata.is_current(&Replica { node: own.node, incarnation: own.incarnation });
        // A process that was paused has not tried to open its links meanwhile.
        let pause = now.since(std::mem::replace(&mut self.updated_at, now));
        if pause > config.heartbeat * REPORT_HEARTBEATS + config.silent_after || !(is_member || is_excluded) {
            self.outages.clear();
            self.lacks_majority_since = None;
        }
        self.update_outages(input, now);
        // Peers close their links to a process that keeps pausing. It must not report them as the
        // unstable ones.
        if let Some(end) = input.peers.pause_detector.end_of_long(config.silent_after / 2, now) {
            self.outages.values_mut().for_each(|outage| outage.began = outage.began.max(end));
        }
        // After a long network partition, each link needs its own time to be dialled again. The last ones
        // must not count as broken.
        let was_cut_off =
            self.lacks_majority_since.is_some_and(|since| now.since(since) >= config.exclude_after / 2);
        if was_cut_off && reaches_majority {
            for outage in self.outages.values_mut() {
                outage.began = now;
                outage.down_since = outage.down_since.map(|_| now);
            }
        }
        self.lacks_majority_since = (!reaches_majority).then(|| self.lacks_majority_since.unwrap_or(now));

        // An excluded node reports each failure at once, because it may only return after a time without any.
        let patience = if is_excluded { Duration::ZERO } else { config.exclude_after };
        let has_lasted = |since: Option<Time>| since.is_some_and(|since| now.since(since) >= patience);
        let mut report =
            LinkReport { lacks_majority: has_lasted(self.lacks_majority_since), ..LinkReport::default() };
        for ((node, _), outage) in &mut self.outages {
            if is_excluded || has_lasted(outage.down_since) {
                report.broken.push(*node);
                // A link that returns after one long outage is not unstable.
                outage.began = now;
            } else if outage.last.since(outage.began) >= patience * 2 {
                report.unstable.push(*node);
            }
        }
        let before = std::mem::replace(&mut self.report, report);
        // The first clean report withdraws the one before it.
        is_excluded || !self.report.is_clean() || !before.is_clean()
    }

    /// Marks the link to each other member as down unless both its data and its control connection work. It
    /// drops the outages of former members, and of links that have recovered.
    fn update_outages(&mut self, input: &ControllerInput<'_>, now: Time) {
        // A link that fails again within this time has not recovered.
        let calm = input.config.exclude_after / 2;
        self.reopening.retain(|_, closed_at| now.since(*closed_at) < calm);
        let members = input.metadata.members();
        for (node, member) in members.iter().filter(|(node, _)| **node != input.own.node) {
            let has_data = self.reopening.contains_key(node)
                || self.data_links.contains(&Replica { node: *node, incarnation: member.incarnation });
            // Heartbeats and requests go over the control connection that their sender has dialled.
            let has_control = |peer: &super::PeerState| {
                (peer.dialled || peer.sends_since.is_none())
                    && (!peer.is_watched() || input.is_alive(member.disk, now))
            };
            if !has_data || !input.peers.get(member.disk).is_some_and(has_control) {
                self.mark_down(*node, member.joined, now);
            } else if let Some(outage) = self.outages.get_mut(&(*node, member.joined)) {
                outage.down_since = None;
            }
        }
        self.outages.retain(|(node, joined), outage| {
            members.get(node).is_some_and(|member| member.joined == *joined) && now.since(outage.last) < calm
        });
    }
}
