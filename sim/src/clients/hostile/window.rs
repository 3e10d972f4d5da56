//! Clients that follow the protocol with a window of zero, or next to zero. The client monitor checks what
//! the node sends (P7).

use super::raw::Raw;
use crate::random::Random;
use multibeam_wire::{CloseCode, Payload};
use std::time::Duration;

/// The window starts at zero and grows.
pub(super) async fn tiny(raw: &mut Raw, random: &mut Random) {
    raw.end.allowed = true;
    let mut bytes = raw.hello(random.number(), 0);
    bytes.extend(raw.subscribe(random.length(0..=9), 0));
    raw.send(&bytes).await;
    let mut window = 0;
    for round in 0..random.range(8..=20) {
        if raw.listen(Duration::from_millis(100)).await {
            return;
        }
        if round >= 3 {
            window = random.pick(&[window, window, 1, 4, 64]).max(window);
        }
        let update = raw.frame(&Payload::WindowUpdate, window);
        raw.send(&update).await;
    }
    leave(raw, window).await;
}

/// The window stays at zero: no message may arrive, and the node has no reason to close.
pub(super) async fn zero(raw: &mut Raw, random: &mut Random) {
    raw.end.allowed = true;
    let mut bytes = raw.hello(random.number(), 0);
    bytes.extend(raw.subscribe(random.length(0..=9), 0));
    raw.send(&bytes).await;
    for _ in 0..random.range(10..=60) {
        if raw.listen(Duration::from_millis(100)).await {
            return;
        }
        let beat = raw.frame(&Payload::Heartbeat, 0);
        raw.send(&beat).await;
    }
    leave(raw, 0).await;
}

async fn leave(raw: &mut Raw, window: u16) {
    let bye = raw.frame(&Payload::bye(CloseCode::Normal), window);
    raw.send(&bye).await;
    raw.listen(Duration::from_secs(2)).await;
}
