//! Reload: reads the settings again, on request or on SIGHUP, and passes on those that can change while the node runs.

use super::audit::Line;
use super::problem::Problem;
use super::{Admin, json};
use crate::config::Change;
use crate::event_loop::LoopSettings;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_proto::Settings;
use std::sync::Arc;

pub(super) async fn reload(State(admin): State<Admin>) -> Result<Response, Problem> {
    let changes = admin.reload().map_err(|error| Problem::new(StatusCode::CONFLICT, error))?;
    Ok(json(StatusCode::OK, &serde_json::json!({ "changes": changes })))
}

/// Runs as long as the node.
pub(super) async fn on_signal(admin: Admin) {
    let Some(reload) = admin.config().reload.clone() else { return };
    loop {
        reload.requested.notified().await;
        let status = if admin.reload().is_ok() { StatusCode::OK } else { StatusCode::CONFLICT };
        let (from, action) = ("SIGHUP".to_owned(), "/reload".to_owned());
        drop(Line { subject: None, from, action, arguments: String::new(), status: Some(status.as_u16()) });
    }
}

impl Admin {
    /// An error changes nothing.
    fn reload(&self) -> Result<Vec<Change>, String> {
        let changes = self.apply_settings();
        match &changes {
            Err(error) => tracing::warn!(error, "settings not reloaded, the last ones stay"),
            Ok(changes) => tracing::info!(changes = changes.len(), "settings reloaded"),
        }
        for Change { key, from, to, restart } in changes.iter().flatten() {
            match restart {
                None => tracing::info!(key, %from, %to, "setting changed"),
                Some(reason) => tracing::warn!(key, %from, %to, reason, "setting needs a restart"),
            }
        }
        changes
    }

    fn apply_settings(&self) -> Result<Vec<Change>, String> {
        let present = self.config();
        let reload = present.reload.as_ref().ok_or("this node has no source of settings to read again")?;
        let (config, changes) = present.reloaded(&(reload.load)()?)?;
        let policy = config.auth.load()?;
        self.certificates.reload()?;
        let driver =
            Box::new(LoopSettings { limits: config.limits.clone(), origins: config.origins.clone() });
        self.control.configure(Settings { version: config.reloads, shard: config.shard.clone(), driver });
        self.control.set_policy(policy);
        self.config.send_replace(Arc::new(config));
        Ok(changes)
    }
}
