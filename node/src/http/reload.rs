//! Reload: reads the settings again, on request or on SIGHUP, and passes on those that can change while the node runs.

use super::audit::Line;
use super::problem::Problem;
use super::{Admin, json};
use crate::config::{Change, NodeConfig};
use crate::control::runtime::Control;
use crate::shard::event_loop::LoopSettings;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_proto::Settings;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Interval at which the files of the keys are read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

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

/// Runs as long as the node, on a thread that may wait for a disk.
pub(crate) async fn watch_keys(mut config: watch::Receiver<Arc<NodeConfig>>, control: Control) {
    let mut last = Ok(control.policy());
    while config.wait_for(|config| config.auth.has_keys()).await.is_ok() {
        tokio::time::sleep(RELOAD_INTERVAL).await;
        let loaded = config.borrow().auth.load();
        match &loaded {
            _ if loaded == last => {}
            Ok(policy) => tracing::info!(keys = ?policy.keys, "keys for tokens loaded"),
            Err(error) => tracing::warn!(error, "keys for tokens not reloaded, the last ones stay"),
        }
        // Also without a change, so that the shards follow the wall clock.
        control.set_policy(loaded.clone().unwrap_or_else(|_| control.policy()));
        last = loaded;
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
