//! Shards that follow the topic logs of other shards.

use super::*;
use multibeam_broker::commands::command::PublishRequest;
use multibeam_broker::feed::lagging::HEAD_MAX;
use multibeam_broker::feed::shared_entries::SharedEntries;
use multibeam_model::store::{StoreReply, StoreStatus};

fn follow(slot: u32, name: TopicLogName, user: u32) -> (ShardId, ShardCommand) {
    (
        READER,
        ShardCommand::Follow {
            topic_log: copy(slot),
            name,
            share: multibeam_broker::collections::fair_queue::UserKey(user),
            user_bytes: 0,
        },
    )
}

/// For each message among these commands, its copy and its offset. Lost messages are errors.
fn told(commands: Vec<(ShardId, Command)>) -> Vec<(u32, Result<u64, u64>)> {
    let told = commands.into_iter().filter_map(|(_, command)| {
        if let Command::Shard(ShardCommand::Lost { topic_log, to }) = command {
            return Some((topic_log.slot, Err(to.offset.0)));
        }
        let Command::Shard(ShardCommand::Append { topic_log, position, .. }) = command else { return None };
        Some((topic_log.slot, Ok(position.offset.0)))
    });
    told.collect()
}

/// How many messages pass the ring before that of a neighbour, after two publishes that match 2,000 filters
/// of one user.
fn sent_before_neighbour() -> usize {
    let mut shard = alone(config());
    let partition = partition().0;
    let quiet = topic();
    let mut long_topics = (0..).map(|n| format!("t{n}{}", ".a".repeat(11)));
    let flooded =
        long_topics.find(|topic| shard.turn.config.classes.partition_of(topic) == partition).unwrap();
    turn(&mut shard, vec![follow(0, name(&quiet, partition), 0)], 0, NOW);
    for slot in 1..=2000 {
        let levels = flooded
            .split('.')
            .enumerate()
            .map(|(at, level)| if (slot << 1) >> at & 1 == 1 { "*" } else { level });
        turn(
            &mut shard,
            vec![follow(slot, name(&levels.collect::<Vec<_>>().join("."), partition), 1)],
            0,
            NOW,
        );
    }
    for (number, topic) in (1..).zip([&flooded, &flooded, &quiet]) {
        store(&mut shard, entry(topic, number), NOW);
        turn(&mut shard, Vec::new(), 0, NOW);
    }
    let sent: Vec<_> = (0..50).flat_map(|_| told(turn(&mut shard, Vec::new(), 100, NOW))).collect();
    assert_eq!(sent.len(), 4001);
    sent.iter().position(|(slot, _)| *slot == 0).unwrap()
}

#[test]
fn users_share_a_full_ring_round_robin() {
    assert_eq!(sent_before_neighbour(), HEAD_MAX + 1);
}

/// All in one turn, as when a client subscribes twice with a cursor that is ahead, leaves, and comes back.
#[test]
fn shard_that_has_repeated_its_request_can_leave_and_follow_again() {
    let mut shard = alone(config());
    let name = name(&topic(), partition().0);
    let unfollow = (READER, ShardCommand::Unfollow { topic_log: copy(0), name: name.clone() });
    let commands =
        vec![follow(0, name.clone(), 0), follow(0, name.clone(), 0), unfollow, follow(1, name.clone(), 0)];
    assert_eq!(
        turn(&mut shard, commands, 0, NOW).iter().filter(|(_, command)| command.is_reply()).count(),
        3
    );
    let readers = shard.logs[shard.logs.find_name(&name).unwrap()].readers();
    assert_eq!(readers.iter().map(|cursor| cursor.topic_log).collect::<Vec<_>>(), [copy(1)]);
}

/// Its subscribers would not notice before the next message.
#[test]
fn reader_is_told_that_the_last_message_was_evicted() {
    let mut shard = alone(ShardConfig { messages_bytes_max: 0, ..config() });
    let partition = partition().0;
    assert_eq!(
        told(turn(
            &mut shard,
            vec![follow(0, name(&topic(), partition), 0), follow(1, name("a.*", partition), 0)],
            100,
            NOW
        )),
        []
    );
    let mut publish = |number: Option<u64>, free| {
        if let Some(number) = number {
            store(&mut shard, entry(&topic(), number), NOW);
        }
        told(turn(&mut shard, Vec::new(), free, NOW))
    };
    assert_eq!(publish(Some(1), 100), [(0, Ok(1)), (1, Ok(1))]);
    assert_eq!(publish(Some(2), 0), []);
    assert_eq!(publish(None, 100), [(0, Err(2)), (1, Err(2))]);
    assert_eq!(publish(Some(3), 100), [(0, Ok(3)), (1, Ok(3))]);
}

/// Opens a copy of a filter on another shard, which has answered.
fn open_copy(shard: &mut Shard, filter: &str) -> TopicLogId {
    let slot = shard.logs.open_copy(
        &name(filter, PartitionId::default()),
        READER,
        multibeam_broker::log::topic_log::Source::HomeShard,
    );
    shard.logs[slot].apply_state(TopicLogState { generation: Generation(1), ..TopicLogState::default() });
    shard.logs.id(slot)
}

fn append(shard: &mut Shard, id: TopicLogId, offset: u64, prev: u64, body: &[u8]) {
    let entry = Arc::new(Entry { body: body.to_vec().into(), ..entry("a.1", offset) });
    shard.subscriptions().add_to_copy(id, Position::new(1, offset), Offset(prev), &entry, NOW);
}

