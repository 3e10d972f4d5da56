//! Leaders and new generations of partitions.

use super::*;
use crate::metadata::{Recovery, RenewReason};
use multibeam_model::Replica;
use multibeam_model::class::{ClassId, PartitionId};
use multibeam_model::store::LogExtent;
use multibeam_wire::Offset;

const P: PartitionId = PartitionId { class: ClassId(0), index: 0 };

fn replica(node: u64) -> Replica {
    Replica { node: NodeId(node), incarnation: Incarnation(1) }
}

/// Controller of a cluster in which only node 2 has a replica, and was removed.
fn controller(config: ClusterConfig) -> Agent {
    let mut agent = agent_with(config);
    let create = Op::Create { partition: P, leader: NodeId(2), in_sync: vec![replica(2)] };
    agent.handle_metadata(
        metadata(&[&[join(1, 1, 101), join(2, 1, 102), join(3, 1, 103), create], &[remove(2)]]),
        ms(0),
    );
    link(&mut agent, 3, ms(0));
    agent.handle_raft_state(as_controller(set(&[1, 3]), set(&[])), ms(0));
    agent
}

/// Ticks every 100 ms until the controller proposes something, at most until `until`.
fn proposal(agent: &mut Agent, from: u64, until: u64) -> Option<(u64, Vec<Op>)> {
    (from..=until).step_by(100).find_map(|at| {
        agent.mark_heard(DiskId(103), ms(at));
        agent.tick(ms(at));
        operations(agent).into_iter().find_map(|action| match action {
            Action::Propose(batch) => Some((at, batch.ops)),
            Action::AddLearner(_)
            | Action::RequestLogs
            | Action::RemoveLearners(_)
            | Action::ChangeVoters(_)
            | Action::RequestFences { .. } => None,
        })
    })
}

#[test]
fn partition_starts_a_new_generation_after_its_replicas_were_away_for_long() {
    let mut agent = controller(ClusterConfig::default());
    let (at, ops) = proposal(&mut agent, 100, 70_000).expect("a new generation");
    assert_eq!(at, 60_000);
    assert!(matches!(&ops[..], [Op::Renew { reason: RenewReason::Away, .. }]), "{ops:?}");
}

#[test]
fn partition_stays_offline_if_the_configuration_says_so() {
    let mut agent = controller(ClusterConfig { abandon_after: None, ..ClusterConfig::default() });
    assert_eq!(proposal(&mut agent, 100, 200_000), None);
}

#[test]
fn operator_gives_up_partitions_that_are_offline() {
    let mut agent = controller(ClusterConfig { abandon_after: None, ..ClusterConfig::default() });
    assert_eq!(proposal(&mut agent, 100, 1_000), None);
    assert_eq!(agent.abandon_offline(ms(1_050)), 1);
    let (_, ops) = proposal(&mut agent, 1_100, 1_200).expect("a new generation");
    assert!(matches!(&ops[..], [Op::Renew { reason: RenewReason::Away, .. }]), "{ops:?}");
}

/// Node 2 may have restarted while there was no quorum, and would then have no messages.
#[test]
fn recovery_continues_with_the_log_of_a_survivor_that_is_heard() {
    let create = Op::Create { partition: P, leader: NodeId(2), in_sync: vec![replica(2), replica(3)] };
    let mut recovered = metadata(&[&[join(1, 1, 101), join(2, 1, 102), join(3, 1, 103), create]]);
    Arc::make_mut(&mut recovered).recover(&Recovery {
        cluster: identity(1).cluster,
        survivors: [101, 102, 103].map(DiskId).into(),
        discards_messages: false,
        time_ms: 0,
    });
    let mut agent = agent();
    agent.handle_metadata(recovered, ms(0));
    agent.handle_raft_state(as_controller(set(&[1]), set(&[])), ms(0));
    assert_eq!(proposal(&mut agent, 100, 200), None);
    link(&mut agent, 3, ms(250));
    assert_eq!(proposal(&mut agent, 300, 400), None, "it has asked how far the logs go");
    let (partition, record) = agent.metadata().records().first_key_value().unwrap();
    let log = LogExtent { generation: record.generation, commit: Offset(7), ..LogExtent::default() };
    let logs = agent.metadata().members().keys().map(|node| (*node, [(*partition, log)].into())).collect();
    agent.handle_logs(logs, ms(450));
    let (_, ops) = proposal(&mut agent, 500, 700).expect("a new generation");
    let [Op::Renew { leader, kept, .. }] = ops[..] else { panic!("{ops:?}") };
    assert_eq!((leader, kept.map(|kept| kept.committed)), (NodeId(3), Some(log.committed())));
}

/// Another controller may have seen the replica among the members.
#[test]
fn offline_timer_restarts_for_a_new_controller() {
    let mut agent = controller(ClusterConfig::default());
    assert_eq!(proposal(&mut agent, 100, 50_000), None);
    let again = RaftState { term: 2, ..as_controller(set(&[1, 3]), set(&[])) };
    agent.handle_raft_state(again, ms(50_000));
    assert_eq!(proposal(&mut agent, 50_100, 120_000).map(|(at, _)| at), Some(110_000));
}

#[test]
fn offline_timer_restarts_after_a_replica_was_back() {
    let mut agent = controller(ClusterConfig::default());
    assert_eq!(proposal(&mut agent, 100, 50_000), None);
    let create = Op::Create { partition: P, leader: NodeId(2), in_sync: vec![replica(2)] };
    let batches: [&[Op]; 3] =
        [&[join(1, 1, 101), join(2, 1, 102), join(3, 1, 103), create], &[remove(2)], &[join(2, 1, 102)]];
    agent.handle_metadata(metadata(&batches), ms(50_100));
    let elected = proposal(&mut agent, 50_100, 50_100).expect("the replica leads again").1;
    assert!(matches!(elected[..], [Op::Elect { leader: NodeId(2), .. }]), "{elected:?}");
    agent.handle_action_done(None, ms(50_100));
    let removed = [batches[0], batches[1], batches[2], batches[1]];
    agent.handle_metadata(metadata(&removed), ms(50_200));
    assert_eq!(proposal(&mut agent, 50_200, 120_000).map(|(at, _)| at), Some(110_200));
}

#[test]
fn partition_on_disk_waits_for_its_replicas_however_long_they_are_away() {
    let class = multibeam_model::class::Class {
        storage: multibeam_model::class::Storage::Disk,
        partitions: 1,
        ..multibeam_model::class::built_in().pop().unwrap()
    };
    let create = Op::Create { partition: P, leader: NodeId(2), in_sync: vec![replica(2)] };
    let first = [
        join(1, 1, 101),
        join(2, 1, 102),
        join(3, 1, 103),
        Op::SetClasses { classes: vec![class], discard: Vec::new() },
        create,
    ];
    let mut agent = agent();
    agent.handle_metadata(metadata(&[&first, &[remove(2)]]), ms(0));
    link(&mut agent, 3, ms(0));
    agent.handle_raft_state(as_controller(set(&[1, 3]), set(&[])), ms(0));
    assert_eq!(proposal(&mut agent, 100, 200_000), None);
}
