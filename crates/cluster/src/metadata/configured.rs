//! Compares the topic classes of a configuration with the stored ones (U2 to U4).
//!
//! The later of two changes counts, that of the configuration or that of a command. The metadata therefore
//! stores a hash of the configuration once that is in force, or once a command has overruled it.

use super::{ClusterMetadata, Op, codec};
use multibeam_model::class::{Class, ClassFile, stable_hash};

/// How the classes of a configuration relate to the stored ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfiguredClasses {
    /// They are the stored ones, or those of the pending plan.
    InForce,
    /// The configuration has changed since it was in force.
    Changed,
    /// It has changed, and applying it undoes what a command has applied.
    Override,
    /// It is in force with the defaults of feature level 1.
    Upgrade,
    /// A command has applied other classes, and it has not changed since.
    Outdated,
    /// Nothing is recorded, so the stored ones may be from a command or from a backup.
    Unknown,
}

fn hash_of(classes: &[Class]) -> u64 {
    stable_hash(&codec::encode(&classes))
}

/// The last bits of the hash of a file tell which of its classes leave `when_full` to the default.
const DEFAULTS_BITS: u32 = 16;

/// This bit of the recorded hash is set from the time at which a configuration begins a plan until the next
/// hash is recorded. Any command records one.
const PLANNED: u64 = 1;

/// A number that is the same on all nodes whose configurations mean the same.
#[must_use]
pub fn hash_of_file(file: &ClassFile) -> u64 {
    let defaults = stable_hash(&codec::encode(&file.shortening_by_default));
    (hash_of(&file.classes) ^ (defaults >> (u64::BITS - DEFAULTS_BITS))) & !PLANNED
}

impl ClusterMetadata {
    /// The classes that a configuration asks for in this cluster.
    #[must_use]
    pub fn wanted_classes(&self, file: &ClassFile) -> Vec<Class> {
        file.wanted(self.classes.as_ref().map_or(&[], |classes| classes.intended()), self.feature_level())
    }

    #[must_use]
    pub fn judge_configured(&self, file: &ClassFile) -> ConfiguredClasses {
        let Some(stored) = self.classes.as_ref().map(|classes| classes.intended()) else {
            return ConfiguredClasses::Unknown;
        };
        match self.configured_hash.map(|hash| hash & !PLANNED).filter(|hash| *hash != 0) {
            _ if stored == file.wanted(stored, 2) => ConfiguredClasses::InForce,
            Some(recorded) if recorded == hash_of_file(file) => ConfiguredClasses::Outdated,
            _ if file.was_in_force(stored) => ConfiguredClasses::Upgrade,
            // A change of the defaults is no change of the file (U3).
            Some(recorded) if recorded == hash_of(&file.at_level_1) & !PLANNED => ConfiguredClasses::Outdated,
            Some(recorded) if (recorded ^ hash_of(stored)) >> DEFAULTS_BITS == 0 => {
                ConfiguredClasses::Changed
            }
            Some(_) => ConfiguredClasses::Override,
            None => ConfiguredClasses::Unknown,
        }
    }

    /// The operation that goes with a plan which a configuration begins.
    #[must_use]
    pub fn mark_plan_as_configured(&self) -> Option<Op> {
        let hash = self.configured_hash.unwrap_or(0) | PLANNED;
        (self.feature_level() >= 2).then_some(Op::RecordConfigured { hash })
    }

    /// Whether a configuration has begun the pending plan, and this one asks for other classes.
    #[must_use]
    pub fn has_withdrawn_plan(&self, file: &ClassFile) -> bool {
        let pending = self.classes.as_ref().filter(|classes| classes.plan().is_some());
        self.feature_level() >= 2
            && self.configured_hash.is_some_and(|hash| hash & PLANNED != 0)
            && pending.is_some_and(|classes| classes.intended() != self.wanted_classes(file))
    }

    /// Whether a configuration says nothing about classes, and a command has chosen them.
    #[must_use]
    pub fn leaves_classes_to_commands(&self, file: &ClassFile) -> bool {
        !file.is_stated
            && !matches!(self.judge_configured(file), ConfiguredClasses::Changed | ConfiguredClasses::Upgrade)
    }

