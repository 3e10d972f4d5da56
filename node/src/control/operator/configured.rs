//! Applies the topic classes of the configuration: a standalone node at its start, and the controller of a
//! cluster once all members have the same ones (U2 to U4).

use super::{ClassesError, Operator};
use crate::control::proposals::APPLIED_MAX;
use crate::platform::Platform;
use multibeam_cluster::metadata::hash_of_file;
use multibeam_cluster::metadata::{ClusterMetadata, ConfiguredClasses, Op};
use multibeam_model::Time;
use multibeam_model::class::{Pattern, PlanId, Preview};
use std::cell::Cell;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

/// The controller compares the configurations at this interval, while they are not settled.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after an attempt, whose estimate or copy may have been a lot of work in vain.
const RETRY_PAUSE: Duration = Duration::from_mins(1);

impl<P: Platform> Operator<P> {
    /// Applies the configuration of a standalone node at its start. Nothing changes if a command has applied
    /// other classes since the configuration last changed.
    ///
    /// Returns the plan that has to end before the node serves clients. A pending one continues if it leads
    /// to these classes, and is dropped otherwise.
    ///
    /// # Errors
    /// See [`ClassesError`].
    pub async fn apply_configured_classes(
        &self,
        discard: &[Pattern],
    ) -> Result<Option<PlanId>, ClassesError> {
        // The level of a standalone node rises right after it has joined.
        let deadline = self.base.now() + APPLIED_MAX;
        while self.base.metadata().feature_level() < 2 && self.base.now() < deadline {
            self.base.platform.sleep(self.base.settings.times.heartbeat).await;
        }
        self.drop_withdrawn_plan().await?;
        let metadata = self.base.metadata();
        let node = self.base.id();
        let verdict = metadata.judge_configured(&self.class_states.file);
        match verdict {
            ConfiguredClasses::Outdated => {
                tracing::warn!(
                    %node,
                    "keeping the topic classes of the last 'multibeam classes apply', because those in the \
                     configuration are older; start the node with the file that was applied, or run \
                     'multibeam classes apply' with this configuration to go back to it"
                );
                return Ok(None);
            }
            // The node works as before if this fails, and tries again later.
            ConfiguredClasses::Upgrade => {
                let obstacle = match self.follow_configured().await {
                    Ok(Attempt::Begun(Some(plan))) => {
                        self.await_switch(plan).await.err().map(|it| it.to_string())
                    }
                    Ok(Attempt::Begun(None) | Attempt::Nothing) => None,
                    Err(Obstacle::Waits(reason) | Obstacle::Failed(reason)) => Some(reason),
                };
                self.class_states.set_obstacle(obstacle);
                return Ok(None);
            }
            // A node that was restored from a backup keeps the classes of its application.
            ConfiguredClasses::Unknown if self.class_states.is_silent_on_own_classes(&metadata) => {
                return Ok(None);
            }
            ConfiguredClasses::InForce
            | ConfiguredClasses::Changed
            | ConfiguredClasses::Override
            | ConfiguredClasses::Unknown => {}
        }
        let classes = metadata.wanted_classes(&self.class_states.file);
        if metadata.classes().is_some_and(|present| present.intended() != classes) {
            self.drop_plan(None).await?;
        }
        let plan = self.begin_configured(&self.preview(classes)?, discard).await?;
        if verdict == ConfiguredClasses::Override {
            tracing::warn!(
                %node,
                "the topic classes in the configuration have changed, and replace those of the last \
                 'multibeam classes apply'; if that was not intended, apply that file again, and start the \
                 node with it from now on"
            );
        }
        Ok(plan)
    }

    async fn begin_configured(
        &self,
        preview: &Preview,
        discard: &[Pattern],
    ) -> Result<Option<PlanId>, ClassesError> {
        let mark = preview.plan().and_then(|_| self.base.metadata().mark_plan_as_configured());
        self.begin_change(preview, discard, mark).await
    }

    /// Partitions never merge, so this is the last chance for an operator who has put the former file back.
    async fn drop_withdrawn_plan(&self) -> Result<(), ClassesError> {
        if self.base.metadata().has_withdrawn_plan(&self.class_states.file) {
            tracing::warn!(
                node = %self.base.id(),
                "cancelling the change of the topic classes, because the configuration no longer asks for it"
            );
            self.drop_plan(None).await?;
        }
        Ok(())
    }

    /// Records the classes of the configuration if nothing is left to do for them, so that a later start can
    /// tell whether they have changed. A failure does not stop the node, which may only have a full disk.
    pub async fn record_configured_classes(&self) {
        let missing =
            |metadata: &ClusterMetadata| Ok::<_, Infallible>(Vec::from_iter(self.due_record(metadata)));
        if self.proposer.propose_until(self.base.now() + APPLIED_MAX, missing).await != Ok(true) {
            tracing::warn!(
                node = %self.base.id(),
                "could not record the topic classes of the configuration, so the next start applies them \
                 again; after 'multibeam classes apply', start the node with the file that was applied"
            );
        }
    }

