//! Metrics of the cluster for `/metrics`, and the lease status for `/readyz`.

use super::Reporter;
use super::status::role;
use crate::control::certificates::Certificates;
use crate::control::routes::PartitionCounts;
use crate::monitoring::{Gauges, TroubledClasses};
use crate::peer::hex;
use crate::peer::link_thread::LinkTraffic;
use crate::peer::links::DialCounters;
use crate::platform::Platform;
use multibeam_broker::stats::StatKind;
use multibeam_cluster::metadata::Departure;
use multibeam_cluster::{Contact, Health, Isolation, LeaseRequests};
use multibeam_consensus::Role;
use multibeam_model::store::Space;
use multibeam_wire::link::LinkPurpose;
use std::time::Duration;

/// Whether this node has a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseStatus {
    pub in_cluster: bool,
    /// Time until the lease ends; zero without one.
    pub remaining: Duration,
    /// Time since the last lease ended; zero with one.
    pub missing_for: Duration,
    /// The node has been without a lease for `ClusterConfig::isolated_after`.
    pub isolated: bool,
    /// The node could not exchange data with some members, and was excluded for that (R12).
    pub excluded: bool,
    /// Number of partitions whose messages the node still copies after its start.
    pub catching_up: usize,
    /// Its disk is almost full or stalled, so it cannot finish copying.
    pub cannot_write: bool,
    /// The node has started, and is still due a vote.
    pub awaits_vote: bool,
    /// A standalone node has started with other classes, and is still copying topics to them.
    pub awaits_classes: bool,
    /// The node gives its partitions and clients to others, and stops.
    pub draining: bool,
    /// The node has left the cluster for good.
    pub drained: bool,
}

impl LeaseStatus {
    /// Why the node is not ready for clients; `None` if it is.
    #[must_use]
    pub fn not_ready_reason(&self) -> Option<String> {
        let obstacle =
            if self.cannot_write { ", which waits because the disk is almost full or stalled" } else { "" };
        let copies = || format!("copying the messages of {} partitions{obstacle}", self.catching_up);
        let drains = || if self.drained { "drained" } else { "draining" }.to_owned();
        let reason = self.draining.then(drains).or_else(|| self.no_lease_reason());
        let reason = reason.or_else(|| (self.catching_up > 0).then(copies));
        let reason =
            reason.or_else(|| self.awaits_classes.then(|| "copying topics to their new classes".to_owned()));
        reason.or_else(|| self.awaits_vote.then(|| "waiting to become a voter".to_owned()))
    }

    /// Why the node acknowledges nothing; `None` if it does.
    #[must_use]
    pub fn no_lease_reason(&self) -> Option<String> {
        if !self.in_cluster {
            return Some(
                "not in a cluster yet; run `multibeam cluster bootstrap` for a new cluster, or see the log \
                 for why this node cannot join one"
                    .to_owned(),
            );
        }
        if self.excluded {
            return Some(
                "excluded: this node can't reach all members; see `multibeam cluster status`".to_owned(),
            );
        }
        if self.isolated {
            return Some(format!("isolated: no lease for {} ms", self.missing_for.as_millis()));
        }
        self.remaining.is_zero().then(|| "no lease".to_owned())
    }
}

/// A peer that is linked or a member.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PeerMetrics {
    node: String,
    contact: Contact,
    round_trip: Option<Duration>,
}

