//! [`Cleaner`]: deletes the presence values of nodes that have left the cluster, in the partitions that this shard leads.
//!
//! It scans the values after each change of the members or the leaders. A publish of such a node may still be on its way, so the scan is
//! repeated after growing pauses. The values of a node stay for [`LEAVE_DELAY`], so that users who move to another node do not leave.

use super::LEAVE_DELAY;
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
    /// Nodes that have left a moment ago, each with the time until which its values stay, oldest first.
    spared: Vec<(NodeId, Time)>,
}

impl Cleaner {
    pub(in crate::broker::services) const fn next_tick(&self) -> Option<Time> {
        self.due_at
    }

    /// The routes are about to change from `before` to `after`, and with them perhaps the members or the leaders of partitions.
    pub(in crate::broker::services) fn handle_routes(&mut self, before: &Routes, after: &Routes, now: Time) {
        if before.joined == after.joined && after.iter().all(|(id, _)| before.leader(id) == after.leader(id))
        {
            return;
        }
        let left = before.joined.iter().filter(|(node, joined)| after.joined.get(node) != Some(joined));
        self.spared.extend(left.map(|(node, _)| (*node, now + LEAVE_DELAY)));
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
        if is_first {
            self.spared.retain(|(_, until)| now < *until);
        }
        let Some((partition, value)) = values.with_prefix(PRESENCE_PREFIX, &after).next() else {
            let is_unused = is_first && turn.config.presence.is_empty();
            let spared_until = self.spared.first().map(|(_, until)| *until);
            self.due_at = Time::earliest(Some(now + self.pause), spared_until).filter(|_| !is_unused);
            self.pause = PAUSE_MAX.min(2 * self.pause);
            return false;
        };
        turn.work += work::SUBSCRIPTION;
        let routes = turn.routes();
        if routes.leader(partition) == Some(routes.own.node)
            && former_member(&value.topic, routes)
                .is_some_and(|node| self.spared.iter().all(|it| it.0 != node))
            && !mutations::on(Mutation::GoneNodeKept)
        {
            topics.put_for(value.properties.user, &value.topic, Vec::new(), Kind::LastValue(None));
        }
        self.scanned_to = Some((partition, value.topic.clone()));
        true
    }
}

/// The node in the name of a value, if its membership has ended. Routes that are older than the membership in the name can't tell whether it has ended.
fn former_member(name: &str, routes: &Routes) -> Option<NodeId> {
    let source = name.rsplit('.').next().unwrap_or_default();
    let mut numbers = source.split('-').map_while(|number| u64::from_str_radix(number, 16).ok());
    let (node, joined) = (NodeId(numbers.next()?), numbers.next()?);
    (routes.epoch >= joined && routes.joined.get(&node) != Some(&joined)).then_some(node)
}
