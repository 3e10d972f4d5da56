//! [`TopicUsage`]: how many topics each user has created in a replica, and how much memory their heads take.

use crate::broker::base::budget::Budget;
use crate::broker::mail::store::{RefusedUsers, UserAmounts, UserCells};

/// Memory of a head with a short name, including its entries in the indexes and their unused capacity.
const HEAD_BYTES: u64 = 220;

/// A name of up to this many bytes is part of its entry.
const INLINE_NAME_BYTES: usize = 23;

/// What the allocation of a longer name takes beside its text.
const NAME_OVERHEAD: usize = 32;

/// The store is near a limit once a single user has at most this part of it left.
const NEAR_PART: u64 = 16;

/// The topics of a whole store, or the limits for them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TopicAmounts {
    pub count: u64,
    /// The memory for their heads.
    pub bytes: u64,
}

#[derive(Debug, Default)]
pub struct TopicUsage {
    count: u64,
    bytes: u64,
    count_by_user: UserAmounts,
    bytes_by_user: UserAmounts,
}

impl TopicUsage {
    pub(super) fn add(&mut self, creator: UserCells, topic: &str) {
        self.count += 1;
        self.bytes += head_bytes(topic);
        self.count_by_user.add(creator, 1);
        self.bytes_by_user.add(creator, head_bytes(topic));
    }

    pub(super) fn remove(&mut self, creator: UserCells, topic: &str) {
        self.count -= 1;
        self.bytes -= head_bytes(topic);
        self.count_by_user.subtract(creator, 1);
        self.bytes_by_user.subtract(creator, head_bytes(topic));
    }

    /// The number and the memory of the topics of several replicas.
    pub fn total<'a>(replicas: impl Iterator<Item = &'a Self>) -> TopicAmounts {
        replicas.fold(TopicAmounts::default(), |sum, usage| TopicAmounts {
            count: sum.count + usage.count,
            bytes: sum.bytes + usage.bytes,
        })
    }
}

impl TopicAmounts {
    /// The users that may not add topics to a store with these replicas.
    pub fn refused_users<'a>(self, replicas: impl Iterator<Item = &'a TopicUsage> + Clone) -> RefusedUsers {
        let used = TopicUsage::total(replicas.clone());
        let counts = replicas.clone().map(|usage| &usage.count_by_user);
        let bytes = replicas.map(|usage| &usage.bytes_by_user);
        RefusedUsers::after_overrun(counts, used.count, self.count)
            .including(RefusedUsers::after_overrun(bytes, used.bytes, self.bytes))
    }

    /// Whether a user may soon be refused in a store that has `used` so much.
    #[must_use]
    pub const fn is_near(self, used: Self) -> bool {
        const fn is_near(used: u64, max: u64) -> bool {
            used + max / NEAR_PART >= Budget::lasting(max as usize).single_user_max() as u64
        }
        is_near(used.count, self.count) || is_near(used.bytes, self.bytes)
    }

    /// Whether more than half of a limit is `used`.
    #[must_use]
    pub const fn is_half_used(self, used: Self) -> bool {
        used.count > self.count / 2 || used.bytes > self.bytes / 2
    }
}

const fn head_bytes(topic: &str) -> u64 {
    HEAD_BYTES + if topic.len() > INLINE_NAME_BYTES { (topic.len() + NAME_OVERHEAD) as u64 } else { 0 }
}
