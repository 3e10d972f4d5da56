//! Runs the node's [`Watchdog`], and reports its verdict to `/healthz`, the log and the service manager.
//!
//! It runs on the admin thread and probes the shards through the runtime thread, so the service manager hears from the node only
//! while all three kinds of thread work.

use super::{Admin, lock};
use crate::control::runtime::{Health, PROBE_TIMEOUT};
use crate::platform::{Liveness, Supervisor};
use multibeam_proto::monitoring::{Watchdog, WatchdogSettings};
use multibeam_proto::{PendingCheck, SelfChecks};
use std::sync::Arc;
use std::time::Duration;

/// The service manager gets at least this many reports within its time-out.
const REPORTS_PER_TIMEOUT: u32 = 4;

/// The task of the watchdog.
#[derive(Debug)]
pub struct WatchdogTask {
    watchdog: Watchdog,
    shards: usize,
    interval: Duration,
    supervisor: Arc<dyn Supervisor>,
}

impl WatchdogTask {
    /// `random` chooses the limit of this process.
    #[must_use]
    pub fn new(
        shards: usize,
        settings: WatchdogSettings,
        random: u64,
        supervisor: Arc<dyn Supervisor>,
    ) -> Self {
        let interval_max =
            supervisor.timeout().map_or(Duration::MAX, |timeout| timeout / REPORTS_PER_TIMEOUT);
        Self {
            watchdog: Watchdog::new(shards, settings.limit_min, random),
            shards,
            interval: settings.interval.min(interval_max),
            supervisor,
        }
    }

    /// Runs as long as the admin thread.
    pub async fn run(mut self, admin: Admin) {
        self.supervisor.report(Liveness::Started);
        loop {
            // The probe is part of the round, so that a shard that does not answer does not lengthen the limit.
            let probe = tokio::time::timeout(2 * PROBE_TIMEOUT, admin.control.health());
            let (health, ()) = tokio::join!(probe, tokio::time::sleep(self.interval));
            let health = health.ok().flatten();
            // Shards end when the node stops, which has a deadline of its own.
            let is_stopping = health.as_ref().is_some_and(|health| health.stopping);
            let reason = if is_stopping { None } else { self.end_round(health.as_ref()) };
            let was_stuck = std::mem::replace(&mut *lock(&admin.stuck), reason.clone()).is_some();
            match &reason {
                Some(reason) if !was_stuck => tracing::error!("{reason}; restart the node"),
                None if was_stuck => tracing::info!("the node is no longer stuck"),
                Some(_) | None => {}
            }
            self.supervisor.report(reason.as_deref().map_or(Liveness::Alive, Liveness::Stuck));
        }
    }

    /// Returns why the node is stuck, if it is. `health` is `None` if the runtime thread has not answered.
    fn end_round(&mut self, health: Option<&Health>) -> Option<String> {
        let mut reasons = Vec::new();
        for shard in 0..self.shards {
            let report = health.and_then(|health| last_report(health, shard));
            if self.watchdog.handle_round(shard, report, self.interval) {
                let seconds = self.watchdog.limit().as_secs();
                let detail = describe(health, shard);
                reasons.push(format!("shard {shard} has passed no self-check for {seconds} s: {detail}"));
            }
        }
        (!reasons.is_empty()).then(|| format!("the node is stuck; {}", reasons.join("; ")))
    }
}

/// An overloaded shard answers late, so an old report may still show progress. It no longer tells what the shard waits for.
fn last_report(health: &Health, shard: usize) -> Option<&SelfChecks> {
    let report = &health.self_checks[shard];
    let is_outdated = health.silent.contains(&shard) && report.pending == Some(PendingCheck::AwaitsReplies);
    (!is_outdated).then_some(report)
}

fn describe(health: Option<&Health>, shard: usize) -> &str {
    let Some(health) = health else { return "the runtime thread does not pass probes on" };
    match &health.self_checks[shard].pending {
        Some(PendingCheck::Waits(description)) if !health.silent.contains(&shard) => description,
        Some(_) | None => "it does not answer the runtime thread, so it gets no new routes either",
    }
}
