//! P2, P3 and P4 for the MQTT devices.
//!
//! - A receiver gets each message that became due while it was subscribed, or a true gap for that message.
//! - At QoS 2 it gets no message twice.
//! - The will of a device never arrives after that device has announced a later connection.
//!
//! A receiver that is told of the loss of its session begins anew. `p1_sessions` judges that loss.

use super::Anomaly;
use crate::history::{DeviceEvent, DeviceMessage, Entry, Facts, Failure, MessageKind, Period, What};
use crate::plan::{Plan, class_of};
use multibeam_wire::Position;
use multibeam_wire::mqtt::Qos;
use std::collections::{BTreeMap, BTreeSet};

pub(crate) const ORACLE: &str = "devices";

/// Checks a history in which the receivers have had the time to get all messages.
#[must_use]
pub fn check(plan: &Plan, history: &[Entry], facts: &Facts) -> Vec<Failure> {
    let failure = match Ledger::of(plan, history, facts) {
        Ok(ledger) => ledger.missing().into_iter().next(),
        Err(detail) => Some(detail),
    };
    failure.map(|detail| Failure::new(ORACLE, detail)).into_iter().collect()
}

/// Describes each message that a receiver still has to get.
///
/// # Errors
/// A receiver has got a message that it must not get.
pub fn missing(plan: &Plan, history: &[Entry], facts: &Facts) -> Result<Vec<String>, String> {
    // The final check counts the allowed anomalies.
    let facts = facts.clone();
    Ok(Ledger::of(plan, history, &facts)?.missing())
}

struct Message<'a> {
    sent: &'a DeviceMessage,
    sent_us: u64,
    /// Since when its receivers may expect it.
    due_us: Option<u64>,
    is_abandoned: bool,
    /// It may be stored several times.
    positions: Vec<Position>,
    /// The receivers that were subscribed when it was sent, and have kept their sessions.
    owed_to: BTreeMap<usize, Subscription>,
    received_by: BTreeSet<usize>,
}

#[derive(Clone, Copy)]
struct Subscription {
    /// The partition of the receiver's session.
    session: u32,
    /// The time of the last SUBACK.
    confirmed_us: u64,
}

struct Gap {
    time_us: u64,
    partition: u32,
    from: Position,
    to: Position,
}

#[derive(Default)]
struct Receiver {
    subscription: Option<Subscription>,
    gaps: Vec<Gap>,
    /// The latest connection that each device has announced.
    online: BTreeMap<usize, u64>,
}

struct Ledger<'a> {
    plan: &'a Plan,
    facts: &'a Facts,
    messages: BTreeMap<&'a str, Message<'a>>,
    receivers: BTreeMap<usize, Receiver>,
    /// The number of messages that were sent to each topic.
    counts: BTreeMap<&'a str, u32>,
    is_finished: bool,
}

impl<'a> Ledger<'a> {
    fn of(plan: &'a Plan, history: &'a [Entry], facts: &'a Facts) -> Result<Self, String> {
        let mut ledger = Self {
            plan,
            facts,
            messages: BTreeMap::new(),
            receivers: BTreeMap::new(),
            counts: BTreeMap::new(),
            is_finished: false,
        };
        for Entry { time_us, what } in history {
            if let What::Device(event) = what {
                ledger.add(event, *time_us).map_err(|detail| format!("at {time_us} us: {detail}"))?;
            }
        }
        Ok(ledger)
    }

    fn add(&mut self, event: &'a DeviceEvent, now_us: u64) -> Result<(), String> {
        match event {
            DeviceEvent::Sent(sent) => self.add_message(sent, now_us),
            // The run does not wait for the receivers of these messages any more.
            DeviceEvent::Due { .. } | DeviceEvent::Stored { .. } if self.is_finished => {}
            DeviceEvent::Due { payload } => _ = self.message(payload)?.due_us.get_or_insert(now_us),
            DeviceEvent::Finished => self.is_finished = true,
            DeviceEvent::Abandoned { payload } => self.message(payload)?.is_abandoned = true,
            DeviceEvent::Stored { payload, position } => self.message(payload)?.positions.push(*position),
            DeviceEvent::Subscribed { receiver, session } => {
                let subscription = Subscription { session: *session, confirmed_us: now_us };
                self.receivers.entry(*receiver).or_default().subscription = Some(subscription);
            }
            DeviceEvent::SessionEnded { receiver } => {
                self.receivers.remove(receiver);
                for message in self.messages.values_mut() {
                    message.owed_to.remove(receiver);
                }
            }
            DeviceEvent::Received { receiver, payload, qos } => {
                self.receive(*receiver, payload, *qos, now_us)?
            }
            DeviceEvent::Discarded { receiver, payload, held_since_us } => {
                // A session that has gone back has forgotten which packet ids the client holds, and uses them
                // for other messages.
                let facts = self.facts;
                let message = self.message(payload)?;
                if let Some(&Subscription { session: partition, .. }) = message.owed_to.get(receiver)
                    && !message.received_by.contains(receiver)
                    && (Anomaly::SessionWentBack { partition, period: Period::new(*held_since_us, now_us) })
                        .applies(facts)
                {
                    message.owed_to.remove(receiver);
                }
            }
            &DeviceEvent::Gap { receiver, partition, from, to, .. } => {
                self.receivers.entry(receiver).or_default().gaps.push(Gap {
                    time_us: now_us,
                    partition,
                    from,
                    to,
                });
            }
        }
        Ok(())
    }

