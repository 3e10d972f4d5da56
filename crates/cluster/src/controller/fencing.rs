//! Fencing: members to remove, with the fencing votes that make it safe.

use super::{ControllerInput, RaftState};
use crate::lease::{FenceRequest, FenceTarget, FenceVote};
use crate::metadata::{Departure, Member, Op};
use crate::{Contact, with_clock_drift};
use multibeam_model::Time;
use multibeam_model::mutations::{self, Mutation};
use multibeam_wire::link::{DiskId, Incarnation, NodeId, Voters};
use std::collections::BTreeMap;
use std::time::Duration;
use tracing::debug;

/// A member that is being fenced.
#[derive(Clone, Debug)]
struct Fence {
    incarnation: Incarnation,
    /// The epoch in which it joined: votes about an earlier membership do not count.
    joined: u64,
    /// [`Departure::Stopped`] if it has given up its lease itself.
    reason: Departure,
    /// Voters must fence the member even if they hear it: it is excluded, or some voters have already fenced
    /// it and their votes must be decided.
    forced: bool,
    /// A voter has refused because it hears the member.
    is_disputed: bool,
    /// When the vote of each voter takes effect.
    effective_at: BTreeMap<DiskId, Time>,
}

impl Fence {
    const fn new(member: &Member) -> Self {
        let Member { incarnation, joined, .. } = *member;
        Self {
            incarnation,
            joined,
            reason: Departure::Failed,
            forced: false,
            is_disputed: false,
            effective_at: BTreeMap::new(),
        }
    }
}

/// All members that are being fenced.
#[derive(Clone, Debug, Default)]
pub(super) struct Fencing {
    by_node: BTreeMap<NodeId, Fence>,
    /// Nodes that some voter has fenced and the metadata has not decided about, with the epoch in which they
    /// joined.
    pending: BTreeMap<NodeId, u64>,
}

impl Fencing {
    pub(super) fn is_empty(&self) -> bool {
        self.by_node.is_empty()
    }

    /// Whether the member is being fenced, and no voter stands in the way of its removal.
    pub(super) fn is_leaving(&self, node: NodeId) -> bool {
        self.by_node.get(&node).is_some_and(|fence| fence.forced || !fence.is_disputed)
    }

    /// Members that voters hear, and that are removed only because an earlier controller has had them fenced.
    pub(super) fn inherited(&self) -> Vec<NodeId> {
        let is_inherited = |fence: &Fence| fence.forced && fence.reason == Departure::Failed;
        self.by_node.iter().filter(|(_, fence)| is_inherited(fence)).map(|(node, _)| *node).collect()
    }

    /// Fences a member although voters hear it (R12).
    pub(super) fn exclude(&mut self, node: NodeId, member: &Member) {
        let fence = self.by_node.entry(node).or_insert_with(|| Fence::new(member));
        fence.reason = Departure::Excluded;
        fence.forced = true;
    }

    /// Adds members that are silent, have signed off or are fenced by some voter; drops those that are heard
    /// again and that no voter has fenced. Silence counts from `listening_since` at the earliest.
    ///
    /// This node is never silent. But voters may have fenced it before it became controller: then it has to
    /// remove itself, since it gets no lease until that is decided.
    pub(super) fn update(&mut self, input: &ControllerInput<'_>, listening_since: Time, now: Time) {
        self.pending.retain(|node, joined| !input.metadata.has_decided(*node, *joined));
        let members = input.metadata.members();
        // A fence ends with the membership that it is about. A node that has joined again begins without
        // votes.
        self.by_node
            .retain(|node, fence| members.get(node).is_some_and(|member| member.joined == fence.joined));
        for (node, member) in members {
            let peer = input.peers.get(member.disk).filter(|peer| peer.incarnation == member.incarnation);
            // An earlier process of this node may still run at another address.
            let is_here = member.incarnation == input.own.incarnation
                || member.is_restarted_as(input.own.disk, &input.own.address);
            let contact = if *node == input.own.node && is_here {
                Contact::Alive
            } else {
                // A controller that has just started needs some round trips for its first link to a member.
                let is_unknown = input.peers.get(member.disk).is_none();
                let since =
                    listening_since + if is_unknown { input.config.silent_after } else { Duration::ZERO };
                let heard = peer.map_or(since, |peer| peer.heard.max(since));
                input.peers.contact_since(heard, now)
            };
            let signed_off = peer.is_some_and(|peer| peer.leaving);
            let is_excluded = self.by_node.get(node).is_some_and(|fence| fence.reason == Departure::Excluded);
            // A voter can't take its vote back, and refuses the member leases until that is decided. So a
            // member that is heard again after any vote is still removed, and then joins again.
            let forced = is_excluded || (self.pending.contains_key(node) && contact == Contact::Alive);
            if contact != Contact::Silent && !signed_off && !forced {
                self.by_node.remove(node);
                continue;
            }
            let fence = self.by_node.entry(*node).or_insert_with(|| Fence::new(member));
            fence.forced = forced;
            if signed_off {
                fence.reason = Departure::Stopped;
            }
        }
    }

