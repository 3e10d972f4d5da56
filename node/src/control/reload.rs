//! Reload: reads settings, keys and certificates again, and publishes them as the next version of
//! [`Current`].
//!
//! Tools such as cert-manager replace files one after the other and send no signal. So the files of keys and
//! certificates are also read periodically. All files are read on a thread of their own, so that a slow file
//! system delays nothing else.

mod jwks;

use crate::config::{Change, Current, CurrentPublisher, NodeConfig, ReloadError};
use crate::control::base::Base;
use crate::control::certificates::Certificates;
use crate::platform::Platform;
use multibeam_broker::config::Access;
use multibeam_store::MessageStore;
use multibeam_token::Policy;
use std::cell::{Cell, Ref, RefCell};
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard};

/// Interval at which the files of keys and certificates are read.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
/// Shards are told when the wall clock has moved by more than this against the monotonic clock.
const CLOCK_STEP_MS: u64 = 50;
/// Pause before another attempt to publish, while a reader that was preempted keeps too many old versions
/// alive.
const PUBLISH_RETRY: Duration = Duration::from_millis(10);

/// Owns the settings, keys and certificates that can change while the node runs.
pub(super) struct Reloader<P: Platform> {
    base: Rc<Base<P>>,
    current: RefCell<CurrentPublisher>,
    certificates: RefCell<Certificates>,
    messages: Weak<MessageStore>,
    /// Locked from the reading of files until their contents are in force.
    reloading: Arc<Mutex<()>>,
    /// Requests of the HTTP API whose tokens have named a key that this node does not have.
    unknown_keys_over_http: Cell<u64>,
    /// Why the last requested reload has failed, and why the files of keys can't be read at present.
    reload_error: RefCell<Option<String>>,
    key_error: RefCell<Option<String>>,
}

