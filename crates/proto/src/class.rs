//! Topic classes: policies for partitioning, replication and retention.
//!
//! A [`ClassSet`] is an ordered list of classes with a pattern each. A topic belongs to the first class whose
//! pattern matches; the last pattern matches everything. The class and a stable hash of the key determine the
//! partition of a topic, so the list is part of the cluster metadata.
//!
//! Each class has an id that is never used again. A changed list gives a new id to each class that would get
//! topics or partitions it did not have: its partitions begin anew, so a topic that moves gets a later
//! generation.

mod defaults;
mod hash;
mod lane;
mod pattern;
#[cfg(test)]
mod tests;

pub use defaults::{
    built_in, built_in_with, built_in_with_disk, catch_all, default_burst, default_partitions,
};
pub use hash::stable_hash;
pub use lane::{GroupOrder, Lane, LaneId};
pub use pattern::{Pattern, PatternError};

use crate::ids::ShardId;
use defaults::{add_missing, takes_topics_of_groups};
use std::ops::Range;
use std::time::Duration;

/// Number of a class, which no later class of the cluster has.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct ClassId(pub u16);

/// A partition of the cluster.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct PartitionId {
    pub class: ClassId,
    /// Index within the class.
    pub index: u16,
}

impl PartitionId {
    /// Number of the partition in the protocol.
    #[must_use]
    pub const fn number(self) -> u32 {
        (self.class.0 as u32) << 16 | self.index as u32
    }

    #[must_use]
    pub const fn from_number(number: u32) -> Self {
        Self { class: ClassId((number >> 16) as u16), index: number as u16 }
    }

    /// Home shard on a node with `shards` shards. The partitions of a class are assigned round-robin, so that
    /// they use as many as possible.
    #[must_use]
    pub fn home(self, shards: u16) -> ShardId {
        let shards = u64::from(shards);
        // A hash chooses the first shard of a class, so that classes with one partition do not all share
        // shard 0.
        let first = stable_hash(&Self { index: 0, ..self }.number().to_be_bytes()) % shards;
        ShardId(((first + u64::from(self.index)) % shards) as u16)
    }
}

/// The form that clients and operators see: the number of the class and the index, as in `3/7`.
impl std::fmt::Display for PartitionId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.class.0, self.index)
    }
}

/// How a class handles subscribers that are slower than a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub enum Overflow {
    /// Report a gap and continue with the oldest retained message.
    Gap,
    /// Deliver the newest message, flagged that it replaces others.
    Conflate,
    /// Close the connection with a code; the client resumes and gets the gap then.
    Disconnect,
}

/// Where the replicas of a class keep their messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Storage {
    /// In the memory of their nodes. A replica ends with its process.
    Memory,
    /// On disk. A publish is acknowledged once every in-sync replica has synced it.
    Disk,
}

impl Storage {
    /// Its name in the configuration file and in output.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Disk => "disk",
        }
    }
}

/// Retention limits of a topic. The last message is only evicted because of its age.
///
/// A topic keeps a message that is within `messages` and `bytes`. It also keeps one that is younger than
/// `burst` and within its last [`BURST_BYTES_MAX`]. Such a message beyond the other two limits is *surplus*.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct Retention {
    /// Number of messages.
    pub messages: u32,
    /// Bytes of the stored frames.
    pub bytes: u32,
    /// Maximum age of a message; `None` for no limit.
    pub age: Option<Duration>,
    /// The limits of `messages` and `bytes` do not evict a message that is younger than this. It is zero for
    /// a class that conflates.
    pub burst: Duration,
}

/// Policy for all topics that match a pattern.
#[derive(Clone, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct Class {
    pub pattern: Pattern,
    /// Number of partitions, at most [`PARTITIONS_MAX`].
    pub partitions: u16,
    pub overflow: Overflow,
    pub storage: Storage,
    pub retain: Retention,
    /// Subscribes each session to the whole class when it connects, if the client asks for it. At most one
    /// class can do so, and it must have one partition.
    pub on_connect: bool,
    /// Whether clients may publish to the class. Otherwise only back ends and the admin server may.
    pub clients_publish: bool,
    /// Whether messages are stored and delivered without their sender.
    pub hide_sender: bool,
    /// Replicas of each partition, including the leader's.
    pub replicas: u8,
    /// With fewer in-sync replicas, a cluster of at least three nodes acknowledges no publish.
    pub min_in_sync: u8,
}

