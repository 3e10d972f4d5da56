//! The journal: last values, history and a consumer group, in ordinary plans and under their faults.
//!
//! One writer sets and deletes values, and publishes other messages in between. It writes down what became of
//! each publish. Readers at all nodes are checked against those notes:
//!
//! - A replay of values has the value that each topic had at its end offset, unless that has been replaced
//!   since.
//! - A page of history has all messages of its range, or a gap for them.
//! - The group handles each message that was stored after it had got the partition, or gets a gap for it.
//! - After the faults, every node serves values and history.
//! - A message has its header and the same time at every node, and times do not decrease in a partition.

use super::Stage;
use crate::clients::Awaited;
use crate::clients::Shared;
use crate::history::Splits;

use crate::platform::Phase;

use multibeam_client::{Client, Event, HistoryRange, Message, PartitionId, Publish, Start};

use multibeam_wire::Position;
use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, SystemTime};
use tokio::time::timeout;

pub(super) const NAME: &str = "journal";
pub(crate) const FILTER: &str = "ledger.*";
const TOPICS: u64 = 8;

/// Time after which a reader gives up, because its node may be cut off.
const READ_MAX: Duration = Duration::from_secs(2);

/// A position in a partition.
type Place = (PartitionId, Position);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Message,
    Value,
    /// A value with a short time to live.
    ExpiringValue,
    Deletion,
}

/// A publish. Its index in the journal is its header.
#[derive(Clone, Debug)]
struct Write {
    topic: String,
    kind: Kind,
    /// `None` unless the writer has got a receipt. If the partition has split since, this names the child.
    stored: Option<Place>,
}

#[derive(Default)]
struct Journal {
    writes: Vec<Write>,
    /// The times of the messages, by the places at which readers have seen them.
    times: BTreeMap<Place, SystemTime>,
    /// The same by topic, because a message has one place before a split and another after it.
    times_by_topic: BTreeMap<(String, Position), SystemTime>,
    /// The splits that this journal has followed.
    splits: Splits,
    /// For each partition that the group has had, the number of writes before it first got it.
    group_began: BTreeMap<PartitionId, usize>,
    group: Received,
}

/// The messages and gaps of a reader.
#[derive(Debug, Default)]
struct Received {
    /// The topic and the position of each message.
    messages: BTreeSet<(String, Position)>,
    places: BTreeSet<Place>,
    gaps: Vec<(PartitionId, Position, Position)>,
}

impl Received {
    fn add(&mut self, event: &Event) {
        if let Event::Message(message) = event {
            self.messages.insert((message.topic.as_str().to_owned(), message.position));
            self.places.insert((message.partition, message.position));
        } else if let Event::Gap { partition, from, to, .. } = event {
            self.gaps.push((*partition, *from, *to));
        }
    }

    fn has(&self, topic: &str, position: Position) -> bool {
        self.messages.contains(&(topic.to_owned(), position))
    }

    fn covers(&self, splits: &Splits, topic: &str, (partition, position): Place) -> bool {
        let is_in = |(of, from, to): &(PartitionId, Position, Position)| {
            // A restore from before a split brings the parent back, whose gap stands for its children too.
            let inherited = if position.generation < to.generation { Position::default() } else { position };
            // The gap for a discarded message comes in the new partition of its topic.
            let is_related = splits.descends_from(partition.0, inherited, of.0)
                || splits.replaces(of.0, topic, partition.0);
            *from < position && position <= *to && is_related
        };
        self.has(topic, position) || self.gaps.iter().any(is_in)
    }
}

impl Journal {
    /// Moves the writes to the children that have inherited them. A group that has had a parent has to get
    /// the same messages from its children.
    fn follow(&mut self, splits: &Splits) {
        for split in &splits.all[self.splits.all.len()..] {
            for write in &mut self.writes {
                if let Some((partition, position)) = &mut write.stored {
                    partition.0 = split.follow(&write.topic, partition.0, *position);
                }
            }
            for (number, parent) in &split.parents {
                let Some(&began) = self.group_began.get(&PartitionId(*number)) else { continue };
                self.group_began.extend(parent.children.iter().map(|child| (PartitionId(*child), began)));
            }
            self.splits.all.push(split.clone());
        }
    }

