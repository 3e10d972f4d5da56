//! Warnings about the health of the cluster: absent nodes, missing voters, and what the next failure would
//! do.

use super::Reporter;
use crate::control::base::millis;
use crate::peer::hex;
use crate::platform::Platform;
use multibeam_cluster::metadata::{
    ClusterMetadata, Departed, Departure, MemberState, PartitionRecord, PlanState,
};
use multibeam_cluster::{Agent, ClusterConfig, Health};
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::store::DiskState;
use multibeam_wire::link::{DiskId, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

/// A risk is logged if it is found twice in a row at this interval, so that a restart causes no warning.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A former member that the cluster expects back. It is listed until it returns or an operator removes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbsentStatus {
    /// Node id.
    pub node: String,
    /// Address for links.
    pub address: String,
    /// Empty if it has none.
    pub zone: String,
    /// failed, excluded or stopped.
    pub state: String,
    /// Milliseconds since this node last heard it; `None` if it never has.
    pub silence_ms: Option<u64>,
}

/// The former members that are expected back.
pub(super) fn absent(agent: &Agent, now: Time) -> Vec<AbsentStatus> {
    let silences: BTreeMap<DiskId, Duration> =
        agent.peers(now).map(|peer| (peer.disk, peer.silence)).collect();
    let expected = agent.metadata().departed().iter().filter(|(_, gone)| gone.reason.may_return());
    let status = expected.map(|(node, gone)| AbsentStatus {
        node: hex(node.0),
        address: gone.address.to_string(),
        zone: gone.zone.to_string(),
        state: gone.reason.label().to_owned(),
        silence_ms: silences.get(&gone.disk).copied().map(millis),
    });
    status.collect()
}

/// Sentences for `cluster status` and the console, the worst first.
pub(super) fn warnings(agent: &Agent, config: &ClusterConfig, now: Time) -> Vec<String> {
    let mut warnings: Vec<String> = absent(agent, now).iter().filter_map(absence).collect();
    let metadata = agent.metadata();
    warnings.extend(metadata.departed().iter().filter_map(|(node, gone)| awaited(metadata, *node, gone)));
    let report = agent.link_report();
    let unreachable =
        report.broken.iter().chain(&report.unstable).filter_map(|node| metadata.members().get(node));
    let unreachable: Vec<&str> = unreachable.map(|member| member.address.as_str()).collect();
    if !unreachable.is_empty() {
        warnings.push(format!(
            "This node cannot exchange data with {}. Check the network and the firewalls between them.",
            unreachable.join(", ")
        ));
    }
    warnings.extend(risks(agent, config, now).into_iter().map(|(_, sentence)| sentence));
    warnings
}

/// Says what a configured cluster lacks of its voters and copies, and which disks cannot take more.
pub(super) fn shortages(agent: &Agent, config: &ClusterConfig, under_replicated: usize) -> Vec<String> {
    let metadata = agent.metadata();
    let mut sentences = Vec::new();
    let voters = agent.voters().present.disks().len();
    if (1..config.voters).contains(&voters) {
        let remedy = if metadata.members().len() >= config.voters {
            "Further members get a vote as soon as they have caught up."
        } else {
            "Start more nodes with 'multibeam serve', or lower cluster.voters."
        };
        sentences.push(format!(
            "The cluster has only {voters} of its {} configured voters. {remedy}",
            config.voters
        ));
    }
    if under_replicated > 0 {
        let remedy = remedy_for_copies(metadata);
        sentences.push(format!(
            "{under_replicated} partitions have fewer copies than their classes ask for. {remedy}"
        ));
    }
    for member in metadata.members().values() {
        let consequence = match member.disk_state {
            DiskState::Usable => continue,
            DiskState::NearlyFull => {
                "so it gets no further partitions that others can take. Enlarge its volume."
            }
            DiskState::Full => "so other nodes take its partitions if they can. Enlarge its volume.",
            DiskState::Hanging => "so other nodes take its partitions if they can. Check that disk.",
        };
        sentences.push(format!(
            "The disk of node {} is {}, {consequence}",
            member.address,
            member.disk_state.label()
        ));
    }
    sentences
}