/// Maximum number of partitions of a class. Each has a table of producers on its home shard.
pub const PARTITIONS_MAX: u16 = 1024;

/// Most partitions of all classes together. Each has a record in the metadata, which is sent as a whole to
/// nodes without a vote (about 35 KB for 4,096).
const ALL_PARTITIONS_MAX: usize = multibeam_wire::limits::PARTITIONS_MAX;

/// Most replicas of a partition: each publish waits for all that are in sync.
pub const REPLICAS_MAX: u8 = 7;

/// Highest limit of retained messages of a topic on disk.
pub const DISK_RETAIN_MESSAGES_MAX: u32 = 1_000_000_000;

/// Highest limit of retained bytes of a topic on disk.
pub const DISK_RETAIN_BYTES_MAX: u32 = 4_000_000_000;

/// Maximum number of classes. A publish to a new topic is compared with all of them.
pub const CLASSES_MAX: usize = 64;

/// Highest limit of retained messages of a topic. An index entry takes 32 bytes.
pub const RETAIN_MESSAGES_MAX: u32 = 65_536;

/// Highest limit of retained bytes of a topic.
pub const RETAIN_BYTES_MAX: u32 = 64 << 20;

/// A topic keeps young messages beyond its other limits only while it has at most this many bytes.
pub const BURST_BYTES_MAX: u32 = 64 << 20;

/// The default of [`Retention::burst`]. It outlasts a keep-alive timeout and a reconnect of an MQTT client.
pub const BURST_DEFAULT: Duration = Duration::from_secs(300);

/// Pattern of the class for the topics through which nodes run consumer groups.
pub const OWN_PATTERN: &str = "$.{key}.>";

/// Pattern of the class for readiness probes and the console, which must work whatever the state of the
/// disks. Without this class, their topics belong to that of [`OWN_PATTERN`].
pub const LIVE_PATTERN: &str = "$.{key}.live.*";

/// Whether nodes use a topic or filter for their own purposes. Clients can't publish there.
pub(crate) fn is_internal(topic: &str) -> bool {
    topic.starts_with("$.")
}

/// The end of the internal topics whose values are the records of MQTT sessions.
pub(crate) const SESSION_SUFFIX: &str = ".session";

pub(crate) fn is_session_record(topic: &str) -> bool {
    is_internal(topic) && topic.ends_with(SESSION_SUFFIX)
}

/// The beginning of the topics of all groups. No other internal topic has it, so a list of the groups does
/// not scan the MQTT sessions.
pub(crate) const GROUP_KEY_PREFIX: &str = "$.group-";

/// Pattern of the built-in class for the messages of users.
pub const USER_PATTERN: &str = "user.{id}.msg";

/// Pattern of the built-in class for the notices of the operator.
pub const NOTICE_PATTERN: &str = "$notice.>";

impl Class {
    /// The index of the partition for the topics with this key.
    fn index_of(&self, key: &str) -> u16 {
        (stable_hash(key.as_bytes()) % u64::from(self.partitions)) as u16
    }
}

/// Why a list of classes is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClassError {
    #[error("there are more than {CLASSES_MAX} topic classes; remove or merge some")]
    TooMany,
    #[error("the classes have {0} partitions in total; the maximum is {ALL_PARTITIONS_MAX}")]
    TooManyPartitions(usize),
    #[error("duplicate class pattern {0}")]
    Twice(String),
    #[error("class {pattern}: {what} must be {range}")]
    Range {
        pattern: String,
        /// Name of the setting.
        what: &'static str,
        range: String,
    },
    #[error(
        "class {0}: only one class may have on_connect; it must have a single partition, and its pattern \
         must be {NOTICE_PATTERN} or must not begin with $"
    )]
    OnConnect(String),
    #[error("no class matches all topics; the last pattern must be >")]
    NotEverything,
    #[error("all {} class ids have been used, so no class can be added; create a new cluster", u16::MAX)]
    IdsUsedUp,
}

