//! Replicas that start with messages whose commit the store has not recorded (D20).

use super::*;
use multibeam_broker::clients::Credentials;
use multibeam_broker::commands::command::StoreCommand;
use multibeam_model::ConnectionId;
use multibeam_model::ancestors::Ancestors;
use multibeam_model::class::Storage;
use multibeam_model::replica_message::{EntryId, SnapshotChunk};
use multibeam_model::store::{Change, Damage, Restored, RestoredReplica, StoreReply, StoreRequest};
use multibeam_wire::{Start, Subscribe, SubscriptionId, SystemStart};

/// A leader with three messages in its restored tail, and a reader that has asked for their topic. Its first
/// write is not synced yet.
fn restarted_node() -> Nodes {
    let mut nodes = Nodes::new(1);
    let restored = RestoredReplica {
        is_rebuilt: false,
        generation: Generation(1),
        tail_epoch: 1,
        committed: SnapshotChunk::default(),
        tail: (1..=3).map(|number| Arc::new(entry(&topic(), number))).collect(),
        closed_by: None,
    };
    start_on_disk(&mut nodes, [(partition().0, restored)].into(), &[1]);
    nodes.follow(1, 0, &topic());
    nodes
}

/// Starts node 1 with a class on disk. The first node of `in_sync` leads.
fn start_on_disk(nodes: &mut Nodes, restored: Restored, in_sync: &[u64]) {
    start_with_record(nodes, restored, partition_info(2, 1, in_sync, in_sync));
}

fn start_with_record(nodes: &mut Nodes, restored: Restored, record: PartitionInfo) {
    let class = multibeam_model::class::Class {
        storage: Storage::Disk,
        ..classes().class(nodes.partition.class).clone()
    };
    let classes = Arc::new(ClassSet::new(vec![class]).unwrap());
    let config = ShardConfig { classes: Arc::clone(&classes), ..config() };
    *nodes.shard(1) = shard(config, routes(1, 0, [])).with_restored(restored);
    let records = [(nodes.partition, record)];
    let routes = Routes::new(replica(1), 2, Some(classes), records.into());
    nodes.command(1, RUNTIME, ShardCommand::Routes(routes.into()));
    let store_thread = nodes.shard(1).turn.setup.store_thread();
    nodes.shard(1).set_quota(store_thread, 1000);
}

fn reported_head(nodes: &Nodes) -> Option<Offset> {
    nodes.state(1, 0).map(|state| state.head)
}

fn sync_write(nodes: &mut Nodes) {
    let store_thread = nodes.shard(1).turn.setup.store_thread();
    nodes.command(1, store_thread, ShardCommand::FromStore(Box::new(StoreReply::Written)));
    nodes.turn();
}

#[test]
fn subscription_to_new_messages_starts_after_the_restored_tail() {
    let mut nodes = restarted_node();
    let id = ConnectionId { slot: 0, generation: 1 };
    let now = nodes.now;
    let shard = nodes.shard(1);
    shard.opened(id, now);
    let credentials = Credentials {
        client_id: "",
        token: "",
        producer: ProducerId(1),
        is_returning: false,
        wants_receipts: false,
        wants_nodes: false,
        knows_ranges: false,
    };
    assert!(shard.broker().connect(id, &credentials, SystemStart::None, now).is_ok());
    shard.broker().subscribe(
        id,
        &Subscribe { subscription: SubscriptionId(1), topic: &topic(), start: Start::New, presence: true },
        &[],
    );
    sync_write(&mut nodes);
    let (_, subscription) = nodes.shard(1).clients[id.slot].cursors.iter().next().unwrap();
    assert_eq!(subscription.cursor, Position::new(1, 3));
}

#[test]
fn reader_gets_the_head_after_the_restored_tail() {
    let mut nodes = restarted_node();
    sync_write(&mut nodes);
    assert_eq!(reported_head(&nodes), Some(Offset(3)));
}

#[test]
fn reader_does_not_wait_for_ever_if_the_tail_cannot_be_committed() {
    let mut nodes = restarted_node();
    assert_eq!(reported_head(&nodes), None);
    nodes.now = nodes.now + Duration::from_secs(2);
    assert!(nodes.shards[&1].wake().is_due(nodes.now));
    nodes.run();
    assert_eq!(reported_head(&nodes), Some(Offset(0)));
}

/// The leader has committed the message and lost its power. It can't send a copy now, because its block is
/// damaged.
#[test]
fn follower_that_has_not_restarted_repairs_a_block_of_its_leader_from_its_tail() {
    let mut nodes = Nodes::new(1);
    start_on_disk(&mut nodes, Restored::default(), &[2, 1]);
    nodes.command(1, LINKS, ShardCommand::PeerLink { peer: replica(2), link: Some(1) });
    let (partition, generation) = (nodes.partition, Generation(1));
    let message = Arc::new(entry(&topic(), 1));
    let damage = Damage { partition, generation, from: Offset(0), to: Offset(1) };
    let request = PeerMessage::ReadRepair(damage, Some(EntryId::new(Offset(1), &message)));
    let open =
        ReplicaMessage::Open { generation, leader_epoch: 2, commit: Offset(0), entries: vec![message] };

    let mut is_read = false;
    for message in [&PeerMessage::Replica(open), &request, &request, &request] {
        nodes.now = nodes.now + Duration::from_millis(500);
        let now = nodes.now;
        for (store_thread, command) in turn(nodes.shard(1), vec![from_peer(2, partition, message)], 1000, now)
        {
            let Command::Store(StoreCommand::ToStore(request)) = command else { continue };
            match *request {
                StoreRequest::Read(..) => is_read = true,
                StoreRequest::Write(_) => {
                    nodes.command(1, store_thread, ShardCommand::FromStore(Box::new(StoreReply::Written)))
                }
            }
        }
    }
    assert!(is_read);
}

