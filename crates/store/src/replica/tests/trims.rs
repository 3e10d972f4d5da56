//! Explores rule D22: the committed log alone decides what a replica retains, and what is gone stays gone.
//!
//! The model removes each message at the moment at which it is displaced or too old. A leader and a follower
//! remove nothing until they compact their blocks. The follower misses any part of the log, and catches up by
//! entries or by chunks, with a clock that is a year ahead.

use super::{BODY_BYTES, Disk, PARTITION, START_MS, TICK_MS, any_retention, classes_with, topic_name};
use multibeam_model::Time;
use multibeam_model::class::{ClassSet, Retention};
use multibeam_model::entry::{Clock, Entry, Properties, QOS_HEADER, is_at_most_once};
use multibeam_model::replica_message::SnapshotChunk;
use multibeam_model::store::{Change, ReadKind, ReadResult};
use multibeam_model::trim::{Limits, Trim};
use multibeam_wire::{Headers, Offset};
use proptest::collection::vec;
use proptest::prelude::*;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const YEAR_MS: u64 = 365 * 86_400_000;

/// What a message counts for in `retain_bytes` beside its body.
const OVERHEAD_BYTES: usize = 20;

#[derive(Clone, Copy, Debug)]
enum Event {
    Publish {
        topic: usize,
        size: usize,
        is_at_most_once: bool,
    },
    Wait {
        ticks: u64,
    },
    /// The operator changes the class. The next message or trim has its limits.
    Change(Retention),
    /// The leader appends a trim if one is needed, or as if a message carried it.
    Check {
        is_carried: bool,
    },
    /// The follower gets up to this many entries, as from its own tail.
    Follow(usize),
    /// The follower gets a chunk, of which the shard has kept at most this many offsets.
    Copy(u64),
    /// The follower's disk is too full for a chunk.
    Refuse,
    Maintain {
        is_leader: bool,
        task: Task,
    },
}

#[derive(Clone, Copy, Debug)]
enum Task {
    Compaction,
    Archive,
    Restart,
}

#[derive(Default)]
struct Model {
    /// The entry at offset 1 comes first.
    log: Vec<Arc<Entry>>,
    retained: Vec<Offset>,
    /// Messages that have exceeded a limit. Those with QoS 0 stay for as long as an earlier one does, even if
    /// the limit is raised.
    displaced: BTreeSet<Offset>,
    limits: Limits,
    /// The messages up to here were too old for a burst at the time of a trim.
    burst_to: Offset,
}

impl Model {
    fn entry(&self, offset: Offset) -> &Entry {
        &self.log[offset.0 as usize - 1]
    }

    fn commit(&mut self, entry: &Arc<Entry>) {
        if let Some(trim) = &entry.trim {
            self.limits = trim.limits;
        }
        self.log.push(Arc::clone(entry));
        match entry.trim.as_deref().filter(|_| entry.is_only_trim()) {
            Some(trim) => self.age(trim),
            None => self.retained.push(Offset(self.log.len() as u64)),
        }
        let displaced = Vec::from_iter(self.retained.iter().copied().filter(|offset| !self.keeps(*offset)));
        self.displaced.extend(displaced);
        // A topic loses its messages from the oldest on.
        let mut kept_topics = BTreeSet::new();
        let stays = |offset: &Offset| {
            let topic = &self.entry(*offset).topic;
            kept_topics.extend((!self.displaced.contains(offset)).then_some(topic));
            kept_topics.contains(topic)
        };
        self.retained = self.retained.iter().copied().filter(stays).collect();
    }

    /// It judges the messages by their own times, and so checks the offsets that the store has found.
    fn age(&mut self, trim: &Trim) {
        let Retention { age, burst, .. } = trim.limits.retention;
        let last_older = |age: Duration| {
            let is_older =
                |offset: &&Offset| self.entry(**offset).time_ms + age.as_millis() as u64 <= trim.time_ms;
            self.retained.iter().rfind(is_older).copied()
        };
        let aged_to = age.and_then(last_older);
        self.burst_to = last_older(burst).filter(|_| !burst.is_zero()).unwrap_or_default().max(self.burst_to);
        self.retained.retain(|offset| Some(*offset) > aged_to);
    }

    fn keeps(&self, offset: Offset) -> bool {
        let Retention { messages, bytes, burst, .. } = self.limits.retention;
        let own =
            self.log[offset.0 as usize - 1..].iter().filter(|entry| entry.topic == self.entry(offset).topic);
        let sizes: Vec<usize> = own.clone().map(|entry| OVERHEAD_BYTES + entry.content_bytes()).collect();
        let is_reliable = |entry: &Entry| !is_at_most_once(&entry.properties.headers);
        let count = own.filter(|entry| is_reliable(entry) || !is_reliable(self.entry(offset))).count();
        let fits = count <= messages as usize && sizes.iter().sum::<usize>() <= bytes as usize;
        fits || sizes.len() == 1 || (!burst.is_zero() && offset > self.burst_to)
    }
}

