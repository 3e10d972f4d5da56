//! Reload of the settings on request or on SIGHUP, and its log.

use super::audit::Line;
use super::problem::Problem;
use super::types::{Reloaded, SettingChange};
use super::{Admin, ok};
use crate::config::Change;
use crate::control::Request;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use std::sync::Arc;
use tokio::sync::Notify;

/// `POST /reload`: reads the settings again, and answers with their differences. It answers 409 and changes
/// nothing if they are unusable.
pub(super) async fn reload(State(admin): State<Admin>) -> Result<Response, Problem> {
    let changes =
        admin.cluster.ask(Request::Reload).await.map_err(Problem::unavailable)?.map_err(|error| {
            let error = error.to_string();
            tracing::warn!(error, "settings not reloaded, the previous ones stay in use");
            Problem::new(StatusCode::CONFLICT, error)
        })?;
    tracing::info!(changes = changes.len(), "settings reloaded");
    for Change { key, from, to, restart } in &changes {
        match restart {
            None => tracing::info!(key, %from, %to, "setting changed"),
            Some(reason) => tracing::warn!(key, %from, %to, reason, "setting needs a restart"),
        }
    }
    let describe = |Change { key, from, to, restart }| SettingChange {
        key,
        from,
        to,
        restart: restart.map(str::to_owned),
    };
    Ok(ok(&Reloaded { changes: changes.into_iter().map(describe).collect() }))
}

/// Reloads at each SIGHUP, and writes the audit line that a request would get. It runs as long as the node.
pub(super) async fn on_signal(admin: Admin, requested: Arc<Notify>) {
    loop {
        requested.notified().await;
        let status = reload(State(Admin::clone(&admin))).await.into_response().status();
        let from = "SIGHUP".to_owned();
        let action = "/reload".to_owned();
        drop(Line { subject: None, from, action, arguments: String::new(), status: Some(status.as_u16()) });
    }
}
