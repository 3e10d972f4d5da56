//! [`RouteSender`]: gives the shards what the cluster metadata says about partitions.
//!
//! Routes travel in a command that each shard answers, and not in a shared cell like the settings, because a
//! lease grant may be used only once all shards act on its epoch (R7).

mod states;

pub use states::{PartitionCounts, PartitionStatus};

use crate::control::base::Base;
use crate::platform::Platform;
use crate::storage::{JOURNAL_FILE, MESSAGES_FILE};
use multibeam_cluster::Readiness;
use multibeam_cluster::metadata::{Member, MemberState};
use multibeam_model::Replica;
use multibeam_model::class::{Class, ClassSet};
use multibeam_model::routes::Routes;
use multibeam_store::MessageStore;
use multibeam_wire::link::NodeId;
use smol_str::SmolStr;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Weak};

/// Shards are told when the agreed time has moved by more than this against the monotonic clock.
const AGREED_STEP_MS: u64 = 1000;

/// Derives the routes from the metadata, and sends them to the shards when they change.
pub(super) struct RouteSender<P: Platform> {
    base: Rc<Base<P>>,
    messages: Weak<MessageStore>,
    /// Epoch and version of the assignment from which the routes were last computed.
    routed: Cell<(u64, u64)>,
    readiness: RefCell<Readiness>,
    /// The classes in the configuration of a standalone node, until they apply for the first time.
    awaited_classes: RefCell<Option<Vec<Class>>>,
}

impl<P: Platform> RouteSender<P> {
    pub(super) fn new(
        base: &Rc<Base<P>>,
        messages: Weak<MessageStore>,
        awaited_classes: Option<Vec<Class>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            messages,
            routed: Cell::default(),
            readiness: RefCell::default(),
            awaited_classes: RefCell::new(awaited_classes),
        }
    }

    /// Gives the shards the present metadata, unless they have it. It also sends new routes when the
    /// assignment of replicas or the agreed time has changed, and updates the node's readiness. It stops the
    /// node if its stored messages belong to another cluster.
    pub(super) fn update(&self) {
        let agent = self.base.agent.borrow();
        let metadata = agent.metadata();
        let assignment = agent.assignment();
        let version = (metadata.epoch(), assignment.version());
        let now = self.base.now();
        let before = self.base.control.routes();
        // Routes of another cluster would make the store discard its messages, so the node stops instead.
        if before.origin != metadata.origin() && self.has_foreign_messages(metadata.origin()) {
            return self.base.fail(format!(
                "the files {JOURNAL_FILE} and {MESSAGES_FILE} in the data directory have messages of \
                 another cluster than the file consensus; put the matching files together, or save the \
                 messages with 'multibeam salvage --backup FILE' and move them away"
            ));
        }
        self.readiness.borrow_mut().update_vote(&agent, now);
        let own = agent.own_replica();
        // With this offset, a shard derives the voters' wall clock from its own monotonic clock.
        let agreed_offset_ms =
            self.base.agreed_ms().map(|agreed_ms| agreed_ms.cast_signed() - (now.0 / 1000).cast_signed());
        let has_time_moved = agreed_offset_ms.is_some_and(|offset_ms| {
            before.agreed_offset_ms.is_none_or(|before_ms| before_ms.abs_diff(offset_ms) > AGREED_STEP_MS)
        });
        // This runs after each input to the agent, and computing the routes visits every partition.
        if self.routed.replace(version) == version && !has_time_moved {
            return;
        }
        let partitions = metadata.partition_infos(own, |id| assignment.placed(metadata, id));
        self.readiness.borrow_mut().update_replicas(&agent, partitions.values());
        let classes = metadata.classes().cloned();
        let mut routes = Routes::new(own, metadata.epoch(), classes, partitions);
        routes.origin = metadata.origin();
        routes.awaits_classes = metadata.classes().is_some_and(|present| self.awaits_other_classes(present));
        routes.allows_patches = metadata.feature_level() >= 2;
        routes.revoked = Arc::clone(metadata.revoked());
        let replica =
            |(node, member): (&NodeId, &Member)| Replica { node: *node, incarnation: member.incarnation };
        routes.members = metadata.members().iter().map(replica).collect();
        routes.joined = metadata.members().iter().map(|(node, member)| (*node, member.joined)).collect();
        routes.agreed_offset_ms = agreed_offset_ms.or(before.agreed_offset_ms);
        routes.removed = metadata.removed().collect();
        let others =
            client_addresses(metadata.members(), own.node).filter(|_| self.base.settings.announce_nodes);
        self.base.control.set_routes(Arc::new(routes.with_others(others)));
    }

    /// Whether this is a standalone node that has not had the classes of its configuration since its start.
    fn awaits_other_classes(&self, present: &ClassSet) -> bool {
        let mut awaited = self.awaited_classes.borrow_mut();
        awaited.take_if(|awaited| present.configured() == awaited.as_slice());
        awaited.is_some()
    }

    /// Lets the shards admit clients, whatever the classes are.
    pub(super) fn end_wait_for_classes(&self) {
        if self.awaited_classes.take().is_some() {
            self.routed.take();
            self.update();
        }
    }

    /// Whether the store has messages that are not from the cluster that `origin` identifies. Using it would
    /// discard them (D13). `origin` is 0 while this node does not know it.
    fn has_foreign_messages(&self, origin: u64) -> bool {
        origin != 0
            && self.messages.upgrade().and_then(|store| store.origin()).is_some_and(|own| own != origin)
    }

    /// What this node still waits for after its start.
    pub(super) fn readiness(&self) -> Readiness {
        *self.readiness.borrow()
    }

    pub(super) fn partition_counts(&self) -> PartitionCounts {
        PartitionCounts::of(&self.base.control.routes(), !self.base.settings.is_configured())
    }

    pub(super) fn partitions(&self) -> Vec<PartitionStatus> {
        self.base.control.routes().iter().map(|(id, facts)| PartitionStatus::new(id, facts)).collect()
    }
}

/// Client addresses of the members other than `own` that do not drain. Each node starts at a different index
/// of the list, so that its clients spread over the members when they have to leave it.
fn client_addresses(members: &BTreeMap<NodeId, Member>, own: NodeId) -> impl Iterator<Item = SmolStr> {
    let before = members.range(..own);
    let after = members.range(own..).filter(move |(node, _)| **node != own);
    let others = after.chain(before).filter(|(_, member)| member.state == MemberState::Up);
    others.map(|(_, member)| member.clients.clone()).filter(|address| !address.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_cluster::metadata::MemberState;
    use multibeam_wire::link::{DiskId, Incarnation};

    #[test]
    fn clients_of_each_node_try_another_one_first() {
        let member = |node: u64| Member {
            incarnation: Incarnation(1),
            disk: DiskId(node),
            address: "".into(),
            clients: if node == 4 { "".into() } else { format!("n{node}:1").into() },
            weight: 1,
            store: Default::default(),
            zone: "".into(),
            feature_level: 1,
            state: MemberState::Up,
            disk_state: Default::default(),
            joined: 1,
            predecessor: None,
        };
        let members: BTreeMap<_, _> = (1..=5).map(|node| (NodeId(node), member(node))).collect();
        let addresses = |own| client_addresses(&members, NodeId(own)).collect::<Vec<_>>();
        assert_eq!(addresses(2), ["n3:1", "n5:1", "n1:1"]);
        assert_eq!(addresses(3), ["n5:1", "n1:1", "n2:1"]);
        assert_eq!(addresses(9).len(), 4, "a removed node");
    }
}
