//! [`ClassStates`]: where the topic classes in force differ from what was asked for. A crowded disk may have
//! lowered their limits (F5), and the configuration may have other ones (U4).

use crate::control::base::Base;
use crate::control::queries::Queries;
use crate::control::requests;
use crate::monitoring::TroubledClasses;
use crate::platform::Platform;
use multibeam_cluster::metadata::hash_of_file;
use multibeam_cluster::metadata::{ClusterMetadata, ConfiguredClasses};
use multibeam_model::class::{Class, ClassFile, Pattern, Storage, catch_all, differences};
use multibeam_model::trim::Shortened;
use multibeam_store::MessageStore;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Weak;

/// The lowest limits that a partition of a class has for lack of disk space.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShortenedClass {
    pub class: String,
    pub retain_bytes: u32,
    pub retain_seconds: Option<u64>,
    /// Whether topics keep fewer than 1,000 messages, or less than the class states.
    pub is_severe: bool,
}

/// What a node tells another one about its classes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ClassReport {
    /// See [`ClassFile::hash`].
    pub(super) file_hash: u64,
    /// See [`MessageStore::uncrowded_bytes`].
    pub(super) uncrowded_bytes: Option<u64>,
    shortened: Vec<ShortenedClass>,
}

pub(super) struct ClassStates<P: Platform> {
    base: Rc<Base<P>>,
    queries: Rc<Queries<P>>,
    messages: Weak<MessageStore>,
    /// The classes of the configuration with which this process has started.
    pub(super) file: ClassFile,
    /// Why this node, as the controller, has not applied them.
    obstacle: RefCell<Option<String>>,
}

