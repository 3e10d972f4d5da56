//! Prefetches what the next messages need, for several of them at a time; see [`crate::broker::prefetch`].
//!
//! A topic log refers to its frames, and those to their buffers. Each pass follows one of these references for all messages, so
//! that the cache misses of a pass overlap.

use super::Shard;
use crate::broker::command::Command;
use crate::broker::prefetch::{prefetch, prefetch_bytes};
use crate::broker::topic_log::frames::Frames;

/// Publishes whose topic logs are prefetched together.
const GROUP: usize = 16;

impl Shard {
    /// These commands will be handled next.
    pub fn prefetch_commands<'a>(&self, commands: impl Iterator<Item = &'a Command> + Clone) {
        for command in commands.clone() {
            if let Command::Append { topic_log, message, .. } = command {
                self.topics.prefetch(topic_log.slot);
                prefetch(&**message);
            } else if let Command::Publish(request) | Command::Published(request) = command {
                prefetch(&**request);
            }
        }
        for command in commands.clone() {
            if let Command::Append { message, .. } = command {
                prefetch_bytes(message.body.as_ptr(), message.body.len());
            } else if let Command::Publish(request) = command {
                self.topics.prefetch_topic(&request.topic);
                prefetch_bytes(request.body.as_ptr(), request.body.len());
            }
        }
        self.prefetch_appends(commands.filter_map(|command| {
            if let Command::Append { topic_log, .. } = command { Some(topic_log.slot) } else { None }
        }));
    }

    /// The topic log in `slot` will get a message with the commits of this turn.
    pub(super) fn expect_append(&mut self, slot: u32) {
        if self.unfetched.last() != Some(&slot) {
            self.unfetched.push(slot);
        }
        if self.unfetched.len() == GROUP {
            self.prefetch_expected();
        }
    }

    pub(super) fn prefetch_expected(&mut self) {
        self.prefetch_appends(self.unfetched.iter().copied());
        self.unfetched.clear();
    }

    fn prefetch_appends(&self, slots: impl Iterator<Item = u32> + Clone) {
        let topic_logs = slots.filter_map(|slot| self.topics.at(slot));
        for topic_log in topic_logs.clone() {
            topic_log.frames().into_iter().for_each(prefetch);
            topic_log.members.first().into_iter().for_each(|member| self.sessions.prefetch(member.slot));
            topic_log.prefetch_followers();
        }
        for topic_log in topic_logs {
            topic_log.frames().into_iter().for_each(Frames::prefetch_push);
            topic_log.followers().first().into_iter().for_each(prefetch);
        }
    }
}
