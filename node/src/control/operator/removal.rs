//! The commands `cluster drain`, which lets a node leave, `cluster remove`, which gives up a node, and
//! `cluster abandon`, which gives up the in-sync replicas of offline partitions. All work at every node.

use super::Operator;
use crate::control::requests;
use crate::peer::hex;
use crate::platform::Platform;
use multibeam_cluster::metadata::{ClusterMetadata, Departure, MemberState, Op};
use multibeam_wire::link::NodeId;
use std::time::Duration;

/// Time for the cluster to notice that a node has died, and to end its membership.
const REMOVED_MAX: Duration = Duration::from_secs(3);

/// Pause between two checks of the metadata.
const RETRY: Duration = Duration::from_millis(100);

/// Why a node was not removed.
#[derive(Debug, thiserror::Error)]
pub enum RemoveError {
    #[error("no current or former member has the id or address {0}: see 'multibeam cluster status'")]
    Unknown(String),
    #[error("node {0} is still running: stop it first, or use 'multibeam cluster drain' if it is a member")]
    Alive(String),
    #[error(
        "the cluster did not confirm the removal: check in 'multibeam cluster status' that a majority of \
         the voters is running, and repeat the command"
    )]
    NotAgreed,
}

/// Why a node does not drain.
#[derive(Debug, thiserror::Error)]
pub enum DrainError {
    #[error(
        "no member has the id or address {0}: check 'multibeam cluster status'; a node that is down can't be \
         drained, so start it first, or give up its messages with 'multibeam cluster remove'"
    )]
    Unknown(String),
    #[error(
        "no other node can take over its partitions: start another node first, or stop this one without \
         draining"
    )]
    Last,
    #[error(
        "the cluster did not confirm the drain in time: check 'multibeam cluster status', and repeat the \
         command"
    )]
    NotAgreed,
}

/// Why partitions were not given up.
#[derive(Debug, thiserror::Error)]
pub enum AbandonError {
    #[error(
        "the cluster did not confirm in time that the partitions were abandoned: check 'multibeam cluster \
         status', and repeat the command"
    )]
    NotAgreed,
}

/// The member, or else the most recent former member, with that id of 16 digits or that address for links.
pub(super) fn find_node(metadata: &ClusterMetadata, name: &str) -> Option<NodeId> {
    let by_id = u64::from_str_radix(name, 16).ok().filter(|_| name.len() == 16).map(NodeId);
    let members = metadata.members().iter().map(|(node, member)| (*node, &member.address, u64::MAX));
    let departed = metadata.departed().iter().map(|(node, gone)| (*node, &gone.address, gone.at));
    let matching =
        members.chain(departed).filter(|(node, address, _)| Some(*node) == by_id || *address == name);
    matching.max_by_key(|(_, _, removed_at)| *removed_at).map(|(node, ..)| node)
}

impl<P: Platform> Operator<P> {
    /// Lets a member leave for good: it gives up its partitions, clients and vote, and stops. Works at each
    /// node. `name` is the member's id or link address. Returns its id as soon as the metadata records the
    /// drain, without waiting for its end.
    ///
    /// # Errors
    /// See [`DrainError`].
    pub async fn drain_member(&self, name: &str) -> Result<NodeId, DrainError> {
        let metadata = self.base.metadata();
        let found = find_node(&metadata, name);
        // The command may be repeated after the drain is complete.
        let is_drained = |node: &NodeId| {
            metadata.departed().get(node).is_some_and(|gone| gone.reason == Departure::Drained)
        };
        if let Some(node) = found.filter(is_drained) {
            return Ok(node);
        }
        let found = found.and_then(|node| metadata.members().get_key_value(&node));
        let (node, member) = found.ok_or_else(|| DrainError::Unknown(name.to_owned()))?;
        if !self.drain.has_live_successor(*node) {
            return Err(DrainError::Last);
        }
        let drain = Op::Drain { node: *node, incarnation: member.incarnation, for_good: true };
        let agreed = self.proposer.propose_until(self.base.now() + self.proposer.agreed_max(), |metadata| {
            // Nothing is left to propose once the member drains, or that process is no longer a member.
            let present = metadata.members().get(node);
            if present.is_none_or(|present| {
                present.state == MemberState::Draining || present.incarnation != member.incarnation
            }) {
                return Ok(Vec::new());
            }
            metadata.has_successor(*node).then(|| vec![drain.clone()]).ok_or(DrainError::Last)
        });
        agreed.await?.then_some(*node).ok_or(DrainError::NotAgreed)
    }

