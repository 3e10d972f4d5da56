//! Readiness probe: checks that a message which this shard publishes comes back to it, through its own node and through others.

use super::Services;
use super::topics::{Watched, Watcher};
use crate::broker::base::work;
use crate::broker::mail::query::Probed;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::SubscriptionId;
use smol_str::format_smolstr;
use std::time::Duration;

/// Time for the message of a probe to arrive. A publish waits as long during a failover.
pub const PROBE_MAX: Duration = Duration::from_secs(2);

/// Other leaders that a probe tries. One of them is enough, so that the loss of a node does not make all others unready.
const PROBED_LEADERS: usize = 2;

/// Names that are tried in the search for topics with different leaders.
const PROBED_NAMES: u32 = 64;

#[derive(Debug)]
pub(super) struct Probe {
    /// Number of the query that gets the result.
    id: u64,
    deadline: Time,
    paths: Vec<Path>,
}

/// A topic through which a probe is sent.
#[derive(Debug)]
struct Path {
    /// This node leads its partition.
    is_local: bool,
    watch: SubscriptionId,
    /// Differs from all earlier messages of the topic. `None` once it has arrived.
    body: Option<Vec<u8>>,
}

impl Probe {
    pub(super) const fn deadline(&self) -> Time {
        self.deadline
    }

    pub(super) fn handle_watched(&mut self, watched: Watched<'_>) {
        let Watched::Message(body) = watched else { return };
        for path in &mut self.paths {
            path.body.take_if(|sent| sent == body);
        }
    }

    /// Whether it has paths of this kind, and no message has arrived on any of them.
    fn has_failed(&self, is_local: bool) -> bool {
        let mut paths = self.paths.iter().filter(|path| path.is_local == is_local).peekable();
        paths.peek().is_some() && paths.all(|path| path.body.is_some())
    }
}

impl Services<'_> {
    /// Begins a probe in place of any earlier one. Returns the result if it is known at once.
    pub(crate) fn begin_probe(&mut self, id: u64, now: Time) -> Option<Probed> {
        self.end_probe();
        self.turn.work += work::SUBSCRIPTION * u64::from(PROBED_NAMES);
        let (routes, classes) = (self.turn.routes(), &self.turn.config.classes);
        if classes.internal_class().is_none() {
            return Some(Probed::Unavailable);
        }
        let serving_leader = |partition| {
            routes.leader(partition).filter(|_| routes.partition(partition).has_enough_replicas())
        };
        let (own, mut leaders, mut paths) = (routes.own.node, Vec::new(), Vec::new());
        for number in 0..PROBED_NAMES {
            let topic = format_smolstr!("$.probe{number}.live.{:x}-{}", own.0, self.turn.setup.id.0);
            // A full or stalled disk must not make nodes unready, because they can still serve the classes in memory.
            let partition = Some(classes.partition_of(&topic)).filter(|it| !classes.is_on_disk(it.class));
            let Some(leader) = partition.and_then(serving_leader) else { continue };
            let (is_local, others) = (leader == own, leaders.iter().filter(|known| **known != own).count());
            let is_wanted =
                is_local || (others < PROBED_LEADERS && !mutations::on(Mutation::ProbeStaysLocal));
            if is_wanted && !leaders.contains(&leader) {
                leaders.push(leader);
                let body = format!("{} {id} {number}", routes.own.incarnation.0).into_bytes();
                self.state.topics.put(&topic, body.clone());
                paths.push(Path {
                    is_local,
                    watch: self.state.topics.watch(topic, Watcher::Probe),
                    body: Some(body),
                });
            }
        }
        if paths.is_empty() {
            // The internal partitions may be on disk, or the only ones that are offline, and the node has to serve the others then (P12).
            let has_leader = routes.ids().any(|partition| routes.leader(partition).is_some());
            return Some(if has_leader { Probed::Unavailable } else { Probed::NoLeader });
        }
        self.state.probe = Some(Probe { id, deadline: now + PROBE_MAX, paths });
        None
    }

    /// The number of the query and the result, once the probe is over.
    pub(crate) fn poll_probe(&mut self, now: Time) -> Option<(u64, Probed)> {
        let probe = self.state.probe.as_ref()?;
        let probed = match (probe.has_failed(true), probe.has_failed(false)) {
            (false, false) => Probed::Delivered,
            _ if now < probe.deadline => return None,
            (true, _) => Probed::NotThroughOwn,
            (false, true) => Probed::NotThroughOthers,
        };
        let id = probe.id;
        self.end_probe();
        Some((id, probed))
    }

    fn end_probe(&mut self) {
        for path in self.state.probe.take().into_iter().flat_map(|probe| probe.paths) {
            self.state.topics.unwatch(path.watch);
        }
    }
}
