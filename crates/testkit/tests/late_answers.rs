//! Subscriptions whose cursors are ahead of what their home shard has answered.

use crate::support::{Node, subscribe};
use multibeam_broker::commands::command::ShardCommand;
use multibeam_broker::log::TopicLogState;
use multibeam_broker::stats::Stat;
use multibeam_model::log_name::TopicLogName;
use multibeam_node::config::LoopLimits;
use multibeam_node::shard::kernel::Mailbox;
use multibeam_testkit::sockets::Caps;
use multibeam_testkit::{example_class_set, raw_client, shard_config};
use multibeam_wire::{Generation, Hello, Offset, Payload, Position, Start, SystemStart};

/// Answers one request to follow a topic log, if there is one. Returns its name.
fn answer(node: &mut Node, home: usize, newest: u64) -> Option<TopicLogName> {
    let mut home = node.mailbox_of(home);
    let followed = loop {
        let (from, command) = home.receive()?;
        home.drained();
        let ShardCommand::Follow { topic_log, name, .. } = command else { continue };
        let state = TopicLogState {
            generation: Generation(1),
            head: Offset(newest),
            newest: Some(Position::new(1, newest)),
            ..TopicLogState::default()
        };
        home.send_to_shard(from, ShardCommand::Followed { topic_log, result: Ok(state) });
        break name;
    };
    home.flush();
    home.arm();
    node.run();
    Some(followed)
}

/// The message after the answer came to the client through another shard.
#[test]
fn answer_to_an_earlier_request_refuses_no_cursor() {
    let mut node = Node::with_idle_shards(1, shard_config(), LoopLimits::default(), Caps::default());
    let mut topics = (0..).map(|number| format!("a.{number}"));
    let topic =
        topics.find(|topic| example_class_set(Vec::new()).partition_of(topic).home(2).0 == 1).unwrap();
    let (mut first, mut second) = (node.client(), node.client());
    while answer(&mut node, 1, 0).is_some() {}
    first.receive(&mut node);
    second.receive(&mut node);
    first.send(&mut node, &subscribe(1, &topic, Start::New));
    second.send(&mut node, &subscribe(1, &topic, Start::After(Position::new(1, 5))));
    assert!(answer(&mut node, 1, 4).is_some());
    assert!(first.receive(&mut node)[0].starts_with("Subscribed"));
    assert_eq!(second.receive(&mut node), [""; 0]);
    assert!(answer(&mut node, 1, 5).is_some());
    assert!(second.receive(&mut node)[0].starts_with("Subscribed"));
    assert!(answer(&mut node, 1, 5).is_none());
}

/// As after the loss of the last messages: the client still learns of new notices.
#[test]
fn system_subscription_ahead_of_everything_starts_with_new_messages() {
    let home = |shards| example_class_set(Vec::new()).partition_of("sys.a").home(shards).0;
    let shards = (2..).find(|shards| home(*shards) > 0).unwrap();
    let (config, limits) = (shard_config(), LoopLimits::default());
    let mut node = Node::with_idle_shards(shards - 1, config, limits, Caps::default());
    let mut client = node.connect();
    let system = SystemStart::After(Position::new(1, 9));
    client.send(&mut node, &Payload::Hello(Hello { system, ..raw_client::hello(9) }));
    assert!(client.receive(&mut node)[0].starts_with("Welcome"));
    while answer(&mut node, home(shards).into(), 4).is_some() {}
    assert_eq!(node.stat(Stat::Subscriptions), 1);
}

/// K1: a full node may have evicted the message from a copy, although the topic still has it.
#[test]
fn subscriber_asks_for_a_page_if_the_copy_of_a_conflating_topic_lacks_its_message() {
    let mut node = Node::with_idle_shards(1, shard_config(), LoopLimits::default(), Caps::default());
    let mut topics = (0..).map(|number| format!("device.{number}.telem"));
    let topic =
        topics.find(|topic| example_class_set(Vec::new()).partition_of(topic).home(2).0 == 1).unwrap();
    let mut client = node.client();
    while answer(&mut node, 1, 0).is_some() {}
    client.send(&mut node, &subscribe(1, &topic, Start::After(Position::new(1, 0))));
    let mut home = node.mailbox_of(1);
    let Some((from, ShardCommand::Follow { topic_log, .. })) = home.receive() else { panic!("no request") };
    let state = TopicLogState {
        generation: Generation(1),
        start: Offset(1),
        head: Offset(1),
        ..TopicLogState::default()
    };
    home.send_to_shard(from, ShardCommand::Followed { topic_log, result: Ok(state) });
    home.flush();
    node.run();
    assert!(!client.receive(&mut node).iter().any(|frame| frame.starts_with("Gap")));
    assert!(matches!(home.receive(), Some((_, ShardCommand::ReadPage(..)))));
}
