//! `GET /alerts`: the alerts that are active on any node, the most urgent first.

use super::problem::Problem;
use super::why::hex;
use super::{Admin, json};
use crate::control::{Recordings, Request};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_proto::monitoring::Alert;
use serde_json::{Value, json};
use std::time::Duration;

pub(super) async fn list(State(admin): State<Admin>) -> Result<Response, Problem> {
    let request = |reply| Request::Recordings(Duration::ZERO, reply);
    let Recordings { answered, silent } = admin.cluster.ask(request).await.map_err(Problem::unavailable)?;
    let reported: Vec<_> = answered
        .iter()
        .flat_map(|(node, recording)| recording.alerts.iter().map(|alert| (*node, alert)))
        .collect();
    let body = json!({
        "alerts": Alert::merge(&reported).iter().map(describe).collect::<Value>(),
        "silent_nodes": silent.into_iter().map(hex).collect::<Value>(),
    });
    Ok(json(StatusCode::OK, &body))
}

fn describe(alert: &Alert) -> Value {
    json!({
        "name": alert.rule.name,
        "severity": alert.rule.severity.label(),
        "state": if alert.is_firing() { "firing" } else { "pending" },
        "active_ms": alert.active_for.as_millis() as u64,
        "nodes": alert.nodes.iter().copied().map(hex).collect::<Value>(),
        "summary": alert.summary(),
        "remedy": alert.rule.remedy,
    })
}
