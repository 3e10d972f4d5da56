//! Slot tables that return unused memory to the system.
//!
//! ```text
//!   slot = chunk · 1024 + index        chunk 0        chunk 1      chunk 2
//!                                    ┌──┬──┬──┬──┐     (none)    ┌──┬──┬──┬──┐
//!                                    │  │▒▒│▒▒│  │               │▒▒│  │  │  │
//!                                    └──┴──┴──┴──┘               └──┴──┴──┴──┘
//! ```
//!
//! A chunk is allocated while one of its slots is in use. [`Column`] is indexed by slots of another table.
//! [`Table`] assigns slots itself, lowest first, so that high chunks become empty after a peak. Growing never
//! moves values.

use multibeam_model::ids::{has_socket, socketless_slot};
use multibeam_model::prefetch::prefetch;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::hint::cold_path;
use std::num::NonZeroU32;
use std::ops::{Index, IndexMut};

/// Slots per chunk: enough that the allocator maps a chunk separately and can return it, few enough that a
/// few connections stay cheap.
const CHUNK: usize = 1024;

/// Values by slot.
#[derive(Debug)]
pub struct Column<T> {
    chunks: Vec<Chunk<T>>,
    /// The values for clients without a socket, by the complement of their slots.
    extra: Vec<Option<T>>,
}

/// A chunk that is not in use is empty, and has no allocation. An `Option` would cost each lookup another
/// check.
#[derive(Debug)]
struct Chunk<T> {
    /// It has the capacity for all slots, but ends at the highest one that was used. The pages after that
    /// take no memory.
    values: Vec<Option<T>>,
    /// The number of slots in use.
    taken: usize,
}

impl<T> Default for Chunk<T> {
    fn default() -> Self {
        Self { values: Vec::new(), taken: 0 }
    }
}

impl<T> Default for Column<T> {
    fn default() -> Self {
        Self { chunks: Vec::new(), extra: Vec::new() }
    }
}

impl<T> Column<T> {
    #[must_use]
    #[inline]
    pub fn at(&self, slot: u32) -> Option<&T> {
        let (chunk, index) = split(slot);
        let Some(chunk) = self.chunks.get(chunk) else {
            // Slots without a socket are far beyond all chunks, so the lookup of a socket needs no check for
            // them.
            cold_path();
            return self.extra.get(!slot as usize)?.as_ref();
        };
        chunk.values.get(index)?.as_ref()
    }

    #[must_use]
    #[inline]
    pub fn at_mut(&mut self, slot: u32) -> Option<&mut T> {
        let (chunk, index) = split(slot);
        let Some(chunk) = self.chunks.get_mut(chunk) else {
            cold_path();
            return self.extra.get_mut(!slot as usize)?.as_mut();
        };
        chunk.values.get_mut(index)?.as_mut()
    }

    #[inline]
    pub(crate) fn prefetch(&self, slot: u32) {
        let (chunk, index) = split(slot);
        if let Some(chunk) = self.chunks.get(chunk)
            && let Some(value) = chunk.values.get(index)
        {
            prefetch(value);
        }
    }

    /// The slots in use of the clients of the HTTP API.
    pub(crate) fn socketless_slots(&self) -> impl Iterator<Item = u32> {
        (0..self.extra.len() as u32).map(socketless_slot).filter(|slot| self.at(*slot).is_some())
    }

    /// Stores `value` in `slot`.
    ///
    /// # Panics
    /// If the slot is in use.
    pub fn put(&mut self, slot: u32, value: T) {
        if !has_socket(slot) {
            let at = !slot as usize;
            self.extra.resize_with(self.extra.len().max(at + 1), || None);
            assert!(self.extra[at].is_none(), "slot {slot} is taken");
            self.extra[at] = Some(value);
            return;
        }
        let (chunk, index) = split(slot);
        if self.chunks.len() <= chunk {
            self.chunks.resize_with(chunk + 1, Chunk::default);
        }
        let chunk = &mut self.chunks[chunk];
        if chunk.values.len() <= index {
            // The whole chunk is reserved at once, so that its values are never moved.
            chunk.values.reserve_exact(CHUNK - chunk.values.len());
            chunk.values.resize_with(index + 1, || None);
        }
        assert!(chunk.values[index].is_none(), "slot {slot} is taken");
        chunk.values[index] = Some(value);
        chunk.taken += 1;
    }

    /// Removes the value in `slot`.
    pub fn take(&mut self, slot: u32) -> Option<T> {
        if !has_socket(slot) {
            let value = self.extra.get_mut(!slot as usize)?.take();
            // The list ends with the last value, and returns its memory after a peak.
            while self.extra.pop_if(|last| last.is_none()).is_some() {}
            if self.extra.len() <= self.extra.capacity() / 4 {
                self.extra.shrink_to(2 * self.extra.len());
            }
            return value;
        }
        let (at, index) = split(slot);
        let chunk = self.chunks.get_mut(at)?;
        let value = chunk.values.get_mut(index)?.take()?;
        chunk.taken -= 1;
        if chunk.taken == 0 {
            *chunk = Chunk::default();
            while self.chunks.pop_if(|last| last.taken == 0).is_some() {}
        }
        Some(value)
    }

    /// An upper bound (exclusive) for the slots of sockets.
    #[must_use]
    pub fn slots(&self) -> u32 {
        (self.chunks.len() * CHUNK) as u32
    }

    /// All values with their slots, ordered by slot.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &T)> + Clone {
        // The first extra value is that of the internal client. The others are stored by descending slot.
        let socketless = self.extra.iter().enumerate().skip(1).rev();
        self.chunks
            .iter()
            .enumerate()
            .flat_map(|(at, chunk)| {
                let values = chunk.values.iter().enumerate();
                values.filter_map(move |(index, value)| Some(((at * CHUNK + index) as u32, value.as_ref()?)))
            })
            .chain(socketless.filter_map(|(at, value)| Some((!(at as u32), value.as_ref()?))))
    }
}

