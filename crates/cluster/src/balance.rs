//! Balance of clients: which node has more than its share, and where clients should go.
//!
//! ```text
//!  each member, every second ─► number of clients ─► controller ─► how many should leave now, and where to
//! ```
//!
//! Without it a node that was restarted would stay empty, since its clients have found others.
//!
//! The controller counts the clients, so that heartbeats stay unchanged and no other node needs a table of
//! all nodes.

use crate::metadata::{ClusterMetadata, MemberState};
use multibeam_model::Time;
use multibeam_wire::limits::{ADDRESS_BYTES_MAX, ADDRESSES_MAX};
use multibeam_wire::link::NodeId;
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How often members report their number of clients.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A report is used for this long.
const REPORT_AGE_MAX: Duration = Duration::from_secs(3);

/// A node with more than 6/5 of the mean gives the surplus to others.
const CLIENTS_MAX: (u64, u64) = (6, 5);

/// Smallest surplus that is moved. A single client would only move back and forth.
const SURPLUS_MIN: u64 = 2;

/// Time after which the clients that a node has asked to leave are compared with those that it has lost.
const TRIAL: Duration = Duration::from_secs(5);

/// The longest pause of a node whose clients keep returning to it.
const PAUSE_MAX: Duration = Duration::from_secs(3600);

/// Clients that a node should ask to use other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Surplus {
    pub clients: u32,
    /// Client addresses of nodes with fewer than the mean, those with the fewest first.
    pub to_nodes: Arc<[SmolStr]>,
}

/// A member's number of clients, as the controller knows it.
#[derive(Clone, Copy, Debug)]
struct Report {
    clients: u64,
    at: Time,
    /// Clients that were redirected to the member since its report.
    promised: u64,
    /// Further clients per second that the member could admit.
    capacity: u32,
}

/// Tells whether the clients of a member really move. They do not if they know no other node, or if their
/// load balancer is sticky.
#[derive(Clone, Copy, Debug, Default)]
struct Trial {
    began_at: Time,
    clients_before: u64,
    asked: u64,
    /// The last pause, which doubles with each trial that fails.
    pause: Duration,
}

impl Trial {
    /// Whether the member may ask `leaving` more of its `clients` to leave.
    ///
    /// If so, they count as asked in the present trial. After a trial in which hardly any client has left,
    /// the member has to pause.
    fn allows(&mut self, clients: u64, leaving: u64, now: Time) -> bool {
        if self.asked > 0 && now >= self.began_at + TRIAL {
            // The trial has failed if the member has lost less than a sixteenth of the clients that it asked
            // to leave.
            let has_failed = 16 * self.clients_before.saturating_sub(clients) < self.asked;
            let pause =
                if has_failed { (2 * self.pause).clamp(2 * TRIAL, PAUSE_MAX) } else { Duration::ZERO };
            *self = Self { began_at: self.began_at + TRIAL + pause, pause, ..Self::default() };
        }
        if now < self.began_at {
            return false;
        }
        if self.asked == 0 {
            self.began_at = now;
            self.clients_before = clients;
        }
        self.asked += leaving;
        true
    }
}

#[derive(Clone, Debug, Default)]
pub struct Balance {
    reports: BTreeMap<NodeId, Report>,
    trials: BTreeMap<NodeId, Trial>,
}