struct Cluster {
    model: Model,
    leader: Disk,
    follower: Disk,
    classes: Arc<ClassSet>,
    wall_ms: u64,
}

impl Cluster {
    const fn clock(&self) -> Clock {
        Clock { now: Time(0), wall_ms: self.wall_ms }
    }

    fn append(&mut self, entry: Entry) {
        let entry = Arc::new(Entry { time_ms: self.wall_ms, ..entry });
        self.model.commit(&entry);
        commit(&mut self.leader, entry);
    }

    /// The leader's chunk for the follower, unless that has all entries.
    fn next_chunk(&mut self) -> Option<SnapshotChunk> {
        let from = self.follower.log.commit();
        (from < self.leader.log.commit()).then(|| read_chunk(&mut self.leader, self.wall_ms, from))
    }

    fn copy(&mut self, offsets_max: u64) {
        let Some(mut chunk) = self.next_chunk() else { return };
        let to = chunk.to.min(Offset(chunk.from.0 + offsets_max));
        chunk.to = to;
        chunk.retained.retain(|retained| retained.offset <= to);
        chunk.emptied.iter_mut().for_each(|(_, removed_to)| *removed_to = to.min(*removed_to));
        self.follower.apply(&Change::Snapshot(Box::new(chunk)));
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Publish { topic, size, is_at_most_once } => {
                let limits = Limits::of(self.classes.class(PARTITION.class));
                let trim =
                    (limits != self.model.limits).then(|| Box::new(Trim { limits, ..Trim::default() }));
                let body = vec![0; size * BODY_BYTES].into();
                let mut properties = Properties::default();
                Headers::encode(is_at_most_once.then_some((QOS_HEADER, "0")), &mut properties.headers);
                self.append(Entry {
                    topic: topic_name(topic).into(),
                    properties,
                    body,
                    trim,
                    ..Entry::default()
                });
            }
            Event::Wait { ticks } => self.wall_ms += ticks * TICK_MS,
            Event::Change(retention) => self.classes = classes_with(retention),
            Event::Check { is_carried } => {
                let next = self.leader.next_trim(&self.classes, self.clock());
                if next.is_needed || is_carried {
                    self.append(Entry { trim: Some(Box::new(next.trim)), ..Entry::default() });
                }
                let again = self.leader.next_trim(&self.classes, self.clock());
                assert!(!again.is_needed, "a trim has made another one due");
            }
            Event::Follow(count) => {
                let missed = &self.model.log[self.follower.log.commit().0 as usize..];
                missed.iter().take(count).for_each(|entry| commit(&mut self.follower, Arc::clone(entry)));
            }
            Event::Copy(offsets_max) => self.copy(offsets_max),
            Event::Refuse => {
                if let Some(trims) = self.next_chunk().and_then(|chunk| chunk.trims) {
                    self.follower.apply(&Change::Trim(Box::new(trims.present)));
                }
            }
            Event::Maintain { is_leader, task } => {
                let disk = if is_leader { &mut self.leader } else { &mut self.follower };
                disk.flush();
                match task {
                    Task::Compaction => disk.compact(self.wall_ms + if is_leader { 0 } else { YEAR_MS }),
                    Task::Archive => disk.archive(2, Limits::default().retention, 0),
                    Task::Restart => disk.restart(),
                }
            }
        }
    }
}

fn commit(disk: &mut Disk, entry: Arc<Entry>) {
    disk.apply(&Change::Append(vec![entry]));
    disk.apply(&Change::Commit(Offset(disk.log.commit().0 + 1)));
}

/// The classes of the read would retain almost nothing, so any use of them shows.
fn read_chunk(disk: &mut Disk, wall_ms: u64, from: Offset) -> SnapshotChunk {
    let outdated =
        Retention { messages: 1, bytes: 1 << 20, age: Some(Duration::from_secs(1)), burst: Duration::ZERO };
    let clock = Clock { now: Time(0), wall_ms };
    let result = disk.read(&classes_with(outdated), clock, 4096, ReadKind::Snapshot(from));
    let ReadResult::Chunk(chunk) = result else { panic!("{result:?} is not a chunk") };
    *chunk
}

