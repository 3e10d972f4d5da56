//! The plan of one event: healthy machines, and clients with the defaults of the SDK.
//!
//! Each class has publishers and subscribers of its own, so that the trouble of one class does not show in the figures of another.

use super::{Event, Rehearsal, Settings, Setup};
use crate::cluster::plan::ClusterPlan;
use crate::plan::{
    ADMIN_PORT, CLIENT_PORT, ClassPlan, ClientKnobs, HostKnobs, Interface, Network, NodeKnobs, Plan,
    PublisherPlan, StartPlan, StoreKnobs, SubscriberPlan, SubscriptionPlan, Target, TransportKind, Workload,
    at_port,
};
use multibeam_client::Config;
use multibeam_node::config::NodeConfig;
use multibeam_testkit::core::{Class, ClassSet};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Publishers of a class at each node, and as many subscribers. Clients leave a failed node after random times, so the longest
/// pause needs several samples.
const CLIENTS_PER_NODE: usize = 5;

/// Topics of a class for each node, if it has that many partitions.
const TOPICS_PER_NODE: usize = 2;

/// Names that are tried to find topics in different partitions.
const TOPIC_NAMES_MAX: usize = 200;

const SOCKET_BYTES: usize = 256 << 10;

/// The part of a [`Plan`] that makes it a rehearsal. The nodes take their settings from here; [`Plan::node`] only informs the oracles.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RehearsalPlan {
    pub settings: Settings,
    pub setup: Setup,
    pub event: Event,
    /// Whether the event hits nodes that the majority depends on, if there are any, even if they lead no topic.
    pub aims_at_majority: bool,
}

impl RehearsalPlan {
    /// The configuration of a node, without its addresses in the cluster.
    pub(crate) fn config(&self) -> NodeConfig {
        let mut config = self.settings.load().expect("the rehearsal has checked the settings");
        config.listen = at_port(CLIENT_PORT);
        config.admin = at_port(ADMIN_PORT);
        // The publishers also stand for back ends.
        let open = |class: &Class| Class {
            clients_publish: class.clients_publish || !class.pattern.as_str().starts_with('$'),
            ..class.clone()
        };
        let classes = config.shard.classes.iter().map(|(_, class)| open(class)).collect();
        config.shard.classes = Arc::new(ClassSet::complete(classes).expect("the same patterns"));
        config
    }
}

impl Rehearsal {
    /// The plan of an event with a load on these classes.
    #[must_use]
    pub fn plan(&self, event: Event, classes: &[usize]) -> Plan {
        let mut workload = Workload {
            topics: Vec::new(),
            publishers: Vec::new(),
            subscribers: Vec::new(),
            short_percent: 0,
        };
        for class in classes {
            self.add_clients(&mut workload, *class);
        }
        Plan {
            seed: self.setup.seed,
            network: Network {
                tick_ms: 1,
                latency_ms_min: 1,
                latency_ms_max: 1,
                tcp_capacity: 4_096,
                refusal_ms: 1,
            },
            node: self.node_knobs(),
            kernel: Vec::new(),
            host: healthy_host(),
            workload,
            hostile: Vec::new(),
            faults: Vec::new(),
            heal_at_ms: 0,
            lasting: Vec::new(),
            cluster: self.cluster_plan(),
            scenario: None,
            has_journal: false,
            has_rooms: false,
            has_devices: false,
            idle_devices: 0,
            operator: Vec::new(),
            routine: Vec::new(),
            rehearsal: Some(RehearsalPlan {
                settings: self.settings.clone(),
                setup: self.setup.clone(),
                event,
                aims_at_majority: true,
            }),
        }
    }

    fn node_knobs(&self) -> NodeKnobs {
        let shard = &self.config.shard;
        let classes = shard.classes.iter().map(|(_, class)| ClassPlan::of(class)).collect();
        NodeKnobs {
            messages_bytes_max: shard.messages_bytes_max,
            store: Some(StoreKnobs::with_defaults(0)),
            ..NodeKnobs::with_defaults(self.config.shards, classes)
        }
    }

    fn cluster_plan(&self) -> ClusterPlan {
        let Setup { nodes, zones, round_trip_ms, sync_ms, .. } = self.setup;
        let times = &self.config.cluster.times;
        let odd_nodes = if nodes.is_multiple_of(2) { nodes - 1 } else { nodes };
        ClusterPlan {
            nodes,
            first_voters: times.voters.min(odd_nodes),
            start_ms: vec![0; nodes],
            rates_ppm: vec![1_000_000; nodes],
            voters: times.voters,
            lease_ms: times.lease.as_millis() as u64,
            abandon_after_ms: times.abandon_after.map_or(0, |time| time.as_millis() as u64),
            round_trip_ms,
            sync_ms,
            zones,
            ..ClusterPlan::single_node()
        }
    }