impl Balance {
    /// A member reports its number of clients. Returns how many of them should leave, at most `rate` for each
    /// report.
    ///
    /// None should leave unless all members that are up have reported recently, and this one has more than
    /// 6/5 of the mean in two reports in a row.
    pub fn report(
        &mut self,
        metadata: &ClusterMetadata,
        node: NodeId,
        clients: u64,
        rate: u32,
        now: Time,
    ) -> Surplus {
        let before = self.reports.insert(node, Report { clients, at: now, promised: 0, capacity: 0 });
        // The reports of the others are older than this one, and lack the clients that have arrived since.
        let settled = before.map_or(clients, |before| before.clients.min(clients));
        let members = metadata.members();
        self.reports.retain(|node, _| members.contains_key(node));
        self.trials.retain(|node, _| members.contains_key(node));
        let is_up = |node: &NodeId| members.get(node).is_some_and(|member| member.state == MemberState::Up);
        let is_recent = |report: &Report| now.since(report.at) < REPORT_AGE_MAX;
        let reports: Vec<(NodeId, Report)> =
            self.reports.iter().map(|(node, report)| (*node, *report)).collect();
        let reports: Vec<_> =
            reports.into_iter().filter(|(node, report)| is_up(node) && is_recent(report)).collect();
        // Wait until all members have reported: it is unknown whether the others have spare capacity.
        if reports.len() < members.keys().filter(|node| is_up(node)).count() || !is_up(&node) {
            return Surplus::default();
        }
        let mean = reports.iter().map(|(_, report)| report.clients).sum::<u64>() / reports.len() as u64;
        let surplus = settled.saturating_sub(mean);
        if surplus < SURPLUS_MIN || settled * CLIENTS_MAX.1 <= mean * CLIENTS_MAX.0 {
            self.trials.remove(&node);
            return Surplus::default();
        }
        let capacity = |(node, report): &(NodeId, Report)| {
            (mean.saturating_sub(report.clients + report.promised), *node)
        };
        let mut others: Vec<(u64, NodeId)> =
            reports.iter().map(capacity).filter(|(capacity, _)| *capacity > 0).collect();
        others.sort_unstable_by_key(|(capacity, node)| (std::cmp::Reverse(*capacity), *node));
        // All redirected clients try the first node of the list first.
        let Some((capacity, first)) = others.first().copied() else { return Surplus::default() };
        let leaving = surplus.min(rate.into()).min(capacity);
        if !self.trials.entry(node).or_default().allows(clients, leaving, now) {
            return Surplus::default();
        }
        // Until that node reports again, other members must not be offered the same capacity.
        if let Some(report) = self.reports.get_mut(&first) {
            report.promised += leaving;
        }
        let address = |(_, node): &(u64, NodeId)| members.get(node).map(|member| member.clients.clone());
        let to_nodes = others.iter().filter_map(address).filter(|address| !address.is_empty());
        let to_nodes = to_nodes.take(ADDRESSES_MAX).collect();
        Surplus { clients: u32::try_from(leaving).unwrap_or(u32::MAX), to_nodes }
    }

