//! Changes the topic classes of the cluster: assesses a change, begins it, follows its plan, and cancels it.

use super::Operator;
use crate::control::class_states::ShortenedClass;
use crate::control::proposals::APPLIED_MAX;
use crate::peer::hex;
use crate::platform::Platform;
use multibeam_broker::stats::Stat;
use multibeam_cluster::metadata::{ClusterMetadata, Op, PlanState};
use multibeam_model::class::{Assessment, Class, ClassError, DropReason, Pattern, Plan, PlanId, Preview};
use multibeam_wire::link::NodeId;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Interval at which a node that waits for a switch looks at the metadata.
const SWITCH_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Interval at which such a node logs the progress of its copy.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Why the topic classes were not changed.
#[derive(Debug, thiserror::Error)]
pub enum ClassesError {
    #[error("{0}")]
    Invalid(#[from] ClassError),
    #[error(
        "this node is not in a cluster yet: run 'multibeam cluster bootstrap', or wait until it has joined"
    )]
    NoCluster,
    #[error(
        "the cluster did not confirm the change within {} s: check 'multibeam cluster status', and repeat \
         the command",
        APPLIED_MAX.as_secs()
    )]
    NotAgreed,
    #[error("another command changed the classes at the same time: check them, and apply your change again")]
    ChangedMeanwhile,
    /// The assessment has found these reasons against the change, see [`Assessment::refusals`].
    #[error("the topic classes were not changed: {}", .0.join("; also, "))]
    Refused(Vec<String>),
    /// The plan has ended without its switch, for this [reason](ClassChange::reason).
    #[error("the change of the classes has ended, and no topic has moved: {0}")]
    Dropped(String),
}

/// The state of a change of the classes that moves topics.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClassChange {
    /// The number of its plan. `None` if the caller has asked for the pending one, and there is none.
    pub plan: Option<PlanId>,
    pub state: ClassChangeState,
    /// The partitions that give topics away, and those of them whose copies have almost caught up. Both are 0
    /// unless it is pending.
    pub partitions: usize,
    pub partitions_ready: usize,
    /// What all replicas together have copied so far.
    pub bytes_copied: u64,
    pub percent: u8,
    /// Why it was dropped, with a remedy.
    pub reason: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClassChangeState {
    /// This node knows no such plan.
    #[default]
    Unknown,
    /// The nodes are copying, and the former classes still apply.
    Pending,
    /// The new classes apply.
    Switched,
    /// It has ended, and no topic has moved.
    Dropped,
}

impl<P: Platform> Operator<P> {
    /// Says what [`Operator::apply_classes`] would do, and changes nothing.
    ///
    /// # Errors
    /// The classes are invalid, or cannot follow the present ones. Refusals are part of the result.
    pub async fn assess_classes(
        &self,
        classes: Vec<Class>,
        discard: &[Pattern],
    ) -> Result<Assessment, ClassesError> {
        let preview = self.preview(classes)?;
        Ok(preview.assess(&self.estimates.of_members(&preview).await, discard))
    }

    /// Replaces the topic classes on all nodes. Any node can do that. If topics have to move, it returns the
    /// plan for that as soon as it has begun. `discard` has the classes that may lose stored data.
    ///
    /// # Errors
    /// See [`ClassesError`]. With [`ClassesError::NotAgreed`] the change may still follow.
    pub async fn apply_classes(
        &self,
        classes: Vec<Class>,
        discard: &[Pattern],
    ) -> Result<Option<PlanId>, ClassesError> {
        let preview = self.preview(classes)?;
        self.begin_change(&preview, discard, self.overrule_configured()).await
    }

    /// The classes whose limits are lower than they state, for lack of disk space on any member.
    pub async fn shortened_classes(&self) -> Vec<ShortenedClass> {
        self.class_states.shortened_classes().await
    }

    /// The operation that keeps the configuration from undoing a command, until it changes.
    fn overrule_configured(&self) -> Option<Op> {
        self.base.metadata().record_configured(&self.class_states.file)
    }