/// Says that a change of the classes is running. One that never ends would keep replicas from moving.
pub(super) fn class_change(metadata: &ClusterMetadata) -> Option<String> {
    let plan = metadata.classes()?.plan()?.id();
    let PlanState::Pending { parents, near } = metadata.plan_state(plan) else { return None };
    Some(format!(
        "A change of the topic classes is copying messages, and {near} of its {parents} partitions have \
         caught up. Rebalancing waits for it. To end it, run 'multibeam classes cancel'."
    ))
}

/// What an operator can do about partitions that have too few copies.
fn remedy_for_copies(metadata: &ClusterMetadata) -> String {
    let classes = metadata.classes().into_iter().flat_map(|classes| classes.iter());
    let replicas = classes.map(|(_, class)| class.replicas.into()).max().unwrap_or(0);
    let usable = metadata
        .members()
        .values()
        .filter(|member| member.state == MemberState::Up && member.disk_state < DiskState::Full)
        .count();
    if let Some(Departed { address, .. }) = metadata.departed().values().find(|gone| gone.reason.may_return())
    {
        format!(
            "Start node {address} again, or run 'multibeam cluster remove {address}' if it is permanently \
             gone."
        )
    } else if usable < replicas {
        format!(
            "That takes {replicas} nodes with usable disks, and the cluster has {usable}. Start more with \
             'multibeam serve', or lower the replicas with 'multibeam classes apply'."
        )
    } else {
        "The members are copying them.".to_owned()
    }
}

/// Says how many partitions accept no publishes because a node is away, and how to end the wait. Returns
/// `None` if no partition waits for it.
fn awaited(metadata: &ClusterMetadata, node: NodeId, gone: &Departed) -> Option<String> {
    let waits = |(id, record): &(&PartitionId, &PartitionRecord)| {
        // `is_current` holds if the process of a replica is a member, and `is_dead` if it can never return.
        let present = record.in_sync.iter().filter(|replica| metadata.is_current(replica)).count();
        let living = || record.in_sync.iter().filter(|replica| !metadata.is_dead(**id, replica));
        // Without any in-sync replica, the node may have the best copy (D19).
        let may_have_copy =
            living().next().is_none() && metadata.is_on_disk(**id) && gone.reason.may_return();
        (may_have_copy || living().any(|replica| replica.node == node)) && present < record.min_in_sync.into()
    };
    let count = metadata.records().iter().filter(waits).count();
    let address = &gone.address;
    (count > 0).then(|| {
        format!(
            "{count} partitions accept no publishes, and wait for their replicas on node {address}. Start \
             it again. If it is permanently gone, 'multibeam cluster remove {address}' ends the wait, and \
             gives up any messages that only this node has."
        )
    })
}

/// The warning about a node that is excluded or has failed. One that was stopped in order gets none.
fn absence(AbsentStatus { address, state, silence_ms, .. }: &AbsentStatus) -> Option<String> {
    if state == Departure::Excluded.label() {
        return Some(format!(
            "Node {address} is excluded, because it could not exchange data with all members. If \
             it is running, its own status shows which nodes it cannot reach, and it rejoins when the \
             network is repaired. Otherwise, start it again or remove it."
        ));
    }
    let ago = silence_ms.map_or_else(String::new, |ms| format!(" {} s ago", ms / 1000));
    (state == Departure::Failed.label()).then(|| {
        format!(
            "Node {address} stopped responding{ago}. Start it again, or run 'multibeam cluster \
             remove {address}' if it is permanently gone."
        )
    })
}

/// Explains why the cluster would not survive the failure of a voter.
fn no_tolerance(present: usize, voters: usize) -> String {
    if present < voters {
        format!("One more failure will stop the cluster: only {present} of {voters} voters are left.")
    } else if voters < 3 {
        format!(
            "One failure can stop the cluster, because the number of voters is {voters}. To survive a \
             failure, it needs at least three nodes and three voters."
        )
    } else {
        "One failure can stop the cluster until a change of the voters is complete. This is normal for a \
         moment after a node has joined."
            .to_owned()
    }
}

