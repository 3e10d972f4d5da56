//! Relay log: the messages of a partition that another shard or node sends for the filters of this shard.
//!
//! A message arrives once for each filter that matches it, and lagging filters are at different offsets. So the log is in order
//! of arrival, and hash chains find a message by its offset.
//!
//! ```text
//!  chains   [ 0 ][ 1 ]──────────────────────┐     newest message of each chain
//!                                           ▼
//!  log      ···evicted···│ 7 │ 9 │ 3 │ 4 │ 11 │
//!                   ▲──────┘▲─────────────┘       link to the one before it
//! ```
//!
//! A chain ends at its first evicted message, so evictions do not have to update the chains.

use super::Logs;
use super::retention::add;
use crate::broker::base::LogSlot;
use crate::broker::log::topic_log::{Arrival, Match, TopicLog};
use crate::class::{PartitionId, RETAIN_BYTES_MAX, Retention};
use crate::mutations::{self, Mutation};
use multibeam_random::mix;
use multibeam_wire::Offset;

/// Minimum retention, so that a filter with many matches does not evict the messages of another filter before they are delivered.
const RETAIN_MIN: Retention = Retention { messages: 256, bytes: 64 << 10, age: None };

/// Average chain length at which the number of chains doubles. The chains then take at most one byte per message.
const CHAIN_MESSAGES: usize = 16;

/// The link of the oldest message of a chain.
const END: u64 = u64::MAX;

#[derive(Debug)]
pub(super) struct Relay {
    /// Slot of the log.
    pub(super) slot: LogSlot,
    /// Number of filters that refer to the log.
    pub(super) filters: usize,
    /// Index of the newest message of each chain. The length is a power of two.
    chains: Vec<u64>,
}

impl Relay {
    pub(super) fn new(slot: LogSlot) -> Self {
        Self { slot, filters: 1, chains: vec![END; RETAIN_MIN.messages as usize / CHAIN_MESSAGES] }
    }

    /// Retention of the relay log: that of one topic for each filter, up to the maximum retention of a topic.
    fn retention(&self, of_topic: &Retention) -> Retention {
        let filters = u32::try_from(self.filters).unwrap_or(u32::MAX);
        Retention {
            messages: of_topic.messages.saturating_mul(filters).max(RETAIN_MIN.messages),
            bytes: of_topic.bytes.saturating_mul(filters).clamp(RETAIN_MIN.bytes, RETAIN_BYTES_MAX),
            age: None,
        }
    }

    fn chain(&self, hash: u64) -> usize {
        hash as usize & (self.chains.len() - 1)
    }

    fn find(&self, log: &TopicLog, offset: Offset, hash: u64) -> Option<u64> {
        if offset > log.head().offset || mutations::on(Mutation::CopyForEachFilter) {
            return None;
        }
        let mut index = self.chains[self.chain(hash)];
        while index != END {
            let entry = log.entry(index)?;
            if entry.offset == offset {
                return Some(index);
            }
            index = entry.link();
        }
        None
    }

    /// Puts the next message of the log at the start of its chain, and returns its link.
    fn link(&mut self, log: &TopicLog, hash: u64) -> u64 {
        if log.len() > CHAIN_MESSAGES * self.chains.len() {
            // Each chain is split into two that share its existing messages, so no message has to be hashed again.
            self.chains.extend_from_within(..);
        }
        let chain = self.chain(hash);
        std::mem::replace(&mut self.chains[chain], log.next_index())
    }
}

/// Whether newer messages fill half of the log's retention. If so, a filter that gets the message now could lose it before its
/// subscribers have read it.
fn is_near_eviction(log: &TopicLog, index: u64, retain: &Retention) -> bool {
    let later = log.relative_index(index) + 1..log.len();
    let bytes = log.frames().map_or(0, |frames| frames.slice(later.clone()).len());
    2 * later.len() >= retain.messages as usize || 2 * bytes >= retain.bytes as usize
}

