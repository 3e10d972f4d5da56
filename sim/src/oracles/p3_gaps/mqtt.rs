//! Part of P3: an MQTT subscription with a persistent session and a QoS above 0 receives each message, or a
//! gap on `$gap`. It also receives the retained message of each topic. A client that is told of the loss of
//! its session begins anew.

use super::known::{Known, MessageId};
use super::{Replays, SubscriptionLog, is_range};
use crate::history::{End, Entry, MqttEvent, PublishId, What};
use crate::plan::Target;
use multibeam_wire::{GapReason, Position};
use std::collections::{BTreeMap, BTreeSet};

/// The present session of a subscription.
struct Session {
    /// When the client began to subscribe.
    began_us: u64,
    /// Index of the SUBACK in the history.
    served: Option<usize>,
    got: BTreeSet<MessageId>,
    gaps: Vec<Gap>,
    /// Its messages with their times, in order.
    deliveries: Vec<(u64, MessageId)>,
    /// The time of its last message or gap.
    last_us: u64,
}

struct Gap {
    /// Index in the history.
    index: usize,
    time_us: u64,
    partition: u32,
    from: Position,
    to: Position,
    reason: GapReason,
}

impl Gap {
    fn is_range(&self, target: &Target) -> bool {
        is_range(target, self.from, self.to, Some(self.reason))
    }
}

/// Describes the first violation.
pub(super) fn check(known: &Known<'_>, history: &[Entry]) -> Option<String> {
    let mut sessions = BTreeMap::<usize, Session>::new();
    let mut retained = BTreeSet::new();
    for (index, &Entry { time_us, ref what }) in history.iter().enumerate() {
        let What::Mqtt(event) = what else { continue };
        match *event {
            MqttEvent::Retained { publish } => _ = retained.insert(publish),
            MqttEvent::Subscribe { subscription, .. } => {
                let session = Session {
                    began_us: time_us,
                    served: None,
                    got: BTreeSet::new(),
                    gaps: Vec::new(),
                    deliveries: Vec::new(),
                    last_us: time_us,
                };
                sessions.insert(subscription, session);
            }
            MqttEvent::Subscribed { subscription } => sessions.get_mut(&subscription)?.served = Some(index),
            MqttEvent::Received { subscription, topic, publish, is_retained, .. } => {
                if is_retained && !retained.contains(&publish) {
                    return Some(format!(
                        "subscription {subscription} received {publish:?} as a retained message"
                    ));
                }
                let session = sessions.get_mut(&subscription)?;
                session.got.insert((publish, topic));
                session.deliveries.push((time_us, (publish, topic)));
                session.last_us = time_us;
            }
            MqttEvent::Gap { subscription, partition, from, to, reason } => {
                let session = sessions.get_mut(&subscription)?;
                session.last_us = time_us;
                session.gaps.push(Gap { index, time_us, partition, from, to, reason });
            }
            MqttEvent::NewSession { .. } | MqttEvent::Repeated { .. } => {}
        }
    }
    sessions.iter().find_map(|(subscription, session)| {
        let checked = session.check(known, *subscription, &retained);
        checked.err().map(|detail| format!("MQTT subscription {subscription} {detail}"))
    })
}

impl Session {
    fn check(
        &self,
        known: &Known<'_>,
        subscription: usize,
        retained: &BTreeSet<PublishId>,
    ) -> Result<(), String> {
        let Some((interface, target)) = known.subscription(subscription) else { return Ok(()) };
        let Some(knobs) = interface.mqtt() else { return Ok(()) };
        // A message that is longer than the client allows is reported as a gap too.
        if !knobs.is_version_5 || knobs.packet_bytes_max.is_none() {
            self.check_reasons(known, subscription, target)?;
        }
        let Some(served) = self.served.filter(|_| knobs.is_durable()) else { return Ok(()) };
        for &(message, invoked) in
            known.acked.iter().filter(|(message, _)| known.plan.wants(target, message.1))
        {
            if invoked > served
                && !self.got.contains(&message)
                && !self.has_gap_for(known, target, message, invoked)
            {
                let place = known.position_of.get(&message);
                return Err(format!(
                    "received neither {message:?} at {place:?}, which was acknowledged, nor a gap"
                ));
            }
            if retained.contains(&message.0) && self.lacks_retained(known, message, retained) {
                return Err(format!("received neither the retained message {message:?} nor a later one"));
            }
        }
        Ok(())
    }

    fn check_reasons(&self, known: &Known<'_>, subscription: usize, target: &Target) -> Result<(), String> {
        let log = SubscriptionLog::new(subscription, target);
        // `has_gap_for` checks the messages that are missing from a range.
        self.gaps.iter().filter(|gap| !gap.is_range(target)).try_for_each(|gap| {
            let replays = Replays { now_us: gap.time_us, ..Replays::default() };
            log.gap(known, &replays, gap.partition, gap.from, gap.to, Some(gap.reason))
        })
    }

    fn has_gap_for(&self, known: &Known<'_>, target: &Target, message: MessageId, invoked: usize) -> bool {
        let place = known.position_of.get(&message).filter(|_| !known.repeated.contains(&message));
        self.gaps.iter().filter(|gap| gap.index > invoked).any(|gap| {
            place.is_none_or(|(partition, position)| {
                let is_of_it = gap.partition == *partition || gap.from.generation < gap.to.generation;
                is_of_it
                    && gap.from < *position
                    && *position <= gap.to
                    && (!gap.is_range(target)
                        || known.may_be_gone(message, self.passed_us(known, gap, *position)))
            })
        })
    }

    /// When the subscription had passed a position in the range of a gap, at the latest.
    fn passed_us(&self, known: &Known<'_>, gap: &Gap, position: Position) -> u64 {
        let is_later = |message: &MessageId| {
            let place = known.position_of.get(message).filter(|_| !known.repeated.contains(message));
            place.is_some_and(|(partition, own)| *partition == gap.partition && *own > position)
        };
        let mut later =
            self.deliveries.iter().filter(|(at_us, message)| *at_us >= gap.time_us && is_later(message));
        later.next().map_or(self.last_us, |(at_us, _)| *at_us)
    }

    /// Whether a retained message was stored before the subscription began and was never lost, and the
    /// subscription has got neither this nor a later one.
    fn lacks_retained(&self, known: &Known<'_>, message: MessageId, retained: &BTreeSet<PublishId>) -> bool {
        let ended = known.publishes.get(&message.0).and_then(|publish| publish.ended);
        let is_earlier = ended.is_some_and(|(at_us, end)| end == End::Stored && at_us < self.began_us);
        let Some(&(partition, position)) = known.position_of.get(&message).filter(|_| is_earlier) else {
            return false;
        };
        let may_replace = |other: &MessageId| {
            let is_older = known.position_of.get(other).is_some_and(|(_, own)| *own < position);
            other.1 == message.1
                && retained.contains(&other.0)
                && (!is_older || known.repeated.contains(other))
        };
        let has_gap = self.gaps.iter().any(|gap| gap.partition == partition);
        is_kept(known, partition, position)
            && !known.repeated.contains(&message)
            && !has_gap
            && !self.got.iter().any(may_replace)
            && !known.has_moved(message, u64::MAX)
    }
}

/// Whether a position is in the last generation of its partition.
fn is_kept(known: &Known<'_>, partition: u32, position: Position) -> bool {
    let last = known.by_position.range(..(partition + 1, Position::default())).next_back();
    last.is_some_and(|((_, last), _)| last.generation == position.generation)
}
