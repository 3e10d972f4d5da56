//! Many sessions wait for capacity in one ring: they continue in order, without useless wake-ups.

use crate::support::{Node, Peer, publish};
use multibeam_broker::commands::command::{ShardCommand, Stored};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::class::PartitionId;
use multibeam_node::config::LoopLimits;
use multibeam_node::shard::kernel::Mailbox;
use multibeam_testkit::sockets::Caps;
use multibeam_testkit::{example_class_set, example_classes, shard_config};
use multibeam_wire::Position;
use std::sync::Arc;

const CROWD: u64 = 60;

#[test]
fn room_for_one_command_wakes_one_session() {
    // Without system topics, there are no other requests to the other shard.
    let mut classes = example_classes();
    classes.iter_mut().for_each(|class| class.on_connect = false);
    let classes = Arc::new(example_class_set(classes));
    let home_of = |topic: &str| classes.partition_of(topic).home(2).0;
    let elsewhere = ["a", "b", "c", "d"].into_iter().find(|topic| home_of(topic) == 1).unwrap();
    let config = ShardConfig { ring_replies: 8, classes, ..shard_config() };
    let mut node = Node::with_idle_shards(1, config, LoopLimits::default(), Caps::default());
    let mut crowd: Vec<Peer> = (0..CROWD).map(|_| node.client()).collect();
    for peer in &mut crowd {
        peer.send(&mut node, &publish(1, elsewhere, b"x"));
    }
    let stalled = node.stat(Stat::RingFull);
    assert_eq!(stalled, CROWD - 8, "all but those with a reply slot");

    // The home shard answers one publish after the other.
    let mut home = node.mailbox_of(1);
    let mut answered = Vec::new();
    while let Some((from, command)) = home.receive() {
        let ShardCommand::Publish(mut request) = command else { panic!("{command:?}") };
        home.drained();
        answered.push(request.connection.slot);
        let (partition, position) = (PartitionId::default(), Position::new(1, 1));
        request.results.push(Ok(Stored { partition, position, replicas: 1 }));
        home.send_to_shard(from, ShardCommand::Published(request));
        home.flush();
        home.arm();
        node.run();
    }
    assert_eq!(answered, (0..CROWD as u32).collect::<Vec<_>>(), "in order of arrival");
    for peer in &mut crowd {
        assert_eq!(peer.receive(&mut node), ["Ack"]);
    }
    assert_eq!(node.stat(Stat::RingFull), stalled, "a session was woken without free capacity");
}
