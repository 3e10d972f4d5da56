//! The plan of one event: healthy machines, and clients with the defaults of the SDK.
//!
//! Each class has publishers and subscribers of its own, so that the trouble of one class does not show in
//! the figures of another.

use super::{Event, Rehearsal, Setup};
use crate::plan::{
    ClientKnobs, ClusterPlan, Plan, PublisherPlan, RehearsalPlan, StartPlan, SubscriberPlan,
    SubscriptionPlan, Target, Workload,
};
use std::collections::BTreeMap;

/// Publishers of a class at each node, and as many subscribers. Clients leave a failed node after random
/// times, so the longest pause needs several samples.
const CLIENTS_PER_NODE: usize = 5;

/// Topics of a class for each node, if it has that many partitions.
const TOPICS_PER_NODE: usize = 2;

/// Names that are tried to find topics in different partitions.
const TOPIC_NAMES_MAX: usize = 200;

impl Rehearsal {
    /// The plan of an event with a load on these classes.
    #[must_use]
    pub fn plan(&self, event: Event, classes: &[usize]) -> Plan {
        let Setup { seed, nodes, zones, round_trip_ms, sync_ms, .. } = self.setup;
        let mut plan = Plan::with_settings(seed, self.settings.clone(), nodes);
        plan.cluster = ClusterPlan { round_trip_ms, sync_ms, zones, ..plan.cluster };
        plan.rehearsal = Some(RehearsalPlan {
            setup: self.setup.clone(),
            event,
            aims_at_majority: true,
            new_settings: self.new_settings.clone(),
        });
        for class in classes {
            self.add_clients(&mut plan.workload, *class);
        }
        plan
    }

    /// Topics in different partitions of a class. There are none if earlier classes take all its topics.
    pub(super) fn topics_of(&self, class: usize) -> Vec<String> {
        let mut by_partition = BTreeMap::new();
        for number in 0..TOPIC_NAMES_MAX {
            let topic = example_topic(self.class(class).pattern.as_str(), number);
            let partition = self.config.shard.classes.partition_of(&topic);
            if usize::from(partition.class.0) == class
                && by_partition.len() < TOPICS_PER_NODE * self.setup.nodes
            {
                by_partition.entry(partition).or_insert(topic);
            }
        }
        by_partition.into_values().collect()
    }

    fn add_clients(&self, workload: &mut Workload, class: usize) {
        let first = workload.topics.len();
        workload.topics.extend(self.topics_of(class));
        let topics: Vec<usize> = (first..workload.topics.len()).collect();
        let clients = CLIENTS_PER_NODE * self.setup.nodes;
        for client in 0..clients {
            let node = client % self.setup.nodes;
            workload.publishers.push(PublisherPlan {
                host: 0,
                topics: topics.clone(),
                pause_ms: (1000 * clients as u64 / self.setup.rate).max(1),
                burst: 1,
                body_bytes: 2 * self.setup.message_bytes,
                large_percent: 0,
                many_percent: 0,
                ttl_percent: 0,
                ttl_ms: 0,
                client: ClientKnobs::with_defaults(node),
            });
            // Neighbours share a topic, so each topic has subscribers at two nodes.
            let followed = topics.iter().cycle().skip(client).take(topics.len().min(2));
            workload.subscribers.push(subscriber(node, followed));
        }
        workload.subscribers.push(SubscriberPlan { starts_at_end: true, ..subscriber(0, topics.iter()) });
    }
}

/// A topic that matches a pattern. For higher numbers, a final `>` stands for more segments, which avoids
/// classes such as `*`.
fn example_topic(pattern: &str, number: usize) -> String {
    let segments = pattern.split('.').map(|segment| match segment {
        ">" => format!("t{number}{}", ".x".repeat(number / 25)),
        _ if segment == "*" || segment.starts_with('{') => format!("t{number}"),
        _ => segment.to_owned(),
    });
    segments.collect::<Vec<_>>().join(".")
}

fn subscriber<'a>(node: usize, topics: impl Iterator<Item = &'a usize>) -> SubscriberPlan {
    let subscription = |topic: &usize| SubscriptionPlan {
        target: Target::Topic(*topic),
        start: StartPlan::First,
        manual_acks: false,
    };
    SubscriberPlan {
        host: 1,
        subscriptions: topics.map(subscription).collect(),
        stored: false,
        start_ms: 0,
        starts_at_end: false,
        handle_ms: 0,
        client: ClientKnobs::with_defaults(node),
    }
}
