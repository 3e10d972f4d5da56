//! Back-pressure works in the simulation: the bytes that a client without reads can absorb are limited by the
//! simulated buffers.

use crate::single_node::{add_node, client};
use multibeam_sim::draw::plain_plan;
use multibeam_sim::monitors::Monitors;
use multibeam_sim::plan::ClusterPlan;
use multibeam_sim::plan::Plan;
use multibeam_sim::platform::World;
use multibeam_testkit::raw_client::{RawClient, hello, subscribe};
use multibeam_wire::{Hello, Payload, Start, SystemStart};
use std::rc::Rc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use turmoil::net::TcpStream;

const TOPIC: &str = "flood";
const MESSAGES: u64 = 400;
const BODY_BYTES: usize = 900;

/// Capacity of one direction of a connection: segments on their way, and as many that have arrived and were
/// not read.
fn cap(plan: &Plan) -> u64 {
    2 * plan.network.tcp_capacity as u64 * plan.host.relay_bytes as u64
}

fn plan(tcp_capacity: usize, relay_bytes: usize) -> Plan {
    let mut plan = plain_plan(1, ClusterPlan::single_node());
    plan.kernel.clear();
    plan.network.tcp_capacity = tcp_capacity;
    plan.network.latency_ms_max = 2;
    plan.network.latency_ms_min = 0;
    plan.host.relay_bytes = relay_bytes;
    plan.host.disk_fails_percent = 0;
    (plan.host.rx_bytes, plan.host.tx_bytes) = (512, 512);
    plan.node.requests_in_flight_max = 256;
    for class in &mut plan.node.classes {
        (class.messages, class.bytes, class.age_ms) = (1024, 1 << 20, None);
    }
    plan.node.messages_bytes_max = 1 << 30;
    plan.node.ack_timeout_ms = 600_000;
    plan.node.heartbeat_ms = 600_000;
    plan
}

async fn dead_reader() -> std::io::Result<TcpStream> {
    let mut stream = TcpStream::connect(("node", 7400)).await?;
    let mut raw = RawClient::new(u16::MAX);
    let hello = Hello { window_unit_log2: 15, system: SystemStart::None, ..hello(1) };
    let bytes = [raw.encode(&Payload::Hello(hello)), raw.encode(&subscribe(1, TOPIC, Start::New))].concat();
    stream.write_all(&bytes).await?;
    Ok(stream)
}

/// Bytes that the network accepted for a client that never reads.
fn swallowed(plan: Plan) -> u64 {
    let world = World::new(plan, false, Rc::<Monitors>::default());
    let mut builder = turmoil::Builder::new();
    builder.rng_seed(1).simulation_duration(Duration::from_secs(600));
    let network = &world.plan.network;
    builder.tcp_capacity(network.tcp_capacity).max_message_latency(Duration::from_millis(2));
    let mut sim = builder.build();
    add_node(&mut sim, &world, world.plan.node_config());
    let probe = Rc::clone(&world);
    sim.client("probe", async move {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let _dead = dead_reader().await?;
        tokio::time::sleep(Duration::from_millis(100)).await;
        let client = client(&probe, 1);
        for _ in 0..MESSAGES {
            client.publish(TOPIC, vec![b'x'; BODY_BYTES]).await?;
        }
        Ok(())
    });
    sim.run().expect("every publish succeeds");
    let incarnation = world.nodes[0].incarnation().expect("the node has started");
    let sent_bytes = incarnation.sent_bytes.borrow().get(&1).copied();
    sent_bytes.expect("the first connection is that of the client without reads")
}

#[test]
fn unread_bytes_are_limited_by_buffers() {
    for (tcp_capacity, relay_bytes) in [(64, 64), (64, 256), (256, 64)] {
        let plan = plan(tcp_capacity, relay_bytes);
        let cap = cap(&plan);
        let published = MESSAGES * BODY_BYTES as u64;
        assert!(cap * 2 < published, "the test would prove nothing: {cap} of {published}");
        let bytes = swallowed(plan);
        assert!(bytes <= cap, "{bytes} bytes of {published} with {tcp_capacity} segments of {relay_bytes}");
        assert!(bytes > 0, "nothing was ever sent");
    }
}
