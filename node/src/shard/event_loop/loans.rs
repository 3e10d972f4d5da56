//! Lets a shard borrow from the node's budgets for messages, topics and last values between its turns. [`StoredBytes`] has the rules.

use super::Loop;
use crate::shard::kernel::Kernel;
use multibeam_proto::{ShardConfig, StoredBytes};
use multibeam_rings::Reserve;
use std::sync::Arc;

/// The parts of the three budgets that belong to no shard.
#[derive(Clone, Debug)]
pub struct Reserves {
    part: StoredBytes,
    messages: Arc<Reserve>,
    topics: Arc<Reserve>,
    values: Arc<Reserve>,
}

impl Reserves {
    /// The reserves of a node with this many shards, each of which has the settings `config`.
    #[must_use]
    pub fn new(config: &ShardConfig, shards: usize) -> Self {
        let part = StoredBytes::part_of(config);
        let reserve = |part| Arc::new(Reserve::new(shards * StoredBytes::lent(part)));
        Self {
            part,
            messages: reserve(part.messages),
            topics: reserve(part.topics),
            values: reserve(part.values),
        }
    }
}

#[derive(Debug)]
pub(super) struct Loans {
    reserves: Reserves,
    borrowed: StoredBytes,
}

/// Borrows or gives back what is due for one budget, and returns the limit of the shard.
#[inline]
fn adjust(reserve: &Reserve, part: usize, used: usize, loan: &mut usize) -> usize {
    let wanted = StoredBytes::wanted_loan(part, used, *loan);
    if wanted > *loan {
        *loan += reserve.borrow(wanted - *loan);
    } else if wanted < *loan {
        reserve.give_back(*loan - wanted);
        *loan = wanted;
    }
    part - StoredBytes::lent(part) + *loan
}

impl<K: Kernel> Loop<K> {
    /// Makes the shard share its budgets with the other shards that have these reserves.
    #[must_use]
    pub fn with_reserves(mut self, reserves: Reserves) -> Self {
        self.loans = Some(Loans { reserves, borrowed: StoredBytes::default() });
        self.adjust_loans();
        self
    }

    pub(super) fn adjust_loans(&mut self) {
        let Some(Loans { reserves, borrowed }) = &mut self.loans else { return };
        let part = reserves.part;
        let used = self.shard.stored_bytes();
        self.shard.set_stored_bytes_max(StoredBytes {
            messages: adjust(&reserves.messages, part.messages, used.messages, &mut borrowed.messages),
            topics: adjust(&reserves.topics, part.topics, used.topics, &mut borrowed.topics),
            values: adjust(&reserves.values, part.values, used.values, &mut borrowed.values),
        });
    }
}
