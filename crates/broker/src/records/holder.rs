//! [`Holder`]: what a service implements for its kind of owned value.

use super::record::{Content, Record};
use crate::services::orphans::Rules;
use crate::services::topics::Message;
use crate::stats::Stat;
use crate::turn::Turn;
use multibeam_model::Time;
use smol_str::SmolStr;
use std::fmt::Debug;
use std::time::Duration;

/// The state of one claim that depends on the kind of its owned value.
pub trait Holder: Debug + Sized {
    type Content: Content;

    /// Tells the topics for the evictions of this kind from those of other kinds.
    const NAME: &'static str;

    /// Whether an owner is evicted while a claim waits for it. That is of no use if the owner learns by other
    /// means when to release.
    const EVICTS_WHILE_WAITING: bool;

    /// The pause before an operation is repeated begins at 4 ms, and doubles up to this.
    const PAUSE_MAX: Duration;

    /// The counter for its writes.
    const WRITES: Option<Stat> = None;

    /// Which owned values are adopted after their node has left the cluster. Otherwise they wait for their
    /// next claim.
    const ORPHANS: Option<Rules> = None;

    /// The topic whose last value is the owned one.
    fn topic(&self) -> SmolStr;

    /// What the owned value should contain.
    fn content(&self) -> &Self::Content;

    /// The time to live of an owned value that is written now.
    fn ttl(&self, record: &Record<Self::Content>, turn: &Turn) -> Option<Duration>;

    /// Takes what it needs from the owned value that the claim is about to replace. `is_in_use` is true if
    /// its owner has not given it up, although its node is in the cluster. If the owned value changes first,
    /// a later call has to replace the effect of this one.
    fn inherit(&mut self, found: Self::Content, is_in_use: bool);

    /// The holder that closes an owned value whose owner's node has left the cluster, see
    /// [`Holder::ORPHANS`]. The arguments are the topic and the content of that owned value. With `None`, the
    /// owned value is left alone.
    fn adopt(_topic: &str, _content: Self::Content, _now: Time) -> Option<Self> {
        None
    }

    /// This content is stored. The holder may have changed since.
    fn handle_stored(&mut self, _content: Self::Content) {}

    /// There is no capacity for the last write of a closed claim. Returns whether the content was made
    /// smaller.
    fn shrink(&mut self) -> bool {
        false
    }

    /// Lets a closed claim mark a message as due, see [`Content::has_due_message`]. Returns whether it has
    /// done so.
    fn mark_due_message(&mut self) -> bool {
        false
    }

    /// The message that is due, or `None` if it must not be published any more.
    fn due_message(&self, _turn: &mut Turn) -> Option<Message> {
        None
    }

    /// The message that was due is stored, or has been given up.
    fn remove_due_message(&mut self) {}
}
