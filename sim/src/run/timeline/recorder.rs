//! Recorder of a time-line: samples nodes and clients at each step and keeps their state changes, up to a
//! limit.
//!
//! It only reads, and draws no random numbers, so a run is the same with and without it.

use super::{
    DownReason, FAULTS_MAX, Lane, Network, NetworkFault, SPANS_MAX, Span, State, Timeline, Track, WAITS_MS,
};
use crate::clients::Shared;
use crate::clients::workload::connector::host_of;
use crate::history::Failure;
use crate::plan::{FaultEvent, NodeFault};
use crate::platform::SimPlatform;
use crate::platform::World;
use multibeam_client::Client;
use multibeam_node::control::Cluster;
use std::collections::BTreeMap;

/// Interval at which nodes are asked for their Raft role. The answer copies the whole status, which is too
/// slow for each step. Elections take some hundred milliseconds.
const ROLES_EACH_MS: u64 = 20;

pub(crate) struct Recorder {
    nodes: Vec<Recording>,
    clients: Vec<Recording>,
    faults: Vec<NetworkFault>,
    faults_left_out: bool,
    healed_ms: Option<u64>,
    roles_at_ms: u64,
}

impl Recorder {
    pub(crate) fn new(shared: &Shared) -> Self {
        let world = &shared.world;
        let recording = |node: usize| {
            let rate_ppm = Some(world.nodes[node].host.clock_rate_ppm);
            Recording::new(Track { name: world.name(node).to_owned(), rate_ppm, ..Track::default() })
        };
        Self {
            nodes: (0..world.nodes.len()).map(recording).collect(),
            clients: (0..shared.processes.clients.borrow().len())
                .map(|client| Track { name: format!("client {client}"), ..Track::default() })
                .map(Recording::new)
                .collect(),
            faults: Vec::new(),
            faults_left_out: false,
            healed_ms: None,
            roles_at_ms: 0,
        }
    }

    fn fault(&mut self, world: &World, fault: FaultEvent, hit: bool, now_ms: u64) {
        let FaultEvent::Node(fault) = fault else { return };
        if let Some((kind, description, for_ms)) = network_fault(world, fault) {
            if self.faults.len() < FAULTS_MAX {
                let until_ms = now_ms + for_ms;
                self.faults.push(NetworkFault { description, kind, hit, from_ms: now_ms, until_ms });
            } else {
                self.faults_left_out = true;
            }
        } else if hit {
            self.process_fault(world, fault, now_ms);
        }
    }

    fn process_fault(&mut self, world: &World, fault: NodeFault, now_ms: u64) {
        match fault {
            NodeFault::Kill { node, .. } => self.nodes[node].reason = Some(DownReason::Killed),
            NodeFault::PowerLoss { node, .. } => self.nodes[node].reason = Some(DownReason::PowerLost),
            NodeFault::Wipe { node, .. } => self.nodes[node].reason = Some(DownReason::Wiped),
            NodeFault::Stop { node, .. } => self.nodes[node].reason = Some(DownReason::Stopped),
            NodeFault::Pause { node, for_ms } => {
                let node = &mut self.nodes[node];
                node.paused_until_ms = node.paused_until_ms.max(now_ms + for_ms);
            }
            NodeFault::RestartAll { power, .. } => {
                let reason = if power { DownReason::PowerLost } else { DownReason::Killed };
                self.nodes.iter_mut().for_each(|node| node.reason = Some(reason));
            }
            NodeFault::Disaster(_) => {
                let is_down = |(_, node): &(_, &crate::platform::Node)| !node.is_up();
                for (recorded, _) in self.nodes.iter_mut().zip(&world.nodes).filter(is_down) {
                    recorded.reason.get_or_insert(DownReason::PowerLost);
                }
            }
            // The disk's state is sampled.
            NodeFault::DiskFails { .. }
            | NodeFault::DiskStalls { .. }
            | NodeFault::DiskFull { .. }
            | NodeFault::DiskCrowded { .. }
            | NodeFault::BitsFlip { .. }
            | NodeFault::Classes { .. }
            | NodeFault::CutOff { .. }
            | NodeFault::LinkPartition { .. }
            | NodeFault::Split { .. }
            | NodeFault::LinkOneWay { .. }
            | NodeFault::LinkHold { .. }
            | NodeFault::SlowLink { .. }
            | NodeFault::Stutter { .. }
            | NodeFault::NameLookups { .. }
            | NodeFault::StaleName { .. }
            | NodeFault::NoDescriptors { .. }
            | NodeFault::Unreachable { .. } => {}
        }
    }

