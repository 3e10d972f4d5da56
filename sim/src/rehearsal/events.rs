//! The catalogue of events.

use super::Setup;
use crate::plan::{ClientFault, NodeFault};
use crate::run::routine::{FOR_GOOD_MS, Step};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// Time for which a machine is away if it returns by itself.
pub const REBOOT_MS: u64 = 5_000;

/// Time from the exit of a node to its next start in a rolling restart, and for which the load balancer is away.
const RESTART_MS: u64 = 1_000;

/// What a slow disk adds to each sync. A much slower disk would be dropped from the in-sync replicas, and so do less harm.
const SLOW_SYNC_MS: u64 = 500;

/// Length of the event in which nothing fails.
const CALM_MS: u64 = 5_000;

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
}

impl Event {
    /// The name on the command line and in results.
    #[must_use]
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    pub(super) fn description(self) -> String {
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
            Self::NoFault | Self::PowerLoss | Self::RollingRestart | Self::Burst | Self::Reconnect => 1,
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

    /// What happens to one of the [targets](Self::targets), up to the end of the fault.
    pub(crate) fn steps(self, setup: &Setup, nodes: &[usize]) -> Vec<Step> {
        let node = nodes[0];
        let for_ms = setup.outage_seconds * 1000;
        let outage = Step::Sleep { for_ms };
        let reboot = Step::Sleep { for_ms: REBOOT_MS };
        match self {
            Self::NoFault => vec![Step::Sleep { for_ms: CALM_MS }],
            Self::NodeKilled => vec![Step::Fault(NodeFault::Kill { node, for_ms }), outage],
            Self::NodeFrozen => vec![Step::Fault(NodeFault::Pause { node, for_ms }), outage],
            Self::NodeCutOff => vec![Step::Fault(NodeFault::CutOff { node, for_ms }), outage],
            Self::ZoneFails => {
                let faults = nodes.iter().map(|&node| Step::Fault(NodeFault::PowerLoss { node, for_ms }));
                faults.chain([outage]).collect()
            }
            Self::PowerLoss => {
                vec![Step::Fault(NodeFault::RestartAll { power: true, for_ms: REBOOT_MS }), reboot]
            }
            Self::DiskLost => {
                vec![
                    Step::Fault(NodeFault::PowerLoss { node, for_ms: FOR_GOOD_MS }),
                    outage,
                    Step::Replace(node),
                ]
            }
            Self::DiskFull => vec![Step::Fault(NodeFault::DiskFull { node, for_ms }), outage],
            Self::DiskSlow => vec![
                Step::SetSyncTime { node, ms: setup.sync_ms + SLOW_SYNC_MS },
                outage,
                Step::SetSyncTime { node, ms: setup.sync_ms },
            ],
            Self::RollingRestart => {
                let restart = |&node: &usize| {
                    let stop = NodeFault::Stop { node, for_ms: RESTART_MS };
                    [Step::Fault(stop), Step::AwaitExit(node), Step::AwaitReady(node)]
                };
                nodes.iter().flat_map(restart).collect()
            }
            Self::Drain => vec![Step::Drain(node), Step::AwaitDrained(node), Step::AwaitExit(node)],
            Self::Burst => vec![Step::Burst { messages: setup.burst }],
            Self::Reconnect => vec![
                Step::ClientFault(ClientFault::CloseAll { for_ms: RESTART_MS }),
                Step::Sleep { for_ms: RESTART_MS },
            ],
        }
    }
}
