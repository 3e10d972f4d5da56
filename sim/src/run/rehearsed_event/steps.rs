//! The steps of which each event of a rehearsal consists.

use crate::plan::{ClientFault, Event, NodeFault, REBOOT_MS, Setup};
use crate::run::routine::{FOR_GOOD_MS, Step};

/// Time from the exit of a node to its next start in a rolling restart, and for which the load balancer is
/// away.
const RESTART_MS: u64 = 1_000;
/// What a slow disk adds to each sync. A much slower disk would be dropped from the in-sync replicas, and so
/// do less harm.
const SLOW_SYNC_MS: u64 = 500;
/// Length of the event in which nothing fails.
const CALM_MS: u64 = 5_000;

/// What happens to one of the [targets](Event::targets), up to the end of the fault.
pub(super) fn steps_of(event: Event, setup: &Setup, nodes: &[usize]) -> Vec<Step> {
    let node = nodes[0];
    let for_ms = setup.outage_seconds * 1000;
    let outage = Step::Sleep { for_ms };
    let reboot = Step::Sleep { for_ms: REBOOT_MS };
    match event {
        Event::NoFault => vec![Step::Sleep { for_ms: CALM_MS }],
        Event::NodeKilled => vec![Step::Fault(NodeFault::Kill { node, for_ms }), outage],
        Event::NodeFrozen => vec![Step::Fault(NodeFault::Pause { node, for_ms }), outage],
        Event::NodeCutOff => vec![Step::Fault(NodeFault::CutOff { node, for_ms }), outage],
        Event::ZoneFails => {
            let faults = nodes.iter().map(|&node| Step::Fault(NodeFault::PowerLoss { node, for_ms }));
            faults.chain([outage]).collect()
        }
        Event::PowerLoss => {
            vec![Step::Fault(NodeFault::RestartAll { power: true, for_ms: REBOOT_MS }), reboot]
        }
        Event::DiskLost => {
            vec![Step::Fault(NodeFault::PowerLoss { node, for_ms: FOR_GOOD_MS }), outage, Step::Replace(node)]
        }
        Event::DiskFull => vec![Step::Fault(NodeFault::DiskFull { node, for_ms }), outage],
        Event::DiskSlow => vec![
            Step::SetSyncTime { node, ms: setup.sync_ms + SLOW_SYNC_MS },
            outage,
            Step::SetSyncTime { node, ms: setup.sync_ms },
        ],
        Event::RollingRestart => {
            let restart = |&node: &usize| {
                let stop = NodeFault::Stop { node, for_ms: RESTART_MS };
                [Step::Fault(stop), Step::AwaitExit(node), Step::AwaitReady(node)]
            };
            nodes.iter().flat_map(restart).collect()
        }
        Event::Drain => vec![Step::Drain(node), Step::AwaitDrained(node), Step::AwaitExit(node)],
        Event::ClassChange => vec![Step::ApplyNewClasses(node), Step::AwaitReport],
        Event::Burst => vec![Step::Burst { messages: setup.burst }],
        Event::Reconnect => vec![
            Step::ClientFault(ClientFault::CloseAll { for_ms: RESTART_MS }),
            Step::Sleep { for_ms: RESTART_MS },
        ],
    }
}
