//! Lease grantor: a voter's side of leases (R7). Grants leases and casts fencing votes.
//!
//! A fencing vote takes effect once it is durable and `lease × 1.1` has passed since the last grant to that
//! node. It names the epoch in which the node joined, and ends when this voter has metadata in which that
//! membership is over, whichever epochs it sees or skips.
//!
//! After a restart a voter may find older metadata than it had: the newest came from another node, or the
//! commit index was not written yet. With older metadata it would grant a lease that it had refused. So the
//! epoch by which the last fencing vote ended is stored too, and with metadata from before it nothing is
//! granted.
//!
//! Catching up with the Raft leader would not be enough, because a new leader may not know yet that the
//! removal was committed. A voter also stores the duration of its leases, because it may have granted longer
//! ones under the settings before its restart.

use crate::metadata::ClusterMetadata;
use crate::with_clock_drift;
use multibeam_model::Time;
use multibeam_model::mutations::{self, Mutation};
use multibeam_wire::link::{Incarnation, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum number of open fencing votes: one for each possible member, and as many for nodes that joined
/// later.
const FENCES_MAX: usize = 2 * crate::placement::MEMBERS_MAX;

/// The membership that a fence is about. Earlier memberships of the node, in any incarnation, are fenced with
/// it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceTarget {
    pub node: NodeId,
    pub incarnation: Incarnation,
    /// The epoch in which it joined.
    pub joined: u64,
}

/// Controller's request for a fencing vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceRequest {
    pub target: FenceTarget,
    /// Vote even if the voter hears that node.
    pub forced: bool,
}

/// A voter's answer to a [`FenceRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FenceVote {
    Cast {
        /// Microseconds until the vote takes effect.
        effective_in_us: u64,
    },
    /// Refused: the voter hears that node.
    PeerAlive,
    /// Refused: the voter has too many open fencing votes.
    TableFull,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the stored fencing votes of this voter are damaged")]
pub struct DamagedFences;

/// See the module's documentation.
#[derive(Clone, Debug)]
pub struct Grantor {
    lease: Duration,
    /// Start of this process. It counts as the last grant to every node, since the previous process may have
    /// granted until then.
    started: Time,
    /// Length of leases that earlier processes granted; zero once those have ended.
    lease_before: Duration,
    granted: BTreeMap<NodeId, (Incarnation, Time)>,
    /// Open fencing votes: incarnation, and the epoch in which it joined.
    fenced: BTreeMap<NodeId, (Incarnation, u64)>,
    /// Epoch by which the last fencing vote ended. With older metadata nothing is granted.
    ended: u64,
}

/// What is stored: longest lease that may be in force in microseconds, `ended`, and `fenced`.
type Durable<T> = (u64, u64, T);

impl Grantor {
    /// A grantor that starts at `now` with the stored fencing votes of earlier processes.
    ///
    /// # Errors
    /// They cannot be decoded. Without them nothing may be granted.
    pub fn new(lease: Duration, fences: Option<&[u8]>, now: Time) -> Result<Self, DamagedFences> {
        let (lease_us, ended, mut fenced): Durable<BTreeMap<_, _>> = match fences {
            Some(bytes) => postcard::from_bytes(bytes).map_err(|_| DamagedFences)?,
            None => Durable::default(),
        };
        if mutations::on(Mutation::FenceForgottenOnRestart) {
            fenced.clear();
        }
        let lease_before = Duration::from_micros(lease_us);
        Ok(Self { lease, started: now, lease_before, granted: BTreeMap::new(), fenced, ended })
    }

    /// The fencing votes, encoded. They must be durable before anything is granted and before a vote is
    /// reported.
    #[must_use]
    pub fn fences(&self) -> Vec<u8> {
        let lease_us = u64::try_from(self.longest_lease().as_micros()).unwrap_or(u64::MAX);
        let durable: Durable<&BTreeMap<_, _>> = (lease_us, self.ended, &self.fenced);
        let bytes = postcard::to_vec(&durable);
        bytes.expect("postcard fails only for sequences of unknown length, and a map has one")
    }

    /// The longest grant of this process or an earlier one that may be in force.
    fn longest_lease(&self) -> Duration {
        self.lease.max(self.lease_before)
    }

