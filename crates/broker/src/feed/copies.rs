//! Copies: asks home shards to send their topic logs, and applies what they send.
//!
//! Requests wait in a queue for each thread until the ring has a free slot, so that a subscribe never blocks
//! its connection. They come before publishes, but leave a quarter of the reply slots to them, and half of
//! the ring while publishes wait.

use super::pages::Requester;
use super::scans::Task;
use super::{Feeds, FeedsState};
use crate::collections::fair_queue::UserKey;
use crate::commands::command::ShardCommand;
use crate::commands::peer_message::EndRequest;
use crate::console::topic_for_log;
use crate::log::Logs;
use crate::log::topic_log::{Arrival, Source, TopicLog};
use crate::stats::Stat;
use crate::turn::{Turn, work};
use multibeam_model::class::PartitionId;
use multibeam_model::entry::Entry;
use multibeam_model::ids::LogSlot;
use multibeam_model::log_name::TopicLogName;
use multibeam_model::page::PageRequest;
use multibeam_model::{ShardId, TopicLogId};
use multibeam_wire::{Offset, Position};
use tracing::debug;

/// A request to a home shard.
#[derive(Debug)]
pub(super) enum Request {
    /// Asks for the state of a log and for its messages, for the copy with this id.
    Follow(TopicLogId, TopicLogName),
    /// Says that the copy with this id was removed.
    Unfollow(TopicLogId, TopicLogName),
    /// Asks for a page. The answer has the same number.
    ReadPage(u64, Box<PageRequest>),
    /// Asks whether a partition has reached a cursor.
    CheckEnd(PartitionId, EndRequest),
}

/// What has become of the first request of a queue.
enum Attempt {
    Sent,
    /// The copy was removed while its request waited, so nothing is sent.
    Obsolete,
    /// The ring has no slot for the request. It stays first in the queue.
    Blocked,
}

impl FeedsState {
    /// Whether the state of a topic log is unknown because no node with its partition can be reached.
    /// Subscriptions do not wait for such a log.
    pub(crate) fn is_out_of_reach(&self, slot: LogSlot, logs: &Logs, turn: &Turn) -> bool {
        let log = &logs[slot];
        if log.has_state() {
            false
        } else if log.home == turn.setup.id {
            log.is_proxied() && self.upstream_node(log.partition).is_none()
        } else {
            self.unreachable.contains(&(log.partition, logs.id(slot)))
        }
    }
}