    fn note_stored(&mut self, index: usize, (partition, position): Place) {
        let write = &mut self.writes[index];
        write.stored = Some((PartitionId(self.splits.follow(&write.topic, partition.0, position)), position));
    }

    /// The writes that are known to be stored in a topic, or in those of [`FILTER`].
    fn stored<'a>(&'a self, text: &'a str) -> impl Iterator<Item = (usize, &'a Write, Place)> {
        let writes =
            self.writes.iter().enumerate().filter(move |(_, write)| text == FILTER || write.topic == text);
        writes.filter_map(|(index, write)| Some((index, write, write.stored?)))
    }

    /// Checks the header, flag and time of a message.
    fn check_message(&mut self, message: &Message) -> Result<(), String> {
        let write =
            message.headers.get("write").and_then(|index| self.writes.get(index.parse::<usize>().ok()?));
        let place = (message.partition, message.position);
        let is_same = |write: &Write| {
            write.topic == message.topic.as_str()
                && message.last_value == (write.kind != Kind::Message)
                && message.body.is_empty() == (write.kind == Kind::Deletion)
        };
        if !write.is_some_and(is_same) || message.sender.is_some() {
            return Err(format!("{message:?} was published as {write:?}"));
        }
        self.times.entry(place).or_insert(message.time);
        let of_topic = (message.topic.as_str().to_owned(), message.position);
        let time = *self.times_by_topic.entry(of_topic).or_insert(message.time);
        let in_generation =
            self.times.iter().filter(|((of, at), _)| (*of, at.generation) == (place.0, place.1.generation));
        if time != message.time || !in_generation.map(|(_, time)| time).is_sorted() {
            return Err(format!(
                "the time of {message:?} differs from that at another node, or is out of order"
            ));
        }
        Ok(())
    }

    /// Checks the replay of the values of one partition.
    fn check_values(
        &self,
        text: &str,
        partition: PartitionId,
        head: Position,
        received: &Received,
    ) -> Result<(), String> {
        let is_replayed = |(of, at): Place| of == partition && at.generation == head.generation && at <= head;
        for (index, write, place) in self.stored(text).filter(|(.., place)| is_replayed(*place)) {
            let others =
                self.writes.iter().enumerate().filter(|(other, it)| {
                    *other != index && it.topic == write.topic && it.kind != Kind::Message
                });
            // A publish without a result may be stored at any later time.
            let mut later = others.filter(|(_, other)| other.stored.is_none_or(|at| at > place));
            let is_wrong = if received.has(&write.topic, place.1) {
                matches!(write.kind, Kind::Message | Kind::Deletion)
                    || later.any(|(_, other)| other.stored.is_some_and(is_replayed))
            } else {
                write.kind == Kind::Value && later.next().is_none()
            };
            if is_wrong {
                return Err(format!(
                    "the values of {text} up to {head} were {received:?}, which is wrong for write {index}: \
                     {write:?}"
                ));
            }
        }
        Ok(())
    }

    /// A page of history has no holes: neither between its messages, nor between the time that it begins at
    /// and its last message.
    fn check_page(&self, text: &str, since: Option<SystemTime>, received: &Received) -> Result<(), String> {
        for (index, write, place) in self.stored(text) {
            let mut returned = received.places.iter().filter(|(of, _)| *of == place.0);
            let time = self.times_by_topic.get(&(write.topic.clone(), place.1));
            let is_since = since.zip(time).map(|(since, time)| *time >= since);
            let has_begun = is_since == Some(true) || returned.clone().any(|other| *other < place);
            let is_missing = has_begun
                && returned.any(|other| *other > place && other.1.generation == place.1.generation)
                && !received.covers(&self.splits, &write.topic, place);
            if is_missing || (is_since == Some(false) && received.has(&write.topic, place.1)) {
                return Err(format!(
                    "the history of {text} since {since:?} was {received:?}, which is wrong for write \
                     {index}: {write:?}"
                ));
            }
        }
        Ok(())
    }

    /// The writes that the group has neither handled nor got a gap for.
    fn unhandled(&self) -> impl Iterator<Item = (usize, &Write)> {
        let is_due =
            |index, place: Place| self.group_began.get(&place.0).is_some_and(|began| index >= *began);
        self.stored(FILTER)
            .filter(move |(index, write, place)| {
                is_due(*index, *place) && !self.group.covers(&self.splits, &write.topic, *place)
            })
            .map(|(index, write, _)| (index, write))
    }
}

