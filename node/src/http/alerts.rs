//! `GET /alerts`: the alerts that are active on any node, the most urgent first.

use super::problem::Problem;
use super::types::{ActiveAlert, AlertList, AlertState};
use super::why::hex;
use super::{Admin, ok};
use crate::control::{Recordings, Request};
use axum::extract::State;
use axum::response::Response;
use multibeam_proto::monitoring::Alert;
use std::time::Duration;

/// Asks all nodes for their alerts, and answers with an [`AlertList`].
pub(super) async fn list(State(admin): State<Admin>) -> Result<Response, Problem> {
    let request = |reply| Request::Recordings(Duration::ZERO, reply);
    let Recordings { answered, silent } = admin.cluster.ask(request).await.map_err(Problem::unavailable)?;
    let reported: Vec<_> = answered
        .iter()
        .flat_map(|(node, recording)| recording.alerts.iter().map(|alert| (*node, alert)))
        .collect();
    Ok(ok(&AlertList {
        alerts: Alert::merge(&reported).iter().map(describe).collect(),
        silent_nodes: silent.into_iter().map(hex).collect(),
    }))
}

fn describe(alert: &Alert) -> ActiveAlert {
    ActiveAlert {
        name: alert.rule.name.to_owned(),
        severity: alert.rule.severity.label().to_owned(),
        state: if alert.is_firing() { AlertState::Firing } else { AlertState::Pending },
        active_ms: alert.active_for.as_millis() as u64,
        nodes: alert.nodes.iter().copied().map(hex).collect(),
        summary: alert.summary(),
        remedy: alert.rule.remedy.to_owned(),
    }
}