    /// Grants a lease if the node is a member in that incarnation and not fenced.
    ///
    /// Returns whether it has done so. It also refuses while `metadata` is older than the end of its last
    /// fencing vote. The time of the grant is remembered, because a later vote takes effect only after the
    /// grant has ended.
    pub fn grant(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        metadata: &ClusterMetadata,
        now: Time,
    ) -> bool {
        let Some(member) = metadata.members().get(&node) else { return false };
        // An earlier process of the node may still run, and its partitions have other leaders by now.
        let is_current = member.incarnation == incarnation;
        // Metadata from before the last fence ended would show the node that it removed as a member.
        let is_metadata_outdated = metadata.epoch() < self.ended;
        if !is_current || is_metadata_outdated || self.is_fenced(node, member.joined) {
            return false;
        }
        self.granted.insert(node, (incarnation, now));
        true
    }

    /// Fences a node: it gets no lease until the metadata has decided about it. Returns when the vote takes
    /// effect; `None` if there are too many.
    pub fn fence(&mut self, FenceTarget { node, incarnation, joined }: FenceTarget) -> Option<Time> {
        if self.fenced.len() >= FENCES_MAX && !self.fenced.contains_key(&node) {
            return None;
        }
        let fenced = self.fenced.entry(node).or_insert((incarnation, joined));
        // A vote on a later membership covers all earlier ones.
        let (_, fenced_joined) = *fenced;
        if fenced_joined < joined {
            *fenced = (incarnation, joined);
        }
        let started = if mutations::on(Mutation::StartIsNoGrant) { Time(0) } else { self.started };
        // The vote takes effect when the last grant has ended on every clock. Grants are not stored, so the
        // previous process may have made one just before this one started.
        let before = started + with_clock_drift(self.longest_lease());
        let last = self.granted.get(&node).map(|(_, at)| *at);
        if mutations::on(Mutation::FenceEffectiveAtOnce) {
            return Some(last.unwrap_or(started));
        }
        Some(last.map_or(before, |last| before.max(last + with_clock_drift(self.lease))))
    }

    /// Whether a node that joined in the epoch `joined` is fenced.
    #[must_use]
    pub fn is_fenced(&self, node: NodeId, joined: u64) -> bool {
        self.fenced.get(&node).is_some_and(|(_, until)| joined <= *until)
    }

