//! Readiness probe: checks that a message which this shard publishes comes back to it, through its own node
//! and through others.

use crate::commands::query::Probed;
use crate::services::Services;
use crate::services::topics::{Event, Kind, ServiceTopics, WatchStart, Watched};
use crate::turn::work;
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::identity::UserId;
use multibeam_model::routes::Routes;
use multibeam_wire::SubscriptionId;
use multibeam_wire::link::NodeId;
use smol_str::{SmolStr, format_smolstr};
use std::time::Duration;
use tracing::debug;

/// Time for the message of a probe to arrive. This covers an ordinary failover.
pub const PROBE_MAX: Duration = Duration::from_secs(2);

/// Other leaders that a probe tries. One of them is enough, so that the loss of a node does not make all
/// others unready.
const PROBED_LEADERS: usize = 2;

/// Names that are tried in the search for topics with different leaders.
const PROBED_NAMES: u32 = 64;

#[derive(Debug)]
pub(crate) struct Probe {
    /// Number of the query that gets the result.
    id: u64,
    deadline: Time,
    paths: Vec<Path>,
}

/// Which node leads the partition of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Through {
    OwnNode,
    OtherNode,
}

/// A topic through which a probe is sent.
#[derive(Debug)]
struct Path {
    through: Through,
    partition: PartitionId,
    topic: SmolStr,
    watch: SubscriptionId,
    /// The watch has begun, and the message was published then. An earlier one could be evicted without a gap
    /// for the watch.
    is_published: bool,
    /// The watch has reported a gap since, which may stand for the message.
    has_gap: bool,
    /// Differs from all earlier messages of the topic. `None` once it has arrived.
    body: Option<Vec<u8>>,
}

impl Path {
    /// Under memory pressure, a message may be evicted as soon as it is stored. The gap then shows that the
    /// path works.
    fn works(&self, topics: &ServiceTopics) -> bool {
        self.body.is_none() || (self.has_gap && topics.is_stored(&self.topic))
    }
}

impl Probe {
    pub(crate) const fn deadline(&self) -> Time {
        self.deadline
    }

    /// Publishes the message of a path once its watch is current, and notes when that message or a gap
    /// arrives.
    fn handle_watched(&mut self, watch: SubscriptionId, watched: &Watched, topics: &mut ServiceTopics) {
        let Some(path) = self.paths.iter_mut().find(|path| path.watch == watch) else { return };
        // The message of this path has arrived already.
        let Some(sent) = &path.body else { return };
        match watched {
            Watched::Current => {
                topics.put(UserId::default(), &path.topic, sent.clone(), Kind::Probe);
                path.is_published = true;
            }
            Watched::Message(body) if body == sent => path.body = None,
            Watched::Skipped | Watched::Lost => path.has_gap |= path.is_published,
            Watched::Message(_) | Watched::Interrupted => {}
        }
    }

    /// Whether it has paths of this kind, and none of them has worked so far.
    fn has_failed(&self, through: Through, topics: &ServiceTopics) -> bool {
        let mut paths = self.paths.iter().filter(|path| path.through == through).peekable();
        paths.peek().is_some() && !paths.any(|path| path.works(topics))
    }
}

