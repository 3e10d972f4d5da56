//! Shows that a client that stops reading costs a cursor and no queue: 10,000 clients miss 10,000 messages.

use crate::wires::{Client, Node};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_testkit::shard_config;
use multibeam_wire::Features;

const READERS: usize = 10_000;
const MESSAGES: u64 = 10_000;

/// Memory budget for a client that stopped reading, without its half-written frame.
const BYTES_MAX: i64 = 100;

const TOPIC: &str = "chat.room";
const BODY: [u8; 200] = [7; 200];

/// Enough readers to reach the staging limit of a turn, with a batch of 20 KB for each.
const WARM_UP_READERS: usize = 300;

/// Messages published at once; they fit into the publisher's window.
const BATCH: u64 = 100;

struct Scene {
    node: Node,
    publisher: Client,
    published: u64,
}

impl Scene {
    /// Creates a node and publishes until its log and the staging buffers have their final size.
    fn new() -> Self {
        let classes = multibeam_testkit::classes_keeping(256);
        let mut node =
            Node::new(1, &ShardConfig { admissions_per_second: 1_000_000, classes, ..shard_config() });
        let publisher = node.client(0, Features::COMPACT, 1 << 16);
        let mut scene = Self { node, publisher, published: 0 };
        for reader in scene.readers(WARM_UP_READERS, Features::NONE) {
            reader.set_room(&mut scene.node, 0);
        }
        (0..20).for_each(|_| scene.publish(BATCH));
        scene
    }

    fn publish(&mut self, messages: u64) {
        for _ in 0..messages {
            self.published += 1;
            self.publisher.publish(&mut self.node, self.published, TOPIC, &BODY);
        }
        self.node.run();
        self.publisher.receive(&mut self.node);
    }

    /// Length of the frame of one message.
    fn frame_bytes(&mut self, features: Features) -> usize {
        let mut probe = self.readers(1, features).remove(0);
        self.publish(1);
        let bytes = probe.unread(&self.node);
        probe.receive(&mut self.node);
        assert_eq!(probe.deliveries, 1);
        probe.set_room(&mut self.node, 0);
        bytes
    }

    fn readers(&mut self, count: usize, features: Features) -> Vec<Client> {
        let reader = |_| {
            let mut reader = self.node.client(0, features, 1024);
            reader.subscribe(&mut self.node, 1, TOPIC);
            reader
        };
        (0..count).map(reader).collect()
    }
}

/// Memory per reader whose socket accepts only `room` more bytes, without the unsent rest of a frame.
fn cost(features: Features, room: usize) -> i64 {
    let mut scene = Scene::new();
    let frame_bytes = scene.frame_bytes(features);
    let mut readers = scene.readers(READERS, features);
    readers.iter().for_each(|reader| reader.set_room(&mut scene.node, room));
    scene.node.reset_counts();
    (0..MESSAGES / BATCH).for_each(|_| scene.publish(BATCH));
    let bytes = scene.node.live_bytes;
    assert_eq!(scene.node.stat(Stat::Subscriptions) as usize, 2 * (READERS + WARM_UP_READERS + 1) + 1);
    // Each reader received `room` bytes; the node keeps the rest of the last frame.
    let received: Vec<usize> = readers.iter().map(|reader| reader.unread(&scene.node)).collect();
    assert!(received.iter().all(|received| *received == room));
    let owed = if room == 0 { 0 } else { (frame_bytes - room % frame_bytes) as i64 };
    let each = bytes / READERS as i64;
    println!("{features:?}, {room} bytes taken: {each} bytes each, {owed} of a half-written frame");
    // A reader that continues gets a GAP and then the retained messages.
    let reader = &mut readers[READERS / 2];
    reader.set_room(&mut scene.node, usize::MAX);
    for _ in 0..400 {
        reader.acknowledge(&mut scene.node);
        reader.set_room(&mut scene.node, 512);
        scene.node.run();
        reader.receive(&mut scene.node);
        reader.set_room(&mut scene.node, 0);
    }
    assert_eq!((reader.gaps, reader.deliveries >= 256), (1, true), "{} deliveries", reader.deliveries);
    scene.node.check();
    each - owed
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn readers_with_full_sockets_cost_no_queue() {
    for features in [Features::COMPACT, Features::NONE] {
        let bytes = cost(features, 0);
        assert!(bytes <= BYTES_MAX, "{bytes} bytes");
    }
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn readers_with_half_written_frames_cost_no_queue() {
    for features in [Features::COMPACT, Features::NONE] {
        for room in [100, 300] {
            let bytes = cost(features, room);
            assert!(bytes <= BYTES_MAX, "{bytes} bytes");
        }
    }
}
