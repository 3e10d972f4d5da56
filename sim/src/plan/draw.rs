//! Draws a plan from a seed. Each plan has a random subset of the possible faults, because some bugs show
//! only when little else happens.

mod delivery;
mod disasters;
mod faults;

use super::{
    ClientFault, Crowd, FLOOD_MS, FaultEvent, Flood, HostKnobs, HostileKind, HostilePlan, Network, NodeFault,
    NodeKnobs, OverflowPlan, Plan, QUIET_MS, USERS_BYTES_SCARCE,
};
use crate::cluster::plan::ClusterPlan;
use crate::random::Random;
use crate::scenarios::Scenario;
use multibeam_testkit::Fault;

impl Plan {
    #[must_use]
    pub fn of(seed: u64) -> Self {
        let cluster = if Self::is_cluster(seed) { ClusterPlan::of(seed) } else { ClusterPlan::single_node() };
        let network = network(&mut Random::new(seed, "network"), &cluster);
        let slow = network.latency_ms_max > 5;
        let workload = delivery::workload(&mut Random::new(seed, "workload"), slow);
        let clients = workload.publishers.len() + workload.subscribers.len();
        let times = Times::of(&cluster);
        let mut plan = Self {
            seed,
            kernel: kernel(&mut Random::new(seed, "kernel")),
            host: host(&mut Random::new(seed, "host"), clients, slow),
            network,
            node: node(&mut Random::new(seed, "node"), clients, slow),
            hostile: hostile(&mut Random::new(seed, "hostile"), times),
            faults: faults::faults(&mut Random::new(seed, "faults"), &workload, &cluster, times),
            workload,
            heal_at_ms: times.quiet_ms + times.faults_ms,
            lasting: Vec::new(),
            cluster,
            scenario: None,
            has_journal: false,
            has_rooms: false,
            operator: Vec::new(),
            routine: Vec::new(),
            rehearsal: None,
            has_devices: false,
            idle_devices: 0,
        };
        plan.hostile.extend(crowd(&mut Random::new(seed, "crowd"), times));
        plan.hostile.extend(flood(&mut Random::new(seed, "flood"), times));
        if plan.cluster.nodes > 1 {
            plan.adapt_to_cluster(&mut Random::new(seed, "several nodes"));
        }
        if let Some(scenario) = Scenario::of(seed) {
            scenario.adapt(&mut plan);
            return plan;
        }
        // The smaller one has room for all well-behaved clients on one shard.
        plan.node.users_bytes_max = Random::new(seed, "users").pick(&[USERS_BYTES_SCARCE, 1 << 30]);
        plan.add_bursts(&mut Random::new(seed, "bursts"));
        if Self::has_journal(seed) {
            plan.add_journal(&mut Random::new(seed, "ledger"));
        }
        plan.add_disaster(&mut Random::new(seed, "disaster"));
        if Self::has_transports(seed) {
            plan.add_transports(&mut Random::new(seed, "transports"));
        }
        if Self::has_tokens(seed) {
            plan.add_tokens(&mut Random::new(seed, "tokens"));
        }
        if Self::has_rooms(seed) {
            plan.add_rooms();
        }
        if Self::has_http(seed) {
            plan.add_http(&mut Random::new(seed, "http"));
        }
        if Self::has_mqtt(seed) {
            plan.add_mqtt(&mut Random::new(seed, "mqtt"));
        }
        if Self::has_operator(seed) {
            plan.add_operator(&mut Random::new(seed, "operator"));
        }
        plan.add_closes_of_all(&mut Random::new(seed, "close all"), times);
        if Self::has_lasting_faults(seed) {
            plan.add_lasting_faults(&mut Random::new(seed, "lasting faults"));
        }
        if Self::has_store(seed) {
            plan.add_store(&mut Random::new(seed, "store"));
            // A shard keeps one of its 256 reply slots for writes, so that a read which hangs can't hide a stalled disk.
            if plan.lasting.iter().any(|step| step.kind == super::LastingKind::StalledDisk) {
                plan.node.ring_replies = plan.node.ring_replies.max(2);
            }
        }
        if plan.cluster.slack_ms() > 0 {
            plan.adapt_to_slow_cluster();
        }
        if Self::has_large_messages(seed) {
            plan.add_large_messages(&mut Random::new(seed, "large messages"));
        }
        plan
    }

    /// Whether the seed's plan has messages that do not fit into a frame.
    ///
    /// All plans with the journal have them. Those plans have no MQTT clients, so 15 % of the plans with MQTT clients have
    /// them too.
    #[must_use]
    pub fn has_large_messages(seed: u64) -> bool {
        Self::has_journal(seed)
            || (Self::has_mqtt(seed) && Random::new(seed, "has large messages").chance(15))
    }