/// # Panics
/// If the slot is not in use.
impl<T> Index<u32> for Column<T> {
    type Output = T;

    #[inline]
    #[track_caller]
    fn index(&self, slot: u32) -> &T {
        self.at(slot).expect("the slot is in use")
    }
}

impl<T> IndexMut<u32> for Column<T> {
    #[inline]
    #[track_caller]
    fn index_mut(&mut self, slot: u32) -> &mut T {
        self.at_mut(slot).expect("the slot is in use")
    }
}

/// The chunk of a slot, and its index there.
const fn split(slot: u32) -> (usize, usize) {
    (slot as usize / CHUNK, slot as usize % CHUNK)
}

/// A table that assigns slots. Each use of a slot gets a unique number, so that a stale id finds nothing.
#[derive(Debug)]
pub struct Table<T> {
    /// `NonZeroU32` saves eight bytes per empty slot.
    column: Column<(NonZeroU32, T)>,
    /// The unused slots below `fresh`, with the lowest on top.
    free: BinaryHeap<Reverse<u32>>,
    /// This slot and all higher ones have not been used since the table was last empty.
    fresh: u32,
    taken: usize,
    /// The use number for the next value.
    uses: NonZeroU32,
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self { column: Column::default(), free: BinaryHeap::new(), fresh: 0, taken: 0, uses: NonZeroU32::MIN }
    }
}

impl<T> Table<T> {
    /// Number of values.
    #[must_use]
    pub fn len(&self) -> usize {
        self.taken
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.taken == 0
    }

    /// The first slot that was never used since the table was last empty.
    #[must_use]
    pub fn end(&self) -> u32 {
        self.fresh
    }

    /// Slot and use number that the next [`Table::insert`] will return.
    #[must_use]
    pub fn vacancy(&self) -> (u32, u32) {
        (self.free.peek().map_or(self.fresh, |Reverse(slot)| *slot), self.uses.get())
    }

    /// Adds a value; returns its slot and use number.
    pub fn insert(&mut self, value: T) -> (u32, u32) {
        let (slot, _) = self.vacancy();
        let used = self.uses;
        if self.free.pop().is_none() {
            self.fresh += 1;
        } else if self.free.len() < self.free.capacity() / 4 {
            self.free.shrink_to(2 * self.free.len());
        }
        self.uses = used.checked_add(1).unwrap_or(NonZeroU32::MIN);
        self.taken += 1;
        self.column.put(slot, (used, value));
        (slot, used.get())
    }

    /// The value in `slot`, regardless of the use number.
    #[must_use]
    #[inline]
    pub fn at(&self, slot: u32) -> Option<&T> {
        // A table has no slots outside of the chunks.
        let (chunk, index) = split(slot);
        self.column.chunks.get(chunk)?.values.get(index)?.as_ref().map(|(_, value)| value)
    }

    #[must_use]
    #[inline]
    pub fn at_mut(&mut self, slot: u32) -> Option<&mut T> {
        let (chunk, index) = split(slot);
        self.column.chunks.get_mut(chunk)?.values.get_mut(index)?.as_mut().map(|(_, value)| value)
    }

    #[inline]
    pub(crate) fn prefetch(&self, slot: u32) {
        self.column.prefetch(slot);
    }

    /// The current use number of `slot`.
    #[must_use]
    #[inline]
    pub fn used(&self, slot: u32) -> Option<u32> {
        self.column.at(slot).map(|(used, _)| used.get())
    }

    /// Removes the value in `slot`.
    pub fn remove(&mut self, slot: u32) -> Option<T> {
        let (_, value) = self.column.take(slot)?;
        self.taken -= 1;
        if self.taken == 0 {
            // Starting anew frees the list of unused slots, which is as long as the table was at its peak.
            self.free = BinaryHeap::new();
            self.fresh = 0;
        } else {
            self.free.push(Reverse(slot));
        }
        Some(value)
    }

    /// All values with slot and use number, ordered by slot.
    pub fn iter(&self) -> impl Iterator<Item = (u32, u32, &T)> + Clone {
        self.column.iter().map(|(slot, (used, value))| (slot, used.get(), value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    #[test]
    fn chunk_is_freed_with_its_last_value() {
        let mut table = Table::default();
        for n in 0..3 * CHUNK {
            assert_eq!(table.insert(n).0, n as u32);
        }
        for slot in CHUNK..3 * CHUNK {
            table.remove(slot as u32);
        }
        assert_eq!(table.column.chunks.len(), 1);
        assert_eq!(table.insert(7).0, CHUNK as u32);
    }

    proptest! {
        #[test]
        fn agrees_with_a_map(steps in proptest::collection::vec((any::<bool>(), 0u32..40), 0..300)) {
            let mut table = Table::default();
            let mut map = BTreeMap::new();
            for (add, slot) in steps {
                if add {
                    let expected = (0..).find(|slot| !map.contains_key(slot)).unwrap();
                    let vacancy = table.vacancy();
                    let (slot, used) = table.insert(slot);
                    prop_assert_eq!((slot, used), vacancy);
                    prop_assert_eq!(slot, expected);
                    prop_assert!(map.values().all(|other| *other != used));
                    map.insert(slot, used);
                } else {
                    prop_assert_eq!(table.remove(slot).is_some(), map.remove(&slot).is_some());
                }
                prop_assert_eq!(table.len(), map.len());
                let all: Vec<_> = table.iter().map(|(slot, used, _)| (slot, used)).collect();
                prop_assert_eq!(all, map.clone().into_iter().collect::<Vec<_>>());
            }
        }
    }
}
