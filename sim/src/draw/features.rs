//! The features of a plan. Each is drawn independently, so that every feature meets every other one under the
//! usual faults.

use super::{hostile, interfaces};
use crate::plan::{
    HostileKind, Interface, LastingFault, LastingKind, NodeFault, OperatorTask, Plan, TlsKnobs, TokenKnobs,
    TransportKind,
};
use crate::random::Random;

/// Something that only some plans have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    Cluster,
    /// Some topics of the workload are on disk.
    Disk,
    /// Clients use TLS and WebSocket.
    Transports,
    Tokens,
    Http,
    Mqtt,
    /// Some clients of the workload use Centrifugo's SDKs.
    Centrifuge,
    Journal,
    Rooms,
    Operator,
    /// Some messages do not fit into a frame.
    LargeMessages,
    LastingFaults,
    /// The links between the nodes use TLS.
    LinkTls,
    /// A wall clock jumps, a disk goes back, or the quorum is lost.
    Disaster,
    /// All clients leave at the end.
    Departure,
    /// The operator changes the retention on disk while a node is down.
    Retention,
    /// The budgets are full before the first fault. Only production plans have this.
    Age,
    /// The operator changes the classes, so that partitions split.
    ClassChanges,
}

impl Feature {
    pub const ALL: &[Self] = &[
        Self::Cluster,
        Self::Disk,
        Self::Transports,
        Self::Tokens,
        Self::Http,
        Self::Mqtt,
        Self::Centrifuge,
        Self::Journal,
        Self::Rooms,
        Self::Operator,
        Self::LargeMessages,
        Self::LastingFaults,
        Self::LinkTls,
        Self::Disaster,
        Self::Departure,
        Self::Retention,
        Self::Age,
        Self::ClassChanges,
    ];

    /// Its name in the report of a sweep.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Cluster => "a cluster",
            Self::Disk => "topics on disk",
            Self::Transports => "TLS and WebSocket",
            Self::Tokens => "tokens",
            Self::Http => "HTTP and event streams",
            Self::Mqtt => "MQTT",
            Self::Centrifuge => "Centrifugo's SDKs",
            Self::Journal => "the journal",
            Self::Rooms => "rooms",
            Self::Operator => "an operator",
            Self::LargeMessages => "large messages",
            Self::LastingFaults => "lasting faults",
            Self::LinkTls => "TLS between nodes",
            Self::Disaster => "a disaster",
            Self::Departure => "a departure of all clients",
            Self::Retention => "changes of the retention",
            Self::ClassChanges => "changes of the classes",
            Self::Age => "full budgets from the start",
        }
    }

    #[must_use]
    pub fn is_in(self, plan: &Plan) -> bool {
        let workload = &plan.workload;
        match self {
            Self::Cluster => plan.cluster.nodes > 1,
            Self::Disk => (0..workload.topics.len()).any(|topic| plan.class(topic).is_on_disk),
            Self::Transports => plan.node.tls.is_some(),
            Self::Tokens => plan.node.tokens.is_some(),
            Self::Http => workload.subscribers.iter().any(|subscriber| {
                matches!(subscriber.client.interface, Interface::Http | Interface::EventStream)
            }),
            Self::Mqtt => plan.has_devices,
            Self::Centrifuge => plan.has_centrifuge_workload(),
            Self::Departure => plan.has_departure,
            Self::Retention => plan.varies_retention(),
            Self::Age => plan.is_aged,
            Self::ClassChanges => plan.has_fault(|fault| matches!(fault, NodeFault::Classes { .. })),
            Self::Journal => plan.has_journal,
            Self::Rooms => plan.has_rooms,
            Self::Operator => !plan.operator.is_empty(),
            Self::LargeMessages => workload.publishers.iter().any(|publisher| publisher.large_percent > 0),
            Self::LastingFaults => !plan.lasting.is_empty(),
            Self::LinkTls => plan.cluster.has_tls,
            Self::Disaster => plan.has_fault(|fault| matches!(fault, NodeFault::Disaster(_))),
        }
    }

    /// The random numbers of the feature, if the seed has it. Its probability is `percent`.
    pub(super) fn draw(self, seed: u64, percent: u64) -> Option<Random> {
        let mut random = Random::new(seed, &format!("{self:?}"));
        random.chance(percent).then_some(random)
    }
}

