//! Divides the lanes of a group among its members. Each shard computes this independently, so the result must
//! depend only on the sets of lanes and members.

use multibeam_model::class::LaneId;
use multibeam_random::mix;
use std::collections::BTreeMap;

/// Rendezvous hashing with equal loads: the members' lane counts differ by at most one, and most lanes stay
/// with their member when another one joins or leaves.
pub(super) fn assign(lanes: &[LaneId], mut members: Vec<u64>) -> BTreeMap<LaneId, u64> {
    members.sort_unstable();
    members.dedup();
    // Each member that remains gets a lane. The others stand by.
    members.truncate(lanes.len());
    if members.is_empty() {
        return BTreeMap::new();
    }
    let share = lanes.len() / members.len();
    // This many members may still get one lane more than the share.
    let mut extra = lanes.len() % members.len();
    let mut loads = vec![0; members.len()];
    let mut assigned = BTreeMap::new();
    for lane in lanes {
        let has_capacity = |index: &usize| loads[*index] < share + usize::from(extra > 0);
        // The weight depends only on the pair, so a lane prefers the same member whichever others exist.
        let weight = |index: &usize| mix(members[*index] ^ mix(lane.number().into()));
        let Some(index) = (0..members.len()).filter(has_capacity).max_by_key(weight) else { break };
        loads[index] += 1;
        extra -= usize::from(loads[index] > share);
        assigned.insert(*lane, members[index]);
    }
    assigned
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn lanes(count: u32) -> Vec<LaneId> {
        (0..count)
            .map(|number| LaneId {
                partition: multibeam_model::class::PartitionId::from_number(number),
                ..LaneId::default()
            })
            .collect()
    }

    proptest! {
        #[test]
        fn all_lanes_are_divided_evenly(
            count in 1u32..70,
            members in prop::collection::btree_set(any::<u64>(), 1..80),
        ) {
            let assigned = assign(&lanes(count), members.iter().copied().collect());
            prop_assert_eq!(assigned.len(), count as usize);
            prop_assert_eq!(&assigned, &assign(&lanes(count), members.iter().rev().copied().collect()));
            let load_of = |member| assigned.values().filter(|assignee| *assignee == member).count();
            let loads = members.iter().map(load_of);
            prop_assert!(loads.clone().max() <= loads.min().map(|least| least + 1));
        }
    }

    #[test]
    fn most_lanes_stay_when_a_member_joins() {
        let moved = |first: u64| {
            let of = |count| assign(&lanes(64), (first..first + count).map(mix).collect());
            of(4).iter().zip(of(5).values()).filter(|((_, before), after)| before != after).count()
        };
        // The new member needs 13 of them.
        assert!((0..100).map(|run| moved(5 * run)).sum::<usize>() < 100 * 20);
    }
}