    fn add_message(&mut self, sent: &'a DeviceMessage, sent_us: u64) {
        let subscribed =
            self.receivers.iter().filter_map(|(index, receiver)| Some((*index, receiver.subscription?)));
        let message = Message {
            sent,
            sent_us,
            due_us: None,
            is_abandoned: false,
            positions: Vec::new(),
            owed_to: subscribed.collect(),
            received_by: BTreeSet::new(),
        };
        self.messages.insert(&sent.payload, message);
        *self.counts.entry(&sent.topic).or_default() += 1;
    }

    fn message(&mut self, payload: &str) -> Result<&mut Message<'a>, String> {
        self.messages.get_mut(payload).ok_or_else(|| format!("{payload:?} was never published"))
    }

    fn receive(&mut self, receiver: usize, payload: &str, qos: Qos, now_us: u64) -> Result<(), String> {
        let is_new = self.message(payload)?.received_by.insert(receiver);
        let message = &self.messages[payload];
        if !is_new && qos == Qos::ExactlyOnce && !self.may_repeat(message, receiver, now_us) {
            return Err(format!("receiver {receiver} got {payload:?} twice at QoS 2"));
        }
        match message.sent.kind {
            MessageKind::Online { device, connection } => {
                let latest = self.receivers.entry(receiver).or_default().online.entry(device).or_default();
                *latest = connection.max(*latest);
            }
            // The workers get their messages at QoS 1, and in no common order.
            MessageKind::DeviceWill { device, connection } if is_new && qos == Qos::ExactlyOnce => {
                let latest = self.receivers.get(&receiver).and_then(|own| own.online.get(&device));
                if let Some(latest) = latest.filter(|latest| connection < **latest)
                    && !message.is_abandoned
                    && !self.may_repeat(message, receiver, now_us)
                {
                    return Err(format!(
                        "receiver {receiver} got {payload:?} after \"online {device} {latest}\""
                    ));
                }
            }
            MessageKind::AtLeastOnce
            | MessageKind::ExactlyOnce { .. }
            | MessageKind::DeviceWill { .. }
            | MessageKind::Will => {}
        }
        Ok(())
    }

    /// Whether one of the three partitions that keep a message from being repeated has lost its state.
    fn may_repeat(&self, message: &Message<'_>, receiver: usize, now_us: u64) -> bool {
        let period = Period::new(message.sent_us, now_us);
        let own = self.receivers.get(&receiver).and_then(|receiver| receiver.subscription);
        Anomaly::GenerationEnded { partition: message.sent.partition, period }.applies(self.facts)
            || Anomaly::SessionLost { partition: message.sent.session, period }.applies(self.facts)
            || own.is_some_and(|own| {
                Anomaly::SessionWentBack { partition: own.session, period }.applies(self.facts)
            })
    }

    fn missing(&self) -> Vec<String> {
        let mut missing = Vec::new();
        for (payload, message) in self.messages.iter().filter(|(_, message)| message.due_us.is_some()) {
            for (receiver, subscription) in &message.owed_to {
                if !message.received_by.contains(receiver)
                    && !self.has_true_gap(message, *receiver)
                    && !self.was_dropped_by_a_session(message, *subscription)
                {
                    let Message { sent_us, positions, .. } = message;
                    missing.push(format!(
                        "receiver {receiver} has got neither {payload:?} (sent at {sent_us} us, stored at \
                         {positions:?}) nor a true gap"
                    ));
                }
            }
        }
        missing
    }

    fn has_true_gap(&self, message: &Message<'_>, receiver: usize) -> bool {
        let covers = |gap: &&Gap| {
            let is_within = |position: &Position| gap.from < *position && *position <= gap.to;
            // The native subscriber may have missed the message as well.
            let is_in_range = message.positions.is_empty() || message.positions.iter().any(is_within);
            gap.partition == message.sent.partition && gap.time_us >= message.sent_us && is_in_range
        };
        let is_true = |gap: &Gap| {
            let partition = gap.partition;
            let period = Period::new(message.sent_us, gap.time_us);
            self.may_overflow(&message.sent.topic)
                || Anomaly::GenerationEnded { partition, period }.applies(self.facts)
                || Anomaly::BudgetFull { partition, period }.applies(self.facts)
        };
        self.receivers.get(&receiver).is_some_and(|receiver| receiver.gaps.iter().filter(covers).any(is_true))
    }

    /// Whether a topic has had more messages than its class retains. Repeats may double their number.
    fn may_overflow(&self, topic: &str) -> bool {
        let class = &self.plan.node.classes[class_of(&self.plan.node.classes, topic)];
        class.effective_burst_ms() == 0 && 2 * self.counts[topic] > class.messages
    }

    /// Whether a session has lost state that the message depended on.
    fn was_dropped_by_a_session(&self, message: &Message<'_>, subscription: Subscription) -> bool {
        let partition = message.sent.session;
        let by_sender = match message.sent.kind {
            MessageKind::AtLeastOnce | MessageKind::Online { .. } => false,
            // The session may take the message for a repeat of the last one with its packet id.
            MessageKind::ExactlyOnce { id_used_us } => {
                let period = Period::new(id_used_us, message.due_us.unwrap_or(u64::MAX));
                Anomaly::SessionWentBack { partition, period }.applies(self.facts)
            }
            MessageKind::DeviceWill { .. } | MessageKind::Will => {
                Anomaly::SessionLost { partition, period: Period::since(message.sent_us) }.applies(self.facts)
            }
        };
        // The session of the receiver may have gone back to the time before its subscription.
        let period = Period::since(subscription.confirmed_us);
        by_sender || Anomaly::SessionWentBack { partition: subscription.session, period }.applies(self.facts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Fact;
    use crate::oracles::fixture::{self, PARTITION, at};
    use multibeam_wire::{GapReason, Generation};

    const SESSIONS: u32 = 7;

    /// Receiver 0 subscribes, and then the message "m" is sent, acknowledged and stored at offset 5.
    fn passes(rest: impl IntoIterator<Item = DeviceEvent>, fact: Option<Fact>) -> bool {
        let payload = || "m".to_owned();
        let kind = MessageKind::ExactlyOnce { id_used_us: 0 };
        let message = DeviceMessage {
            payload: payload(),
            topic: "a".to_owned(),
            partition: PARTITION,
            session: SESSIONS,
            kind,
        };
        let first = [
            DeviceEvent::Subscribed { receiver: 0, session: SESSIONS },
            DeviceEvent::Sent(message),
            DeviceEvent::Due { payload: payload() },
            DeviceEvent::Stored { payload: payload(), position: at(5) },
        ];
        let facts = Facts::default();
        if let Some(fact) = fact {
            facts.record(fact, Period::at(3));
        }
        let mut plan = fixture::plan();
        plan.node.classes[0].messages = 100;
        check(&plan, &fixture::history(first.into_iter().chain(rest).map(What::Device)), &facts).is_empty()
    }

    fn received() -> DeviceEvent {
        DeviceEvent::Received { receiver: 0, payload: "m".to_owned(), qos: Qos::ExactlyOnce }
    }

    fn gap(from: u64, to: u64) -> DeviceEvent {
        DeviceEvent::Gap {
            receiver: 0,
            partition: PARTITION,
            from: at(from),
            to: at(to),
            reason: GapReason::Overflow,
        }
    }

    #[test]
    fn wrong_clock_does_not_anomaly_a_missing_message() {
        assert!(passes([received()], None));
        assert!(!passes([], Some(Fact::ClockWrong { node: 0 })));
    }

    #[test]
    fn gap_has_to_cover_the_message_and_to_have_a_cause() {
        let full = Some(Fact::MessageBudgetFull { partition: PARTITION });
        assert!(passes([gap(4, 5)], full));
        assert!(!passes([gap(5, 9)], full));
        assert!(!passes([gap(4, 5)], None));
    }

    #[test]
    fn repeat_at_qos_2_needs_a_partition_that_has_lost_its_state() {
        let ended =
            |partition| Some(Fact::GenerationEnded { partition, next: Generation(2), has_copy: true });
        assert!(passes([received(), received()], ended(SESSIONS)));
        assert!(!passes([received(), received()], ended(SESSIONS + 1)));
    }
}