impl<P: Platform> ClassStates<P> {
    pub(super) fn new(
        base: &Rc<Base<P>>,
        queries: &Rc<Queries<P>>,
        messages: Weak<MessageStore>,
        file: ClassFile,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            queries: Rc::clone(queries),
            messages,
            file,
            obstacle: RefCell::default(),
        }
    }

    pub(super) fn own_report(&self) -> Option<ClassReport> {
        let store = self.messages.upgrade()?;
        let status = store.status();
        let metadata = self.base.metadata();
        let classes = metadata.classes()?;
        let lowered = status
            .shortened
            .iter()
            .filter(|(id, step)| classes.contains(**id) && step.present.shortened != Shortened::No);
        let shortened = lowest(lowered.map(|(id, step)| ShortenedClass {
            class: classes.class(id.class).pattern.to_string(),
            retain_bytes: step.present.retention.bytes,
            retain_seconds: step.present.retention.age.map(|age| age.as_secs()),
            is_severe: step.is_severe(),
        }));
        Some(ClassReport {
            file_hash: hash_of_file(&self.file),
            uncrowded_bytes: store.uncrowded_bytes(),
            shortened,
        })
    }

    /// The report of each member, or `None` for one that has not answered.
    pub(super) async fn reports(&self) -> Vec<Option<ClassReport>> {
        // Earlier builds do not know the request.
        if self.base.metadata().feature_level() < 2 {
            return vec![self.own_report()];
        }
        let answers =
            self.queries.ask_members(requests::CLASS_REPORT, Vec::new(), async { self.own_report() });
        answers.await.into_iter().map(|(_, report)| report).collect()
    }

    /// The classes that have lower limits on any member.
    pub(super) async fn shortened_classes(&self) -> Vec<ShortenedClass> {
        lowest(self.reports().await.into_iter().flatten().flat_map(|report| report.shortened))
    }

    /// The classes of this node that alerts name.
    pub(super) fn troubled(&self) -> TroubledClasses {
        let shortened = self.own_report().into_iter().flat_map(|report| report.shortened);
        TroubledClasses {
            shortened: shortened.filter(|it| it.is_severe).map(|it| it.class.into()).collect(),
            unapplied: self.unapplied().into_iter().map(|(pattern, _)| pattern).collect(),
        }
    }

    /// The classes in which the configuration differs from the cluster, and how.
    fn unapplied(&self) -> Vec<(SmolStr, String)> {
        let metadata = self.base.metadata();
        let Some(present) = metadata.classes() else { return Vec::new() };
        let wanted = metadata.wanted_classes(&self.file);
        let mut differences = differences(present.intended(), &wanted);
        if metadata.leaves_classes_to_commands(&self.file) {
            // Its reader still expects that ordinary topics are on disk.
            let is_in_memory = |pattern: &Pattern| {
                present.intended().iter().any(|it| it.pattern == *pattern && it.storage == Storage::Memory)
            };
            differences.retain(|(pattern, _)| **pattern == catch_all().pattern && is_in_memory(pattern));
        }
        differences.into_iter().map(|(it, how)| (it.as_str().into(), how)).collect()
    }

    /// Whether the configuration says nothing about classes, while some that are not built in exist.
    pub(super) fn is_silent_on_own_classes(&self, metadata: &ClusterMetadata) -> bool {
        let is_built_in = |class: &Class| self.file.classes.iter().any(|it| it.pattern == class.pattern);
        !self.file.is_stated && metadata.classes().is_some_and(|set| !set.intended().iter().all(is_built_in))
    }

    /// Records why the classes of the configuration have to wait, and logs each new reason.
    pub(super) fn set_obstacle(&self, obstacle: Option<String>) {
        if self.obstacle.replace(obstacle.clone()) != obstacle
            && let Some(warning) = obstacle.and_then(|_| self.file_warning())
        {
            tracing::warn!(node = %self.base.id(), "{warning}");
        }
    }

    /// Sentences for the status.
    pub(super) fn warnings(&self) -> Vec<String> {
        let shortened = self.own_report().into_iter().flat_map(|report| report.shortened);
        let describe = |ShortenedClass { class, retain_bytes, retain_seconds, .. }| {
            let age =
                retain_seconds.map_or(String::new(), |seconds| format!(" and {} hours", seconds / 3600));
            format!(
                "For lack of disk space, the topics of {class} keep at most {retain_bytes} bytes{age}. Enlarge \
                 the volume to keep more."
            )
        };
        shortened.filter(|it| it.is_severe).map(describe).chain(self.file_warning()).collect()
    }

    fn file_warning(&self) -> Option<String> {
        let unapplied: Vec<_> =
            self.unapplied().iter().map(|(class, how)| format!("{class} ({how})")).collect();
        if unapplied.is_empty() {
            return None;
        }
        let reason = match self.base.metadata().judge_configured(&self.file) {
            ConfiguredClasses::Outdated | ConfiguredClasses::Unknown => {
                "They may have been replaced by a command.".to_owned()
            }
            ConfiguredClasses::InForce
            | ConfiguredClasses::Changed
            | ConfiguredClasses::Override
            | ConfiguredClasses::Upgrade => match self
                .obstacle
                .borrow()
                .as_ref()
                .filter(|_| self.base.is_controller())
            {
                Some(obstacle) => format!("They are not applied, because {obstacle}."),
                None => {
                    "They are applied once all nodes have them, if no topic would retain less and the disks \
                         have room."
                        .to_owned()
                }
            },
        };
        Some(format!(
            "The topic classes in this node's configuration are not in force: {}. {reason} To apply them now, \
             run 'multibeam classes apply FILE'.",
            unapplied.join("; ")
        ))
    }
}

/// Merges the limits of the same class.
fn lowest(limits: impl Iterator<Item = ShortenedClass>) -> Vec<ShortenedClass> {
    let mut by_class = BTreeMap::<String, ShortenedClass>::new();
    for next in limits {
        let merged = by_class.entry(next.class.clone()).or_insert_with(|| next.clone());
        merged.retain_bytes = merged.retain_bytes.min(next.retain_bytes);
        merged.retain_seconds = merged.retain_seconds.into_iter().chain(next.retain_seconds).min();
        merged.is_severe |= next.is_severe;
    }
    by_class.into_values().collect()
}
