//! The commands that the shards of a node exchange at a switch, which is a change of the classes that moves
//! topics to other partitions.
//!
//! The runtime tells each shard of a switch at another moment. What a shard sends after its switch lacks the
//! moved topics, and a receiver that has not switched would mistake it for all of the parent (G5). So the
//! first command to each shard after a switch is the marker [`Switched`], which has the new routes.

use super::Outbox;
use super::command::{Attempt, PublishResult, ShardCommand};
use crate::turn::Turn;
use multibeam_model::class::PartitionId;
use multibeam_model::entry::Entry;
use multibeam_model::routes::Routes;
use multibeam_model::{ShardId, Time};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The marker: all later commands of its sender follow the classes of these routes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Switched {
    pub routes: Arc<Routes>,
    /// The first of those commands, whose slot in the ring the marker shares. A reply must be sent even if
    /// the ring has no slot for anything else, so it could not wait for a marker of its own.
    pub command: Option<ShardCommand>,
}

/// All publishes from before a switch that the sender has for the partitions of the receiver.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Rerouted {
    /// The version of the sender's classes.
    pub version: u32,
    /// Those with the same source are in order.
    pub publishes: Vec<ReroutedPublish>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReroutedPublish {
    /// The partition that it was waiting for.
    pub(crate) source: PartitionId,
    pub(crate) ticket: Ticket,
    pub(crate) entry: Arc<Entry>,
    pub(crate) attempt: Attempt,
    /// When the publisher's shard read it.
    pub(crate) accepted_at: Time,
    /// Whether it still has to wait for its user's turn in the publish queue.
    pub(crate) is_expensive: bool,
}

/// The address for the result of a rerouted publish. Only the shard that has first taken the publish knows
/// its client or its request, so the result returns there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Ticket {
    pub(crate) shard: ShardId,
    pub(crate) number: u64,
}

/// Results of rerouted publishes, each with the number of its [`Ticket`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ReroutedResults(pub(crate) Vec<(u64, PublishResult)>);

/// The shards that have not been told of the last switch, each with the routes for its marker.
pub(super) type UnsentMarkers = BTreeMap<ShardId, Arc<Routes>>;

impl Outbox {
    /// Makes a marker due for each other shard if these routes bring a switch. It has to be called before
    /// they are applied. A marker that is still unsent is replaced, so a shard may never learn of a version.
    pub fn announce_switch(&mut self, routes: &Arc<Routes>, turn: &Turn) {
        if routes.classes_version() > turn.config.classes.version() {
            self.unsent_markers = turn.setup.other_shards().map(|to| (to, Arc::clone(routes))).collect();
        }
    }

    pub(crate) fn has_unsent_markers(&self) -> bool {
        !self.unsent_markers.is_empty()
    }

    /// Sends a marker by itself if one is due and the ring has a free slot. The receiver waits for it even if
    /// this shard has nothing else to send.
    pub(crate) fn send_marker(&mut self, to: ShardId) {
        if self.unsent_markers.contains_key(&to)
            && self.quotas.take_first(to)
            && let Some(routes) = self.unsent_markers.remove(&to)
        {
            self.send_to_shard(to, ShardCommand::Switched(Box::new(Switched { routes, command: None })));
        }
    }

    /// Puts a command into a marker if one is due for its receiver.
    #[cold]
    pub(super) fn with_marker(&mut self, to: ShardId, command: ShardCommand) -> ShardCommand {
        match self.unsent_markers.remove(&to) {
            Some(routes) => ShardCommand::Switched(Box::new(Switched { routes, command: Some(command) })),
            None => command,
        }
    }
}

impl ShardCommand {
    /// The command that a marker carries, or otherwise this one.
    #[inline]
    #[must_use]
    pub fn without_marker(&self) -> &Self {
        let Self::Switched(switched) = self else { return self };
        switched.command.as_ref().unwrap_or(self)
    }
}
