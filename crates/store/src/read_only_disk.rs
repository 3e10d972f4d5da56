//! [`ReadOnlyDisk`]: lets redb read a damaged file without changing it.
//!
//! redb normally loads the state of its allocator, or rebuilds that from all pages, and one bad page prevents
//! either. Only a reader beside a running writer needs no allocator. So this backend grants every lock, and
//! claims that such a writer exists.

use crate::disk::{Backend, Disk, read_or_zero};
use crate::error::{StorageError, catch_damage};
use crate::tables;
use redb::{BackendError, ConcurrencyMode, Database, ReadOnlyDatabase, StorageBackend};
use std::io;
use std::ops::Bound;
use std::sync::Arc;

/// A view of a file that reads unreadable pages as zeros.
#[derive(Debug)]
pub(crate) struct ReadOnlyDisk {
    disk: Arc<dyn Disk>,
}

impl ReadOnlyDisk {
    /// Opens the last commit of the database on a disk.
    pub(crate) fn open(disk: Arc<dyn Disk>, cache_bytes: usize) -> Result<ReadOnlyDatabase, StorageError> {
        tables::check_header(&Backend::new(Arc::clone(&disk)))?;
        let mut builder = Database::builder();
        builder.set_cache_size(cache_bytes).set_concurrency_mode(ConcurrencyMode::SingleWriter);
        catch_damage(|| Ok(builder.open_read_only_with_backend(Self { disk })?))
    }
}

impl StorageBackend for ReadOnlyDisk {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.disk.len()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(read_or_zero(&*self.disk, offset, out)?)
    }

    fn set_len(&self, _len: u64) -> Result<(), BackendError> {
        Err(io::Error::from(io::ErrorKind::ReadOnlyFilesystem).into())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, _offset: u64, _data: &[u8]) -> Result<(), BackendError> {
        Err(io::Error::from(io::ErrorKind::ReadOnlyFilesystem).into())
    }

    fn try_lock_shared_range(&self, _start: Bound<u64>, _end: Bound<u64>) -> Result<bool, BackendError> {
        Ok(true)
    }

    fn lock_shared_range(&self, _start: Bound<u64>, _end: Bound<u64>) -> Result<(), BackendError> {
        Ok(())
    }

    fn unlock_range(&self, _start: Bound<u64>, _end: Bound<u64>) -> Result<(), BackendError> {
        Ok(())
    }

    /// A reader asks for one byte to learn whether a writer runs, and for a range to learn whether another
    /// version of redb does.
    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        Ok(start == end)
    }
}
