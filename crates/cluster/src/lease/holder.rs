//! Lease holder: counts grants of a majority and tells until when this node may lead (R7).
//!
//! Each grant lasts from when it was requested. The majority is counted in the newest set of voters that a
//! counted grant names; grants of voters that know only an older set count as well.
//!
//! Of two sets, the one with the higher log index is the newer. Leaders of two terms may write different sets
//! at one index, but only one of them is committed, and a grant names only a set that its voter has applied.
//! So all grants that name an index name the same voters. If the voter's log has a later set that is not
//! applied yet, the grant lasts only as long as a majority of that set grants too.

use crate::with_clock_drift;
use multibeam_model::Time;
use multibeam_model::mutations::{self, Mutation};
use multibeam_wire::link::{DiskId, Epoch, Lease, VoterSet, Voters};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Unanswered requests to one voter that are remembered. Four are sent during a lease.
const REQUESTS_MAX: usize = 8;

/// Grants of one voter that are remembered.
const GRANTS_MAX: usize = 8;

#[derive(Clone, Copy, Debug)]
struct Grant {
    until: Time,
    /// The grant counts only once this node has metadata of this epoch.
    epoch: Epoch,
    voters: Voters,
    pending: VoterSet,
}

impl Grant {
    /// Whether the grant counts for a node with metadata of `epoch`. With older metadata than its voter has,
    /// the node could lead a partition that has another leader by now.
    fn counts_in(&self, epoch: Epoch) -> bool {
        self.epoch <= epoch || mutations::on(Mutation::GrantWithOldMetadata)
    }
}

#[derive(Clone, Debug, Default)]
struct Voter {
    /// Number of each request, and when it was sent.
    requests: VecDeque<(u64, Time)>,
    grants: VecDeque<Grant>,
    /// The voters that its last answer on the open connection named, with or without a grant.
    named: Voters,
}

/// See the module's documentation.
#[derive(Clone, Debug)]
pub struct LeaseHolder {
    lease: Duration,
    voters: BTreeMap<DiskId, Voter>,
}

impl LeaseHolder {
    #[must_use]
    pub fn new(lease: Duration) -> Self {
        Self { lease, voters: BTreeMap::new() }
    }

    /// Request `number` is sent to a voter.
    pub fn record_request(&mut self, voter: DiskId, number: u64, now: Time) {
        let requests = &mut self.voters.entry(voter).or_default().requests;
        if requests.len() == REQUESTS_MAX {
            requests.pop_front();
        }
        requests.push_back((number, now));
    }

    /// The connection to a voter is closed, so open requests get no answer. Grants stay in force.
    pub fn forget_requests(&mut self, voter: DiskId) {
        if let Some(state) = self.voters.get_mut(&voter) {
            state.requests.clear();
            state.named = Voters::default();
        }
    }

    /// A voter's answer. Returns the round-trip time; `None` if the request is unknown. If the settings of
    /// both nodes differ, the shorter lease counts: each side waits by its own setting.
    pub fn handle_lease(&mut self, voter: DiskId, lease: &Lease, now: Time) -> Option<Duration> {
        let state = self.voters.get_mut(&voter)?;
        let at = state.requests.iter().position(|(number, _)| *number == lease.number)?;
        let (_, requested_at) = state.requests[at];
        // A voter answers in order, so earlier requests will get no answer any more.
        state.requests.drain(..=at);
        state.named = lease.voters;
        if lease.granted {
            // The voter counts from when the request arrived. Only a grant that counts from when it was sent
            // is sure to end before a fencing vote of that voter takes effect.
            let from = if mutations::on(Mutation::LeaseFromAnswer) { now } else { requested_at };
            if state.grants.len() == GRANTS_MAX {
                state.grants.pop_front();
            }
            let granted = Duration::from_millis(lease.lease_ms.into());
            state.grants.push_back(Grant {
                until: from + self.lease.min(granted),
                epoch: lease.epoch,
                voters: lease.voters,
                pending: lease.pending,
            });
        }
        Some(now.since(requested_at))
    }

