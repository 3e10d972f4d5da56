//! [`Entries`]: the table of a client's cursors. Two fit into the row of the client, and many get an index.

use super::{Sub, SubState};
use multibeam_model::ids::SubIndex;
use multibeam_wire::{ChannelId, SubscriptionId};
use std::collections::BTreeSet;
use std::ops::{Deref, DerefMut};

/// A table with more entries gets a [`TableIndex`]. Searching a smaller one is faster.
pub(super) const SEARCHED_MAX: usize = 256;

/// The memory of that index for each entry.
pub(crate) const INDEXED_BYTES: usize = 40;

/// A change of what the index has must go through [`Entries::replace`].
#[derive(Debug)]
pub(super) enum Entries {
    InRow { subs: [Sub; 2], len: u8 },
    OnHeap { subs: Vec<Sub>, index: Option<Box<TableIndex>> },
}

impl Deref for Entries {
    type Target = [Sub];

    #[inline]
    fn deref(&self) -> &[Sub] {
        match self {
            Self::InRow { subs, len } => &subs[..usize::from(*len)],
            Self::OnHeap { subs, .. } => subs,
        }
    }
}

impl DerefMut for Entries {
    #[inline]
    fn deref_mut(&mut self) -> &mut [Sub] {
        match self {
            Self::InRow { subs, len } => &mut subs[..usize::from(*len)],
            Self::OnHeap { subs, .. } => subs,
        }
    }
}

impl Entries {
    pub(super) const EMPTY: Self = Self::InRow { subs: [Sub::FREE; 2], len: 0 };

    pub(super) fn index(&self) -> Option<&TableIndex> {
        if let Self::OnHeap { index, .. } = self { index.as_deref() } else { None }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let Self::OnHeap { subs, index } = self else { return 0 };
        subs.capacity() * size_of::<Sub>() + index.as_ref().map_or(0, |_| subs.len() * INDEXED_BYTES)
    }

    pub(super) fn push(&mut self, sub: Sub) {
        match self {
            Self::InRow { subs, len: 2 } => {
                let mut all = Vec::with_capacity(4);
                all.extend([subs[0], subs[1], sub]);
                *self = Self::OnHeap { subs: all, index: None };
            }
            Self::InRow { subs, len } => {
                subs[usize::from(*len)] = sub;
                *len += 1;
            }
            Self::OnHeap { subs, index } => {
                subs.push(sub);
                match index {
                    Some(index) => index.insert(subs.len() as SubIndex - 1, &sub),
                    None if subs.len() > SEARCHED_MAX => *index = Some(Box::new(TableIndex::of(subs))),
                    None => {}
                }
            }
        }
    }

    /// Replaces an entry, and returns the former one.
    pub(super) fn replace(&mut self, at: SubIndex, sub: Sub) -> Sub {
        let former = std::mem::replace(&mut self[at as usize], sub);
        if let Self::OnHeap { index: Some(index), .. } = self {
            index.remove(at, &former);
            index.insert(at, &sub);
        }
        former
    }

    /// Drops the free entries at the end, and with the last one the memory on the heap.
    pub(super) fn trim(&mut self) {
        let end = self.iter().rposition(|sub| !sub.is_free()).map_or(0, |last| last + 1);
        match self {
            _ if end == 0 => *self = Self::EMPTY,
            Self::InRow { len, .. } => *len = end as u8,
            Self::OnHeap { subs, index } => {
                for _ in subs.drain(end..) {
                    index.iter_mut().for_each(|index| _ = index.free.pop_last());
                }
            }
        }
    }
}

/// What would otherwise need a search through a large table for each new subscription.
#[derive(Debug, Default, PartialEq)]
pub(super) struct TableIndex {
    pub(super) by_id: BTreeSet<(SubscriptionId, SubIndex)>,
    pub(super) free: BTreeSet<SubIndex>,
    pub(super) waiting: BTreeSet<SubIndex>,
    /// Those of the subscriptions that do not wait.
    pub(super) channels: BTreeSet<ChannelId>,
}

impl TableIndex {
    pub(super) fn of(entries: &[Sub]) -> Self {
        let mut index = Self::default();
        (0..).zip(entries).for_each(|(at, sub)| index.insert(at, sub));
        index
    }

    fn insert(&mut self, at: SubIndex, sub: &Sub) {
        match sub.state {
            _ if sub.is_free() => self.free.insert(at),
            SubState::Waiting(_) => self.waiting.insert(at),
            SubState::Active { channel, .. } => self.channels.insert(channel),
        };
        if !sub.is_free() {
            self.by_id.insert((sub.id, at));
        }
    }

    fn remove(&mut self, at: SubIndex, sub: &Sub) {
        match sub.state {
            _ if sub.is_free() => self.free.remove(&at),
            SubState::Waiting(_) => self.waiting.remove(&at),
            SubState::Active { channel, .. } => self.channels.remove(&channel),
        };
        if !sub.is_free() {
            self.by_id.remove(&(sub.id, at));
        }
    }
}
