//! [`TopicLogName`]: identifies a topic log on every shard and node.

use crate::class::{Lane, LaneId, PartitionId};
use multibeam_wire::TopicFilter;
use smol_str::SmolStr;

/// Name of a topic log.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub struct TopicLogName {
    /// Topic name or filter.
    pub text: SmolStr,
    /// Partition of the topic, or one of the partitions of the filter.
    pub partition: PartitionId,
    /// Whether the log selects its messages from those of topics. That is so for a filter, and for a lane.
    pub filter: bool,
    /// The part of the matching messages that the log has. Only consumer groups divide a partition into
    /// lanes.
    pub lane: Lane,
}

impl TopicLogName {
    /// The log of a topic.
    #[must_use]
    pub const fn of_topic(text: SmolStr, partition: PartitionId) -> Self {
        Self { text, partition, filter: false, lane: Lane::WHOLE }
    }

    /// The log of a filter in one of its partitions.
    pub const fn of_filter(text: SmolStr, partition: PartitionId) -> Self {
        Self { text, partition, filter: true, lane: Lane::WHOLE }
    }

    /// The log that a group on a topic or filter reads in one of its lanes.
    pub fn of_lane(text: SmolStr, LaneId { partition, lane }: LaneId) -> Self {
        // A lane has only a part of the messages, so even for a single topic it cannot use the topic's own
        // log.
        Self { filter: !lane.is_whole() || TopicFilter::has_wildcard(&text), text, partition, lane }
    }

    /// Whether messages of a topic can be in this log, if the topic is in its partition.
    pub fn selects(&self, topic: &str) -> bool {
        TopicFilter::selects(&self.text, topic) && self.lane.has_topic(topic)
    }

    /// Whether only one topic matches.
    pub fn has_one_topic(&self) -> bool {
        !TopicFilter::has_wildcard(&self.text)
    }

    /// Tells the log of a filter from the others with the same text.
    pub const fn key(&self) -> Option<LaneId> {
        if self.filter { Some(LaneId { partition: self.partition, lane: self.lane }) } else { None }
    }

    /// Whether the topic or filter maps to this partition. The name may come from a thread with newer or
    /// older classes, for which the answer is different.
    pub fn is_placed(&self, classes: &crate::class::ClassSet) -> bool {
        if self.filter {
            classes.filter_covers(&self.text, self.partition)
        } else {
            self.lane.is_whole() && classes.partition_of(&self.text) == self.partition
        }
    }
}
