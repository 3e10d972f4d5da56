//! Access to the redb files. Every value has a checksum that covers its key, because redb checks nothing when
//! it reads (D16).

use crate::disk::{Backend, Disk};
use crate::error::{StorageError, catch_damage};
use redb::{Builder, Database, ReadTransaction, ReadableTable, TableDefinition, WriteTransaction};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;

/// Names a value: the number of a replica, and an offset or the number of a summary.
pub(crate) type Key = (u64, u64);

/// The blocks of all replicas, by their last offsets.
pub(crate) const BLOCKS: TableDefinition<'_, Key, &[u8]> = TableDefinition::new("blocks");

/// Two copies of each value that no other node could supply. It may have any size. The key ends with the
/// number of a piece.
const DOCUMENTS: [TableDefinition<'_, (Key, u32), &[u8]>; 2] =
    [TableDefinition::new("documents"), TableDefinition::new("copies")];

/// Size of the pieces of a value in `DOCUMENTS`. redb rounds the space of a large value up to a power of two.
pub(crate) const PIECE_BYTES: usize = (64 << 10) - 128;

/// A value that was read from `DOCUMENTS`.
pub(crate) struct Document<T> {
    pub(crate) value: T,
    /// The first copy is damaged and the value is from the second, so it should be stored again.
    pub(crate) has_damaged_copy: bool,
}

/// Opens the database on a disk, or creates it on an empty one.
pub(crate) fn open(disk: &Arc<dyn Disk>, builder: &Builder) -> Result<Database, StorageError> {
    let backend = Backend::new(Arc::clone(disk));
    if !disk.is_empty()? {
        check_header(&backend)?;
    }
    catch_damage(|| Ok(builder.create_with_backend(backend)?))
}

pub(crate) fn check_header(backend: &Backend) -> Result<(), StorageError> {
    if !backend.has_valid_header()? {
        return Err(StorageError::fatal_damage("the header of a file has a wrong checksum"));
    }
    Ok(())
}

/// Begins a transaction that lets a start after a crash skip reading the whole file.
pub(crate) fn begin_write(database: &Database) -> Result<WriteTransaction, StorageError> {
    let mut transaction = database.begin_write()?;
    transaction.set_quick_repair(true);
    Ok(transaction)
}

/// The CRC-32 of a key and some bytes.
pub(crate) fn checksum(key: Key, bytes: &[u8]) -> [u8; 4] {
    let (first, second) = key;
    let mut crc = crc32fast::Hasher::new();
    crc.update(&first.to_le_bytes());
    crc.update(&second.to_le_bytes());
    crc.update(bytes);
    crc.finalize().to_le_bytes()
}

/// Encodes a value, and appends its checksum.
pub(crate) fn encode(key: Key, value: &impl Serialize) -> Vec<u8> {
    let mut bytes = postcard::to_vec(value).expect("all sequences have a known length");
    bytes.extend(checksum(key, &bytes));
    bytes
}

/// Decodes what [`encode`] has returned for the same key. Returns `None` if it is damaged.
pub(crate) fn decode<T: DeserializeOwned>(key: Key, bytes: &[u8]) -> Option<T> {
    let (bytes, stored) = bytes.split_last_chunk()?;
    if checksum(key, bytes) != *stored {
        return None;
    }
    postcard::from_bytes(bytes).ok()
}

/// Stores a value in `DOCUMENTS`, in place of any earlier one.
pub(crate) fn put_document(
    transaction: &WriteTransaction,
    key: Key,
    value: &impl Serialize,
) -> Result<(), StorageError> {
    // The earlier value may have had more pieces, which would otherwise stay.
    remove_documents(transaction, key, (key.0, key.1 + 1))?;
    add_document(transaction, key, value).map(drop)
}

/// Stores a value in `DOCUMENTS` under a key that has none, and returns its size.
pub(crate) fn add_document(
    transaction: &WriteTransaction,
    key: Key,
    value: &impl Serialize,
) -> Result<usize, StorageError> {
    let bytes = encode(key, value);
    for copy in DOCUMENTS {
        let mut table = transaction.open_table(copy)?;
        for (number, piece) in (0..).zip(bytes.chunks(PIECE_BYTES)) {
            table.insert((key, number), piece)?;
        }
    }
    Ok(bytes.len())
}

/// Reads the first intact copy of a value in `DOCUMENTS`. It is an error if there is none, or if the key has
/// no value.
pub(crate) fn read_document<T: DeserializeOwned>(
    transaction: &ReadTransaction,
    key: Key,
) -> Result<Document<T>, StorageError> {
    let mut first_error = None;
    for (number, copy) in DOCUMENTS.into_iter().enumerate() {
        let read = catch_damage(|| {
            let mut bytes = Vec::new();
            for piece in transaction.open_table(copy)?.range((key, 0)..=(key, u32::MAX))? {
                bytes.extend_from_slice(piece?.1.value());
            }
            Ok(bytes)
        });
        match read.map(|bytes| decode(key, &bytes)) {
            Ok(Some(value)) => return Ok(Document { value, has_damaged_copy: number > 0 }),
            // This copy has a wrong checksum.
            Ok(None) => {}
            // After a failed read, redb refuses the second copy too, so the first error names the cause.
            Err(error) => _ = first_error.get_or_insert(error),
        }
    }
    Err(first_error.unwrap_or_else(|| {
        StorageError::fatal_damage("both copies of the state of a partition have wrong checksums")
    }))
}

/// Removes the values in `DOCUMENTS` from one key on, up to another that is not included.
pub(crate) fn remove_documents(
    transaction: &WriteTransaction,
    from: Key,
    to: Key,
) -> Result<(), StorageError> {
    for copy in DOCUMENTS {
        transaction.open_table(copy)?.retain_in((from, 0)..(to, 0), |_, _| false)?;
    }
    Ok(())
}
