//! P4, no duplicates: a subscription receives each message once, over all connections and processes, unless a
//! new process resumes before it. A message is stored at one position, however often it was sent.
//!
//! The window of deduplication ends with the generation. A node refuses a later retry of the client library, but cannot tell that an
//! HTTP request is a retry. So the message of such a request may be stored once in each generation. The same holds for a
//! publish that an MQTT client repeats at QoS 2. At QoS 1, each repetition may be stored.
//!
//! A partition on disk that continues with a copy (D19) has its messages again in the new generation, at the same offsets.

use super::mqtt::Publishes;
use crate::history::{Entry, Failure, PublishId, What};
use crate::plan::Plan;
use multibeam_wire::{Generation, Offset, Position};
use std::collections::BTreeMap;

const ORACLE: &str = "P4";

/// A message: publish and topic. A publish with several keys makes one message per topic.
/// If it may be stored several times, what tells the copies apart belongs to it too.
type MessageId = (PublishId, usize, Option<Generation>, Option<Offset>);

fn message_id(
    plan: &Plan,
    mqtt: &Publishes,
    publish: PublishId,
    topic: usize,
    position: Position,
) -> MessageId {
    let generation =
        (plan.posts(publish.publisher) || mqtt.is_repeated(publish)).then_some(position.generation);
    (publish, topic, generation, mqtt.has_copies(publish).then_some(position.offset))
}

#[must_use]
pub fn check(plan: &Plan, history: &[Entry]) -> Vec<Failure> {
    let mut checker = Checker { mqtt: Publishes::of(plan, history), ..Checker::default() };
    for entry in history {
        if let Err(detail) = checker.entry(plan, entry) {
            return vec![Failure::new(ORACLE, format!("at {} us: {detail}", entry.time_us))];
        }
    }
    Vec::new()
}

#[derive(Default)]
struct Checker {
    mqtt: Publishes,
    topics: BTreeMap<PublishId, Vec<usize>>,
    place: BTreeMap<MessageId, (u32, Position)>,
    got: BTreeMap<usize, BTreeMap<MessageId, (u32, Position)>>,
}

impl Checker {
    fn entry(&mut self, plan: &Plan, entry: &Entry) -> Result<(), String> {
        match &entry.what {
            What::Invoke { publish, topics, .. } => {
                self.topics.insert(*publish, topics.clone());
            }
            What::Ended { publish, receipts, .. } => {
                let topics = self.topics.get(publish).cloned().unwrap_or_default();
                for (topic, (partition, position)) in topics.iter().zip(receipts) {
                    if let Some(place) = plan.place(*topic, *partition, *position) {
                        self.check_position(
                            plan,
                            message_id(plan, &self.mqtt, *publish, *topic, place.1),
                            place,
                        )?;
                    }
                }
            }
            What::Subscribe { subscription, after, .. } => {
                // A new process receives everything after its cursor again.
                let got = self.got.entry(*subscription).or_default();
                got.retain(|_, (partition, position)| {
                    let after = after.as_ref().and_then(|after| after.get(partition));
                    after.is_some_and(|after| *position <= *after)
                });
            }
            What::Delivered {
                subscription,
                topic: Some(topic),
                partition,
                position,
                publish: Some(publish),
            } => {
                let message = message_id(plan, &self.mqtt, *publish, *topic, *position);
                let place = (*partition, *position);
                self.check_position(plan, message, place)?;
                let generation = message.2.or(plan.may_relabel(*topic).then_some(position.generation));
                let message = (message.0, message.1, generation, message.3);
                if self.got.entry(*subscription).or_default().insert(message, place).is_some() {
                    return Err(format!(
                        "subscription {subscription} received {message:?} twice, again at {position}"
                    ));
                }
            }
            What::Delivered { .. }
            | What::Subscribed { .. }
            | What::Gap { .. }
            | What::Over { .. }
            | What::Progress { .. }
            | What::Sent { .. }
            | What::Refused { .. }
            | What::Blamed { .. }
            | What::Killed { .. }
            | What::HostileEnd(_)
            | What::Mqtt(_)
            | What::Restored
            | What::Paused(_)
            | What::Healed => {}
        }
        Ok(())
    }

    fn check_position(
        &mut self,
        plan: &Plan,
        message: MessageId,
        place: (u32, Position),
    ) -> Result<(), String> {
        let first = *self.place.entry(message).or_insert(place);
        let is_relabelled =
            plan.may_relabel(message.1) && (first.0, first.1.offset) == (place.0, place.1.offset);
        if first == place || is_relabelled {
            Ok(())
        } else {
            Err(format!("{message:?} is stored at {first:?} and at {place:?}"))
        }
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
        !check(&fixture::plan(), &history(before.chain(what))).is_empty()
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
