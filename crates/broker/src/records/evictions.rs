//! [`Evictions`]: the messages with which a claim asks another owner to give up an owned value, or tells it
//! that it has lost it.
//!
//! ```text
//!  $.NAME-NODE-SHARD.live.CLAIM     for a claim on that shard; NAME is that of the kind of value
//! ```
//!
//! For an owned value, an eviction only speeds things up, and safety comes from the conditional writes. The
//! holder of a [reservation](crate::partition::reservations) writes nothing, so it has to ask again after a
//! gap in its evictions.

use super::ClaimId;
use super::record::Owner;
use crate::services::topics::{Mailbox, Message, SendId, ServiceTopics, WatchStart, Watched, ttl_ms};
use crate::turn::wake::Wake;
use crate::turn::{Turn, work};
use multibeam_model::Time;
use multibeam_model::entry::Properties;
use multibeam_model::identity::UserId;
use multibeam_wire::SubscriptionId;
use multibeam_wire::link::NodeId;
use smol_str::{SmolStr, format_smolstr};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tracing::debug;

/// The pause before an eviction is repeated.
const RETRY: Duration = Duration::from_secs(1);

/// No holder of a reservation is evicted while this many evictions are in progress.
const SENDING_MAX: usize = 64;

/// Evictions are repeated only while fewer than this many are in progress, so that an unavailable partition
/// leaves space for new ones.
const REPEATING_MAX: usize = SENDING_MAX / 2;

/// Evictions that wait to be repeated. Further ones are sent only once.
const RETRIES_MAX: usize = 16 * 1024;

const TTL: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug)]
pub struct Eviction {
    pub owner: Owner,
    /// The user of the claim that sends it.
    pub user: UserId,
    /// The owned value is taken already. Such an eviction is repeated until it is stored, because an idle
    /// former owner would otherwise never learn of its successor.
    pub is_replaced: bool,
}

/// What the watch on the evictions for this shard has found.
pub enum Received {
    Evicted(ClaimId),
    /// An eviction may have been lost.
    Gap,
}

/// The watch on the evictions for this shard.
#[derive(Debug)]
struct Inbox {
    node: NodeId,
    watch: SubscriptionId,
    /// It has been current at some time.
    has_begun: bool,
    is_current: bool,
    /// A gap is reported once the watch is current again.
    has_gap: bool,
}

#[derive(Debug)]
pub struct Evictions {
    name: &'static str,
    mailbox: Mailbox,
    queued: VecDeque<Eviction>,
    sending: BTreeMap<SendId, Eviction>,
    /// In the order of their times.
    retries: VecDeque<(Time, Eviction)>,
    inbox: Option<Inbox>,
}

/// The topic and the body of the message that evicts the owner of a value. `name` is that of the kind of
/// owned value.
pub fn eviction_of(name: &str, Owner { membership, shard, claim }: Owner) -> (SmolStr, Vec<u8>) {
    (format_smolstr!("$.{name}-{:x}-{shard}.live.{claim:x}", membership.node.0), claim.to_be_bytes().into())
}

impl Evictions {
    pub const fn new(name: &'static str, mailbox: Mailbox) -> Self {
        Self {
            name,
            mailbox,
            queued: VecDeque::new(),
            sending: BTreeMap::new(),
            retries: VecDeque::new(),
            inbox: None,
        }
    }

    pub fn push(&mut self, eviction: Eviction) {
        self.queued.push_back(eviction);
    }

    /// The number of messages without a result.
    pub(crate) fn sending(&self) -> usize {
        self.sending.len()
    }

    /// Whether a further eviction would be sent soon, and repeated if it fails.
    pub fn has_capacity(&self) -> bool {
        self.queued.len() + self.sending.len() < SENDING_MAX && self.retries.len() + SENDING_MAX < RETRIES_MAX
    }

    /// Whether this shard will get each eviction that is sent from now on, or else a gap.
    pub fn is_receiving(&self) -> bool {
        self.inbox.as_ref().is_some_and(|inbox| inbox.has_begun)
    }

    pub const fn has_inbox(&self) -> bool {
        self.inbox.is_some()
    }

