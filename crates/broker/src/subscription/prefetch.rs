//! Prefetches what the next messages need, for several messages at a time.
//!
//! A topic log refers to its frames, and those refer to their buffers. Each pass follows one of these
//! references for all messages, so that the cache misses of a pass overlap.

use super::Subscriptions;
use crate::clients::ClientsState;
use crate::commands::command::ShardCommand;
use crate::log::Logs;
use crate::log::frames::Frames;
use multibeam_model::ids::LogSlot;
use multibeam_model::prefetch::{prefetch, prefetch_bytes};

/// Publishes whose topic logs are prefetched together.
pub const GROUP: usize = 16;

/// Prefetches for commands that will be handled next.
pub fn prefetch_commands<'a>(
    logs: &Logs,
    clients: &ClientsState,
    commands: impl Iterator<Item = &'a ShardCommand> + Clone,
) {
    for command in commands.clone() {
        if let ShardCommand::Append { topic_log, entry, .. } = command {
            logs.prefetch(topic_log.slot);
            prefetch(&**entry);
        } else if let ShardCommand::Publish(request) | ShardCommand::Published(request) = command {
            prefetch(&**request);
        }
    }
    for command in commands.clone() {
        if let ShardCommand::Append { entry, .. } = command {
            prefetch_bytes(entry.body.as_ptr(), entry.body.len());
        } else if let ShardCommand::Publish(request) = command {
            logs.prefetch_topic(&request.topic);
            prefetch_bytes(request.body.as_ptr(), request.body.len());
        }
    }
    let slot = |command: &ShardCommand| {
        if let ShardCommand::Append { topic_log, .. } = command { Some(topic_log.slot) } else { None }
    };
    prefetch_appends(logs, clients, commands.filter_map(slot));
}

impl Subscriptions<'_> {
    /// Prefetches the topic logs that will get a message with the commits of this turn, if there are at least
    /// `count_min` of them.
    #[inline]
    pub fn prefetch_expected(&mut self, count_min: usize) {
        let expected = self.partitions.expected();
        if expected.len() >= count_min {
            prefetch_appends(self.logs, self.clients, expected.iter().copied());
            expected.clear();
        }
    }
}

/// Prefetches what an append to each of these logs touches. A slot may be empty by now.
#[inline(never)]
fn prefetch_appends(logs: &Logs, clients: &ClientsState, slots: impl Iterator<Item = LogSlot> + Clone) {
    let logs = slots.filter_map(|slot| logs.at(slot));
    for log in logs.clone() {
        if let Some(frames) = log.frames() {
            prefetch(frames);
        }
        if let Some(subscriber) = log.subscribers.first() {
            clients.prefetch(subscriber.client);
        }
        log.prefetch_readers();
    }
    for log in logs {
        if let Some(frames) = log.frames() {
            Frames::prefetch_push(frames);
        }
        if let Some(reader) = log.readers().first() {
            prefetch(reader);
        }
    }
}
