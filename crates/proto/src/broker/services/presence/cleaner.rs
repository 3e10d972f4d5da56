//! [`Cleaner`]: deletes the presence values of nodes that have left the cluster, in the partitions that this shard leads.
//!
//! It scans the values after each change of the cluster metadata. A publish of such a node may still be on its way, so the scan is
//! repeated after growing pauses.

use crate::broker::base::routes::Routes;
use crate::broker::base::{Turn, work};
use crate::broker::log::values::Values;
use crate::broker::services::topics::{Kind, ServiceTopics};
use crate::class::PartitionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::PRESENCE_PREFIX;
use multibeam_wire::link::NodeId;
use smol_str::SmolStr;
use std::time::Duration;

const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(64);

#[derive(Debug, Default)]
pub(in crate::broker::services) struct Cleaner {
    /// When the present or the next scan begins.
    due_at: Option<Time>,
    /// The pause after that scan.
    pause: Duration,
    /// The last value that the present scan has looked at.
    scanned_to: Option<(PartitionId, SmolStr)>,
}

impl Cleaner {
    pub(in crate::broker::services) const fn next_tick(&self) -> Option<Time> {
        self.due_at
    }

    /// The members of the cluster or the leaders of partitions may have changed.
    pub(in crate::broker::services) const fn hasten(&mut self, now: Time) {
        (self.due_at, self.pause) = (Some(now), PAUSE_MIN);
    }

    /// Looks at one value. Returns false if no scan is in progress.
    pub(in crate::broker::services) fn step(
        &mut self,
        values: &Values,
        topics: &mut ServiceTopics,
        turn: &mut Turn,
        now: Time,
    ) -> bool {
        if self.due_at.is_none_or(|at| now < at) {
            return false;
        }
        let (is_first, after) = (self.scanned_to.is_none(), self.scanned_to.take().unwrap_or_default());
        let Some((partition, value)) = values.with_prefix(PRESENCE_PREFIX, &after).next() else {
            let is_unused = is_first && turn.config.presence.is_empty();
            self.due_at = (!is_unused).then_some(now + self.pause);
            self.pause = PAUSE_MAX.min(2 * self.pause);
            return false;
        };
        turn.work += work::SUBSCRIPTION;
        let routes = turn.routes();
        if routes.leader(partition) == Some(routes.own.node)
            && is_of_former_member(&value.topic, routes)
            && !mutations::on(Mutation::GoneNodeKept)
        {
            topics.put_for(value.properties.user, &value.topic, Vec::new(), Kind::LastValue(None));
        }
        self.scanned_to = Some((partition, value.topic.clone()));
        true
    }
}

/// Routes that are older than the membership in the name can't tell whether it has ended.
fn is_of_former_member(name: &str, routes: &Routes) -> bool {
    let source = name.rsplit('.').next().unwrap_or_default();
    let mut numbers = source.split('-').map_while(|number| u64::from_str_radix(number, 16).ok());
    numbers.next().zip(numbers.next()).is_some_and(|(node, joined)| {
        routes.epoch >= joined && routes.joined.get(&NodeId(node)) != Some(&joined)
    })
}