    /// Adds the spare capacity of a member to its report. Returns the addresses of other members with spare
    /// capacity, each with the clients per second that the member may send there. All members together get
    /// only half of that capacity, because they learn late that it is used up.
    pub fn report_capacity(
        &mut self,
        metadata: &ClusterMetadata,
        node: NodeId,
        capacity: u32,
        now: Time,
    ) -> Arc<[(SmolStr, u32)]> {
        if let Some(report) = self.reports.get_mut(&node) {
            report.capacity = capacity;
        }
        let senders = 2 * self.reports.len().saturating_sub(1).clamp(1, ADDRESSES_MAX) as u32;
        let with_capacity = |(other, report): (&NodeId, &Report)| {
            let member = metadata.members().get(other).filter(|member| member.state == MemberState::Up)?;
            let is_usable = now.since(report.at) < REPORT_AGE_MAX
                && (1..=ADDRESS_BYTES_MAX).contains(&member.clients.len());
            (is_usable && report.capacity >= senders)
                .then(|| (member.clients.clone(), report.capacity / senders))
        };
        // Each member starts the list with a different node.
        let others = self.reports.range(node..).skip(1).chain(self.reports.range(..node));
        others.take(ADDRESSES_MAX).filter_map(with_capacity).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::assignment::tests::join;
    use crate::metadata::{Batch, Op};
    use multibeam_wire::link::Incarnation;

    fn members(count: u64) -> ClusterMetadata {
        let mut metadata = ClusterMetadata::default();
        metadata.apply(&Batch { if_epoch: None, ops: (1..=count).map(join).collect() });
        metadata
    }

    fn surplus(balance: &mut Balance, metadata: &ClusterMetadata, clients: &[u64], now: Time) -> Vec<u32> {
        let mut report =
            |(node, clients): (u64, &u64)| balance.report(metadata, NodeId(node), *clients, 100, now).clients;
        // All reports are known only in the second round.
        let _: Vec<u32> = (1..).zip(clients).map(&mut report).collect();
        (1..).zip(clients).map(report).collect()
    }

    #[test]
    fn clients_that_return_to_their_node_are_seldom_asked_again() {
        let metadata = members(2);
        let mut balance = Balance::default();
        let is_asked =
            |second: &u64| surplus(&mut balance, &metadata, &[300, 0], Time(second * 1_000_000))[0] > 0;
        let seconds: Vec<u64> = (1..1000).filter(is_asked).collect();
        assert!(seconds.len() < 40, "{seconds:?}");
        assert!(seconds.last() > Some(&500), "{seconds:?}");
    }

    #[test]
    fn node_with_too_many_clients_gives_its_surplus_to_the_emptiest() {
        let metadata = members(4);
        let mut balance = Balance::default();
        let now = Time(1_000_000);
        assert_eq!(surplus(&mut balance, &metadata, &[300, 300, 0, 250], now), [88, 88, 0, 0]);
        let Surplus { to_nodes, .. } = balance.report(&metadata, NodeId(1), 300, 100, now);
        assert_eq!(to_nodes[..], ["n3:2"]);
        assert_eq!(surplus(&mut balance, &metadata, &[9000, 200, 100, 3000], now), [100, 0, 0, 0]);
        let Surplus { to_nodes, .. } = balance.report(&metadata, NodeId(1), 9000, 100, now);
        assert_eq!(to_nodes[..], ["n3:2", "n2:2", "n4:2"]);
        assert_eq!(surplus(&mut balance, &metadata, &[119, 100, 100, 100], now), [0; 4]);
        assert_eq!(surplus(&mut balance, &metadata, &[3, 2, 2, 2], now), [0; 4], "one is no surplus");
        assert_eq!(
            surplus(&mut balance, &metadata, &[50, 10, 10, 30], now),
            [15, 0, 0, 0],
            "no more than the spare capacity"
        );
    }

    #[test]
    fn crowd_that_arrives_evenly_between_two_reports_is_not_redirected() {
        let metadata = members(3);
        let mut balance = Balance::default();
        for (second, clients) in (1..).zip([0, 200, 200, 900, 900]) {
            let mut report =
                |node| balance.report(&metadata, NodeId(node), clients, 100, Time(second * 1_000_000));
            assert_eq!([1, 2, 3].map(|node| report(node).clients), [0; 3]);
        }
    }

    #[test]
    fn members_share_half_of_the_spare_capacity_of_another() {
        let metadata = members(3);
        let mut balance = Balance::default();
        let now = Time(1_000_000);
        surplus(&mut balance, &metadata, &[0; 3], now);
        let mut report =
            |node, capacity, now| balance.report_capacity(&metadata, NodeId(node), capacity, now).to_vec();
        assert_eq!([report(1, 400, now), report(2, 0, now)], [vec![], vec![("n1:2".into(), 100)]]);
        assert_eq!(report(3, 800, now), [("n1:2".into(), 100)]);
        assert_eq!(report(2, 0, now), [("n3:2".into(), 200), ("n1:2".into(), 100)]);
        assert_eq!(report(2, 0, now + REPORT_AGE_MAX), []);
    }

    #[test]
    fn no_client_is_redirected_while_reports_are_missing_or_old() {
        let mut metadata = members(3);
        let mut balance = Balance::default();
        let now = Time(1_000_000);
        assert_eq!(surplus(&mut balance, &metadata, &[900, 0], now), [0; 2]);
        assert_eq!(surplus(&mut balance, &metadata, &[900, 0, 0], now), [100, 0, 0]);
        let report = |balance: &mut Balance, metadata: &ClusterMetadata, now| {
            balance.report(metadata, NodeId(1), 900, 100, now)
        };
        assert_eq!(report(&mut balance, &metadata, now + REPORT_AGE_MAX), Surplus::default());
        let drain = |node| Op::Drain { node: NodeId(node), incarnation: Incarnation(1), for_good: false };
        metadata.apply(&Batch { if_epoch: None, ops: vec![drain(2)] });
        assert_eq!(report(&mut balance, &metadata, now).to_nodes[..], ["n3:2"], "the other one drains");
        metadata.apply(&Batch { if_epoch: None, ops: vec![drain(1)] });
        assert_eq!(report(&mut balance, &metadata, now), Surplus::default(), "all its clients leave");
    }
}
