//! [`Outgoing`]: the announcements of one shard, from their creation until they are stored or have come back.

use crate::broker::base::fair_queue::UserKey;
use crate::broker::base::{ClientSlot, Turn, work};
use crate::broker::mqtt::store::SessionKey;
use crate::broker::services::topics::Message;
use crate::time::Time;
use serde::{Deserialize, Serialize};
use smol_str::format_smolstr;
use std::collections::BTreeMap;
use std::time::Duration;

/// The topics of the announcements have the same key, and so the same partition.
pub(super) const TOPIC_PREFIX: &str = "$.mqtt.live.";

/// These topics retain only their last message, so a shard uses this many in turn. A watch that moves to another replica then finds the
/// messages that it has missed.
const TOPICS_PER_SHARD: u8 = 16;

/// Announcements in one message, which take about 26 bytes each. A shard has one such message in flight.
const BATCH_MAX: usize = 512;

/// With this many queued announcements, their partition has been unavailable for long, and no session with a record may begin.
const QUEUED_MAX: usize = 64 * 1024;

/// The pause before a message that has failed or was missed is repeated.
const RETRY: Duration = Duration::from_millis(100);

/// An announcement is late if it is older by this much than one that was stored before it. Clocks usually differ by far less.
const LATE_MS: u64 = 2000;

/// How far the ids of a shard may be ahead of its clock.
const AHEAD_MS_MAX: u64 = LATE_MS / 2;

/// The low bits of an [`AnnouncementId`] are random.
const RANDOM_BITS: u32 = 20;

/// Its high bits are the wall clock in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct AnnouncementId(u64);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Announcement {
    pub(super) key: SessionKey,
    pub(super) id: AnnouncementId,
    pub(super) kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    /// A client has just connected with a transient session.
    Connect,
    /// A transient session may have been announced before.
    Reminder,
    /// A session has written its record.
    Record,
}

#[derive(Clone, Copy, Debug)]
struct Pending {
    key: SessionKey,
    kind: Kind,
    /// The client that waits until the announcement comes back, and its user.
    client: Option<(ClientSlot, UserKey)>,
}

#[derive(Debug, Default)]
pub(super) struct Outgoing {
    queued: BTreeMap<AnnouncementId, Pending>,
    /// The announcements in the message that is in flight, and the stored ones that a client still waits for.
    sent: BTreeMap<AnnouncementId, Pending>,
    is_sending: bool,
    paused_until: Time,
    last_id: AnnouncementId,
    last_topic: u8,
}

impl Announcement {
    /// Whether its connection began before that of an announcement that was stored earlier. The order in the partition counts, unless this
    /// one is a reminder, or is late.
    pub(super) const fn is_older_than(self, earlier: AnnouncementId) -> bool {
        let margin = if matches!(self.kind, Kind::Reminder) { 0 } else { LATE_MS << RANDOM_BITS };
        self.id.0.saturating_add(margin) < earlier.0
    }
}

impl Outgoing {
    /// Queues the announcement of a client's transient session, or of a record if there is no client.
    pub(super) fn announce(
        &mut self,
        key: SessionKey,
        client: Option<(ClientSlot, UserKey)>,
        turn: &mut Turn,
    ) -> AnnouncementId {
        let id = turn.wall_ms(turn.now) << RANDOM_BITS | turn.random.below(1 << RANDOM_BITS);
        // Ids grow, unless the clock was set back by much. This shard would otherwise win against all later connections elsewhere.
        let is_far_ahead = self.last_id.0 > id + (AHEAD_MS_MAX << RANDOM_BITS);
        self.last_id = AnnouncementId(if is_far_ahead { id } else { id.max(self.last_id.0 + 1) });
        let kind = if client.is_some() { Kind::Connect } else { Kind::Record };
        self.queued.insert(self.last_id, Pending { key, kind, client });
        self.last_id
    }

    pub(super) fn remind(&mut self, id: AnnouncementId, key: SessionKey) {
        self.queued.insert(id, Pending { key, kind: Kind::Reminder, client: None });
    }

    /// Reminders leave half of each message to new connections.
    pub(super) fn may_remind(&self) -> bool {
        self.queued.len() < BATCH_MAX / 2
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.queued.len() < QUEUED_MAX
    }

    pub(super) fn has(&self, id: AnnouncementId) -> bool {
        self.queued.contains_key(&id) || self.sent.contains_key(&id)
    }

    pub(super) fn remove(&mut self, id: AnnouncementId) {
        self.queued.remove(&id);
        self.sent.remove(&id);
    }

    /// If a client of this shard waits for an announcement that the watch has delivered, returns that client.
    pub(super) fn take_awaited(
        &mut self,
        Announcement { key, id, .. }: Announcement,
    ) -> Option<(ClientSlot, UserKey)> {
        let client =
            self.sent.get(&id).or_else(|| self.queued.get(&id)).filter(|own| own.key == key)?.client?;
        self.remove(id);
        Some(client)
    }

    pub(super) fn next_send(&self) -> Option<Time> {
        (!self.is_sending && !self.queued.is_empty()).then_some(self.paused_until)
    }

    /// The message with the next announcements. The caller has to send it, and to pass its result to [`Outgoing::handle_result`].
    pub(super) fn next_message(&mut self, turn: &mut Turn) -> Message {
        let mut batch = Vec::new();
        while batch.len() < BATCH_MAX
            && let Some((id, pending)) = self.queued.pop_first()
        {
            batch.push(Announcement { key: pending.key, id, kind: pending.kind });
            self.sent.insert(id, pending);
        }
        turn.work += work::FRAME + work::MATCH * batch.len() as u64;
        self.is_sending = true;
        self.last_topic = (self.last_topic + 1) % TOPICS_PER_SHARD;
        let node = turn.routes().own.node.0;
        let shard = turn.setup.id.0;
        let topic = format_smolstr!("{TOPIC_PREFIX}{node:x}-{shard}-{}", self.last_topic);
        let body = postcard::to_allocvec(&batch).unwrap_or_default();
        Message { topic, body, ..Message::default() }
    }

    pub(super) fn handle_result(&mut self, is_stored: bool, now: Time) {
        self.is_sending = false;
        if is_stored {
            self.sent.retain(|_, pending| pending.client.is_some());
        } else {
            self.repeat(now);
        }
    }

    /// Queues again what was sent. It may be stored already, so it must not replace a connection that has come since.
    ///
    /// While memory is short, each message may be evicted before it is read. Without a pause, the shard would then never rest.
    pub(super) fn repeat(&mut self, now: Time) {
        if self.paused_until <= now {
            self.paused_until = now + RETRY;
        }
        for (id, pending) in std::mem::take(&mut self.sent) {
            let kind = if pending.kind == Kind::Connect { Kind::Reminder } else { pending.kind };
            self.queued.insert(id, Pending { kind, ..pending });
        }
    }
}
