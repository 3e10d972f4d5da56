//! P11, what has ended costs nothing: finds what a shard still holds after all clients have left.
//!
//! Retained history, published last values and caches may stay. So may a session or a group that has not
//! expired, which takes longer than a run, but only if the node is going to delete it then.

use crate::plan::{Flood, HostileKind, Plan};
use multibeam_broker::stats::Stat;
use multibeam_shard::Shard;

/// The names of the groups that only shared subscriptions use begin like this. Such a group ends with its
/// last session.
const SHARED_GROUPS: [&str; 4] = ["$.group-shift-", "$.group-hostile-", "$.group-silent-", "$.group-flood-"];

/// Describes each leftover of a shard with these statistics.
pub(super) fn find(plan: &Plan, stats: &[u64], shard: &Shard) -> Vec<String> {
    // A session whose will is delayed has an owner until then, and is charged to its user.
    let has_delayed_wills =
        plan.hostile.iter().any(|client| client.kind == HostileKind::Flood(Flood::Sessions));
    let gauges = [Stat::Connections, Stat::Subscriptions, Stat::Groups].into_iter();
    let gauges = gauges.chain([Stat::Users, Stat::UsersBytes].into_iter().filter(|_| !has_delayed_wills));
    let used = gauges.filter(|stat| stats[*stat as usize] > 0);
    let mut leftovers: Vec<_> =
        used.map(|stat| format!("{} is {}", stat.metric(), stats[stat as usize])).collect();

    for (partition, _) in shard.replicas().filter(|(_, replica)| replica.leader_epoch().is_some()) {
        let holds = shard.values(partition).filter_map(|(topic, _)| topic.split_once(".hold."));
        let held: Vec<&str> = holds.map(|(group, _)| group).collect();
        for (topic, expires) in shard.values(partition).filter(|(topic, _)| topic.starts_with('$')) {
            let has_ended = SHARED_GROUPS.iter().any(|prefix| topic.starts_with(prefix))
                && !held.iter().any(|group| topic.starts_with(group));
            if has_ended || !(expires || (has_delayed_wills && topic.ends_with(".session"))) {
                leftovers.push(format!("{topic} has a value"));
            }
        }
    }
    leftovers
}