    /// Lets each publisher send a few large messages, and leaves out the limits of a few bytes with which they would take minutes.
    fn add_large_messages(&mut self, random: &mut Random) {
        for publisher in &mut self.workload.publishers {
            publisher.large_percent = random.pick(&[1, 2, 4]);
        }
        let host = &mut self.host;
        host.rx_bytes = random.pick(&[20_000, 70_000]);
        host.tx_bytes = random.pick(&[20_000, 70_000]);
        host.relay_bytes = 70_000;
        host.link_bytes = 70_000;
        let node = &mut self.node;
        node.read_budget = random.pick(&[20_000, 65_536]);
        node.read_chunk = node.read_chunk.max(4096);
        node.send_bytes = random.pick(&[20_000, 65_536]);
        node.stage_bytes = 1 << 20;
        node.connection_work_max = 16_384;
        node.turn_work_max = 98_304;
        node.messages_bytes_max = 1 << 30;
        node.users_bytes_max = 1 << 30;
        for class in node.classes.iter_mut().filter(|class| class.overflow == OverflowPlan::Disconnect) {
            class.bytes = 1 << 20;
        }
    }

    /// In half of the plans, some classes keep bursts. The others keep none, or no topic would overflow.
    fn add_bursts(&mut self, random: &mut Random) {
        self.node.cache_messages_max = random.pick(&[Some(1), Some(4), Some(32), None]);
        if random.chance(50) {
            return;
        }
        for class in &mut self.node.classes {
            class.burst_ms = random.pick(&[0, 300, 2_000, 300_000]);
        }
        for subscriber in &mut self.workload.subscribers {
            // A subscriber that is slower than the publishers would run late, and not get to their new messages.
            subscriber.client.window_bytes = subscriber.client.window_bytes.max(4096);
        }
    }

    /// In a third of the plans, a proxy in front of the nodes restarts once or twice.
    fn add_closes_of_all(&mut self, random: &mut Random, times: Times) {
        for _ in 0..random.pick(&[0, 0, 0, 0, 1, 2]) {
            let at_ms = times.quiet_ms + random.range(500..=times.faults_ms - 1_000);
            let for_ms = random.pick(&[0, 100, 500]);
            self.faults.push((at_ms, FaultEvent::Client(ClientFault::CloseAll { for_ms })));
        }
        self.faults.sort_by_key(|(at_ms, _)| *at_ms);
    }

    /// Gives the cluster more time to form. With a long round trip, it also leaves out limits of a few bytes or requests in
    /// flight, with which publishers would fall behind for good.
    fn adapt_to_slow_cluster(&mut self) {
        let slack_ms = self.cluster.slack_ms();
        self.faults.iter_mut().for_each(|(at_ms, _)| *at_ms += slack_ms);
        self.heal_at_ms += slack_ms;
        if self.cluster.round_trip_ms == 0 {
            return;
        }
        self.host.link_bytes = 70_000;
        self.network.tcp_capacity = 256;
        let node = &mut self.node;
        node.requests_in_flight_max = 256;
        node.ring_replies = node.ring_replies.max(64);
        // A subscriber that catches up would get one message in each round trip.
        node.scan_step = 4096;
        node.publish_window_bytes = 65_536;
        node.publish_deadline_ms = node.publish_deadline_ms.max(2_000);
        for publisher in &mut self.workload.publishers {
            publisher.client.publish_in_flight_max = 256;
            publisher.client.publish_deadline_ms =
                publisher.client.publish_deadline_ms.map(|ms| ms.max(2_000));
        }
    }

    /// Leaves out limits that single nodes test, and spreads the clients over the nodes.
    fn adapt_to_cluster(&mut self, random: &mut Random) {
        // Clusters have a fault of their own for failing disks.
        self.host.disk_fails_percent = 0;
        self.host.descriptors = self.host.descriptors.max(1024);
        // With sends of a few bytes, the clients of a cluster fall behind for good.
        self.host.tx_bytes = self.host.tx_bytes.max(16);
        let node = &mut self.node;
        node.shards = random.pick(&[1, 1, 2]);
        // Clients may hold two connections each.
        node.connections_max = node.connections_max.max(100);
        node.dedup_bytes_max = node.dedup_bytes_max.max(1 << 20);
        let keeps = random.chance(50);
        if keeps {
            node.keep_messages();
        } else {
            // A topic that moves begins anew, as if all of its messages were evicted.
            self.faults.retain(|(_, fault)| !matches!(fault, FaultEvent::Node(NodeFault::Classes { .. })));
        }
        for publisher in &mut self.workload.publishers {
            publisher.pause_ms *= 4;
            if random.chance(50) {
                publisher.client.publish_deadline_ms = None;
            }
        }
        let subscribers = self.workload.subscribers.iter_mut().map(|subscriber| &mut subscriber.client);
        let publishers = self.workload.publishers.iter_mut().map(|publisher| &mut publisher.client);
        for client in publishers.chain(subscribers) {
            client.server = random.length(0..=self.cluster.nodes - 1);
            if keeps {
                // A slow subscriber gets everything, however far it is behind.
                client.window_bytes = client.window_bytes.max(4096);
            }
        }
        if keeps && random.chance(40) {
            // A topic gets a class of its own, and comes back.
            for half in 0..2 {
                let at_ms = QUIET_MS + random.range(0..=5_000) + half * 5_500;
                let node = random.length(0..=self.cluster.nodes - 1);
                self.faults.push((at_ms, FaultEvent::Node(NodeFault::Classes { node, split: true })));
            }
            self.faults.sort_by_key(|(at_ms, _)| *at_ms);
        }
    }

