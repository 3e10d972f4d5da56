//! Clients that keep to the protocol and cause as much work as they can. The node handles their frames in
//! portions, between those of others (P11).

use super::raw::Raw;
use crate::random::Random;
use multibeam_wire::{Payload, Publish, Start, Subscribe, SubscriptionId};
use std::time::Duration;

const WIDE: u16 = u16::MAX;

/// Filters that match all topics of three segments.
const FILTERS: &[&str] =
    &["flood.>", "flood.*.>", "*.a.>", "*.*.b", "flood.*.b", "*.a.b", "flood.a.*", "*.*.*", "*.a.*"];

/// Time for the node to handle everything.
const PATIENCE: Duration = Duration::from_secs(2);

/// Sends thousands of the smallest frames at once, or of those that ask for an answer.
pub(super) async fn frames(raw: &mut Raw, random: &mut Random) {
    raw.end.allowed = true;
    // With an even id the client gets compact headers: two bytes a frame.
    let hello = raw.hello(2 * random.range(1..=1_000_000), WIDE);
    raw.send(&hello).await;
    if raw.listen(Duration::from_millis(300)).await {
        return;
    }
    let count = random.range(1_000..=4_000);
    // A PING has eight times as many bytes.
    let (payload, count) =
        if random.chance(50) { (Payload::Heartbeat, count) } else { (Payload::Ping, count / 8) };
    let bytes: Vec<u8> = (0..count).flat_map(|_| raw.frame(&payload, WIDE)).collect();
    raw.send(&bytes).await;
    raw.listen(PATIENCE).await;
}

/// Subscribes to many filters, and publishes messages that all of them match.
pub(super) async fn filters(raw: &mut Raw, random: &mut Random) {
    raw.end.allowed = true;
    let mut bytes = raw.hello(random.number(), WIDE);
    for (subscription, topic) in (1..).zip(FILTERS) {
        let start = random.pick(&[Start::New, Start::First]);
        let subscribe =
            Subscribe { subscription: SubscriptionId(subscription), topic, start, presence: true };
        bytes.extend(raw.frame(&Payload::Subscribe(subscribe), WIDE));
    }
    for number in 1..=random.range(10..=100) {
        bytes.extend(raw.frame(&Payload::Publish(Publish::new(number, "flood.a.b", b"x")), WIDE));
    }
    raw.send(&bytes).await;
    raw.listen(PATIENCE).await;
}
