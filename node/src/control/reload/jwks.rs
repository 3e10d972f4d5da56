//! Keeps the cached keys of the identity provider current. The periodic reload then reads them from their
//! file.

use super::Reloader;
use crate::platform::Platform;
use multibeam_broker::stats::Stat;
use std::rc::Rc;
use std::time::Duration;

/// A key that the provider has withdrawn is accepted for at most this long, while the provider can be
/// reached.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Shortest time between two requests, however many tokens name an unknown key.
const PAUSE_MIN: Duration = Duration::from_secs(3);

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

impl<P: Platform> Reloader<P> {
    /// Fetches the provider's keys into their cache file, each [`REFRESH_INTERVAL`] and soon after a token
    /// has named an unknown key. It logs only the first failure and the recovery. Runs as long as the node.
    pub(crate) async fn refresh_jwks(self: Rc<Self>) {
        let mut due_at = self.base.now();
        let mut unknown_before = 0;
        let mut has_failed = false;
        loop {
            // A token with an unknown key is the usual sign that the provider has a new one.
            let of_shards = self.base.total(Stat::UnknownKeys);
            let unknown = of_shards + self.unknown_keys_over_http.get();
            let jwks = self.current().config.auth.jwks.clone();
            let Some(jwks) = jwks.filter(|_| unknown > unknown_before || self.base.now() >= due_at) else {
                self.base.platform.sleep(CHECK_INTERVAL).await;
                continue;
            };
            let fetched = self
                .base
                .platform
                .run_blocking("jwks", move || jwks.refresh().map_err(|error| error.to_string()))
                .await;
            match fetched.map_err(|error| error.to_string()).flatten() {
                Ok(_) if std::mem::take(&mut has_failed) => {
                    tracing::info!("the identity provider is reachable again")
                }
                Err(error) if !std::mem::replace(&mut has_failed, true) => {
                    tracing::warn!(
                        error,
                        "keys of the identity provider not refreshed, the cached ones stay in use; check \
                         auth.jwks_url and the provider"
                    );
                }
                Ok(_) | Err(_) => {}
            }
            due_at = self.base.now() + REFRESH_INTERVAL;
            unknown_before = unknown;
            self.base.platform.sleep(PAUSE_MIN).await;
        }
    }
}
