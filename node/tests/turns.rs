//! What one turn of the event loop does, and in which order.

use crate::wires::Node;
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_node::shard::event_loop::Next;
use multibeam_testkit::shard_config;
use multibeam_wire::Features;
use std::cell::Cell;
use std::rc::Rc;

const SOCKET_BYTES: usize = 4096;

#[test]
fn hello_is_answered_in_the_turn_that_accepts_its_connection() {
    let mut node = Node::new(1, &shard_config());
    let mut client = node.new_client(0, Features::COMPACT, SOCKET_BYTES);
    node.turn(0);
    client.receive(&mut node);
    assert!(client.is_welcomed);
}

#[test]
fn other_shards_get_a_broadcast_before_its_home_shard_sends() {
    let config = shard_config();
    let topic = "chat.room";
    let home = usize::from(config.classes.partition_of(topic).home(2).0);
    let mut node = Node::new(2, &config);
    let mut clients = [0, 1].map(|shard| node.client(shard, Features::COMPACT, SOCKET_BYTES));
    clients.iter_mut().for_each(|client| client.subscribe(&mut node, 1, topic));

    let doorbell = node.doorbells[1 - home].clone();
    let take_rung = move || rustix::io::read(&doorbell, &mut [0; 8]).is_ok();
    take_rung();
    let was_rung = Rc::new(Cell::new(false));
    let seen = Rc::clone(&was_rung);
    node.on_send(home, move || seen.set(take_rung()));
    clients[home].publish(&mut node, 1, topic, b"news");
    node.turn(home);
    assert!(was_rung.get());
}

#[test]
fn commands_that_a_full_turn_has_left_are_handled_before_the_shard_sleeps() {
    let config = ShardConfig { turn_work_max: 40, ..shard_config() };
    let topic = "chat.room";
    let home = usize::from(config.classes.partition_of(topic).home(2).0);
    let mut node = Node::new(2, &config);
    let mut publisher = node.client(1 - home, Features::COMPACT, SOCKET_BYTES);
    (1..=10).for_each(|number| publisher.publish(&mut node, number, topic, b"news"));
    for shard in [1 - home, home] {
        while node.turn(shard) == Next::Again {}
    }
    assert_eq!(node.stat(Stat::Stored), 10);
}
