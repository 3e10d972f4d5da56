//! [`Splits`]: the partitions that have given topics to children during a run.
//!
//! A message keeps its position when its partition splits, so it has a place in both the parent and the
//! child. The oracles need one place for each message. They therefore get the history as it would be if the
//! children had existed from the start, and check all their rules without any exception for a split (P16).

use super::{DeviceEvent, Entry, MqttEvent, Places, PublishId, What};
use crate::plan::Target;
use multibeam_model::class::Layout;
use multibeam_wire::Position;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// One switch of the classes.
#[derive(Clone, Debug)]
pub struct Split {
    pub parents: BTreeMap<u32, Parent>,
    /// The partitions whose topics have moved without their messages.
    pub emptied: BTreeSet<u32>,
    /// The partitions that it has removed, and that had no topic of the workload. They need not be parents,
    /// because a class for a single topic uses only one of its partitions.
    pub unused: BTreeSet<u32>,
    /// The partitions after it.
    pub layout: Layout,
}

#[derive(Clone, Debug)]
pub struct Parent {
    /// Its last position before the switch.
    pub seal: Position,
    pub children: Vec<u32>,
}

/// The switches of a run, the oldest first.
#[derive(Clone, Debug, Default)]
pub struct Splits {
    pub all: Vec<Split>,
}

impl Splits {
    /// The partition that now has the message which a client has seen at this place.
    #[must_use]
    pub fn follow(&self, topic: &str, partition: u32, position: Position) -> u32 {
        self.all.iter().fold(partition, |partition, split| split.follow(topic, partition, position))
    }

    /// The partition that now has a topic which began in `partition`, unless the topic has lost its messages
    /// in a change of the classes.
    #[must_use]
    pub fn follow_topic(&self, topic: &str, partition: u32) -> u32 {
        self.follow(topic, partition, Position::default())
    }

    /// Whether a switch has taken topics from a partition and has left it with none of these, or has removed
    /// it unused.
    #[must_use]
    pub fn has_passed_on(&self, partition: u32, topics: &[&str]) -> bool {
        self.all.iter().any(|split| {
            let is_source = split.parents.contains_key(&partition) || split.emptied.contains(&partition);
            (is_source || split.unused.contains(&partition))
                && topics.iter().all(|topic| split.layout.partition_of(topic).number() != partition)
        })
    }

    /// Whether a partition is `ancestor`, or has inherited this position from it.
    #[must_use]
    pub fn descends_from(&self, partition: u32, position: Position, ancestor: u32) -> bool {
        let parent_of = |child: &u32| {
            let mut parents = self.all.iter().flat_map(|split| &split.parents);
            let (number, parent) = parents.rfind(|(_, parent)| parent.children.contains(child))?;
            (position <= parent.seal).then_some(*number)
        };
        std::iter::successors(Some(partition), parent_of).any(|it| it == ancestor)
    }

    /// Whether a topic has come to `partition` when or after a switch has discarded its messages in `former`.
    #[must_use]
    pub fn replaces(&self, partition: u32, topic: &str, former: u32) -> bool {
        let discards = |split: &Split| {
            split.emptied.contains(&former) && split.layout.partition_of(topic).number() != former
        };
        let mut since = self.all.iter().skip_while(|split| !discards(split));
        since.any(|split| split.layout.partition_of(topic).number() == partition)
    }

    /// The history in terms of the last partitions. `topics` are the names of the topics of the workload.
    #[must_use]
    pub fn rewrite<'a>(&self, topics: &[String], history: &'a [Entry]) -> Cow<'a, [Entry]> {
        let mut history = Cow::Borrowed(history);
        for split in &self.all {
            history = Cow::Owned(split.rewrite(topics, &history));
        }
        history
    }
}

impl Split {
    /// See [`Splits::follow`].
    #[must_use]
    pub fn follow(&self, topic: &str, partition: u32, position: Position) -> u32 {
        let children = self.children_with(partition, position);
        if children.is_empty() {
            return partition;
        }
        let after = self.layout.partition_of(topic).number();
        if children.contains(&after) { after } else { partition }
    }

    /// The children that have inherited a position of a partition.
    fn children_with(&self, partition: u32, position: Position) -> &[u32] {
        let parent = self.parents.get(&partition).filter(|parent| position <= parent.seal);
        parent.map_or(&[], |parent| &parent.children)
    }

    fn last_seal(&self) -> Position {
        self.parents.values().map(|parent| parent.seal).max().unwrap_or_default()
    }

    fn rewrite(&self, topics: &[String], history: &[Entry]) -> Vec<Entry> {
        let mut rewriter = Rewriter::new(self, topics, history);
        let mut rewritten = Vec::with_capacity(history.len());
        let mut child_gaps = BTreeSet::new();
        for (index, entry) in history.iter().enumerate() {
            let mut events = rewriter.rewrite(index, &entry.what);
            // After a restore, a child may get the number of a lost one, which has inherited this gap
            // already.
            events.retain(|what| {
                let What::Gap { subscription, partition, from, to, .. } = *what else { return true };
                let is_child = self.parents.values().any(|parent| parent.children.contains(&partition));
                let is_new = child_gaps.insert((entry.time_us, subscription, partition, from, to));
                is_new || !is_child || to > self.last_seal()
            });
            rewritten.extend(events.into_iter().map(|what| Entry { time_us: entry.time_us, what }));
        }
        rewritten
    }
}

