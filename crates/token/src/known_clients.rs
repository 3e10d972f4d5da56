//! [`KnownClients`]: the clients that have logged in with a right password lately.

use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// The table takes 2 MiB from the first login on.
const SLOTS: usize = 1 << 18;

/// Fingerprints that all shards share without a lock. A new one evicts the one in its slot.
#[derive(Default)]
pub struct KnownClients {
    slots: OnceLock<Box<[AtomicU64]>>,
}

impl KnownClients {
    /// Allocates the table, which no shard may do within a turn. Until then, nothing is remembered.
    pub fn prepare(&self) {
        self.slots.get_or_init(|| std::iter::repeat_with(AtomicU64::default).take(SLOTS).collect());
    }

    pub fn insert(&self, fingerprint: u64) {
        if let Some(slot) = self.slot(fingerprint) {
            slot.store(fingerprint, Ordering::Relaxed);
        }
    }

    #[must_use]
    pub fn contains(&self, fingerprint: u64) -> bool {
        self.slot(fingerprint).is_some_and(|slot| slot.load(Ordering::Relaxed) == fingerprint)
    }

    fn slot(&self, fingerprint: u64) -> Option<&AtomicU64> {
        Some(&self.slots.get()?[fingerprint as usize % SLOTS])
    }
}

impl fmt::Debug for KnownClients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KnownClients")
    }
}
