//! Floods that aim at the disk (P7, P11): copies for many inboxes, large messages, stored MQTT sessions and
//! groups, and reads. In plans with tokens, each connection has one of several subjects.

use super::raw::Raw;
use super::token_of;
use crate::clients::Shared;
use crate::clients::workload::mqtt::{Link, encode_numbers};
use crate::plan::TransportKind;
use crate::random::Random;
use multibeam_testkit::raw_client::subscribe;
use multibeam_wire::limits::BODY_BYTES_MAX;
use multibeam_wire::mqtt::{self, Connect, Options, Properties, Property, Qos, Version};
use multibeam_wire::{Keys, Payload, Publish, Start};
use std::rc::Rc;
use std::time::Duration;

const WIDE: u16 = u16::MAX;

const INBOXES: &str = "flood.*";

/// How long the node keeps a session, and delays its will. That is longer than any run.
const SESSION_S: u32 = 3_600;

/// Each subject gets seven eighths of what the others have left of a budget, so a few more would leave
/// nothing of the small ones here.
const SUBJECTS: [&str; 2] = ["hostile", "accomplice"];

/// The size of its messages. Ordinary plans have such small buffers that large ones would take most of the
/// time of a run.
fn body(shared: &Shared) -> Vec<u8> {
    vec![b'x'; if shared.plan.scenario.is_some() { 3_000 } else { 20 }]
}

async fn open(shared: &Rc<Shared>, label: &str, random: &mut Random) -> Option<(Raw, Vec<u8>)> {
    let mut raw = Raw::connect(shared, 0, label.to_owned()).await?;
    let hello = raw.hello_with(token_of(shared, random.pick(&SUBJECTS)), random.number(), WIDE);
    Some((raw, hello))
}

/// Returns a connection, and the frames for it: a few publishes, each for many inboxes.
pub(super) async fn fill_inboxes(shared: &Rc<Shared>, random: &mut Random) -> Option<(Raw, Vec<u8>)> {
    let (mut raw, mut bytes) = open(shared, "Inboxes", random).await?;
    let count: u64 = if shared.plan.scenario.is_some() { 64 } else { 8 };
    let keys: Vec<String> = (0..count).map(|key| key.to_string()).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    let body = body(shared);
    for round in 0..8 {
        let publish = Publish { keys: Keys::new(&keys), ..Publish::new(1 + round * count, INBOXES, &body) };
        bytes.extend(raw.frame(&Payload::Publish(publish), WIDE));
    }
    Some((raw, bytes))
}

/// Returns a connection, and the frames for it: large messages, each for many inboxes. In an ordinary plan,
/// there is only one for two inboxes, and none unless the buffers of the plan suit large messages.
pub(super) async fn send_large(shared: &Rc<Shared>, random: &mut Random) -> Option<(Raw, Vec<u8>)> {
    let plan = &shared.plan;
    let has_large = plan.workload.publishers.iter().any(|publisher| publisher.large_percent > 0);
    let (rounds, count, body_bytes) = match plan.scenario {
        Some(_) if plan.node.store.is_some() => (1, 64, 4 * BODY_BYTES_MAX),
        Some(_) => (2, 16, BODY_BYTES_MAX + 1),
        None => (has_large.into(), 2, BODY_BYTES_MAX + 1),
    };
    let mut raw = Raw::connect(shared, 0, "LargeMessages".to_owned()).await?;
    let mut bytes = raw.hello(random.number(), WIDE);
    let keys: Vec<String> = (0..count).map(|key: u64| key.to_string()).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    for round in 0..rounds {
        for piece in vec![b'x'; body_bytes].chunks(16 << 10) {
            bytes.extend(raw.frame(&Payload::Body(piece), WIDE));
        }
        let publish = Publish { keys: Keys::new(&keys), ..Publish::new(1 + round * count, INBOXES, &[]) };
        bytes.extend(raw.frame(&Payload::Publish(publish), WIDE));
    }
    Some((raw, bytes))
}

/// Begins shared subscriptions with new names, and vanishes at any step of each.
pub(super) async fn leave_groups(shared: &Shared, random: &mut Random) -> Option<()> {
    for _ in 0..if shared.plan.scenario.is_some() { 10 } else { 1 } {
        let mut link = Link::open(shared, 0, TransportKind::Plain, Version::V5).await?;
        let token = token_of(shared, random.pick(&SUBJECTS));
        let connect = Connect {
            version: Version::V5,
            is_clean: true,
            // The model of the kernel has no TCP keep-alive that would end the connection.
            keep_alive_s: 10,
            username: token.as_ref().map(|_| "token"),
            password: token.as_deref().map(str::as_bytes),
            ..Connect::default()
        };
        link.connect(connect).await?;
        let filter = format!("$share/flood-{}/flood/jobs", random.number() as u32);
        link.subscribe(1, &[(&filter, Options(1))], Properties::NONE).await?;
        link.idle(Duration::from_millis(random.range(0..=400))).await?;
    }
    Some(())
}

/// Returns a connection, and the frames for it: subscriptions to all inboxes from their beginning.
pub(super) async fn read_histories(shared: &Rc<Shared>, random: &mut Random) -> Option<(Raw, Vec<u8>)> {
    let (mut raw, mut bytes) = open(shared, "Histories", random).await?;
    for number in 1..=4 {
        bytes.extend(raw.frame(&subscribe(number, INBOXES, Start::First), WIDE));
    }
    Some((raw, bytes))
}

/// Opens persistent sessions and disconnects from them, until one is refused.
pub(super) async fn leave_sessions(shared: &Shared, random: &mut Random) -> Option<()> {
    let body = body(shared);
    let expiry = encode_numbers(&[(Property::SessionExpiry, SESSION_S)]);
    let delay = encode_numbers(&[(Property::WillDelay, SESSION_S)]);
    let will = mqtt::Publish {
        is_duplicate: false,
        qos: Qos::AtMostOnce,
        is_retained: false,
        topic: "flood/will",
        id: 0,
        properties: Properties::from_encoded(&delay),
        payload: &body,
    };
    for _ in 0..if shared.plan.scenario.is_some() { 40 } else { 2 } {
        let mut link = Link::open(shared, 0, TransportKind::Plain, Version::V5).await?;
        let token = token_of(shared, random.pick(&SUBJECTS));
        let connect = Connect {
            version: Version::V5,
            client_id: &format!("h{}", random.number()),
            username: token.as_ref().map(|_| "token"),
            password: token.as_deref().map(str::as_bytes),
            properties: Properties::from_encoded(&expiry),
            will: Some(will),
            ..Connect::default()
        };
        link.connect(connect).await?;
        link.idle(Duration::from_millis(10)).await?;
    }
    Some(())
}
