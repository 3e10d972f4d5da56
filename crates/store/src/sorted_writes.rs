//! [`SortedWrites`]: collects the pages that redb writes, and passes them on in the order of the file.
//!
//! redb writes the pages of a commit one by one, in the order of a hash. Each would cost a system call, and a
//! request to the disk with the next write-back. Most are neighbours, so sorting them leaves few of either.

use crate::disk::Disk;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Writes are passed on once they have this many bytes, which is more than a usual flush has.
const COLLECTED_BYTES_MAX: usize = 8 << 20;

/// Neighbours are joined into writes of this size. The kernel caches a write as one unit, and counts all of
/// it when a page in it is written again.
const JOINED_BYTES_MAX: usize = 64 << 10;

/// Any thread may write: a reader of redb frees its cache by writing pages that a commit has left there.
#[derive(Debug, Default)]
pub(crate) struct SortedWrites {
    /// It is never locked while waiting for the disk. A write stays in it until the disk has it.
    collected: Mutex<Collected>,
    /// It is locked while writes are passed on, so that an older one can't overtake a newer one.
    passing: Mutex<()>,
}

#[derive(Debug, Default)]
struct Collected {
    /// By their offsets. No two overlap.
    writes: BTreeMap<u64, Arc<[u8]>>,
    bytes: usize,
}

impl Collected {
    /// The writes that have a byte in a range of the file.
    fn overlapping(&self, offset: u64, length: usize) -> impl Iterator<Item = (u64, &Arc<[u8]>)> {
        let earlier = self.writes.range(..offset + length as u64).rev().map(|(at, data)| (*at, data));
        earlier.take_while(move |(at, data)| at + data.len() as u64 > offset)
    }
}

impl SortedWrites {
    fn collected(&self) -> MutexGuard<'_, Collected> {
        self.collected.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// As [`Disk::write`]. An error of the disk may only come with a later call.
    pub(crate) fn write(&self, disk: &dyn Disk, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut collected = self.collected();
        while collected.bytes >= COLLECTED_BYTES_MAX
            || collected.overlapping(offset, data.len()).next().is_some()
        {
            drop(collected);
            self.pass_on(disk)?;
            collected = self.collected();
        }
        if data.len() >= JOINED_BYTES_MAX {
            drop(collected);
            return disk.write(offset, data);
        }
        collected.bytes += data.len();
        collected.writes.insert(offset, data.into());
        Ok(())
    }

    /// As [`Disk::read`], including the collected writes.
    pub(crate) fn read(&self, disk: &dyn Disk, offset: u64, out: &mut [u8]) -> io::Result<()> {
        // They are taken first, because they may be passed on and forgotten while the disk is read.
        let newer: Vec<_> = self
            .collected()
            .overlapping(offset, out.len())
            .map(|(at, data)| (at, Arc::clone(data)))
            .collect();
        disk.read(offset, out)?;
        for (at, data) in newer {
            let out = &mut out[at.saturating_sub(offset) as usize..];
            let data = &data[offset.saturating_sub(at) as usize..];
            let length = out.len().min(data.len());
            out[..length].copy_from_slice(&data[..length]);
        }
        Ok(())
    }

    /// Writes all that is collected to the disk.
    pub(crate) fn pass_on(&self, disk: &dyn Disk) -> io::Result<()> {
        let _passing = self.passing.lock().unwrap_or_else(PoisonError::into_inner);
        let passed = self.collected().writes.clone();
        let mut writes = passed.iter().peekable();
        let mut joined = Vec::new();
        while let Some((start, first)) = writes.next() {
            joined.clear();
            joined.extend_from_slice(first);
            while joined.len() < JOINED_BYTES_MAX
                && let Some((_, data)) = writes.next_if(|(at, _)| **at == start + joined.len() as u64)
            {
                joined.extend_from_slice(data);
            }
            disk.write(*start, &joined)?;
        }
        let mut collected = self.collected();
        collected.writes.retain(|offset, _| !passed.contains_key(offset));
        collected.bytes -= passed.values().map(|data| data.len()).sum::<usize>();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryDisk;
    use proptest::prelude::*;

    const FILE_BYTES: usize = 4 * JOINED_BYTES_MAX;

    #[test]
    fn write_that_comes_while_others_are_passed_on_is_kept() {
        let (file, writes) = (MemoryDisk::default(), Arc::new(SortedWrites::default()));
        let disk = file.open();
        disk.set_len(2).unwrap();
        writes.write(&disk, 0, &[1]).unwrap();
        let (other, once) = (Arc::clone(&writes), std::sync::Once::new());
        file.fail_when(move || {
            once.call_once(|| other.write(&MemoryDisk::default().open(), 1, &[2]).unwrap());
            false
        });
        writes.pass_on(&disk).unwrap();
        let mut stored = [0; 2];
        writes.read(&disk, 0, &mut stored).unwrap();
        assert_eq!(stored, [1, 2]);
    }

    proptest! {
        #[test]
        fn reads_and_the_file_have_the_last_writes(
            steps in proptest::collection::vec((0..8_u8, 0..32_usize, 1..20_usize), 1..40),
        ) {
            let (disk, writes) = (MemoryDisk::default().open(), SortedWrites::default());
            disk.set_len(FILE_BYTES as u64).unwrap();
            let mut expected = vec![0; FILE_BYTES];
            for ((kind, page, pages), mark) in steps.into_iter().zip(1..) {
                let range = page * 4000..(page + pages) * 4000;
                if kind < 5 {
                    expected[range.clone()].fill(mark);
                    writes.write(&disk, range.start as u64, &expected[range]).unwrap();
                } else {
                    let mut read = vec![0; range.len() - 7];
                    writes.read(&disk, range.start as u64 + 7, &mut read).unwrap();
                    prop_assert!(read == expected[range.start + 7..range.end]);
                }
            }
            writes.pass_on(&disk).unwrap();
            let mut stored = vec![0; FILE_BYTES];
            disk.read(0, &mut stored).unwrap();
            prop_assert!(stored == expected);
        }
    }
}
