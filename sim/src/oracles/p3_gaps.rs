//! P3, no silent gap: a subscription receives each message or a gap at its place, with a true reason.
//!
//! R14, a filter is the union of its topics: the same rules hold for each topic that it matches. `retention`
//! has the model of what a topic retains, and knows nothing of filters.
//!
//! Known messages are those that any subscription received and those with a receipt. What the node says about
//! predecessors is not used.

mod expiry;
mod known;
mod mqtt;
mod reasons;
mod retention;

use crate::history::{Entry, Facts, Failure, Period, Places, What};
use crate::oracles::Anomaly;
use crate::plan::{Plan, StartPlan, Target};
pub(super) use expiry::earliest_us;
pub(super) use known::{Known, MessageId};
use multibeam_wire::{GapReason, Position};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included};

const ORACLE: &str = "P3";

/// Checks a history in which every subscription has reached the end of its topics.
#[must_use]
pub fn check(plan: &Plan, history: &[Entry], facts: &Facts) -> Vec<Failure> {
    let known = Known::of(plan, history, facts);
    let mut failures = Vec::new();
    for (subscription, log) in subscription_logs(history) {
        let found = log.walk(&known).and_then(|last| log.acked(&known, &last));
        failures.extend(
            found.err().map(|detail| Failure::new(ORACLE, format!("subscription {subscription} {detail}"))),
        );
    }
    failures.extend(expiry::check(&known, history).map(|detail| Failure::new(ORACLE, detail)));
    failures.extend(mqtt::check(&known, history).map(|detail| Failure::new(ORACLE, detail)));
    failures.truncate(1);
    failures
}

/// Whether a gap names a range whose retained messages still follow, so that it leaves the position of its
/// subscription open.
pub(crate) fn is_range(target: &Target, from: Position, to: Position, reason: Option<GapReason>) -> bool {
    reason == Some(GapReason::Uncertain)
        && !matches!(target, Target::Topic(_))
        && from.generation == to.generation
}

/// Everything one subscription received.
struct SubscriptionLog {
    /// Its number in the history.
    subscription: usize,
    target: Target,
    /// Index of the entry at which the node first accepted it.
    served: Option<usize>,
    /// It was replaced before the history ended.
    over: bool,
    steps: Vec<Received>,
    got: BTreeSet<MessageId>,
}

struct Received {
    /// Index in the history.
    at: usize,
    time_us: u64,
    step: Step,
}

enum Step {
    /// A process resumes after these positions. Without any it starts afresh, and earlier messages do not
    /// count.
    Resume(Option<Places>),
    /// The node accepted the subscription.
    Begin {
        from: Places,
        head: Places,
        start: StartPlan,
    },
    Progress {
        partition: u32,
        to: Position,
    },
    Message {
        topic: Option<usize>,
        partition: u32,
        position: Position,
    },
    Gap {
        partition: u32,
        from: Position,
        to: Position,
        reason: Option<GapReason>,
    },
}

/// What a filter has to deliver of the messages that were stored before it began.
#[derive(Default)]
struct Replays {
    /// For each partition, the last of those messages and the start of the subscription.
    of_partition: BTreeMap<u32, (Position, StartPlan)>,
    /// Topics of which the present process has received a message, with its partition. A topic that has moved
    /// begins in each separately.
    begun: BTreeSet<(u32, usize)>,
    /// Partitions in which the subscription has had a gap.
    with_gap: BTreeSet<u32>,
    /// The gaps so far for which [`is_range`] holds.
    ranges: Vec<(u32, Position, Position)>,
    now_us: u64,
}

