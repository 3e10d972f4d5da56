//! [`Systemd`]: tells systemd that the node has started, and serves its watchdog. It does nothing under any
//! other parent process.

use crate::platform::{Liveness, Supervisor};
use sd_notify::NotifyState;
use std::time::Duration;

#[derive(Debug)]
pub(super) struct Systemd;

impl Supervisor for Systemd {
    fn timeout(&self) -> Option<Duration> {
        sd_notify::watchdog_enabled()
    }

    fn report(&self, liveness: Liveness<'_>) {
        let result = match liveness {
            Liveness::Started => sd_notify::notify(&[NotifyState::Ready]),
            Liveness::Alive => sd_notify::notify(&[NotifyState::Watchdog]),
            Liveness::Stuck(reason) => {
                sd_notify::notify(&[NotifyState::Status(reason), NotifyState::WatchdogTrigger])
            }
        };
        if let Err(error) = result {
            tracing::warn!(%error, "systemd could not be notified; check NOTIFY_SOCKET");
        }
    }
}
