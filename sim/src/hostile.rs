//! Hostile clients: they break the protocol, or use it to its limits. The result of each connection goes into
//! the history for P9.
//!
//! They are one user. In plans with tokens they share a subject and have many addresses; in other plans they share an address. Only the
//! floods in `disk` use several subjects.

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

use crate::history::What;
use crate::plan::{HOSTILE_HOST, HostileKind, HostilePlan, TransportKind};
use crate::random::Random;
use crate::world::World;
use raw::Raw;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

/// Addresses of the hostile user in plans with tokens.
const ADDRESSES: u16 = 8;

/// A token of the hostile user, if the plan has tokens.
fn token(world: &World) -> Option<String> {
    token_of(world, "hostile")
}

fn token_of(world: &World, subject: &str) -> Option<String> {
    world.plan.node.tokens.as_ref().map(|_| crate::plan::tokens::token(subject, 3600).0)
}

/// The address of a peer as a node sees it. A simulated host has only one, so those of the hostile user are made up here.
pub(crate) fn apparent_address(has_tokens: bool, peer: SocketAddr) -> SocketAddr {
    if !has_tokens || peer.ip() != turmoil::lookup(crate::run::CLIENTS[HOSTILE_HOST]) {
        return peer;
    }
    (Ipv4Addr::new(10, 66, (peer.port() % ADDRESSES) as u8, 1), peer.port()).into()
}

/// Runs the host of hostile clients until it is killed.
pub async fn run_host(world: Rc<World>) {
    world.processes.borrow_mut()[HOSTILE_HOST] += 1;
    for (index, plan) in world.plan.hostile.iter().enumerate() {
        let now_ms = world.time_us() / 1000;
        if let Some(wait) = plan.start_ms.checked_sub(now_ms) {
            let world = Rc::clone(&world);
            let plan = plan.clone();
            tokio::task::spawn_local(async move {
                tokio::time::sleep(Duration::from_millis(wait)).await;
                attack(world, index, plan).await;
            });
        }
    }
    std::future::pending().await
}

async fn attack(world: Rc<World>, index: usize, plan: HostilePlan) {
    let began_us = world.time_us();
    let disturbed_before = world.disturbed.get() > 0;
    let disturbances = world.disturbances.get();
    let mut random = Random::new(plan.seed, "attack");
    let node = random.length(0..=world.plan.cluster.nodes - 1);
    if let HostileKind::Crowd(crowd) = plan.kind {
        return crowd::act(&world, node, crowd, &mut random).await;
    }
    if let HostileKind::Flood(flood) = plan.kind {
        return user::act(&world, flood, &mut random).await;
    }
    if plan.kind == HostileKind::HttpTokenAbuse {
        return tokens::act_over_http(&world, node, &mut random).await;
    }
    if plan.kind == HostileKind::Mqtt {
        return mqtt::act(&world, node, &mut random).await;
    }
    // A client that shuts down its socket would not finish a handshake.
    let is_plain = world.plan.node.tls.is_none()
        || matches!(plan.kind, HostileKind::BrokenTransport | HostileKind::HalfClose);
    let transport = if is_plain { TransportKind::Plain } else { random.pick(TransportKind::ALL) };
    let label = format!("{index} {transport:?} {:?}", plan.kind);
    let Some(mut raw) = Raw::connect_by(&world, node, label, transport).await else { return };
    if plan.kind == HostileKind::TokenAbuse {
        return tokens::act(&mut raw, node, &mut random).await;
    }
    kinds::act(&mut raw, plan.kind, &mut random).await;
    let mut end = raw.into_end();
    end.disturbed |= disturbed_before || disturbances != world.disturbances.get();
    end.disturbed |=
        world.nodes[node].incarnation().is_some_and(|process| process.pause.is_suspended_since(began_us));
    world.record(What::HostileEnd(end));
}
