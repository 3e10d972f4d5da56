//! A shard learns up to which position all its copies of a partition are complete.

use super::*;
use multibeam_model::class::{ClassId, PlanId};
use multibeam_model::routes::{SplitInfo, SplitStage};

/// The messages, watermarks and progress among these commands, with their offsets.
fn describe<'a>(commands: impl Iterator<Item = &'a ShardCommand>) -> Vec<String> {
    let describe = |command: &ShardCommand| {
        if let ShardCommand::Append { position, is_watermark, .. } = command {
            Some(format!("message {}{}", position.offset.0, if *is_watermark { " as watermark" } else { "" }))
        } else if let ShardCommand::Watermark { to, .. } = command {
            Some(format!("watermark {}", to.offset.0))
        } else if let ShardCommand::Progress { topic_log, to } = command {
            Some(format!("progress {} of copy {}", to.offset.0, topic_log.slot))
        } else {
            None
        }
    };
    commands.filter_map(describe).collect()
}

/// Node 1 has the replica, and the reader of `node` follows two topics.
fn following(node: u64) -> (Nodes, Vec<String>) {
    let mut nodes = Nodes::new(2);
    let topics: Vec<String> = partition().1.take(2).collect();
    nodes.set_replicas(1, 1, &[1]);
    (0..).zip(&topics).for_each(|(slot, topic)| nodes.follow(node, slot, topic));
    (nodes, topics)
}

#[test]
fn message_that_overtakes_another_in_a_full_ring_is_no_watermark() {
    let (mut nodes, topics) = following(1);
    (1..).zip([0, 0, 1]).for_each(|(number, index)| nodes.store(1, entry(&topics[index], number)));
    let now = nodes.now;
    turn(nodes.shard(1), Vec::new(), 0, now);
    nodes.run();
    let expected = ["message 1", "message 3", "message 2 as watermark", "watermark 3"];
    assert_eq!(describe(nodes.read[&1].iter()), expected);
}

#[test]
fn proxy_passes_on_watermarks_and_requests_for_progress() {
    let (mut nodes, topics) = following(2);
    (1..=2).for_each(|number| nodes.store(1, entry(&topics[0], number)));
    nodes.run();
    nodes.command(2, READER, ShardCommand::RequestProgress(name(&topics[1], nodes.partition)));
    nodes.run();
    let expected = ["message 1", "message 2 as watermark", "watermark 2", "progress 2 of copy 1"];
    assert_eq!(describe(nodes.read[&2].iter()), expected);
}

#[test]
fn watermark_of_a_parent_reaches_shards_without_messages_once_its_seal_is_near() {
    let (mut nodes, _) = following(2);
    let plan = PlanId(ClassId(100));
    let split = Some(SplitInfo { plan, stage: SplitStage::Near, is_switch_near: false });
    let info = PartitionInfo { split, partition_epoch: 2, ..partition_info(1, 1, &[1], &[1]) };
    for node in [1, 2] {
        nodes.command(
            node,
            RUNTIME,
            ShardCommand::Routes(routes(node, 2, [(nodes.partition, info.clone())])),
        );
    }
    let unfollowed = partition().1.nth(2).unwrap();
    nodes.store(1, entry(&unfollowed, 1));
    nodes.run();
    for node in [1, 2] {
        assert_eq!(describe(nodes.read[&node].iter()).pop().as_deref(), Some("watermark 2"), "node {node}");
    }
}
