//! Starts the processes of the nodes, each with its configuration and with the operator who works at its
//! host.

use super::operations;
use crate::clients::{operator, scenarios};
use crate::history::Period;
use crate::monitors::Monitors;
use crate::oracles::Anomaly;
use crate::plan::{CLIENT_PORT, LINK_PORT, NodeFault, OperatorTask, at_port};
use crate::platform::{SimPlatform, World};
use multibeam_model::class::ClassSet;
use multibeam_node::config::{Backend, ClusterSettings, LinkTlsFiles, LinkTlsText, NodeConfig};
use multibeam_node::control::Cluster;
use multibeam_node::restore;
use multibeam_node::run::RunError;
use multibeam_node::storage::MESSAGES_FILE;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// One certificate for the foreign node and the seven nodes that a seed can have. Its key is Ed25519, whose
/// signatures always have the same length. It expires 20 days after the start of a run, so that the nodes
/// warn of that.
const LINK_TLS: LinkTlsText = LinkTlsText {
    ca: include_str!("processes/ca.pem"),
    certificate: include_str!("processes/node.pem"),
    key: include_str!("processes/node.key"),
};
/// Interval of attempts to bootstrap the cluster.
const BOOTSTRAP_INTERVAL: Duration = Duration::from_millis(150);

/// Runs one incarnation of a node on its host.
pub(super) async fn run(world: Rc<World>, monitors: Rc<Monitors>, node: usize) -> turmoil::Result {
    let own = &world.nodes[node];
    if world.plan.rehearsal.is_some() && !own.is_up() {
        return std::future::pending().await;
    }
    if world.is_foreign_node(node) && !world.plan.routine.is_empty() {
        return run_copy(&world, node).await;
    }
    if own.incarnations.borrow().is_empty() {
        let start_ms = world.plan.cluster.start_ms.get(node).copied().unwrap_or(0);
        tokio::time::sleep(Duration::from_millis(start_ms)).await;
    }
    if world.plan.has_fault(|fault| matches!(fault, NodeFault::DiskCrowded { .. })) {
        own.limit_volume();
    }
    let platform = SimPlatform::new(&world, node);
    let incarnation = Rc::clone(platform.incarnation());
    if own.consensus_disk().is_failing() {
        incarnation.exit_expected.set(true);
    }
    if own.needs_restore_mark.get() {
        let is_marked = restore::mark_restored(&platform, &config(&world, node)).is_ok();
        // A disk that was replaced has nothing to mark. With one that fails, the node cannot start either.
        own.needs_restore_mark.set(!is_marked && own.disk(MESSAGES_FILE).is_failing());
    }
    let bootstrapped = Rc::clone(&own.bootstrapped);
    let is_first = node == world.plan.cluster.bootstrap || world.is_foreign_node(node);
    let bootstraps = world.plan.cluster.nodes > 1 && !bootstrapped.get() && is_first;
    let shared = Rc::clone(&world);
    let ready = Rc::clone(&incarnation);
    let started = move |_: &multibeam_node::Ready, cluster: &Cluster<SimPlatform>| {
        ready.serves(cluster.lease());
        shared.nodes[node].serve(cluster);
        tokio::task::spawn_local(operations::vary_retention(Rc::clone(&shared), node, cluster.clone()));
        tokio::task::spawn_local(operations::recover(Rc::clone(&shared), monitors, node, cluster.clone()));
        if bootstraps {
            let cluster = cluster.clone();
            tokio::task::spawn_local(async move {
                while cluster.operator().bootstrap().await.is_err() && cluster.own().cluster.0 == 0 {
                    tokio::time::sleep(BOOTSTRAP_INTERVAL).await;
                }
                bootstrapped.set(true);
            });
        }
    };
    let result = multibeam_node::run(platform, config(&world, node), started).await;
    *own.cluster.borrow_mut() = None;
    incarnation.ended.set(true);
    if result.is_err() || own.disk(MESSAGES_FILE).is_failing() {
        world.note_crash();
    }
    // Only a wrong clock, a disk that went back or a recovery is a reason to give up the messages in memory.
    let anomaly = Anomaly::IdentityOutdated { node, period: Period::until(world.time_us()) };
    if matches!(result, Err(RunError::Restart)) && anomaly.applies(&world.history.facts) {
        world.log(world.time_us() / 1000, &format!("{} restarts itself", own.name));
        incarnation.exit_expected.set(true);
    }
    // A standalone node does not start with other classes than those of its file, so it needs room for the
    // change.
    if world.plan.edits_classes
        && world.plan.has_fault(|fault| matches!(fault, NodeFault::DiskFull { .. }))
        && matches!(&result, Err(RunError::Cluster(why)) if why.contains("disk space"))
    {
        incarnation.exit_expected.set(true);
    }
    if !incarnation.exit_expected.get() {
        let why = result.err().map_or_else(|| "without a request".to_owned(), |error| error.to_string());
        world.fail("node", format!("{} exited: {why}", own.name));
    }
    Ok(())
}