/// Describes the risks to the availability of the cluster. Each has a key that stays the same while the risk
/// lasts.
fn risks(agent: &Agent, config: &ClusterConfig, now: Time) -> Vec<((&'static str, DiskId), String)> {
    let metadata = agent.metadata();
    let voters = agent.voters().all().count();
    let own = agent.node_identity();
    let is_removed = |gone: &Departed| gone.reason == Departure::Lost && gone.incarnation == own.incarnation;
    if metadata.departed().get(&own.node).is_some_and(is_removed) {
        let sentence = "An operator has removed this node from the cluster. Stop it, or restart it to \
            rejoin without its stored messages.";
        return vec![(("removed", own.disk), sentence.to_owned())];
    }
    let is_alone = metadata.members().len() <= 1 && absent(agent, now).is_empty();
    // An excluded node misses voters that the others have.
    if is_alone || voters == 0 || metadata.is_excluded(own.node) {
        return Vec::new();
    }
    let Health {
        failures_tolerated,
        missing_voters,
        lagging_voters,
        critical_zones: zones,
        slow_links,
        slow_disks,
    } = agent.health(now);
    let name = |disk: DiskId| {
        metadata.address_of(disk).map_or_else(|| format!("with disk id {}", hex(disk.0)), str::to_owned)
    };
    let mut risks = Vec::new();
    let mut add = |kind, disk, sentence| risks.push(((kind, disk), sentence));
    let present = voters - missing_voters.len();
    let all = DiskId::default();
    match failures_tolerated {
        None => add(
            "majority",
            all,
            format!(
                "This node can reach only {present} of {voters} voters, which is not a majority. Start the \
                 others or repair the network."
            ),
        ),
        Some(0) => add("tolerance", all, no_tolerance(present, voters)),
        Some(_) if !zones.is_empty() => add(
            "zones",
            all,
            format!(
                "The loss of zone {} would stop the cluster. Run nodes in at least three zones.",
                zones.join(" or ")
            ),
        ),
        Some(_) => {}
    }
    for disk in missing_voters {
        add(
            "missing",
            disk,
            format!(
                "Voter {} is missing. Start it again, or remove it so that another node can become a voter.",
                name(disk)
            ),
        );
    }
    for (disk, lag) in lagging_voters {
        add(
            "lag",
            disk,
            format!(
                "Voter {} is {lag} Raft log entries behind. Check its disk and its connection to the \
                 controller.",
                name(disk)
            ),
        );
    }
    for (disk, time) in slow_links {
        add(
            "link",
            disk,
            format!(
                "A round trip to {} takes {} ms, but the settings allow only {} ms. Raise lease_ms on all \
                 nodes.",
                name(disk),
                millis(time),
                millis(config.round_trip_max())
            ),
        );
    }
    for (disk, time) in slow_disks {
        add(
            "disk",
            disk,
            format!(
                "A disk write on voter {} takes {} ms, but the settings allow only {} ms. Use a faster \
                 disk, or raise consensus_timeout_ms on all nodes.",
                name(disk),
                millis(time),
                millis(config.write_time_max())
            ),
        );
    }
    risks
}

impl<P: Platform> Reporter<P> {
    /// Logs each risk that lasts, once. Runs as long as the node.
    pub(crate) async fn log_risks(self: Rc<Self>) -> std::io::Result<Infallible> {
        // How many checks in a row have found each risk.
        let mut found: BTreeMap<_, u32> = BTreeMap::new();
        loop {
            self.base.platform.sleep(LOG_INTERVAL).await;
            let before = std::mem::take(&mut found);
            for (key, sentence) in
                risks(&self.base.agent.borrow(), &self.base.settings.times, self.base.now())
            {
                let times = before.get(&key).map_or(1, |times| times.saturating_add(1));
                if times == 2 {
                    tracing::warn!(node = %self.base.id(), "{sentence}");
                }
                found.insert(key, times);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lack_of_tolerance_has_the_right_reason() {
        assert!(no_tolerance(2, 3).contains("only 2 of 3 voters"));
        assert!(no_tolerance(1, 1).contains("the number of voters is 1"));
        assert!(no_tolerance(3, 3).contains("change of the voters"));
    }
}
