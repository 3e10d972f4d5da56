//! The plan of a rehearsal: the machines, the load, and one event of a fixed catalogue.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// Time for which a machine is away if it returns by itself.
pub const REBOOT_MS: u64 = 5_000;

/// The part of a [`Plan`](super::Plan) that makes it a rehearsal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RehearsalPlan {
    pub setup: Setup,
    pub event: Event,
    /// Whether the event hits nodes that the majority depends on, if there are any, even if they lead no
    /// topic.
    pub aims_at_majority: bool,
    /// The settings whose classes the event "class-change" applies.
    #[serde(default)]
    pub new_settings: Option<super::Settings>,
}

/// The machines and the load, which a configuration file does not describe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
#[command(next_help_heading = "Machines and load")]
pub struct Setup {
    /// Number of nodes
    #[arg(
        long,
        value_name = "N",
        default_value_t = Self::DEFAULT.nodes,
        value_parser = within(1..=super::NODES_MAX as u64)
    )]
    pub nodes: usize,
    /// Number of zones, over which the nodes are spread evenly
    #[arg(
        long,
        value_name = "N",
        default_value_t = Self::DEFAULT.zones,
        value_parser = within(1..=super::NODES_MAX as u64)
    )]
    pub zones: usize,
    /// Round trip between two nodes
    #[arg(
        long,
        value_name = "MS",
        default_value_t = Self::DEFAULT.round_trip_ms,
        value_parser = clap::value_parser!(u64).range(0..=1_000)
    )]
    pub round_trip_ms: u64,
    /// Time that a disk needs to sync a write
    #[arg(
        long,
        value_name = "MS",
        default_value_t = Self::DEFAULT.sync_ms,
        value_parser = clap::value_parser!(u64).range(0..=1_000)
    )]
    pub sync_ms: u64,
    /// Messages per second that are published to each class
    #[arg(
        long,
        value_name = "N",
        default_value_t = Self::DEFAULT.rate,
        value_parser = clap::value_parser!(u64).range(20..=2_000)
    )]
    pub rate: u64,
    /// Average size of a message
    #[arg(
        long,
        value_name = "BYTES",
        default_value_t = Self::DEFAULT.message_bytes,
        value_parser = within(1..=10_000)
    )]
    pub message_bytes: usize,
    /// Messages of the event "burst", for each class
    #[arg(
        long,
        value_name = "N",
        default_value_t = Self::DEFAULT.burst,
        value_parser = clap::value_parser!(u64).range(1..=20_000)
    )]
    pub burst: u64,
    /// Time until an operator repairs a failed node, zone or disk
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = Self::DEFAULT.outage_seconds,
        value_parser = clap::value_parser!(u64).range(10..=900)
    )]
    pub outage_seconds: u64,
    /// Seed of all random timing; the same seed gives the same result
    #[arg(long, value_name = "N", default_value_t = Self::DEFAULT.seed)]
    pub seed: u64,
}

impl Setup {
    /// Three nodes in one data centre, with SSDs. The outage outlasts the 10 s in which busy clients leave a
    /// failed node.
    pub const DEFAULT: Self = Self {
        nodes: 3,
        zones: 1,
        round_trip_ms: 2,
        sync_ms: 2,
        rate: 40,
        message_bytes: 200,
        burst: 2_000,
        outage_seconds: 15,
        seed: 1,
    };
}

fn within(range: std::ops::RangeInclusive<u64>) -> clap::builder::RangedU64ValueParser<usize> {
    range.into()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Event {
    /// Nothing fails
    NoFault,
    /// The process of a node is killed
    NodeKilled,
    /// A node is suspended, and its connections stay open
    NodeFrozen,
    /// A node is cut off from the other nodes, but not from its clients
    NodeCutOff,
    /// All nodes of a zone lose power
    ZoneFails,
    /// All nodes lose power, and start again after 5 s
    PowerLoss,
    /// A machine fails, and is replaced by one with an empty disk
    DiskLost,
    /// The volume of a node has no free space
    DiskFull,
    /// Each sync of one disk takes 500 ms longer
    DiskSlow,
    /// The nodes are restarted one at a time, each when the one before is ready
    RollingRestart,
    /// A node is drained, and leaves the cluster
    Drain,
    /// Many messages are published at once to one topic of each class
    Burst,
    /// All clients lose their connections, and can connect again after 1 s
    Reconnect,
    /// The classes of --new-config are applied
    ClassChange,
}

impl Event {
    /// The name on the command line and in results.
    #[must_use]
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    pub(crate) fn description(self) -> String {
        self.to_possible_value()
            .and_then(|value| value.get_help().map(ToString::to_string))
            .unwrap_or_default()
    }

    pub(crate) const fn needs_other_nodes(self) -> bool {
        matches!(self, Self::NodeCutOff | Self::Drain)
    }

    /// Whether the fault stays until an operator repairs it.
    #[must_use]
    pub const fn needs_repair(self) -> bool {
        matches!(
            self,
            Self::NodeKilled
                | Self::NodeFrozen
                | Self::NodeCutOff
                | Self::ZoneFails
                | Self::DiskLost
                | Self::DiskFull
                | Self::DiskSlow
        )
    }

    /// The sets of nodes that the event can hit.
    pub(crate) fn targets(self, setup: &Setup) -> Vec<Vec<usize>> {
        let sets = match self {
            Self::NoFault
            | Self::PowerLoss
            | Self::RollingRestart
            | Self::Burst
            | Self::Reconnect
            | Self::ClassChange => 1,
            Self::ZoneFails => setup.zones,
            Self::NodeKilled
            | Self::NodeFrozen
            | Self::NodeCutOff
            | Self::DiskLost
            | Self::DiskFull
            | Self::DiskSlow
            | Self::Drain => setup.nodes,
        };
        (0..sets).map(|first| (first..setup.nodes).step_by(sets).collect()).collect()
    }
}
