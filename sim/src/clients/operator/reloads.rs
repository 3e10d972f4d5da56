//! Has the nodes reload their settings, which differ each time. A node has to report the change, whatever
//! happens to its cluster.
//!
//! If the plan has logins, each version of the settings also has a user of its own. The next version deletes
//! that user or takes its rights away, and its open connection must then lose its access (P13).

use super::{Operator, logins};
use crate::plan::OperatorTask;
use multibeam_node::config::{NodeConfig, Reload};
use multibeam_token::Users;
use multibeam_wire::mqtt::{Packet, Publish, Qos, Version};
use serde_json::Value;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use turmoil::net::TcpStream;

/// Each reload raises this setting by one, so its value is the number of the version. No run is long enough
/// to notice it.
const SETTING: &str = "limits.group_expiry_ms";

const PASSWORD: &str = "secret";
const HASH: &str = "$6$hu9SiiNZC+TTU9X9$2N1Jksc4olVJXGrWVfnvKtTJHFzVksXG3gwvuJRVNI\
    4G+lFVMWO3U9KXICiiclkGDoD2s1SJzfskVICCqvZy9w==";

const TOPIC: &str = "operator/listed";
const PUBACK_MAX: Duration = Duration::from_secs(3);

pub(crate) fn add_reload_source(config: &mut NodeConfig) {
    let latest = Mutex::new(config.clone());
    let load = move || {
        let mut latest = latest.lock().unwrap_or_else(PoisonError::into_inner);
        latest.shard.group_expiry += Duration::from_millis(1);
        if latest.auth.backend.is_some() {
            latest.auth.policy.users = Arc::new(users_of(latest.shard.group_expiry.as_millis() as u64));
        }
        Ok(latest.clone())
    };
    config.reload = Some(Reload { load: Arc::new(load), requested: Arc::default() });
}

fn user_of(version: u64) -> String {
    format!("listed-{version}")
}

/// The previous user keeps either its password or its rights, so that each of the two files is tested by
/// itself.
fn users_of(version: u64) -> Users {
    let password = |version| format!("{}:{HASH}\n", user_of(version));
    let rights = |version| format!("user {}\ntopic {TOPIC}\n", user_of(version));
    let mut passwords = password(version);
    let mut access_list = rights(version);
    if version % 4 < 2 {
        passwords += &password(version - 1);
    } else {
        access_list += &rights(version - 1);
    }
    let users = Users::default().with_passwords(&passwords);
    users.and_then(|users| users.with_access_list(&access_list)).expect("the files are valid")
}

pub(super) async fn run(operator: &Operator) {
    while !operator.are_faults_over() {
        _ = change_settings(operator, operator.any_node()).await;
        operator.stage.pause(300..=1_500).await;
    }
    operator.insist_everywhere(change_settings).await;
}

async fn change_settings(operator: &Operator, node: usize) -> Result<(), String> {
    let user = user_of(reload(operator, node).await?);
    if !operator.shared().plan.operator.contains(&OperatorTask::Logins) {
        return Ok(());
    }
    let mut stream = logins::connect(operator, node, &user, PASSWORD).await?;
    if !publishes(&mut stream).await {
        return Err(format!("the publish of {user} was not acknowledged"));
    }
    reload(operator, node).await?;
    // A shard checks its clients over several turns, so the first publish may still come before that.
    if publishes(&mut stream).await {
        operator.stage.pause(300..=300).await;
        if publishes(&mut stream).await {
            operator.fail(format!("{user} still publishes after a reload has ended its access"));
        }
    }
    Ok(())
}

/// Returns the number of the new version.
async fn reload(operator: &Operator, node: usize) -> Result<u64, String> {
    let answer = operator.call(node, "POST /reload", Value::Null).await?;
    let change = &answer.json()["changes"][0];
    if change["key"] != SETTING {
        operator.fail(format!("a change of {SETTING} was answered with {}", answer.describe()));
    }
    change["to"].as_u64().ok_or_else(|| answer.describe())
}

/// Whether a message at QoS 1 is acknowledged.
async fn publishes(stream: &mut TcpStream) -> bool {
    let mut packet = Vec::new();
    let publish =
        Publish { topic: TOPIC, payload: b"hello", qos: Qos::AtLeastOnce, id: 1, ..Publish::default() };
    Packet::Publish(publish).encode(Version::V3, &mut packet);
    let exchange = async {
        stream.write_all(&packet).await?;
        let mut puback = [0; 4];
        stream.read_exact(&mut puback).await.map(|_| puback)
    };
    matches!(timeout(PUBACK_MAX, exchange).await, Ok(Ok([0x40, 2, 0, 1])))
}
