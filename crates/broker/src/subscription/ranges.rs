//! [`Ranges`]: gives a filter one gap for a range in which it is uncertain whether messages were lost.
//!
//! Retained messages divide such a range into several holes. The gap comes at the first one, so that a client
//! which leaves has been told of all that it has passed, and names the end of the range. The later holes are
//! passed as progress.

use super::catch_up::HeldPage;
use multibeam_model::mutations::{self, Mutation};
use multibeam_wire::Offset;

#[derive(Clone, Copy, Debug)]
pub(super) struct Ranges {
    /// The end of the last range that the client was told of.
    pub(super) told_to: Offset,
    /// The end offset at which the subscription began, or 0. A client takes a gap that reaches it for the end
    /// of its replay.
    began_at: Offset,
}

impl Ranges {
    pub(super) const fn new(began_at: Offset) -> Self {
        Self { told_to: Offset(0), began_at }
    }

    /// Whether a gap has stood for the hole that ends at an offset.
    pub(super) fn covers(self, to: Offset) -> bool {
        to <= self.told_to && !mutations::on(Mutation::GapsForAnyEvictedTopic)
    }

    /// The state after the gap for a hole of a page that ends at `to`.
    pub(super) fn after_gap(self, to: Offset, page: &HeldPage) -> Self {
        let end = page.losses.uncertain_to;
        let end = if to < self.began_at { end.min(Offset(self.began_at.0 - 1)) } else { end };
        Self { told_to: end.max(to), ..self }
    }
}