/// Runs the duplicate of a node, if there is one now. No oracle looks at it, because only the originals have
/// to work.
async fn run_copy(world: &Rc<World>, node: usize) -> turmoil::Result {
    if world.nodes[node].copy_of.get().is_none() {
        return Ok(());
    }
    let platform = SimPlatform::new(world, node);
    let incarnation = Rc::clone(platform.incarnation());
    incarnation.exit_expected.set(true);
    let _ = multibeam_node::run(platform, config(world, node), |_, _| {}).await;
    incarnation.ended.set(true);
    Ok(())
}

fn config(world: &World, node: usize) -> NodeConfig {
    let plan = &world.plan;
    let mut config = plan.node_config();
    for (change, topic) in world.nodes[node].edits.borrow().iter() {
        let mut classes = config.shard.classes.configured().to_vec();
        change.apply(topic, &mut classes);
        config.shard.classes =
            Arc::new(ClassSet::complete(classes).expect("the edits keep the classes valid"));
    }
    if plan.has_rooms {
        scenarios::configure_rooms(&mut config);
    }
    if plan.operator.contains(&OperatorTask::Logins) {
        let cache = Duration::from_secs(2);
        config.auth.backend = Some(Backend { url: "http://backend/login".to_owned(), ca: None, cache });
        config.auth.policy.asks_backend = true;
    }
    if plan.cluster.nodes > 1 {
        set_addresses(world, node, &mut config.cluster);
        config.cluster.times.feature_level = world.feature_level(node);
    }
    if plan.cluster.has_tls {
        let unused = PathBuf::new;
        config.cluster.tls = Some(LinkTlsFiles { ca: unused(), certificate: unused(), key: unused() });
        config.cluster.tls_text = Some(LINK_TLS);
    }
    if let Some(scenario) = plan.scenario {
        scenarios::configure(scenario, &mut config);
    }
    if plan.operator.contains(&OperatorTask::Reloads) {
        operator::add_reload_source(&mut config);
    }
    config
}

/// Tells a node where it runs, and where to find the other nodes.
fn set_addresses(world: &World, node: usize, cluster: &mut ClusterSettings) {
    let plan = &world.plan.cluster;
    cluster.listen = Some(at_port(LINK_PORT));
    cluster.advertise = Some(world.link_address(node));
    cluster.advertise_clients = Some(format!("{}:{CLIENT_PORT}", world.name(node)));
    let voters = |count: usize| (0..count).map(|voter| world.link_address(voter)).collect();
    if let Some(original) = world.nodes[node].copy_of.get() {
        // A node without a name has the id that its address would give as a name.
        cluster.name = Some(world.link_address(original));
        cluster.initial_voters = voters(plan.first_voters);
    } else if world.is_foreign_node(node) {
        cluster.initial_voters = vec![world.link_address(node)];
        // Only after its own bootstrap: before, it could join this cluster legitimately.
        let bootstrapped = world.nodes[node].incarnations.borrow().len() > 1;
        cluster.join = if bootstrapped { voters(plan.first_voters) } else { Vec::new() };
    } else {
        cluster.initial_voters = voters(plan.first_voters);
        cluster.join = voters(plan.nodes);
    }
    if plan.zones > 1 {
        cluster.zone = format!("zone-{}", node % plan.zones);
    }
}