    /// Drops the pending plan, if there is one. The result says whether its switch has come first.
    ///
    /// # Errors
    /// [`ClassesError::NotAgreed`].
    pub async fn cancel_class_change(&self) -> Result<ClassChange, ClassesError> {
        self.drop_plan(self.overrule_configured()).await
    }

    /// `record` is proposed together with the end of the plan.
    pub(super) async fn drop_plan(&self, record: Option<Op>) -> Result<ClassChange, ClassesError> {
        let Some(plan) = pending_plan(&self.base.metadata()) else { return Ok(ClassChange::default()) };
        let missing = |metadata: &ClusterMetadata| {
            let is_pending = pending_plan(metadata) == Some(plan);
            let drop = Op::DropPlan { plan, reason: DropReason::Cancelled };
            Ok::<_, ClassesError>(if is_pending {
                record.iter().cloned().chain([drop]).collect()
            } else {
                Vec::new()
            })
        };
        if !self.proposer.propose_until(self.base.now() + APPLIED_MAX, missing).await? {
            return Err(ClassesError::NotAgreed);
        }
        Ok(describe(&self.base.metadata(), plan))
    }

    /// The state of a plan, or else of the pending one, with the progress of all members that answer.
    pub async fn class_change(&self, plan: Option<PlanId>) -> ClassChange {
        let Some(plan) = plan.or_else(|| pending_plan(&self.base.metadata())) else {
            return ClassChange::default();
        };
        let is_pending = pending_plan(&self.base.metadata()) == Some(plan);
        let overviews = if is_pending { self.monitoring.overviews().await } else { Default::default() };
        let total = |stat: Stat| {
            let values = overviews.values().flatten().filter_map(|node| node.stats.get(stat.metric()));
            values.copied().fold(0, u64::saturating_add)
        };
        // The plan may have ended while the members were asked.
        describe(&self.base.metadata(), plan).with_progress(total)
    }

    /// Waits without a time limit until a plan has ended, and logs the progress of this node's copy.
    ///
    /// # Errors
    /// [`ClassesError::Dropped`].
    pub async fn await_switch(&self, plan: PlanId) -> Result<(), ClassesError> {
        let mut next_log = self.base.now() + PROGRESS_LOG_INTERVAL;
        loop {
            let change = describe(&self.base.metadata(), plan).with_progress(|stat| self.base.total(stat));
            match change.state {
                ClassChangeState::Switched => return Ok(()),
                ClassChangeState::Dropped => {
                    return Err(ClassesError::Dropped(change.reason.unwrap_or_default()));
                }
                ClassChangeState::Pending | ClassChangeState::Unknown => {}
            }
            if self.base.now() >= next_log {
                let ClassChange { percent, bytes_copied, .. } = change;
                let node = self.base.id();
                tracing::info!(%node, percent, bytes_copied, "copying topics to their new classes");
                next_log = self.base.now() + PROGRESS_LOG_INTERVAL;
            }
            self.base.platform.sleep(SWITCH_CHECK_INTERVAL).await;
        }
    }

    pub(super) fn preview(&self, classes: Vec<Class>) -> Result<Preview, ClassesError> {
        let metadata = self.base.metadata();
        let present = metadata.classes().cloned().ok_or(ClassesError::NoCluster)?;
        if let Some(class) =
            classes.iter().find(|class| metadata.feature_level() < 2 && class.needs_level_2())
        {
            return Err(ClassesError::Refused(vec![format!(
                "class {} has settings that not all nodes know yet; upgrade the other nodes first",
                class.pattern
            )]));
        }
        Ok(Preview::new(present, classes)?)
    }