    /// End of this node's lease, with metadata of `epoch`; `None` without a lease.
    pub fn lease_until(&mut self, epoch: Epoch, now: Time) -> Option<Time> {
        for voter in self.voters.values_mut() {
            voter.grants.retain(|grant| grant.until > now);
        }
        self.voters.retain(|_, voter| {
            !voter.grants.is_empty() || !voter.requests.is_empty() || voter.named.index > 0
        });
        // Only a grant that counts may choose the set: with its epoch, this node knows all removals before
        // that set.
        let grants =
            self.voters.values().flat_map(|voter| &voter.grants).filter(|grant| grant.counts_in(epoch));
        let voters = grants.map(|grant| grant.voters).max_by_key(|voters| voters.index)?;
        let counts_until = |grant: &Grant| {
            if grant.pending.is_empty() {
                return Some(grant.until);
            }
            // A voter with another pending set may be one change ahead, and the voters of that later set can
            // fence this node.
            let confirms = |other: &Grant| {
                (other.pending.is_empty() || other.pending == grant.pending).then_some(other.until)
            };
            Some(grant.until.min(self.majority_until(&grant.pending, epoch, confirms)?))
        };
        let present = self.majority_until(&voters.present, epoch, counts_until)?;
        // A change of voters may end with either set, whose majority can then fence this node. So it needs
        // both.
        let until = if voters.before.is_empty() {
            present
        } else {
            present.min(self.majority_until(&voters.before, epoch, counts_until)?)
        };
        assert!(until > now, "an expired grant was counted");
        assert!(until.since(now) <= with_clock_drift(self.lease), "the lease ends too late");
        Some(until)
    }

    /// When the grants of a majority of `set` end.
    ///
    /// `None` if no majority has a grant that counts with metadata of `epoch`. `until` returns the end of one
    /// grant, or `None` if that is to be left out.
    fn majority_until(
        &self,
        set: &VoterSet,
        epoch: Epoch,
        until: impl Fn(&Grant) -> Option<Time>,
    ) -> Option<Time> {
        let last = |disk: &DiskId| {
            let grants = &self.voters.get(disk)?.grants;
            grants.iter().filter(|grant| grant.counts_in(epoch)).filter_map(&until).max()
        };
        let mut untils: Vec<Time> = set.disks().iter().filter_map(last).collect();
        // With the latest end first, a majority is left until the grant in the middle of the set ends.
        untils.sort_unstable_by(|a, b| b.cmp(a));
        untils.get(set.disks().len() / 2).copied()
    }

