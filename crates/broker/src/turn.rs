//! [`Turn`]: what all owners of a shard share during one iteration of its event loop.

pub mod wake;
pub mod work;

use crate::config::ShardConfig;
use crate::stats::Stats;
use multibeam_model::class::{ClassId, PartitionId};
use multibeam_model::entry::Clock;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::routes::Routes;
use multibeam_model::{ConnectionId, ShardId, Time};
use multibeam_random::{Random, mix};
use multibeam_wire::{Generation, Position, SubscriptionId};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The fewest turns between two checks of the invariants.
const CHECK_TURNS_MIN: usize = 32;

/// If the wall clock differs by more from the time that the voters agree on, messages get that time instead.
const CLOCK_ERROR_MAX_MS: u64 = 5000;

/// Properties of one shard.
#[derive(Clone, Debug)]
pub struct ShardSetup {
    pub id: ShardId,
    /// Number of shards of this node.
    pub shards: u16,
    /// What the node knows about all partitions when it starts. The shard replaces it with each change.
    pub routes: Arc<Routes>,
    /// Secret seed of this process for jitter and hash keys.
    pub seed: u64,
}

impl ShardSetup {
    /// The threads that every node has beside its shards: the runtime, the link thread, the admin thread and
    /// the store thread.
    const FIXED_THREADS: usize = 4;

    /// More API threads than this would mostly wait for the accounts that they share.
    const API_THREADS_MAX: usize = 16;

    /// Number of threads that serve the HTTP API on a node with this many shards. They are numbered after all
    /// others.
    #[must_use]
    pub fn api_threads(shards: usize) -> usize {
        shards.div_ceil(2).min(Self::API_THREADS_MAX)
    }

    /// Number of threads that exchange commands on a node with this many shards.
    #[must_use]
    pub fn threads_for(shards: usize) -> usize {
        shards + Self::FIXED_THREADS + Self::api_threads(shards)
    }

    /// Number of threads that exchange commands.
    #[must_use]
    pub fn threads(&self) -> usize {
        Self::threads_for(self.shards.into())
    }

    /// The other shards of this node.
    pub(crate) fn other_shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        let own = self.id;
        (0..self.shards).map(ShardId).filter(move |shard| *shard != own)
    }

    /// The thread that takes [`crate::commands::command::RuntimeCommand::Propose`].
    #[must_use]
    pub const fn runtime_thread(&self) -> ShardId {
        ShardId(self.shards)
    }

    /// The thread that takes [`crate::commands::command::LinksCommand::SendToPeer`].
    #[must_use]
    pub const fn link_thread(&self) -> ShardId {
        ShardId(self.shards + 1)
    }

    /// The thread that takes [`crate::commands::command::StoreCommand::ToStore`].
    #[must_use]
    pub const fn store_thread(&self) -> ShardId {
        // The admin thread has the number before this one.
        ShardId(self.shards + 3)
    }
}

/// What all owners of a shard share during a turn, which is one iteration of the event loop.
#[derive(Debug)]
pub struct Turn {
    pub config: ShardConfig,
    pub setup: ShardSetup,
    pub stats: Stats,
    pub random: Random,
    /// Work done for clients in this turn, see [`work`].
    pub work: u64,
    /// See `Shard::advance_client_scans`.
    pub output_capacity: usize,
    /// Start of the turn or of its commits, for whatever needs no exact time.
    pub now: Time,
    /// Whether this node had a lease when the shard last committed.
    pub has_lease: bool,
    /// Turns since the invariants were checked.
    unchecked: usize,
}

impl Turn {
    pub fn new(config: ShardConfig, setup: ShardSetup) -> Self {
        // All shards have the same seed, and would otherwise draw the same numbers.
        let random = Random::new(setup.seed ^ (u64::from(setup.id.0) << 48));
        Self {
            config,
            setup,
            stats: Stats::default(),
            random,
            work: 0,
            output_capacity: usize::MAX,
            now: Time::default(),
            has_lease: false,
            unchecked: 0,
        }
    }

    /// Whether the work of this turn has reached its limit, so that the rest has to wait for the next turn.
    pub fn is_work_done(&self) -> bool {
        self.work >= self.config.turn_work_max && !mutations::on(Mutation::WorkUnlimited)
    }

    /// The value of `work` at which a task that starts now has used the share of one connection.
    pub fn end_of_share(&self) -> u64 {
        self.work + self.config.connection_work_max.min(self.config.turn_work_max)
    }

