//! [`StoredBytes`]: the budgets for messages, topics and last values, and how the shards of a node share
//! them.
//!
//! All topics of a partition are on one shard, so equal parts would leave a class with one partition only a
//! fraction of the node's memory. A shard therefore owns half of its part. The other halves form a reserve,
//! from which any shard borrows as it grows. Borrowed bytes are recalled only as far as they are unused,
//! because last values can't be evicted.

use super::Logs;
use super::memory::PoolKind;
use crate::config::ShardConfig;
use crate::stats::{Stat, Stats, percent};

/// A shard keeps at least this much free beyond what it uses, unless its part is small. One turn stores less.
const HEADROOM_BYTES: usize = 16 << 20;

/// A shard that uses more keeps one part in this many of that free.
pub(super) const HEADROOM_PART: usize = 4;

/// The borrowed bytes change in steps of this size, unless the part is small.
const STEP_BYTES: usize = 1 << 20;

/// A number of bytes for each of the budgets that shards share.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredBytes {
    pub messages: usize,
    pub topics: usize,
    pub values: usize,
    /// The last values that are MQTT sessions or the progress of groups. They have the same limit as other
    /// values, but borrow separately, because they are on other shards.
    pub sessions: usize,
}

impl StoredBytes {
    /// The equal part of one shard.
    #[must_use]
    pub const fn part_of(config: &ShardConfig) -> Self {
        Self {
            messages: config.messages_bytes_max,
            topics: config.topics_bytes_max,
            values: config.values_bytes_max,
            sessions: config.values_bytes_max,
        }
    }

    pub(crate) const fn divided_by(self, divisor: usize) -> Self {
        Self {
            messages: self.messages / divisor,
            topics: self.topics / divisor,
            values: self.values / divisor,
            sessions: self.sessions / divisor,
        }
    }

    pub(crate) const fn saturating_sub(self, other: Self) -> Self {
        Self {
            messages: self.messages.saturating_sub(other.messages),
            topics: self.topics.saturating_sub(other.topics),
            values: self.values.saturating_sub(other.values),
            sessions: self.sessions.saturating_sub(other.sessions),
        }
    }

    /// Applies a function to both numbers of each budget.
    pub(super) fn combined(self, other: Self, combine: impl Fn(usize, usize) -> usize) -> Self {
        Self {
            messages: combine(self.messages, other.messages),
            topics: combine(self.topics, other.topics),
            values: combine(self.values, other.values),
            sessions: combine(self.sessions, other.sessions),
        }
    }

    pub(crate) const fn is_within(self, limits: Self) -> bool {
        self.messages <= limits.messages
            && self.topics <= limits.topics
            && self.values <= limits.values
            && self.sessions <= limits.sessions
    }

    /// How much of its part a shard gives to the reserve.
    #[must_use]
    pub const fn lent(part: usize) -> usize {
        part / 2
    }

    /// What a shard with this part should have borrowed, if it uses `used` and has borrowed `loan` so far.
    #[must_use]
    #[inline]
    pub fn wanted_loan(part: usize, used: usize, loan: usize) -> usize {
        // A budget refuses its largest user before it is full, so the headroom has to grow with it.
        let headroom = (used / HEADROOM_PART).max((part / 4).min(HEADROOM_BYTES));
        let owned = part - Self::lent(part);
        let needed = (used + headroom).saturating_sub(owned);
        let step = (part / 8).clamp(1, STEP_BYTES);
        // Borrowed bytes with up to two steps to spare stay as they are, so that a use near a step does not
        // change them in each turn. A shard that needs none returns all of them.
        let is_fitting = (needed..needed + 2 * step).contains(&loan) && (needed > 0 || loan == 0);
        if is_fitting { loan } else { needed.next_multiple_of(step) }
    }
}

impl Logs {
    pub fn refresh_stats(&self, stats: &mut Stats) {
        // What is stored under the temporary limit is reported as part of the loan.
        let overdrawn = self.overdrawn();
        stats.refresh(self.fullness());
        stats.refresh([
            (Stat::Topics, self.len() as u64),
            (Stat::TopicBytes, (self.topic_bytes() - overdrawn.topics) as u64),
            (Stat::Messages, self.messages() as u64),
            (Stat::MessageBytes, (self.message_bytes() - overdrawn.messages) as u64),
            (Stat::OwedBytes, self.owed_bytes() as u64),
            (Stat::Values, self.values.len() as u64),
            (Stat::ValueBytes, (self.values.bytes() - overdrawn.values) as u64),
            (Stat::TopicsEvicted, self.evictions.topics),
            (Stat::EvictedWithTopics, self.evictions.with_topics),
            (Stat::YoungEvictedWithTopics, self.evictions.young_with_topics),
            (Stat::EvictedByAge, self.evictions.by_age),
            (Stat::EvictedByBudget, self.evictions.by_budget),
            (Stat::YoungEvictedByBudget, self.evictions.young_by_budget),
        ]);
    }

    /// How full each budget is, counting what the shard could still borrow as free.
    fn fullness(&self) -> [(Stat, u64); 6] {
        let messages_max = self.budgets.messages + self.borrowable.messages;
        let topics_max = self.budgets.topics + self.borrowable.topics;
        let values_max = self.budgets.values + self.borrowable.values;
        let sessions_max = self.budgets.sessions + self.borrowable.sessions;
        let [values, sessions, groups] = self.values.budgets_used();
        // A backlog scan protects unacknowledged messages up to half of each budget, so that half counts as
        // 100 percent.
        let owed_topics = percent(self.idle.bytes_of(PoolKind::Owed), topics_max / 2);
        [
            (Stat::MessagesPercent, percent(self.message_bytes(), messages_max)),
            (Stat::TopicsPercent, percent(self.used().topics, topics_max)),
            (Stat::OwedPercent, percent(self.owed_bytes(), messages_max / 2).max(owed_topics)),
            (Stat::ValuesPercent, percent(values, values_max)),
            (Stat::SessionsPercent, percent(sessions, sessions_max)),
            (Stat::GroupsPercent, percent(groups, sessions_max)),
        ]
    }

    /// How much of each budget is used. Where one limit applies to two kinds of use, the larger one counts.
    pub(crate) fn used(&self) -> StoredBytes {
        let [values, sessions, groups] = self.values.budgets_used();
        StoredBytes {
            messages: self.message_bytes(),
            topics: self.idle.bytes().max(self.bytes_for_nodes),
            values,
            sessions: sessions.max(groups),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loan_stays_ahead_of_what_is_used_and_is_returned_afterwards() {
        let part = 256 << 20;
        let mut loan = 0;
        for used in (0..2000).chain((0..2000).rev()).map(|step| step * (300 << 10)) {
            loan = StoredBytes::wanted_loan(part, used, loan);
            let limit = part / 2 + loan;
            assert!(limit >= used + HEADROOM_BYTES, "{limit} for {used}");
            assert!(
                loan == 0 || limit <= used + used / 4 + HEADROOM_BYTES + 2 * STEP_BYTES,
                "{limit} for {used}"
            );
        }
        assert_eq!(loan, 0);
    }
}
