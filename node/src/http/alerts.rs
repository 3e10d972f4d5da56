//! `GET /alerts`: the alerts that are active on any node, the most urgent first.

use super::problem::Problem;
use super::types::{ActiveAlert, AlertList, AlertState};
use super::why::hex;
use super::{Admin, ok};
use crate::control::{Recordings, Request};
use crate::monitoring::Alert;
use axum::extract::State;
use axum::response::Response;
use multibeam_broker::commands::query::{Query, QueryResult};
use multibeam_model::class::{PartitionId, Suggestion};
use std::time::Duration;

/// The busy partitions for which one answer suggests classes. Each takes a query of all nodes.
const SAMPLED_PARTITIONS_MAX: usize = 4;

/// Asks all nodes for their alerts, and answers with an [`AlertList`].
pub(super) async fn list(State(admin): State<Admin>) -> Result<Response, Problem> {
    let request = |reply| Request::Recordings(Duration::ZERO, reply);
    let Recordings { answered, silent } = admin.cluster.ask(request).await.map_err(Problem::unavailable)?;
    let reported: Vec<_> = answered
        .iter()
        .flat_map(|(node, recording)| recording.alerts.iter().map(|alert| (*node, alert)))
        .collect();
    let mut alerts = Vec::new();
    for alert in Alert::merge(&reported) {
        alerts.push(describe(&alert, &suggest_classes(&admin, &alert).await));
    }
    Ok(ok(&AlertList { alerts, silent_nodes: silent.into_iter().map(hex).collect() }))
}

/// The classes that would spread the load of the partitions that an alert is about, if there are any.
async fn suggest_classes(admin: &Admin, alert: &Alert) -> Vec<Suggestion> {
    let Some(classes) = admin.control.classes() else { return Vec::new() };
    let busy = classes.iter().filter(|(_, class)| {
        class.partitions == 1 && alert.busy_classes().any(|pattern| pattern == class.pattern.as_str())
    });
    let busy: Vec<_> = busy.map(|(id, _)| id).take(SAMPLED_PARTITIONS_MAX).collect();
    let mut suggestions = Vec::new();
    for set in busy {
        let query = Query::TopicSample { partition: PartitionId { class: set, index: 0 } };
        // Without a sample, the alert still has the general remedy of its rule.
        if let Ok((QueryResult::TopicSample(sample), _)) = admin.ask_cluster(query).await {
            suggestions.extend(Suggestion::for_set(&classes, set, &sample));
        }
    }
    suggestions
}

fn describe(alert: &Alert, suggestions: &[Suggestion]) -> ActiveAlert {
    let remedy = if suggestions.is_empty() {
        alert.rule.remedy.to_owned()
    } else {
        let sentences: String = suggestions.iter().map(|suggestion| format!("{suggestion} ")).collect();
        format!("{sentences}Then run `multibeam classes apply`, which keeps all messages and connections.")
    };
    ActiveAlert {
        name: alert.rule.name.to_owned(),
        severity: alert.rule.severity.label().to_owned(),
        state: if alert.is_firing() { AlertState::Firing } else { AlertState::Pending },
        active_ms: alert.active_for.as_millis() as u64,
        nodes: alert.nodes.iter().copied().map(hex).collect(),
        summary: alert.summary(),
        remedy,
    }
}