    /// Whether the seed's plan has several nodes: two of three have.
    #[must_use]
    pub const fn is_cluster(seed: u64) -> bool {
        !seed.is_multiple_of(3)
    }

    /// Probability of a fault in the kernel model, in 1/65,536.
    #[must_use]
    pub fn kernel_chance(&self, fault: Fault) -> u16 {
        let name = format!("{fault:?}");
        self.kernel.iter().find(|(known, _)| *known == name).map_or(0, |(_, chance)| *chance)
    }
}

/// When faults happen.
#[derive(Clone, Copy)]
struct Times {
    /// No fault begins earlier, so that the cluster can form and the first clients can connect.
    quiet_ms: u64,
    /// Length of the phase with faults: several missed heartbeats and a restart.
    faults_ms: u64,
}

impl Times {
    const fn of(cluster: &ClusterPlan) -> Self {
        if cluster.nodes == 1 {
            Self { quiet_ms: 600, faults_ms: 6_000 }
        } else {
            Self { quiet_ms: QUIET_MS, faults_ms: 12_000 }
        }
    }
}

fn network(random: &mut Random, cluster: &ClusterPlan) -> Network {
    let tick_ms = random.pick(&[1, 1, 2, 5]);
    // The times of a cluster are made for short distances.
    let latencies: &[u64] = if cluster.nodes == 1 { &[1, 2, 5, 20, 40] } else { &[1, 2, 5, 10, 10] };
    let latency_ms_max = random.pick(latencies);
    Network {
        tick_ms,
        latency_ms_min: random.range(0..=latency_ms_max / 2),
        latency_ms_max,
        tcp_capacity: random.length(64..=256),
        refusal_ms: random.range(20..=400),
    }
}

fn node(random: &mut Random, clients: usize, slow: bool) -> NodeKnobs {
    let tiny = random.chance(30);
    let mut bytes = |choices: &[usize]| if tiny { random.pick(choices) } else { random.pick(&choices[1..]) };
    let read_budget = bytes(&[2, 16, 300, 4096, 65_536]);
    let read_chunk = bytes(&[2, 7, 64, 4096, 65_536]);
    let send_bytes = bytes(&[2, 20, 300, 4096, 65_536]);
    let stage_bytes = bytes(&[2, 40, 1000, 1 << 20]);
    let retain: &[u32] = if slow { &[1, 2, 4, 8] } else { &[1, 2, 4, 8, 32] };
    let mut knobs = NodeKnobs {
        shards: random.length(2..=3),
        ring_commands: random.pick(&[1, 1, 2, 4, 64, 1024]),
        ring_replies: random.pick(&[1, 1, 2, 4, 64, 1024]),
        heartbeat_ms: random.range(250..=900),
        hello_timeout_ms: random.range(300..=1200),
        ack_timeout_ms: random.range(1_500..=5_000),
        publish_deadline_ms: random.range(800..=4_000),
        publish_window_bytes: random.pick(&[1024, 4096, 65_536]),
        requests_in_flight_max: random.pick(&[1, 2, 4, 16, 256]),
        dedup_bytes_max: random.pick(&[3_000, 20_000, 1 << 26]),
        scan_step: random.pick(&[16, 64, 4096]),
        cache_messages_max: None,
        connection_work_max: random.pick(&[20, 100, 16_384]),
        turn_work_max: random.pick(&[50, 500, 98_304]),
        topics_max: random.pick(&[96, 1 << 20]),
        messages_bytes_max: random.pick(&[12_000, 40_000, 1 << 30]),
        users_bytes_max: 1 << 30,
        classes: delivery::classes(random, retain),
        command_batch: random.pick(&[1, 2, 16]),
        read_budget,
        read_chunk,
        accept_budget: random.pick(&[1, 2, 64]),
        send_budget: random.pick(&[1, 2, 256]),
        send_bytes,
        stage_bytes,
        command_budget: random.pick(&[1, 2, 16, 1024]),
        connections_max: random.pick(&[clients + 2, 1000, 1000]),
        refusals_max: random.pick(&[1, 4, 256]),
        linger_bytes_max: random.pick(&[16, 65_536, 65_536]),
        tls: None,
        store: None,
        tokens: None,
        small_fan_out_max: random.pick(&[0, 1, 16]),
    };
    spare_slow_clients(&mut knobs);
    knobs
}

