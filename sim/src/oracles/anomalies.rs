//! Allowed anomalies: the only cases in which an oracle accepts what looks like a violation.
//!
//! An [`Anomaly`] has a scope and a time. It is allowed only if the simulator has recorded a [`Fact`] that
//! explains this very anomaly. Each kind cites the sentence of the guarantees that permits it, and a test
//! generates the table in `docs/internals/simulation.md` from this file.
//!
//! Do not add an allowed anomaly, or a sentence to the guarantees, to let a seed pass. Fix the server, or add
//! the plan to `sim/known-failures`.

use crate::history::{Fact, Facts, Period};
use multibeam_model::Replica;
use multibeam_wire::Generation;

/// The time within which the guarantees promise service after a fault (P12), and a move of a busy client
/// (P8).
pub const SERVED_WITHIN_MS: u64 = 10_000;
/// How long after a node has recovered from a fault the cluster may still remove it, because reports and
/// votes were on their way.
pub const REMOVAL_DELAY_MAX_US: u64 = 5_000_000;

/// What the documents say about one kind of allowed anomaly.
#[derive(Clone, Copy, Debug)]
pub struct AnomalyKind {
    pub name: &'static str,
    /// The lines of its description.
    description: &'static [&'static str],
    /// The guarantees whose oracles use it.
    pub oracles: &'static str,
    /// Whether a production plan may use it. P14 still rejects any loss that a subscriber sees.
    pub in_production: bool,
    /// The sentence of the guarantees that permits it.
    pub permitted_by: &'static str,
}

impl AnomalyKind {
    #[must_use]
    pub fn description(&self) -> String {
        self.description.concat().trim().to_owned()
    }
}

