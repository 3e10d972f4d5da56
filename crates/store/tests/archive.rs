//! A store with more topics than fit into its memory (K3).

use super::*;

/// It has 200 topics with three messages each, of which it retains two. The last messages are only in the
/// journal.
fn node_with_archive(age: Option<Duration>) -> Node {
    let mut node = Node::new(Retention { messages: 2, age, ..KEEP_ALL });
    node.keep_two_heads();
    node.run(595, 200).unwrap();
    node.settle();
    (195..200).for_each(|topic| node.publish(&format!("topic.{topic}")).unwrap());
    node
}

#[test]
fn archived_topics_keep_their_messages_and_their_limits() {
    let mut node = node_with_archive(None);
    for _ in 0..2 {
        let metrics = node.store().metrics();
        assert_eq!(metrics.topics, 200);
        assert!(metrics.topic_bytes < 200 * 80, "{metrics:?}");
        assert_eq!(node.messages().unwrap(), Some(node.expected()));
        node.start().unwrap();
    }
}

#[test]
fn heads_are_deleted_at_the_age_limit() {
    let mut node = node_with_archive(Some(Duration::from_hours(1)));
    (0..9).for_each(|_| node.settle());
    node.start().unwrap();
    assert!(node.store().metrics().topics <= 2);
    node.publish("topic.7").unwrap();
    assert_eq!(node.messages().unwrap().unwrap().len(), 1);
}

#[test]
fn writes_wait_while_heads_exceed_their_budget() {
    let mut node = Node::new(KEEP_ALL);
    node.settings.journal_bytes = 1 << 20;
    node.keep_two_heads();
    (0..400).for_each(|topic| node.publish(&format!("topic.{topic}")).unwrap());
    assert!(node.store().has_backlog(std::iter::empty()));
    (0..10).for_each(|_| node.wait(Duration::ZERO).unwrap());
    assert!(!node.store().has_backlog(std::iter::empty()));
}

#[test]
fn salvage_copies_the_archive() {
    let mut node = node_with_archive(None);
    assert!(node.salvage().unwrap().rebuilt.is_empty());
    assert_eq!((node.store().metrics().topics, node.messages().unwrap()), (200, Some(node.expected())));
}

#[test]
fn heads_that_were_archived_without_messages_are_deleted_on_a_quiet_node() {
    let mut node = Node::new(Retention { age: Some(Duration::from_hours(1)), ..KEEP_ALL });
    node.keep_two_heads();
    let properties = Properties { ttl_ms: 1000, ..Properties::default() };
    let reply = |number| Entry {
        properties: properties.clone(),
        ..(*node.entry(&format!("reply.{number}"))).clone()
    };
    node.commit((0..100).map(reply).map(Arc::new).collect()).unwrap();
    node.settle();
    assert_eq!((node.store().metrics().message_bytes, node.store().metrics().topics), (0, 100));
    (0..8).for_each(|_| node.settle());
    assert!(node.store().metrics().topics <= 2);
}