impl Replays {
    /// As [`Replays::may_omit`]. A subscription that starts with the first message has to get a gap first, so
    /// that it can tell that its beginning is gone.
    fn may_pass(&self, known: &Known<'_>, partition: u32, position: Position, message: MessageId) -> bool {
        let is_from_first =
            self.of_partition.get(&partition).is_some_and(|(_, start)| *start == StartPlan::First);
        let lacks_gap =
            is_from_first && !self.with_gap.contains(&partition) && known.is_remembered(message, self.now_us);
        let is_in = |(of, from, to): &(u32, Position, Position)| {
            *of == partition && *from < position && position <= *to
        };
        let is_reported = || self.ranges.iter().any(is_in) && known.may_be_gone(message, self.now_us);
        (!lacks_gap && self.may_omit(known, partition, position, message)) || is_reported()
    }

    /// Whether a subscription to the topic of a message could have started after it.
    fn may_omit(&self, known: &Known<'_>, partition: u32, position: Position, message: MessageId) -> bool {
        match self.of_partition.get(&partition).filter(|(head, _)| position <= *head) {
            None | Some((_, StartPlan::New)) => false,
            Some((_, StartPlan::First)) => {
                !self.begun.contains(&(partition, message.1))
                    && !known.is_retained_for_filter(message, self.now_us)
            }
            Some((_, StartPlan::Last)) => {
                known.may_be_replaced(message, self.now_us)
                    || !known.is_retained_for_filter(message, self.now_us)
            }
        }
    }
}

fn subscription_logs(history: &[Entry]) -> BTreeMap<usize, SubscriptionLog> {
    let mut subscription_logs: BTreeMap<usize, SubscriptionLog> = BTreeMap::new();
    let mut start_of = BTreeMap::new();
    for (at, entry) in history.iter().enumerate() {
        let (subscription, step) = match &entry.what {
            What::Subscribe { subscription, target, after, start } => {
                subscription_logs
                    .entry(*subscription)
                    .or_insert_with(|| SubscriptionLog::new(*subscription, target));
                start_of.insert(*subscription, if after.is_none() { *start } else { StartPlan::New });
                (subscription, Step::Resume(after.clone()))
            }
            What::Subscribed { subscription, from, head } => {
                let start = start_of.get(subscription).copied().unwrap_or(StartPlan::New);
                (subscription, Step::Begin { from: from.clone(), head: head.clone(), start })
            }
            What::Progress { subscription, partition, to } => {
                (subscription, Step::Progress { partition: *partition, to: *to })
            }
            What::Delivered { subscription, topic, partition, position, publish } => {
                if let (Some(log), Some(publish), Some(topic)) =
                    (subscription_logs.get_mut(subscription), publish, topic)
                {
                    log.got.insert((*publish, *topic));
                }
                (subscription, Step::Message { topic: *topic, partition: *partition, position: *position })
            }
            What::Gap { subscription, partition, from, to, reason } => {
                let partition = *partition;
                let from = *from;
                let to = *to;
                let reason = *reason;
                (subscription, Step::Gap { partition, from, to, reason })
            }
            What::Over { subscription } => {
                if let Some(log) = subscription_logs.get_mut(subscription) {
                    log.over = true;
                }
                continue;
            }
            What::Invoke { .. }
            | What::Ended { .. }
            | What::Sent { .. }
            | What::Refused { .. }
            | What::Blamed { .. }
            | What::Killed { .. }
            | What::HostileEnd(_)
            | What::Mqtt(_)
            | What::Session { .. }
            | What::Device(_)
            | What::Channel { .. }
            | What::DeliveredAfterExpiry { .. }
            | What::Healed => continue,
        };
        let Some(log) = subscription_logs.get_mut(subscription) else { continue };
        match &step {
            Step::Resume(None) => log.served = None,
            Step::Begin { .. } => {
                log.served.get_or_insert(at);
            }
            Step::Resume(Some(_)) | Step::Progress { .. } | Step::Message { .. } | Step::Gap { .. } => {}
        }
        log.steps.push(Received { at, time_us: entry.time_us, step });
    }
    subscription_logs
}

impl SubscriptionLog {
    fn new(subscription: usize, target: &Target) -> Self {
        Self {
            subscription,
            target: target.clone(),
            served: None,
            over: false,
            steps: Vec::new(),
            got: BTreeSet::new(),
        }
    }