/// So the body is only copied into topic logs.
#[test]
fn body_of_a_request_reaches_the_readers_without_a_copy() {
    let mut shard = alone(config());
    let partition = partition().0;
    turn(
        &mut shard,
        vec![follow(0, name(&topic(), partition), 0), follow(1, name("a.*", partition), 0)],
        100,
        NOW,
    );
    let request = PublishRequest {
        number: 1,
        topic: topic().into(),
        body: vec![7; 10_000].into(),
        ..PublishRequest::default()
    };
    let buffer = request.body.as_ptr();
    let sent = turn(&mut shard, vec![(READER, ShardCommand::Publish(Box::new(request)))], 100, NOW);
    let is_shared = |(_, command): &&(ShardId, Command)| {
        let Command::Shard(ShardCommand::Append { entry, .. }) = command else { return false };
        entry.body.as_ptr() == buffer
    };
    assert_eq!(sent.iter().filter(is_shared).count(), 2, "{sent:?}");
    // The home shard does not keep the entry once the readers have handled it.
    let entry = sent.into_iter().find_map(|(_, command)| {
        if let Command::Shard(ShardCommand::Append { entry, .. }) = command {
            Some(Arc::downgrade(&entry))
        } else {
            None
        }
    });
    turn(&mut shard, Vec::new(), 100, NOW);
    assert_eq!(entry.map(|entry| entry.strong_count()), Some(0));
}

/// Of 200 filters, every other one is a message ahead.
#[test]
fn filters_at_different_messages_share_the_entries_for_their_readers() {
    let mut shard = alone(config());
    let mut pool = SharedEntries::default();
    let mut lent = Vec::new();
    for number in 0..200 {
        let id = open_copy(&mut shard, &format!("*.{number}"));
        let body = [number as u8 % 2; 8000];
        append(&mut shard, id, 1 + number % 2, 0, &body);
        let (entry, delivery) = shard.logs[id.slot].message(0).unwrap();
        lent.push(pool.entry(&shard.logs[id.slot], entry, &delivery, &mut EntryPool::default()));
        assert_eq!(lent.last().unwrap().body[..], body);
    }
    let copies: std::collections::BTreeSet<_> = lent.iter().map(Arc::as_ptr).collect();
    assert_eq!(copies.len(), 2);
}

#[test]
fn requests_for_pages_are_answered_while_the_disk_hangs() {
    let on_disk =
        |class| multibeam_model::class::Class { storage: multibeam_model::class::Storage::Disk, ..class };
    let classes = Arc::new(
        ClassSet::complete(classes().iter().map(|(_, class)| class.clone()).map(on_disk).collect()).unwrap(),
    );
    let mut routes = Routes::alone(replica(1), Generation(1));
    routes.classes = Some(Arc::clone(&classes));
    let mut shard = shard(ShardConfig { classes, ..config() }, Arc::new(routes));
    let store_thread = shard.turn.setup.store_thread();
    store(&mut shard, entry(&topic(), 1), NOW);
    let mut run = |commands, now| {
        shard.set_quota(store_thread, 8);
        turn(&mut shard, commands, 8, now)
    };
    // The store confirms the first writes, and then hangs.
    let mut sent = run(Vec::new(), NOW);
    while sent.iter().any(|(to, _)| *to == store_thread) {
        sent = run(vec![(store_thread, ShardCommand::FromStore(Box::new(StoreReply::Written)))], NOW);
    }
    let request = PageRequest::new(name(&topic(), partition().0), Position::new(1, 0), None);
    let read = |number| (READER, ShardCommand::ReadPage(number, Box::new(request.clone())));
    let mut refused = |commands, ms| {
        let answers = run(commands, NOW + Duration::from_millis(ms)).into_iter();
        answers
            .filter_map(|(_, command)| {
                if let Command::Shard(ShardCommand::Page(number, None)) = command {
                    Some(number)
                } else {
                    None
                }
            })
            .collect::<Vec<_>>()
    };

    let stalled = ShardCommand::StoreStatus(Arc::new(StoreStatus {
        fault: Some(multibeam_model::store::WriteFault::Stalled),
        ..StoreStatus::default()
    }));
    assert!(
        refused(vec![(store_thread, stalled), read(7)], 0).is_empty(),
        "a slow sync alone delays no read"
    );
    assert_eq!((refused(Vec::new(), 600), refused(vec![read(8)], 600)), (vec![7], vec![8]));
}

/// A home shard keeps a request to follow while it has other topic classes, until the reader gives that
/// request up.
#[test]
fn unfollow_passes_requests_that_wait_for_a_reply_slot() {
    let mut shard = alone(ShardConfig { ring_replies: 4, ..config() });
    let classes = classes();
    let names =
        (0..).map(|number| format!("a.{number}")).map(|topic| name(&topic, classes.partition_of(&topic)));
    turn(&mut shard, Vec::new(), 100, NOW);
    let slots: Vec<_> = names
        .filter(|name| name.partition.home(2) == READER)
        .take(4)
        .map(|name| shard.feeds().open(&name, multibeam_broker::feed::Opener::SMALL))
        .collect();
    for slot in &slots {
        shard.feeds().follow(*slot, None);
    }
    shard.feeds().release(slots[0]);

    let sent = turn(&mut shard, Vec::new(), 100, NOW);
    let count =
        |is_wanted: fn(&Command) -> bool| sent.iter().filter(|(_, command)| is_wanted(command)).count();
    assert_eq!(count(|command| matches!(command, Command::Shard(ShardCommand::Follow { .. }))), 3);
    assert_eq!(count(|command| matches!(command, Command::Shard(ShardCommand::Unfollow { .. }))), 1);
}
