//! Publishes that wait for a leader, and commits.

use super::*;
use multibeam_broker::commands::command::PublishRequest;
use multibeam_model::entry::Properties;
use multibeam_model::identity::UserId;

fn publish(number: u64) -> (ShardId, ShardCommand) {
    (
        READER,
        ShardCommand::Publish(Box::new(PublishRequest {
            number,
            topic: topic().into(),
            ..PublishRequest::default()
        })),
    )
}

#[test]
fn leader_that_cannot_drop_a_silent_replica_sleeps() {
    let routes = routes(1, 1, [(partition().0, PartitionInfo::of_two([1, 2].map(replica)))]);
    let mut shard = shard(config(), Arc::clone(&routes));
    shard.command(RUNTIME, ShardCommand::Routes(routes), NOW);
    for now in (0..10).map(|seconds| NOW + Duration::from_secs(seconds)) {
        turn(&mut shard, Vec::new(), 0, now);
        assert!(!shard.wake().is_due(now), "the shard never sleeps");
    }
}

/// As after a change of the topic classes, while the message was in the tail.
#[test]
fn committed_message_of_a_topic_in_another_partition_is_a_gap_for_filters() {
    let mut shard = alone(config());
    let partition = partition().0;
    let topic = topic();
    let moved =
        (0..).map(|n| format!("a.{n}")).find(|topic| classes().partition_of(topic) != partition).unwrap();
    let slot = shard.feeds().open(&name("a.>", partition), multibeam_broker::feed::Opener::SMALL);
    for (number, topic) in (1..).zip([&topic, &moved, &topic]) {
        shard.subscriptions().add_committed(partition, Offset(number), None, &Arc::new(entry(topic, number)));
    }
    assert_eq!(shard.logs[slot].first_prev().offset, Offset(2));
    assert_eq!(read_page(&mut shard, "a.>", 3), (vec![1, 3], 2));
}

/// Publishes to other partitions need them.
#[test]
fn publishes_without_a_leader_hold_no_reply_slots() {
    let led_by = |epoch, leader| {
        let info = PartitionInfo::of_two([leader, 3].map(replica));
        let info = PartitionInfo {
            min_in_sync: 1,
            in_sync: vec![replica(leader)],
            leader_epoch: epoch,
            partition_epoch: epoch,
            ..info
        };
        (RUNTIME, ShardCommand::Routes(routes(1, epoch, [(partition().0, info)])))
    };
    let mut shard = shard(config(), routes(1, 0, []));
    // The number of each late result, and 0 for each slot that is freed.
    let mut answers = |commands| {
        let answers = turn(&mut shard, commands, 2, NOW).into_iter().filter(|(to, _)| *to == READER).map(
            |(_, command)| {
                if let Command::Shard(ShardCommand::PublishedLate(request)) = &command {
                    assert!(request.results[0].is_ok(), "{command:?}");
                    return request.number;
                }
                assert_eq!(command, Command::Shard(ShardCommand::PublishWaits));
                0
            },
        );
        answers.collect::<Vec<_>>()
    };
    answers(vec![led_by(1, 2)]);
    (1..=3).for_each(|number| assert_eq!(answers(vec![publish(number)]), [0]));
    assert_eq!(answers(vec![led_by(2, 1)]), [1, 2]);
    assert_eq!(answers(Vec::new()), [3]);
}

/// As when its replicas do not answer.
#[test]
fn publish_that_the_leader_does_not_answer_holds_no_reply_slot_for_long() {
    let mut shard =
        shard(config(), routes(1, 1, [(partition().0, PartitionInfo::of_two([2, 1].map(replica)))]));
    let mut is_freed = |commands, ms| {
        turn(&mut shard, commands, 10, NOW + Duration::from_millis(ms))
            .contains(&(READER, Command::Shard(ShardCommand::PublishWaits)))
    };
    let link = (LINKS, ShardCommand::PeerLink { peer: replica(2), link: Some(1) });
    assert!(!is_freed(vec![link, publish(1)], 0));
    assert!(!is_freed(Vec::new(), 19));
    assert!(is_freed(Vec::new(), 20));
}

#[test]
fn small_user_waits_for_the_tail_while_a_flood_is_refused() {
    let routes = routes(1, 1, [(partition().0, PartitionInfo::of_two([1, 2].map(replica)))]);
    let mut shard = shard(ShardConfig { messages_bytes_max: 16 << 20, ..config() }, Arc::clone(&routes));
    shard.command(RUNTIME, ShardCommand::Routes(routes), NOW);
    let publish_of = |user, number| {
        let properties = Properties { user: UserId::new(user), ..Properties::default() };
        let topic = topic().into();
        let request =
            PublishRequest { number, topic, properties, body: vec![0; 60_000].into(), ..Default::default() };
        (READER, ShardCommand::Publish(Box::new(request)))
    };
    // The replica does not answer, so the tail is full before the small user's publish is the next one.
    let commands = (1..=200).map(|number| publish_of(if number == 30 { 2 } else { 1 }, number)).collect();
    let mut answers = turn(&mut shard, commands, 1000, NOW);
    (0..10).for_each(|_| answers.extend(turn(&mut shard, Vec::new(), 1000, NOW)));
    let refused = answers.into_iter().filter_map(|(_, command)| {
        let Command::Shard(ShardCommand::Published(request) | ShardCommand::PublishedLate(request)) = command
        else {
            return None;
        };
        request.results[0].is_err().then_some(request.number)
    });
    let refused: Vec<_> = refused.collect();
    assert!(refused.contains(&29), "{refused:?} were refused");
    assert!(!refused.contains(&30), "{refused:?} were refused");
}