impl<P: Platform> Reloader<P> {
    pub(super) fn new(
        base: &Rc<Base<P>>,
        current: CurrentPublisher,
        certificates: Certificates,
        messages: Weak<MessageStore>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            current: RefCell::new(current),
            certificates: RefCell::new(certificates),
            messages,
            reloading: Arc::default(),
            unknown_keys_over_http: Cell::default(),
            reload_error: RefCell::default(),
            key_error: RefCell::default(),
        }
    }

    pub(super) fn current(&self) -> Arc<Current> {
        Arc::clone(self.current.borrow().current())
    }

    /// Publishes a changed copy of the settings, and wakes the shards.
    pub(super) async fn publish(&self, change: impl Fn(&mut Current)) {
        let next = |present: &Arc<Current>| {
            let mut next = Current::clone(present);
            change(&mut next);
            Arc::new(next)
        };
        while self.current.borrow_mut().update(next).is_err() {
            self.base.platform.sleep(PUBLISH_RETRY).await;
        }
        self.base.control.settings_changed();
    }

    /// Reads all settings again, and applies those that need no restart. An error changes nothing. Returns
    /// all settings that differ, including those that need a restart.
    pub(super) async fn reload(&self) -> Result<Vec<Change>, ReloadError> {
        let read = self.read_files(|present, certificates| {
            let source = present.reload.as_ref().ok_or(ReloadError::NoSource)?;
            let (config, changes) = present.reloaded(&(source.load)().map_err(ReloadError::Load)?)?;
            let policy = config.auth.load_after(&present.shard.access.policy.users)?;
            let certificates = certificates.reloaded(&config);
            let error = certificates.errors().find_map(|(_, error)| error.cloned());
            error.map_or(Ok((config, changes, policy, certificates)), |error| {
                Err(ReloadError::Certificate(error))
            })
        });
        let (read, _reloading) = read.await?;
        self.reload_error.replace(read.as_ref().err().map(ToString::to_string));
        let (config, changes, policy, certificates) = read?;
        if let Some(messages) = self.messages.upgrade() {
            messages.set_limits(&config.store);
        }
        self.install(Some(config), policy, certificates).await;
        Ok(changes)
    }

    /// Reads the wall clock and the files of keys and certificates periodically. Runs as long as the node.
    pub(super) async fn watch_files(self: Rc<Self>) {
        let mut expiries = Vec::new();
        loop {
            expiries = self.certificates.borrow().log_expiries(&expiries);
            self.base.platform.sleep(RELOAD_INTERVAL).await;
            let config = &self.current().config;
            let has_files = config.auth.has_keys() || config.tls.is_some() || config.cluster.tls.is_some();
            if !has_files && !config.shard.access.policy.users.has_unchecked_logins() {
                self.key_error.take();
                // There is no file to read, but the shards still have to follow the wall clock. A reload in
                // progress does that itself.
                if let Ok(_reloading) = self.reloading.try_lock() {
                    let certificates = self.certificates.borrow().clone();
                    self.install(None, Policy::clone(self.current().policy()), certificates).await;
                }
                continue;
            }
            // The users are read only on request. A file that is half written would disconnect the rest of
            // them.
            let read = self.read_files(|config, certificates| {
                let users = config.shard.access.policy.users.checked_further();
                (config.auth.load_keys(Arc::clone(&users)), users, certificates.reloaded(config))
            });
            // If no thread could be started, the next round tries again.
            let Ok(((policy, users, certificates), _reloading)) = read.await else { continue };
            let error = policy.as_ref().err().map(ToString::to_string);
            if error.is_some() && error != *self.key_error.borrow() {
                tracing::warn!(
                    error,
                    "keys for tokens not reloaded, the previous ones stay in use; check the files in \
                     auth.keys"
                );
            }
            self.key_error.replace(error);
            self.install(
                None,
                policy.unwrap_or_else(|_| Policy { users, ..Policy::clone(self.current().policy()) }),
                certificates,
            )
            .await;
        }
    }

    /// Runs `read` on another thread. No other reload begins until the returned guard is dropped. The guard
    /// travels with the thread, so a file system that hangs occupies only one, even if the callers give up.
    async fn read_files<T: Send + 'static>(
        &self,
        read: impl FnOnce(&NodeConfig, &Certificates) -> T + Send + 'static,
    ) -> Result<(T, OwnedMutexGuard<()>), ReloadError> {
        let guard = Arc::clone(&self.reloading).lock_owned().await;
        let current = self.current();
        let certificates = self.certificates.borrow().clone();
        let read =
            self.base.platform.run_blocking("reload", move || (read(&current.config, &certificates), guard));
        read.await.map_err(ReloadError::Thread)
    }

    /// Puts what was read in force. The shards are woken only if something has changed for them. `config` is
    /// `None` if the settings stay as they are. This also updates the shards' offset to the wall clock, and
    /// the certificates for links.
    async fn install(&self, config: Option<NodeConfig>, policy: Policy, certificates: Certificates) {
        // `complete` adds the authorities for client certificates, and the revoked serial numbers.
        let access =
            Access::new(certificates.complete(policy), self.base.platform.wall_ms(), self.base.now());
        let before = self.current().config.shard.access.clone();
        let has_new_policy = access.policy != before.policy;
        let is_clock_set = access.wall_offset_ms.abs_diff(before.wall_offset_ms) > CLOCK_STEP_MS;
        // Files with the same bytes keep their `Arc` when they are read again, so another pointer means
        // another certificate.
        let old_certificate = self.certificates.borrow().clients().map(Arc::as_ptr);
        let new_certificate = certificates.clients().filter(|new| Some(Arc::as_ptr(new)) != old_certificate);
        if config.is_some() || has_new_policy || is_clock_set || new_certificate.is_some() {
            let change = |next: &mut Current| {
                if let Some(config) = &config {
                    next.config = config.clone();
                    next.transports.origins = config.origins.clone();
                    next.transports.is_open = config.auth.lets_anybody_read_all();
                }
                next.config.shard.access = access.clone();
                if let Some((tls, certificate)) = next.transports.tls.as_mut().zip(new_certificate) {
                    Arc::make_mut(tls).cert_resolver = Arc::clone(certificate) as _;
                    // rustls can't replace the authorities. Such a node resumes no sessions, so new settings
                    // lose nothing.
                    if next.config.tls.as_ref().is_some_and(|tls| tls.client_ca.is_some()) {
                        let transports = certificates.transports(&next.config);
                        next.transports.tls = transports.tls;
                        next.transports.client_authorities = transports.client_authorities;
                    }
                }
            };
            self.publish(change).await;
        }
        if access.policy.users != before.policy.users {
            tracing::info!("password file and access list loaded");
        }
        if access.policy.keys != before.policy.keys {
            tracing::info!(keys = ?access.policy.keys, "keys for tokens loaded");
        }
        self.base.links.tls.replace(certificates.links().cloned());
        certificates.log_changes(&self.certificates.replace(certificates.clone()));
    }

    /// A sentence for the status, while settings or keys other than those in the files are in force.
    pub(super) fn warning(&self) -> Option<String> {
        let error = self.reload_error.borrow().clone().or_else(|| self.key_error.borrow().clone())?;
        Some(format!("The settings were not reloaded, and the previous ones stay in use: {error}."))
    }

    /// The certificates that are in force.
    pub(super) fn certificates(&self) -> Ref<'_, Certificates> {
        self.certificates.borrow()
    }

    /// Notes that a token in a request of the HTTP API has named a key that this node does not have.
    pub(super) fn count_unknown_key(&self) {
        self.unknown_keys_over_http.update(|count| count + 1);
    }
}
