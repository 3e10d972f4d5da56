//! Messages of other nodes that are malformed, or arrive while the topic classes change.

use super::*;
use multibeam_broker::commands::command::Attempt;
use multibeam_broker::commands::peer_message::ForwardedPublish;
use multibeam_model::class::{Class, Pattern, catch_all};

/// Classes that take the topics `b.>` from the partitions of the default ones, which all stay.
fn later_classes() -> ClassSet {
    let mut list = classes().configured().to_vec();
    list.insert(0, Class { pattern: Pattern::new("b.>").unwrap(), ..catch_all() });
    switched(&classes(), list)
}

fn routes_with(
    classes: ClassSet,
    records: impl Into<BTreeMap<PartitionId, PartitionInfo>>,
) -> (ShardId, ShardCommand) {
    let routes = Routes::new(replica(1), 2, Some(Arc::new(classes)), records.into());
    (RUNTIME, ShardCommand::Routes(Arc::new(routes)))
}

/// With the classes of its file, a node could take a partition for another one.
#[test]
fn messages_wait_until_the_classes_of_their_sender_are_known() {
    let mut shard = shard(config(), Arc::new(Routes::new(replica(1), 0, None, BTreeMap::new())));
    shard.command(LINKS, ShardCommand::PeerLink { peer: replica(2), link: Some(1) }, NOW);
    let first = classes();
    let second = later_classes();
    let ask = |classes: &ClassSet| {
        from_peer_with_version(
            2,
            partition().0,
            classes.version(),
            &PeerMessage::Replica(ReplicaMessage::Ask {
                generation: Generation(1),
                leader_epoch: 1,
                ancestors: Default::default(),
            }),
        )
    };
    let mut handled = |commands| {
        turn(&mut shard, commands, 0, NOW)
            .iter()
            .filter(|(_, command)| matches!(command, Command::Links(LinksCommand::HandledFromPeer(_))))
            .count()
    };
    assert_eq!(handled(vec![ask(&first)]), 0);
    assert_eq!(handled(vec![(RUNTIME, ShardCommand::Routes(routes(1, 1, [])))]), 1);
    // The second message has to wait for the first.
    assert_eq!(handled(vec![ask(&second), ask(&first)]), 0);
    assert_eq!(handled(vec![routes_with(second, [])]), 2);
}

/// Its entry is in the tail of the replicas, and may still be committed.
#[test]
fn refused_publish_in_the_tail_has_an_unknown_outcome() {
    let partition = partition().0;
    let topic = topic();
    let routes = routes(1, 1, [(partition, PartitionInfo::of_two([1, 2].map(replica)))]);
    let mut shard = shard(config(), Arc::clone(&routes));
    let mut sent = |commands| {
        let mut sent = Vec::new();
        for (_, command) in turn(&mut shard, commands, 100, NOW) {
            if let Command::Links(LinksCommand::SendToPeer(messages)) = command {
                sent.extend(decode(&messages));
                shard.command(LINKS, ShardCommand::SentToPeer(messages), NOW);
            }
        }
        sent
    };
    sent(vec![
        (RUNTIME, ShardCommand::Routes(routes)),
        (LINKS, ShardCommand::PeerLink { peer: replica(2), link: Some(1) }),
    ]);
    let publish = PeerMessage::Publish(ForwardedPublish {
        number: 7,
        attempt: Attempt::default(),
        is_first: false,
        entry: Arc::new(entry(&topic, 1)),
    });
    let is_entry = |message: &PeerMessage| {
        let PeerMessage::Replica(ReplicaMessage::Entries { entries, .. }) = message else { return false };
        entries.len() == 1
    };
    assert!(sent(vec![from_peer(2, partition, &publish)]).iter().any(is_entry));
    let result = ForwardResult::Refused { code: ErrorCode::Offline as u16, is_not_stored: false };
    let unrelated = ClassSet::complete(vec![catch_all()]).unwrap();
    assert_eq!(sent(vec![routes_with(unrelated, [])]), [PeerMessage::Published { number: 7, result }]);
}

