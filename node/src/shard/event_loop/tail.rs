//! [`Tail`]: output that counts as sent for its session, but that the socket has not accepted yet.

use multibeam_shard::Splice;

/// The rest of a half-written frame, or of what a transport has encoded. A part of a shared body stays a
/// reference, so a slow receiver of a large message costs no copy of it.
#[derive(Debug, Default)]
pub(super) struct Tail(Option<Box<Unsent>>);

/// `bytes` from `at` on, with the splice among them. It is never empty.
#[derive(Debug, Default)]
struct Unsent {
    bytes: Box<[u8]>,
    at: usize,
    splice: Option<Box<Splice>>,
}

/// A part of the output of a send.
#[derive(Clone, Copy)]
pub(super) enum Part<'a> {
    Bytes(&'a [u8]),
    Spliced(&'a Splice),
}

impl<'a> Part<'a> {
    pub(super) fn bytes(self) -> &'a [u8] {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Spliced(splice) => splice.bytes(),
        }
    }
}

impl Tail {
    pub(super) const EMPTY: &Self = &Self(None);

    /// Its memory without the bytes.
    pub(super) const ENTRY_BYTES: usize = size_of::<Unsent>();

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |_| self.slices().iter().map(|slice| slice.len()).sum())
    }

    /// The memory to charge to its user.
    pub(super) fn charged_bytes(&self) -> usize {
        let [before, _, after] = self.slices();
        before.len() + after.len() + self.splice().map_or(0, Splice::charged_bytes)
    }

    pub(super) fn splice(&self) -> Option<&Splice> {
        self.0.as_ref()?.splice.as_deref()
    }

    /// The bytes before the splice, those of the splice, and those after it.
    #[inline]
    pub(super) fn slices(&self) -> [&[u8]; 3] {
        match self.0.as_deref() {
            None => [&[]; 3],
            Some(Unsent { bytes, at, splice: None }) => [&bytes[*at..], &[], &[]],
            Some(Unsent { bytes, at, splice: Some(splice) }) => {
                [&bytes[*at..splice.at], splice.bytes(), &bytes[splice.at..]]
            }
        }
    }

    /// Removes up to `count` sent bytes from its start. Returns by how many the count exceeds it.
    #[inline]
    pub(super) fn advance(&mut self, mut count: usize) -> usize {
        let Some(unsent) = self.0.as_deref_mut() else { return count };
        let mut take = |available: usize| {
            let taken = count.min(available);
            count -= taken;
            taken
        };
        if let Some(splice) = &mut unsent.splice {
            unsent.at += take(splice.at - unsent.at);
            splice.advance(take(splice.bytes().len()));
        }
        unsent.splice.take_if(|splice| splice.bytes().is_empty());
        unsent.at += take(unsent.bytes.len() - unsent.at);
        self.0.take_if(|unsent| unsent.splice.is_none() && unsent.at == unsent.bytes.len());
        count
    }

    pub(super) fn extend(&mut self, bytes: &[u8]) {
        if !bytes.is_empty() {
            let unsent = self.0.get_or_insert_default();
            unsent.bytes = [&unsent.bytes[unsent.at..], bytes].concat().into();
            let sent = std::mem::take(&mut unsent.at);
            if let Some(splice) = &mut unsent.splice {
                splice.at -= sent;
            }
        }
    }

    /// Appends a part without its first `skipped` bytes. A second splice is copied.
    pub(super) fn extend_with(&mut self, part: Part<'_>, skipped: usize) {
        match part {
            Part::Spliced(splice) if self.splice().is_none() && skipped < splice.bytes().len() => {
                let unsent = self.0.get_or_insert_default();
                let mut splice = Box::new(splice.clone());
                splice.at = unsent.bytes.len();
                splice.advance(skipped);
                unsent.splice = Some(splice);
            }
            Part::Bytes(_) | Part::Spliced(_) => self.extend(&part.bytes()[skipped..]),
        }
    }
}