/// The classes of a cluster, in order of precedence.
#[derive(Clone, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct ClassSet {
    classes: Vec<Class>,
    /// The id of each class.
    ids: Vec<ClassId>,
    /// The id of the next new class.
    next: ClassId,
    /// The classes that the cluster was created with have lower ids than this.
    first_added: ClassId,
}

impl Default for ClassSet {
    fn default() -> Self {
        Self::new(Vec::new()).unwrap_or_else(|error| unreachable!("built-in classes: {error}"))
    }
}

impl ClassSet {
    /// As [`ClassSet::with_defaults`], with the classes of [`built_in`].
    ///
    /// # Errors
    /// The first rule that is broken.
    pub fn new(configured: Vec<Class>) -> Result<Self, ClassError> {
        Self::with_defaults(configured, built_in())
    }

    /// Combines the `configured` classes, in their order, with the `defaults` whose pattern is not
    /// configured.
    ///
    /// # Errors
    /// The first rule that is broken.
    pub fn with_defaults(configured: Vec<Class>, defaults: Vec<Class>) -> Result<Self, ClassError> {
        let mut classes = configured;
        // The catch-all class comes last, wherever it was configured.
        let everything =
            classes.iter().position(|class| class.pattern.is_everything()).map(|at| classes.remove(at));
        add_missing(&mut classes, defaults);
        if let Some(everything) = everything {
            classes.retain(|class| !class.pattern.is_everything());
            classes.push(everything);
        }
        Self::complete(classes)
    }

    /// A set of exactly these classes; the last one has to match everything.
    ///
    /// # Errors
    /// The first rule that is broken.
    pub fn complete(classes: Vec<Class>) -> Result<Self, ClassError> {
        let none = Self { classes: Vec::new(), ids: Vec::new(), next: ClassId(0), first_added: ClassId(0) };
        let set = none.replaced_by(classes)?;
        Ok(Self { first_added: set.next, ..set })
    }

    /// The set of these classes after this one. A class keeps its id, and with it its partitions, unless
    /// their number changes or other topics may come to it.
    ///
    /// # Errors
    /// The first rule that is broken.
    pub fn replaced_by(&self, classes: Vec<Class>) -> Result<Self, ClassError> {
        let mut set = Self { ids: Vec::with_capacity(classes.len()), classes, ..*self };
        for (at, class) in set.classes.iter().enumerate() {
            let id = match self.kept_id(class, &set.classes[..at]) {
                Some(id) => id,
                None => {
                    let next = set.next.0.checked_add(1).ok_or(ClassError::IdsUsedUp)?;
                    std::mem::replace(&mut set.next, ClassId(next))
                }
            };
            set.ids.push(id);
        }
        set.check()?;
        Ok(set)
    }

    /// The id of the class in this set that `class` continues, if any. It must have the same partitions, and
    /// must have had all topics that `class` gets when the classes `before` it take precedence.
    fn kept_id(&self, class: &Class, before: &[Class]) -> Option<ClassId> {
        let is_same = |other: &Class| {
            (&other.pattern, other.partitions, other.storage)
                == (&class.pattern, class.partitions, class.storage)
        };
        let at = self.classes.iter().position(is_same)?;
        let takes_topics = |other: &&Class| other.pattern.overlaps(class.pattern.as_filter());
        let is_covered =
            |other: &Class| before.iter().any(|earlier| earlier.pattern.covers(other.pattern.as_filter()));
        // A class that took precedence before has to be covered by one that does so now. Otherwise its topics
        // would move here, into a generation that may be older than the one in which their subscribers have
        // cursors.
        let has_all = self.classes[..at].iter().filter(takes_topics).all(is_covered);
        has_all.then(|| self.ids[at])
    }