    /// Checks that no known message was skipped without a gap. Returns the last positions.
    fn walk(&self, known: &Known<'_>) -> Result<Places, String> {
        let mut last = Places::new();
        // Positions after which a gap has reported all that is missing, as their topic went to another
        // partition.
        let mut moved_from = BTreeSet::new();
        let mut replays = Replays::default();
        for Received { time_us, step, .. } in &self.steps {
            replays.now_us = *time_us;
            match step {
                Step::Resume(None) => {
                    last = Places::new();
                    replays = Replays::default();
                }
                Step::Resume(Some(after)) => {
                    for (partition, position) in after {
                        if let Some(last) = last.get(partition).filter(|last| *last < position) {
                            self.nothing_between(known, &replays, *partition, *last, *position)?;
                        }
                    }
                    last = after.clone();
                    replays.begun.clear();
                }
                Step::Begin { from, head, start } => {
                    for (partition, from) in from {
                        if last.contains_key(partition) {
                            continue;
                        }
                        self.begins(known, *partition, *from, *start, *time_us)?;
                        // A subscription to a topic that is told at once where its first message is has no
                        // replay.
                        if !matches!(self.target, Target::Topic(_)) || from.offset.0 == 0 {
                            replays.of_partition.insert(*partition, (head[partition], *start));
                        }
                        last.insert(*partition, *from);
                    }
                }
                Step::Progress { partition, to } => {
                    let before = last.insert(*partition, *to).unwrap_or(*to);
                    if before.generation != to.generation {
                        return Err(format!(
                            "went from {before} to {to} without a gap for the new generation"
                        ));
                    }
                    self.nothing_between(known, &replays, *partition, before, *to)?;
                }
                Step::Gap { partition, from, to, reason } => {
                    let before = *last.entry(*partition).or_insert(*from);
                    if matches!(self.target, Target::Topic(_)) && from.generation < to.generation {
                        moved_from.insert(*from);
                    }
                    // After a restore from a backup, a later class may get the number of that partition
                    // again.
                    if before < *from && !moved_from.contains(&before) {
                        self.nothing_between(known, &replays, *partition, before, *from)?;
                    }
                    replays.with_gap.insert(*partition);
                    if is_range(&self.target, *from, *to, *reason) {
                        replays.ranges.push((*partition, *from, *to));
                        last.insert(*partition, before.max(*from));
                    } else {
                        self.gap(known, &replays, *partition, before.max(*from), *to, *reason)?;
                        last.insert(*partition, *to);
                    }
                }
                Step::Message { topic, partition, position } => {
                    if let Some(last) = last.get(partition) {
                        self.step(known, &replays, *partition, *last, *position)?;
                    }
                    replays.begun.extend(topic.map(|topic| (*partition, topic)));
                    last.insert(*partition, *position);
                }
            }
        }
        Ok(last)
    }

    fn step(
        &self,
        known: &Known<'_>,
        replays: &Replays,
        partition: u32,
        last: Position,
        next: Position,
    ) -> Result<(), String> {
        if last.generation != next.generation {
            return Err(format!("went from {last} to {next} without a gap for the new generation"));
        }
        if last >= next {
            // P2 checks the order.
            return Ok(());
        }
        let before = Position::new(next.generation.0, next.offset.0 - 1);
        if last < before { self.nothing_between(known, replays, partition, last, before) } else { Ok(()) }
    }

    /// Checks that no matching message is known after `last` up to `to`.
    fn nothing_between(
        &self,
        known: &Known<'_>,
        replays: &Replays,
        partition: u32,
        last: Position,
        to: Position,
    ) -> Result<(), String> {
        match self
            .between(known, partition, last, to)
            .find(|(position, message)| !replays.may_pass(known, partition, *position, *message))
        {
            Some((position, message)) => {
                Err(format!("went from {last} past {to} without a gap for {message:?} at {position}"))
            }
            None => Ok(()),
        }
    }