    /// The requests to send to one voter. This node's own vote, that of the disk `own`, is requested last. If
    /// this node is cut off, its vote alone would decide nothing, but would get the member removed once this
    /// node is back.
    pub(super) fn requests(&self, voters: &Voters, own: DiskId, voter: DiskId) -> Vec<FenceRequest> {
        let others_voted =
            |fence: &Fence| voters.majority(|voter| voter == own || fence.effective_at.contains_key(&voter));
        let is_open =
            |fence: &Fence| !fence.effective_at.contains_key(&voter) && (voter != own || others_voted(fence));
        let open = self.by_node.iter().filter(|(_, fence)| is_open(fence));
        let request = |(node, fence): (&NodeId, &Fence)| {
            let Fence { incarnation, joined, forced, .. } = *fence;
            FenceRequest { target: FenceTarget { node: *node, incarnation, joined }, forced }
        };
        open.map(request).collect()
    }

    /// Records the `votes` of a voter, and the members on which it has open votes (`pending`), which may stem
    /// from an earlier controller. Returns whether it has cast a vote that was not known yet.
    pub(super) fn handle_votes(
        &mut self,
        voter: DiskId,
        votes: &[(FenceTarget, FenceVote)],
        pending: &[FenceTarget],
        now: Time,
    ) -> bool {
        let mut is_new = false;
        for (FenceTarget { node, incarnation, joined }, vote) in votes {
            let same = |fence: &&mut Fence| (fence.incarnation, fence.joined) == (*incarnation, *joined);
            let Some(fence) = self.by_node.get_mut(node).filter(same) else {
                // The member was removed or heard again while the request was under way.
                debug!(peer = %node, ?voter, joined, "ignoring a vote on a member that is not being fenced");
                continue;
            };
            match vote {
                // The delay was measured by the voter's clock, and this node's clock may be faster.
                FenceVote::Cast { effective_in_us } => {
                    let effective_at = now + with_clock_drift(Duration::from_micros(*effective_in_us));
                    is_new |= !fence.effective_at.contains_key(&voter);
                    fence.effective_at.entry(voter).or_insert(effective_at);
                }
                FenceVote::PeerAlive => fence.is_disputed = true,
                // The request is repeated with the next heartbeat.
                FenceVote::TableFull => {}
            }
        }
        for FenceTarget { node, joined, .. } in pending {
            let newest = self.pending.entry(*node).or_insert(*joined);
            *newest = (*newest).max(*joined);
        }
        is_new
    }

    /// Removal of each member that has no lease and gets none: it has signed off, or the votes of a majority
    /// are in effect. `voters_settled`: leases that were counted in an earlier set of voters have ended.
    pub(super) fn removals(&self, raft: &RaftState, voters_settled: bool, now: Time) -> Vec<Op> {
        let is_safe = |fence: &Fence| {
            let in_effect = raft.voters.majority(|voter| {
                fence.effective_at.get(&voter).is_some_and(|effective_at| *effective_at <= now)
            });
            fence.reason == Departure::Stopped
                || (in_effect && voters_settled)
                || mutations::on(Mutation::TakeoverWithoutFence)
        };
        let safe = self.by_node.iter().filter(|(_, fence)| is_safe(fence));
        safe.map(|(node, fence)| Op::Remove {
            node: *node,
            incarnation: fence.incarnation,
            reason: fence.reason,
        })
        .collect()
    }
}
