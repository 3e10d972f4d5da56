//! Calls of the HTTP API on one shard: publishes, idempotency keys, history, and the clients that run them.

use crate::support::Node;
use crate::tokens::{SECRET, START_S, access, claims, sign};
use multibeam_broker::commands::call::{
    Call, CallMessage, CallRequest, CallResult, CallSender, HISTORY_BYTES_MAX, HistoryRange, HistoryRequest,
};
use multibeam_broker::commands::command::{AdminCommand, ShardCommand};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::class::ClassSet;
use multibeam_node::config::LoopLimits;
use multibeam_node::shard::kernel::Mailbox;
use multibeam_testkit::sockets::Caps;
use multibeam_testkit::{example_classes, shard_config};
use multibeam_token::Claims;
use multibeam_wire::{CloseCode, ErrorCode, Outcome};
use serde_json::Value;
use std::assert_matches;
use std::net::IpAddr;
use std::time::Duration;

/// The admin thread of a node with one shard.
pub(crate) const ADMIN: usize = 3;

fn node(config: ShardConfig) -> Node {
    Node::new(config, LoopLimits::default(), Caps::default())
}

fn node_with_keys(config: ShardConfig) -> Node {
    node(ShardConfig { access: access(SECRET, START_S), ..config })
}

/// The token of a caller, or the last byte of its address.
#[derive(Clone, Copy)]
enum Caller<'a> {
    Token(&'a Claims),
    Host(u8),
}

fn send(node: &mut Node, from: Caller<'_>, request: CallRequest) {
    let (claims, host) = match from {
        Caller::Token(claims) => (Some(claims), 1),
        Caller::Host(host) => (None, host),
    };
    let (token, subject) = (claims.map(sign).unwrap_or_default(), claims.map(|it| it.sub.as_str().into()));
    let sender = CallSender::Caller { subject, address: IpAddr::from([192, 0, 2, host]).into() };
    let call = Call { sender, token: token.into(), request };
    let mut admin = node.mailbox_of(ADMIN);
    admin.send_to_shard(0, ShardCommand::Call(1, Box::new(call)));
    admin.flush();
    node.run();
}

fn result(node: &Node) -> Option<CallResult> {
    let mut admin = node.mailbox_of(ADMIN);
    let AdminCommand::CallResult(1, result) = admin.receive()?.1 else { panic!("not a result") };
    admin.drained();
    Some(*result)
}

fn call(node: &mut Node, from: Caller<'_>, request: CallRequest) -> CallResult {
    send(node, from, request);
    result(node).unwrap()
}

fn message(topic: &str, body: &str) -> CallMessage {
    CallMessage { topic: topic.to_owned(), body: body.into(), ..CallMessage::default() }
}

pub(crate) fn request(key: &str, messages: Vec<CallMessage>) -> CallRequest {
    CallRequest::Publish { key: (!key.is_empty()).then(|| key.into()), messages }
}

/// The offset of each message, or why it was refused.
fn publish(
    node: &mut Node,
    from: Caller<'_>,
    key: &str,
    messages: Vec<CallMessage>,
) -> Vec<Result<u64, ErrorCode>> {
    let result = call(node, from, request(key, messages));
    let CallResult::Published(results) = result else { panic!("{result:?}") };
    results
        .iter()
        .map(|it| it.map(|stored| stored.position.offset.0).map_err(|refusal| refusal.code))
        .collect()
}

fn history(node: &mut Node, topic: &str, range: HistoryRange, limit: u32) -> Value {
    let request = CallRequest::History(HistoryRequest { topic: topic.into(), range, limit });
    let result = call(node, Caller::Host(1), request);
    let CallResult::Page(page) = result else { panic!("{result:?}") };
    let page = page.clone().finish();
    serde_json::from_slice(&page).unwrap()
}

/// The bodies of all pages in one direction, oldest first, and the number of pages.
fn all_pages(node: &mut Node, topic: &str, is_backwards: bool, limit: u32) -> (Vec<String>, usize) {
    let mut range = if is_backwards { HistoryRange::Newest } else { HistoryRange::Oldest };
    let (mut bodies, mut pages) = (Vec::new(), 0);
    loop {
        let page = history(node, topic, range, limit);
        let texts = page["events"].as_array().unwrap().iter().filter_map(|event| event["text"].as_str());
        let at = if is_backwards { 0 } else { bodies.len() };
        bodies.splice(at..at, texts.map(str::to_owned));
        pages += 1;
        if page["more"] == false {
            return (bodies, pages);
        }
        let cursor = page["cursor"].as_str().unwrap().parse().unwrap();
        range = if is_backwards { HistoryRange::Before(cursor) } else { HistoryRange::After(cursor) };
    }
}