    /// Samples all nodes and clients. `begun`: faults since the last call, each with whether it had an
    /// effect.
    pub(crate) fn sample(
        &mut self,
        shared: &Shared,
        begun: Vec<(FaultEvent, bool)>,
        healed_ms: Option<u64>,
        now_ms: u64,
    ) {
        let world = &shared.world;
        self.healed_ms = healed_ms;
        for (fault, hit) in begun {
            self.fault(world, fault, hit, now_ms);
        }
        let sample_roles = now_ms >= self.roles_at_ms;
        if sample_roles {
            self.roles_at_ms = now_ms + ROLES_EACH_MS;
        }
        for (client, recording) in self.clients.iter_mut().enumerate() {
            recording.sample_client(shared, client, now_ms);
        }
        for (node, recording) in self.nodes.iter_mut().enumerate() {
            let process = recording.process(world, node, now_ms);
            recording.set(Lane::Process, process, now_ms);
            let disk = world.nodes[node].consensus_disk();
            let stalled = disk.is_stalled().then_some(State::DiskStalls);
            recording.set(Lane::Disk, disk.is_failing().then_some(State::DiskFails).or(stalled), now_ms);
            match &*world.nodes[node].cluster.borrow() {
                Some(cluster) => {
                    let clock = world.nodes[node].host.clock(now_ms * 1000);
                    let leased = cluster.lease_until() > clock;
                    let isolated = cluster.is_isolated().then_some(State::Isolated);
                    recording.set(Lane::Lease, if leased { Some(State::Leased) } else { isolated }, now_ms);
                    recording.set(Lane::ClusterMetadata, metadata(cluster), now_ms);
                    if sample_roles {
                        recording.set(Lane::Consensus, role(cluster), now_ms);
                    }
                }
                None => {
                    for lane in [Lane::Lease, Lane::ClusterMetadata, Lane::Consensus] {
                        recording.set(lane, None, now_ms);
                    }
                }
            }
        }
    }

    pub(crate) fn finish(mut self, seed: u64, end_ms: u64, failures: Vec<Failure>) -> Timeline {
        let over_ms = self.healed_ms.unwrap_or(end_ms);
        for fault in &mut self.faults {
            fault.until_ms = fault.until_ms.min(over_ms);
        }
        Timeline {
            seed,
            end_ms,
            began_ms: None,
            healed_ms: self.healed_ms,
            tracks: self.nodes.into_iter().chain(self.clients).map(|node| node.finish(end_ms)).collect(),
            faults: self.faults,
            faults_left_out: self.faults_left_out,
            failures,
        }
    }
}

/// Kind, description and duration of a fault of the network; `None` for other faults.
fn network_fault(world: &World, fault: NodeFault) -> Option<(Network, String, u64)> {
    let name = |node: usize| world.name(node);
    Some(match fault {
        NodeFault::CutOff { node, for_ms } => {
            (Network::Apart, format!("{} isolated from all", name(node)), for_ms)
        }
        NodeFault::LinkPartition { a, b, for_ms } => {
            (Network::Apart, format!("{} and {} partitioned", name(a), name(b)), for_ms)
        }
        NodeFault::Split { first, for_ms } => {
            (Network::Apart, format!("split after {}", name(first - 1)), for_ms)
        }
        NodeFault::LinkOneWay { from, to, for_ms } => {
            (Network::OneWay, format!("nothing from {} to {}", name(from), name(to)), for_ms)
        }
        NodeFault::LinkHold { a, b, for_ms } => {
            (Network::Held, format!("{} and {} delayed", name(a), name(b)), for_ms)
        }
        NodeFault::SlowLink { a, b, latency_ms, for_ms } => {
            (Network::Slow, format!("{} and {}: {latency_ms} ms", name(a), name(b)), for_ms)
        }
        NodeFault::Stutter { node, pause_ms, for_ms } => {
            (Network::Slow, format!("{} pauses for {pause_ms} ms every second", name(node)), for_ms)
        }
        NodeFault::NameLookups { node, delay_ms, for_ms } => {
            let how = delay_ms.map_or("fail".to_owned(), |delay_ms| format!("take {delay_ms} ms"));
            (Network::Slow, format!("look-ups of {} {how}", name(node)), for_ms)
        }
        NodeFault::StaleName { node, of, leads_to, for_ms } => {
            (Network::OneWay, format!("{} takes {} for {}", name(node), name(leads_to), name(of)), for_ms)
        }
        NodeFault::Unreachable { node, for_ms } => {
            (Network::Apart, format!("{} and clients partitioned", name(node)), for_ms)
        }
        NodeFault::Kill { .. }
        | NodeFault::PowerLoss { .. }
        | NodeFault::Stop { .. }
        | NodeFault::Wipe { .. }
        | NodeFault::RestartAll { .. }
        | NodeFault::Pause { .. }
        | NodeFault::DiskFails { .. }
        | NodeFault::DiskStalls { .. }
        | NodeFault::DiskFull { .. }
        | NodeFault::DiskCrowded { .. }
        | NodeFault::BitsFlip { .. }
        | NodeFault::NoDescriptors { .. }
        | NodeFault::Disaster(_)
        | NodeFault::Classes { .. } => return None,
    })
}

fn metadata(cluster: &Cluster<SimPlatform>) -> Option<State> {
    let metadata = cluster.metadata();
    let own = cluster.own();
    let epoch = metadata.epoch();
    let current =
        metadata.members().get(&own.node).is_some_and(|member| member.incarnation == own.incarnation);
    (epoch > 0).then_some(if current { State::Member(epoch) } else { State::NotMember(epoch) })
}