    /// Known matching messages of a partition after `last` up to `to`, unless a crash may have taken them.
    fn between<'k>(
        &'k self,
        known: &'k Known<'_>,
        partition: u32,
        last: Position,
        to: Position,
    ) -> impl Iterator<Item = (Position, MessageId)> + 'k {
        let range = (Excluded((partition, last)), Included((partition, to)));
        let messages = if last < to { Some(known.by_position.range(range)) } else { None };
        let messages = messages.into_iter().flatten().map(|((_, position), message)| (*position, *message));
        messages.filter(|(_, message)| {
            known.plan.wants(&self.target, message.1) && !known.may_be_unsynced(*message)
        })
    }

    /// Whether a gap covers the position: one in its partition, or one between two generations in whichever
    /// partition.
    fn gap_covers(&self, partition: u32, position: Position) -> bool {
        self.steps.iter().any(|received| match &received.step {
            Step::Gap { partition: of, from, to, .. } => {
                let is_of_it = *of == partition || from.generation < to.generation;
                is_of_it && *from < position && position <= *to
            }
            Step::Resume(_) | Step::Begin { .. } | Step::Progress { .. } | Step::Message { .. } => false,
        })
    }

    /// Whether a restore has removed the child that had the position, and a gap has reported the end of its
    /// generation. That gap is in the parent, whose offsets after the split say nothing about the child's.
    fn gap_covers_undone_child(&self, known: &Known<'_>, child: u32, position: Position) -> bool {
        let period = Period::until(u64::MAX);
        let was_undone = |partition| Anomaly::SplitUndone { partition, period }.applies(known.facts);
        self.steps.iter().any(|received| {
            let Step::Gap { partition, from, to, .. } = received.step else { return false };
            let ends_generation = (from.generation..to.generation).contains(&position.generation);
            ends_generation && partition != child && was_undone(child) && was_undone(partition)
        })
    }

    /// Whether a subscription that was not told where it begins, as over HTTP, has received a later message
    /// first.
    fn began_after(&self, partition: u32, position: Position) -> bool {
        let first = self.steps.iter().find_map(|received| match &received.step {
            Step::Begin { from, .. } => (!from.is_empty()).then_some(None),
            Step::Gap { partition: of, .. } => (*of == partition).then_some(None),
            Step::Message { partition: of, position, .. } => (*of == partition).then_some(Some(*position)),
            Step::Resume(_) | Step::Progress { .. } => None,
        });
        first.flatten().is_some_and(|first| first > position)
    }

    /// Checks that each message acknowledged during the subscription was received or is covered by a gap.
    fn acked(&self, known: &Known<'_>, last: &Places) -> Result<(), String> {
        let Some(served) = self.served.filter(|_| !self.over) else { return Ok(()) };
        let end_us = self.steps.last().map_or(0, |received| received.time_us);
        for (message, invoked) in &known.acked {
            let wanted = known.plan.wants(&self.target, message.1);
            if !wanted || *invoked < served || self.got.contains(message) {
                continue;
            }
            let received = match known.position_of.get(message) {
                // `walk` has checked everything up to there. A topic that moves begins a later generation
                // elsewhere, and a client that resumes then names only the new partition.
                Some((partition, position)) => {
                    (last.get(partition).is_some_and(|last| last >= position)
                        && !self.began_after(*partition, *position))
                        || (self.gap_covers(*partition, *position)
                            && (known.has_moved(*message, u64::MAX) || known.may_be_gone(*message, end_us)))
                        || self.gap_covers_undone_child(known, *partition, *position)
                }
                None => self
                    .steps
                    .iter()
                    .any(|received| received.at > *invoked && matches!(received.step, Step::Gap { .. })),
            };
            if !received {
                return Err(format!("received neither {message:?}, which was acknowledged, nor a gap"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
