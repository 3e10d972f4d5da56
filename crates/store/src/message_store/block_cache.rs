//! [`BlockCache`]: the blocks that pages have read from the file lately.
//!
//! A page meets a block once for each of its topics, and the lanes of a group read the same blocks. A flush
//! may replace blocks, so its end empties the cache. Compactions, repairs and copies always read the file.

use crate::replica::Block;
use multibeam_wire::Offset;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// The number of a replica, and the last offset of a block.
type Key = (u64, Offset);

/// The memory of an entry beside its records and their index.
const ENTRY_BYTES: usize = 192;

#[derive(Debug, Default)]
pub(super) struct BlockCache {
    blocks: BTreeMap<Key, Arc<Block>>,
    /// The oldest entry is dropped first.
    order: VecDeque<Key>,
    bytes: usize,
}

/// The index of the records takes up to half as much as they do.
fn bytes_of(block: &Block) -> usize {
    ENTRY_BYTES + block.bytes() + block.bytes() / 2
}

impl BlockCache {
    /// The block of a replica that covers an offset.
    pub(super) fn find(&self, number: u64, offset: Offset) -> Option<Arc<Block>> {
        let ((owner, _), block) = self.blocks.range((number, offset)..).next()?;
        (*owner == number && block.from < offset).then(|| Arc::clone(block))
    }

    pub(super) fn insert(&mut self, number: u64, block: &Arc<Block>, bytes_max: usize) {
        let key = (number, block.to);
        // Another reader may have been faster. A large message would only displace many blocks.
        if self.blocks.contains_key(&key) || bytes_of(block) > bytes_max / 8 {
            return;
        }
        self.blocks.insert(key, Arc::clone(block));
        self.order.push_back(key);
        self.bytes += bytes_of(block);
        while let Some(oldest) = self.order.pop_front_if(|_| self.bytes > bytes_max) {
            self.bytes -= bytes_of(&self.blocks.remove(&oldest).expect("each key has a block"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_finds_the_covering_block_and_drops_the_oldest() {
        let mut cache = BlockCache::default();
        for to in (10..=100).step_by(10) {
            let mut block = Block::default();
            block.from = Offset(to - 5);
            block.to = Offset(to);
            cache.insert(7, &Arc::new(block), 8 * ENTRY_BYTES);
        }
        let found = |number, offset| cache.find(number, Offset(offset)).map(|block| block.to.0);
        assert_eq!(
            [20, 25, 26, 30, 101].map(|offset| found(7, offset)),
            [None, None, Some(30), Some(30), None]
        );
        assert_eq!(found(6, 30), None);
    }
}