    /// Declares a node lost for good. Other members take over its vote and its replicas at once. `name` is
    /// its id or link address. The node must have stopped, and this waits briefly until the cluster has ended
    /// its membership.
    ///
    /// # Errors
    /// See [`RemoveError`]. With [`RemoveError::NotAgreed`] the removal may still follow.
    pub async fn remove(&self, name: &str) -> Result<(), RemoveError> {
        let node =
            find_node(&self.base.metadata(), name).ok_or_else(|| RemoveError::Unknown(name.to_owned()))?;
        let is_member = || self.base.metadata().members().contains_key(&node);
        let noticed_at = self.base.now() + REMOVED_MAX;
        // If the node was the controller, its membership only ends after an election.
        let agreed_at = noticed_at + self.proposer.agreed_max();
        // The command may follow the death of the node at once, before the cluster has noticed that.
        let is_awaited = || {
            let now = self.base.now();
            if self.hears(node) { now < noticed_at } else { is_member() && now < agreed_at }
        };
        while is_awaited() && node != self.base.own().node {
            self.base.platform.sleep(RETRY).await;
        }
        if self.hears(node) {
            return Err(RemoveError::Alive(hex(node.0)));
        }
        let departed = self.base.metadata().departed().get(&node).map(|gone| gone.incarnation);
        let incarnation = departed.filter(|_| !is_member()).ok_or(RemoveError::NotAgreed)?;
        let agreed = self.proposer.propose_until(self.base.now() + self.proposer.agreed_max(), |metadata| {
            match metadata.departed().get(&node).filter(|gone| gone.incarnation == incarnation) {
                Some(gone) if gone.reason == Departure::Lost => Ok(Vec::new()),
                Some(_) => Ok(vec![Op::DeclareLost { node, incarnation }]),
                // The node has joined again meanwhile.
                None => Err(RemoveError::Alive(hex(node.0))),
            }
        });
        agreed.await?.then_some(()).ok_or(RemoveError::NotAgreed)
    }

    /// Whether `node` is this node, or a peer that is alive and has not signed off.
    fn hears(&self, node: NodeId) -> bool {
        let agent = self.base.agent.borrow();
        let mut peers = agent.peers(self.base.now()).filter(|status| status.peer.node == node);
        // A node that has signed off may close its links a moment later.
        node == agent.node_identity().node || peers.any(|status| status.is_alive() && !status.peer.leaving)
    }

    /// Gives up the in-sync replicas of offline partitions, so that they begin a new generation at once.
    /// Those on disk keep the best copy that a member has (D19). Returns how many there were.
    ///
    /// # Errors
    /// See [`AbandonError`].
    pub async fn abandon_offline(&self) -> Result<usize, AbandonError> {
        let deadline = self.base.now() + self.proposer.agreed_max();
        let mut total = 0;
        while self.base.now() < deadline {
            // The request is repeated until no partition is offline. `None` means that no controller has
            // answered.
            let offline = match self.membership.abandon_as_controller() {
                None => {
                    self.base.ask_controller(requests::ABANDON, &[], |answer| requests::decode(answer)?).await
                }
                own => own,
            };
            if offline == Some(0) {
                return Ok(total);
            }
            total = total.max(offline.unwrap_or(0));
            self.base.platform.sleep(RETRY).await;
        }
        Err(AbandonError::NotAgreed)
    }
}
