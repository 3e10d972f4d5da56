//! Support for tests that run one simulated node with clients of their own, without the workload of a plan.

use multibeam_client::{Client, Config};
use multibeam_node::config::NodeConfig;
use multibeam_sim::clients::workload::connector::{ConnectionFaults, MonitorConfig, SimConnector, Streams};
use multibeam_sim::monitors::client_connections::ClientMonitor;
use multibeam_sim::plan::TransportKind;
use multibeam_sim::platform::SimPlatform;
use multibeam_sim::platform::World;
use multibeam_sim::random::Random;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::Semaphore;
use turmoil::Sim;

/// Adds the host "node".
pub(crate) fn add_node(sim: &mut Sim<'_>, world: &Rc<World>, config: NodeConfig) {
    let world = Rc::clone(world);
    sim.host("node", move || {
        let (world, config) = (Rc::clone(&world), config.clone());
        async move {
            multibeam_node::run(SimPlatform::new(&world, 0), config, |_, _| {}).await?;
            Ok(())
        }
    });
}

pub(crate) fn client(world: &World, seed: u64) -> Client {
    let monitor =
        MonitorConfig { monitor: ClientMonitor::default(), name: seed.to_string(), handshake_ms: 5_000 };
    let (faults, streams) = (ConnectionFaults::default(), Streams::default());
    let (permits, random) = (Arc::new(Semaphore::new(1)), Random::new(seed, "client"));
    let connector =
        SimConnector::new(&world.plan, TransportKind::Plain, faults, streams, monitor, permits, random);
    Client::connect(Config { simulation_seed: Some(seed), ..Config::new("node") }, connector)
}