impl Services<'_> {
    /// Begins a probe in place of any earlier one. Returns the result if it is known at once.
    ///
    /// `id` is the number of the query. Otherwise [`Services::poll_probe`] has the result within
    /// [`PROBE_MAX`]. The probe watches one topic that this node leads and up to [`PROBED_LEADERS`] that
    /// others lead, and then publishes to each.
    pub(crate) fn begin_probe(&mut self, id: u64, now: Time) -> Option<Probed> {
        self.end_probe();
        self.turn.work += work::SUBSCRIPTION * u64::from(PROBED_NAMES);
        let routes = self.turn.routes();
        let classes = &self.turn.config.classes;
        if classes.internal_class().is_none() {
            return Some(Probed::Unavailable);
        }
        let own = routes.own.node;
        let mut leaders = Vec::new();
        let mut paths = Vec::new();
        // The names hash to different partitions. The probe takes the first one for each leader that it
        // wants.
        for number in 0..PROBED_NAMES {
            let topic = format_smolstr!("$.probe{number}.live.{:x}-{}", own.0, self.turn.setup.id.0);
            let partition = classes.partition_of(&topic);
            // A full or stalled disk must not make nodes unready, because they can still serve the classes in
            // memory.
            if classes.is_on_disk(partition.class) {
                continue;
            }
            let Some(leader) = serving_leader(routes, partition) else { continue };
            let is_local = leader == own;
            let others = leaders.iter().filter(|probed| **probed != own).count();
            let is_wanted = is_local || others < PROBED_LEADERS;
            if is_wanted && !leaders.contains(&leader) {
                leaders.push(leader);
                let body = format!("{} {id} {number}", routes.own.incarnation.0).into_bytes();
                paths.push(Path {
                    through: if is_local { Through::OwnNode } else { Through::OtherNode },
                    partition,
                    watch: self.state.topics.watch(
                        self.state.probe_mailbox,
                        topic.clone(),
                        WatchStart::Oldest,
                    ),
                    topic,
                    is_published: false,
                    has_gap: false,
                    body: Some(body),
                });
            }
        }
        if paths.is_empty() {
            return Some(result_without_paths(routes));
        }
        self.state.probe = Some(Probe { id, deadline: now + PROBE_MAX, paths });
        None
    }

    /// Handles what the watches of the probe have received.
    pub(crate) fn advance_probe(&mut self) {
        let topics = &mut self.state.topics;
        while let Some(event) = topics.poll(self.state.probe_mailbox) {
            let Event::Watched { watch, watched } = event else { unreachable!("a probe sends nothing") };
            let probe = self.state.probe.as_mut().expect("the watches end with their probe");
            probe.handle_watched(watch, &watched, topics);
        }
    }

    /// The number of the query and the result, once the probe is over.
    ///
    /// It succeeds as soon as one path of each kind that it has tried works, and fails at its deadline
    /// otherwise. `None` while it is running, or if there is no probe.
    pub(crate) fn poll_probe(&mut self, now: Time) -> Option<(u64, Probed)> {
        let probe = self.state.probe.as_mut()?;
        // A partition that has gone offline since the probe began says nothing about this node (P12).
        let is_offline = |path: &mut Path| {
            path.body.is_some() && serving_leader(self.turn.routes(), path.partition).is_none()
        };
        for path in probe.paths.extract_if(.., is_offline) {
            debug!(partition = %path.partition, "probe gives up a partition that has gone offline");
            self.state.topics.unwatch(path.watch);
        }
        let has_own_failed = probe.has_failed(Through::OwnNode, &self.state.topics);
        let have_others_failed = probe.has_failed(Through::OtherNode, &self.state.topics);
        let probed = if probe.paths.is_empty() {
            result_without_paths(self.turn.routes())
        } else if !has_own_failed && !have_others_failed {
            Probed::Delivered
        } else if now < probe.deadline {
            return None;
        } else {
            debug!(has_own_failed, have_others_failed, "readiness probe has failed");
            if has_own_failed { Probed::NotThroughOwn } else { Probed::NotThroughOthers }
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

/// The result of a probe that can use no partition. The internal partitions may be on disk, or the only ones
/// that are offline, and the node has to serve the others then (P12).
fn result_without_paths(routes: &Routes) -> Probed {
    let has_leader = routes.ids().any(|partition| routes.leader(partition).is_some());
    if has_leader { Probed::Unavailable } else { Probed::NoLeader }
}

/// The leader of a partition, if it has enough in-sync replicas to acknowledge publishes.
fn serving_leader(routes: &Routes, partition: PartitionId) -> Option<NodeId> {
    routes.leader(partition).filter(|_| routes.partition(partition).has_enough_replicas())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::topics::Priority;

    #[test]
    fn gap_counts_for_the_message_once_that_is_stored() {
        let topic = SmolStr::new("$.probe0.live.a");
        let watch = SubscriptionId(1);
        let mut topics = ServiceTopics::default();
        let path = Path {
            through: Through::OwnNode,
            partition: PartitionId::default(),
            topic: topic.clone(),
            watch,
            is_published: false,
            has_gap: false,
            body: Some(vec![1]),
        };
        let mut probe = Probe { id: 1, deadline: Time(0), paths: vec![path] };
        probe.handle_watched(watch, &Watched::Skipped, &mut topics);
        assert!(
            probe.has_failed(Through::OwnNode, &topics),
            "a gap before the publish stands for an earlier message"
        );
        assert!(topics.is_idle(), "nothing is published before the watch has begun");
        probe.handle_watched(watch, &Watched::Current, &mut topics);
        probe.handle_watched(watch, &Watched::Skipped, &mut topics);
        assert!(probe.has_failed(Through::OwnNode, &topics));
        topics.begin_task(Priority::Probes);
        topics.handle_stored(topic);
        assert!(!probe.has_failed(Through::OwnNode, &topics));
    }
}
