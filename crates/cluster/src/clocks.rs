//! Wall clocks of the voters, and their median, on which the cluster agrees as the time.
//!
//! Each answer to a heartbeat carries the wall clock of its sender. Everything in the metadata that depends
//! on the date uses that median: epochs (R13), revocations and the age of ticket keys. So a minority of wrong
//! clocks, which may include that of the controller, leaves no trace there.

use crate::placement::MEMBERS_MAX;
use multibeam_model::Time;
use multibeam_wire::link::{DiskId, Lease, Voters};
use std::collections::BTreeMap;

/// Clocks that differ by more than this disagree. It is far more than NTP and the delay of an answer explain.
pub const CLOCK_DIFFERENCE_MAX_MS: u64 = 5_000;

/// A clock that shows this much less than the epoch of the metadata is certainly wrong, since the epoch was
/// the agreed time once.
const BEHIND_EPOCH_MAX_MS: u64 = 3_600_000;

/// The two clocks in the middle, in milliseconds since 1970. They are the same one if an odd number is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Median {
    lower_ms: u64,
    upper_ms: u64,
}

/// See the module's documentation.
#[derive(Clone, Debug)]
pub struct Clocks {
    own: DiskId,
    /// The wall clock of each node minus the monotonic clock of this one. The entry of a node that is down is
    /// kept.
    offsets_ms: BTreeMap<DiskId, i64>,
    voters: Voters,
}

impl Clocks {
    pub(crate) fn new(own: DiskId) -> Self {
        Self { own, offsets_ms: BTreeMap::new(), voters: Voters::default() }
    }

    /// The wall clock of a node, which may be this one, shows `wall_ms`.
    pub(crate) fn set(&mut self, disk: DiskId, wall_ms: u64, now: Time) {
        // Each wiped disk adds an entry, so the table needs a limit. Only the clocks of voters enter the
        // median.
        if self.offsets_ms.len() > 2 * MEMBERS_MAX {
            self.offsets_ms.retain(|disk, _| *disk == self.own || self.voters.contains(*disk));
        }
        let wall_ms = i64::try_from(wall_ms).unwrap_or(i64::MAX);
        self.offsets_ms.insert(disk, wall_ms - (now.0 / 1000).cast_signed());
    }

    pub(crate) fn handle_lease(&mut self, from: DiskId, lease: &Lease, now: Time) {
        self.handle_voters(lease.voters);
        self.set(from, lease.wall_ms, now);
    }

    pub(crate) const fn handle_voters(&mut self, voters: Voters) {
        if voters.index >= self.voters.index {
            self.voters = voters;
        }
    }

    /// The newest voters that this node has heard of. Unlike those of a lease, they stay known without a
    /// majority.
    #[must_use]
    pub const fn voters(&self) -> &Voters {
        &self.voters
    }

    /// What the wall clock of a node shows now.
    #[must_use]
    pub fn wall_ms(&self, disk: DiskId, now: Time) -> Option<u64> {
        self.offsets_ms.get(&disk).map(|offset_ms| (now.0 / 1000).saturating_add_signed(*offset_ms))
    }

    /// `None` until the clocks of a majority of the voters are known.
    fn median(&self, now: Time) -> Option<Median> {
        let voters = self.voters.present.disks();
        let mut times_ms: Vec<u64> = voters.iter().filter_map(|disk| self.wall_ms(*disk, now)).collect();
        times_ms.sort_unstable();
        (times_ms.len() * 2 > voters.len()).then(|| Median {
            lower_ms: times_ms[(times_ms.len() - 1) / 2],
            upper_ms: times_ms[times_ms.len() / 2],
        })
    }

    /// The agreed time. If two clocks are in the middle, the earlier one counts unless `epoch` shows that it
    /// is wrong: an epoch in the future would stay there.
    #[must_use]
    pub fn agreed_ms(&self, epoch: u64, now: Time) -> Option<u64> {
        let Median { lower_ms, upper_ms } = self.median(now)?;
        Some(if lower_ms.saturating_add(BEHIND_EPOCH_MAX_MS) < epoch { upper_ms } else { lower_ms })
    }

