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
    pub fn insert(&self, fingerprint: u64) {
        let slots =
            self.slots.get_or_init(|| std::iter::repeat_with(AtomicU64::default).take(SLOTS).collect());
        slots[fingerprint as usize % SLOTS].store(fingerprint, Ordering::Relaxed);
    }

    #[must_use]
    pub fn contains(&self, fingerprint: u64) -> bool {
        let slot = self.slots.get().map(|slots| &slots[fingerprint as usize % SLOTS]);
        slot.is_some_and(|slot| slot.load(Ordering::Relaxed) == fingerprint)
    }
}

impl fmt::Debug for KnownClients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KnownClients")
    }
}
