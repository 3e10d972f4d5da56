//! The readiness probe of a node whose messages are not acknowledged, because its peer does not answer.

use super::*;
use multibeam_broker::commands::query::{Probed, Query, QueryResult};
use multibeam_broker::probe::PROBE_MAX;

/// Routes of node 1 in which each partition needs both of its replicas.
fn probe_routes(epoch: u64, in_sync: [u64; 2], absent: &[u64]) -> Arc<Routes> {
    let info = PartitionInfo {
        min_in_sync: 2,
        absent: absent.iter().copied().map(replica).collect(),
        ..partition_info(1, 1, &in_sync, &in_sync)
    };
    routes(1, epoch, classes().partitions().map(|id| (id, info.clone())).collect::<BTreeMap<_, _>>())
}

/// Returns the result of a probe during which the nodes in `leaving` leave the cluster. The first of
/// `in_sync` leads.
fn probe(in_sync: [u64; 2], leaving: &[u64]) -> Option<Probed> {
    let mut shard = shard(config(), routes(1, 0, []));
    let steps = [
        (ShardCommand::Routes(probe_routes(1, in_sync, &[])), NOW),
        (ShardCommand::Query(1, Arc::new(Query::Probe)), NOW),
        (ShardCommand::Routes(probe_routes(2, in_sync, leaving)), NOW + PROBE_MAX),
    ];
    let mut sent = Vec::new();
    for (command, now) in steps {
        sent.extend(turn(&mut shard, vec![(RUNTIME, command)], 1000, now));
    }
    sent.into_iter().find_map(|(_, command)| {
        let Command::Runtime(RuntimeCommand::QueryResult(_, result)) = command else { return None };
        let QueryResult::Probe(probed) = *result else { return None };
        Some(probed)
    })
}

#[test]
fn probe_fails_if_a_partition_with_enough_replicas_does_not_deliver() {
    assert_eq!(probe([1, 2], &[]), Some(Probed::NotThroughOwn));
    assert_eq!(probe([2, 3], &[]), Some(Probed::NotThroughOthers));
}

#[test]
fn probe_skips_a_partition_that_loses_a_required_replica() {
    assert_eq!(probe([2, 3], &[3]), Some(Probed::Unavailable));
    assert_eq!(probe([1, 2], &[2]), Some(Probed::Unavailable));
}
