//! A shared subscription lasts as long as a session has it.

use super::{Device, NOTHING, Node, clean, message, node, session, subscribe};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::class::{ClassSet, catch_all};
use multibeam_model::mutations::Mutation;
use multibeam_testkit::detects;
use multibeam_wire::Start;
use multibeam_wire::mqtt::{Connect, Filters, Options, Packet, Properties, Property, Qos, Value};
use std::time::Duration;

const FILTER: &str = "$share/doors/open";

fn member(node: &mut Node, connect: Connect<'_>) -> Device {
    Device::subscribed(node, connect, FILTER, Qos::AtMostOnce)
}

fn send_command(node: &mut Node, payload: &str) {
    let (mut writer, _) = Device::connect(node, clean("writer"));
    writer.publish(node, message("open", payload, Qos::AtLeastOnce));
}

/// What a new member gets of a command before its SUBSCRIBE, and of one after it.
fn received_by_next_member(node: &mut Node, connect: Connect<'_>) -> Vec<String> {
    node.advance(Duration::from_secs(1));
    send_command(node, "old");
    let (mut next, _) = Device::connect(node, connect);
    let mut received = next.subscribe(node, FILTER, Qos::AtMostOnce).split_off(1);
    node.advance(Duration::from_secs(1));
    send_command(node, "new");
    received.extend(next.receive(node));
    received
}

const ONLY_NEW: [&str; 1] = ["open new q0 #0"];
const BOTH: [&str; 2] = ["open old q0 #0", "open new q0 #0"];

#[test]
fn it_ends_with_a_clean_session() {
    for next in ["first", "second"] {
        let node = &mut node();
        member(node, clean("first")).vanish(node);
        assert_eq!(received_by_next_member(node, clean(next)), ONLY_NEW);
    }
}

#[test]
fn it_lasts_while_a_persistent_session_is_offline() {
    let node = &mut node();
    member(node, session("first")).vanish(node);
    member(node, clean("second")).vanish(node);
    assert_eq!(received_by_next_member(node, clean("third")), BOTH);
}

#[test]
fn it_ends_when_a_resumed_session_unsubscribes() {
    let node = &mut node();
    member(node, session("first")).vanish(node);
    let (mut first, _) = Device::connect(node, session("first"));
    let mut filters = Vec::new();
    let filters = Filters::encode(&[(FILTER, None)], &mut filters);
    first.ask(node, &Packet::Unsubscribe { id: 2, filters });
    assert_eq!(received_by_next_member(node, clean("second")), ONLY_NEW);
    assert_eq!(first.receive(node), NOTHING);
}

#[test]
fn it_ends_when_a_clean_connect_replaces_the_session() {
    let node = &mut node();
    member(node, session("first")).vanish(node);
    Device::connect(node, clean("first"));
    assert_eq!(received_by_next_member(node, clean("second")), ONLY_NEW);
}

#[test]
fn it_ends_when_the_session_expires() {
    let mut expiry = Vec::new();
    Property::SessionExpiry.put(Value::Number(10), &mut expiry);
    for (offline_s, expected) in [(5, &BOTH[..]), (15, &ONLY_NEW)] {
        let node = &mut node();
        member(node, Connect { properties: Properties::from_encoded(&expiry), ..clean("first") })
            .vanish(node);
        node.advance(Duration::from_secs(offline_s));
        assert_eq!(received_by_next_member(node, clean("second")), expected);
    }
}

#[test]
fn group_with_a_native_member_keeps_its_progress() {
    let node = &mut node();
    let mut native = node.client();
    native.send(node, &subscribe(1, "open", Start::UnorderedGroup("doors")));
    node.advance(Duration::from_secs(1));
    node.sockets.borrow_mut().reset(native.socket);
    assert_eq!(received_by_next_member(node, clean("second")), BOTH);
}

#[test]
fn filter_with_a_hash_does_not_share_with_its_parent_topic() {
    let node = &mut node();
    let wide = Device::subscribed(node, clean("wide"), "$share/doors/open/#", Qos::AtMostOnce);
    let members = [wide, member(node, clean("narrow"))];
    node.advance(Duration::from_secs(1));
    send_command(node, "new");
    assert_eq!(members.map(|mut member| member.receive(node)), [ONLY_NEW; 2]);
}