/// Defines [`Anomaly`] and the list of its kinds together, so that neither can lack an entry.
macro_rules! anomalies {
    ($(
        $(#[doc = $doc:literal])+
        $name:ident { $($field:ident: $type:ty),* },
        oracles: $oracles:literal, in_production: $in_production:literal, permitted_by: $sentence:literal;
    )*) => {
        /// An anomaly that a fact may explain.
        #[derive(Clone, Copy, Debug)]
        pub enum Anomaly {
            $($(#[doc = $doc])+ $name { $($field: $type),* },)*
        }

        impl Anomaly {
            pub const KINDS: &[AnomalyKind] = &[$(AnomalyKind {
                name: stringify!($name),
                description: &[$($doc),+],
                oracles: $oracles,
                in_production: $in_production,
                permitted_by: $sentence,
            }),*];

            const fn name(self) -> &'static str {
                match self {
                    $(Self::$name { .. } => stringify!($name),)*
                }
            }
        }
    };
}

anomalies! {
    /// A replica in memory is lost, because its process has ended.
    ProcessEnded { process: Replica },
    oracles: "P1", in_production: true,
    permitted_by: "If all of the replicas are lost, the partition starts again empty, in a new generation, \
        and every subscriber gets a gap.";

    /// A replica in memory is given up, because its node has had no lease for `abandon_after_ms`.
    ReplicaAbandoned { node: usize, period: Period },
    oracles: "P1", in_production: false,
    permitted_by: "A replica in memory also counts as lost when its node has been out of the cluster for \
        `abandon_after_ms`.";

    /// A replica on disk is lost, because that disk was emptied or its node was removed after the replica was
    /// last confirmed.
    DiskLost { node: usize, period: Period },
    oracles: "P1", in_production: false,
    permitted_by: "A replica then survives as long as its files do, so a power loss of all nodes loses \
        nothing.";

    /// A generation ends or a revocation is lost, because an operator has since restored all disks or
    /// recovered a lost quorum.
    ClusterRebuilt { period: Period },
    oracles: "P1, P13", in_production: false,
    permitted_by: "The guarantees assume that a majority of the voting nodes keep their disks.";

    /// Messages of a child come again in its parent, because a restore or a recovery has undone their split.
    SplitUndone { partition: u32, period: Period },
    oracles: "P3, P4", in_production: false,
    permitted_by: "which goes back to an earlier state: some messages come again";

    /// A partition is removed with its messages, because an operator has let a change of the classes discard
    /// them.
    ClassesChanged { period: Period },
    oracles: "P1", in_production: false,
    permitted_by: "A change of the topic classes can remove a partition, and the cursor of a filter then \
        drops its position in that partition.";

    /// A cursor lacks a partition, because that partition was removed. It excuses no gap.
    PartitionRemoved { partition: u32, period: Period },
    oracles: "P4", in_production: false,
    permitted_by: "A change of the topic classes can remove a partition, and the cursor of a filter then \
        drops its position in that partition.";

    /// The messages of a topic are gone from a partition, because the topic has left it.
    TopicLeft { topic: usize, partition: Option<u32>, period: Period },
    oracles: "P2, P3, P4", in_production: false,
    permitted_by: "A change of the topic classes can move a topic to another partition, which has positions \
        of its own.";

    /// A message is in another partition than earlier ones of its topic, because the topic has moved there.
    TopicArrived { topic: usize, partition: u32, period: Period },
    oracles: "P2", in_production: false,
    permitted_by: "A change of the topic classes can move a topic to another partition, which has positions \
        of its own.";

    /// A message is evicted early, because a replica of its partition had a full budget after the message was
    /// published.
    BudgetFull { partition: u32, period: Period },
    oracles: "P3", in_production: false,
    permitted_by: "When memory is short, a topic class or a user that holds more than an equal share of the \
        memory can lose the excess.";

    /// A subscriber that was cut off gets one uncertain gap although it has missed nothing, because the
    /// partition has evicted whole topics.
    TopicsForgotten { partition: u32, period: Period },
    oracles: "P18", in_production: true,
    permitted_by: "When `topics_bytes_max` is full, a node may evict a whole topic that has no subscribers.";

    /// A message on disk is evicted although its class retains it, because a disk was crowded. It is not
    /// within the floor of that class.
    Shortened { period: Period },
    oracles: "P3", in_production: false,
    permitted_by: "When the messages take half of the space on a disk, the largest topics lose their oldest \
        ones, down to the floor of their class.";

    /// A message with QoS 0 that one subscriber has got is gone without a gap, because its standalone node
    /// has crashed within ten seconds.
    SyncDeferred { period: Period },
    oracles: "P3", in_production: true,
    permitted_by: "A standalone node that crashes can lose the last ten seconds of messages with QoS 0, without \
        a gap.";

    /// A message has the same offset in two generations, because its partition has continued with a copy
    /// between them.
    ContinuedWithCopy { partition: u32, first: Generation, again: Generation },
    oracles: "P2, P4", in_production: false,
    permitted_by: "Messages near the end of that copy can be delivered again.";

    /// An MQTT subscriber gets a message again or out of order, because its partition has continued with a
    /// copy since the publish.
    RepeatedByCopy { partition: u32, period: Period },
    oracles: "P2, P4", in_production: false,
    permitted_by: "Messages near the end of that copy can be delivered again.";

    /// A retry over HTTP or at QoS 2 is stored again, or a late attempt is stored out of order, because the
    /// partition has begun a generation since the first attempt.
    RetryForgotten { partition: u32, period: Period },
    oracles: "P2, P4", in_production: false,
    permitted_by: "The partition forgets these numbers when it starts a new generation.";

    /// A device gets a gap or a repeat, because the partition of the message has begun a generation since it
    /// was published.
    GenerationEnded { partition: u32, period: Period },
    oracles: "P3, P4", in_production: false,
    permitted_by: "If all of the replicas are lost, the partition starts again empty, in a new generation, \
        and every subscriber gets a gap.";

    /// An MQTT session or its will is lost, because its partition has begun a generation since the session
    /// began.
    SessionLost { partition: u32, period: Period },
    oracles: "P1", in_production: false,
    permitted_by: "If all of the replicas are lost, the partition starts again empty, in a new generation, \
        and every subscriber gets a gap.";

    /// An MQTT session repeats or drops a message, because its partition has meanwhile gone back to an
    /// earlier copy.
    SessionWentBack { partition: u32, period: Period },
    oracles: "P2, P3, P4", in_production: false,
    permitted_by: "Messages near the end of that copy can be delivered again.";

    /// A message outlives its time to live, because a fault has held it between two nodes for at least as
    /// long.
    HeldBetweenNodes { period: Period, late_us: u64 },
    oracles: "P3", in_production: true,
    permitted_by: "The time that a message spends on its way between two nodes does not count towards its \
        age.";

    /// A message on disk outlives its time to live, because a voter's clock was wrong after another voter was
    /// lost. The two that are left can't outvote each other.
    AgedByWrongClock { period: Period },
    oracles: "P3", in_production: true,
    permitted_by: "tokens and ages on disk follow the wall clock";

    /// A publish fails in a production plan, because its partition had too few replicas while it waited for
    /// its result.
    TooFewReplicas { partition: u32, period: Period },
    oracles: "P12", in_production: true,
    permitted_by: "A publish to a partition with fewer replicas is refused with an error.";

    /// A publish fails in a production plan, because a fault of nodes began or ended, or no majority of the
    /// voters was running, less than 10 s before it.
    Failover { period: Period },
    oracles: "P12", in_production: true,
    permitted_by: "As long as a majority of the voting nodes can reach each other, at least one node is \
        ready to serve clients within 10 s of a fault.";

    /// A node is removed from the cluster, because a fault has acted on it or on one of its links within the
    /// last 5 s.
    NodeDisturbed { node: usize, at_us: u64 },
    oracles: "P8", in_production: true,
    permitted_by: "If two nodes cannot reach each other, either may be excluded from the cluster until the \
        network is repaired.";

    /// A node stops before its partitions have moved, because another stop or a fault of nodes has happened
    /// since it was asked to stop.
    StopDisturbed { process: Replica, at_us: u64 },
    oracles: "P10", in_production: true,
    permitted_by: "A drain waits if too few replicas would be left while another node is away, until that \
        node is back or removed.";

    /// The number of voters has dropped, because for each drop an operator has removed a node, or a disk was
    /// emptied or set back.
    VoterLost { drops: usize, period: Period },
    oracles: "P14", in_production: true,
    permitted_by: "The guarantees assume that a majority of the voting nodes keep their disks.";

    /// A node restarts itself, because its clock was wrong, its disk has gone back, or the cluster was
    /// rebuilt.
    IdentityOutdated { node: usize, period: Period },
    oracles: "P1", in_production: true,
    permitted_by: "A disk that went back to an earlier state is noticed only by another node that is \
        reachable and has the later state.";

    /// A hostile connection ends before its first frame, because the kernel of its node has refused a socket
    /// meanwhile.
    SocketRefused { node: usize, period: Period },
    oracles: "P9", in_production: true,
    permitted_by: "A connection may end without a close code if its TLS or WebSocket layer fails, if the \
        node has no free connections or file descriptors, or if the client keeps sending after the close.";

    /// A hostile connection ends late or without a close code, because a fault has meanwhile acted on any
    /// node or on the network.
    ConnectionDisturbed { node: usize, period: Period },
    oracles: "P8, P9", in_production: true,
    permitted_by: "A node reads nothing while it is suspended, and may stop reading while a request of that \
        connection is unanswered.";
}

impl Anomaly {
    /// Whether a fact explains the anomaly. Each success is counted, so ask only after you have found an
    /// anomaly.
    #[must_use]
    pub fn applies(self, facts: &Facts) -> bool {
        let applies = self.has_fact(facts);
        if applies {
            facts.count_use(self.name());
        }
        applies
    }

    fn has_fact(self, facts: &Facts) -> bool {
        match self {
            Self::ProcessEnded { process } => facts.holds(Fact::ProcessEnded { process }, Period::since(0)),
            Self::ReplicaAbandoned { node, period } => {
                let periods = facts.find(|fact| (fact == Fact::NodeWithoutLease { node }).then_some(()));
                periods
                    .iter()
                    .any(|(_, own)| own.from_us <= period.from_us && period.until_us <= own.until_us)
            }
            Self::DiskLost { node, period } => {
                facts.holds(Fact::DiskEmptied { node }, period)
                    || facts.holds(Fact::NodeRemoved { node }, period)
            }
            Self::ClusterRebuilt { period } => was_rebuilt(facts, period),
            Self::SplitUndone { partition, period } => {
                facts.holds(Fact::SplitUndone { partition }, period) && was_rebuilt(facts, period)
            }
            Self::ClassesChanged { period } => facts.holds(Fact::DiscardAllowed, period),
            Self::PartitionRemoved { partition, period } => {
                facts.holds(Fact::PartitionRemoved { partition }, period)
            }
            Self::TopicLeft { topic, partition, period } => facts.any(period, |fact| {
                move_of(fact, topic).is_some_and(|(from, _)| partition.is_none_or(|left| left == from))
            }),
            Self::TopicArrived { topic, partition, period } => {
                facts.any(period, |fact| move_of(fact, topic).is_some_and(|(_, to)| to == partition))
            }
            Self::BudgetFull { partition, period } => {
                facts.holds(Fact::MessageBudgetFull { partition }, period)
                    || facts.holds(Fact::TopicBudgetFull { partition }, period)
            }
            Self::TopicsForgotten { partition, period } => {
                facts.holds(Fact::TopicBudgetFull { partition }, period)
            }
            Self::Shortened { period } => facts.holds(Fact::DiskCrowded, period),
            Self::SyncDeferred { period } => facts.holds(Fact::StandaloneCrashed, period),
            Self::ContinuedWithCopy { partition, first, again } => facts.any(Period::since(0), |fact| {
                copy_of(fact, partition).is_some_and(|next| first < next && next <= again)
            }),
            Self::RetryForgotten { partition, period }
            | Self::GenerationEnded { partition, period }
            | Self::SessionLost { partition, period } => facts.any(period, |fact| ends(fact, partition)),
            Self::RepeatedByCopy { partition, period } | Self::SessionWentBack { partition, period } => {
                facts.any(period, |fact| copy_of(fact, partition).is_some())
            }
            Self::HeldBetweenNodes { period, late_us } => held_us(facts, period) >= late_us,
            Self::AgedByWrongClock { period } => {
                facts.any(period, |fact| matches!(fact, Fact::ClockWrong { .. }))
                    && facts.any(Period::until(period.until_us), is_loss_of_vote)
            }
            Self::TooFewReplicas { partition, period } => {
                facts.holds(Fact::PartitionUnavailable { partition }, period)
            }
            Self::Failover { period } => {
                let from_us = period.from_us.saturating_sub(SERVED_WITHIN_MS * 1000);
                let recent = Period::new(from_us, period.until_us);
                facts.holds(Fact::FaultOfNodesChanged, recent) || facts.holds(Fact::MajorityDown, recent)
            }
            Self::NodeDisturbed { node, at_us } => is_disturbed(facts, node, at_us),
            Self::StopDisturbed { process, at_us } => is_stop_disturbed(facts, process, at_us),
            Self::VoterLost { drops, period } => {
                let losses = facts.find(|fact| is_loss_of_vote(fact).then_some(()));
                losses.iter().filter(|(_, own)| own.overlaps(period)).count() >= drops
                    || was_rebuilt(facts, period)
            }
            Self::IdentityOutdated { node, period } => {
                facts.holds(Fact::ClockWrong { node }, period)
                    || facts.holds(Fact::DiskRolledBack { node }, period)
                    || was_rebuilt(facts, period)
            }
            Self::SocketRefused { node, period } => facts.holds(Fact::SocketRefused { node }, period),
            Self::ConnectionDisturbed { node, period } => {
                facts.holds(Fact::HostileClientsDisturbed, period)
                    || facts.holds(Fact::NodeSuspended { node }, period)
            }
        }
    }
}

/// Whether [`Anomaly::NodeDisturbed`] would apply, without counting that as a use.
#[must_use]
pub fn is_disturbed(facts: &Facts, node: usize, at_us: u64) -> bool {
    let period = Period::new(at_us.saturating_sub(REMOVAL_DELAY_MAX_US), at_us);
    facts.holds(Fact::NodeDisturbed { node }, period) || facts.holds(Fact::NodeInMinority { node }, period)
}

/// Whether the fact is the end of a generation of this partition, or of the partition itself.
fn ends(fact: Fact, partition: u32) -> bool {
    matches!(fact, Fact::GenerationEnded { partition: ended, .. } if ended == partition)
        || fact == Fact::PartitionRemoved { partition }
}

/// The new generation, if the fact is that this partition has continued with a copy.
fn copy_of(fact: Fact, partition: u32) -> Option<Generation> {
    let Fact::GenerationEnded { partition: ended, next, has_copy: true } = fact else { return None };
    (ended == partition).then_some(next)
}

/// The old and the new partition, if the fact is that this topic has moved.
fn move_of(fact: Fact, topic: usize) -> Option<(u32, u32)> {
    let Fact::TopicMoved { topic: moved, from, to } = fact else { return None };
    (moved == topic).then_some((from, to))
}

fn is_loss_of_vote(fact: Fact) -> bool {
    matches!(fact, Fact::NodeRemoved { .. } | Fact::NodeDrained { .. })
        || matches!(fact, Fact::DiskEmptied { .. } | Fact::DiskRolledBack { .. })
}

fn was_rebuilt(facts: &Facts, period: Period) -> bool {
    facts.holds(Fact::DisksRestored, period) || facts.holds(Fact::RecoveryRequested, period)
}

/// How much of a period a message can have spent at suspended nodes and on delayed links.
fn held_us(facts: &Facts, period: Period) -> u64 {
    let delays =
        facts.find(|fact| matches!(fact, Fact::NodeSuspended { .. } | Fact::LinkDelayed).then_some(()));
    let overlap_us = |delay: &Period| {
        delay.until_us.min(period.until_us).saturating_sub(delay.from_us.max(period.from_us))
    };
    delays.iter().map(|(_, delay)| overlap_us(delay)).sum()
}

fn is_stop_disturbed(facts: &Facts, process: Replica, at_us: u64) -> bool {
    let own = Fact::StopRequested { process };
    let Some((_, requested)) = facts.find(|fact| (fact == own).then_some(())).first().copied() else {
        return false;
    };
    let is_other =
        |fact| fact != own && matches!(fact, Fact::FaultOfNodesActive | Fact::StopRequested { .. });
    facts.any(Period::new(requested.from_us, at_us), is_other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anomaly_needs_a_fact_about_its_partition_in_its_period() {
        let facts = Facts::default();
        facts.record(Fact::MessageBudgetFull { partition: 1 }, Period::at(100));
        let applies = |partition, period| Anomaly::BudgetFull { partition, period }.applies(&facts);
        assert!(!applies(2, Period::until(200)));
        assert!(!applies(1, Period::until(99)));
        assert!(!applies(1, Period::since(101)));
        assert!(facts.uses().is_empty());
        assert!(applies(1, Period::new(50, 150)));
        assert_eq!(facts.uses(), [("BudgetFull", 1)].into());
    }

    #[test]
    fn only_a_copy_between_two_generations_explains_a_repeat() {
        let facts = Facts::default();
        let ended = |next, has_copy| Fact::GenerationEnded { partition: 1, next: Generation(next), has_copy };
        facts.record(ended(5, true), Period::at(0));
        facts.record(ended(8, false), Period::at(0));
        let applies = |first, again| {
            Anomaly::ContinuedWithCopy { partition: 1, first: Generation(first), again: Generation(again) }
                .applies(&facts)
        };
        assert!(applies(4, 5));
        assert!(!applies(3, 4));
        assert!(!applies(5, 8));
    }
}
