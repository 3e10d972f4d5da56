//! Keys for tokens: loads them, and passes them on whenever their files change.
//!
//! ```text
//!  key files ─► Auth::watch (admin thread) ─► Control ─┬─► mailbox task, adds the wall clock ─► shards
//!                                                      └─► HTTP server
//! ```

use crate::config::NodeConfig;
use crate::link_tls::read_pem;
use crate::runtime::Control;
use multibeam_token::{KEYS_MAX, Key, Policy};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Interval at which the files are read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// Settings of the section `[auth]`. The default lets anybody do anything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Auth {
    pub key_files: Vec<PathBuf>,
    /// Programs that embed a node may give keys here; those of the files are added.
    pub policy: Policy,
}

impl Auth {
    #[must_use]
    pub const fn has_keys(&self) -> bool {
        !self.key_files.is_empty() || !self.policy.keys.is_empty()
    }

    /// The policy with the present keys.
    ///
    /// # Errors
    /// Names the unusable file, the reason and the remedy.
    pub fn load(&self) -> Result<Arc<Policy>, String> {
        let mut policy = self.policy.clone();
        for path in &self.key_files {
            let keys = read_keys(path)
                .map_err(|error| format!("{}, one of the keys in [auth]: {error}", path.display()));
            policy.keys.extend(keys?);
        }
        if policy.keys.len() > KEYS_MAX {
            return Err(format!(
                "[auth] has {} keys, and the limit is {KEYS_MAX}; remove old ones",
                policy.keys.len()
            ));
        }
        Ok(Arc::new(policy))
    }

    /// Runs as long as the node, on a thread that may wait for a disk.
    pub(crate) async fn watch(mut config: watch::Receiver<Arc<NodeConfig>>, control: Control) {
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
}

/// The name of the file without its extension is the `kid` of a single key.
fn read_keys(path: &Path) -> Result<Vec<Key>, String> {
    let content = read_pem(path).map_err(|error| error.to_string())?;
    Key::parse(&path.file_stem().unwrap_or_default().to_string_lossy(), &content)
        .map_err(|error| error.to_string())
}
