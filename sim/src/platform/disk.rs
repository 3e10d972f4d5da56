//! Simulated disk: a [`MemoryDisk`] whose faults are drawn at random, and whose jobs take simulated time.

use crate::random::Random;
use multibeam_store::{DiskJob, MemoryDisk, OpenMemoryDisk};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc::unbounded_channel;
use tokio::sync::watch;

/// A node repairs its blocks one after the other. Thousands of repairs would hold up a copy of their
/// partition for longer than a run waits.
const DAMAGED_BLOCKS_MAX: u64 = 100;

/// File of a node. It outlives the process.
#[derive(Clone, Debug)]
pub struct SimDisk {
    pub file: MemoryDisk,
    faults: Arc<Mutex<Faults>>,
}

#[derive(Debug)]
struct Faults {
    random: Random,
    /// Share of writes and syncs that fail, in 1/1000.
    fails_permille: u64,
    /// Duration of a sync.
    sync_time: Duration,
    /// Each job waits for a random time in this range before it runs.
    delay_ms: RangeInclusive<u64>,
    /// Whether jobs wait.
    stalled: watch::Sender<bool>,
    /// Whether a job has been waiting since the disk has stalled.
    has_waiting_job: bool,
}

impl SimDisk {
    #[must_use]
    pub fn new(random: Random) -> Self {
        let stalled = watch::Sender::new(false);
        let faults = Arc::new(Mutex::new(Faults {
            random,
            fails_permille: 0,
            sync_time: Duration::ZERO,
            delay_ms: 0..=0,
            stalled,
            has_waiting_job: false,
        }));
        let file = MemoryDisk::default();
        let shared = Arc::clone(&faults);
        file.fail_when(move || {
            let mut faults = shared.lock().unwrap_or_else(PoisonError::into_inner);
            faults.fails_permille > 0 && faults.random.range(0..=999) < faults.fails_permille
        });
        Self { file, faults }
    }

    fn faults(&self) -> MutexGuard<'_, Faults> {
        self.faults.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens the disk for the next process, and starts a task in place of the thread that waits for the disk.
    #[must_use]
    pub fn open(&self) -> OpenMemoryDisk {
        let (jobs, mut receiver) = unbounded_channel::<DiskJob>();
        let disk = self.clone();
        let mut stalled = self.faults().stalled.subscribe();
        tokio::spawn(async move {
            while let Some(job) = receiver.recv().await {
                let delay_ms = {
                    let faults = &mut *disk.faults();
                    (*faults.delay_ms.end() > 0).then(|| faults.random.range(faults.delay_ms.clone()))
                };
                if let Some(delay_ms) = delay_ms {
                    tokio::time::sleep(Duration::from_millis(delay_ms)).await;
                }
                disk.faults().has_waiting_job = *stalled.borrow();
                if stalled.wait_for(|stalled| !stalled).await.is_ok() {
                    let before = disk.file.syncs();
                    job();
                    // A job cannot wait in simulated time, so the time of its syncs passes before the next
                    // one begins.
                    let syncs = (disk.file.syncs() - before) as u32;
                    let busy_for = disk.faults().sync_time * syncs;
                    if !busy_for.is_zero() {
                        tokio::time::sleep(busy_for).await;
                    }
                }
            }
        });
        // Sending fails when the process was killed.
        self.file.open_with(move |job| drop(jobs.send(job)))
    }

    /// Sets the duration of each sync of a running node.
    pub fn set_sync_time(&self, sync_time: Duration) {
        self.faults().sync_time = sync_time;
    }

    pub fn set_delay(&self, delay_ms: RangeInclusive<u64>) {
        self.faults().delay_ms = delay_ms;
    }

    /// Flips a bit in about every third block of a file of messages, or in about `DAMAGED_BLOCKS_MAX` of a
    /// long one. Returns whether it has found one.
    #[must_use]
    pub fn damage_blocks(&self, seed: u64) -> bool {
        let bytes = self.file.copy();
        let mut random = Random::new(seed, "bits");
        let blocks = multibeam_store::stored_blocks(&bytes).unwrap_or_default();
        let percent = (100 * DAMAGED_BLOCKS_MAX).div_ceil(blocks.len().max(1) as u64).min(33);
        let chosen: Vec<_> = blocks.into_iter().filter(|_| random.chance(percent)).collect();
        for (block, offsets) in chosen.iter().zip(find_all(&bytes, &chosen)) {
            // A page that was freed may have the same bytes.
            for offset in offsets {
                self.file.flip_bit(8 * offset + random.length(0..=8 * block.len() - 1));
            }
        }
        !chosen.is_empty()
    }

    /// Lets writes of a running node wait, or continue.
    pub fn stall(&self, stalled: bool) {
        let faults = &mut *self.faults();
        faults.stalled.send_replace(stalled);
        faults.has_waiting_job &= stalled;
    }

    /// The machine loses power: each unsynced write survives or is lost.
    pub fn lose_power(&self) {
        self.file.lose_power(|| self.faults().random.chance(50));
    }

    /// Sets the share of writes and syncs that fail, in 1/1000.
    pub fn fail(&self, permille: u64) {
        self.faults().fails_permille = permille;
    }

    #[must_use]
    pub fn is_failing(&self) -> bool {
        self.faults().fails_permille > 0
    }

    #[must_use]
    pub fn is_stalled(&self) -> bool {
        *self.faults().stalled.borrow()
    }

    /// Whether the disk is stalled and a job is waiting for it. Until then, its node cannot know of the
    /// stall.
    #[must_use]
    pub fn has_waiting_job(&self) -> bool {
        self.faults().has_waiting_job
    }
}

/// For each block, all offsets at which the file has its bytes. It reads the file only once, because there
/// may be thousands of blocks.
fn find_all(file: &[u8], blocks: &[Vec<u8>]) -> Vec<Vec<usize>> {
    let mut by_prefix: BTreeMap<u32, Vec<usize>> = BTreeMap::new();
    for (index, block) in blocks.iter().enumerate() {
        by_prefix.entry(prefix(block).expect("a block has a checksum")).or_default().push(index);
    }
    let mut offsets = vec![Vec::new(); blocks.len()];
    for offset in 0..file.len() {
        let rest = &file[offset..];
        let candidates = prefix(rest).and_then(|prefix| by_prefix.get(&prefix));
        for &index in candidates.into_iter().flatten().filter(|index| rest.starts_with(&blocks[**index])) {
            offsets[index].push(offset);
        }
    }
    offsets
}

fn prefix(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().map(|chunk| u32::from_le_bytes(*chunk))
}