/// Its node sends it again after its own switch, with the predecessor that it has then.
#[test]
fn leader_drops_a_forwarded_publish_from_before_a_switch() {
    let partition = partition().0;
    let mut shard = shard(config(), routes(1, 0, []));
    let publish = |version, number| {
        let entry = Arc::new(entry(&topic(), number));
        let publish = ForwardedPublish { number, attempt: Attempt::default(), is_first: false, entry };
        from_peer_with_version(2, partition, version, &PeerMessage::Publish(publish))
    };
    let commands = vec![
        routes_with(later_classes(), [(partition, partition_info(1, 1, &[1], &[1]))]),
        (LINKS, ShardCommand::PeerLink { peer: replica(2), link: Some(1) }),
        publish(0, 1),
        publish(1, 2),
    ];
    let mut sent = Vec::new();
    for (_, command) in turn(&mut shard, commands, 100, NOW) {
        if let Command::Links(LinksCommand::SendToPeer(messages)) = command {
            sent.extend(decode(&messages));
        }
    }
    let result = ForwardResult::Stored(Position::new(1, 1), 1);
    assert_eq!(sent, [PeerMessage::Published { number: 2, result }]);
}

#[test]
fn leader_accepts_the_first_publish_of_a_node_before_it_is_committed() {
    let partition = partition().0;
    let routes = routes(1, 1, [(partition, PartitionInfo::of_two([1, 2].map(replica)))]);
    let mut shard = shard(config(), Arc::clone(&routes));
    let publish = |number, is_first| {
        let entry = Arc::new(entry(&topic(), number));
        let publish = ForwardedPublish { number, attempt: Attempt::default(), is_first, entry };
        from_peer(2, partition, &PeerMessage::Publish(publish))
    };
    let commands = vec![
        (RUNTIME, ShardCommand::Routes(routes)),
        (LINKS, ShardCommand::PeerLink { peer: replica(2), link: Some(1) }),
        publish(1, true),
        publish(2, false),
    ];
    let mut answers = Vec::new();
    for (_, command) in turn(&mut shard, commands, 100, NOW) {
        if let Command::Links(LinksCommand::SendToPeer(messages)) = command {
            answers.extend(decode(&messages));
        }
    }
    answers.retain(|message| matches!(message, PeerMessage::Published { .. }));
    assert_eq!(answers, [PeerMessage::Published { number: 1, result: ForwardResult::Accepted }]);
}

#[test]
fn malformed_message_ends_its_link_and_later_messages_are_dropped() {
    let partition = partition().0;
    let routes = routes(1, 1, [(partition, PartitionInfo::of_two([1, 2].map(replica)))]);
    let mut shard = shard(config(), Arc::clone(&routes));
    let publish = PeerMessage::Publish(ForwardedPublish {
        number: 7,
        attempt: Attempt::default(),
        is_first: false,
        entry: Arc::new(entry(&topic(), 1)),
    });
    let mut malformed = from_peer(2, partition, &publish);
    let ShardCommand::FromPeer(messages) = &mut malformed.1 else { unreachable!() };
    messages.bytes[multibeam_broker::commands::command::PEER_PREFIX_BYTES..].fill(0xFF);
    let commands = vec![
        (RUNTIME, ShardCommand::Routes(routes)),
        (LINKS, ShardCommand::PeerLink { peer: replica(2), link: Some(1) }),
        malformed,
        from_peer(2, partition, &publish),
    ];
    let (mut rejected, mut entries_sent) = (0, 0);
    for (_, command) in turn(&mut shard, commands, 100, NOW) {
        if let Command::Links(LinksCommand::SendToPeer(messages)) = &command {
            for message in decode(messages) {
                if let PeerMessage::Replica(
                    ReplicaMessage::Open { entries, .. } | ReplicaMessage::Entries { entries, .. },
                ) = message
                {
                    entries_sent += entries.len();
                }
            }
        }
        rejected += usize::from(matches!(command, Command::Links(LinksCommand::MalformedFromPeer(_))));
    }
    assert_eq!((rejected, entries_sent), (1, 0));
}
