//! What is particular to MQTT in P2 and P4. `p3_gaps/mqtt.rs` has the same for P3.
//!
//! A publisher repeats what is not acknowledged, and at QoS 1 each repetition may be stored. The first copies
//! of its messages are still in order, and so are the last ones. A subscriber gets no positions, so its
//! messages are compared with those that other clients have seen.

use super::{Anomaly, p3_gaps};
use crate::history::{End, Entry, Facts, Failure, MqttEvent, Period, PublishId, What};
use crate::plan::Plan;
use multibeam_wire::Position;
use multibeam_wire::mqtt::Qos;
use std::collections::BTreeMap;

/// The publishes of a history, with what MQTT adds to them.
#[derive(Default)]
pub(super) struct Publishes {
    all: BTreeMap<PublishId, Published>,
}

#[derive(Clone, Copy, Default)]
struct Published {
    /// Index of the call in the history.
    invoked: usize,
    /// The times of the call and of its result.
    invoked_us: u64,
    ended_us: Option<u64>,
    ttl_ms: Option<u64>,
    /// The sessions that its publisher had begun by then.
    session: usize,
    repeats: usize,
    /// It was repeated at QoS 1.
    has_copies: bool,
    is_stored: bool,
}

impl Publishes {
    pub(super) fn of(plan: &Plan, history: &[Entry]) -> Self {
        let mut all = BTreeMap::<PublishId, Published>::new();
        let mut sessions = BTreeMap::<usize, usize>::new();
        for (invoked, entry) in history.iter().enumerate() {
            if let What::Invoke { publish, ttl_ms, .. } = entry.what {
                let session = sessions.get(&publish.publisher).copied().unwrap_or_default();
                all.insert(
                    publish,
                    Published { invoked, invoked_us: entry.time_us, ttl_ms, session, ..Published::default() },
                );
            } else if let What::Ended { publish, end, .. } = entry.what {
                let published = all.entry(publish).or_default();
                published.is_stored = end == End::Stored;
                published.ended_us = Some(entry.time_us);
            } else if let What::Mqtt(MqttEvent::NewSession { publisher }) = entry.what {
                *sessions.entry(publisher).or_default() += 1;
            } else if let What::Mqtt(MqttEvent::Repeated { publish }) = entry.what {
                let published = all.entry(publish).or_default();
                published.repeats += 1;
                published.has_copies =
                    plan.mqtt_publisher(publish.publisher).is_some_and(|knobs| knobs.qos == 1);
            }
        }
        Self { all }
    }

    fn get(&self, publish: PublishId) -> Published {
        self.all.get(&publish).copied().unwrap_or_default()
    }

    /// Messages are in order only within one session of their publisher. It is 0 without MQTT.
    pub(super) fn session(&self, publish: PublishId) -> usize {
        self.get(publish).session
    }

    /// Whether it was repeated. At QoS 2 it is then stored once in each generation, like an HTTP request.
    pub(super) fn is_repeated(&self, publish: PublishId) -> bool {
        self.get(publish).repeats > 0
    }

    /// Whether it may be stored several times in one generation.
    pub(super) fn has_copies(&self, publish: PublishId) -> bool {
        self.get(publish).has_copies
    }
}

#[must_use]
pub fn check(plan: &Plan, history: &[Entry], facts: &Facts) -> Vec<Failure> {
    let publishes = Publishes::of(plan, history);
    let checked = check_copies(plan, history, facts, &publishes)
        .and_then(|()| check_subscribers(plan, history, facts, &publishes));
    checked.err().into_iter().collect()
}

/// The stored messages that a subscription with positions has received since its last gap.
#[derive(Default)]
struct Stretch {
    /// Index in the history at which it began. It has all copies of the messages that were published later.
    began: usize,
    /// By topic and position.
    messages: BTreeMap<(usize, Position), PublishId>,
}

fn check_copies(plan: &Plan, history: &[Entry], facts: &Facts, publishes: &Publishes) -> Result<(), Failure> {
    let mut stretches = BTreeMap::<usize, Stretch>::new();
    for (index, entry) in history.iter().enumerate() {
        if let What::Subscribed { subscription, .. } | What::Gap { subscription, .. } = entry.what {
            if let Some(ended) =
                stretches.insert(subscription, Stretch { began: index, ..Stretch::default() })
            {
                ended.check(facts, publishes, false)?;
            }
        } else if let What::Over { subscription } = entry.what {
            stretches.remove(&subscription);
        } else if let What::Delivered {
            subscription,
            topic: Some(topic),
            position,
            publish: Some(publish),
            ..
        } = entry.what
            && let Some(stretch) = stretches.get_mut(&subscription)
            && publishes.get(publish).invoked > stretch.began
            && plan.mqtt_publisher(publish.publisher).is_some()
        {
            stretch.messages.insert((topic, position), publish);
        }
    }
    stretches.values().try_for_each(|stretch| stretch.check(facts, publishes, true))
}