    /// Checks the limits of each class and of the whole set, and returns the first rule that is broken.
    fn check(&self) -> Result<(), ClassError> {
        if self.classes.len() > CLASSES_MAX {
            return Err(ClassError::TooMany);
        }
        for (at, class) in self.classes.iter().enumerate() {
            if self.classes[..at].iter().any(|other| other.pattern == class.pattern) {
                return Err(ClassError::Twice(class.pattern.to_string()));
            }
        }
        if !self.classes.last().is_some_and(|last| last.pattern.is_everything()) {
            return Err(ClassError::NotEverything);
        }
        let mut on_connect = 0;
        for class in &self.classes {
            let range = |what, value: u64, max: u64| {
                if (1..=max).contains(&value) {
                    return Ok(());
                }
                let pattern = class.pattern.to_string();
                Err(ClassError::Range { pattern, what, range: format!("from 1 to {max}") })
            };
            range("partitions", class.partitions.into(), PARTITIONS_MAX.into())?;
            let (messages_max, bytes_max) = match class.storage {
                Storage::Memory => (RETAIN_MESSAGES_MAX, RETAIN_BYTES_MAX),
                Storage::Disk => (DISK_RETAIN_MESSAGES_MAX, DISK_RETAIN_BYTES_MAX),
            };
            range("retain_messages", class.retain.messages.into(), messages_max.into())?;
            range("retain_bytes", class.retain.bytes.into(), bytes_max.into())?;
            range("replicas", class.replicas.into(), REPLICAS_MAX.into())?;
            range("min_in_sync", class.min_in_sync.into(), class.replicas.into())?;
            if class.overflow == Overflow::Conflate && !class.retain.burst.is_zero() {
                let pattern = class.pattern.to_string();
                let range = "0 in a class that conflates".to_owned();
                return Err(ClassError::Range { pattern, what: "burst_seconds", range });
            }
            if class.on_connect {
                on_connect += 1;
                let pattern = class.pattern.as_str();
                let is_reserved = pattern.starts_with('$') && pattern != NOTICE_PATTERN;
                if on_connect > 1 || class.partitions != 1 || is_reserved {
                    return Err(ClassError::OnConnect(class.pattern.to_string()));
                }
            }
        }
        let partitions = self.partition_count();
        if partitions > ALL_PARTITIONS_MAX {
            return Err(ClassError::TooManyPartitions(partitions));
        }
        Ok(())
    }

    /// All classes in order of precedence.
    pub fn iter(&self) -> impl Iterator<Item = (ClassId, &Class)> {
        self.ids.iter().copied().zip(&self.classes)
    }

    /// The class with that id. For one that is not in the set, the class of all other topics.
    #[must_use]
    pub fn class(&self, id: ClassId) -> &Class {
        let at = self.ids.iter().position(|other| *other == id);
        &self.classes[at.unwrap_or(self.classes.len() - 1)]
    }

