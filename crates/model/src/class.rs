//! Topic classes: policies for partitioning, replication and retention.
//!
//! A [`ClassSet`] is an ordered list of classes with a pattern each. A topic belongs to the first class whose
//! pattern matches; the last pattern matches everything. The class and a stable hash of the key determine the
//! partition of a topic, so the list is part of the cluster metadata.
//!
//! | module | what it has |
//! | --- | --- |
//! | `pattern`, `scope` | the topics that a class matches |
//! | `file` | the classes of a configuration, and how they differ from those of a cluster |
//! | `floor` | what a class on disk keeps when the disk fills |
//! | `encoding` | the stored form of a class |
//! | `layout` | the partition sets of the classes, and the partition of each topic |
//! | `change` | the sets after a change of the classes |
//! | `plan` | a change that moves topics, while it is pending and after its switch |
//! | `set` | all of that together, as the metadata stores it |
//! | `inheritance` | where a cursor from before a switch continues |
//! | `preview`, `estimate`, `assessment` | what a change would move and lose, and whether it may begin |
//! | `suggestion` | a class that would spread the load of a busy partition |
//! | `lane` | the parts of partitions that a consumer group gives to its members |

mod assessment;
mod change;
mod defaults;
mod encoding;
mod estimate;
mod file;
mod floor;
mod hash;
mod inheritance;
mod lane;
mod layout;
mod limits;
mod pattern;
mod plan;
mod preview;
mod scope;
mod set;
mod suggestion;
#[cfg(test)]
mod tests;

pub use assessment::{Assessment, Loss, LossCause, Move, SetSummary};
pub use defaults::{
    built_in, built_in_with, built_in_with_disk, catch_all, default_burst, default_partitions,
};
pub use estimate::TopicSize;
pub use estimate::{Amounts, Estimate, EstimateRequest, NodeEstimate};
pub use file::{ClassFile, Heir, differences};
pub use floor::{FLOOR_AGE, FLOOR_BYTES, FLOOR_MESSAGES, Floor, WhenFull};
pub use hash::stable_hash;
pub use lane::{GroupOrder, Lane, LaneId};
pub use layout::{Layout, PartitionSet, SetOrigin};
pub use limits::ClassError;
pub use pattern::{Pattern, PatternError};
pub use plan::{Destination, DropReason, Parent, Plan, PlanId, Switch};
pub use preview::CURSORS_GROWTH_MAX;
pub use preview::{ClusterEstimate, Preview};
pub use scope::Scope;
pub use set::{ClassSet, Residence, SetHistory};
pub use suggestion::Suggestion;

use crate::ids::ShardId;
use std::time::Duration;

/// Number of a [`PartitionSet`] of a class. No later set of the cluster has the same one, and a set of
/// children has a higher one than their parents.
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
    /// Index within the partition set.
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

impl Overflow {
    /// Its name in the configuration file and in output.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Gap => "gap",
            Self::Conflate => "conflate",
            Self::Disconnect => "disconnect",
        }
    }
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
/// `burst` and within its last [`BURST_BYTES_MAX`]. Such a message beyond the other two limits is surplus.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct Retention {
    /// Number of messages. It is [`ALL_MESSAGES`] in a class on disk that states neither this nor `bytes`.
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
#[serde(remote = "Self")]
pub struct Class {
    pub pattern: Pattern,
    /// The least number of partitions, at most [`PARTITIONS_MAX`]. Partitions never merge, so a class that
    /// has taken its topics from others may have more.
    pub partitions: u16,
    pub overflow: Overflow,
    pub storage: Storage,
    /// Only a class on disk can shorten its topics.
    #[serde(default, skip_serializing_if = "WhenFull::is_default")]
    pub when_full: WhenFull,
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

/// Most partitions of all classes together. Each has its state in the metadata, which is sent as a whole to
/// nodes without a vote (about 35 KB for 4,096).
const ALL_PARTITIONS_MAX: usize = multibeam_wire::limits::PARTITIONS_MAX;

/// Most replicas of a partition: each publish waits for all that are in sync.
pub const REPLICAS_MAX: u8 = 7;

/// Highest limit of retained messages of a topic on disk.
pub const DISK_RETAIN_MESSAGES_MAX: u32 = 1_000_000_000;

/// The [`Retention::messages`] of a class on disk that keeps all messages while the disk has room.
pub const ALL_MESSAGES: u32 = u32::MAX;

/// The [`Retention::bytes`] of such a class.
pub const ALL_MESSAGES_BYTES: u32 = 1 << 30;

/// Highest limit of retained bytes of a topic on disk.
pub const DISK_RETAIN_BYTES_MAX: u32 = 4_000_000_000;

/// Maximum number of classes. A publish to a new topic is compared with all of them.
pub const CLASSES_MAX: usize = 64;

/// Maximum number of partition sets, including those that removed classes have left.
const SETS_MAX: usize = 4 * CLASSES_MAX;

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
pub fn is_internal(topic: &str) -> bool {
    topic.starts_with("$.")
}

/// The end of the internal topics whose values are the stored states of MQTT sessions.
pub const SESSION_SUFFIX: &str = ".session";

/// The same for the patches of these states.
pub const PATCH_SUFFIX: &str = ".patch";

/// Whether a topic has the stored state of an MQTT session, or its patch.
pub fn is_session_record(topic: &str) -> bool {
    is_internal(topic) && (topic.ends_with(SESSION_SUFFIX) || topic.ends_with(PATCH_SUFFIX))
}

/// The beginning of the topics of all groups. No other internal topic has it, so a list of the groups does
/// not scan the MQTT sessions.
pub const GROUP_KEY_PREFIX: &str = "$.group-";

/// Pattern of the built-in class for the messages of users.
pub const USER_PATTERN: &str = "user.{id}.msg";

/// Pattern of the built-in class for the notices of the operator.
pub const NOTICE_PATTERN: &str = "$notice.>";

impl Retention {
    /// Whether any of these limits is lower than that of the `other` ones.
    fn is_less_than(self, other: Self) -> bool {
        self.messages < other.messages
            || self.bytes < other.bytes
            || self.age.unwrap_or(Duration::MAX) < other.age.unwrap_or(Duration::MAX)
            || self.burst < other.burst
    }
}

impl Class {
    /// Whether a topic may keep fewer messages with these settings than with the `other` ones, now or when
    /// the disk fills.
    #[must_use]
    pub fn retains_less_than(&self, other: &Self) -> bool {
        self.retain.is_less_than(other.retain)
            || (other.storage == Storage::Disk && self.promised().is_less_than(other.promised()))
    }

    /// Whether it has a setting that feature level 1 does not know.
    #[must_use]
    pub fn needs_level_2(&self) -> bool {
        self.floor() != Floor::Limits
    }

    /// Whether [`Class::adopt_settings`] covers all differences from another class.
    fn differs_only_in_settings(&self, other: &Self) -> bool {
        self.pattern == other.pattern
            && (self.partitions, self.storage, self.when_full, self.on_connect)
                == (other.partitions, other.storage, other.when_full, other.on_connect)
    }

    /// Takes those settings of another class that do not depend on its partitions.
    fn adopt_settings(&mut self, other: &Self) {
        let Self { partitions, storage, when_full, on_connect, .. } = *self;
        *self = Self { partitions, storage, when_full, on_connect, ..other.clone() };
    }
}
