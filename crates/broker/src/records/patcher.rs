//! [`Patcher`]: decides whether a write of an owned value is sent whole or as a [patch](crate::log::patch).
//!
//! The claim does not know of patches. A write has the same tag in both forms, so it may be repeated in the
//! other one.
//!
//! An owned value is written whole if the patch would have more than a quarter of its size, if no client
//! waits for the save, and when the owner changes. So a released value has no patch. A whole write that
//! replaces a patch needs no further budget, so a full budget never prevents a release or a takeover.

use super::record::has_same_owner;
use crate::log::patch::{self, BASE_BYTES_MIN};
use crate::services::topics::Message;
use multibeam_model::Time;
use std::time::Duration;

/// An older base gets no patch, because a backlog scan reads only the base.
const BASE_AGE_MAX: Duration = Duration::from_mins(1);

#[derive(Debug, Default)]
pub(super) struct Patcher {
    /// `None` for a claim whose owned value has always been small.
    large: Option<Box<Large>>,
}

#[derive(Debug, Default)]
struct Large {
    /// The last write that was sent whole. It is empty if that can have no patch.
    base: Vec<u8>,
    sent_at: Time,
    is_base_stored: bool,
    /// The write in progress is a patch.
    is_patching: bool,
    /// The topic of the patch may have a value.
    has_patch: bool,
}

/// Which forms a write may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// It is whole, and no patch can follow it.
    Final,
    Whole,
    Smallest,
}

impl Patcher {
    /// Turns a write into a patch, or else keeps it as the next base.
    pub(super) fn prepare(&mut self, write: &mut Message, form: Form, now: Time) {
        let is_base = form != Form::Final && write.body.len() >= BASE_BYTES_MIN;
        let topic = (is_base || self.large.is_some()).then(|| patch::patch_topic(&write.topic));
        let Some(topic) = topic.flatten() else { return };
        let large = self.large.get_or_insert_default();
        // The search for orphans reads the owner in the base.
        let may_patch = form == Form::Smallest
            && large.is_base_stored
            && now < large.sent_at + BASE_AGE_MAX
            && has_same_owner(&large.base, &write.body);
        if let Some(patch) = may_patch.then(|| patch::make(&large.base, &write.body)).flatten() {
            write.topic = topic;
            write.body = patch;
            large.is_patching = true;
            large.has_patch = true;
        } else {
            let base = if is_base { write.body.clone() } else { Vec::new() };
            **large = Large { base, sent_at: now, has_patch: large.has_patch, ..Large::default() };
        }
    }

    /// The write in progress is stored. Returns whether it has left a stale patch.
    pub(super) fn handle_stored(&mut self) -> bool {
        let Some(large) = &mut self.large else { return false };
        if std::mem::take(&mut large.is_patching) {
            return false;
        }
        large.is_base_stored = true;
        std::mem::take(&mut large.has_patch)
    }

    /// The write in progress is refused. Returns whether it was a patch. The next write is whole.
    pub(super) fn handle_refused(&mut self) -> bool {
        let Some(large) = &mut self.large else { return false };
        large.is_base_stored = false;
        std::mem::take(&mut large.is_patching)
    }

    /// A former owner has left a patch.
    pub(super) fn note_patch(&mut self) {
        self.large.get_or_insert_default().has_patch = true;
    }

    /// Returns whether there may be a patch, which the caller has to delete.
    pub(super) fn take_patch(&mut self) -> bool {
        self.large.take().is_some_and(|large| large.has_patch)
    }
}