    /// Fencing votes that the metadata has not decided yet.
    pub fn pending_fences(&self) -> impl Iterator<Item = FenceTarget> + '_ {
        let target = |(node, (incarnation, joined)): (&NodeId, &(Incarnation, u64))| FenceTarget {
            node: *node,
            incarnation: *incarnation,
            joined: *joined,
        };
        self.fenced.iter().map(target)
    }

    /// Ends the fencing votes that `metadata` decides. A grant is remembered as long as it may be in force,
    /// also if the node is removed: it may join again in the same incarnation.
    pub fn handle_metadata(&mut self, metadata: &ClusterMetadata, now: Time) {
        let before = self.fenced.len();
        self.fenced.retain(|node, (_, joined)| !metadata.has_decided(*node, *joined));
        if self.fenced.len() < before {
            self.ended = self.ended.max(metadata.epoch());
        }
        if now.since(self.started) >= with_clock_drift(self.lease_before) {
            self.lease_before = Duration::ZERO;
        }
        let wait = with_clock_drift(self.lease);
        self.granted.retain(|node, (_, at)| metadata.members().contains_key(node) || now.since(*at) < wait);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{Batch, Departure, Op};
    use multibeam_wire::link::DiskId;

    const LEASE: Duration = Duration::from_millis(400);
    const NODE: NodeId = NodeId(1);
    const INCARNATION: Incarnation = Incarnation(5);

    fn target(node: NodeId, incarnation: Incarnation, joined: u64) -> FenceTarget {
        FenceTarget { node, incarnation, joined }
    }

    fn ms(ms: u64) -> Time {
        Time(ms * 1000)
    }

    fn join(incarnation: u64) -> Op {
        join_of(NODE, incarnation)
    }

    fn join_of(node: NodeId, incarnation: u64) -> Op {
        let disk = DiskId(node.0);
        let address = "a:1".into();
        let clients = "".into();
        Op::Join {
            node,
            incarnation: Incarnation(incarnation),
            disk,
            address,
            clients,
            weight: 1,
            store: Default::default(),
            zone: "".into(),
            feature_level: 1,
        }
    }

    fn remove(incarnation: u64) -> Op {
        Op::Remove { node: NODE, incarnation: Incarnation(incarnation), reason: Departure::Failed }
    }

    /// Metadata after these operations, each of which makes an epoch.
    fn after(ops: &[Op]) -> ClusterMetadata {
        let mut metadata = ClusterMetadata::default();
        let mut first = Some(join_of(NodeId(99), 1));
        for op in ops {
            let ops = first.take().into_iter().chain([op.clone()]).collect();
            assert!(metadata.apply(&Batch { if_epoch: None, ops }).changed);
        }
        metadata
    }

    fn metadata(incarnation: Incarnation) -> ClusterMetadata {
        after(&[join(incarnation.0)])
    }

    fn grantor(now: Time) -> Grantor {
        Grantor::new(LEASE, None, now).unwrap()
    }

    #[test]
    fn fence_takes_effect_when_last_grant_has_ended_on_any_clock() {
        let mut grantor = grantor(ms(1000));
        assert_eq!(
            grantor.fence(target(NODE, INCARNATION, 1)),
            Some(ms(1440)),
            "the process before may have granted until now"
        );
        let mut grantor = Grantor::new(LEASE, None, ms(1000)).unwrap();
        assert!(grantor.grant(NODE, INCARNATION, &metadata(INCARNATION), ms(2000)));
        assert_eq!(grantor.fence(target(NODE, INCARNATION, 1)), Some(ms(2440)));
        assert!(!grantor.grant(NODE, INCARNATION, &metadata(INCARNATION), ms(2001)), "fenced");
        assert_eq!(grantor.fence(target(NODE, INCARNATION, 1)), Some(ms(2440)), "requested again");
    }

    #[test]
    fn fence_waits_for_longer_leases_of_earlier_settings() {
        let before = Grantor::new(5 * LEASE, None, ms(0)).unwrap().fences();
        for (granted, effective_at) in [(None, 3200), (Some(1100), 3200), (Some(3000), 3440)] {
            let mut grantor = Grantor::new(LEASE, Some(&before), ms(1000)).unwrap();
            if let Some(granted) = granted {
                assert!(grantor.grant(NODE, INCARNATION, &metadata(INCARNATION), ms(granted)));
            }
            assert_eq!(
                grantor.fence(target(NODE, INCARNATION, 1)),
                Some(ms(effective_at)),
                "granted at {granted:?}"
            );
        }
        // A process that restarts soon passes the length on.
        let mut short = Grantor::new(LEASE, Some(&before), ms(1000)).unwrap();
        let mut next = Grantor::new(LEASE, Some(&short.fences()), ms(1010)).unwrap();
        assert_eq!(next.fence(target(NODE, INCARNATION, 1)), Some(ms(3210)));
        short.handle_metadata(&ClusterMetadata::default(), ms(3200));
        let mut next = Grantor::new(LEASE, Some(&short.fences()), ms(3210)).unwrap();
        assert_eq!(next.fence(target(NODE, INCARNATION, 1)), Some(ms(3650)), "the longer leases have ended");
    }

    #[test]
    fn fence_covers_earlier_incarnations_and_survives_a_restart() {
        let mut grantor = grantor(ms(0));
        grantor.fence(target(NODE, INCARNATION, 3));
        grantor.fence(target(NODE, Incarnation(3), 1));
        let mut grantor = Grantor::new(LEASE, Some(&grantor.fences()), ms(10)).unwrap();
        let before = [join(4), remove(4), join(5)];
        assert!(!grantor.grant(NODE, INCARNATION, &after(&before), ms(20)));
        assert!(!grantor.grant(NODE, Incarnation(4), &after(&before[..1]), ms(20)));
        let later = [&before[..], &[join(6)]].concat();
        assert!(grantor.grant(NODE, Incarnation(6), &after(&later), ms(20)));
        assert_eq!(Grantor::new(LEASE, Some(&[0xff]), ms(0)).err(), Some(DamagedFences));
    }

    /// The node was removed, restarted, or removed and joined again; the epochs between may be skipped.
    #[test]
    fn fence_ends_when_metadata_decides_about_the_node() {
        for (over, back) in [
            (vec![join(5), remove(5)], None),
            (vec![join(5), join(6)], Some(Incarnation(6))),
            (vec![join(5), remove(5), join(5)], Some(INCARNATION)),
        ] {
            let mut grantor = grantor(ms(0));
            grantor.fence(target(NODE, INCARNATION, 1));
            grantor.handle_metadata(&metadata(INCARNATION), ms(1));
            assert_eq!(grantor.pending_fences().collect::<Vec<_>>(), [target(NODE, INCARNATION, 1)]);
            let over = after(&over);
            grantor.handle_metadata(&over, ms(2));
            assert_eq!(grantor.pending_fences().count(), 0);
            if let Some(back) = back {
                assert!(grantor.grant(NODE, back, &over, ms(3)));
            }
        }
    }

    /// The deciding metadata came from another node; after a restart this voter has an older one.
    #[test]
    fn nothing_is_granted_with_metadata_from_before_a_fence_ended() {
        let ops = [join(5), remove(5), join(5)];
        let mut grantor = grantor(ms(0));
        grantor.fence(target(NODE, INCARNATION, 1));
        grantor.handle_metadata(&after(&ops[..2]), ms(1));
        assert_eq!(grantor.pending_fences().count(), 0);
        let restarted = || Grantor::new(LEASE, Some(&grantor.fences()), ms(10)).unwrap();
        assert!(!restarted().grant(NODE, INCARNATION, &after(&ops[..1]), ms(11)));
        assert!(restarted().grant(NODE, INCARNATION, &after(&ops), ms(12)), "it has joined again");
    }

    /// The controller has seen the node join again; this voter still has older metadata.
    #[test]
    fn fence_is_kept_with_metadata_from_before_the_node_joined() {
        let ops = [join(4), remove(4), join(5), remove(5), join(5)];
        let mut grantor = grantor(ms(0));
        grantor.fence(target(NODE, INCARNATION, 5));
        for seen in 1..=5 {
            let metadata = after(&ops[..seen]);
            grantor.handle_metadata(&metadata, ms(1));
            assert!(!grantor.grant(NODE, INCARNATION, &metadata, ms(1)), "in epoch {seen}");
            assert!(!grantor.grant(NODE, Incarnation(4), &metadata, ms(1)), "in epoch {seen}");
            assert_eq!(grantor.pending_fences().count(), 1, "in epoch {seen}");
        }
    }

    /// Other voters fenced the node; it was removed and joined again, and still has the grant of this voter.
    #[test]
    fn grant_is_remembered_when_node_is_removed_and_joins_again() {
        let mut grantor = grantor(ms(0));
        assert!(grantor.grant(NODE, INCARNATION, &metadata(INCARNATION), ms(2000)));
        grantor.handle_metadata(&ClusterMetadata::default(), ms(2010));
        grantor.handle_metadata(&metadata(INCARNATION), ms(2020));
        assert_eq!(grantor.fence(target(NODE, INCARNATION, 1)), Some(ms(2440)));
        let mut grantor = Grantor::new(LEASE, None, ms(0)).unwrap();
        assert!(grantor.grant(NODE, INCARNATION, &metadata(INCARNATION), ms(2000)));
        grantor.handle_metadata(&ClusterMetadata::default(), ms(2440));
        assert_eq!(
            grantor.fence(target(NODE, INCARNATION, 1)),
            Some(ms(440)),
            "it has ended and is forgotten"
        );
    }

    #[test]
    fn open_fences_are_limited() {
        let mut grantor = grantor(ms(0));
        for node in 0..FENCES_MAX as u64 {
            assert!(grantor.fence(target(NodeId(node), INCARNATION, 1)).is_some());
        }
        assert_eq!(grantor.fence(target(NodeId(FENCES_MAX as u64), INCARNATION, 1)), None);
        assert!(grantor.fence(target(NodeId(0), Incarnation(6), 2)).is_some());
    }

    #[test]
    fn fixtures_of_fencing_votes_keep_their_meaning() {
        multibeam_fixtures::check_samples::<Durable<BTreeMap<NodeId, (Incarnation, u64)>>>("stored-fences");
    }
}
