//! What a node says of the health of its cluster.

use super::*;
use crate::Health;
use multibeam_wire::link::EntryId;
use std::time::Duration;

#[test]
fn each_missing_voter_lowers_the_number_of_failures_that_are_tolerated() {
    for (failed, tolerated) in [(&[][..], Some(2)), (&[2], Some(1)), (&[2, 3], Some(0)), (&[2, 3, 4], None)] {
        let removals: Vec<Op> = failed.iter().copied().map(remove).collect();
        let health = controller_of(5, &[1, 2, 3, 4, 5], &removals).health(ms(0));
        assert_eq!((health.failures_tolerated, health.missing_voters.len()), (tolerated, failed.len()));
    }
}

#[test]
fn zone_with_a_majority_of_the_voters_is_critical() {
    for (zones, critical) in [(["a", "b", "c"], &[][..]), (["a", "b", "a"], &["a"]), (["", "", ""], &[])] {
        let rejoined = (1..=3).zip(zones).flat_map(|(node, zone)| [remove(node), join_in(node, zone)]);
        let agent = controller_of(3, &[1, 2, 3], &rejoined.collect::<Vec<_>>());
        assert_eq!(agent.health(ms(0)).critical_zones, critical);
    }
}

#[test]
fn voters_that_lag_or_write_too_slowly_are_named() {
    let mut agent = controller_of(3, &[1, 2, 3], &[]);
    let last_entry = EntryId { index: 40, ..EntryId::default() };
    answer(&mut agent, 2, ConsensusReport { last_entry, write_ms: 600, ..ConsensusReport::default() }, ms(0));
    answer(
        &mut agent,
        3,
        ConsensusReport { last_entry, write_ms: 1000, ..ConsensusReport::default() },
        ms(0),
    );
    let Health { lagging_voters, slow_disks, .. } = agent.health(ms(0));
    assert_eq!(lagging_voters, [(DiskId(101), 40)]);
    assert_eq!(slow_disks, [(DiskId(103), Duration::from_secs(1))]);
}