#[test]
fn each_topic_of_a_batch_gets_its_result_although_the_client_stalls() {
    let mut node = node(ShardConfig { requests_in_flight_max: 2, ..shard_config() });
    let with_keys = CallMessage { keys: vec!["a".into(), "b".into()], ..message("alarm.*", "") };
    let plain = message("alarm.fire", "");
    let batch = vec![plain.clone(), with_keys, message("$.news", ""), plain.clone(), plain];
    let expected = [Ok(1), Ok(2), Ok(3), Err(ErrorCode::TopicReserved), Ok(4), Ok(5)];
    assert_eq!(publish(&mut node, Caller::Host(1), "key", batch.clone()), expected);
    assert_eq!(publish(&mut node, Caller::Host(1), "key", batch), expected);
}

#[test]
fn publish_rate_applies_to_a_whole_batch_and_leaves_the_outcome_of_a_retry_unknown() {
    let mut node = node(ShardConfig { publishes_per_second: 2, ..shard_config() });
    let (batch, stored) = (vec![message("alarm.fire", ""); 3], [Ok(1), Ok(2), Ok(3)]);
    assert_eq!(publish(&mut node, Caller::Host(1), "key", batch.clone()), stored);
    for (key, outcome) in [("key", Outcome::Unknown), ("", Outcome::NotStored)] {
        let result = call(&mut node, Caller::Host(1), request(key, batch.clone()));
        let CallResult::Published(results) = result else { panic!("{result:?}") };
        let refusals: Vec<_> = results.iter().map(|it| it.err().map(|it| (it.code, it.outcome))).collect();
        assert_eq!(refusals, [Some((ErrorCode::PublishRate, outcome)); 3]);
    }
    node.advance(Duration::from_secs(2));
    assert_eq!(publish(&mut node, Caller::Host(1), "key", batch), stored);
}

#[test]
fn retry_completes_a_batch_in_order_after_one_of_its_messages_was_refused() {
    let mut node = node(ShardConfig { values_bytes_max: 1 << 20, ..shard_config() });
    let mut store = |key, messages| publish(&mut node, Caller::Host(1), key, messages);
    let value =
        |topic: &str, bytes| CallMessage { is_last_value: true, ..message(topic, &"x".repeat(bytes)) };
    let is_full = |number: &usize| store("", vec![value(&format!("alarm.{number}"), 1000)])[0].is_err();
    let last = (0..2000).find(is_full).unwrap() as u64;

    let with_keys = CallMessage { keys: vec!["a".into(), "b".into()], ..message("alarm.*", "") };
    let batch = vec![message("alarm.a", ""), value("alarm.a", 1000), with_keys, message("alarm.a", "")];
    let held_back = Err(ErrorCode::PredecessorFailed);
    assert_eq!(
        store("key", batch.clone()),
        [Ok(last + 1), Err(ErrorCode::ValuesFull), held_back, held_back, held_back]
    );
    // Without a key there is no retry, so the later messages need not wait.
    assert_eq!(
        store("", vec![value("alarm.a", 1000), value("alarm.0", 0)]),
        [Err(ErrorCode::ValuesFull), Ok(last + 2)]
    );
    assert_eq!(store("key", batch), [1, 3, 4, 5, 6].map(|offset| Ok(last + offset)));
}

#[test]
fn rest_of_a_batch_does_not_overtake_a_message_whose_topic_has_moved() {
    let mut node = node(ShardConfig { requests_in_flight_max: 1, ..shard_config() });
    let batch = vec![message("alarm.fire", "1"), message("alarm.fire", "2")];
    // Without a lease, the first message is not committed, and the second waits for it.
    node.lease.set(multibeam_model::Time(0));
    send(&mut node, Caller::Host(1), request("key", batch.clone()));
    node.lease.set(multibeam_model::Time(u64::MAX));
    node.set_classes(ClassSet::complete(vec![example_classes().pop().unwrap()]).unwrap(), 4);
    let Some(CallResult::Published(results)) = result(&node) else { panic!("no result") };
    assert!(results.iter().all(Result::is_err), "{results:?}");
    assert_eq!(publish(&mut node, Caller::Host(1), "key", batch), [Ok(1), Ok(2)]);
}