/// A subscription, and how many processes have opened it so far.
type Reader = (usize, usize);

/// Where a reader has begun to read a partition by its own number.
#[derive(Clone, Copy)]
struct Beginning {
    /// The index of that event in the history.
    index: usize,
    after: Position,
}

/// Rewrites a history for one split.
///
/// Until a reader has heard of a child, what it is told about the parent also concerns the topics of that
/// child. From then on, it concerns only the topics that have stayed.
struct Rewriter<'a> {
    split: &'a Split,
    topics: &'a [String],
    /// The topics of each publish.
    invoked: BTreeMap<PublishId, &'a [usize]>,
    beginnings: BTreeMap<(Reader, u32), Beginning>,
    /// The places of the messages that each MQTT subscription has received, in terms of the children.
    received: BTreeSet<(usize, u32, Position)>,
    /// The number of processes that have opened each subscription up to the present event.
    processes: BTreeMap<usize, usize>,
    /// The topic of each subscription that has no filter.
    single_topics: BTreeMap<usize, usize>,
}

impl<'a> Rewriter<'a> {
    fn new(split: &'a Split, topics: &'a [String], history: &'a [Entry]) -> Self {
        let invoked = history.iter().filter_map(|entry| {
            let What::Invoke { publish, topics, .. } = &entry.what else { return None };
            Some((*publish, &topics[..]))
        });
        let mut rewriter = Self {
            split,
            topics,
            invoked: invoked.collect(),
            beginnings: beginnings(history),
            received: BTreeSet::new(),
            processes: BTreeMap::new(),
            single_topics: BTreeMap::new(),
        };
        rewriter.received = rewriter.received_over_mqtt(history);
        rewriter
    }

    /// An MQTT client sees no positions, so they come from the other clients.
    fn received_over_mqtt(&self, history: &[Entry]) -> BTreeSet<(usize, u32, Position)> {
        let mut places = BTreeMap::new();
        for Entry { what, .. } in history {
            if let What::Delivered {
                topic: Some(topic), partition, position, publish: Some(publish), ..
            } = *what
            {
                places.insert((publish, topic), (partition, position));
            } else if let What::Ended { publish, receipts, .. } = what {
                let messages = self.topics_of(*publish).iter().map(|topic| (*publish, *topic));
                places.extend(messages.zip(receipts.iter().copied()));
            }
        }
        let received = history.iter().filter_map(|entry| {
            let What::Mqtt(MqttEvent::Received { subscription, topic, publish, .. }) = entry.what else {
                return None;
            };
            let (partition, position) = *places.get(&(publish, topic))?;
            Some((subscription, self.follow(topic, partition, position), position))
        });
        received.collect()
    }

