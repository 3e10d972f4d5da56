//! What has expired is freed, and does not come back.

use super::*;

const HOUR: Duration = Duration::from_hours(1);

impl Node {
    fn store_entry(&mut self, entry: Entry) {
        self.commit(vec![Arc::new(entry)]).unwrap();
    }
}

#[test]
fn time_to_live_frees_messages_in_a_class_without_an_age_limit() {
    let mut node = Node::new(KEEP_ALL);
    node.publish("lasting").unwrap();
    for number in 0..100 {
        let properties = Properties { ttl_ms: 1_000, ..Properties::default() };
        node.store_entry(Entry { properties, ..(*node.entry(&format!("reply.{number}"))).clone() });
    }
    node.settle();
    assert!(node.store().metrics().message_bytes < 200, "{:?}", node.store().metrics());
    assert_eq!(node.messages().unwrap().unwrap(), node.expected()[..1]);
}

#[test]
fn expired_message_after_a_lasting_one_of_its_topic_does_not_remove_that() {
    let mut node = Node::new(KEEP_ALL);
    node.publish("a").unwrap();
    for _ in 0..100 {
        let properties = Properties { ttl_ms: 1_000, ..Properties::default() };
        node.store_entry(Entry { properties, ..(*node.entry("a")).clone() });
    }
    node.settle();
    assert_eq!(node.messages().unwrap().unwrap()[0], node.expected()[0]);
}

#[test]
fn messages_that_got_too_old_during_downtime_are_freed_at_once() {
    let mut node = Node::new(Retention { age: Some(HOUR), ..KEEP_ALL });
    node.run(100, 3).unwrap();
    node.settle();
    node.now = node.now + 8 * HOUR;
    node.start().unwrap();
    node.write(Vec::new()).unwrap();
    node.settle();
    assert_eq!(node.store().metrics().message_bytes, 0);
}

#[test]
fn message_from_a_clock_that_was_ahead_goes_with_later_ones() {
    let mut node = Node::new(Retention { age: Some(HOUR), ..KEEP_ALL });
    let early = (*node.entry("early")).clone();
    node.store_entry(Entry { time_ms: early.time_ms + 365 * 86_400_000, ..early });
    node.run(100, 3).unwrap();
    (0..9).for_each(|_| node.settle());
    assert_eq!(node.messages().unwrap(), Some(Vec::new()));
    assert!(node.store().metrics().message_bytes < 200, "{:?}", node.store().metrics());
}

#[test]
fn compactions_keep_up_with_flushes_that_exceed_a_step() {
    let mut node = Node::new(Retention { messages: 1, ..KEEP_ALL });
    for _ in 0..30 {
        for _ in 0..40 {
            node.store_entry(Entry { body: vec![1; 1_000].into(), ..(*node.entry("a")).clone() });
        }
        node.wait(Duration::from_millis(100)).unwrap();
    }
    assert!(node.store().metrics().message_bytes < 200_000, "{:?}", node.store().metrics());
}