#[test]
fn batch_is_completed_in_order_through_a_change_of_the_classes() {
    let config = ShardConfig { requests_in_flight_max: 1, ..shard_config() };
    let mut classes = config.classes.configured().to_vec();
    classes.last_mut().unwrap().retain.messages += 1;
    let changed = config.classes.replaced_by(classes, &[]).unwrap();
    let mut node = node(config);
    node.lease.set(multibeam_model::Time(0));
    send(&mut node, Caller::Host(1), request("key", vec![message("alarm.fire", ""); 3]));
    node.set_classes(changed, 3);
    node.lease.set(multibeam_model::Time(u64::MAX));
    node.run();
    let Some(CallResult::Published(results)) = result(&node) else { panic!("no result") };
    let offsets: Vec<_> = results.iter().map(|it| it.map(|stored| stored.position.offset.0)).collect();
    assert_eq!(offsets, [Ok(1), Ok(2), Ok(3)]);
}

#[test]
fn idempotency_key_belongs_to_its_subject_or_address() {
    let [alice, bob] = ["alice", "bob"].map(|sub| Claims { publish: vec![">".into()], ..claims(sub) });
    for (mut node, own, other) in [
        (node_with_keys(shard_config()), Caller::Token(&alice), Caller::Token(&bob)),
        (node(shard_config()), Caller::Host(1), Caller::Host(2)),
    ] {
        let mut store =
            |from, body| publish(&mut node, from, "order-1", vec![message("alarm.fire", body)])[0];
        assert_eq!([store(other, "mine"), store(own, "fire"), store(own, "fire")], [Ok(1), Ok(2), Ok(2)]);
        assert_eq!(store(own, "water"), Err(ErrorCode::NumberReused));
    }
}

#[test]
fn flood_of_keys_is_refused_until_its_window_has_passed_and_evicts_none() {
    let node = &mut node(ShardConfig { dedup_bytes_max: 16 << 10, ..shard_config() });
    let store = |node: &mut Node, host, key: u64| {
        publish(node, Caller::Host(host), &key.to_string(), vec![message("alarm.fire", "")])[0]
    };
    let refused = (1..500).find(|key| store(node, 66, *key) != Ok(*key)).unwrap();
    node.advance(Duration::from_secs(119));
    assert_eq!(
        [store(node, 66, refused), store(node, 66, 1), store(node, 1, 1)],
        [Err(ErrorCode::DedupFull), Ok(1), Ok(refused)]
    );
    node.advance(Duration::from_secs(3));
    assert_eq!([store(node, 66, refused), store(node, 66, 200)], [Ok(refused + 1), Ok(200)]);
}

#[test]
fn calls_of_a_caller_share_one_client_with_the_rights_of_the_latest_token() {
    let (mut node, wide) = (node_with_keys(shard_config()), claims("42"));
    let narrow = Claims { publish: Vec::new(), ..wide.clone() };
    let results = [(&wide, ""), (&wide, "key"), (&narrow, ""), (&wide, "")].map(|(claims, key)| {
        publish(&mut node, Caller::Token(claims), key, vec![message("chat.42.a", "")])[0]
    });
    assert_eq!(results, [Ok(1), Ok(2), Err(ErrorCode::Forbidden), Ok(3)]);
    assert_eq!([Stat::Admitted, Stat::Connections].map(|stat| node.stat(stat)), [1, 1]);

    node.advance(Duration::from_secs(6));
    let late = call(&mut node, Caller::Token(&wide), request("", vec![message("chat.42.a", "")]));
    assert_matches!(late, CallResult::Closed { code: CloseCode::TokenExpired, .. });
    assert_eq!(node.stat(Stat::Connections), 0);
}

#[test]
fn idle_client_is_removed_and_a_call_without_a_lease_ends() {
    let mut node = node(shard_config());
    publish(&mut node, Caller::Host(1), "", vec![message("a", "")]);
    node.advance(Duration::from_secs(11));
    assert_eq!([Stat::Connections, Stat::UsersBytes].map(|stat| node.stat(stat)), [0, 0]);

    node.lease.set(multibeam_model::Time(0));
    send(&mut node, Caller::Host(1), request("", vec![message("a", "")]));
    assert_eq!(result(&node), None);
    node.advance(Duration::from_secs(6));
    let Some(CallResult::Published(results)) = result(&node) else { panic!("no result") };
    assert_eq!(results[0].unwrap_err().code, ErrorCode::Deadline);
}

#[test]
fn pages_of_a_filter_or_topic_have_each_message_once_in_both_directions() {
    let (mut node, bodies) = (node(shard_config()), (0..25).map(|number| number.to_string()));
    for (number, body) in bodies.clone().enumerate() {
        let topics = [format!("user.{}.msg", number % 7), "alarm.fire".to_owned()];
        publish(&mut node, Caller::Host(1), "", topics.iter().map(|topic| message(topic, &body)).collect());
        node.advance(Duration::from_millis(2));
    }
    for (topic, is_backwards) in
        ["user.*.msg", "alarm.fire"].into_iter().flat_map(|it| [(it, false), (it, true)])
    {
        assert_eq!(all_pages(&mut node, topic, is_backwards, 4), (bodies.clone().collect(), 7), "{topic}");
    }
    assert_eq!(node.stat(Stat::Subscriptions), 0);
}