    /// The time up to which tokens are revoked. `None` if the clocks in the middle disagree: an earlier time
    /// would miss tokens, and a later one would lock their subject out until then.
    #[must_use]
    pub fn revocation_ms(&self, now: Time) -> Option<u64> {
        let Median { lower_ms, upper_ms } = self.median(now)?;
        // This node has judged the tokens of its clients by its own clock, which may be a little ahead.
        let own_ms = self.wall_ms(self.own, now).filter(|own_ms| agree(*own_ms, upper_ms));
        agree(lower_ms, upper_ms).then(|| upper_ms.max(own_ms.unwrap_or(0)))
    }

    /// How far the clock of a node is ahead of the median; negative if it is behind. With two clocks in the
    /// middle the more distant one counts, so that two nodes that disagree are both reported.
    #[must_use]
    pub fn error_ms(&self, disk: DiskId, now: Time) -> Option<i64> {
        let Median { lower_ms, upper_ms } = self.median(now)?;
        let wall_ms = self.wall_ms(disk, now)?;
        let errors = [lower_ms, upper_ms].map(|middle_ms| wall_ms.wrapping_sub(middle_ms).cast_signed());
        errors.into_iter().max_by_key(|error_ms| error_ms.unsigned_abs())
    }
}

const fn agree(one_ms: u64, other_ms: u64) -> bool {
    one_ms.abs_diff(other_ms) <= CLOCK_DIFFERENCE_MAX_MS
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_wire::link::VoterSet;

    const TRUE_MS: u64 = 1_790_000_000_000;
    const YEAR_MS: u64 = 365 * 86_400_000;
    const NOW: Time = Time(7_000_000);

    /// Voter 0 of three, which knows the clocks of the first ones.
    fn clocks(times_ms: &[u64]) -> Clocks {
        let mut clocks = Clocks::new(DiskId(0));
        let present = VoterSet::new((0..3).map(DiskId)).unwrap();
        clocks.handle_voters(Voters { index: 1, present, ..Voters::default() });
        (0..).zip(times_ms).for_each(|(disk, wall_ms)| clocks.set(DiskId(disk), *wall_ms, NOW));
        clocks
    }

    #[test]
    fn one_wrong_clock_of_three_is_outvoted_and_reported() {
        for (at, wrong_ms) in (0..3).flat_map(|at| [(at, 0), (at, TRUE_MS + YEAR_MS), (at, u64::MAX)]) {
            let mut times_ms = [TRUE_MS; 3];
            times_ms[at] = wrong_ms;
            let clocks = clocks(&times_ms);
            assert_eq!(clocks.agreed_ms(0, NOW), Some(TRUE_MS));
            assert_eq!(clocks.revocation_ms(NOW), Some(TRUE_MS));
            let is_reported = |disk: &usize| clocks.error_ms(DiskId(*disk as u64), NOW) != Some(0);
            assert_eq!((0..3).filter(is_reported).collect::<Vec<_>>(), [at]);
        }
    }

    #[test]
    fn there_is_no_agreed_time_without_the_clocks_of_a_majority() {
        assert_eq!(clocks(&[TRUE_MS]).agreed_ms(0, NOW), None);
        assert_eq!(clocks(&[TRUE_MS; 2]).agreed_ms(0, Time(NOW.0 + 5_000)), Some(TRUE_MS + 5));
    }

    #[test]
    fn of_two_clocks_that_disagree_the_plausible_one_counts_and_nothing_is_revoked() {
        for wrong_ms in [TRUE_MS - YEAR_MS, TRUE_MS + YEAR_MS] {
            let clocks = clocks(&[wrong_ms, TRUE_MS]);
            assert_eq!(clocks.agreed_ms(TRUE_MS - 1_000, NOW), Some(TRUE_MS));
            assert_eq!(clocks.revocation_ms(NOW), None);
        }
    }

    #[test]
    fn revocation_covers_tokens_by_a_clock_that_is_slightly_ahead() {
        assert_eq!(clocks(&[TRUE_MS + 900, TRUE_MS, TRUE_MS]).revocation_ms(NOW), Some(TRUE_MS + 900));
    }
}