/// Relaxes limits where a class disconnects slow subscribers; with a few messages of history every client would
/// be too slow.
fn spare_slow_clients(knobs: &mut NodeKnobs) {
    let mut disconnects = false;
    for class in knobs.classes.iter_mut().filter(|class| class.overflow == OverflowPlan::Disconnect) {
        disconnects = true;
        class.messages = class.messages.max(4);
        class.bytes = class.bytes.max(8_192);
        class.age_ms = class.age_ms.filter(|age_ms| *age_ms >= 4_000);
    }
    if disconnects {
        knobs.messages_bytes_max = 1 << 30;
    }
}

fn host(random: &mut Random, clients: usize, slow: bool) -> HostKnobs {
    let small = if slow { 64 } else { 2 };
    HostKnobs {
        rx_bytes: random.pick(&[small, 64, 512, 4096]),
        tx_bytes: random.pick(&[small, 64, 512, 4096]),
        backlog: random.pick(&[4, 128]),
        descriptors: random.pick(&[clients + 2, 1024, 1024]),
        relay_bytes: random.pick(&[if slow { 64 } else { 16 }, 64, 256, 1024]),
        nap_permille: random.pick(&[0, 0, 1, 10]),
        slow_shard: random.pick(&[None, Some(0), Some(1)]),
        slow_ms: random.pick(&[2, 10, 30]),
        disk_fails_percent: random.pick(&[0, 0, 30]),
        clock_base_us: random.pick(&[0, 1 << 44, (u64::from(u32::MAX) - 100) * 16_384]),
        clock_rate_ppm: 1_000_000,
        link_bytes: random.pick(&[40, 1_000, 70_000]),
    }
}

fn kernel(random: &mut Random) -> Vec<(String, u16)> {
    let mut chances = Vec::new();
    for &fault in Fault::ALL {
        if !random.chance(55) {
            continue;
        }
        let chance = match fault {
            Fault::ShortRead | Fault::ShortWrite => random.pick(&[2_000, 10_000, 30_000]),
            Fault::Preempted | Fault::LessCapacity | Fault::FewEdges => random.pick(&[1_000, 8_000, 25_000]),
            Fault::Interrupted | Fault::SpuriousEdge | Fault::StaleEdge => random.pick(&[500, 3_000, 8_000]),
            Fault::OutOfBuffers => random.pick(&[200, 1_000, 3_000]),
            Fault::OutOfDescriptors | Fault::Aborted | Fault::RegisterFails => {
                random.pick(&[2_000, 6_000, 13_000])
            }
        };
        chances.push((format!("{fault:?}"), chance));
    }
    chances
}

/// An attack with many connections, in some plans.
fn crowd(random: &mut Random, times: Times) -> Option<HostilePlan> {
    random.chance(40).then(|| HostilePlan {
        start_ms: random.range(times.quiet_ms..=times.faults_ms / 2 + times.quiet_ms),
        kind: HostileKind::Crowd(random.pick(Crowd::ALL)),
        seed: random.number(),
    })
}

/// A flood of the hostile user, in some plans.
fn flood(random: &mut Random, times: Times) -> Option<HostilePlan> {
    random.chance(30).then(|| HostilePlan {
        start_ms: times.quiet_ms + random.range(0..=times.faults_ms - FLOOD_MS),
        kind: HostileKind::Flood(random.pick(Flood::ALL)),
        seed: random.number(),
    })
}

fn hostile(random: &mut Random, times: Times) -> Vec<HostilePlan> {
    let mut clients: Vec<HostilePlan> = (0..random.length(4..=12))
        .map(|_| HostilePlan {
            start_ms: random.range(times.quiet_ms / 6..=times.faults_ms - 1_000),
            kind: random.pick(HostileKind::ALL),
            seed: random.number(),
        })
        .collect();
    if random.chance(30) {
        // Many clients at the same time.
        let at = random.range(times.quiet_ms..=times.faults_ms / 2);
        clients.extend((0..random.length(6..=20)).map(|_| HostilePlan {
            start_ms: at,
            kind: random.pick(HostileKind::ALL),
            seed: random.number(),
        }));
    }
    clients.sort_by_key(|client| client.start_ms);
    clients
}
