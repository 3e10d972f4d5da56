//! The cluster metadata that is carried over: topic classes and revocations.

use crate::encoding::Added;
use anyhow::{Context as _, Result};
use multibeam_cluster::metadata::Backup;
use multibeam_model::class::{self, ClassId, ClassSet, Overflow, Pattern, Storage, WhenFull};
use multibeam_token::Revocation;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::time::Duration;

/// What a source says of its cluster.
#[derive(Debug)]
pub(crate) struct Metadata {
    /// The store format.
    pub(crate) format: u8,
    /// Equal for all directories of a cluster, and for all its backups. Empty if a store was never written.
    pub(crate) cluster: String,
    pub(crate) epoch: u64,
    pub(crate) classes: ClassSet,
    pub(crate) revocations: Revocations,
    /// The number of data directories that the cluster had; 0 in a backup.
    pub(crate) nodes: usize,
}

impl Metadata {
    pub(crate) fn backup(&self) -> Backup {
        let mut backup = Backup::of_classes(0, self.epoch, &self.classes);
        let Revocations { subjects, removals } = &self.revocations;
        for (subject, at_s) in subjects {
            backup.revocations.add(&Revocation::of_subject_id(*subject, *at_s));
        }
        for (subject, topics) in removals {
            for (topic, at_s) in topics {
                let removal = Revocation::of_subject_id(*subject, *at_s).for_topic(Some(topic.clone()));
                backup.revocations.add(&removal);
            }
        }
        Backup { checksum: backup.expected_checksum(), ..backup }
    }
}

/// The times up to which tokens are revoked, by the hashes of their subjects.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Revocations {
    subjects: BTreeMap<u64, u64>,
    removals: BTreeMap<u64, BTreeMap<SmolStr, u64>>,
}

impl Revocations {
    pub(crate) fn add(&mut self, subject: u64, topic: Option<SmolStr>, at_s: u64) {
        let known_s = match topic {
            None => self.subjects.entry(subject).or_default(),
            Some(topic) => self.removals.entry(subject).or_default().entry(topic).or_default(),
        };
        *known_s = at_s.max(*known_s);
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Class<const F: u8> {
    pattern: Pattern,
    partitions: u16,
    overflow: Overflow,
    storage: Storage,
    retain: Retention<F>,
    on_connect: bool,
    clients_publish: bool,
    hide_sender: bool,
    replicas: u8,
    min_in_sync: u8,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Retention<const F: u8> {
    messages: u32,
    bytes: u32,
    age: Option<Duration>,
    burst: Added<F, Duration>,
}

impl<const F: u8> Class<F> {
    fn converted(&self) -> class::Class {
        let Retention { messages, bytes, age, burst: Added(burst) } = self.retain;
        class::Class {
            pattern: self.pattern.clone(),
            partitions: self.partitions,
            overflow: self.overflow,
            storage: self.storage,
            when_full: WhenFull::Refuse,
            retain: class::Retention { messages, bytes, age, burst },
            on_connect: self.on_connect,
            clients_publish: self.clients_publish,
            hide_sender: self.hide_sender,
            replicas: self.replicas,
            min_in_sync: self.min_in_sync,
        }
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.pattern.scope().overlaps_filter(other.pattern.as_filter())
    }
}

/// The classes in order of precedence, with the ids by which partitions and cursors name them.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct Classes<const F: u8> {
    classes: Vec<Class<F>>,
    ids: Vec<ClassId>,
    next: ClassId,
    _first_added: Added<F, ClassId>,
}

impl<const F: u8> Classes<F> {
    /// Applies a change of the classes. Each gets a new id, unless it continues a present one.
    pub(crate) fn replace(&mut self, classes: Vec<Class<F>>) {
        let mut next = self.next;
        let mut new_id = || {
            let after = ClassId(next.0.saturating_add(1));
            std::mem::replace(&mut next, after)
        };
        let id_of = |(at, class)| self.continued_by(class, &classes[..at]).unwrap_or_else(&mut new_id);
        self.ids = classes.iter().enumerate().map(id_of).collect();
        self.classes = classes;
        self.next = next;
    }

    /// The present class with the same partitions, if it has had all topics that the `earlier` ones leave.
    fn continued_by(&self, class: &Class<F>, earlier: &[Class<F>]) -> Option<ClassId> {
        let shape = |class: &Class<F>| (class.pattern.clone(), class.partitions, class.storage);
        let at = self.classes.iter().position(|present| shape(present) == shape(class))?;
        let stays_elsewhere = |present: &Class<F>| {
            earlier.iter().any(|new| new.pattern.scope().covers(present.pattern.scope()))
        };
        let mut rivals = self.classes[..at].iter().filter(|present| present.overlaps(class));
        self.ids.get(at).copied().filter(|_| rivals.all(stays_elsewhere))
    }

    pub(crate) fn converted(&self) -> Result<ClassSet> {
        let classes = self.classes.iter().map(Class::converted).collect();
        ClassSet::with_ids(classes, &self.ids, self.next).context("its topic classes are invalid")
    }
}