fn retained(disk: &mut Disk, wall_ms: u64) -> Vec<Offset> {
    let chunk = read_chunk(disk, wall_ms, Offset(0));
    assert_eq!(chunk.to, disk.log.commit());
    chunk.retained.iter().map(|retained| retained.offset).collect()
}

fn any_event() -> impl Strategy<Value = Event> {
    let task = prop_oneof![Just(Task::Compaction), Just(Task::Archive), Just(Task::Restart)];
    prop_oneof![
        30 => (0..3usize, 0..3usize, any::<bool>())
            .prop_map(|(topic, size, is_at_most_once)| Event::Publish { topic, size, is_at_most_once }),
        6 => (1..8u64).prop_map(|ticks| Event::Wait { ticks }),
        4 => any_retention().prop_map(Event::Change),
        6 => any::<bool>().prop_map(|is_carried| Event::Check { is_carried }),
        2 => (1..8usize).prop_map(Event::Follow),
        2 => (1..20u64).prop_map(Event::Copy),
        1 => Just(Event::Refuse),
        6 => (any::<bool>(), task).prop_map(|(is_leader, task)| Event::Maintain { is_leader, task }),
    ]
}

proptest! {
    #[test]
    fn replicas_retain_what_the_committed_log_says(
        retention in any_retention(),
        events in vec(any_event(), 0..100),
        last in prop_oneof![Just(Event::Follow(usize::MAX)), Just(Event::Copy(1000))],
    ) {
        let mut cluster = Cluster {
            model: Model::default(),
            leader: Disk::new(1000),
            follower: Disk::new(1000),
            classes: classes_with(retention),
            wall_ms: START_MS,
        };
        for event in events.into_iter().chain([last]) {
            cluster.apply(event);
            prop_assert_eq!(&retained(&mut cluster.leader, cluster.wall_ms), &cluster.model.retained);
            if cluster.follower.log.commit() == cluster.leader.log.commit() {
                let copy = retained(&mut cluster.follower, cluster.wall_ms + YEAR_MS);
                prop_assert_eq!(&copy, &cluster.model.retained, "the follower differs");
            }
        }
    }
}

#[test]
fn trims_after_the_last_message_are_known_after_a_restart() {
    let mut disk = Disk::new(1000);
    let trim = Arc::new(Entry { trim: Some(Box::default()), ..Entry::default() });
    let message = Arc::new(Entry { topic: "a".into(), ..Entry::default() });
    [&message, &trim, &message, &trim, &trim]
        .into_iter()
        .for_each(|entry| commit(&mut disk, Arc::clone(entry)));
    disk.flush();
    let run = disk.summary.into_restored().committed.trims.unwrap().last_run;
    assert_eq!([3, 4, 5, 6].map(|end| run.last_message(Offset(end)).0), [3, 3, 3, 6]);
}

#[test]
fn times_to_live_are_checked_again_while_a_compaction_counts_them() {
    let classes = classes_with(Retention { messages: 10, bytes: 1 << 20, age: None, burst: Duration::ZERO });
    let mut disk = Disk::new(1000);
    let properties = Properties { ttl_ms: 1000, ..Properties::default() };
    commit(
        &mut disk,
        Arc::new(Entry { topic: "a".into(), time_ms: START_MS, properties, ..Entry::default() }),
    );
    disk.flush();
    assert!(disk.log.begin_compaction_if_due(START_MS, &disk.compaction_limits()));
    assert!(disk.next_trim(&classes, Clock { now: Time(0), wall_ms: START_MS }).next_ms.is_some());
}

#[test]
fn messages_age_wherever_a_wrong_clock_has_dated_earlier_ones_ahead() {
    let age = Some(Duration::from_secs(5));
    let classes = classes_with(Retention { messages: 1000, bytes: 1 << 20, age, burst: Duration::ZERO });
    for (before, misdated, old, young) in [(1, 1, 1, 0), (0, 40, 1, 1), (3, 50, 2, 9), (30, 5, 20, 4)] {
        // Each message has a block of its own.
        let mut disk = Disk::new(1);
        let times = [(before, 0), (misdated, YEAR_MS), (old, 1000), (young, 9000)];
        for after_ms in times.into_iter().flat_map(|(count, after_ms)| std::iter::repeat_n(after_ms, count)) {
            let entry = Entry { topic: "a".into(), time_ms: START_MS + after_ms, ..Entry::default() };
            commit(&mut disk, Arc::new(entry));
            disk.flush();
        }
        let next = disk.next_trim(&classes, Clock { now: Time(0), wall_ms: START_MS + 10_000 });
        assert_eq!(next.trim.aged_to, Offset((before + misdated + old) as u64));
    }
}
