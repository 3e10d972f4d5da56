//! Computes which of the running settings a reload changes.

use super::{AuthError, ConfigError, LimitsFile, NodeConfig, keys};
use serde_json::Value;
use std::fmt;
use std::io;
use std::sync::Arc;
use tokio::sync::Notify;

/// The error of [`Reload::load`], whose type depends on the program that runs the node.
pub type LoadError = Box<dyn std::error::Error + Send + Sync>;

/// The source of a node's settings.
#[derive(Clone)]
pub struct Reload {
    /// Reads the settings again. This may block on the file system.
    pub load: Arc<dyn Fn() -> Result<NodeConfig, LoadError> + Send + Sync>,
    /// Notified by SIGHUP.
    pub requested: Arc<Notify>,
}

impl fmt::Debug for Reload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reload")
    }
}

/// A setting whose new value differs from that in force.
#[derive(Clone, Debug)]
pub struct Change {
    pub key: String,
    pub from: Value,
    pub to: Value,
    /// Why the change needs a restart; `None` if it was applied.
    pub restart: Option<&'static str>,
}

/// Why a reload has changed nothing.
#[derive(Debug, thiserror::Error)]
pub enum ReloadError {
    #[error(
        "this node can't reload its settings, because it was not started from a configuration \
         that it can read again"
    )]
    NoSource,
    #[error("can't start a thread to read the files: {0}")]
    Thread(io::Error),
    #[error("{0}")]
    Load(LoadError),
    #[error(
        "the new settings have no token keys, which is allowed only on a loopback address, but the node \
         keeps its public address until it restarts; restart it"
    )]
    PublicWithoutKeys,
    #[error("the proofs that listeners require can change only with a restart; restart the node")]
    AuthMethodsChanged,
    #[error("tls.client_ca can be added or removed only with a restart; restart the node")]
    ClientCaChanged,
    /// The new rights of anonymous callers are not safe on the addresses that the node keeps.
    #[error(transparent)]
    OpenAddress(ConfigError),
    #[error(transparent)]
    Auth(#[from] AuthError),
    /// The new files of a certificate were rejected. This is the reason that the status of the node would
    /// show.
    #[error("{0}")]
    Certificate(String),
}

impl NodeConfig {
    /// Returns these settings, updated with those of `new` that need no restart, and a list of all
    /// differences.
    ///
    /// # Errors
    /// The new settings give anonymous clients rights that need a loopback address, but the node would keep
    /// its public address.
    pub fn reloaded(&self, new: &Self) -> Result<(Self, Vec<Change>), ReloadError> {
        let is_closer = |present: std::net::SocketAddr, new: std::net::SocketAddr| {
            new.ip().is_loopback() && !present.ip().is_loopback()
        };
        let has_left_public = self.public_client_address().is_some() && new.public_client_address().is_none();
        if !new.auth.has_keys() && (has_left_public || is_closer(self.admin, new.admin)) {
            return Err(ReloadError::PublicWithoutKeys);
        }
        // The new rights may be safe only with the new requirements.
        if new.limits.required_auth_methods != self.limits.required_auth_methods {
            return Err(ReloadError::AuthMethodsChanged);
        }
        if new.auth.policy.accepts_certificates != self.auth.policy.accepts_certificates {
            return Err(ReloadError::ClientCaChanged);
        }
        // A program that embeds a node may have started it with an open admin server.
        if self.auth.check_admin_address(self.admin).is_ok() {
            new.auth.check_admin_address(self.admin).map_err(ReloadError::OpenAddress)?;
        }
        new.auth.check_api_address(self.api).map_err(ReloadError::OpenAddress)?;
        let change = |key: super::Key| {
            let from = key.value(self);
            let to = key.value(new);
            (from != to).then_some(Change { key: key.name, from, to, restart: key.restart })
        };
        let changes: Vec<Change> = keys().into_iter().filter_map(change).collect();
        let mut config = Self { auth: new.auth.clone(), origins: new.origins.clone(), ..self.clone() };
        config.limits.trusted_proxies.clone_from(&new.limits.trusted_proxies);
        config.admin_proxies.clone_from(&new.admin_proxies);
        config.shard.presence = Arc::clone(&new.shard.presence);
        config.shard.connection_events = new.shard.connection_events;
        for limit in LimitsFile::ALL {
            let is_applied = |change: &Change| {
                change.restart.is_none() && change.key.strip_prefix("limits.") == Some(limit.key)
            };
            if changes.iter().any(is_applied) {
                limit.set(&mut config, limit.value(new));
            }
        }
        Ok((config, changes))
    }
}

#[cfg(test)]
mod tests {
    use super::super::file::tests::parse;

    #[test]
    fn reload_that_would_apply_half_of_the_rules_for_access_is_refused() {
        let text = "auth.password_file = 'a'\ntls.certificate = 'b'\ntls.key = 'c'";
        for added in ["tls.client_ca = 'd'", "require = ['password']"] {
            let new = parse(&format!("{text}\n{added}")).unwrap();
            assert!(
                parse(text).unwrap().reloaded(&new).unwrap_err().to_string().contains("restart"),
                "{added}"
            );
        }
    }

    #[test]
    fn public_admin_server_is_not_opened_by_settings_for_a_local_one() {
        let present = parse("admin = '0.0.0.0:1'\n[auth]\nkeys = ['a.pem']").unwrap();
        assert!(present.reloaded(&parse("").unwrap()).unwrap_err().to_string().contains("restart"));
        let (config, changes) = present.reloaded(&parse("[auth]\nkeys = ['b.pem']").unwrap()).unwrap();
        let open = parse("[auth]\nkeys = ['a.pem']\nanonymous = 'manage admin'").unwrap();
        assert!(present.reloaded(&open).unwrap_err().to_string().contains("anyone who can reach"));
        let changes: Vec<_> = changes.iter().map(|change| (&*change.key, change.restart.is_some())).collect();
        assert_eq!(
            (config.admin, &changes[..]),
            (present.admin, &[("admin", true), ("auth.keys", false)][..])
        );
    }
}
