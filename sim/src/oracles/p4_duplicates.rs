//! P4, no duplicates: a subscription receives each message once, over all connections and processes, unless a
//! new process resumes before it. A message is stored at one position, however often it was sent.
//!
//! The window of deduplication ends with the generation. A node refuses a later retry of the client library,
//! but cannot tell that an HTTP request is a retry. So the message of such a request may be stored once in
//! each generation. The same holds for a publish that an MQTT client repeats at QoS 2. At QoS 1, each
//! repetition may be stored.
//!
//! A partition on disk that continues with a copy (D19) has its messages again in the new generation, at the
//! same offsets.

use super::Anomaly;
use super::mqtt::Publishes;
use crate::history::{Entry, Facts, Failure, Period, PublishId, What};
use crate::plan::Plan;
use multibeam_wire::Position;
use std::collections::{BTreeMap, BTreeSet};

const ORACLE: &str = "P4";

/// A message: publish and topic. A publish with several keys makes one message per topic.
type MessageId = (PublishId, usize);
/// A partition and a position in it.
type Place = (u32, Position);

#[must_use]
pub fn check(plan: &Plan, history: &[Entry], facts: &Facts) -> Vec<Failure> {
    let mut checker = Checker {
        plan,
        facts,
        mqtt: Publishes::of(plan, history),
        invoked: BTreeMap::new(),
        places: BTreeMap::new(),
        got: BTreeMap::new(),
    };
    for entry in history {
        if let Err(detail) = checker.entry(entry) {
            return vec![Failure::new(ORACLE, format!("at {} us: {detail}", entry.time_us))];
        }
    }
    Vec::new()
}

struct Checker<'a> {
    plan: &'a Plan,
    facts: &'a Facts,
    mqtt: Publishes,
    /// The topics of each publish, and the time of its call.
    invoked: BTreeMap<PublishId, (&'a [usize], u64)>,
    /// Where each message is known to be stored.
    places: BTreeMap<MessageId, BTreeSet<Place>>,
    /// The places of the messages that each subscription has received.
    got: BTreeMap<usize, BTreeSet<Place>>,
}

impl<'a> Checker<'a> {
    fn entry(&mut self, entry: &'a Entry) -> Result<(), String> {
        if let What::Invoke { publish, topics, .. } = &entry.what {
            self.invoked.insert(*publish, (topics, entry.time_us));
        } else if let What::Ended { publish, receipts, .. } = &entry.what {
            let (topics, _) = self.invoked.get(publish).copied().unwrap_or_default();
            for (topic, place) in topics.iter().zip(receipts) {
                self.add_place((*publish, *topic), *place, entry.time_us)?;
            }
        } else if let What::Subscribe { subscription, after, .. } = &entry.what {
            // A new process receives everything after its cursor again.
            self.got.entry(*subscription).or_default().retain(|(partition, position)| {
                let after = after.as_ref().and_then(|after| after.get(partition));
                after.is_some_and(|after| position <= after)
            });
        } else if let What::Delivered {
            subscription,
            topic: Some(topic),
            partition,
            position,
            publish: Some(publish),
        } = entry.what
        {
            self.add_place((publish, topic), (partition, position), entry.time_us)?;
            if !self.got.entry(subscription).or_default().insert((partition, position)) {
                return Err(format!("subscription {subscription} received {publish:?} twice at {position}"));
            }
        }
        Ok(())
    }

    fn add_place(&mut self, message: MessageId, place: Place, now_us: u64) -> Result<(), String> {
        // `mqtt.rs` counts the copies at QoS 1.
        if !self.places.entry(message).or_default().insert(place) || self.mqtt.has_copies(message.0) {
            return Ok(());
        }
        let mut others = self.places[&message].iter().filter(|other| **other != place);
        match others.find(|other| !self.may_be_at_both(message, [**other, place], now_us)) {
            Some(other) => Err(format!("{message:?} is stored at {other:?} and at {place:?}")),
            None => Ok(()),
        }
    }

    fn may_be_at_both(&self, (publish, topic): MessageId, mut places: [Place; 2], now_us: u64) -> bool {
        places.sort_by_key(|(_, position)| *position);
        let [(partition, first), (later_partition, again)] = places;
        if (partition, first.generation) == (later_partition, again.generation) {
            return false;
        }
        let is_copy = (partition, first.offset) == (later_partition, again.offset)
            && Anomaly::ContinuedWithCopy { partition, first: first.generation, again: again.generation }
                .applies(self.facts);
        let may_be_retried = self.plan.posts(publish.publisher) || self.mqtt.is_repeated(publish);
        let period = Period::new(self.invoked.get(&publish).map_or(0, |(_, at_us)| *at_us), now_us);
        let is_forgotten = || {
            Anomaly::RetryForgotten { partition, period }.applies(self.facts)
                || Anomaly::TopicLeft { topic, partition: Some(partition), period }.applies(self.facts)
        };
        // The parent may have split again since, so only one of the two has to be part of the undone split.
        let was_undone = |partition| Anomaly::SplitUndone { partition, period }.applies(self.facts);
        let is_copy_in_parent = || {
            first.offset == again.offset
                && first.generation < again.generation
                && [partition, later_partition].into_iter().any(was_undone)
        };
        is_copy || is_copy_in_parent() || (may_be_retried && is_forgotten())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Places;
    use crate::oracles::fixture::{self, at, delivered, history, subscribe};
    use crate::plan::Target;

    fn fails(what: impl IntoIterator<Item = What>) -> bool {
        let before = subscribe(0).into_iter().chain(subscribe(1));
        !check(&fixture::plan(), &history(before.chain(what)), &Facts::default()).is_empty()
    }

    #[test]
    fn single_deliveries_pass() {
        assert!(!fails([delivered(0, 1, 1), delivered(1, 1, 1), delivered(0, 2, 2)]));
    }

    #[test]
    fn second_delivery_fails() {
        assert!(fails([delivered(0, 1, 1), delivered(0, 1, 1)]));
    }

    #[test]
    fn redelivery_after_cursor_of_new_process_passes() {
        let resume = |offset| What::Subscribe {
            subscription: 0,
            target: Target::Topic(0),
            after: Some(Places::from([(fixture::PARTITION, at(offset))])),
            start: crate::plan::StartPlan::New,
        };
        assert!(!fails([delivered(0, 1, 1), resume(0), delivered(0, 1, 1)]));
        assert!(fails([delivered(0, 1, 1), resume(1), delivered(0, 1, 1)]));
    }

    #[test]
    fn message_at_two_positions_fails() {
        assert!(fails([delivered(0, 1, 1), delivered(1, 2, 1)]));
        assert!(fails([delivered(0, 1, 1), delivered(0, 2, 1)]));
    }
}
