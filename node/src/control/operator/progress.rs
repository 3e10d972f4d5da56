//! Queries about one node: how far its drain has got, and whether it may be stopped.

use super::Operator;
use super::removal::find_node;
use crate::peer::hex;
use crate::platform::Platform;
use multibeam_cluster::MemberLogs;
use multibeam_cluster::metadata::{Departure, MemberState};
use multibeam_model::store::DiskState;
use multibeam_wire::link::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// No current or former member has this id or address.
#[derive(Debug, thiserror::Error)]
#[error("no current or former member has the id or address {0}: see 'multibeam cluster status'")]
pub struct UnknownNode(String);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DrainState {
    /// It is a member that does not drain.
    Up,
    Draining,
    /// It has no replica and no vote, so its disk may be deleted.
    Drained,
    /// It has stopped or failed before the drain was complete.
    Interrupted,
}

/// What a node still has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainProgress {
    pub state: DrainState,
    /// Partitions that it leads.
    pub leads: usize,
    /// Partitions with an in-sync replica on it.
    pub replicas: usize,
    /// An estimate of the messages on disk that other nodes have still to copy for those partitions.
    pub bytes_left: u64,
    /// Link addresses of the nodes that have still to copy some of those partitions.
    pub copying: Vec<String>,
    /// Those of them whose disks are full or hang. No other node can take their copies, so the drain waits
    /// for an operator.
    pub blocked: Vec<String>,
    pub has_vote: bool,
    /// Link addresses of the nodes that are away. The drain may have to wait until they are back or removed.
    pub absent: Vec<String>,
}

/// Whether the cluster keeps serving without a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MayStop {
    /// Its id.
    pub node: String,
    pub may_stop: bool,
    /// Why it may not, as parts of a sentence.
    pub reasons: Vec<String>,
}

impl<P: Platform> Operator<P> {
    /// Tells how far the drain of a node has got, and what it waits for. `name` is its id or its link
    /// address. If it still has replicas, the members are asked for their logs, to estimate what is left to
    /// copy.
    ///
    /// # Errors
    /// See [`UnknownNode`].
    pub async fn drain_progress(&self, name: &str) -> Result<DrainProgress, UnknownNode> {
        let node = self.find(name)?;
        let has_replicas = self.base.metadata().records_of(node).next().is_some();
        let logs = if has_replicas { self.logs.of_members().await } else { MemberLogs::new() };
        let metadata = self.base.metadata();
        let member = metadata.members().get(&node);
        let departed = metadata.departed().get(&node);
        let disk = member.map(|member| member.disk).or(departed.map(|gone| gone.disk));
        let has_vote = disk.is_some_and(|disk| self.base.agent.borrow().voters().contains(disk));
        let state = match (member.map(|member| member.state), departed.map(|gone| gone.reason)) {
            (Some(MemberState::Up), _) => DrainState::Up,
            (Some(MemberState::Draining), _) => DrainState::Draining,
            // The node is no longer a member, but its disk is still one of the voters.
            (None, Some(Departure::Drained)) if has_vote => DrainState::Draining,
            (None, Some(Departure::Drained)) => DrainState::Drained,
            _ => DrainState::Interrupted,
        };
        let absent = metadata.departed().values().filter(|gone| gone.reason.may_return());
        let copies = self.missing_copies(node, &logs);
        let copying = copies.keys().filter_map(|node| metadata.members().get(node));
        let blocked = copying.clone().filter(|member| member.disk_state >= DiskState::Full);
        Ok(DrainProgress {
            state,
            leads: metadata.records_of(node).filter(|(_, record)| record.leader == Some(node)).count(),
            replicas: metadata.records_of(node).count(),
            bytes_left: copies.values().sum(),
            copying: copying.map(|member| member.address.to_string()).collect(),
            blocked: blocked.map(|member| member.address.to_string()).collect(),
            has_vote,
            absent: absent.map(|gone| gone.address.to_string()).collect(),
        })
    }

    /// The nodes that are not in sync yet in the partitions of a node, each with the bytes that it lacks.
    fn missing_copies(&self, node: NodeId, logs: &MemberLogs) -> BTreeMap<NodeId, u64> {
        let agent = self.base.agent.borrow();
        let metadata = agent.metadata();
        let mut left = BTreeMap::new();
        for (id, record) in metadata.records_of(node) {
            let bytes_at = |node| {
                let log = logs.get(&node).and_then(|logs| logs.get(id));
                log.filter(|log| log.generation == record.generation).map_or(0, |log| log.bytes)
            };
            let placed = agent.assignment().placed(metadata, *id);
            for replica in placed.iter().filter(|replica| !record.in_sync.contains(replica)) {
                *left.entry(replica.node).or_default() +=
                    bytes_at(node).saturating_sub(bytes_at(replica.node));
            }
        }
        left
    }

    /// Tells whether a majority of the voters, and `min_in_sync` replicas of each partition, remain without a
    /// node.
    ///
    /// # Errors
    /// See [`UnknownNode`].
    pub fn may_stop(&self, name: &str) -> Result<MayStop, UnknownNode> {
        let node = self.find(name)?;
        let now = self.base.now();
        let risks = self.base.agent.borrow().stop_risks(node, now);
        let mut reasons: Vec<String> = risks.iter().map(ToString::to_string).collect();
        if self.lease.until() <= now {
            reasons.push(
                "the node that was asked has no lease, so its view of the cluster may be out of date"
                    .to_owned(),
            );
        }
        Ok(MayStop { node: hex(node.0), may_stop: reasons.is_empty(), reasons })
    }

    fn find(&self, name: &str) -> Result<NodeId, UnknownNode> {
        find_node(&self.base.metadata(), name).ok_or_else(|| UnknownNode(name.to_owned()))
    }
}
