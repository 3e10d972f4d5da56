//! Users take turns with their expensive publishes.

use super::*;
use multibeam_broker::commands::command::{PublishRequest, WindowCharge};
use multibeam_model::class::Storage;
use multibeam_model::identity::UserId;

const LARGE: usize = 1 << 20;
const SMALL: usize = 10;

fn publish(nodes: &mut Nodes, user: u64, number: u64, bytes: usize) {
    let mut request = PublishRequest {
        topic: topic().into(),
        producer: ProducerId(user.into()),
        number,
        body: vec![0; bytes].into(),
        ..PublishRequest::default()
    };
    let user = UserId::new(user);
    request.properties.user = user;
    request.window_charge =
        (bytes == LARGE).then_some(WindowCharge { user, storage: Storage::Memory, bytes });
    nodes.command(1, READER, ShardCommand::Publish(Box::new(request)));
}

/// The user, the sequence number and the offset of each publish with a result.
fn results(nodes: &Nodes) -> Vec<(u128, u64, Option<u64>)> {
    let results = nodes.read[&1].iter().filter_map(|command| {
        let (ShardCommand::Published(request) | ShardCommand::PublishedLate(request)) = command else {
            return None;
        };
        Some((
            request.producer.0,
            request.number,
            request.results[0].ok().map(|stored| stored.position.offset.0),
        ))
    });
    results.collect()
}

#[test]
fn small_publish_overtakes_the_large_ones_of_another_user_but_not_its_own() {
    let history = || {
        let mut nodes = Nodes::new(2);
        nodes.set_replicas(1, 1, &[1, 2]);
        (1..=3).for_each(|number| publish(&mut nodes, 1, number, LARGE));
        publish(&mut nodes, 1, 4, SMALL);
        publish(&mut nodes, 2, 1, SMALL);
        nodes.run();
        results(&nodes)
    };
    let expected = vec![(1, 1, Some(1)), (2, 1, Some(2)), (1, 2, Some(3)), (1, 3, Some(4)), (1, 4, Some(5))];
    check(history, &expected, Mutation::PublishQueueUnlimited);
}

#[test]
fn publishes_that_wait_for_too_long_are_refused() {
    let mut nodes = Nodes::new(2);
    nodes.set_replicas(1, 1, &[2, 1]);
    nodes.held = Some((1, 2));
    (1..=20).for_each(|number| publish(&mut nodes, 1, number, LARGE));
    for _ in 0..410 {
        nodes.now = nodes.now + Duration::from_millis(10);
        nodes.run();
    }
    nodes.release();
    let results = results(&nodes);
    let stored = results.iter().filter(|(.., offset)| offset.is_some()).count();
    assert_eq!((results.len(), stored, nodes.shard(1).memory().in_transit), (20, 1, 0));
}