    pub fn wake(&self) -> Wake {
        Wake::now_if(!self.queued.is_empty()).min(Wake::at(self.next_retry()))
    }

    fn next_retry(&self) -> Option<Time> {
        self.retries.front().map(|(at, _)| *at).filter(|_| self.sending.len() < REPEATING_MAX)
    }

    /// Sends one eviction. Returns false if none is due.
    ///
    /// New evictions come before repetitions. One for a node that has left is dropped, and the result is true
    /// then too.
    pub fn send_next(&mut self, topics: &mut ServiceTopics, turn: &mut Turn) -> bool {
        if self.queued.is_empty() && self.next_retry().is_some_and(|at| at <= turn.now) {
            self.queued.extend(self.retries.pop_front().map(|(_, eviction)| eviction));
        }
        let Some(eviction) = self.queued.pop_front() else { return false };
        // A node that has left the cluster can't write any more, so it need not be told.
        if !turn.routes().has_ended(eviction.owner.membership) {
            debug!(kind = self.name, ?eviction, "sending an eviction");
            turn.work += work::FRAME;
            let (topic, body) = eviction_of(self.name, eviction.owner);
            let message = Message {
                topic,
                properties: Properties { ttl_ms: ttl_ms(TTL), user: eviction.user, ..Properties::default() },
                body,
                producer: None,
            };
            self.sending.insert(topics.send(self.mailbox, message), eviction);
        }
        true
    }

    /// Handles the result of an eviction. One that only asks for a release is not repeated here, because its
    /// claim sends it again after its next read.
    pub fn handle_sent(&mut self, send: SendId, is_stored: bool, now: Time) {
        let eviction = self.sending.remove(&send).expect("the send is an eviction");
        if is_stored {
            return;
        }
        let is_repeated = eviction.is_replaced && self.retries.len() < RETRIES_MAX;
        debug!(kind = self.name, ?eviction, is_repeated, "eviction is refused");
        if is_repeated {
            self.retries.push_back((now + RETRY, eviction));
        }
    }

    /// Handles what the watch on the evictions for this shard has received.
    ///
    /// Returns the claim that is evicted, or a gap once the watch is current again after it. `None` if the
    /// caller has nothing to do.
    pub fn handle_watched(&mut self, watched: &Watched) -> Option<Received> {
        let inbox = self.inbox.as_mut().expect("the watch is that of the inbox");
        match watched {
            Watched::Message(body) => {
                let Ok(claim) = body.as_slice().try_into() else {
                    debug!(kind = self.name, bytes = body.len(), "ignoring an eviction of the wrong length");
                    return None;
                };
                return Some(Received::Evicted(ClaimId(u64::from_be_bytes(claim))));
            }
            Watched::Current => {
                inbox.has_begun = true;
                inbox.is_current = true;
            }
            // Before the watch has begun, only evictions for earlier claims are skipped.
            Watched::Skipped => inbox.has_gap |= inbox.has_begun,
            Watched::Lost => inbox.has_gap = true,
            Watched::Interrupted => {
                inbox.has_gap = true;
                inbox.is_current = false;
            }
        }
        // A check before the watch is current again would not cover the evictions that it is still missing.
        if inbox.is_current && std::mem::take(&mut inbox.has_gap) {
            debug!(kind = self.name, "evictions may have been missed");
            return Some(Received::Gap);
        }
        None
    }

    /// Watches the evictions for this shard while it has claims.
    pub fn update_inbox(&mut self, has_claims: bool, topics: &mut ServiceTopics, turn: &Turn) {
        let node = turn.routes().own.node;
        // The topics of the evictions contain the id of the node, so a new id needs a new watch.
        if let Some(inbox) = self.inbox.take_if(|inbox| !has_claims || inbox.node != node) {
            topics.unwatch(inbox.watch);
        }
        if has_claims && self.inbox.is_none() {
            let filter = format_smolstr!("$.{}-{:x}-{}.live.*", self.name, node.0, turn.setup.id.0);
            let watch = topics.watch(self.mailbox, filter, WatchStart::Oldest);
            self.inbox = Some(Inbox { node, watch, has_begun: false, is_current: false, has_gap: false });
        }
    }
}