/// Values of all cluster metrics at one moment.
#[derive(Clone, Debug)]
pub struct ClusterMetrics {
    pub(crate) certificates: Option<Certificates>,
    pub(crate) has_reload_error: bool,
    pub(crate) is_controller: bool,
    epoch: u64,
    members: usize,
    voters: usize,
    health: Health,
    /// In the order of [`ABSENCES`].
    absent: [usize; 3],
    lease_status: LeaseStatus,
    requests: LeaseRequests,
    fences: usize,
    leases_lost: u64,
    times_isolated: u64,
    peers: Vec<PeerMetrics>,
    /// By purpose and direction.
    links: [(&'static str, u64); 4],
    traffic: LinkTraffic,
    dials: DialCounters,
    proposals: u64,
    partitions: PartitionCounts,
    slow_replicas: usize,
    slow_replicas_found: u64,
    role: Role,
    write_us: u64,
    term: u64,
    lag: u64,
    clock_error_ms: u64,
    classes: TroubledClasses,
}

impl ClusterMetrics {
    /// The gauges that concern the cluster and the certificates. The others are left at zero.
    pub(super) fn gauges(&self) -> Gauges {
        let health = &self.health;
        let [failed_nodes, excluded_nodes, _] = self.absent;
        let certificates = || self.certificates.iter();
        Gauges {
            members: self.members,
            failed_nodes,
            excluded_nodes,
            failures_tolerated: health.failures_tolerated.unwrap_or(0),
            voters_behind: health.missing_voters.len() + health.lagging_voters.len(),
            critical_zones: health.critical_zones.len(),
            too_slow: health.slow_links.len() + health.slow_disks.len(),
            slow_replicas: self.slow_replicas,
            partitions_offline: self.partitions.offline,
            partitions_below_min_in_sync: self.partitions.below_min_in_sync,
            partitions_under_replicated: self.partitions.under_replicated,
            clock_error: Duration::from_millis(self.clock_error_ms),
            is_isolated: self.lease_status.isolated,
            has_reload_error: self.has_reload_error,
            has_certificate_error: certificates()
                .flat_map(Certificates::errors)
                .any(|(_, error)| error.is_some()),
            has_expiring_certificate: certificates()
                .flat_map(Certificates::expiries)
                .any(|expiry| expiry.left_seconds < expiry.warning_seconds),
            ..Gauges::default()
        }
    }
}

/// Label (if the metric has one) and value; microseconds for a metric in seconds.
type Series = (Option<(&'static str, String)>, u64);

/// A metric of `/metrics`, and its row in the documents.
#[derive(Clone, Copy, Debug)]
pub struct ClusterMetric {
    /// Name without the prefix `multibeam_cluster_` and the suffix `_total`.
    pub metric: &'static str,
    pub kind: StatKind,
    pub help: &'static str,
    read: fn(&ClusterMetrics) -> Vec<Series>,
}

const fn gauge(
    metric: &'static str,
    help: &'static str,
    read: fn(&ClusterMetrics) -> Vec<Series>,
) -> ClusterMetric {
    ClusterMetric { metric, kind: StatKind::Gauge, help, read }
}

const fn counter(
    metric: &'static str,
    help: &'static str,
    read: fn(&ClusterMetrics) -> Vec<Series>,
) -> ClusterMetric {
    ClusterMetric { metric, kind: StatKind::Count, help, read }
}

fn one(value: u64) -> Vec<Series> {
    vec![(None, value)]
}

fn directions(sent: u64, received: u64) -> Vec<Series> {
    vec![
        (Some(("direction", "sent".to_owned())), sent),
        (Some(("direction", "received".to_owned())), received),
    ]
}

/// One series for each value of a label.
fn labelled<const N: usize>(label: &'static str, counts: [(&str, usize); N]) -> Vec<Series> {
    counts.map(|(value, count)| (Some((label, value.to_owned())), count as u64)).to_vec()
}

const ABSENCES: [Departure; 3] = [Departure::Failed, Departure::Excluded, Departure::Stopped];

const CONTACTS: [Contact; 3] = [Contact::Alive, Contact::Degraded, Contact::Silent];

const ROLES: [Role; 5] = [Role::Leader, Role::Follower, Role::Candidate, Role::Learner, Role::Stopped];

impl ClusterMetric {
    /// In the order of the documents.
    pub const ALL: &[Self] = &[
        gauge(
            "epoch",
            "Version (epoch) of the cluster metadata on this node. It grows with each change to the cluster.",
            |now| one(now.epoch),
        ),
        gauge("members", "Nodes that are currently members of the cluster.", |now| one(now.members as u64)),
        gauge(
            "voters",
            "Nodes that vote on changes to the cluster, including those that are being removed.",
            |now| one(now.voters as u64),
        ),
        gauge(
            "absent_nodes",
            "Former members that are expected back, by state: failed, excluded or stopped.",
            |now| labelled("state", [0, 1, 2].map(|at| (ABSENCES[at].label(), now.absent[at]))),
        ),
        gauge(
            "failures_tolerated",
            "Number of further voters that can fail without stopping the cluster. It is also 0 if the \
             cluster has no majority.",
            |now| one(now.health.failures_tolerated.unwrap_or(0) as u64),
        ),
        gauge(
            "voters_behind",
            "Voters that are unreachable or far behind in the Raft log, by state: missing or lagging.",
            |now| {
                labelled(
                    "state",
                    [
                        ("missing", now.health.missing_voters.len()),
                        ("lagging", now.health.lagging_voters.len()),
                    ],
                )
            },
        ),
        gauge("critical_zones", "Zones whose loss would stop the cluster.", |now| {
            one(now.health.critical_zones.len() as u64)
        }),
        gauge(
            "too_slow",
            "Peers whose round trip, and voters whose disk write, takes longer than the cluster settings \
             allow, by kind: round_trip or disk.",
            |now| {
                labelled(
                    "kind",
                    [("round_trip", now.health.slow_links.len()), ("disk", now.health.slow_disks.len())],
                )
            },
        ),
        gauge(
            "lease_seconds",
            "Seconds until this node's lease expires, or 0 if it has none. A node needs a lease to lead \
             partitions.",
            |now| one(now.lease_status.remaining.as_micros() as u64),
        ),
        counter("leases_lost", "Times that this node lost its lease.", |now| one(now.leases_lost)),
        counter(
            "lease_requests",
            "Lease requests that this voter received from other nodes, by result: granted or refused.",
            |now| {
                vec![
                    (Some(("result", "granted".to_owned())), now.requests.granted),
                    (Some(("result", "refused".to_owned())), now.requests.refused),
                ]
            },
        ),
        gauge(
            "fences",
            "Nodes to which this voter no longer grants leases, and whose removal from the cluster is not \
             yet decided.",
            |now| one(now.fences as u64),
        ),
        gauge("isolated", "1 while this node is cut off from its cluster (isolated), otherwise 0.", |now| {
            one(now.lease_status.isolated.into())
        }),
        counter("times_isolated", "Times that this node became isolated.", |now| one(now.times_isolated)),
        gauge(
            "peers",
            "Other nodes that are members or are connected to this node, by how recently they responded: \
             alive, degraded or silent.",
            |now| {
                let count = |contact| now.peers.iter().filter(|peer| peer.contact == contact).count() as u64;
                CONTACTS
                    .map(|contact| (Some(("contact", contact.label().to_owned())), count(contact)))
                    .to_vec()
            },
        ),
        gauge("round_trip_seconds", "Round-trip time of the latest heartbeat in seconds, by peer.", |now| {
            let trip = |peer: &PeerMetrics| {
                let micros = u64::try_from(peer.round_trip?.as_micros()).unwrap_or(u64::MAX);
                Some((Some(("peer", peer.node.clone())), micros))
            };
            now.peers.iter().filter_map(trip).collect()
        }),
        gauge("links", "Established connections to other nodes, by purpose and direction.", |now| {
            now.links.map(|(kind, count)| (Some(("link", kind.to_owned())), count)).to_vec()
        }),
        counter(
            "messages",
            "Internal messages that this node exchanged with other nodes for publishing, replication and \
             delivery, by direction.",
            |now| directions(now.traffic.messages_sent, now.traffic.messages_received),
        ),
        counter(
            "message_bytes",
            "Bytes of the internal messages that this node exchanged with other nodes, by direction.",
            |now| directions(now.traffic.bytes_sent, now.traffic.bytes_received),
        ),
        counter("dials", "Attempts to connect to other nodes.", |now| one(now.dials.dials)),
        counter("dials_failed", "Failed attempts to connect to other nodes.", |now| {
            one(now.dials.dials_failed)
        }),
        counter(
            "tls_handshakes",
            "TLS handshakes on incoming and outgoing connections between nodes, by kind: full or resumed.",
            |now| {
                vec![
                    (Some(("kind", "full".to_owned())), now.dials.tls_full),
                    (Some(("kind", "resumed".to_owned())), now.dials.tls_resumed),
                ]
            },
        ),
        counter(
            "peers_rejected",
            "Connections from or to other nodes that this node rejected during the handshake.",
            |now| one(now.dials.peers_rejected),
        ),
        counter(
            "proposals",
            "Batches of changes to the cluster that this node proposed while it was the controller.",
            |now| one(now.proposals),
        ),
        gauge("partitions", "Partitions that exist in the cluster.", |now| one(now.partitions.total as u64)),
        gauge("partitions_with_leader", "Partitions with a leader.", |now| {
            one(now.partitions.with_leader as u64)
        }),
        gauge(
            "partitions_offline",
            "Partitions that are offline, because they have no leader and no in-sync replica is running.",
            |now| one(now.partitions.offline as u64),
        ),
        gauge(
            "partitions_below_min_in_sync",
            "Partitions that accept no publishes, because fewer than min_in_sync replicas are in sync.",
            |now| one(now.partitions.below_min_in_sync as u64),
        ),
        gauge(
            "partitions_under_replicated",
            "Partitions with fewer in-sync replicas than the setting replicas of their class. It is 0 on a \
             standalone node.",
            |now| one(now.partitions.under_replicated as u64),
        ),
        gauge("partitions_moving", "Partitions whose replicas are being moved to other nodes.", |now| {
            one(now.partitions.moving as u64)
        }),
        gauge(
            "slow_replicas",
            "Other nodes whose replicas are so slow that they keep delaying publishes on this node.",
            |now| one(now.slow_replicas as u64),
        ),
        counter(
            "slow_replicas_found",
            "Times that this node found the replicas on another node to be slow.",
            |now| one(now.slow_replicas_found),
        ),
        gauge("role", "1 for this node's current Raft role, and 0 for the other roles.", |now| {
            ROLES.map(|each| (Some(("role", role(each).to_owned())), u64::from(each == now.role))).to_vec()
        }),
        gauge(
            "write_seconds",
            "Duration in seconds of this node's latest Raft write to disk, or of the write in progress if \
             that is longer. A voter writes at least every 5 s.",
            |now| one(now.write_us),
        ),
        gauge(
            "clock_error_seconds",
            "Difference in seconds between this node's clock and the median of the voters' clocks.",
            |now| one(now.clock_error_ms.saturating_mul(1000)),
        ),
        gauge(
            "class_shortened",
            "1 for each topic class that keeps fewer than 1,000 messages of a topic on this node, or less than \
             it states, for lack of disk space.",
            |now| now.classes.shortened.iter().map(|class| (Some(("class", class.to_string())), 1)).collect(),
        ),
        gauge(
            "classes_not_applied",
            "Topic classes that have other settings in this node's configuration than in the cluster.",
            |now| one(now.classes.unapplied.len() as u64),
        ),
        gauge("term", "Current Raft term. It grows with each election.", |now| one(now.term)),
        gauge("lag", "Raft log entries that this node has not yet applied to its cluster metadata.", |now| {
            one(now.lag)
        }),
    ];

    pub(crate) fn read(&self, metrics: &ClusterMetrics) -> Vec<Series> {
        (self.read)(metrics)
    }
}

impl<P: Platform> Reporter<P> {
    /// The state of the lease, and all else that decides whether this node is ready for clients.
    pub(crate) fn lease_status(&self) -> LeaseStatus {
        let now = self.base.now();
        let agent = self.base.agent.borrow();
        let remaining = self.lease.until().since(now);
        let missing_for = if remaining.is_zero() { now.since(self.lease.last_end()) } else { Duration::ZERO };
        LeaseStatus {
            in_cluster: agent.node_identity().cluster.0 != 0,
            remaining,
            missing_for,
            isolated: agent.is_isolated(),
            excluded: agent.isolation() >= Isolation::Excluded,
            catching_up: self.routes.readiness().copying(),
            cannot_write: self.storage.is_stalled() || self.storage.metrics().space > Space::Enough,
            awaits_vote: self.routes.readiness().awaits_vote(),
            awaits_classes: self.base.control.routes().awaits_classes,
            drained: self.drain.is_drained(),
            draining: self.drain.is_draining(),
        }
    }

    fn count_links(&self) -> [(&'static str, u64); 4] {
        let links = self.base.links.table.borrow();
        let count = |purpose, dialled| links.count(purpose, dialled) as u64;
        [
            ("control_dialled", count(LinkPurpose::Control, true)),
            ("control_accepted", count(LinkPurpose::Control, false)),
            ("data_dialled", count(LinkPurpose::Data, true)),
            ("data_accepted", count(LinkPurpose::Data, false)),
        ]
    }

    /// Samples all metrics.
    pub(crate) fn metrics(&self) -> ClusterMetrics {
        let now = self.base.now();
        let status = self.base.consensus.status();
        let counters = self.membership.counters();
        let agent = self.base.agent.borrow();
        let metadata = agent.metadata();
        let peers = agent.peers(now);
        let peers =
            peers.filter(|peer| peer.peer.is_linked() || metadata.members().contains_key(&peer.peer.node));
        ClusterMetrics {
            certificates: Some(self.reloader.certificates().clone()),
            has_reload_error: self.reloader.warning().is_some(),
            is_controller: agent.raft_state().is_controller,
            epoch: metadata.epoch(),
            members: metadata.members().len(),
            voters: agent.voters().all().count(),
            health: agent.health(now),
            absent: ABSENCES
                .map(|reason| metadata.departed().values().filter(|gone| gone.reason == reason).count()),
            lease_status: self.lease_status(),
            requests: agent.lease_requests(),
            fences: agent.pending_fences().len(),
            leases_lost: self.lease.times_lost(),
            times_isolated: counters.times_isolated,
            peers: peers
                .map(|peer| PeerMetrics {
                    node: hex(peer.peer.node.0),
                    contact: peer.contact,
                    round_trip: peer.peer.round_trip,
                })
                .collect(),
            links: self.count_links(),
            traffic: self.base.links.data_links.traffic(),
            dials: *self.base.links.counters.borrow(),
            proposals: counters.proposals,
            partitions: self.routes.partition_counts(),
            slow_replicas: self.base.control.slow_replicas(now).len(),
            slow_replicas_found: counters.slow_replicas_found,
            role: status.role,
            write_us: u64::try_from(self.base.store.write_time().as_micros()).unwrap_or(u64::MAX),
            term: status.term,
            lag: super::status::lag(&status),
            clock_error_ms: self.clock.error_ms().unsigned_abs(),
            classes: self.class_states.troubled(),
        }
    }
}

#[cfg(test)]
impl ClusterMetrics {
    /// Values for the test of the exposition, all different.
    pub(crate) fn example() -> Self {
        let peer = |node: &str, contact, round_trip| PeerMetrics { node: node.into(), contact, round_trip };
        let lease_status = LeaseStatus {
            excluded: false,
            in_cluster: true,
            remaining: Duration::from_millis(321),
            missing_for: Duration::ZERO,
            isolated: true,
            catching_up: 0,
            cannot_write: false,
            awaits_vote: false,
            awaits_classes: false,
            draining: false,
            drained: false,
        };
        Self {
            certificates: None,
            has_reload_error: false,
            classes: TroubledClasses { shortened: vec![">".into()], unapplied: Vec::new() },
            epoch: 17,
            is_controller: true,
            members: 3,
            voters: 5,
            health: Health {
                failures_tolerated: Some(1),
                critical_zones: vec!["a".into()],
                lagging_voters: vec![Default::default()],
                slow_disks: vec![Default::default()],
                ..Health::default()
            },
            absent: [1, 2, 3],
            lease_status,
            requests: LeaseRequests { granted: 31, refused: 6 },
            fences: 8,
            leases_lost: 2,
            times_isolated: 1,
            peers: vec![
                peer("b", Contact::Alive, Some(Duration::from_micros(250))),
                peer("c", Contact::Silent, None),
            ],
            links: [
                ("control_dialled", 2),
                ("control_accepted", 3),
                ("data_dialled", 1),
                ("data_accepted", 0),
            ],
            traffic: LinkTraffic {
                messages_sent: 41,
                bytes_sent: 4100,
                messages_received: 42,
                bytes_received: 4200,
            },
            dials: DialCounters {
                dials: 12,
                dials_failed: 7,
                peers_rejected: 4,
                tls_full: 14,
                tls_resumed: 13,
            },
            proposals: 9,
            partitions: PartitionCounts {
                total: 210,
                with_leader: 200,
                offline: 6,
                below_min_in_sync: 5,
                moving: 16,
                under_replicated: 20,
            },
            slow_replicas: 18,
            slow_replicas_found: 19,
            role: Role::Leader,
            write_us: 15,
            term: 8,
            lag: 11,
            clock_error_ms: 19,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn not_ready_reason_names_the_first_cause() {
        let millis = Duration::from_millis;
        let lease_status = |in_cluster, lease, missing_for, isolated| {
            let remaining = millis(lease);
            let missing_for = millis(missing_for);
            LeaseStatus {
                in_cluster,
                remaining,
                missing_for,
                isolated,
                excluded: false,
                catching_up: 7,
                cannot_write: false,
                awaits_vote: false,
                awaits_classes: false,
                draining: false,
                drained: false,
            }
            .not_ready_reason()
        };
        assert_eq!(lease_status(true, 1, 0, false).as_deref(), Some("copying the messages of 7 partitions"));
        assert_eq!(lease_status(true, 0, 30, false).as_deref(), Some("no lease"));
        assert_eq!(lease_status(true, 0, 2100, true).as_deref(), Some("isolated: no lease for 2100 ms"));
        assert_eq!(
            lease_status(false, 0, 2100, true).as_deref(),
            Some(
                "not in a cluster yet; run `multibeam cluster bootstrap` for a new cluster, or see the log \
                 for why this node cannot join one"
            )
        );
    }
}