    /// Topics in different partitions of a class. There are none if earlier classes take all its topics.
    pub(super) fn topics_of(&self, class: usize) -> Vec<String> {
        let mut by_partition = BTreeMap::new();
        for number in 0..TOPIC_NAMES_MAX {
            let topic = example_topic(self.class(class).pattern.as_str(), number);
            let partition = self.config.shard.classes.partition_of(&topic);
            if usize::from(partition.class.0) == class
                && by_partition.len() < TOPICS_PER_NODE * self.setup.nodes
            {
                by_partition.entry(partition).or_insert(topic);
            }
        }
        by_partition.into_values().collect()
    }

    fn add_clients(&self, workload: &mut Workload, class: usize) {
        let first = workload.topics.len();
        workload.topics.extend(self.topics_of(class));
        let topics: Vec<usize> = (first..workload.topics.len()).collect();
        let clients = CLIENTS_PER_NODE * self.setup.nodes;
        for client in 0..clients {
            let node = client % self.setup.nodes;
            workload.publishers.push(PublisherPlan {
                host: 0,
                topics: topics.clone(),
                pause_ms: (1000 * clients as u64 / self.setup.rate).max(1),
                burst: 1,
                body_bytes: 2 * self.setup.message_bytes,
                large_percent: 0,
                many_percent: 0,
                ttl_percent: 0,
                ttl_ms: 0,
                client: default_client(node),
            });
            // Neighbours share a topic, so each topic has subscribers at two nodes.
            let followed = topics.iter().cycle().skip(client).take(topics.len().min(2));
            workload.subscribers.push(subscriber(node, followed));
        }
        workload.subscribers.push(SubscriberPlan { starts_at_end: true, ..subscriber(0, topics.iter()) });
    }
}

/// A topic that matches a pattern. For higher numbers, a final `>` stands for more segments, which avoids classes such as `*`.
fn example_topic(pattern: &str, number: usize) -> String {
    let segments = pattern.split('.').map(|segment| match segment {
        ">" => format!("t{number}{}", ".x".repeat(number / 25)),
        _ if segment == "*" || segment.starts_with('{') => format!("t{number}"),
        _ => segment.to_owned(),
    });
    segments.collect::<Vec<_>>().join(".")
}

fn subscriber<'a>(node: usize, topics: impl Iterator<Item = &'a usize>) -> SubscriberPlan {
    let subscription = |topic: &usize| SubscriptionPlan {
        target: Target::Topic(*topic),
        start: StartPlan::First,
        manual_acks: false,
    };
    SubscriberPlan {
        host: 1,
        subscriptions: topics.map(subscription).collect(),
        stored: false,
        start_ms: 0,
        starts_at_end: false,
        handle_ms: 0,
        client: default_client(node),
    }
}

fn default_client(node: usize) -> ClientKnobs {
    let default = Config::new("");
    ClientKnobs {
        server: node,
        interface: Interface::Sdk,
        transport: TransportKind::Plain,
        window_bytes: default.window_bytes,
        window_unit_log2: default.window_unit.log2(),
        compact: default.compact,
        backoff_ms_min: default.backoff_min.as_millis() as u64,
        backoff_ms_max: default.backoff_max.as_millis() as u64,
        connect_timeout_ms: default.connect_timeout.as_millis() as u64,
        publish_deadline_ms: default.publish_deadline.map(|deadline| deadline.as_millis() as u64),
        publish_in_flight_max: default.publish_in_flight_max,
        publish_queue_messages_max: default.publish_queue_messages_max,
        receipts: default.receipts,
    }
}

const fn healthy_host() -> HostKnobs {
    HostKnobs {
        rx_bytes: SOCKET_BYTES,
        tx_bytes: SOCKET_BYTES,
        backlog: 4_096,
        descriptors: 65_536,
        relay_bytes: 16 << 10,
        nap_permille: 0,
        slow_shard: None,
        slow_ms: 0,
        disk_fails_percent: 0,
        clock_base_us: 1_000_000,
        clock_rate_ppm: 1_000_000,
        link_bytes: SOCKET_BYTES,
    }
}