#[test]
fn its_progress_is_deleted_with_its_last_session() {
    detects(Mutation::EndedGroupKept, || {
        let node = &mut node();
        let [first, second] = ["first", "second"].map(|name| member(node, clean(name)));
        first.vanish(node);
        node.advance(Duration::from_secs(1));
        assert!(node.stat(Stat::Values) > 24);
        second.vanish(node);
        node.advance(Duration::from_secs(1));
        assert_eq!(node.stat(Stat::Values), 0);
    });
}

#[test]
fn nothing_is_left_after_all_sessions_have_expired() {
    detects(Mutation::EndedGroupKept, || {
        let mut expiry = Vec::new();
        Property::SessionExpiry.put(Value::Number(30), &mut expiry);
        let will = Some(message("gone", "x", Qos::AtLeastOnce));
        let node = &mut node();
        let connect = Connect { properties: Properties::from_encoded(&expiry), will, ..clean("first") };
        let mut device = member(node, connect);
        device.subscribe(node, "$share/all/plant/#", Qos::AtLeastOnce);
        device.subscribe(node, "plant/+", Qos::ExactlyOnce);
        device.vanish(node);
        node.advance(Duration::from_secs(60));
        let gauges = [Stat::ValueBytes, Stat::Groups, Stat::Subscriptions, Stat::Users, Stat::UsersBytes];
        assert_eq!(gauges.map(|gauge| node.stat(gauge)), [0; 5]);
    });
}

/// The deletion of the former progress begins after each number of turns that the SUBSCRIBE of the next
/// member takes.
#[test]
fn member_that_joins_during_the_deletion_gets_only_new_messages() {
    for turns in 0..30 {
        let node = &mut node();
        let first = member(node, clean("first"));
        let (mut next, _) = Device::connect(node, clean("next"));
        send_command(node, "old");
        node.sockets.borrow_mut().reset(first.peer.socket);
        node.run();
        let mut filters = Vec::new();
        let filters = Filters::encode(&[(FILTER, Some(Options(0)))], &mut filters);
        let mut bytes = Vec::new();
        Packet::Subscribe { id: 9, properties: Properties::NONE, filters }.encode(next.version, &mut bytes);
        next.peer.push(node, &bytes);
        (0..turns).for_each(|_| node.turn());
        node.now = node.now + Duration::from_millis(100);
        node.advance(Duration::from_secs(1));
        send_command(node, "new");
        assert_eq!(next.receive(node)[1..], ONLY_NEW, "after {turns} turns");
    }
}

#[test]
fn node_without_a_class_for_groups_stores_nothing_for_a_refused_member() {
    let classes = ClassSet::complete(vec![catch_all()]).unwrap().into();
    let config = ShardConfig { classes, ..ShardConfig::default() };
    let node = &mut Node::new(config, Default::default(), Default::default());
    let (mut device, _) = Device::connect(node, clean("a"));
    assert_ne!(device.subscribe(node, FILTER, Qos::AtMostOnce), ["SUBACK [0]"]);
    node.advance(Duration::from_secs(1));
    assert_eq!(node.stat(Stat::Values), 0);
}

#[test]
fn message_saves_the_progress_of_its_lane_at_once_and_that_of_the_others_within_a_minute() {
    let node = &mut node();
    let _member = member(node, clean("worker"));
    let (mut writer, _) = Device::connect(node, clean("writer"));
    node.advance(Duration::from_secs(3));
    let mut writes_during = |node: &mut Node, messages, seconds| {
        let end = |node: &mut Node| {
            let shard = node.shard.shard();
            let own = shard.config().classes.internal_class().unwrap();
            let replicas = shard.replicas().filter(|(partition, _)| partition.class == own);
            replicas.map(|(_, replica)| replica.applied().0).sum::<u64>()
        };
        let before = end(node);
        for _ in 0..messages {
            writer.publish(node, message("open", "now", Qos::AtLeastOnce));
            node.advance(Duration::from_secs(2));
        }
        node.advance(Duration::from_secs(seconds));
        end(node) - before
    };
    assert_eq!(writes_during(node, 5, 0), 5);
    assert_eq!(writes_during(node, 0, 60), 23);
}
