//! Divides the partitions of a group among its members. Each shard computes this independently, so the result must depend only on
//! the sets of partitions and members.

use crate::class::PartitionId;
use multibeam_random::mix;
use std::collections::BTreeMap;

/// Rendezvous hashing with equal loads: the members' partition counts differ by at most one, and most partitions stay with their
/// member when another one joins or leaves.
pub(super) fn assign(partitions: &[PartitionId], mut members: Vec<u64>) -> BTreeMap<PartitionId, u64> {
    members.sort_unstable();
    members.dedup();
    members.truncate(partitions.len());
    if members.is_empty() {
        return BTreeMap::new();
    }
    let share = partitions.len() / members.len();
    let mut extra = partitions.len() % members.len();
    let mut loads = vec![0; members.len()];
    let mut assigned = BTreeMap::new();
    for partition in partitions {
        let has_capacity = |at: &usize| loads[*at] < share + usize::from(extra > 0);
        let weight = |at: &usize| mix(members[*at] ^ mix(partition.number().into()));
        let Some(at) = (0..members.len()).filter(has_capacity).max_by_key(weight) else { break };
        loads[at] += 1;
        extra -= usize::from(loads[at] > share);
        assigned.insert(*partition, members[at]);
    }
    assigned
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn partitions(count: u32) -> Vec<PartitionId> {
        (0..count).map(PartitionId::from_number).collect()
    }

    proptest! {
        #[test]
        fn all_partitions_are_divided_evenly(count in 1u32..70, members in prop::collection::btree_set(any::<u64>(), 1..80)) {
            let assigned = assign(&partitions(count), members.iter().copied().collect());
            prop_assert_eq!(assigned.len(), count as usize);
            prop_assert_eq!(&assigned, &assign(&partitions(count), members.iter().rev().copied().collect()));
            let loads = members.iter().map(|member| assigned.values().filter(|it| *it == member).count());
            prop_assert!(loads.clone().max() <= loads.min().map(|least| least + 1));
        }
    }

    #[test]
    fn most_partitions_stay_when_a_member_joins() {
        let moved = |first: u64| {
            let of = |count| assign(&partitions(64), (first..first + count).map(mix).collect());
            of(4).iter().zip(of(5).values()).filter(|((_, before), after)| before != after).count()
        };
        // The new member needs 13 of them.
        assert!((0..100).map(|run| moved(5 * run)).sum::<usize>() < 100 * 20);
    }
}
