//! [`MovedValues`]: stores last values again after a change of the classes has moved their topics to other
//! partitions.
//!
//! The leader of the old partition publishes each value with the header `$moved`. The new leader stores such
//! a message only if its topic has no value yet, and retains no deletion or purge. So it does not undo what a
//! client has done since.

use super::topics::{Event, Mailbox, Message, Priority, SendId, ServiceTopics, ttl_ms};
use crate::broker::base::Turn;
use crate::broker::base::console::topic_for_log;
use crate::broker::base::entry::{Entry, MOVED_HEADER};
use crate::broker::base::stats::Stat;
use crate::broker::base::wake::Wake;
use crate::class::{NOTICE_PATTERN, PartitionId};
use crate::time::Time;
use multibeam_wire::limits::HEADERS_BYTES_MAX;
use multibeam_wire::{ErrorCode, Headers, TopicFilter};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tracing::debug;

/// Values that are published at a time, so that groups and sessions do not wait long for the internal client.
const IN_FLIGHT_MAX: usize = 64;

/// Pause after a value was refused, for example because its new partition has no leader yet.
const RETRY: Duration = Duration::from_millis(200);

/// Values that are still refused after this time are dropped, because they take memory that no budget has.
const MOVE_MAX: Duration = Duration::from_secs(3600);

#[derive(Debug)]
pub(super) struct MovedValues {
    mailbox: Mailbox,
    waiting: VecDeque<Arc<Entry>>,
    in_flight: BTreeMap<SendId, Arc<Entry>>,
    /// The memory of the values in both.
    bytes: usize,
    paused_until: Time,
    deadline: Time,
}

impl MovedValues {
    pub(super) fn new(topics: &mut ServiceTopics) -> Self {
        Self {
            mailbox: topics.open_mailbox(Priority::Services),
            waiting: VecDeque::new(),
            in_flight: BTreeMap::new(),
            bytes: 0,
            paused_until: Time::default(),
            deadline: Time::default(),
        }
    }

    /// Takes those of the moved values that this node has to publish. The routes must still be those from
    /// before the change.
    pub(super) fn add(&mut self, moved: Vec<(PartitionId, Arc<Entry>)>, turn: &Turn) {
        let routes = turn.routes();
        for (partition, value) in moved {
            // Only one replica publishes the values: the leader, or the first in-sync replica if there is
            // none.
            let first_in_sync = || Some(routes.record(partition)?.in_sync.first()?.node);
            let is_publisher = routes.leader(partition).or_else(first_in_sync) == Some(routes.own.node);
            // The services publish their own values again.
            let is_of_service =
                value.topic.starts_with('$') && !TopicFilter::matches(NOTICE_PATTERN, &value.topic);
            if is_publisher && !is_of_service {
                self.bytes += value.bytes();
                self.waiting.push_back(value);
            }
        }
        self.deadline = turn.now + MOVE_MAX;
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len() + self.in_flight.len()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn wake(&self) -> Wake {
        let may_send = !self.waiting.is_empty() && self.in_flight.len() < IN_FLIGHT_MAX;
        Wake::at(may_send.then_some(self.paused_until))
    }

    /// Handles the results of the values in flight, and publishes the next ones. A refused value is repeated
    /// after a pause until [`MOVE_MAX`] is over, and then counts as a lost message.
    #[inline]
    pub(super) fn advance(&mut self, topics: &mut ServiceTopics, turn: &mut Turn, now: Time) {
        while let Some(Event::Sent { send, result }) = topics.poll(self.mailbox) {
            let value = self.in_flight.remove(&send).expect("each send has one result");
            // `ValueChanged` means that a client has written the topic since, and its value wins.
            let has_failed = result.is_err_and(|refusal| refusal.code != ErrorCode::ValueChanged);
            if has_failed && now < self.deadline {
                self.paused_until = now + RETRY;
                self.waiting.push_back(value);
            } else {
                if has_failed {
                    debug!(
                        topic = topic_for_log(&value.topic),
                        ?result,
                        "dropping a moved value that its new partition refuses"
                    );
                }
                turn.stats.add(Stat::MessagesLost, has_failed.into());
                self.bytes -= value.bytes();
            }
        }
        while now >= self.paused_until
            && self.in_flight.len() < IN_FLIGHT_MAX
            && let Some(value) = self.waiting.pop_front()
        {
            match message_for(&value, now) {
                Some(message) => _ = self.in_flight.insert(topics.send(self.mailbox, message), value),
                None => self.bytes -= value.bytes(),
            }
            // The queue may have held all values of the shard.
            if self.waiting.is_empty() {
                self.waiting = VecDeque::new();
            }
        }
    }
}

/// The message that stores a value again, unless its time to live is over.
fn message_for(value: &Entry, now: Time) -> Option<Message> {
    let mut properties = value.properties.clone();
    if let Some(expires_at) = value.expires_at() {
        properties.ttl_ms = ttl_ms(Some(expires_at.since(now)).filter(|left| !left.is_zero())?);
    }
    // The header makes the publish conditional on the topic having no value. A value that has a condition in
    // its headers already gets no second one.
    if value.expected_tag().is_none() {
        Headers::encode([(MOVED_HEADER, "true")], &mut properties.headers);
    }
    // A value of the largest size has no room for the header. It is better stored without the condition than
    // lost.
    if properties.headers.len() > HEADERS_BYTES_MAX {
        properties.headers.clone_from(&value.properties.headers);
    }
    Some(Message { topic: value.topic.clone(), properties, body: value.body.to_vec(), producer: None })
}
