//! [`TopicSample`]: the topics of some recent messages in the sets with a single partition. When such a
//! partition is the limit, the node suggests a class from these names.

use multibeam_model::class::PartitionId;
use multibeam_wire::Offset;
use smol_str::SmolStr;
use std::collections::VecDeque;

/// One in this many messages is sampled. It is a prime, so that a publisher that goes round its topics does
/// not always meet the sample with the same ones.
const INTERVAL: u64 = 251;

/// The sample covers about a minute at the lowest rate at which the alert fires.
const SAMPLES_MAX: usize = 256;

#[derive(Debug)]
pub(crate) struct TopicSample {
    /// The oldest comes first.
    samples: VecDeque<(PartitionId, SmolStr)>,
}

impl TopicSample {
    /// It has its full size from the start, so that no commit allocates.
    pub(super) fn new() -> Self {
        Self { samples: VecDeque::with_capacity(SAMPLES_MAX) }
    }

    #[inline]
    pub(super) fn handle_commit(&mut self, partition: PartitionId, offset: Offset, topic: &SmolStr) {
        if offset.0.is_multiple_of(INTERVAL) {
            self.push(partition, topic);
        }
    }

    #[cold]
    fn push(&mut self, partition: PartitionId, topic: &SmolStr) {
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back((partition, topic.clone()));
    }

    pub(crate) fn of(&self, partition: PartitionId) -> Vec<SmolStr> {
        self.samples.iter().filter(|(id, _)| *id == partition).map(|(_, topic)| topic.clone()).collect()
    }
}