#[derive(Clone)]
struct Run {
    stage: Rc<Stage>,
    journal: Rc<RefCell<Journal>>,
}

/// Runs until the faults are over and the group has caught up. The plan's recovery waits for that.
pub(super) async fn run(stage: Rc<Stage>) {
    let run = Run { stage, journal: Rc::default() };
    tokio::task::spawn_local(run.clone().read());
    tokio::task::spawn_local(run.clone().consume());
    run.write().await;
    let example = "a node does not serve values and history".to_owned();
    run.shared().set_awaited(NAME, Some(Awaited { count: u64::MAX - 1, example }));
    let read = |(node, text): (usize, String)| {
        let run = run.clone();
        tokio::task::spawn_local(async move {
            while run.read_once(node, &text).await.is_none() {
                run.stage.pause(100..=100).await;
            }
        })
    };
    let reads = (0..run.shared().plan.cluster.nodes)
        .map(|node| (node, if node % 2 == 0 { run.topic() } else { FILTER.to_owned() }));
    for task in reads.map(read).collect::<Vec<_>>() {
        _ = task.await;
    }
    loop {
        let missed = |(index, write)| format!("the group has missed write {index}: {write:?}");
        let unhandled = Awaited::of(run.journal().unhandled().map(missed));
        let is_done = unhandled.is_none();
        run.shared().set_awaited(NAME, unhandled);
        if is_done {
            return;
        }
        run.stage.pause(100..=100).await;
    }
}

impl Run {
    fn shared(&self) -> &Shared {
        &self.stage.shared
    }

    fn is_over(&self) -> bool {
        self.shared().phase() >= Phase::Healing
    }

    fn node(&self) -> usize {
        self.stage.draw(0..=self.shared().plan.cluster.nodes as u64 - 1) as usize
    }

    fn client(&self) -> Client {
        self.stage.client(self.node()).0
    }

    fn topic(&self) -> String {
        format!("ledger.{}", self.stage.draw(1..=TOPICS))
    }

