//! Hostile clients: they break the protocol, or use it to its limits. The result of each connection goes into
//! the history for P9.
//!
//! They are one user. In plans with tokens they share a subject and have many addresses; in other plans they
//! share an address. Only the floods in `disk` use several subjects.

mod centrifuge;
mod churn;
mod crowd;
mod disk;
mod flood;
mod kinds;
mod mqtt;
mod raw;
mod silent;
mod tokens;
mod user;
mod window;

use crate::clients::Shared;
use crate::history::{HostileEnd, What};
use crate::plan::{HostileKind, HostilePlan, TransportKind};
use crate::random::Random;
use raw::Raw;

use std::rc::Rc;
use std::time::Duration;

/// A token of the hostile user, if the plan has tokens.
fn token(shared: &Shared) -> Option<String> {
    token_of(shared, "hostile")
}

fn token_of(shared: &Shared, subject: &str) -> Option<String> {
    shared.plan.node.tokens.as_ref().map(|_| crate::plan::tokens::token(subject, 3600).0)
}

/// Runs the host of hostile clients until it is killed.
pub async fn run_host(shared: Rc<Shared>) {
    for (index, plan) in shared.plan.hostile.iter().enumerate() {
        let now_ms = shared.time_us() / 1000;
        if let Some(wait) = plan.start_ms.checked_sub(now_ms) {
            let shared = Rc::clone(&shared);
            let plan = plan.clone();
            tokio::task::spawn_local(async move {
                tokio::time::sleep(Duration::from_millis(wait)).await;
                attack(shared, index, plan).await;
            });
        }
    }
    std::future::pending().await
}

async fn attack(shared: Rc<Shared>, index: usize, plan: HostilePlan) {
    let began_us = shared.time_us();
    let mut random = Random::new(plan.seed, "attack");
    let node = random.length(0..=shared.plan.cluster.nodes - 1);
    if let HostileKind::Crowd(crowd) = plan.kind {
        return crowd::act(&shared, node, crowd, &mut random).await;
    }
    if let HostileKind::Flood(flood) = plan.kind {
        return user::act(&shared, flood, &mut random).await;
    }
    if plan.kind == HostileKind::HttpTokenAbuse {
        return tokens::act_over_http(&shared, node, &mut random).await;
    }
    if plan.kind == HostileKind::Mqtt {
        return mqtt::act(&shared, node, &mut random).await;
    }
    if plan.kind == HostileKind::Centrifuge {
        return centrifuge::act(&shared, node, &mut random).await;
    }
    // A client that shuts down its socket would not finish a handshake.
    let is_plain = shared.plan.node.tls.is_none()
        || matches!(plan.kind, HostileKind::BrokenTransport | HostileKind::HalfClose);
    let transport = if is_plain { TransportKind::Plain } else { random.pick(TransportKind::ALL) };
    let label = format!("{index} {transport:?} {:?}", plan.kind);
    let Some(mut raw) = Raw::connect_by(&shared, node, label, transport).await else { return };
    if plan.kind == HostileKind::TokenAbuse {
        return tokens::act(&mut raw, node, &mut random).await;
    }
    kinds::act(&mut raw, plan.kind, &mut random).await;
    shared.record(What::HostileEnd(HostileEnd { node, began_us, ..raw.into_end() }));
}