impl Feeds<'_> {
    /// Follows a topic log unless that is done already. `cursor` is where a new subscription resumes. If it
    /// is past the end offset here, the state is requested again, because the client may have got further on
    /// another shard. Returns the number of replies that have to arrive before the subscription can rely on
    /// the state.
    pub fn follow(&mut self, slot: LogSlot, cursor: Option<Position>) -> u8 {
        let log = &self.logs[slot];
        // The log of a replica is the original, and follows nothing.
        if log.source == Source::Replica {
            return 0;
        }
        let is_requested = log.pending_replies > 0;
        let needs_state = if log.has_state() {
            cursor > Some(log.head())
        } else {
            // Any state will do for a subscription without a cursor, also the one that is on its way.
            !is_requested || cursor.is_some()
        };
        if !needs_state {
            return 0;
        }
        if is_requested {
            // The reply that is on its way may be older than the cursor. When it arrives,
            // `subscription/start.rs` sends one more request for all subscriptions that wait.
            return 2;
        }
        self.request_state(slot);
        1
    }

    /// Asks the home shard for the state of a topic log. On the home shard, asks the upstream node. The
    /// request also makes the copy a reader of that log. It may have to wait in a queue, and counts in
    /// `pending_replies` until it is answered.
    pub fn request_state(&mut self, slot: LogSlot) {
        if self.logs[slot].is_proxied() {
            return self.request_from_upstream(slot);
        }
        let id = self.logs.id(slot);
        let log = &mut self.logs[slot];
        log.pending_replies += 1;
        let home = log.home;
        let request = Request::Follow(id, log.name());
        self.queue_request(home, request);
    }

    /// Asks the home shard of a partition for a page. The answer has the same `number`. It comes as a
    /// command, or from [`FeedsState::poll_page`] if this is the home shard.
    pub(crate) fn request_page(&mut self, number: u64, request: Box<PageRequest>) {
        let home = request.name.partition.home(self.turn.setup.shards);
        if home == self.turn.setup.id {
            self.state.queue_page_request(Requester::Shard(home), number, request);
        } else {
            self.queue_request(home, Request::ReadPage(number, request));
        }
    }

    /// Removes a copy of another shard's log, and tells that shard.
    pub(super) fn remove_copy(&mut self, slot: LogSlot) {
        let id = self.logs.id(slot);
        let home = self.logs[slot].home;
        let name = self.logs[slot].name();
        debug!(
            partition = %name.partition, topic = topic_for_log(&name.text), copy = ?id,
            "removing an unused copy of a topic log"
        );
        self.state.unreachable.remove(&(name.partition, id));
        self.state.large_openers.remove(&slot);
        self.logs.remove(slot);
        // A request to follow a topic that has moved keeps its reply slot until the unfollow arrives. So the
        // unfollow must not wait behind other requests, which may need that slot.
        self.state.requests[usize::from(home.0)].push_front(Request::Unfollow(id, name));
        self.send_requests(home);
    }

    pub(super) fn queue_request(&mut self, to: ShardId, request: Request) {
        self.state.requests[usize::from(to.0)].push_back(request);
        self.send_requests(to);
    }

    /// Sends queued requests while the ring has free slots.
    pub fn send_requests(&mut self, to: ShardId) {
        while let Some(request) = self.state.requests[usize::from(to.0)].pop_front() {
            match self.send_request(to, &request) {
                Attempt::Sent | Attempt::Obsolete => {}
                Attempt::Blocked => return self.state.requests[usize::from(to.0)].push_front(request),
            }
        }
    }

    /// Whether requests wait for a free slot in the ring to `to`.
    pub fn has_requests(&self, to: ShardId) -> bool {
        let first = self.state.requests[usize::from(to.0)].front();
        // A request that waits for earlier ones needs no free slot yet. Their answers resume the queue.
        let is_limited = |request: &Request| matches!(request, Request::Follow(..) | Request::CheckEnd(..));
        first.is_some_and(|request| !is_limited(request) || self.may_follow(to))
    }

    /// Whether one more request to follow, or to check a cursor, may be open. An answer can take long, for
    /// example while a partition has no partition state, so these requests leave a quarter of the reply slots
    /// to publishes.
    fn may_follow(&self, to: ShardId) -> bool {
        let replies = self.turn.config.ring_replies;
        self.state.unanswered_follows[usize::from(to.0)] < replies - replies / 4
    }

    /// A home shard has answered a request to follow, or to check a cursor.
    pub fn count_answer(&mut self, from: ShardId) {
        self.state.unanswered_follows[usize::from(from.0)] -= 1;
    }

    /// Takes the slots that a request needs in the ring, and sends it.
    fn send_request(&mut self, to: ShardId, request: &Request) -> Attempt {
        let command = match request {
            // Its last subscriber has left meanwhile.
            Request::Follow(id, _) if self.logs.slot(*id).is_none() => return Attempt::Obsolete,
            // Many new subscriptions must not take the whole ring from the publishes that wait for it.
            _ if self.outbox.quotas().is_kept_for_clients(to) => {
                self.outbox.quotas_mut().postpone(to);
                return Attempt::Blocked;
            }
            // `take_request` reserves a slot in the ring and one for the reply. `take_first` reserves only
            // the former, for a command without a reply.
            Request::Follow(id, name) if self.may_follow(to) && self.outbox.quotas_mut().take_request(to) => {
                self.state.unanswered_follows[usize::from(to.0)] += 1;
                let opener = self.state.opener(id.slot);
                ShardCommand::Follow {
                    topic_log: *id,
                    name: name.clone(),
                    share: opener.user,
                    user_bytes: opener.bytes,
                }
            }
            Request::Unfollow(id, name) if self.outbox.quotas_mut().take_first(to) => {
                ShardCommand::Unfollow { topic_log: *id, name: name.clone() }
            }
            Request::ReadPage(number, request) if self.outbox.quotas_mut().take_request(to) => {
                ShardCommand::ReadPage(*number, request.clone())
            }
            Request::CheckEnd(partition, request)
                if self.may_follow(to) && self.outbox.quotas_mut().take_request(to) =>
            {
                self.state.unanswered_follows[usize::from(to.0)] += 1;
                ShardCommand::CheckEnd(*partition, *request)
            }
            Request::Follow(..) | Request::Unfollow(..) | Request::ReadPage(..) | Request::CheckEnd(..) => {
                return Attempt::Blocked;
            }
        };
        self.outbox.send_to_shard(to, command);
        Attempt::Sent
    }

    /// The slot of the copy that a command or a message of another node is for. If the copy was removed
    /// since, the command is counted as stale.
    pub(crate) fn find_copy(&mut self, id: TopicLogId) -> Option<LogSlot> {
        let slot = self.logs.slot(id);
        if slot.is_none() {
            self.turn.stats.add(Stat::StaleCommands, 1);
            debug!(copy = ?id, "ignoring a message for a removed copy");
        }
        slot
    }

    /// The home shard can't reach any node with the partition of a copy, and will say when it can.
    pub(crate) fn note_unreachable(&mut self, slot: LogSlot) {
        let log = &self.logs[slot];
        debug!(
            partition = %log.partition,
            topic = topic_for_log(&log.text),
            "copy waits for an unreachable partition"
        );
        self.state.unreachable.insert((self.logs[slot].partition, self.logs.id(slot)));
    }

    /// Follows the logs of a partition that could not be reached before. A scan does that over the next
    /// turns.
    pub fn handle_reachable(&mut self, partition: PartitionId) {
        self.state.scans.begin(partition, Task::Reachable);
    }

    /// Appends the next message to a copy, with its position and the offset before it in the log that the
    /// copy follows. Returns false if the copy has passed that position already, and so ignores the message.
    pub(crate) fn append(&mut self, slot: LogSlot, position: Position, prev: Offset, entry: &Entry) -> bool {
        let log = &self.logs[slot];
        let mut last = log.last();
        if position <= last {
            // The new upstream node has committed it later than the former one, and sends it again.
            log_repeated(log, position);
            return false;
        }
        if log.is_proxied() && position.generation > last.generation {
            // Another node should have announced the generation, but its messages must never make this node
            // panic.
            last = Position { generation: position.generation, offset: Offset(0) };
            self.logs.restart(slot, last.generation);
        }
        if prev > last.offset {
            log_missed(&self.logs[slot], prev);
        }
        // A `prev` beyond the last message is kept, because it gives the subscribers their gap. An earlier
        // one is corrected: the copy may have got further by a loss, or from another replica.
        let prev = prev.max(last.offset);
        self.logs.append(slot, &Arrival { position, prev, entry });
        self.turn.work += work::of_bytes(entry.copied_bytes());
        true
    }

    /// The log that a copy follows has lost its messages up to a position, or has begun a new generation. The
    /// copy discards its messages, unless it has passed that position. The caller has to tell its
    /// subscribers.
    pub(crate) fn lose(&mut self, slot: LogSlot, to: Position) {
        if self.logs[slot].generation() < to.generation {
            self.logs.restart(slot, to.generation);
        }
        // The offset 0 only announces a generation. A loss that the copy has passed must not discard its
        // later messages.
        if to.offset > Offset(0) && to > self.logs[slot].last() {
            self.logs.lose(slot, to.offset);
        }
    }

    /// Asks the home shard to count the messages of a copy against the fair share of this user from now on.
    pub(crate) fn use_share_of(&mut self, slot: LogSlot, share: UserKey) {
        let topic_log = self.logs.id(slot);
        let log = &self.logs[slot];
        // If the ring is full the request is dropped, because the next message that has to wait causes
        // another one.
        if self.outbox.quotas_mut().take_first(log.home) {
            self.outbox
                .send_to_shard(log.home, ShardCommand::UseShareOf { topic_log, name: log.name(), share });
        }
    }
}

/// The debug lines are in functions of their own, so that they add no code to the path of a message.
#[cold]
fn log_repeated(copy: &TopicLog, position: Position) {
    debug!(
        partition = %copy.partition, topic = topic_for_log(&copy.text), %position, last = %copy.last(),
        "ignoring a message that a copy has passed"
    );
}

#[cold]
fn log_missed(copy: &TopicLog, missed_to: Offset) {
    debug!(
        partition = %copy.partition,
        topic = topic_for_log(&copy.text),
        last = %copy.last(),
        missed_to = missed_to.0,
        "copy has missed messages of the log that it follows"
    );
}
