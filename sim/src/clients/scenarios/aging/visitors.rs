//! Visitors: clients that never return, and leave sessions or retained messages until their budget refuses
//! them.
//!
//! These budgets evict nothing. But all of it expires after a week, so after the faults there has to be room
//! for new visitors.

use super::User;
use crate::clients::workload::mqtt::encode_numbers;
use crate::plan::aged::WEEK_S;
use crate::platform::Phase;
use multibeam_wire::mqtt::{Options, Packet, Properties, Property, Publish, Qos, reason};
use std::cell::Cell;

/// A session has this many subscriptions with long filters, which take about 16 KB.
const SUBSCRIPTIONS: usize = 64;
const VALUE: &[u8] = &[0; 16_000];

/// The visitors that have to fit after the faults. A full budget has no room for so many.
const LATER_VISITORS: usize = 8;

pub(super) async fn leave_sessions(user: &User) {
    visit(user, leave_session).await;
}

pub(super) async fn leave_values(user: &User) {
    visit(user, leave_value).await;
}

/// `leave` gets the number of a visitor, and returns `None` unless the node has stored all that this visitor
/// leaves.
async fn visit(user: &User, leave: impl AsyncFn(&User, u32) -> Option<()>) {
    let visitors = Cell::new(0);
    let visit_once = async || {
        let is_stored = leave(user, visitors.replace(visitors.get() + 1)).await.is_some();
        if !is_stored {
            user.stage.pause(1_000..=2_000).await;
        }
        is_stored
    };
    let fill = async || {
        while user.is_filling() {
            visit_once().await;
        }
    };
    let fill_four_times = async || tokio::join!(fill(), fill(), fill(), fill());
    // With five nodes and slow disks, fewer visitors would not fill a budget before their first sessions
    // expire.
    let fill_if_slow = async {
        if user.shared().plan.cluster.is_slow() {
            tokio::join!(fill_four_times(), fill_four_times());
        }
    };
    tokio::join!(fill_four_times(), fill_four_times(), fill_if_slow);
    user.shared().world.wait_for_phase(Phase::Healing).await;
    for _ in 0..LATER_VISITORS {
        while !visit_once().await {}
    }
}

async fn leave_session(user: &User, visitor: u32) -> Option<()> {
    let mut link = user.connect(&format!("visitor-{visitor}"), WEEK_S).await?;
    let filters: Vec<_> = (0..SUBSCRIPTIONS).map(|index| format!("meters/offer/{index:0220}")).collect();
    let filters: Vec<_> = filters.iter().map(|filter| (filter.as_str(), Options(1))).collect();
    link.subscribe(1, &filters, Properties::NONE).await?;
    let is_granted = |packet: Packet<'_>| {
        let Packet::SubAck { reasons, .. } = packet else { return None };
        Some(reasons.iter().all(|reason| *reason == Qos::AtLeastOnce as u8))
    };
    link.wait_for(is_granted).await?.then_some(())
}

async fn leave_value(user: &User, visitor: u32) -> Option<()> {
    let mut link = user.connect(&format!("beacon-{visitor}"), 0).await?;
    let properties = encode_numbers(&[(Property::MessageExpiry, WEEK_S)]);
    let publish = Publish {
        qos: Qos::AtLeastOnce,
        id: 1,
        is_retained: true,
        topic: &format!("meters/inbox/beacon-{visitor}"),
        properties: Properties::from_encoded(&properties),
        payload: VALUE,
        ..Publish::default()
    };
    link.send(&Packet::Publish(publish)).await?;
    let is_stored = |packet: Packet<'_>| {
        let Packet::Ack(ack) = packet else { return None };
        Some(ack.reason == reason::SUCCESS)
    };
    link.wait_for(is_stored).await?.then_some(())
}
