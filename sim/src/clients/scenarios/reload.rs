//! Reload: all limits that can change at run time are changed at each node, again and again.
//!
//! The shards use the new values, and no connection ends. The oracles of the workload show that no message is
//! lost.

use super::{Stage, connected, eventually};
use crate::clients::workload::{get, request};
use multibeam_node::config::{NodeConfig, Reload};
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};

/// The rate of admissions after the first reload, and after every second one.
const RATE: u32 = 777;

pub(super) fn add_source(config: &mut NodeConfig) {
    let mut changed = config.clone();
    let shard = &mut changed.shard;
    let limits = &mut changed.limits;
    shard.admissions_per_second = RATE;
    shard.users_bytes_max = 1 << 30;
    shard.subscriptions_max = 500;
    shard.topics_bytes_max = 16 << 20;
    shard.groups_bytes_max = 1 << 20;
    shard.hello_timeout /= 2;
    shard.ack_timeout *= 2;
    shard.publish_deadline = shard.publish_deadline / 10 * 9;
    shard.goaway_spread /= 2;
    limits.connections_max = 500;
    limits.stop_deadline /= 2;
    alternate(config, changed);
}

/// Makes each reload switch between the present settings and `changed`.
fn alternate(config: &mut NodeConfig, changed: NodeConfig) {
    let versions = Mutex::new([config.clone(), changed]);
    let load = move || {
        let mut versions = versions.lock().unwrap_or_else(PoisonError::into_inner);
        versions.reverse();
        Ok(versions[0].clone())
    };
    config.reload = Some(Reload { load: Arc::new(load), requested: Arc::default() });
}

pub(super) async fn run(stage: Rc<Stage>) -> Result<(), String> {
    let clients = [0, 1, 2].map(|node| stage.client(node));
    for (client, _) in &clients {
        connected(client).await;
    }
    for _ in 0..30 {
        stage.pause(0..=400).await;
        request(stage.shared.name(stage.draw(0..=2) as usize), "POST", "/reload").await;
    }
    for node in (0..3).map(|node| stage.shared.name(node)) {
        eventually(async || {
            let answer = request(node, "POST", "/reload").await.unwrap_or_default();
            stage.pause(50..=50).await;
            let metrics = get(node, "/metrics").await.unwrap_or_default();
            let rates = metrics.lines().filter(|line| line.starts_with("multibeam_admissions_max"));
            let rate: u32 = rates.filter_map(|line| line.rsplit(' ').next()?.parse::<u32>().ok()).sum();
            if rate == RATE {
                Ok(())
            } else {
                Err(format!("{node} admits {rate} clients a second after {answer:?}"))
            }
        })
        .await?;
    }
    let reconnected = clients.iter().filter(|(_, attempts)| attempts.count() > 1).count();
    if reconnected > usize::from(stage.is_rough) {
        Err(format!("{reconnected} clients had to reconnect"))
    } else {
        Ok(())
    }
}
