//! A disk that fills shortens the largest topics down to their minimum retention (F1 to F5).

use super::{KEEP_ALL, MESSAGES, Node, PARTITION};
use multibeam_model::class::{
    ALL_MESSAGES, ALL_MESSAGES_BYTES, Class, ClassSet, FLOOR_AGE, Retention, Storage, WhenFull, catch_all,
};
use multibeam_model::entry::Entry;
use multibeam_model::store::Space;
use multibeam_model::trim::Shortened;
use multibeam_store::StoreSettings;
use multibeam_wire::Headers;
use std::sync::Arc;
use std::time::Duration;

const VOLUME_BYTES: u64 = 48 << 20;
const BURST: Duration = Duration::from_secs(2);

fn node_with(when_full: WhenFull, messages: u32, burst: Duration) -> Node {
    let retain = Retention { messages, bytes: ALL_MESSAGES_BYTES, burst, ..catch_all().retain };
    let class = Class { storage: Storage::Disk, when_full, retain, ..catch_all() };
    let mut node = Node::new(KEEP_ALL);
    node.classes = Some(Arc::new(ClassSet::complete(vec![class]).unwrap()));
    node.settings = StoreSettings::default();
    node.files[MESSAGES].set_capacity(Some(VOLUME_BYTES));
    node.start().unwrap();
    node
}

impl Node {
    /// Stores `count` messages of some size in a topic, and lets a second pass.
    fn add(&mut self, topic: &str, count: usize, bytes: usize, qos: &str) {
        let mut entry = Entry { body: vec![7; bytes].into(), ..Entry::clone(&self.entry(topic)) };
        Headers::encode([("$qos", qos)], &mut entry.properties.headers);
        self.commit(std::iter::repeat_n(Arc::new(entry), count).collect()).unwrap();
        self.wait(Duration::from_secs(1)).unwrap();
        self.trim().unwrap();
    }

    fn retained_of(&self, topic: &str) -> usize {
        let messages = self.messages().unwrap().unwrap();
        messages.iter().filter(|(offset, _)| self.acknowledged[*offset as usize - 1].topic == topic).count()
    }
}

#[test]
fn largest_topic_gives_way_and_grows_again_on_a_larger_volume() {
    let mut node = node_with(WhenFull::Shorten, ALL_MESSAGES, BURST);
    node.add("commands", 1500, 100, "1");
    for _ in 0..200 {
        node.add("video", 10, 40_000, "1");
        assert_eq!(node.store().status().space, Space::Enough);
    }
    assert_eq!(node.retained_of("commands"), 1500);
    assert!((100..700).contains(&node.retained_of("video")), "{}", node.retained_of("video"));
    let shortened = node.store().status().shortened[&PARTITION];
    assert!(shortened.keeps_few);
    node.start().unwrap();
    assert_eq!(node.store().status().shortened[&PARTITION].present, shortened.present);

    node.files[MESSAGES].set_capacity(Some(10 * VOLUME_BYTES));
    (0..3).for_each(|_| node.add("other", 1, 1, "1"));
    let before = node.retained_of("video");
    (0..30).for_each(|_| node.add("video", 10, 40_000, "1"));
    assert_eq!(node.retained_of("video"), before + 300);
    assert!(node.store().status().shortened.is_empty());
}

#[test]
fn class_that_refuses_keeps_its_floor_until_the_disk_is_full() {
    for (messages, floor) in [(ALL_MESSAGES, 1000), (1100, 1100)] {
        let mut node = node_with(WhenFull::Refuse, messages, BURST);
        node.add("small", 3000, 100, "1");
        for topic in 0..1000 {
            node.add(&format!("large.{topic}"), 10, 40_000, "1");
            if node.store().status().space > Space::Enough {
                break;
            }
        }
        assert_eq!(node.store().status().space, Space::Low);
        assert_eq!((node.retained_of("small"), node.retained_of("large.0")), (floor, 10));
    }
}

#[test]
fn age_is_lowered_last_and_not_below_a_day() {
    let mut node = node_with(WhenFull::Shorten, ALL_MESSAGES, BURST);
    let mut shortest = Duration::MAX;
    for hour in 0..144 {
        (0..20).for_each(|topic| node.add(&format!("device.{hour}.{topic}"), 4, 3500, "1"));
        (0..60).for_each(|_| node.wait(Duration::from_mins(1)).unwrap());
        assert_eq!(node.store().status().space, Space::Enough);
        if node.limits().shortened == Shortened::Age {
            shortest = shortest.min(node.limits().retention.age.unwrap());
        }
    }
    assert!((FLOOR_AGE..5 * FLOOR_AGE).contains(&shortest), "{shortest:?}");
    assert_eq!((node.retained_of("device.0.0"), node.retained_of("device.121.0")), (0, 4));
}

#[test]
fn messages_with_qos_0_go_after_their_burst_unless_an_earlier_one_stays() {
    for (when_full, readings) in [(WhenFull::Shorten, 0), (WhenFull::Refuse, 5)] {
        let mut node = node_with(when_full, ALL_MESSAGES, BURST);
        node.add("mixed", 1, 10, "1");
        node.add("mixed", 5, 10, "0");
        node.add("readings", 5, 10, "0");
        assert_eq!(node.retained_of("readings"), 5);
        node.settle();
        assert_eq!((node.retained_of("readings"), node.retained_of("mixed")), (readings, 6));
    }
}

#[test]
fn burst_that_fills_the_disk_does_not_lower_the_limits_in_vain() {
    let mut node = node_with(WhenFull::Shorten, ALL_MESSAGES, Duration::from_mins(5));
    while node.store().status().space == Space::Enough {
        node.add("video", 10, 40_000, "1");
    }
    (0..30).for_each(|_| node.add("other", 1, 1, "1"));
    let bytes = node.limits().retention.bytes;
    assert!((VOLUME_BYTES / 10..VOLUME_BYTES / 2).contains(&bytes.into()), "{bytes}");
}