#[test]
fn pages_of_a_filter_are_in_order_although_one_inbox_has_most_messages() {
    let (mut node, bodies) = (node(shard_config()), (0..200).map(|number| number.to_string()));
    for (number, body) in bodies.clone().enumerate() {
        let user = if number % 5 == 0 || (90..130).contains(&number) { number } else { 7 };
        publish(&mut node, Caller::Host(1), "", vec![message(&format!("user.{user}.msg"), &body)]);
        node.advance(Duration::from_millis(2));
    }
    for is_backwards in [false, true] {
        assert_eq!(all_pages(&mut node, "user.*.msg", is_backwards, 20), (bodies.clone().collect(), 10));
    }
}

#[test]
fn page_of_a_filter_reads_only_a_few_messages_of_each_partition() {
    let mut node = node(shard_config());
    for _ in 0..60 {
        for users in [0..250, 250..500] {
            let messages = users.map(|user| message(&format!("user.{user}.msg"), "")).collect();
            publish(&mut node, Caller::Host(1), "", messages);
        }
        node.advance(Duration::from_millis(2));
    }
    for range in [HistoryRange::Newest, HistoryRange::Oldest] {
        let before = node.stat(Stat::Delivered);
        assert_eq!(history(&mut node, "user.*.msg", range, 50)["events"].as_array().unwrap().len(), 50);
        let read = node.stat(Stat::Delivered) - before;
        assert!((50..2000).contains(&read), "{read} messages were read");
    }
}

#[test]
fn page_has_a_limit_in_bytes() {
    // JSON takes six bytes for each of these.
    let (mut node, body) = (node(shard_config()), "\u{1}".repeat(HISTORY_BYTES_MAX / 6 / 4));
    publish(&mut node, Caller::Host(1), "", vec![message("alarm.fire", &body); 12]);
    for is_backwards in [false, true] {
        let (bodies, pages) = all_pages(&mut node, "alarm.fire", is_backwards, 1000);
        assert_eq!((bodies.len(), pages), (12, 3));
    }
}

#[test]
fn only_the_node_itself_publishes_to_reserved_topics_and_needs_no_token() {
    let node = &mut node_with_keys(shard_config());
    let messages =
        || vec![message("$.console.live.cluster", "summary"), CallMessage::purge("chat.ann.a".to_owned())];
    let refused = publish(node, Caller::Token(&claims("ann")), "", messages());
    assert_eq!(refused, [Err(ErrorCode::TopicReserved), Err(ErrorCode::HeadersInvalid)]);

    let connections = node.stat(Stat::Connections);
    let call = Call { sender: CallSender::Node, token: "".into(), request: request("", messages()) };
    let mut admin = node.mailbox_of(ADMIN);
    admin.send_to_shard(0, ShardCommand::Call(1, Box::new(call)));
    admin.flush();
    node.run();
    let Some(CallResult::Published(results)) = result(node) else { panic!("no results") };
    assert_eq!(results.len(), 2, "{results:?}");
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!(node.stat(Stat::Connections), connections, "the node's own client counts as a connection");
}

#[test]
fn cursors_of_history_pages_stay_valid_after_a_split() {
    let mut node = node(shard_config());
    let store = |node: &mut Node, bodies: &[&str]| {
        publish(node, Caller::Host(1), "", bodies.iter().map(|body| message("alarm.fire", body)).collect());
    };
    store(&mut node, &["1", "2", "3", "4"]);
    let [newest, oldest] = [HistoryRange::Newest, HistoryRange::Oldest]
        .map(|range| history(&mut node, "alarm.*", range, 2)["cursor"].as_str().unwrap().parse().unwrap());
    let mut classes = example_classes();
    classes[0].partitions = 4;
    node.split(&shard_config().classes, classes);
    store(&mut node, &["5"]);
    for (range, expected) in [(HistoryRange::Before(newest), "12"), (HistoryRange::After(oldest), "345")] {
        let page = history(&mut node, "alarm.*", range, 10);
        let events = page["events"].as_array().unwrap();
        let texts: String = events.iter().map(|event| event["text"].as_str().unwrap_or("gap")).collect();
        assert_eq!(texts, expected);
    }
}
