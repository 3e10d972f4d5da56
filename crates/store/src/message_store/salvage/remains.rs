//! [`Remains`]: reads the values of a damaged file, through its tree where that works, and otherwise from
//! [`LoosePages`].

use super::loose_pages::LoosePages;
use crate::catalog::{self, Catalog};
use crate::disk::Disk;
use crate::error::{StorageError, catch_damage};
use crate::read_only_disk::ReadOnlyDisk;
use crate::replica::{Block, HeadBlock};
use crate::tables::{self, BLOCKS, Key};
use multibeam_wire::Offset;
use redb::{ReadOnlyDatabase, ReadTransaction, ReadableDatabase, ReadableTable};
use serde::de::DeserializeOwned;
use std::cell::OnceCell;
use std::sync::Arc;

pub(super) struct Remains {
    disk: Arc<dyn Disk>,
    /// `None` if the root of the file is damaged.
    tree: Option<(ReadTransaction, ReadOnlyDatabase)>,
    /// They are searched when the tree fails for the first time.
    loose: OnceCell<LoosePages>,
}

pub(super) struct FoundCatalog {
    pub(super) catalog: Catalog,
    /// False if it comes from a loose page, so that a later version may have been lost.
    pub(super) is_latest: bool,
}

/// Turns damage into `None`.
fn unless_damaged<T>(result: Result<T, StorageError>) -> Result<Option<T>, StorageError> {
    if let Err(StorageError::Damaged(_)) = result { Ok(None) } else { result.map(Some) }
}

impl Remains {
    pub(super) fn open(disk: Arc<dyn Disk>, cache_bytes: usize) -> Result<Self, StorageError> {
        let tree = catch_damage(|| {
            let database = ReadOnlyDisk::open(Arc::clone(&disk), cache_bytes)?;
            Ok((database.begin_read()?, database))
        });
        Ok(Self { disk, tree: unless_damaged(tree)?, loose: OnceCell::new() })
    }

    /// Finds the latest catalog that is readable.
    pub(super) fn catalog(&self) -> Result<FoundCatalog, StorageError> {
        if let Some(catalog) = self.in_tree(Catalog::read)? {
            return Ok(FoundCatalog { catalog, is_latest: true });
        }
        let formats: Vec<u8> = self.loose()?.documents(catalog::FORMAT_KEY)?;
        if let Some(newer) = formats.iter().copied().find(|format| *format > catalog::FORMAT) {
            return Err(StorageError::Format(newer));
        }
        let versions: Vec<Catalog> = self.loose()?.documents(catalog::CATALOG_KEY)?;
        let latest = versions.into_iter().max_by_key(|catalog| catalog.flushes);
        let file_use = formats.contains(&catalog::FORMAT).then(Default::default);
        latest
            .map(|catalog| FoundCatalog { catalog: Catalog { file_use, ..catalog }, is_latest: false })
            .ok_or_else(|| StorageError::fatal_damage("its list of partitions is lost"))
    }

    /// Reads a value of `DOCUMENTS`. Returns `None` if no intact copy of it is left.
    pub(super) fn document<T: DeserializeOwned>(&self, key: Key) -> Result<Option<T>, StorageError> {
        match self.in_tree(|transaction| tables::read_document(transaction, key))? {
            Some(document) => Ok(Some(document.value)),
            None => Ok(self.loose()?.documents(key)?.pop()),
        }
    }

    /// An index block that has been readable before.
    pub(super) fn head_block(&self, key: Key) -> Result<HeadBlock, StorageError> {
        self.document(key)?.ok_or_else(|| StorageError::fatal_damage("more of it has become unreadable"))
    }

    /// The first readable block of a replica that ends after one offset and up to another.
    pub(super) fn block(
        &self,
        number: u64,
        after: Offset,
        to: Offset,
    ) -> Result<Option<Block>, StorageError> {
        if after >= to {
            return Ok(None);
        }
        let found = self.in_tree(|transaction| {
            let blocks = transaction.open_table(BLOCKS)?;
            let next = blocks.range((number, after.0 + 1)..(number + 1, 0))?.next().transpose()?;
            Ok(next.and_then(|(key, value)| tables::decode::<Block>(key.value(), value.value())))
        })?;
        // If the tree has no intact block that continues at `after`, a loose page may still have one.
        match found.flatten().filter(|block| block.from <= after && block.to > after) {
            Some(block) => Ok(Some(block)),
            None => Ok(self.loose()?.block(number, after, to)?),
        }
    }

    /// Reads through the tree of the file. Returns `None` if that meets damage.
    fn in_tree<T>(
        &self,
        read: impl FnOnce(&ReadTransaction) -> Result<T, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        let Some((transaction, _)) = &self.tree else { return Ok(None) };
        unless_damaged(catch_damage(|| read(transaction)))
    }

    /// The values outside of the tree. The first call reads the whole file.
    fn loose(&self) -> Result<&LoosePages, StorageError> {
        if let Some(loose) = self.loose.get() {
            return Ok(loose);
        }
        let found = LoosePages::find(Arc::clone(&self.disk))?;
        Ok(self.loose.get_or_init(|| found))
    }
}