fn role(cluster: &Cluster<SimPlatform>) -> Option<State> {
    let status = cluster.status();
    match status.role.as_str() {
        "leader" => Some(State::Leader(status.term)),
        "candidate" => Some(State::Candidate(status.term)),
        "follower" => Some(State::Follower(status.term)),
        "learner" => Some(State::Learner(status.term)),
        _ => None,
    }
}

/// Recording of one node or client.
#[derive(Default)]
struct Recording {
    track: Track,
    /// Current state of each row.
    open: BTreeMap<Lane, Span>,
    /// Reason for the next exit of the process.
    reason: Option<DownReason>,
    /// Reason for the present downtime.
    down: Option<DownReason>,
    paused_until_ms: u64,
}

impl Recording {
    fn new(track: Track) -> Self {
        Self { track, ..Self::default() }
    }

    fn sample_client(&mut self, shared: &Shared, client: usize, now_ms: u64) {
        let world = &shared.world;
        let status =
            shared.processes.clients.borrow()[client].as_ref().map(Client::status).unwrap_or_default();
        let host = host_of(status.server.as_deref().unwrap_or_default());
        let node = (0..world.nodes.len()).map(|node| world.name(node)).find(|name| *name == host);
        let session = node.and_then(|node| match status.state {
            multibeam_client::State::Connected => Some(State::Connected(node)),
            multibeam_client::State::Stale => Some(State::Stale(node)),
            multibeam_client::State::Connecting
            | multibeam_client::State::Waiting
            | multibeam_client::State::Closed => None,
        });
        self.set(Lane::Session, session, now_ms);
        let waits = shared
            .progress
            .waits_since_us(client)
            .is_some_and(|(since_us, _)| now_ms - since_us / 1000 >= WAITS_MS);
        self.set(Lane::Publish, waits.then_some(State::PublishWaits), now_ms);
    }

    fn process(&mut self, world: &World, node: usize, now_ms: u64) -> Option<State> {
        let incarnation = world.nodes[node].incarnation()?;
        if !world.nodes[node].is_up() {
            let itself = if incarnation.killed.get() { DownReason::Killed } else { DownReason::Ended };
            self.paused_until_ms = 0;
            return Some(State::Down(*self.down.get_or_insert(self.reason.unwrap_or(itself))));
        }
        if self.down.take().is_some() {
            self.reason = None;
        }
        // Before the host's first step, this is still the previous incarnation.
        if incarnation.killed.get() || incarnation.ended.get() || !incarnation.ready.get() {
            return Some(State::Starting);
        }
        Some(match self.reason {
            Some(DownReason::Stopped) => State::Stopping,
            _ if now_ms < self.paused_until_ms => State::Paused,
            _ => State::Up,
        })
    }

    /// Sets the current state of `lane`.
    fn set(&mut self, lane: Lane, state: Option<State>, now_ms: u64) {
        let known = self.open.get(&lane).map(|span| span.state);
        if known == state {
            return;
        }
        if let Some(span) = self.open.remove(&lane) {
            self.track.spans.push(Span { until_ms: now_ms, ..span });
        }
        let Some(state) = state else { return };
        assert_eq!(state.lane(), lane, "{state:?}");
        if self.track.spans.len() + self.open.len() < SPANS_MAX && self.track.full_ms.is_none() {
            self.open.insert(lane, Span { state, from_ms: now_ms, until_ms: now_ms });
        } else {
            self.track.full_ms.get_or_insert(now_ms);
        }
    }

    fn finish(mut self, end_ms: u64) -> Track {
        for span in std::mem::take(&mut self.open).into_values() {
            self.track.last.push(span.state);
            self.track.spans.push(Span { until_ms: end_ms, ..span });
        }
        assert!(self.track.spans.len() <= SPANS_MAX);
        self.track
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recording_stops_at_span_limit() {
        let mut recording = Recording::default();
        for step in 0..3 * SPANS_MAX as u64 {
            recording.set(Lane::Lease, (step % 2 == 0).then_some(State::Leased), step);
            recording.set(Lane::ClusterMetadata, Some(State::Member(step / 10)), step);
        }
        let track = recording.finish(10_000);
        assert_eq!(track.spans.len(), SPANS_MAX);
        let full_ms = track.full_ms.expect("the limit was reached");
        let last = track.spans.iter().map(|span| span.from_ms).max();
        assert!(last.is_some_and(|last| (last..last + 10).contains(&full_ms)), "{last:?} {full_ms}");
        // States that were current when the limit was reached end when they ended, not with the run.
        assert!(track.spans.iter().all(|span| span.until_ms <= full_ms + 10));
    }

    #[test]
    fn spans_of_lane_are_contiguous() {
        let mut recording = Recording::default();
        recording.set(Lane::Process, Some(State::Starting), 0);
        recording.set(Lane::Process, Some(State::Up), 5);
        recording.set(Lane::Process, Some(State::Up), 6);
        recording.set(Lane::Process, Some(State::Down(DownReason::Killed)), 9);
        let spans = recording.finish(20).spans;
        let times: Vec<_> = spans.iter().map(|span| (span.from_ms, span.until_ms)).collect();
        assert_eq!(times, [(0, 5), (5, 9), (9, 20)]);
    }
}
