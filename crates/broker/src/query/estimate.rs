//! What a change of the classes would do to the messages in memory, the last values, the subscriptions and
//! the stored MQTT sessions of a shard. The store counts the messages on disk.

use super::{INTERNAL_PREFIX, OpenQuery, Queries};
use crate::clients::cursors::Sub;
use crate::log::idle::log_bytes;
use crate::log::topic_log::{Source, SubscriberRef, TopicLog};
use crate::services::Services;
use crate::turn::work;
use multibeam_model::class::{Amounts, Estimate, EstimateRequest, PartitionId, Storage, TopicSize};
use multibeam_wire::Offset;
use smol_str::SmolStr;
use std::collections::BTreeSet;

/// The memory that a subscription needs for one more partition: its cursor, and its entry in a list of
/// subscribers that is a quarter full.
const PART_BYTES: usize = size_of::<Sub>() + 4 * size_of::<SubscriberRef>();

/// The work for finding the sets of a topic before and after the change.
const TOPIC_WORK: u64 = 2 * work::MATCH;

/// How far an estimate has come with the last values. [`OpenQuery::unchecked`] says that for the logs.
#[derive(Debug, Default)]
pub(super) struct EstimateScan {
    pub(super) estimate: Estimate,
    /// The partition and the offset of the last value that was counted.
    values_to: (PartitionId, Offset),
    /// The partition and the topic of the last internal value that was examined.
    sessions_to: (PartitionId, SmolStr),
}

impl Queries<'_> {
    /// Continues an estimate for one share of the turn. Returns whether it is complete.
    pub(super) fn estimate(&mut self, request: &EstimateRequest, query: &mut OpenQuery) -> bool {
        let work_max = self.shard.turn.end_of_share();
        while let Some(slot) = query.unchecked.checked_sub(1) {
            if self.shard.turn.work >= work_max {
                return false;
            }
            query.unchecked = slot;
            self.shard.turn.work += TOPIC_WORK;
            if let Some(log) = self.shard.logs.at(slot) {
                count_log(log, request, &mut query.estimate.estimate);
            }
        }
        (!request.moves_topics || self.count_values(request, &mut query.estimate, work_max))
            && (!request.empties_topics || self.count_sessions(request, &mut query.estimate, work_max))
    }

    /// Returns whether all values are counted.
    fn count_values(&mut self, request: &EstimateRequest, scan: &mut EstimateScan, work_max: u64) -> bool {
        let Services { logs, turn, .. } = &mut self.shard;
        let (first, counted_to) = scan.values_to;
        for partition in request.partitions().filter(|partition| *partition >= first) {
            let after = if partition == first { counted_to } else { Offset(0) };
            for value in logs.values.after(partition, after) {
                let (set, _) = request.after.set_of(value.topic());
                let amounts =
                    Amounts { values: 1, value_bytes: value.memory_bytes() as u64, ..Amounts::default() };
                scan.estimate.add_stored(partition, set.id, amounts);
                scan.values_to = (partition, value.offset());
                turn.work += TOPIC_WORK;
                if turn.work >= work_max {
                    return false;
                }
            }
        }
        true
    }

    /// Returns whether all sessions are examined. Each counts only on the leader of its owned value.
    fn count_sessions(&mut self, request: &EstimateRequest, scan: &mut EstimateScan, work_max: u64) -> bool {
        let Services { logs, turn, .. } = &mut self.shard;
        let (first, examined) = scan.sessions_to.clone();
        for (partition, value) in logs.values.with_prefix(INTERNAL_PREFIX, first, &examined) {
            turn.work += work::MATCH;
            let routes = turn.routes();
            if routes.leader(partition) == Some(routes.own.node)
                && let Some(session) =
                    (self.list_session)(value, &logs.values, routes, turn.now, &mut |_, _| true)
            {
                let cursors = session.subscriptions.iter().flat_map(|subscription| &subscription.cursors);
                let texts: BTreeSet<&str> = cursors.map(|cursor| cursor.text.as_str()).collect();
                let sets: BTreeSet<_> =
                    texts.into_iter().flat_map(|text| request.emptied_sets(text)).collect();
                sets.into_iter().for_each(|set| *scan.estimate.sessions.entry(set).or_default() += 1);
                turn.work += work::LOG + work::of_parsed(value.body().len());
            }
            if turn.work >= work_max {
                scan.sessions_to = (partition, value.topic().into());
                return false;
            }
        }
        true
    }
}

fn count_log(log: &TopicLog, request: &EstimateRequest, estimate: &mut Estimate) {
    if log.filter {
        // A filter has a log in each of its partitions, all with the same subscribers, so only one counts.
        let is_first = || request.before.partitions_of_filter(&log.text).next() == Some(log.partition);
        if request.moves_topics && !log.subscribers.is_empty() && is_first() {
            let bytes = log.subscribers.len() * PART_BYTES + log_bytes(&log.text, true, 1);
            estimate.subscription_bytes += (request.added_parts(&log.text) * bytes) as u64;
        }
        return;
    }
    // Any other log of a topic only has copies of the latest messages.
    let set = request.before.set(log.partition.class);
    if log.source == Source::Replica && set.is_some_and(|set| set.settings.storage == Storage::Memory) {
        let size = TopicSize { messages: log.len() as u64, bytes: log.memory() as u64, is_young: true };
        if let Some((set, amounts)) = request.measure(log.partition, &log.text, size) {
            estimate.add_stored(log.partition, set, amounts);
        }
    }
}
