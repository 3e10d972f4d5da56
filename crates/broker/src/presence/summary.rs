//! [`Summaries`]: keeps the number of the users of a topic, and a few of them, in one last value.
//!
//! ```text
//!  $presence.TOPIC.summary    {"count": 81234, "users": [{"sub": "42", "info": {"name": "Ann"}}, …]}
//! ```
//!
//! All values of a topic are in one partition, whose leader counts them. Their names begin with the user, so
//! the values of one user are neighbours. A summary exists only while it has readers, each of whom has a
//! value too. The more users a topic has, the longer is the pause after each count, so its cost per second
//! does not grow with them.

use super::SUMMARY_READERS;
use crate::log::values::{Value, Values};
use crate::services::topics::{Event, Mailbox, Message, Priority, SendId, ServiceTopics};
use crate::turn::wake::Wake;
use crate::turn::{Turn, work};
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::entry::Properties;
use multibeam_model::identity::UserId;
use multibeam_wire::{PRESENCE_PREFIX, PRESENCE_SUMMARY_SUFFIX};
use smol_str::{SmolStr, format_smolstr};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tracing::debug;

/// The most users that a summary lists.
const LISTED_MAX: usize = 20;

/// The pause after a count is this long for each value, and at least [`PAUSE_MIN`].
const PAUSE_PER_VALUE: Duration = Duration::from_micros(50);
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// Values that are examined in one step.
const STEP_VALUES: usize = 64;

/// No further topic is counted while this many summaries have no result, so that they leave the internal
/// client to the others.
const SENDING_MAX: usize = 32;

/// The length of the user in the name of a value.
const USER_DIGITS: usize = 16;

#[derive(Debug)]
pub(crate) struct Summaries {
    mailbox: Mailbox,
    /// The topics that wait for a count or are in their pause, each with whether it has changed since its
    /// last count began. Each has or has just had a value, so the budget for values bounds them.
    topics: BTreeMap<SmolStr, bool>,
    /// When each of them is looked at again, except for the one that is being counted.
    due: BTreeSet<(Time, SmolStr)>,
    count: Option<Count>,
    sending: BTreeMap<SendId, SmolStr>,
}

/// A pass over the values of one topic.
#[derive(Debug, Default)]
struct Count {
    topic: SmolStr,
    /// The name of the last value that was examined.
    after: SmolStr,
    values: u32,
    users: u64,
    last_user: u64,
    listed: Vec<String>,
    /// The reader who will pay for the summary, and the bytes of its values. It is the one with the fewest,
    /// so that the summary is refused only if no reader has space for it. `None` while no reader has been
    /// found.
    payer: Option<(usize, UserId)>,
    /// Whether the user who has paid for the present summary still reads it.
    is_paid_by_reader: bool,
}

/// The topic that a summary with this name is about.
pub(super) fn topic_in(name: &str) -> Option<&str> {
    name.strip_prefix(PRESENCE_PREFIX)?.strip_suffix(PRESENCE_SUMMARY_SUFFIX)
}

fn name_of(topic: &str) -> SmolStr {
    format_smolstr!("{PRESENCE_PREFIX}{topic}{PRESENCE_SUMMARY_SUFFIX}")
}

/// The topic and the user in the name of a value of a shard.
pub(super) fn parse(name: &str) -> Option<(&str, u64)> {
    let (topic, source) = name.strip_prefix(PRESENCE_PREFIX)?.rsplit_once('.')?;
    Some((topic, u64::from_str_radix(source.get(..USER_DIGITS)?, 16).ok()?))
}

/// The partition of the values of a topic, if this node leads it.
fn led_partition(topic: &str, turn: &Turn) -> Option<PartitionId> {
    let partition = turn.config.classes.partition_of(&name_of(topic));
    (turn.routes().leader(partition) == Some(turn.routes().own.node)).then_some(partition)
}

impl Summaries {
    pub(crate) fn new(topics: &mut ServiceTopics) -> Self {
        Self {
            mailbox: topics.open_mailbox(Priority::Services),
            topics: BTreeMap::new(),
            due: BTreeSet::new(),
            count: None,
            sending: BTreeMap::new(),
        }
    }

    pub(crate) fn wake(&self) -> Wake {
        Wake::now_if(self.count.is_some()).min(Wake::at(self.next_count()))
    }

    /// Takes the changes of the values, and counts the topics that are due, within one share of the turn.
    pub(crate) fn advance(&mut self, values: &mut Values, topics: &mut ServiceTopics, turn: &mut Turn) {
        while let Some(event) = topics.poll(self.mailbox) {
            let Event::Sent { send, result } = event else { unreachable!("this mailbox has no watches") };
            let topic = self.sending.remove(&send).expect("the send is a summary");
            if result.is_err() {
                debug!(%topic, ?result, "summary of presence is refused");
                self.mark(&topic, values, turn);
            }
        }
        // A summary counts as a change too, because a former leader may have sent it.
        for name in values.take_presence_changes() {
            if let Some(topic) = topic_in(&name).or_else(|| parse(&name).map(|(topic, _)| topic)) {
                self.mark(topic, values, turn);
            }
        }
        let work_max = turn.end_of_share();
        while self.wake().is_due(turn.now) && turn.work < work_max {
            self.step(values, topics, turn);
        }
    }