    /// The newest set of voters that a connected peer or a grant in force names; empty if there is none.
    #[must_use]
    pub fn voters(&self) -> Voters {
        let granted = self.voters.values().filter_map(|voter| Some(voter.grants.back()?.voters));
        let named = self.voters.values().map(|voter| voter.named);
        granted.chain(named).max_by_key(|voters| voters.index).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_wire::link::Incarnation;

    const LEASE: Duration = Duration::from_millis(400);
    const EPOCH: Epoch = Epoch(7);

    fn ms(ms: u64) -> Time {
        Time(ms * 1000)
    }

    fn voters(index: u64, present: &[u64], before: &[u64]) -> Voters {
        let set = |disks: &[u64]| VoterSet::new(disks.iter().map(|disk| DiskId(*disk))).unwrap();
        Voters { index, present: set(present), before: set(before) }
    }

    /// Sends a request to a voter at `sent`; the grant arrives 5 ms later.
    fn grant(holder: &mut LeaseHolder, voter: u64, voters: Voters, sent: u64, epoch: Epoch) {
        holder.record_request(DiskId(voter), sent, ms(sent));
        let incarnation = Incarnation(1);
        let lease_ms = 400;
        let lease = Lease {
            pending: VoterSet::default(),
            number: sent,
            granted: true,
            incarnation,
            voters,
            epoch,
            lease_ms,
            wall_ms: 0,
            consensus: Default::default(),
        };
        let trip = holder.handle_lease(DiskId(voter), &lease, ms(sent + 5));
        assert_eq!(trip, Some(Duration::from_millis(5)));
    }

    #[test]
    fn lease_counts_from_request_and_ends_with_the_majority() {
        let mut holder = LeaseHolder::new(LEASE);
        let three = voters(1, &[1, 2, 3], &[]);
        grant(&mut holder, 1, three, 100, EPOCH);
        assert_eq!(holder.lease_until(EPOCH, ms(105)), None, "one of three");
        grant(&mut holder, 2, three, 130, EPOCH);
        assert_eq!(holder.lease_until(EPOCH, ms(135)), Some(ms(500)), "the earlier of two");
        grant(&mut holder, 3, three, 160, EPOCH);
        assert_eq!(holder.lease_until(EPOCH, ms(165)), Some(ms(530)), "the second of three");
        grant(&mut holder, 1, three, 200, EPOCH);
        assert_eq!(holder.lease_until(EPOCH, ms(205)), Some(ms(560)));
        assert_eq!(holder.lease_until(EPOCH, ms(559)), Some(ms(560)));
        assert_eq!(holder.lease_until(EPOCH, ms(560)), None);
    }

    /// The pending set may be committed already, and fence the node.
    #[test]
    fn grant_with_a_pending_set_counts_only_with_a_majority_of_that_set() {
        let mut holder = LeaseHolder::new(LEASE);
        let three = voters(1, &[1, 2, 3], &[]);
        grant(&mut holder, 1, three, 100, EPOCH);
        grant(&mut holder, 2, three, 130, EPOCH);
        for (pending, until) in [(&[1, 2, 4], Some(ms(500))), (&[2, 4, 5], None)] {
            holder.voters.get_mut(&DiskId(2)).unwrap().grants[0].pending = voters(0, pending, &[]).present;
            assert_eq!(holder.lease_until(EPOCH, ms(135)), until, "{pending:?}");
        }
    }

    /// The voters went from {1, 2, 3} to {1, 2, 4}, and on to {2, 4, 5}, of which 4 and 5 may have fenced the
    /// node.
    #[test]
    fn grant_with_another_pending_set_confirms_no_pending_set() {
        let mut holder = LeaseHolder::new(LEASE);
        for (voter, pending) in [(1, &[1, 2, 4][..]), (2, &[2, 4, 5]), (3, &[])] {
            grant(&mut holder, voter, voters(1, &[1, 2, 3], &[]), 100, EPOCH);
            holder.voters.get_mut(&DiskId(voter)).unwrap().grants[0].pending =
                voters(0, pending, &[]).present;
        }
        assert_eq!(holder.lease_until(EPOCH, ms(105)), None);
    }

    /// Voters 1, 2 and 3 have fenced the node, which does not know yet that it was removed and has joined
    /// again.
    #[test]
    fn grant_of_a_later_epoch_does_not_choose_the_set() {
        let mut holder = LeaseHolder::new(LEASE);
        grant(&mut holder, 3, voters(9, &[3, 4, 5], &[]), 100, Epoch(EPOCH.0 + 1));
        for voter in [4, 5] {
            grant(&mut holder, voter, voters(1, &[1, 2, 3, 4, 5], &[]), 100, EPOCH);
        }
        assert_eq!(holder.lease_until(EPOCH, ms(105)), None);
    }

    #[test]
    fn shorter_lease_counts_if_settings_differ() {
        for (lease_ms, expected) in [(150, 250), (400, 500), (2000, 500)] {
            let mut holder = LeaseHolder::new(LEASE);
            holder.record_request(DiskId(1), 1, ms(100));
            let incarnation = Incarnation(1);
            let voters = voters(1, &[1], &[]);
            let lease = Lease {
                pending: VoterSet::default(),
                number: 1,
                granted: true,
                incarnation,
                voters,
                epoch: EPOCH,
                lease_ms,
                wall_ms: 0,
                consensus: Default::default(),
            };
            holder.handle_lease(DiskId(1), &lease, ms(105));
            assert_eq!(holder.lease_until(EPOCH, ms(110)), Some(ms(expected)), "granted for {lease_ms} ms");
        }
    }

    #[test]
    fn even_number_of_voters_needs_more_than_half() {
        let mut holder = LeaseHolder::new(LEASE);
        for (voter, expected) in [(1, None), (2, None), (3, Some(ms(410))), (4, Some(ms(420)))] {
            grant(&mut holder, voter, voters(1, &[1, 2, 3, 4], &[]), voter * 10, EPOCH);
            assert_eq!(holder.lease_until(EPOCH, ms(50)), expected, "{voter} of 4");
        }
    }

    #[test]
    fn both_majorities_are_needed_while_voters_change() {
        let mut holder = LeaseHolder::new(LEASE);
        let old = voters(1, &[1, 2, 3], &[]);
        grant(&mut holder, 1, old, 100, EPOCH);
        grant(&mut holder, 2, old, 120, EPOCH);
        assert_eq!(holder.lease_until(EPOCH, ms(130)), Some(ms(500)));
        // One grant that names the new set is enough to need both majorities.
        let joint = voters(2, &[3, 4, 5], &[1, 2, 3]);
        grant(&mut holder, 3, joint, 140, EPOCH);
        assert_eq!(holder.lease_until(EPOCH, ms(145)), None, "one of the new three");
        grant(&mut holder, 4, joint, 160, EPOCH);
        assert_eq!(
            holder.lease_until(EPOCH, ms(165)),
            Some(ms(520)),
            "the second of the old, the second of the new"
        );
        grant(&mut holder, 5, voters(3, &[3, 4, 5], &[]), 180, EPOCH);
        assert_eq!(holder.lease_until(EPOCH, ms(185)), Some(ms(560)), "the second of the new");
        assert_eq!(holder.voters().index, 3);
    }

    #[test]
    fn grant_counts_once_the_holder_has_the_voters_epoch() {
        let mut holder = LeaseHolder::new(LEASE);
        let one = voters(1, &[1], &[]);
        grant(&mut holder, 1, one, 100, Epoch(7));
        grant(&mut holder, 1, one, 200, Epoch(8));
        assert_eq!(holder.lease_until(Epoch(6), ms(210)), None);
        assert_eq!(holder.lease_until(Epoch(7), ms(210)), Some(ms(500)));
        assert_eq!(holder.lease_until(Epoch(8), ms(210)), Some(ms(600)));
    }

    #[test]
    fn answers_to_unknown_requests_are_ignored() {
        let mut holder = LeaseHolder::new(LEASE);
        let one = voters(1, &[1], &[]);
        let answer = |holder: &mut LeaseHolder, number, granted| {
            let incarnation = Incarnation(1);
            let lease_ms = 400;
            let lease = Lease {
                pending: VoterSet::default(),
                number,
                granted,
                incarnation,
                voters: one,
                epoch: EPOCH,
                lease_ms,
                wall_ms: 0,
                consensus: Default::default(),
            };
            holder.handle_lease(DiskId(1), &lease, ms(100)).is_some()
        };
        assert!(!answer(&mut holder, 1, true), "never requested");
        holder.record_request(DiskId(1), 1, ms(10));
        holder.forget_requests(DiskId(1));
        assert!(!answer(&mut holder, 1, true), "the connection was closed");
        for number in 2..=12 {
            holder.record_request(DiskId(1), number, ms(number * 10));
        }
        assert!(!answer(&mut holder, 4, true), "too long ago");
        assert!(answer(&mut holder, 6, false));
        assert_eq!(holder.lease_until(EPOCH, ms(100)), None, "refused");
        assert!(!answer(&mut holder, 5, true), "a later request was answered already");
        assert!(answer(&mut holder, 8, true));
        holder.forget_requests(DiskId(1));
        assert_eq!(holder.lease_until(EPOCH, ms(100)), Some(ms(480)), "grants stay in force");
    }
}
