//! Meters: one user fills the budgets for messages and topics, with readings and with topics that it uses
//! only once.
//!
//! - K1: its gateway also subscribes to the replies, and waits for each batch of them. So it keeps up, and
//!   must get them all.
//! - K2: first it sends a command to a sleeping device, and abandons a logger that subscribes to all its
//!   topics. The command is then the oldest message of the largest user, and only its mark keeps it.
//! - K3: no publish is refused for a limit, although the inboxes on disk do not fit into the memory.

use super::{ORACLE, User};
use crate::clients::workload::mqtt::{Link, SESSION_EXPIRY_S};
use multibeam_wire::mqtt::{Packet, Publish, Qos, Version, reason};

const COMMAND: &str = "meters/valve/command";

/// The topics of one batch that are used only once, by their second segments. A batch takes about a twentieth
/// of each budget.
const REPLIES: usize = 140;
const ONE_TIME_TOPICS: [(&str, usize); 3] = [("inbox", 50), ("event", 5), ("reply", REPLIES)];

const READINGS: usize = 40;
const READING: &[u8] = &[0; 2_000];

/// Once the budgets are full, so many batches turn them over once more.
const BATCHES_DURING_FAULTS: u32 = 25;

pub(super) async fn run(user: &User) {
    for (client_id, filter) in [("logger", "meters/#"), ("valve", "meters/valve/+")] {
        while subscribe_and_leave(user, client_id, filter).await.is_none() {}
    }
    while send_command(user).await.is_none() {}
    let before_faults = (BATCHES_DURING_FAULTS..).take_while(|_| user.is_filling());
    let mut batches = before_faults.chain(0..BATCHES_DURING_FAULTS);
    while send_batches(user, &mut batches).await.is_none() {}
    while receive_command(user).await.is_none() {}
}

async fn subscribe_and_leave(user: &User, client_id: &str, filter: &str) -> Option<()> {
    let mut link = user.connect(client_id, SESSION_EXPIRY_S).await?;
    link.join(filter, Qos::AtLeastOnce).await?;
    link.disconnect(reason::SUCCESS).await;
    Some(())
}

async fn send_command(user: &User) -> Option<()> {
    let mut link = user.connect("gateway", 0).await?;
    link.send(&message(COMMAND, 1, b"close")).await?;
    link.wait_for(|packet| matches!(packet, Packet::Ack(ack) if ack.reason == reason::SUCCESS).then_some(()))
        .await
}

/// The device does not acknowledge the command, so each attempt has to get it.
async fn receive_command(user: &User) -> Option<()> {
    let mut link = user.connect("valve", SESSION_EXPIRY_S).await?;
    link.wait_for(|packet| matches!(packet, Packet::Publish(_)).then_some(())).await
}

async fn send_batches(user: &User, batches: impl Iterator<Item = u32>) -> Option<()> {
    let mut link = user.connect("gateway", 0).await?;
    for filter in ["$gap", "meters/reply/+"] {
        link.join(filter, Qos::AtMostOnce).await?;
    }
    for batch in batches {
        send_batch(user, &mut link, batch).await?;
        user.stage.pause(0..=if user.is_filling() { 200 } else { 600 }).await;
    }
    link.disconnect(reason::SUCCESS).await;
    Some(())
}

/// Returns once all its messages are acknowledged, and all its replies have come back.
async fn send_batch(user: &User, link: &mut Link, batch: u32) -> Option<()> {
    let mut messages: Vec<_> =
        (0..READINGS).map(|meter| (format!("meters/reading/{meter}"), READING)).collect();
    let payload = batch.to_le_bytes();
    for (kind, count) in ONE_TIME_TOPICS {
        messages.extend((0..count).map(|index| (format!("meters/{kind}/{batch:012}-{index}"), &payload[..])));
    }
    let mut bytes = Vec::new();
    for (id, (topic, payload)) in (1..).zip(&messages) {
        message(topic, id, payload).encode(Version::V5, &mut bytes);
    }
    link.send_bytes(&bytes).await?;

    let mut missing = messages.len() + REPLIES;
    let count = |packet: Packet<'_>| {
        if let Packet::Ack(ack) = packet {
            missing -= 1;
            // Later, a fault may fill the disk.
            if ack.reason == reason::QUOTA_EXCEEDED && user.is_filling() {
                user.shared().fail(ORACLE, "a full node has refused a publish of the meters");
            }
        } else if let Packet::Publish(publish) = packet {
            missing -= usize::from(publish.payload == payload);
            if publish.topic == "$gap" {
                let gap = String::from_utf8_lossy(publish.payload);
                user.shared().fail(ORACLE, format!("a subscriber that keeps up has got the gap {gap}"));
            }
        }
        (missing == 0).then_some(())
    };
    link.wait_for(count).await
}

fn message<'a>(topic: &'a str, id: u16, payload: &'a [u8]) -> Packet<'a> {
    Packet::Publish(Publish { qos: Qos::AtLeastOnce, topic, id, payload, ..Publish::default() })
}