    /// The events that replace the one with this index.
    fn rewrite(&mut self, index: usize, what: &What) -> Vec<What> {
        let mut own = what.clone();
        let mut inherited = Vec::new();
        match &mut own {
            What::Ended { publish, receipts, .. } => {
                for (topic, (partition, position)) in self.topics_of(*publish).iter().zip(receipts) {
                    *partition = self.follow(*topic, *partition, *position);
                }
            }
            What::Delivered { topic: Some(topic), partition, position, .. } => {
                *partition = self.follow(*topic, *partition, *position);
            }
            What::Subscribe { subscription, target, after, .. } => {
                if let Target::Topic(topic) = *target {
                    self.single_topics.insert(*subscription, topic);
                }
                *self.processes.entry(*subscription).or_default() += 1;
                if let Some(after) = after {
                    self.inherit_cursor(*subscription, after);
                }
            }
            What::Subscribed { subscription, from, head } => {
                for (parent, parent_head) in head.clone() {
                    let parent_from = from[&parent];
                    for child in
                        self.unknown_children(index, *subscription, parent, parent_head.max(parent_from))
                    {
                        from.insert(child, parent_from);
                        head.insert(child, parent_head);
                    }
                }
            }
            &mut What::Gap { subscription, partition, from, to, reason } => {
                let children = self.unknown_children(index, subscription, partition, to);
                // An HTTP client does not record when it learns of a child. If it goes on to read this range
                // of the child, the gap does not concern that child.
                let shares_gap =
                    |child: &u32| self.beginning(subscription, *child).is_none_or(|it| it.after >= to);
                let gap = |partition| What::Gap { subscription, partition, from, to, reason };
                let mut children: BTreeSet<u32> = children.into_iter().filter(shares_gap).collect();
                // The reader of a single topic may go back to a node that has not switched yet.
                let home =
                    self.single_topics.get(&subscription).map(|topic| self.follow(*topic, partition, to));
                children.extend(home.filter(|home| *home != partition));
                inherited.extend(children.into_iter().map(gap));
            }
            &mut What::Mqtt(MqttEvent::Gap { subscription, partition, from, to, reason }) => {
                // A child shares the part of the gap after the last message that the client has got from it.
                let gap = |&partition: &u32| {
                    let range = (subscription, partition, from)..=(subscription, partition, to.max(from));
                    // A session without a position in the parent has none in the child either.
                    let last = self.received.range(range).next_back().filter(|_| from != Position::default());
                    // After a restore, the session may resume before that message. The gap into the next
                    // generation must not then appear to send the client back.
                    let goes_back =
                        |last: &Position| last.generation < to.generation && last.offset > to.offset;
                    let from = last.map(|(.., last)| *last).filter(|last| !goes_back(last)).unwrap_or(from);
                    (from < to).then_some(What::Mqtt(MqttEvent::Gap {
                        subscription,
                        partition,
                        from,
                        to,
                        reason,
                    }))
                };
                inherited.extend(self.split.children_with(partition, to).iter().filter_map(gap));
            }
            What::Device(DeviceEvent::Sent(message)) => {
                message.partition = self.split.follow(&message.topic, message.partition, Position::default());
            }
            &mut What::Device(DeviceEvent::Gap { receiver, partition, from, to, reason }) => {
                let gap =
                    |partition| What::Device(DeviceEvent::Gap { receiver, partition, from, to, reason });
                inherited.extend(self.split.children_with(partition, to).iter().copied().map(gap));
            }
            // Progress only lets the oracles find a missing message sooner, so the children need none.
            What::Progress { .. }
            | What::Delivered { topic: None, .. }
            | What::Invoke { .. }
            | What::Sent { .. }
            | What::Over { .. }
            | What::Refused { .. }
            | What::Blamed { .. }
            | What::Killed { .. }
            | What::HostileEnd(_)
            | What::Mqtt(_)
            | What::Session { .. }
            | What::Device(_)
            | What::Channel { .. }
            | What::DeliveredAfterExpiry { .. }
            | What::Healed => {}
        }
        inherited.insert(0, own);
        inherited
    }

    /// A cursor without a position in a child has passed all that its position in the parent has (G6).
    fn inherit_cursor(&self, subscription: usize, after: &mut Places) {
        for (number, parent) in &self.split.parents {
            let Some(&position) = after.get(number) else { continue };
            for child in &parent.children {
                // A cursor from after the switch says nothing of a child that its subscription has not
                // reached.
                let beginning = self.beginning(subscription, *child).filter(|_| position > parent.seal);
                let limit = beginning.map_or(parent.seal, |it| it.after.min(parent.seal));
                after.entry(*child).or_insert(position.min(limit));
            }
        }
    }

    /// The children that have inherited a position, and of which a subscription has not heard yet.
    fn unknown_children(
        &self,
        index: usize,
        subscription: usize,
        parent: u32,
        position: Position,
    ) -> Vec<u32> {
        let is_unknown = |child: &u32| self.beginning(subscription, *child).is_none_or(|it| it.index > index);
        self.split.children_with(parent, position).iter().copied().filter(is_unknown).collect()
    }

    fn beginning(&self, subscription: usize, partition: u32) -> Option<Beginning> {
        let process = self.processes.get(&subscription).copied().unwrap_or_default();
        self.beginnings.get(&((subscription, process), partition)).copied()
    }

    fn topics_of(&self, publish: PublishId) -> &'a [usize] {
        self.invoked.get(&publish).copied().unwrap_or_default()
    }

    fn follow(&self, topic: usize, partition: u32, position: Position) -> u32 {
        self.split.follow(&self.topics[topic], partition, position)
    }
}

fn beginnings(history: &[Entry]) -> BTreeMap<(Reader, u32), Beginning> {
    let mut processes = BTreeMap::<usize, usize>::new();
    let mut beginnings = BTreeMap::new();
    for (index, Entry { what, .. }) in history.iter().enumerate() {
        let (subscription, places) = if let What::Subscribe { subscription, after, .. } = what {
            *processes.entry(*subscription).or_default() += 1;
            (*subscription, after.clone().unwrap_or_default())
        } else if let What::Subscribed { subscription, from, .. } = what {
            (*subscription, from.clone())
        } else if let What::Gap { subscription, partition, from, .. } = *what {
            (subscription, [(partition, from)].into())
        } else if let What::Delivered { subscription, partition, position, .. } = *what {
            let before = Position::new(position.generation.0, position.offset.0.saturating_sub(1));
            (subscription, [(partition, before)].into())
        } else {
            continue;
        };
        let reader = (subscription, processes.get(&subscription).copied().unwrap_or_default());
        for (partition, after) in places {
            beginnings.entry((reader, partition)).or_insert(Beginning { index, after });
        }
    }
    beginnings
}
