//! Random commands in any order, from a client that reads slowly while its topics evict messages.

use super::{Phone, connect, publish_to, subscribe};
use crate::support::Node;
use crate::tokens::{SECRET, START_S, access, claims, sign};
use multibeam_broker::config::ShardConfig;
use multibeam_node::config::LoopLimits;
use multibeam_random::Random;
use multibeam_testkit::sockets::Caps;
use multibeam_testkit::{classes_keeping, shard_config};
use multibeam_token::Claims;
use multibeam_wire::centrifuge::{
    ChannelRequest, Empty, Event, HistoryRequest, Push, RefreshRequest, Reply, Request, Response,
    StreamPosition, SubRefreshRequest, SubscribeRequest, close,
};
use std::collections::BTreeMap;
use std::time::Duration;

/// Each has a partition of its own, so its offsets have no holes. The client has no right to the last one.
const CHANNELS: [&str; 3] = ["alarm.1", "user.ann.msg", "secret"];

/// What a client expects of the node.
#[derive(Default)]
struct Expected {
    /// The commands without a reply, each with its channel.
    waiting: BTreeMap<u32, &'static str>,
    /// The offset of each channel, as an SDK would have stored it.
    offsets: BTreeMap<String, u64>,
}

impl Expected {
    fn check(&mut self, reply: Reply) {
        let channel = self.waiting.remove(&reply.id);
        assert_eq!(channel.is_some(), reply.id != 0, "no command waits for {reply:?}");
        match reply.response {
            Some(Response::Connect(result)) => {
                self.offsets = result.subs.into_iter().map(|(name, result)| (name, result.offset)).collect();
            }
            Some(Response::Subscribe(result)) => {
                assert_ne!(channel, Some("secret"));
                self.offsets.insert(channel.unwrap().into(), result.offset);
            }
            Some(Response::Unsubscribe(_)) => drop(self.offsets.remove(channel.unwrap())),
            Some(Response::History(_)) => assert_ne!(channel, Some("secret")),
            Some(Response::Push(Push { channel, event })) => match event.unwrap() {
                Event::Publication(publication) => {
                    let previous = self.offsets.insert(channel, publication.offset);
                    assert_eq!(previous, Some(publication.offset - 1), "a message is missing or repeated");
                }
                Event::Subscribe(push) => drop(self.offsets.insert(channel, push.offset)),
                Event::Unsubscribe(_) => drop(self.offsets.remove(&channel)),
                Event::Join(_) | Event::Leave(_) => {}
            },
            Some(_) | None => {}
        }
    }
}

fn connection_token(random: &mut Random) -> String {
    let rights = ["alarm.*", "user.ann.msg", "$presence.alarm.1"].map(str::to_owned).to_vec();
    let topics = CHANNELS[..2].iter().filter(|_| random.below(4) == 0).map(|it| (*it).to_owned()).collect();
    sign(&Claims { publish: rights.clone(), subscribe: rights, topics, exp: START_S + 3600, ..claims("ann") })
}

/// Some of these tokens have expired, and others expire during a run.
fn subscription_token(channel: &str, random: &mut Random) -> String {
    let subscription = Some(channel.replace("secret", "other"));
    let exp = START_S + random.between(1, 20);
    sign(&Claims { sub: "ann".into(), iat: Some(START_S), exp, subscription, ..Claims::default() })
}

fn body(random: &mut Random) -> Vec<u8> {
    vec![7; [0, 10, 1000, 5000, 70_000][random.below(5) as usize]]
}

fn request(name: &str, random: &mut Random) -> Request {
    let channel = name.to_owned();
    let epoch = ["3", "3", "3", "2", "4", "_"][random.below(6) as usize].to_owned();
    let offset = if random.below(20) == 0 { u64::MAX } else { random.below(30) };
    match random.below(12) {
        0..=3 => Request::Subscribe(SubscribeRequest {
            token: if random.below(3) == 0 { subscription_token(name, random) } else { String::new() },
            recover: random.below(2) == 0,
            epoch,
            offset,
            join_leave: random.below(3) == 0,
            flags: random.below(3).cast_signed(),
            ..subscribe(name)
        }),
        4 => Request::Unsubscribe(ChannelRequest { channel }),
        5 => publish_to(name, body(random)),
        6 | 7 => Request::History(HistoryRequest {
            channel,
            limit: random.below(5) as i32 - 1,
            since: (random.below(2) == 0).then_some(StreamPosition { offset, epoch }),
            reverse: random.below(2) == 0,
        }),
        8 if random.below(2) == 0 => Request::Presence(ChannelRequest { channel }),
        8 => Request::PresenceStats(ChannelRequest { channel }),
        9 => Request::SubRefresh(SubRefreshRequest { channel, token: subscription_token(name, random) }),
        10 => Request::Refresh(RefreshRequest { token: connection_token(random) }),
        _ => Request::Rpc(Empty {}),
    }
}

/// Returns how many commands were answered.
fn run(seed: u64) -> u32 {
    let random = &mut Random::new(seed);
    let config = ShardConfig {
        classes: classes_keeping(4),
        presence: ["alarm.*".into()].into(),
        access: access(SECRET, START_S),
        ..shard_config()
    };
    let node = &mut Node::new(config, LoopLimits::default(), Caps { tx_bytes: 4096, ..Caps::default() });
    let mut writer = Phone::open(node, "");
    let writer_claims =
        Claims { publish: vec![">".into()], topics: Vec::new(), exp: START_S + 3600, ..claims("bob") };
    writer.ask(node, connect(&sign(&writer_claims)));

    let mut phone = Phone::open(node, "");
    let mut expected = Expected::default();
    expected.waiting.insert(phone.queue(connect(&connection_token(random))), "");
    for _ in 0..150 {
        let channel = CHANNELS[random.below(5) as usize / 2];
        match random.below(10) {
            0..=3 => drop(expected.waiting.insert(phone.queue(request(channel, random)), channel)),
            4 | 5 => drop(writer.ask(node, publish_to(channel, body(random)))),
            6 => node.advance(Duration::from_millis(random.below(1500))),
            7 => phone.exchange(node).into_iter().for_each(|reply| expected.check(reply)),
            _ => {
                let replies = phone.step(node, random.below(3000) as usize);
                replies.into_iter().flatten().for_each(|reply| expected.check(reply));
            }
        }
        node.shard.check();
    }
    for _ in 0..20 {
        phone.exchange(node).into_iter().for_each(|reply| expected.check(reply));
        if expected.waiting.is_empty() {
            break;
        }
        node.advance(Duration::from_millis(500));
    }
    let reason = String::from_utf8_lossy(&phone.websocket.close_reason);
    match phone.websocket.close_status {
        // A server-side subscription has had a gap.
        Some(status) => assert_eq!(status, close::INSUFFICIENT_STATE, "{reason}"),
        None => assert_eq!(expected.waiting, BTreeMap::new(), "commands have no reply"),
    }
    phone.last_id - expected.waiting.len() as u32
}

#[test]
fn each_command_has_one_reply_and_no_gap_is_silent() {
    let mut answered = 0;
    for seed in 0..200 {
        println!("seed {seed}");
        answered += run(seed);
    }
    assert!(answered > 8000, "only {answered} commands were answered");
}