    fn due_record(&self, metadata: &ClusterMetadata) -> Option<Op> {
        let file = &self.class_states.file;
        let record = metadata.record_configured(file)?;
        let is_settled = match metadata.judge_configured(file) {
            // A plan may still be dropped.
            ConfiguredClasses::InForce => metadata.classes()?.plan().is_none(),
            ConfiguredClasses::Outdated | ConfiguredClasses::Unknown => !metadata.has_withdrawn_plan(file),
            ConfiguredClasses::Override => {
                self.base.settings.is_configured() && metadata.leaves_classes_to_commands(file)
            }
            ConfiguredClasses::Changed | ConfiguredClasses::Upgrade => false,
        };
        is_settled.then_some(record)
    }

    /// Applies or records the configuration, if all members have the same one and no operator has to decide.
    async fn follow_configured(&self) -> Result<Attempt, Obstacle> {
        let waits = |reason: &str| Err(Obstacle::Waits(reason.to_owned()));
        let file = &self.class_states.file;
        let reports = self.class_states.reports().await;
        let metadata = self.base.metadata();
        let has_plan = metadata.classes().is_none_or(|classes| classes.plan().is_some());
        if (has_plan && !metadata.has_withdrawn_plan(file)) || metadata.record_configured(file).is_none() {
            return Ok(Attempt::Nothing);
        }
        let is_any_away = metadata.departed().values().any(|gone| gone.reason.may_return());
        let is_complete = !is_any_away && reports.len() == metadata.members().len();
        let Some(reports) = reports.into_iter().collect::<Option<Vec<_>>>().filter(|_| is_complete) else {
            return waits("a node is away");
        };
        if reports.iter().any(|report| report.file_hash != hash_of_file(file)) {
            return waits("other nodes have other classes in their configurations");
        }
        if has_plan {
            self.drop_withdrawn_plan().await?;
            return Ok(Attempt::Nothing);
        }
        if self.due_record(&metadata).is_some() {
            self.record_configured_classes().await;
            return Ok(Attempt::Nothing);
        }
        let preview = self.preview(metadata.wanted_classes(file))?;
        if preview.may_lose_messages() {
            return waits("some topics would retain less");
        }
        if preview.copies_to_disk()
            && let Some(room_bytes) = reports.iter().filter_map(|report| report.uncrowded_bytes).min()
            && preview.largest_copy_to_disk(&self.estimates.of_members(&preview).await) > room_bytes
        {
            let reason = "the messages would take over half of a disk, which needs a larger volume";
            return Err(Obstacle::Failed(reason.to_owned()));
        }
        let plan = self.begin_configured(&preview, &[]).await?;
        tracing::info!(node = %self.base.id(), "applying the topic classes of the configuration");
        Ok(Attempt::Begun(plan))
    }
}

enum Attempt {
    Nothing,
    /// The change has this plan, if topics move.
    Begun(Option<PlanId>),
}

/// Why the classes of the configuration are not applied.
enum Obstacle {
    Waits(String),
    Failed(String),
}

impl From<ClassesError> for Obstacle {
    fn from(error: ClassesError) -> Self {
        Self::Failed(if let ClassesError::Refused(reasons) = &error {
            reasons.join("; also, ")
        } else {
            error.to_string()
        })
    }
}

/// Lets the controller check from time to time whether it can apply the configuration.
pub(in crate::control) struct ClassFollower<P: Platform> {
    operator: Rc<Operator<P>>,
    /// `None` while a check is running.
    next_check: Cell<Option<Time>>,
}

impl<P: Platform> ClassFollower<P> {
    pub(in crate::control) fn new(operator: &Rc<Operator<P>>) -> Rc<Self> {
        Rc::new(Self { operator: Rc::clone(operator), next_check: Cell::new(Some(Time(0))) })
    }

    /// It has to be called at each heartbeat.
    pub(in crate::control) fn check_if_due(self: &Rc<Self>, now: Time) {
        if self.next_check.get().is_none_or(|at| now < at) {
            return;
        }
        self.next_check.set(Some(now + CHECK_INTERVAL));
        let Operator { base, class_states, .. } = &*self.operator;
        // A standalone node applies its configuration itself, before it admits clients.
        let is_due = base.accepts_changes()
            && !base.control.routes().awaits_classes
            && base.metadata().record_configured(&class_states.file).is_some();
        if is_due {
            self.next_check.set(None);
            base.platform.spawn(Rc::clone(self).check());
        }
    }

    async fn check(self: Rc<Self>) {
        let operator = &self.operator;
        let (obstacle, pause) = match operator.follow_configured().await {
            Ok(Attempt::Nothing | Attempt::Begun(None)) => (None, CHECK_INTERVAL),
            Ok(Attempt::Begun(Some(plan))) => match operator.await_switch(plan).await {
                Ok(()) => (None, CHECK_INTERVAL),
                Err(error) => (Some(error.to_string()), RETRY_PAUSE),
            },
            Err(Obstacle::Waits(reason)) => (Some(reason), CHECK_INTERVAL),
            Err(Obstacle::Failed(reason)) => (Some(reason), RETRY_PAUSE),
        };
        operator.class_states.set_obstacle(obstacle);
        self.next_check.set(Some(operator.base.now() + pause));
    }
}
