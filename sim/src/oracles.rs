//! Oracles: one file per guarantee. They check what clients observed and share no code with the node.

pub mod mqtt;
pub mod p10_recovery;
pub mod p11_fairness;
pub(crate) mod p12_availability;
pub(crate) mod p13_access;
pub mod p14_ordinary_day;
pub mod p2_order;
pub mod p3_gaps;
pub mod p4_duplicates;
pub mod p7_credit;
pub mod p7_memory;
pub mod p8_dead_peers;
pub mod p9_hostile_input;
pub mod r13_generations;

use crate::history::{Entry, Failure};
use crate::plan::Plan;

/// Checks a history against all guarantees. The first failure is the most specific one.
#[must_use]
pub fn check(plan: &Plan, history: &[Entry]) -> Vec<Failure> {
    let mut failures = p2_order::check(plan, history);
    failures.extend(p3_gaps::check(plan, history));
    failures.extend(p4_duplicates::check(plan, history));
    failures.extend(mqtt::check(plan, history));
    failures.extend(p9_hostile_input::check(plan, history));
    failures.extend(p10_recovery::check(plan, history));
    failures.extend(p14_ordinary_day::check(plan, history));
    failures
}

#[cfg(test)]
mod fixture {
    use crate::history::{End, Entry, Places, PublishId, What};
    use crate::plan::{ClassPlan, OverflowPlan, Plan, Target};
    use multibeam_wire::{GapReason, Position};

    /// Partition of all topics.
    pub(crate) const PARTITION: u32 = 0;

    /// Two topics of one class that retains one message.
    pub(crate) fn plan() -> Plan {
        let mut plan = Plan::of(1);
        plan.cluster = crate::cluster::plan::ClusterPlan::single_node();
        plan.workload.topics = vec!["a".to_owned(), "b".to_owned()];
        plan.node.classes = vec![ClassPlan {
            pattern: ">".to_owned(),
            partitions: 1,
            overflow: OverflowPlan::Gap,
            messages: 1,
            bytes: 1 << 20,
            age_ms: None,
            burst_ms: 0,
            is_on_disk: false,
            on_connect: false,
        }];
        plan.node.topics_max = 1 << 20;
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