    /// Whether the invariants are checked in this turn. A shard with more `items` is checked less often, so
    /// that the checks take a constant share of its time. It counts the turn, so it has to be called exactly
    /// once in each.
    pub const fn is_check_due(&mut self, items: usize) -> bool {
        self.unchecked = if self.unchecked < CHECK_TURNS_MIN + items { self.unchecked + 1 } else { 0 };
        self.unchecked == 0
    }

    pub fn routes(&self) -> &Routes {
        &self.setup.routes
    }

    /// The time for a message, in milliseconds since 1970. Times rarely decrease in a partition, so a wall
    /// clock that is far ahead would spoil those of all later messages.
    pub fn wall_ms(&self, now: Time) -> u64 {
        let own_ms = self.config.access.wall_ms(now);
        match self.agreed_ms(now) {
            Some(agreed_ms) if agreed_ms.abs_diff(own_ms) > CLOCK_ERROR_MAX_MS => agreed_ms,
            // This node's clock is preferred, because the agreed time is only accurate to about a second.
            Some(_) | None => own_ms,
        }
    }

    /// The median of the voters' wall clocks in milliseconds since 1970, once it is known.
    pub(crate) fn agreed_ms(&self, now: Time) -> Option<u64> {
        self.routes().agreed_offset_ms.map(|offset_ms| (now.0 / 1000).saturating_add_signed(offset_ms))
    }

    /// Whether the topics of a partition may have had messages before its present generation, because that
    /// has replaced another one, or because its set began empty in a change of the classes.
    pub(crate) fn has_predecessor(&self, partition: PartitionId) -> bool {
        self.routes().record(partition).is_some_and(|record| record.is_renewed)
            || self.config.classes.has_predecessor(partition.class)
    }

    /// Whether a partition has had no other generation since a client has learnt `learnt_epoch`. A client
    /// that has connected while its cluster was being formed knows an epoch from before the first generation,
    /// or none.
    pub(crate) fn is_first_generation_since(&self, partition: PartitionId, learnt_epoch: Generation) -> bool {
        let origin = self.routes().origin;
        // An epoch from before the origin belongs to an earlier cluster, whose messages this one does not
        // have.
        let is_of_this_cluster = learnt_epoch == Generation(0) || (origin > 0 && learnt_epoch.0 >= origin);
        is_of_this_cluster && !self.has_predecessor(partition)
    }

    pub(crate) fn clock(&self, now: Time) -> Clock {
        Clock { now, wall_ms: self.wall_ms(now) }
    }

    /// Whether a position is in a partition that the cluster has created after the metadata that this shard
    /// has.
    pub fn is_unknown_yet(&self, partition: u32, position: Position) -> bool {
        position.generation.0 > self.routes().epoch
            && self.config.classes.is_later(PartitionId::from_number(partition).class)
    }

    /// Whether any of these positions, each with the number of its partition, may be in a child of a split
    /// that this shard has not switched to yet (G5).
    ///
    /// A child has the generation of its parent. That tells it from a partition of another cluster, whose
    /// positions would otherwise be refused for ever.
    pub fn may_have_later_child(&self, mut positions: impl Iterator<Item = (u32, Position)>) -> bool {
        // A node that has just started knows neither the classes of its cluster nor any generation, so any
        // position may be in a child.
        let routes = self.routes();
        if routes.classes.is_none() && routes.members != [routes.own] {
            return positions.next().is_some();
        }
        let classes = &self.config.classes;
        let mut generations = BTreeSet::new();
        for (number, position) in positions {
            let partition = PartitionId::from_number(number);
            if classes.is_pending(partition) {
                return true;
            }
            if classes.is_later(partition.class) {
                generations.insert(position.generation);
            }
        }
        !generations.is_empty() && routes.iter().any(|(_, record)| generations.contains(&record.generation))
    }

    /// Whether a class of the cluster is on disk. Before the node has the cluster's classes, no partition has
    /// messages.
    pub(crate) fn is_on_disk(&self, class: ClassId) -> bool {
        self.routes().classes.is_some() && self.config.classes.is_on_disk(class)
    }

    /// The number by which clients and operators know a session.
    pub fn session_number(&self, id: ConnectionId) -> u64 {
        u64::from(self.setup.id.0) << 32 | u64::from(id.generation)
    }

    /// A number for a subscription that no other subscription in the cluster has.
    pub(crate) fn subscription_number(&self, id: ConnectionId, subscription: SubscriptionId) -> u64 {
        let shard = mix(self.setup.seed ^ mix(self.setup.id.0.into()));
        mix(shard) ^ mix(shard ^ (u64::from(id.generation) << 32 | u64::from(subscription.0)))
    }
}
