//! Runs the node's [`Watchdog`], and reports its verdict to `/healthz`, the log and the service manager.
//!
//! It runs on the admin thread and probes the shards through the runtime thread, so the service manager hears
//! from the node only while all three kinds of thread work.

use super::{Admin, lock};
use crate::control::runtime::{Health, PROBE_TIMEOUT};
use crate::monitoring::{Watchdog, WatchdogSettings};
use crate::platform::{Liveness, Supervisor};
use multibeam_broker::commands::self_checks::{PendingCheck, SelfChecks};
use std::sync::Arc;
use std::time::Duration;

/// The service manager gets at least this many reports within its time-out.
const REPORTS_PER_TIMEOUT: u32 = 4;

/// The task of the watchdog.
#[derive(Debug)]
pub struct WatchdogTask {
    watchdog: Watchdog,
    /// The last report of each shard.
    reports: Vec<SelfChecks>,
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
            reports: vec![SelfChecks::default(); shards],
            interval: settings.interval.min(interval_max),
            supervisor,
        }
    }

    /// Runs until the node stops.
    pub async fn run(mut self, admin: Admin) {
        self.supervisor.report(Liveness::Started);
        loop {
            // The probe is part of the round, so that a shard that does not answer does not lengthen the
            // limit.
            let probe = tokio::time::timeout(2 * PROBE_TIMEOUT, admin.control.health());
            let (health, ()) = tokio::join!(probe, tokio::time::sleep(self.interval));
            let health = health.ok().flatten();
            // Shards end when the node stops. If the stop hangs, the service manager notices the missing
            // reports.
            if health.as_ref().is_some_and(|health| health.stopping) {
                return;
            }
            let reason = self.end_round(health);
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
    fn end_round(&mut self, health: Option<Health>) -> Option<String> {
        let has_answered = health.is_some();
        let silent =
            health.as_ref().map_or_else(|| (0..self.reports.len()).collect(), |it| it.silent.clone());
        if let Some(health) = health {
            self.reports = health.self_checks;
        }
        let describe = |shard: usize| match &self.reports[shard].pending {
            _ if !has_answered => "the runtime thread does not pass probes on".to_owned(),
            _ if silent.contains(&shard) => {
                "it does not answer the runtime thread, which also brings its routes".to_owned()
            }
            Some(PendingCheck::AwaitsReplies { shard, .. }) => {
                format!("it gets no replies from shard {shard}")
            }
            Some(PendingCheck::Waits(description)) => description.clone(),
            None => "its check has only just begun".to_owned(),
        };
        let seconds = self.watchdog.limit().as_secs();
        let stuck = self.watchdog.handle_round(&self.reports, &silent, self.interval);
        let reason =
            |shard| format!("shard {shard} has passed no self-check for {seconds} s: {}", describe(shard));
        let reasons: Vec<String> = stuck.into_iter().map(reason).collect();
        (!reasons.is_empty()).then(|| format!("the node is stuck; {}", reasons.join("; ")))
    }
}
