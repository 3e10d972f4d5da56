//! The operator of a plan: what it does at the admin servers while the faults happen.

use super::{ClassPlan, OverflowPlan, Plan};
use crate::random::Random;
use multibeam_testkit::core::{LIVE_PATTERN, OWN_PATTERN};
use serde::{Deserialize, Serialize};

/// Class of the operator's own topics.
const OPERATOR_PATTERN: &str = "operator.*";

/// Messages that each of these topics retains, which is more than the operator publishes.
const RETAINED: u32 = 4_096;

/// Connections that the operator has at one node at the same time, with those that are just closing.
const CONNECTIONS: usize = 22;

/// One activity of the operator. Each has its own task and its own oracle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Duty {
    /// Keeps the consoles of the nodes open.
    Console,
    Notices,
    /// Purges a topic, and deletes its consumer group.
    Purges,
    /// Calls the endpoints that only read, and the commands that change nothing.
    Queries,
    /// Downloads backups, and restores them to empty disks.
    Backups,
    /// Revokes tokens over HTTP.
    Revocations,
    /// Logs in with passwords that a back end checks.
    Logins,
    /// Publishes faster than a token allows.
    Rates,
    /// Changes settings, and has the nodes reload them.
    Reloads,
    /// Publishes with a client whose user keeps changing.
    Users,
    /// Publishes with idempotency keys, and reads from the cursors that it got before.
    Snapshots,
}

impl Plan {
    /// Whether the seed's plan has an operator: in half of those without a scenario.
    #[must_use]
    pub fn has_operator(seed: u64) -> bool {
        Random::new(seed, "has operator").chance(50) && crate::scenarios::Scenario::of(seed).is_none()
    }

    pub(super) fn add_operator(&mut self, random: &mut Random) {
        let mut duties = vec![
            Duty::Console,
            Duty::Notices,
            Duty::Purges,
            Duty::Queries,
            Duty::Backups,
            Duty::Reloads,
            Duty::Snapshots,
        ];
        if self.node.tokens.is_some() {
            duties.extend([Duty::Revocations, Duty::Logins, Duty::Rates, Duty::Users]);
        }
        duties.retain(|_| random.chance(60));
        if duties.contains(&Duty::Snapshots) {
            // An idempotency key only has an effect while it is remembered.
            self.node.dedup_bytes_max = self.node.dedup_bytes_max.max(4 << 20);
        }
        self.operator = duties;
        self.add_class(LIVE_PATTERN, random.pick(&[1, 3]), 1);
        self.add_class(OWN_PATTERN, random.pick(&[1, 3]), 1);
        self.add_class(OPERATOR_PATTERN, random.pick(&[1, 2]), RETAINED);
        // Its clients and their topics come in addition to those that the limits were drawn for.
        self.node.connections_max += CONNECTIONS;
        self.host.descriptors += CONNECTIONS;
        self.host.backlog = self.host.backlog.max(CONNECTIONS);
        self.node.topics_max = self.node.topics_max.max(256);
        // A summary of the console has kilobytes.
        for bytes in [&mut self.host.rx_bytes, &mut self.host.tx_bytes, &mut self.host.relay_bytes] {
            *bytes = (*bytes).max(64);
        }
    }

    /// Adds a class unless the plan has it. It comes before the classes that would take its topics.
    fn add_class(&mut self, pattern: &str, partitions: u16, messages: u32) {
        let classes = &mut self.node.classes;
        if classes.iter().any(|class| class.pattern == pattern) {
            return;
        }
        let index =
            classes.iter().position(|class| class.pattern == OWN_PATTERN).unwrap_or(classes.len() - 1);
        let class = ClassPlan {
            pattern: pattern.to_owned(),
            partitions,
            overflow: OverflowPlan::Gap,
            messages,
            bytes: 1 << 20,
            age_ms: None,
            on_connect: false,
            burst_ms: 0,
            is_on_disk: false,
        };
        classes.insert(index, class);
    }
}