/// Adds the features that change only the clients of a plan, and the settings that connect those to the
/// nodes.
pub(super) fn add_clients(plan: &mut Plan) {
    let seed = plan.seed;
    plan.has_journal = Feature::Journal.draw(seed, 20).is_some();
    plan.has_departure = Feature::Departure.draw(seed, 30).is_some();
    plan.may_vary_retention = Feature::Retention.draw(seed, 50).is_some();
    plan.has_rooms = Feature::Rooms.draw(seed, 10).is_some();
    if let Some(mut random) = Feature::Transports.draw(seed, 30) {
        add_transports(plan, &mut random);
    }
    // The users of a room need tokens, and so do those that fill the budgets, to be users of their own.
    if let Some(mut random) =
        Feature::Tokens.draw(seed, if plan.has_rooms || plan.is_aged { 100 } else { 15 })
    {
        add_tokens(plan, &mut random);
    }
    if let Some(mut random) = Feature::Http.draw(seed, 35) {
        interfaces::add_http(plan, &mut random);
    }
    if let Some(mut random) = Feature::Mqtt.draw(seed, 35) {
        interfaces::add_mqtt(plan, &mut random);
    }
    if let Some(mut random) = Feature::Centrifuge.draw(seed, 40) {
        interfaces::add_centrifuge(plan, &mut random);
    }
    if let Some(mut random) = Feature::Operator.draw(seed, 45) {
        add_operator(plan, &mut random);
    }
    // Large messages would take more than an equal share of the small budget of an aged plan.
    if let Some(mut random) = Feature::LargeMessages.draw(seed, if plan.is_aged { 0 } else { 18 }) {
        for publisher in &mut plan.workload.publishers {
            publisher.large_percent = random.pick(&[1, 2, 4]);
        }
    }
    if plan.has_rooms {
        // Hostile clients without a token expect to read all topics, which would include the room.
        plan.hostile.clear();
    }
}

fn add_transports(plan: &mut Plan, random: &mut Random) {
    plan.node.tls = Some(TlsKnobs { ticket_rotation_ms: random.pick(&[3_000, 8_000, 21_600_000]) });
    plan.workload.clients_mut().for_each(|client| client.transport = random.pick(TransportKind::ALL));
    hostile::add(plan, HostileKind::BrokenTransport, 3, random);
}

pub(super) fn add_tokens(plan: &mut Plan, random: &mut Random) {
    plan.node.tokens = Some(TokenKnobs { lifetime_s: random.pick(&[4, 8, 3600]) });
    hostile::add(plan, HostileKind::TokenAbuse, 4, random);
}

fn add_operator(plan: &mut Plan, random: &mut Random) {
    plan.operator = vec![
        OperatorTask::Console,
        OperatorTask::Notices,
        OperatorTask::Purges,
        OperatorTask::Queries,
        OperatorTask::Backups,
        OperatorTask::Reloads,
        OperatorTask::Snapshots,
    ];
    if plan.node.tokens.is_some() {
        plan.operator.extend([
            OperatorTask::Revocations,
            OperatorTask::Logins,
            OperatorTask::Rates,
            OperatorTask::Users,
        ]);
    }
    plan.operator.retain(|_| random.chance(60));
    // Only tokens tell the clients of one host apart.
    if plan.node.tokens.is_some() && plan.operator.contains(&OperatorTask::Queries) {
        plan.operator.push(OperatorTask::Why);
    }
}

pub(super) fn add_lasting_faults(plan: &mut Plan, random: &mut Random) {
    use LastingKind::*;
    let faults = [
        Dead,
        Dead,
        DeadZone,
        CutOff,
        BrokenLink,
        BrokenLink,
        OneWayLink,
        BrokenLinks,
        Stutter,
        StalledDisk,
        NameLookups,
    ];
    let commands = [Stop, Drain, Drain, Remove, Replace];
    let command_percent = random.pick(&[0, 0, 50, 100]);
    let step = |random: &mut Random| LastingFault {
        kind: if random.chance(command_percent) { random.pick(&commands) } else { random.pick(&faults) },
        after_ms: random.pick(&[0, 0, 300, 2_000]),
        seed: random.number(),
    };
    let count = random.length(1..=3) + usize::from(command_percent > 0);
    plan.lasting = (0..count).map(|_| step(random)).collect();
}