    /// Ids of all partitions.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        let of = |(class, settings): (ClassId, &Class)| {
            (0..settings.partitions).map(move |index| PartitionId { class, index })
        };
        self.iter().flat_map(of)
    }

    #[must_use]
    pub fn contains(&self, partition: PartitionId) -> bool {
        self.iter().any(|(id, class)| id == partition.class && partition.index < class.partitions)
    }

    /// Whether the partitions of a class are on disk.
    #[must_use]
    pub fn is_on_disk(&self, id: ClassId) -> bool {
        self.class(id).storage == Storage::Disk
    }

    /// The classes on disk that lose messages if `next`, a result of [`ClassSet::replaced_by`], replaces this
    /// set: those that begin anew, and those from which another class takes topics (D13).
    pub fn discarded_by<'a>(&'a self, next: &'a Self) -> impl Iterator<Item = (ClassId, &'a Class)> {
        self.losing_topics_to(next).filter(|(_, class)| class.storage == Storage::Disk)
    }

    /// The classes on disk that keep their messages in `next`, which is a later set, but retain fewer of
    /// them.
    pub fn retaining_less_in<'a>(&'a self, next: &'a Self) -> impl Iterator<Item = (ClassId, &'a Class)> {
        self.iter().filter(move |(id, class)| {
            let is_lower = |Retention { messages, bytes, age, burst }| {
                let present = class.retain;
                let is_shorter = age.unwrap_or(Duration::MAX) < present.age.unwrap_or(Duration::MAX);
                messages < present.messages || bytes < present.bytes || is_shorter || burst < present.burst
            };
            class.storage == Storage::Disk && next.ids.contains(id) && is_lower(next.class(*id).retain)
        })
    }

    /// The classes whose topics may belong to other partitions in `next`, which is a later set.
    pub(crate) fn losing_topics_to<'a>(
        &'a self,
        next: &'a Self,
    ) -> impl Iterator<Item = (ClassId, &'a Class)> {
        self.iter().filter(move |(id, class)| {
            // A class that has not kept its id begins anew, so it loses all its topics.
            let Some(at) = next.ids.iter().position(|other| other == id) else { return true };
            let before = || self.iter().take_while(|(other, _)| other != id);
            let takes_topics = |other: &Class| {
                let filter = other.pattern.as_filter();
                class.pattern.overlaps(filter) && !before().any(|(_, earlier)| earlier.pattern.covers(filter))
            };
            next.classes[..at].iter().any(takes_topics)
        })
    }

    /// Whether the id belongs to a class of a later set.
    #[must_use]
    pub fn is_later(&self, class: ClassId) -> bool {
        class >= self.next
    }

    /// Whether a change of the classes has added this class, so that its topics may have had messages in
    /// another one.
    pub(crate) fn is_added_later(&self, class: ClassId) -> bool {
        class >= self.first_added
    }

    /// The class of `topic`, and the key: the part of its name that determines the partition.
    #[must_use]
    pub fn class_of<'t>(&self, topic: &'t str) -> (ClassId, &'t str) {
        for (id, class) in self.iter() {
            if let Some(key) = class.pattern.key(topic) {
                return (id, key);
            }
        }
        unreachable!("the last class matches everything, but not {topic}")
    }

    #[must_use]
    pub fn partition_of(&self, topic: &str) -> PartitionId {
        let (class, key) = self.class_of(topic);
        PartitionId { class, index: self.class(class).index_of(key) }
    }

    /// Whether the class of a topic has `hide_sender`.
    pub(crate) fn hides_sender(&self, topic: &str) -> bool {
        self.class(self.partition_of(topic).class).hide_sender
    }

    /// Number of partitions of all classes.
    #[must_use]
    pub fn partition_count(&self) -> usize {
        self.classes.iter().map(|class| usize::from(class.partitions)).sum()
    }

    /// The partitions that can have topics that match `filter`, which must be valid. There is at least one.
    pub fn partitions_of_filter(&self, filter: &str) -> impl Iterator<Item = PartitionId> {
        self.ranges_of_filter(filter)
            .flat_map(|(class, indexes)| indexes.map(move |index| PartitionId { class, index }))
    }

    /// Whether a partition is among [`ClassSet::partitions_of_filter`].
    #[must_use]
    pub fn filter_covers(&self, filter: &str, partition: PartitionId) -> bool {
        self.ranges_of_filter(filter)
            .any(|(class, indexes)| class == partition.class && indexes.contains(&partition.index))
    }

    /// The classes that can have topics of a valid filter, each with the indexes of those partitions. That is
    /// one partition if the filter fixes the key, and all of them otherwise.
    fn ranges_of_filter(&self, filter: &str) -> impl Iterator<Item = (ClassId, Range<u16>)> {
        // Later classes have no topics of the filter if one class covers it.
        let covering = self.classes.iter().position(|class| class.pattern.covers(filter));
        // A filter that begins with a wildcard matches no topic that begins with `$`.
        let is_hidden =
            |class: &Class| filter.starts_with(['*', '>']) && class.pattern.as_str().starts_with('$');
        let classes = self.iter().take(covering.map_or(self.classes.len(), |at| at + 1));
        classes.filter(move |(_, class)| class.pattern.overlaps(filter) && !is_hidden(class)).map(
            |(id, class)| {
                let only = class.pattern.key_of_filter(filter).map(|key| class.index_of(key));
                (id, only.map_or(0..class.partitions, |only| only..only + 1))
            },
        )
    }

    /// The class with the pattern [`OWN_PATTERN`], if no class of the application takes topics from it.
    #[must_use]
    pub fn internal_class(&self) -> Option<ClassId> {
        let (id, first) = self.iter().find(|(_, class)| takes_topics_of_groups(class))?;
        (first.pattern.as_str() == OWN_PATTERN).then_some(id)
    }

    /// The class with [`Class::on_connect`].
    #[must_use]
    pub fn on_connect(&self) -> Option<ClassId> {
        self.iter().find(|(_, class)| class.on_connect).map(|(id, _)| id)
    }
}
