//! Has the nodes reload their settings, which differ each time. A node has to report the change, whatever happens to its cluster.

use super::Operator;
use crate::clients::scenarios::reload::alternate;
use multibeam_node::config::NodeConfig;
use serde_json::Value;

/// The setting that changes. No run lasts long enough to notice it.
const SETTING: &str = "limits.group_expiry_ms";

pub(crate) fn add_reload_source(config: &mut NodeConfig) {
    let mut changed = config.clone();
    changed.shard.group_expiry /= 2;
    alternate(config, changed);
}

pub(super) async fn run(operator: &Operator) {
    while !operator.are_faults_over() {
        _ = reload(operator, operator.any_node()).await;
        operator.stage.pause(300..=1_500).await;
    }
    operator.insist_everywhere(reload).await;
}

async fn reload(operator: &Operator, node: usize) -> Result<(), String> {
    let answer = operator.call(node, "POST /reload", Value::Null).await?;
    if answer.json()["changes"][0]["key"] != SETTING {
        operator.fail(format!("a change of {SETTING} was answered with {}", answer.describe()));
    }
    Ok(())
}