impl Logs {
    /// Appends a relayed message to the log of a filter. The relay log stores the message if it does not have it yet, or if its
    /// copy is about to be evicted.
    pub(crate) fn append_relayed(&mut self, slot: LogSlot, arrival: &Arrival<'_>) {
        let partition = self[slot].partition;
        let relay_slot = self.relays[&partition].slot;
        let (generation, offset) = (arrival.position.generation, arrival.position.offset);
        if self[relay_slot].generation() != generation {
            // Offsets restart in a new generation.
            self.restart(relay_slot, generation);
        }
        let relay = self.relays.get_mut(&partition).zip(self.table.at(relay_slot));
        let (relay, log) = relay.expect("a filter keeps the relay log of its partition");
        let retain = relay.retention(&self.classes.class(partition.class).retain_of_filter());
        // The hash is keyed, because publishers can choose which offsets a filter matches.
        let hash = mix(offset.0 ^ self.secret);
        let known = relay.find(log, offset, hash).filter(|index| !is_near_eviction(log, *index, &retain));
        let index = known.unwrap_or(log.next_index());
        if known.is_none() {
            let link = relay.link(log, hash);
            self.ensure_capacity(relay_slot, arrival);
            self.change(relay_slot, 1, |log, _| add(log, &retain, |log| log.store_relayed(arrival, link)));
        }
        self.append_match(slot, Match { offset, prev: arrival.prev, log: self.id(relay_slot), index });
    }

    /// Finds a recent message that a relay log stores twice. This is for invariant checks, so it does not rely on the chains.
    pub(crate) fn stored_twice(&self) -> Option<(PartitionId, Offset)> {
        self.relays.iter().find_map(|(partition, relay)| {
            let log = self.at(relay.slot)?;
            let indexes = (log.first_index()..log.next_index()).rev();
            let recent = indexes.take_while(|index| !is_near_eviction(log, *index, &RETAIN_MIN));
            let mut offsets: Vec<Offset> = recent.filter_map(|index| log.offset(index)).collect();
            offsets.sort_unstable();
            offsets.windows(2).find(|pair| pair[0] == pair[1]).map(|pair| (*partition, pair[0]))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::base::entry::Entry;
    use crate::broker::log::TopicLogName;
    use crate::ids::ShardId;
    use multibeam_wire::{Generation, Position};
    use std::sync::Arc;

    /// Creates logs with `count` filters, and returns the slots of the filters too.
    fn with_filters(count: u32) -> (Logs, Vec<u32>) {
        let mut logs = Logs::new(1, Arc::default(), 1 << 30);
        let open = |number| {
            let (text, partition) = (format!("*.{number}").into(), PartitionId::default());
            let name = TopicLogName { text, partition, filter: true };
            let slot = logs.open_copy(&name, ShardId(0), false, 1000).unwrap();
            logs.restart(slot, Generation(1));
            slot
        };
        let slots = (0..count).map(open).collect();
        (logs, slots)
    }

    /// Relays the next message to a filter, and reads it there.
    fn relay_next(logs: &mut Logs, slot: LogSlot) {
        let prev = logs.at(slot).unwrap().last().offset;
        let (position, body) = (Position::new(1, prev.0 + 1), &prev.0.to_le_bytes());
        let entry = &Entry { topic: "a.1".into(), body: body.into(), ..Entry::default() };
        logs.append_relayed(slot, &Arrival { position, prev, entry });
        let filter = logs.at(slot).unwrap();
        let (_, delivery) = logs.message(filter, filter.next_index() - 1).unwrap();
        assert_eq!((delivery.position, delivery.prev, delivery.body), (position, prev, &body[..]));
    }

    #[test]
    fn message_is_stored_once_however_far_filters_are_apart() {
        let (mut logs, slots) = with_filters(100);
        for _ in 0..20 {
            for (speed, slot) in (1..).zip(&slots) {
                (0..speed).for_each(|_| relay_next(&mut logs, *slot));
            }
        }
        assert_eq!(logs.messages(), 2000);
        assert_eq!(logs.relays[&PartitionId::default()].chains.len(), 128);
    }

    #[test]
    fn earlier_message_that_no_other_filter_has_is_stored() {
        let (mut logs, slots) = with_filters(2);
        logs.lose(slots[0], Offset(500));
        (0..100).for_each(|_| relay_next(&mut logs, slots[0]));
        (0..700).for_each(|_| relay_next(&mut logs, slots[1]));
        assert_eq!(logs.messages(), 700);
    }

    #[test]
    fn message_near_its_eviction_is_renewed_once_for_late_filters() {
        let (mut logs, slots) = with_filters(3);
        let partition = PartitionId::default();
        let retain =
            logs.relays[&partition].retention(&logs.classes.class(partition.class).retain_of_filter());
        (0..retain.messages - 5).for_each(|_| relay_next(&mut logs, slots[0]));
        slots[1..].iter().for_each(|slot| relay_next(&mut logs, *slot));
        let stored = logs.messages();
        (0..100).for_each(|_| relay_next(&mut logs, slots[0]));
        assert!(logs.message(logs.at(slots[1]).unwrap(), 0).is_some());
        assert_eq!(stored, retain.messages as usize - 4);
    }
}
