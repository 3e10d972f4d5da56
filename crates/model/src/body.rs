//! [`Body`]: the body of a message. A small one is copied into reused buffers, and a large one is shared by
//! all that hold it.

use multibeam_wire::limits::{BODY_BYTES_MAX, HEADERS_BYTES_MAX};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;

/// A body of up to this length fits into a frame with any headers. A longer one is shared.
const OWN_BYTES_MAX: usize = BODY_BYTES_MAX - HEADERS_BYTES_MAX;

/// A body that several threads may refer to. The reference takes a single word.
pub type SharedBody = Arc<Vec<u8>>;

/// See the module's documentation. Bodies are compared, hashed and serialised as their bytes.
#[derive(Clone, Debug)]
pub struct Body {
    storage: Storage,
}

#[derive(Clone, Debug)]
enum Storage {
    Own(Vec<u8>),
    Shared(SharedBody),
}

/// A body that a connection is writing in pieces. It does not depend on the log, which may evict the message
/// meanwhile.
#[derive(Debug)]
pub struct UnsentBody {
    body: SharedBody,
    written: usize,
}

impl Body {
    /// Replaces the bytes, and reuses the buffer if they are few.
    #[inline]
    pub fn set(&mut self, bytes: &[u8]) {
        match &mut self.storage {
            Storage::Own(own) if bytes.len() <= OWN_BYTES_MAX => bytes.clone_into(own),
            Storage::Own(_) | Storage::Shared(_) => self.set_in_new_buffer(bytes),
        }
    }

    #[cold]
    fn set_in_new_buffer(&mut self, bytes: &[u8]) {
        *self = bytes.to_vec().into();
    }

    /// As [`Body::set`], but a large body is not copied.
    pub fn set_from(&mut self, other: &Self) {
        match &other.storage {
            Storage::Own(bytes) => self.set(bytes),
            Storage::Shared(_) => *self = other.clone(),
        }
    }

    /// The memory that the body keeps allocated.
    #[inline]
    pub fn capacity(&self) -> usize {
        self.bytes().capacity()
    }

    pub const fn shared(&self) -> Option<&SharedBody> {
        match &self.storage {
            Storage::Own(_) => None,
            Storage::Shared(shared) => Some(shared),
        }
    }

    #[inline]
    fn bytes(&self) -> &Vec<u8> {
        match &self.storage {
            Storage::Own(own) => own,
            Storage::Shared(shared) => shared,
        }
    }
}

impl Default for Body {
    fn default() -> Self {
        Self { storage: Storage::Own(Vec::new()) }
    }
}

impl From<Vec<u8>> for Body {
    fn from(bytes: Vec<u8>) -> Self {
        let storage =
            if bytes.len() <= OWN_BYTES_MAX { Storage::Own(bytes) } else { Storage::Shared(Arc::new(bytes)) };
        Self { storage }
    }
}

impl From<SharedBody> for Body {
    fn from(shared: SharedBody) -> Self {
        Self { storage: Storage::Shared(shared) }
    }
}

impl Deref for Body {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        self.bytes()
    }
}

impl PartialEq for Body {
    fn eq(&self, other: &Self) -> bool {
        self.bytes() == other.bytes()
    }
}

impl Eq for Body {}

impl Hash for Body {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.bytes().hash(state);
    }
}

impl Serialize for Body {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self)
    }
}

impl<'de> Deserialize<'de> for Body {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        serde_bytes::deserialize::<Vec<u8>, D>(deserializer).map(Self::from)
    }
}

impl UnsentBody {
    pub const fn new(body: SharedBody) -> Self {
        Self { body, written: 0 }
    }

    pub const fn whole(&self) -> &SharedBody {
        &self.body
    }

    pub const fn written(&self) -> usize {
        self.written
    }

    /// The bytes that are not written yet.
    pub fn rest(&self) -> &[u8] {
        &self.body[self.written..]
    }

    /// Returns up to `bytes_max` further bytes, which count as written from then on.
    pub fn take_piece(&mut self, bytes_max: usize) -> &[u8] {
        let start = self.written;
        self.written = self.body.len().min(start + bytes_max);
        &self.body[start..self.written]
    }
}
