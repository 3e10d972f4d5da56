//! Commands that an operator runs at a node during the faults: changes of the classes, and the recovery from
//! a lost quorum.

use crate::history::{Fact, Period};
use crate::monitors::Monitors;
use crate::plan::ClassChange;
use crate::platform::{Phase, SimPlatform, World};
use multibeam_cluster::NotRecoverable;
use multibeam_model::class::{Class, Overflow, Storage};
use multibeam_node::control::{Cluster, RecoverError, RecoverOptions};
use std::rc::Rc;
use std::time::Duration;

/// Interval of the operator's attempts.
const RETRY: Duration = Duration::from_millis(200);

/// The time between two changes of the retention at one node.
const RETENTION_PAUSE: Duration = Duration::from_secs(2);

/// The raised limits are this many times those of the plan.
const RETENTION_FACTOR: u32 = 3;

/// The topics of the scenarios, whose classes change like those of the workload.
const SCENARIO_TOPICS: [&str; 3] = ["ledger.1", "plant.d1.data", "room.1"];

/// Lets a node change the class of a topic. `topic` is an index that wraps around.
pub(super) fn change_classes(world: &Rc<World>, node: usize, topic: usize, change: ClassChange) {
    let plan = &world.plan;
    // Without classes on disk, a cluster does not notice a restore from snapshots, and uses the ids of the
    // lost children again. Their generations differ, but the oracles could not tell them apart.
    let has_disk = plan.node.store.is_some() && plan.node.classes.iter().any(|class| class.is_on_disk);
    let has_happened = |fact| world.history.facts.holds(fact, Period::since(0));
    if !has_disk && has_happened(Fact::DisksRestored) && has_happened(Fact::ClassesWentBack) {
        return;
    }
    // The topics that every session receives have to stay in their class.
    let movable = plan.workload.topics.iter().enumerate().filter(|(topic, _)| !plan.class(*topic).on_connect);
    let names: Vec<&str> = movable.map(|(_, name)| name.as_str()).chain(SCENARIO_TOPICS).collect();
    let topic = names[topic % names.len()].to_owned();
    if plan.edits_classes {
        world.history.note(Fact::ClassChangeRequested);
        return world.nodes[node].edits.borrow_mut().push((change, topic));
    }
    let shared = Rc::clone(world);
    world.nodes[node].command(async move |cluster| {
        // A node runs one command at a time, and this one may wait for long.
        tokio::task::spawn_local(request_change(shared, cluster, topic, change));
    });
}

async fn request_change(world: Rc<World>, cluster: Cluster<SimPlatform>, topic: String, change: ClassChange) {
    let Some(present) = cluster.metadata().classes().cloned() else { return };
    let mut classes = present.configured().to_vec();
    let discard = change.apply(&topic, &mut classes);
    world.history.note(Fact::ClassChangeRequested);
    if !discard.is_empty() {
        world.history.note(Fact::DiscardAllowed);
    }
    // It may fail because of other faults, or because an earlier change is still pending.
    let result = if change == ClassChange::Cancel {
        cluster.operator().cancel_class_change().await.map(drop)
    } else {
        cluster.operator().apply_classes(classes, &discard).await.map(drop)
    };
    world.log(world.time_us() / 1000, &format!("operator: {change:?} for {topic}: {result:?}"));
}

/// Raises and lowers the limits of the classes on disk in turn, whenever another node is down and this is the
/// first that is up.
///
/// They never go below those of the plan, so the oracles for gaps need not know of the changes.
pub(super) async fn vary_retention(world: Rc<World>, node: usize, cluster: Cluster<SimPlatform>) {
    while world.plan.varies_retention() && world.phase.get() < Phase::Healing {
        tokio::time::sleep(RETRY).await;
        let is_up = |other: &usize| world.nodes[*other].is_up() && !world.is_foreign_node(*other);
        let up: Vec<usize> = (0..world.plan.cluster.nodes).filter(is_up).collect();
        let is_due = up.first() == Some(&node) && up.len() < world.plan.cluster.nodes;
        let Some(classes) = cluster.metadata().classes().cloned().filter(|_| is_due) else { continue };
        let planned = world.plan.node.class_set();
        let vary = |class: &Class| {
            // A class that was added during the run has the retention of the one whose topics it has taken.
            let is_origin = |origin: &&Class| origin.pattern.scope().covers(class.pattern.scope());
            let origin = planned.configured().iter().find(is_origin);
            let mut retain = origin.map_or(class.retain, |origin| origin.retain);
            if class.retain == retain
                && class.storage == Storage::Disk
                && class.overflow != Overflow::Conflate
                && class.messages_max().is_some()
            {
                retain.messages *= RETENTION_FACTOR;
                retain.bytes *= RETENTION_FACTOR;
            }
            Class { retain, ..class.clone() }
        };
        // It may fail because of other faults.
        if cluster.operator().apply_classes(classes.intended().iter().map(vary).collect(), &[]).await.is_ok()
        {
            world.log(world.time_us() / 1000, "the retention on disk has changed");
        }
        tokio::time::sleep(RETENTION_PAUSE).await;
    }
}

/// Waits until the node is asked to recover the cluster, and does what the command says.
pub(super) async fn recover(
    world: Rc<World>,
    monitors: Rc<Monitors>,
    node: usize,
    cluster: Cluster<SimPlatform>,
) {
    world.nodes[node].recovery.notified().await;
    world.history.facts.record(Fact::RecoveryRequested, Period::since(world.time_us()));
    let before = loop {
        let before = cluster.metadata();
        match cluster.operator().recover(RecoverOptions::default()).await {
            Ok(_) => break before,
            Err(RecoverError::NotRecoverable(NotRecoverable::QuorumReachable)) => {
                tokio::time::sleep(RETRY).await
            }
            Err(RecoverError::NotRecoverable(NotRecoverable::BetterSurvivor(address))) => {
                let better = (0..world.nodes.len()).find(|other| world.link_address(*other) == address);
                if let Some(other) = better {
                    world.nodes[other].recovery.notify_one();
                }
                return;
            }
            Err(error) => return world.fail_command("recovery", error.to_string()),
        }
    };
    world.history.facts.end(Fact::RecoveryRequested, world.time_us());
    world.log(world.time_us() / 1000, &format!("{} has recovered the cluster", world.name(node)));
    while cluster.metadata().records().values().any(|record| record.leader.is_none()) {
        tokio::time::sleep(RETRY).await;
    }
    let Some(own) = world.nodes[node].process() else { return };
    let after = cluster.metadata();
    for (id, record) in before.records().iter().filter(|(_, record)| record.in_sync.contains(&own)) {
        let Some(now) = after.records().get(id) else { continue };
        if now.generation == record.generation {
            world.fail("recovery", format!("{id:?} may use offsets of the lost nodes again"));
        }
        // An empty log on disk is not kept as a copy.
        let must_be_kept = !after.is_on_disk(*id) || monitors.has_messages(*id, record.generation);
        if must_be_kept && now.first_generation != record.first_generation {
            world.fail(
                "recovery",
                format!("{} had the messages of {id:?}, and they are lost", world.name(node)),
            );
        }
    }
}
