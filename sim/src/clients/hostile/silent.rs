//! Clients that look dead: one sends nothing more, one sends heartbeats and acknowledges nothing. The node
//! monitor checks when the node closes them (P8).

use super::raw::Raw;
use crate::random::Random;
use multibeam_wire::{Payload, Seq};
use std::time::Duration;

const WIDE: u16 = u16::MAX;

/// Reads and never sends again.
pub(super) async fn mute(raw: &mut Raw, random: &mut Random) {
    let mut bytes = raw.hello(random.number(), WIDE);
    bytes.extend(raw.subscribe(random.length(0..=9), WIDE));
    raw.send(&bytes).await;
    raw.wait_for_close().await;
}

/// Sends heartbeats and never acknowledges.
pub(super) async fn never_acks(raw: &mut Raw, random: &mut Random) {
    raw.end.allowed = true;
    raw.client.ack = Some(Seq(0));
    let mut bytes = raw.hello(random.number(), WIDE);
    bytes.extend(raw.subscribe(random.length(0..=9), WIDE));
    raw.send(&bytes).await;
    for _ in 0..80 {
        if raw.listen(Duration::from_millis(100)).await {
            return;
        }
        let beat = raw.frame(&Payload::Heartbeat, WIDE);
        raw.send(&beat).await;
    }
}