    /// A scan of all values has found one with this name.
    pub(super) fn handle_scanned(&mut self, name: &str, values: &Values, turn: &mut Turn) {
        let with_readers = || parse(name).filter(|(_, user)| *user == SUMMARY_READERS);
        if let Some(topic) = topic_in(name).or_else(|| with_readers().map(|(topic, _)| topic)) {
            self.mark(topic, values, turn);
        }
    }

    pub(crate) fn invariants(&self) {
        let scheduled = self.due.len() + usize::from(self.count.is_some());
        assert_eq!(self.topics.len(), scheduled, "a summary is never brought up to date");
    }

    fn next_count(&self) -> Option<Time> {
        self.due.first().map(|(at, _)| *at).filter(|_| self.sending.len() < SENDING_MAX)
    }

    /// Schedules a count of a topic that may have changed, if this node leads it and it has a summary or
    /// needs one.
    fn mark(&mut self, topic: &str, values: &Values, turn: &mut Turn) {
        turn.work += work::SUBSCRIPTION;
        if let Some(has_changed) = self.topics.get_mut(topic) {
            *has_changed = true;
            return;
        }
        let Some(partition) = led_partition(topic, turn) else { return };
        let readers = format!("{PRESENCE_PREFIX}{topic}.{SUMMARY_READERS:016x}-");
        let has_readers = values.in_partition(partition, &readers).next().is_some();
        if has_readers || values.get(partition, &name_of(topic)).is_some() {
            self.topics.insert(topic.into(), true);
            self.due.insert((turn.now, topic.into()));
        }
    }

    /// Counts the next few values of a topic. After the last one, it stores the summary if that has changed,
    /// and begins the pause.
    fn step(&mut self, values: &Values, topics: &mut ServiceTopics, turn: &mut Turn) {
        turn.work += work::SUBSCRIPTION;
        let Some(mut count) = self.count.take().or_else(|| self.begin_count()) else { return };
        // The new leader finds the summary in its scan of the values.
        let Some(partition) = led_partition(&count.topic, turn) else {
            self.topics.remove(&count.topic);
            return;
        };
        let prefix = format!("{PRESENCE_PREFIX}{}.", count.topic);
        let after = count.after.clone();
        let rest = values.with_prefix(&prefix, partition, &after).take_while(|(of, _)| *of == partition);
        let present = values.get(partition, &name_of(&count.topic));
        let present_payer = present.map(Value::user);
        let examined =
            rest.take(STEP_VALUES).map(|(_, value)| count.add(value, present_payer, values)).count();
        turn.work += work::MATCH * examined as u64;
        if examined == STEP_VALUES {
            self.count = Some(count);
            return;
        }
        let message = count.to_message();
        let has_changed = present.map_or(&[][..], Value::body) != message.body;
        // A user who no longer reads the summary must not go on paying for it.
        if has_changed || (present.is_some() && !count.is_paid_by_reader) {
            turn.work += work::FRAME + work::of_bytes(message.body.len());
            self.sending.insert(topics.send(self.mailbox, message), count.topic.clone());
        }
        self.due.insert((turn.now + PAUSE_MIN.max(PAUSE_PER_VALUE * count.values), count.topic));
    }

    /// Ends the pause of the next topic. `None` if it has not changed meanwhile.
    fn begin_count(&mut self) -> Option<Count> {
        let (_, topic) = self.due.pop_first().expect("a topic is due");
        let has_changed = self.topics.insert(topic.clone(), false) == Some(true);
        if !has_changed {
            self.topics.remove(&topic);
            return None;
        }
        Some(Count { topic, ..Count::default() })
    }
}

impl Count {
    /// Counts one value as a user of the topic, or as a reader who could pay for the summary. `present_payer`
    /// is the user who pays for the stored summary, if there is one.
    fn add(&mut self, value: &Value, present_payer: Option<UserId>, values: &Values) {
        self.after = value.topic().into();
        self.values += 1;
        // The prefix also matches the values of longer topics.
        let Some((_, user)) = parse(value.topic()).filter(|(topic, _)| *topic == self.topic) else { return };
        if user == SUMMARY_READERS {
            let reader = (values.held_by(value.user()), value.user());
            self.payer = Some(self.payer.map_or(reader, |payer| payer.min(reader)));
            self.is_paid_by_reader |= present_payer == Some(value.user());
        } else if std::mem::replace(&mut self.last_user, user) != user {
            // The values of one user are neighbours, so each user is counted once.
            self.users += 1;
            if self.listed.len() < LISTED_MAX {
                self.listed.push(String::from_utf8_lossy(value.body()).into_owned());
            }
        }
    }

    /// Without readers, the message deletes the summary.
    fn to_message(&self) -> Message {
        let text = |_| format!(r#"{{"count":{},"users":[{}]}}"#, self.users, self.listed.join(","));
        let (_, user) = self.payer.unwrap_or_default();
        Message {
            topic: name_of(&self.topic),
            properties: Properties { is_last_value: true, user, ..Properties::default() },
            body: self.payer.map(text).unwrap_or_default().into_bytes(),
            producer: None,
        }
    }
}