    /// `record` is proposed together with the change.
    pub(super) async fn begin_change(
        &self,
        preview: &Preview,
        discard: &[Pattern],
        record: Option<Op>,
    ) -> Result<Option<PlanId>, ClassesError> {
        if preview.before().intended() == preview.classes() {
            return Ok(preview.plan());
        }
        let assessment = preview.assess(&self.estimates.of_members(preview).await, discard);
        if !assessment.refusals.is_empty() {
            return Err(ClassesError::Refused(assessment.refusals));
        }
        // The closure returns what still has to be proposed.
        let missing = |metadata: &ClusterMetadata| {
            // A plan may be dropped before this node sees it. Proposing it again would begin another one.
            let has_ended = |plan| matches!(metadata.plan_state(plan), PlanState::Dropped(_));
            match metadata.classes() {
                Some(set) if set.intended() == preview.classes() => Ok(Vec::new()),
                Some(_) if preview.plan().is_some_and(has_ended) => Ok(Vec::new()),
                Some(set) if set != preview.before() => Err(ClassesError::ChangedMeanwhile),
                Some(_) | None => {
                    let set =
                        Op::SetClasses { classes: preview.classes().to_vec(), discard: discard.to_vec() };
                    Ok(record.iter().cloned().chain([set]).collect())
                }
            }
        };
        if !self.proposer.propose_until(self.base.now() + APPLIED_MAX, missing).await? {
            return Err(ClassesError::NotAgreed);
        }
        for loss in &assessment.losses {
            tracing::warn!(node = %self.base.id(), "{loss}; --discard has allowed that");
        }
        Ok(preview.plan())
    }
}

impl ClassChange {
    /// `total` gives the sum of a statistic over the shards that count.
    fn with_progress(self, total: impl Fn(Stat) -> u64) -> Self {
        if self.state != ClassChangeState::Pending {
            return self;
        }
        let copied = total(Stat::SplitOffsetsCopied) as f64;
        let left = total(Stat::SplitOffsetsLeft) as f64;
        // Only the switch completes a change.
        let percent = (100.0 * copied / (copied + left).max(1.0)).min(99.0) as u8;
        Self { percent, bytes_copied: total(Stat::SplitBytesCopied), ..self }
    }
}

fn pending_plan(metadata: &ClusterMetadata) -> Option<PlanId> {
    metadata.classes()?.plan().map(Plan::id)
}

fn describe(metadata: &ClusterMetadata, plan: PlanId) -> ClassChange {
    let unknown = ClassChange { plan: Some(plan), ..ClassChange::default() };
    match metadata.plan_state(plan) {
        PlanState::Unknown => unknown,
        PlanState::Pending { parents, near } => ClassChange {
            state: ClassChangeState::Pending,
            partitions: parents,
            partitions_ready: near,
            ..unknown
        },
        PlanState::Switched => ClassChange { state: ClassChangeState::Switched, percent: 100, ..unknown },
        PlanState::Dropped(reason) => ClassChange {
            state: ClassChangeState::Dropped,
            reason: Some(explain(metadata, reason)),
            ..unknown
        },
    }
}

fn explain(metadata: &ClusterMetadata, reason: Option<DropReason>) -> String {
    let name = |node: NodeId| match metadata.members().get(&node) {
        Some(_) if metadata.members().len() == 1 => "the node".to_owned(),
        Some(member) => format!("node {}", member.address),
        None => format!("node {}", hex(node.0)),
    };
    match reason {
        Some(DropReason::Cancelled) => "an operator has cancelled it".to_owned(),
        Some(DropReason::Memory(node)) => format!(
            "{} had no memory left for the copies; raise limits.users_bytes_max, or \
             limits.dedup_bytes_per_shard_max if many publishes have idempotency keys, or move fewer topics \
             at a time",
            name(node)
        ),
        Some(DropReason::Disk(node)) => format!(
            "{} had no disk space left for the copies; enlarge its volume, or move fewer topics at a time",
            name(node)
        ),
        Some(DropReason::NotEmpty(_)) => {
            "a class would have lost messages or last values, because it merges \
                                          partitions or moves from disk to memory; apply the classes again \
                                          to see which, and allow the loss with --discard if it is intended"
                .to_owned()
        }
        None => "the logs of the nodes say why; apply the classes again to retry".to_owned(),
    }
}
