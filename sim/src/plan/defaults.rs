//! A plan in which nothing is tuned: healthy machines, nodes with a configuration file, and clients with the
//! defaults of the SDK.

use super::{
    ClientKnobs, ClusterPlan, HostKnobs, Interface, Network, NodeKnobs, Plan, Settings, TransportKind,
    Workload,
};
use multibeam_client::Config;

const SOCKET_BYTES: usize = 256 << 10;

impl Plan {
    /// A plan without clients and faults.
    ///
    /// # Panics
    /// If the settings are invalid.
    #[must_use]
    pub fn with_settings(seed: u64, settings: Settings, nodes: usize) -> Self {
        let config = settings.load().unwrap_or_else(|error| panic!("{error:#}"));
        Self {
            settings: Some(settings),
            ..Self::with_knobs(seed, NodeKnobs::of(&config), ClusterPlan::of(&config, nodes))
        }
    }

    /// The same with settings that a configuration file could not express.
    #[must_use]
    pub fn with_knobs(seed: u64, node: NodeKnobs, cluster: ClusterPlan) -> Self {
        Self {
            seed,
            network: Network {
                tick_ms: 1,
                latency_ms_min: 1,
                latency_ms_max: 1,
                tcp_capacity: 4_096,
                refusal_ms: 1,
            },
            node,
            settings: None,
            kernel: Vec::new(),
            host: healthy_host(),
            workload: Workload::default(),
            hostile: Vec::new(),
            faults: Vec::new(),
            heal_at_ms: 0,
            lasting: Vec::new(),
            cluster,
            scenario: None,
            has_journal: false,
            has_rooms: false,
            has_devices: false,
            has_departure: false,
            may_vary_retention: false,
            edits_classes: false,
            idle_devices: 0,
            is_aged: false,
            operator: Vec::new(),
            routine: Vec::new(),
            rehearsal: None,
        }
    }
}

impl ClientKnobs {
    /// A client of the SDK that tries this node first.
    #[must_use]
    pub fn with_defaults(node: usize) -> Self {
        let default = Config::new("");
        Self {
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
