//! Tells whether a fault would destroy the last copy of a partition. No guarantee covers that, so production
//! plans skip such a fault.

use crate::history::{Fact, Period};
use crate::plan::{Disaster, NodeFault};
use crate::platform::{Node, World};
use multibeam_cluster::metadata::ClusterMetadata;
use multibeam_model::Replica;
use multibeam_model::class::{LIVE_PATTERN, PartitionId};

/// The classes that hold only what the nodes publish about their present state. They are always in memory,
/// and begin anew with the nodes.
const TRANSIENT: [&str; 3] = [LIVE_PATTERN, "$presence.>", "$connections.>"];

pub(super) fn is_destroyed_by(world: &World, fault: NodeFault) -> bool {
    let nodes = &world.nodes[..world.plan.cluster.nodes];
    let is_staying = |node: &Node| node.incarnation().is_some_and(|process| !process.exit_expected.get());
    // Until a node that is about to exit has done so, it may still drop a disturbed node from the in-sync
    // replicas.
    let is_exit_pending = matches!(fault, NodeFault::Stop { .. } | NodeFault::DiskFails { .. })
        || nodes.iter().any(|node| node.is_up() && !is_staying(node));
    let (ends_processes, loses_disk) = match fault {
        NodeFault::Kill { .. }
        | NodeFault::PowerLoss { .. }
        | NodeFault::Stop { .. }
        | NodeFault::DiskFails { .. }
        | NodeFault::RestartAll { .. } => (true, false),
        NodeFault::Wipe { .. } | NodeFault::Disaster(Disaster::RollBack { .. }) => (true, true),
        NodeFault::BitsFlip { .. } => (false, true),
        NodeFault::Pause { .. }
        | NodeFault::Stutter { .. }
        | NodeFault::CutOff { .. }
        | NodeFault::LinkPartition { .. }
        | NodeFault::LinkOneWay { .. }
        | NodeFault::LinkHold { .. }
        | NodeFault::SlowLink { .. }
        | NodeFault::Split { .. } => (is_exit_pending, false),
        NodeFault::NoDescriptors { .. }
        | NodeFault::NameLookups { .. }
        | NodeFault::StaleName { .. }
        | NodeFault::DiskStalls { .. }
        | NodeFault::DiskFull { .. }
        | NodeFault::DiskCrowded { .. }
        | NodeFault::Unreachable { .. }
        | NodeFault::Classes { .. }
        | NodeFault::Disaster(_) => (false, false),
    };
    if !ends_processes && !loses_disk {
        return false;
    }
    let victims =
        if let NodeFault::BitsFlip { node, .. } = fault { vec![node] } else { fault.affected(nodes.len()).0 };
    let running = nodes.iter().filter_map(|node| Some(node.cluster.borrow().as_ref()?.metadata()));
    // If all nodes are down, none can tell which disks are in sync.
    let Some(metadata) = running.max_by_key(|metadata| metadata.epoch()) else { return true };
    let is_disturbed =
        |node| world.history.facts.holds(Fact::NodeDisturbed { node }, Period::at(world.time_us()));
    let others = || nodes.iter().enumerate().filter(|(index, _)| !victims.contains(index));
    let survivors: Vec<Replica> = others()
        .filter(|(index, node)| is_staying(node) && !(is_exit_pending && is_disturbed(*index)))
        .filter_map(|(_, node)| node.process())
        // A leader may already have proposed to drop a node that is no member from the in-sync replicas.
        .filter(|replica| metadata.is_current(replica))
        .collect();
    let addresses: Vec<String> = others().map(|(index, _)| world.link_address(index)).collect();
    metadata.records().iter().filter(|(id, _)| !is_transient(&metadata, **id)).any(|(id, record)| {
        if metadata.is_on_disk(*id) {
            let is_elsewhere = |replica: &Replica| {
                address_of(&metadata, *replica)
                    .is_some_and(|address| addresses.iter().any(|other| other == address))
            };
            loses_disk && !record.in_sync.iter().any(is_elsewhere)
        } else {
            ends_processes && !record.in_sync.iter().any(|replica| survivors.contains(replica))
        }
    })
}

fn is_transient(metadata: &ClusterMetadata, id: PartitionId) -> bool {
    metadata.classes().is_some_and(|classes| TRANSIENT.contains(&classes.class(id.class).pattern.as_str()))
}

fn address_of(metadata: &ClusterMetadata, replica: Replica) -> Option<&str> {
    let of_member = metadata.members().get(&replica.node).map(|member| member.address.as_str());
    of_member.or_else(|| metadata.departed().get(&replica.node).map(|gone| gone.address.as_str()))
}