/// The controller has chosen this replica before it got its second message. After a crash, the new generation
/// would use the offset of that message again.
#[test]
fn best_copy_begins_its_generation_only_once_its_messages_are_synced() {
    let mut nodes = Nodes::new(1);
    start_on_disk(&mut nodes, Restored::default(), &[2, 1]);
    nodes.command(1, LINKS, ShardCommand::PeerLink { peer: replica(2), link: Some(1) });
    let (partition, generation) = (nodes.partition, Generation(1));
    let entries = (1..=2).map(|number| Arc::new(entry(&topic(), number))).collect();
    let open = ReplicaMessage::Open { generation, leader_epoch: 2, commit: Offset(0), entries };
    let commit = ReplicaMessage::Entries { commit: Offset(2), entries: Vec::new() };
    let mut commands = Vec::from([open, commit].map(|it| from_peer(2, partition, &PeerMessage::Replica(it))));

    // The partition state comes in the same turn, before the messages are applied.
    let ancestors = Ancestors::default().continued(generation, Position::new(1, 1));
    let renewed = PartitionInfo { keeps_log: true, ancestors, ..partition_info(3, 3, &[1], &[1]) };
    let classes = Arc::clone(&nodes.shard(1).turn.config.classes);
    let routes = Routes::new(replica(1), 3, Some(classes), [(partition, renewed)].into());
    commands.push((LINKS, ShardCommand::PeerLink { peer: replica(2), link: None }));
    commands.push((RUNTIME, ShardCommand::Routes(routes.into())));
    let now = nodes.now;
    turn(nodes.shard(1), commands, 1000, now);
    let state = |nodes: &mut Nodes| {
        let (_, replica) = nodes.shard(1).replicas().find(|(id, _)| *id == partition).unwrap();
        (replica.generation().0, replica.applied().0, replica.leader_epoch())
    };
    assert_eq!(state(&mut nodes), (1, 2, None));
    sync_write(&mut nodes);
    assert_eq!(state(&mut nodes), (3, 2, Some(3)));
}

/// Starts the replica that was chosen as the best copy. It has committed up to `commit`, and its tail from
/// the leader of `tail_epoch` ends at 4. The partition state says that the log is committed up to 3. Returns
/// the offsets of the messages that the store keeps of that tail, and the commit offset in the new
/// generation.
fn restart_best_copy(commit: u64, tail_epoch: u64, kept_tail_epoch: Option<u64>) -> (Vec<u64>, u64) {
    let mut nodes = Nodes::new(1);
    let (partition, generation) = (nodes.partition, Generation(1));
    let restored = RestoredReplica {
        is_rebuilt: false,
        generation,
        tail_epoch,
        committed: SnapshotChunk { to: Offset(commit), ..SnapshotChunk::default() },
        tail: (commit + 1..=4).map(|number| Arc::new(entry(&topic(), number))).collect(),
        closed_by: None,
    };
    let ancestors = Ancestors::default().continued(generation, Position::new(1, 3));
    let renewed =
        PartitionInfo { keeps_log: true, kept_tail_epoch, ancestors, ..partition_info(5, 5, &[1], &[1]) };
    start_with_record(&mut nodes, [(partition, restored)].into(), renewed);

    let mut stored: Vec<u64> = (commit + 1..=4).collect();
    let now = nodes.now;
    for (_, command) in turn(nodes.shard(1), Vec::new(), 1000, now) {
        let Command::Store(StoreCommand::ToStore(request)) = command else { continue };
        let StoreRequest::Write(write) = *request else { continue };
        for (_, change) in write.changes.iter().filter(|(id, _)| *id == partition) {
            if let Change::Open { after, .. } = change {
                stored.retain(|offset| *offset <= after.0);
            } else if let Change::Snapshot(chunk) = change {
                stored.retain(|offset| *offset > chunk.to.0);
            }
        }
    }
    sync_write(&mut nodes);
    let (_, replica) = nodes.shard(1).replicas().find(|(id, _)| *id == partition).unwrap();
    assert_eq!(replica.generation(), Generation(5));
    (stored, replica.applied().0)
}

/// Other replicas may have committed other messages up to 3, so those offsets have to become a gap.
#[test]
fn best_copy_whose_disk_has_gone_back_does_not_commit_the_tail_of_a_deposed_leader() {
    assert_eq!(restart_best_copy(1, 1, Some(2)), (vec![], 3));
    assert_eq!(restart_best_copy(0, 1, Some(2)), (vec![], 3));
    assert_eq!(restart_best_copy(1, 1, None), (vec![], 3), "a snapshot had replaced the tail");
}

#[test]
fn best_copy_keeps_its_tail_after_a_crash() {
    assert_eq!(restart_best_copy(1, 2, Some(2)), (vec![2, 3, 4], 4));
    assert_eq!(restart_best_copy(3, 2, None), (vec![4], 4));
}