impl Stretch {
    /// The last copies are known only if the stretch `is_last` in its subscription.
    fn check(&self, facts: &Facts, publishes: &Publishes, is_last: bool) -> Result<(), Failure> {
        if self.messages.is_empty() {
            return Ok(());
        }
        let mut copies = BTreeMap::<(usize, PublishId), Vec<Position>>::new();
        for ((topic, position), publish) in &self.messages {
            copies.entry((*topic, *publish)).or_default().push(*position);
        }
        let stream = |topic: usize, id: PublishId| (topic, id.publisher, id.process, publishes.session(id));
        for ((&(topic, earlier), first), (&(next_topic, later), second)) in
            copies.iter().zip(copies.iter().skip(1))
        {
            if first.len() > 1 + publishes.get(earlier).repeats {
                return Err(Failure::new(
                    "P4",
                    format!("{earlier:?} is stored more often than it was sent: {first:?}"),
                ));
            }
            let invoked_us = publishes.get(earlier).invoked_us;
            // A filter gets no gap for the last copy if that was stored after the topic had moved.
            let is_complete = || {
                is_last
                    && publishes.get(later).is_stored
                    && !(Anomaly::TopicLeft { topic, partition: None, period: Period::since(invoked_us) })
                        .applies(facts)
            };
            let is_overtaken =
                || first.first() > second.first() || (first.last() > second.last() && is_complete());
            if stream(topic, earlier) == stream(next_topic, later) && is_overtaken() {
                let detail =
                    format!("{earlier:?} is stored at {first:?}, and the later {later:?} at {second:?}");
                return Err(Failure::new("P2", detail));
            }
        }
        Ok(())
    }
}

/// What an MQTT subscription has received of one topic in its present session, apart from retained messages.
#[derive(Default)]
struct Received {
    /// When it first got each message.
    received_us: BTreeMap<PublishId, u64>,
    /// The highest position of a message at QoS 1 or 2.
    acknowledged: Position,
    /// When it got that message.
    acknowledged_us: u64,
    /// The present connection, and the position of its last message.
    connection: u64,
    last: Position,
}

fn check_subscribers(
    plan: &Plan,
    history: &[Entry],
    facts: &Facts,
    publishes: &Publishes,
) -> Result<(), Failure> {
    let known = p3_gaps::Known::of(plan, history, facts);
    let mut session_partitions = BTreeMap::new();
    let mut sessions = BTreeMap::<usize, BTreeMap<usize, Received>>::new();
    for entry in history {
        if let What::Mqtt(MqttEvent::Subscribe { subscription, session }) = entry.what {
            sessions.remove(&subscription);
            session_partitions.insert(subscription, session);
        }
        let What::Mqtt(MqttEvent::Received {
            subscription,
            connection,
            topic,
            publish,
            qos,
            is_retained: false,
        }) = entry.what
        else {
            continue;
        };
        // These may have other positions than the known one.
        if plan.posts(publish.publisher) || publishes.is_repeated(publish) {
            continue;
        }
        let fail = |oracle, what: &str| {
            let time_us = entry.time_us;
            Err(Failure::new(
                oracle,
                format!("at {time_us} us: MQTT subscription {subscription} received {publish:?} {what}"),
            ))
        };
        let received = sessions.entry(subscription).or_default().entry(topic).or_default();
        let first_us = received.received_us.get(&publish).copied();
        received.received_us.entry(publish).or_insert(entry.time_us);
        let is_new = first_us.is_none();
        let place = known.position_of.get(&(publish, topic)).copied();
        // A partition that continues with a copy has the message at two positions (D19), and an MQTT
        // subscriber cannot tell which of them it has got.
        let may_be_copy = || {
            place.is_some_and(|(partition, _)| {
                Anomaly::RepeatedByCopy {
                    partition,
                    period: Period::since(publishes.get(publish).invoked_us),
                }
                .applies(facts)
            })
        };
        let went_back = |since_us| {
            let period = Period::new(since_us, entry.time_us);
            Anomaly::SessionWentBack { partition: session_partitions[&subscription], period }.applies(facts)
        };
        if first_us.is_some_and(|first_us| qos == Qos::ExactlyOnce && !went_back(first_us) && !may_be_copy())
        {
            return fail("P4", "twice at QoS 2");
        }
        let Some((_, position)) = place else { continue };
        if received.connection == connection && position <= received.last && !may_be_copy() {
            return fail("P2", &format!("at {position}, after {} on the same connection", received.last));
        }
        // Nodes differ in the age of a message, and in what they keep beyond the retention. One may have
        // skipped it with a gap, before another sends the unacknowledged messages around it again. The order
        // on each connection is checked above.
        let Published { invoked_us, ttl_ms, .. } = publishes.get(publish);
        let expires_us =
            |ttl_ms| invoked_us + p3_gaps::earliest_us(plan, plan.class(topic).is_on_disk, ttl_ms);
        let may_be_skipped = || {
            let has_expired = ttl_ms.is_some_and(|ttl_ms| expires_us(ttl_ms) <= received.acknowledged_us);
            plan.cluster.nodes > 1
                && (has_expired || !known.is_retained((publish, topic), received.acknowledged_us))
        };
        let is_late = qos > Qos::AtMostOnce && is_new && position < received.acknowledged;
        if is_late && !may_be_skipped() && !may_be_copy() && !went_back(received.acknowledged_us) {
            return fail("P2", &format!("at {position} for the first time, after {}", received.acknowledged));
        }
        received.connection = connection;
        received.last = position;
        if qos > Qos::AtMostOnce && position > received.acknowledged {
            received.acknowledged = position;
            received.acknowledged_us = entry.time_us;
        }
    }
    Ok(())
}
