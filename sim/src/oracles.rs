//! Oracles: one file per guarantee. They are functions of the settings in a plan and of the history, and
//! share no code with the node. They accept what looks like a violation only as an allowed [`Anomaly`].
//!
//! Some tolerances apply to every run. In a cluster, a resumed MQTT session may get an expired or displaced
//! message among its repeats, which another node had skipped. In a page of history, an expired message may be
//! in a gap with any reason. The reasons of gaps are not checked for an MQTT subscriber with a maximum packet
//! size. An SDK that has followed a redirect may discard duplicates, but the application must see none. A
//! hostile connection may end without a close code after a broken handshake, and if the node has few
//! descriptors or connections.

pub mod anomalies;
mod centrifuge;
pub mod devices;
pub mod mqtt;
pub mod p10_recovery;
pub mod p13_access;
pub mod p14_production;
pub mod p16_growth;
pub mod p18_false_gaps;
pub mod p1_sessions;
pub mod p2_order;
pub mod p3_gaps;
pub mod p4_duplicates;
pub mod p7_credit;
pub mod p8_dead_peers;
pub mod p9_hostile_input;
pub mod r13_generations;

pub use anomalies::Anomaly;

use crate::history::{Entry, Facts, Failure};
use crate::plan::Plan;

/// Checks a history against all guarantees. The first failure is the most specific one.
#[must_use]
pub fn check(plan: &Plan, history: &[Entry], facts: &Facts) -> Vec<Failure> {
    let history = &*centrifuge::translate(history);
    let mut failures = p1_sessions::check(history, facts);
    failures.extend(p2_order::check(plan, history, facts));
    failures.extend(p3_gaps::check(plan, history, facts));
    failures.extend(p4_duplicates::check(plan, history, facts));
    failures.extend(mqtt::check(plan, history, facts));
    failures.extend(devices::check(plan, history, facts));
    failures.extend(p9_hostile_input::check(plan, history, facts));
    failures.extend(p10_recovery::check(plan, history));
    failures.extend(p13_access::check(history));
    failures.extend(p16_growth::check(plan, history, facts));
    failures.extend(p18_false_gaps::check(plan, history, facts));
    // It looks at the allowed anomalies that the others have used.
    failures.extend(p14_production::check(plan, history, facts));
    failures
}

#[cfg(test)]
mod fixture {
    use crate::history::{End, Entry, Places, PublishId, What};
    use crate::plan::{ClassPlan, ClientKnobs, Plan, PublisherPlan, Settings, Target};
    use multibeam_wire::{GapReason, Position};

    /// Partition of all topics.
    pub(crate) const PARTITION: u32 = 0;

    /// Two topics of one class that retains one message.
    pub(crate) fn plan() -> Plan {
        let mut plan = Plan { settings: None, ..Plan::with_settings(1, Settings::default(), 1) };
        plan.workload.publishers = vec![PublisherPlan {
            host: 0,
            topics: vec![0],
            pause_ms: 1,
            burst: 1,
            body_bytes: 1,
            large_percent: 0,
            many_percent: 0,
            ttl_percent: 0,
            ttl_ms: 0,
            client: ClientKnobs::with_defaults(0),
        }];
        plan.workload.topics = vec!["a".to_owned(), "b".to_owned()];
        plan.node.classes = vec![ClassPlan::new(">", 1, 1)];
        plan
    }

    pub(crate) fn id(number: u64) -> PublishId {
        PublishId { publisher: 0, process: 1, number }
    }

    pub(crate) fn at(offset: u64) -> Position {
        Position::new(1, offset)
    }

    pub(crate) fn history(what: impl IntoIterator<Item = What>) -> Vec<Entry> {
        what.into_iter().enumerate().map(|(at, what)| Entry { time_us: at as u64, what }).collect()
    }

    pub(crate) fn subscribe(subscription: usize) -> [What; 2] {
        [
            What::Subscribe {
                subscription,
                target: Target::Topic(0),
                after: None,
                start: crate::plan::StartPlan::New,
            },
            What::Subscribed {
                subscription,
                from: Places::from([(PARTITION, at(0))]),
                head: Places::from([(PARTITION, at(0))]),
            },
        ]
    }

    /// Publishes 1 to `last`, each acknowledged.
    pub(crate) fn publishes(last: u64) -> Vec<What> {
        (1..=last)
            .flat_map(|number| {
                [
                    What::Invoke { publish: id(number), topics: vec![0], ttl_ms: None, bytes: 1 },
                    What::Ended { publish: id(number), end: End::Stored, receipts: Vec::new() },
                ]
            })
            .collect()
    }

    pub(crate) fn delivered(subscription: usize, offset: u64, number: u64) -> What {
        let topic = Some(0);
        let publish = Some(id(number));
        What::Delivered { subscription, topic, partition: PARTITION, position: at(offset), publish }
    }

    pub(crate) fn gap(subscription: usize, from: u64, to: u64) -> What {
        let reason = Some(GapReason::Overflow);
        What::Gap { subscription, partition: PARTITION, from: at(from), to: at(to), reason }
    }
}