    /// The journal, after it has followed the latest splits.
    fn journal(&self) -> RefMut<'_, Journal> {
        let mut journal = self.journal.borrow_mut();
        journal.follow(&self.shared().splits());
        journal
    }

    fn check(&self, check: impl FnOnce(&mut Journal) -> Result<(), String>) {
        if let Err(detail) = check(&mut self.journal()) {
            self.shared().fail(NAME, detail);
        }
    }

    fn receive(&self, event: &Event, received: &mut Received) {
        received.add(event);
        if let Event::Message(message) = event {
            self.check(|journal| journal.check_message(message));
        }
    }

    async fn write(&self) {
        let client = self.client();
        while !self.is_over() {
            let kinds = [
                Kind::Message,
                Kind::Message,
                Kind::Message,
                Kind::Value,
                Kind::Value,
                Kind::ExpiringValue,
                Kind::Deletion,
            ];
            let topic = self.topic();
            let kind = self.stage.random.borrow_mut().pick(&kinds);
            let index = self.journal.borrow().writes.len();
            let publish = Publish::to(&topic, if kind == Kind::Deletion { "" } else { "body" });
            let publish = publish.header("write", index.to_string()).deadline(READ_MAX);
            let publish = match kind {
                Kind::Message => publish,
                Kind::Value | Kind::Deletion => publish.last_value(),
                Kind::ExpiringValue => publish.last_value().ttl(Duration::from_millis(700)),
            };
            self.journal.borrow_mut().writes.push(Write { topic, kind, stored: None });
            let result = client.publish_with(publish).await;
            match result {
                Ok(published) => {
                    if let Some(receipt) = published.receipt() {
                        self.journal().note_stored(index, (receipt.partition, receipt.position));
                    }
                }
                // It can't have replaced a value.
                Err(error) if error.is_not_stored() => {
                    self.journal.borrow_mut().writes[index].kind = Kind::Message
                }
                Err(_) => {}
            }
            self.stage.pause(20..=200).await;
        }
    }

    async fn read(self) {
        while !self.is_over() {
            let text = if self.stage.draw(0..=2) == 0 { self.topic() } else { FILTER.to_owned() };
            self.read_once(self.node(), &text).await;
            self.stage.pause(100..=600).await;
        }
    }

    /// Reads and checks values and history. Returns `None` if they could not be read.
    async fn read_once(&self, node: usize, text: &str) -> Option<()> {
        let (client, _) = self.stage.client(node);
        let read =
            async { self.read_values(&client, text).await.and(self.read_history(&client, text).await) };
        let result = timeout(if self.is_over() { 4 * READ_MAX } else { READ_MAX }, read).await;
        client.close().await;
        result.ok()?
    }

    async fn read_values(&self, client: &Client, text: &str) -> Option<()> {
        let mut subscription = client.subscribe(text, Start::Values).ok()?.with_progress();
        let Event::Subscribed { parts } = subscription.next().await? else { return None };
        let mut open: BTreeMap<_, _> = parts
            .iter()
            .filter(|part| part.from < part.head)
            .map(|part| (part.partition, part.head))
            .collect();
        let mut received = Received::default();
        while !open.is_empty() {
            let event = subscription.next().await?;
            self.receive(&event, &mut received);
            let (partition, reached) = if let Event::Message(message) = &event {
                (message.partition, message.position)
            } else if let Event::Progress { partition, to } = event {
                (partition, to)
            } else {
                // After a gap, an application has to read the values again.
                return None;
            };
            open.retain(|of, head| *of != partition || reached < *head);
        }
        parts.iter().for_each(|part| {
            self.check(|journal| journal.check_values(text, part.partition, part.head, &received))
        });
        Some(())
    }

    async fn read_history(&self, client: &Client, text: &str) -> Option<()> {
        let since = self.journal.borrow().times.values().rev().nth(self.stage.draw(0..=10) as usize).copied();
        let since = since.filter(|_| self.stage.draw(0..=1) == 0);
        let mut range = since.map_or(HistoryRange::Newest, HistoryRange::Since);
        let mut received = Received::default();
        for _ in 0..2 {
            let page = client.history(text, range, self.stage.draw(1..=8) as usize).await.ok()?;
            let before = received.messages.len();
            let count = page.events.iter().filter(|event| matches!(event, Event::Message(_))).count();
            page.events.iter().for_each(|event| self.receive(event, &mut received));
            if received.messages.len() != before + count {
                self.shared().fail(NAME, format!("{page:?} repeats a message of the page before"));
            }
            let mut own = Received::default();
            page.events.iter().for_each(|event| own.add(event));
            self.check(|journal| journal.check_page(text, since.filter(|_| before == 0), &own));
            let Some(cursor) = page.cursor.filter(|_| page.more && count > 0) else { break };
            range = if since.is_some() { HistoryRange::After(cursor) } else { HistoryRange::Before(cursor) };
        }
        Some(())
    }

    /// One member after the other, with pauses in which messages are evicted. The last one stays.
    async fn consume(self) {
        loop {
            let client = self.client();
            let Ok(mut member) = client.subscribe_group(FILTER, "ledger") else { return };
            let leaves_at = tokio::time::Instant::now() + Duration::from_millis(self.stage.draw(500..=3_000));
            while self.is_over() || tokio::time::Instant::now() < leaves_at {
                let Ok(event) = timeout(Duration::from_millis(200), member.next()).await else { continue };
                let Some(event) = event else { break };
                if let Event::Message(message) = &event {
                    self.check(|journal| journal.check_message(message));
                }
                let journal = &mut *self.journal();
                journal.group.add(&event);
                if let Event::Subscribed { parts } = event {
                    parts.iter().for_each(|part| {
                        _ = journal.group_began.entry(part.partition).or_insert(journal.writes.len())
                    });
                }
            }
            client.close().await;
            self.stage.pause(0..=2_000).await;
        }
    }
}
