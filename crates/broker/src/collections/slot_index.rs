//! Hash index of slots that grows in small steps.
//!
//! A single hash table moves all its entries when it grows, which blocks other work for a third of a second
//! with a million names. So the entries are spread over many tables that grow and shrink independently. A
//! small index uses a single table, which takes fewer cache lines.

use hashbrown::HashTable;

/// Number of tables. With a million entries, growing one of them moves 4,000.
const PARTS: usize = 256;

/// Number of entries at which the single table is split.
const SINGLE_MAX: usize = 4096;

/// Slots by hash. The owner of the slots compares and hashes the values in them.
#[derive(Debug)]
pub struct SlotIndex {
    parts: Vec<HashTable<u32>>,
    len: usize,
}

impl Default for SlotIndex {
    fn default() -> Self {
        Self { parts: vec![HashTable::new()], len: 0 }
    }
}

impl SlotIndex {
    /// Selects the table for a hash. It uses the middle bits, because the table itself uses the highest and
    /// lowest ones.
    fn part(&self, hash: u64) -> usize {
        (hash >> 40) as usize & (self.parts.len() - 1)
    }

    pub fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub fn find(&self, hash: u64, is_wanted: impl FnMut(&u32) -> bool) -> Option<u32> {
        self.parts[self.part(hash)].find(hash, is_wanted).copied()
    }

    /// Adds a slot that is not in the index. `hash_of` returns the hash of other slots.
    pub fn insert(&mut self, hash: u64, slot: u32, hash_of: impl Fn(&u32) -> u64) {
        if self.len == SINGLE_MAX && self.parts.len() == 1 {
            self.split(&hash_of);
        }
        let part = self.part(hash);
        self.parts[part].insert_unique(hash, slot, hash_of);
        self.len += 1;
    }

    /// Spreads the entries of the single table over [`PARTS`] tables.
    #[cold]
    fn split(&mut self, hash_of: impl Fn(&u32) -> u64) {
        let single = std::mem::replace(&mut self.parts, vec![HashTable::new(); PARTS]);
        for slot in single.into_iter().flatten() {
            let hash = hash_of(&slot);
            let part = self.part(hash);
            self.parts[part].insert_unique(hash, slot, &hash_of);
        }
    }

    /// Removes a slot if it is in the index, and frees memory if most of its table is unused.
    pub fn remove(&mut self, hash: u64, slot: u32, hash_of: impl Fn(&u32) -> u64) {
        let part = self.part(hash);
        let part = &mut self.parts[part];
        let Ok(entry) = part.find_entry(hash, |other| *other == slot) else { return };
        entry.remove();
        self.len -= 1;
        if part.len() < part.capacity() / 8 {
            part.shrink_to(2 * part.len(), hash_of);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_random::mix;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn agrees_with_a_set(steps in proptest::collection::vec((any::<bool>(), 0u32..600), 0..500)) {
            let hash_of = |slot: &u32| mix(u64::from(*slot));
            let mut index = SlotIndex::default();
            let mut set = BTreeSet::new();
            // Start close to the limit, so that the steps cause the table to be split.
            for slot in (1000..).take(SINGLE_MAX - 50) {
                set.insert(slot);
                index.insert(hash_of(&slot), slot, hash_of);
            }
            for (add, slot) in steps {
                let hash = hash_of(&slot);
                prop_assert_eq!(index.find(hash, |other| *other == slot), set.get(&slot).copied());
                if add && set.insert(slot) {
                    index.insert(hash, slot, hash_of);
                } else if !add {
                    set.remove(&slot);
                    index.remove(hash, slot, hash_of);
                }
                prop_assert_eq!(index.len(), set.len());
            }
            for slot in set {
                prop_assert_eq!(index.find(hash_of(&slot), |other| *other == slot), Some(slot));
            }
        }
    }
}