    /// The operation that records a configuration, unless that is done. Before feature level 2 there is none,
    /// because the upgrade would then look like a change that a command has undone.
    #[must_use]
    pub fn record_configured(&self, file: &ClassFile) -> Option<Op> {
        let hash = hash_of_file(file);
        (self.feature_level() >= 2 && self.configured_hash != Some(hash))
            .then_some(Op::RecordConfigured { hash })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::Batch;
    use multibeam_model::class::{Storage, WhenFull, built_in};

    /// A file that states the age of `>`, and leaves its storage to the defaults.
    fn file(seconds: u64) -> ClassFile {
        let mut at_level_1 = built_in();
        at_level_1.last_mut().unwrap().retain.age = Some(std::time::Duration::from_secs(seconds));
        let mut classes = at_level_1.clone();
        let everything = classes.last_mut().unwrap();
        everything.storage = Storage::Disk;
        everything.when_full = WhenFull::Shorten;
        let shortening_by_default = vec![everything.pattern.clone()];
        ClassFile { at_level_1, shortening_by_default, ..ClassFile::stating(classes) }
    }

    fn cluster_with(classes: &[Class], recorded: Option<u64>) -> ClusterMetadata {
        let mut metadata = ClusterMetadata::default();
        let set = Op::SetClasses { classes: classes.to_vec(), discard: Vec::new() };
        let mut ops = vec![Op::RaiseFeatureLevel { to: 2 }, set];
        ops.extend(recorded.map(|hash| Op::RecordConfigured { hash }));
        assert_eq!(metadata.apply(&Batch { if_epoch: None, ops }).refused, []);
        metadata
    }

    #[test]
    fn configuration_overrides_a_command_only_if_it_has_changed_since() {
        let [old, applied, edited] = [10, 20, 30].map(file);
        let unchanged = cluster_with(&old.classes, Some(hash_of_file(&old)));
        assert!(unchanged.record_configured(&old).is_none());
        assert_eq!(unchanged.judge_configured(&edited), ConfiguredClasses::Changed);
        let commanded = cluster_with(&applied.classes, Some(hash_of_file(&old)));
        assert_eq!(commanded.judge_configured(&old), ConfiguredClasses::Outdated);
        assert_eq!(commanded.judge_configured(&applied), ConfiguredClasses::InForce);
        assert_eq!(commanded.judge_configured(&edited), ConfiguredClasses::Override);
    }

    #[test]
    fn former_file_withdraws_the_plan_of_a_file_but_not_that_of_a_command() {
        let former = file(10);
        let mut edited = former.clone();
        edited.classes.last_mut().unwrap().partitions = 2;
        for is_from_file in [true, false] {
            let mut metadata = cluster_with(&former.classes, Some(hash_of_file(&former)));
            let mut ops = Vec::from_iter(metadata.mark_plan_as_configured().filter(|_| is_from_file));
            ops.push(Op::SetClasses { classes: edited.classes.clone(), discard: Vec::new() });
            assert_eq!(metadata.apply(&Batch { if_epoch: None, ops }).refused, []);
            assert_eq!(
                [&former, &edited].map(|file| metadata.has_withdrawn_plan(file)),
                [is_from_file, false]
            );
            assert_eq!(metadata.judge_configured(&former), ConfiguredClasses::Outdated);
        }
    }

    #[test]
    fn new_defaults_replace_only_the_former_ones() {
        let [own, applied] = [10, 20].map(file);
        let judge = |stored: &[Class], recorded| cluster_with(stored, recorded).judge_configured(&own);
        assert_eq!(judge(&own.at_level_1, Some(hash_of(&own.at_level_1))), ConfiguredClasses::Upgrade);
        assert_eq!(judge(&own.at_level_1, None), ConfiguredClasses::Upgrade);
        assert_eq!(judge(&applied.at_level_1, Some(hash_of(&own.at_level_1))), ConfiguredClasses::Outdated);
        assert_eq!(judge(&applied.at_level_1, None), ConfiguredClasses::Unknown);
        let after_upgrade = judge(&own.at_level_1, Some(hash_of_file(&own)));
        assert_eq!(after_upgrade, ConfiguredClasses::Outdated, "a command has gone back to memory");
    }

    #[test]
    fn class_on_disk_keeps_refusing_unless_the_file_says_otherwise() {
        let mut file = file(10);
        let mut stored = file.classes.clone();
        stored.last_mut().unwrap().when_full = WhenFull::Refuse;
        let metadata = cluster_with(&stored, Some(hash_of_file(&file)));
        assert_eq!(metadata.wanted_classes(&file), stored);
        file.shortening_by_default.clear();
        assert_eq!(metadata.wanted_classes(&file), file.classes);
        assert_ne!(metadata.judge_configured(&file), ConfiguredClasses::Outdated, "the file has changed");
    }

    #[test]
    fn new_settings_wait_for_the_feature_level() {
        let file = file(10);
        let mut metadata = ClusterMetadata::default();
        let ops = vec![Op::SetClasses { classes: file.classes.clone(), discard: Vec::new() }];
        assert_eq!(metadata.apply(&Batch { if_epoch: None, ops }).refused.len(), 1);
        assert_eq!(
            (metadata.wanted_classes(&file), metadata.record_configured(&file)),
            (file.at_level_1, None)
        );
    }
}
