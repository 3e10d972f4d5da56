//! [`Restarts`]: reads the holds on the group of a new shared subscription, and restarts the group if there
//! are none. It also stores the lanes that were deleted before the new hold was stored, and deletes the holds
//! of sessions that no longer exist.

use super::holds::Hold;
use multibeam_broker::groups::Restart;
use multibeam_broker::services::topics::{
    Event, Mailbox, Message, Priority, SendId, SendResult, ServiceTopics, WatchStart, Watched, ttl_ms,
};
use multibeam_broker::turn::wake::Wake;
use multibeam_broker::turn::{Turn, work};
use multibeam_model::budget::{Budget, Shares};
use multibeam_model::entry::Properties;
use multibeam_model::identity::UserId;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::{ErrorCode, SubscriptionId};
use smol_str::SmolStr;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tracing::debug;

/// Lanes that are being restarted, and holds that are being deleted. A user that is within its share may
/// begin a further group, however many lanes that has.
const WRITES: Budget = Budget::lasting(4096);

/// The pause before a group is read again, after another writer has come first.
const RETRY: Duration = Duration::from_millis(20);

/// A marker is only needed until its own task has read it.
const MARKER_TTL: Duration = Duration::from_mins(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TaskId(u64);

/// What a task reads, in this order.
#[derive(Clone, Copy, Debug)]
enum Reading {
    Progress,
    /// The holds that were stored when the read began. These may be outdated, and one that is replaced
    /// meanwhile may be left out.
    Holds,
    /// The later holds, up to a message with this body that the task has published among them. It has then
    /// seen all earlier holds.
    UpToMarker([u8; 8]),
}

/// The two passes over the lanes of a new member's group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pass {
    /// Before the hold of the member is stored. A hold with the same id is left from an earlier subscription,
    /// and does not count.
    Restart { own_hold: u128 },
    /// After that, when nothing can delete the progress any more. It creates the lanes that have none. It
    /// reads nothing first, because only the leader knows for certain what was deleted.
    Complete,
}

/// One pass over a group. It alternates between its reads and a batch of writes, until no write has a
/// conflict.
#[derive(Debug)]
struct Task {
    /// `None` once the connection has ended or has got an error. The task then only waits for its writes.
    connection: Option<ConnectionId>,
    user: UserId,
    restart: Restart,
    pass: Pass,
    /// The last reads have found a hold or a native member.
    is_held: bool,
    /// The writes without a result.
    writes: usize,
    /// Another writer has come first in this round, so the task needs another one.
    has_conflict: bool,
}

/// What a message without a result is for.
#[derive(Clone, Copy, Debug)]
enum Writer {
    /// The progress of one lane, for this task.
    Restart(TaskId),
    /// The marker for this read.
    Marker(UserId, SubscriptionId),
    /// The deletion of a hold.
    Deletion(UserId),
}

#[derive(Debug)]
pub(in crate::protocols::mqtt) struct Restarts {
    mailbox: Mailbox,
    tasks: BTreeMap<TaskId, Task>,
    last_task: u64,
    reads: BTreeMap<SubscriptionId, (TaskId, Reading)>,
    writes: BTreeMap<SendId, Writer>,
    retries: VecDeque<(Time, TaskId)>,
    /// What each user has in progress, which [`WRITES`] limits.
    counts: Shares<UserId>,
    results: VecDeque<(ConnectionId, Result<(), ErrorCode>)>,
}

impl Restarts {
    pub(in crate::protocols::mqtt) fn new(topics: &mut ServiceTopics) -> Self {
        Self {
            mailbox: topics.open_mailbox(Priority::Services),
            tasks: BTreeMap::new(),
            last_task: 0,
            reads: BTreeMap::new(),
            writes: BTreeMap::new(),
            retries: VecDeque::new(),
            counts: Shares::default(),
            results: VecDeque::new(),
        }
    }

    pub(in crate::protocols::mqtt) fn wake(&self) -> Wake {
        Wake::now_if(!self.results.is_empty()).min(Wake::at(self.retries.front().map(|(at, _)| *at)))
    }

    pub(in crate::protocols::mqtt) fn invariants(&self) {
        let of_tasks = self.tasks.values().map(|task| (task.user, 1 + task.restart.lanes()));
        let of_writes = self.writes.values().filter_map(|writer| match writer {
            Writer::Restart(_) => None,
            Writer::Marker(user, _) | Writer::Deletion(user) => Some((*user, 1)),
        });
        self.counts.invariants(of_tasks.chain(of_writes));
        for (id, task) in &self.tasks {
            let is_reading = self.reads.values().any(|(reader, _)| reader == id);
            let is_paused = self.retries.iter().any(|(_, due)| due == id);
            assert!(is_reading || is_paused || task.writes > 0, "a restart waits for nothing");
        }
    }

    /// Begins a pass. The connection gets one result, which is also a success if the group is held.
    ///
    /// # Errors
    /// [`ErrorCode::Deadline`] if too many restarts of the user are in progress.
    pub(super) fn begin(
        &mut self,
        connection: ConnectionId,
        user: UserId,
        restart: Restart,
        pass: Pass,
        topics: &mut ServiceTopics,
        turn: &mut Turn,
    ) -> Result<(), ErrorCode> {
        if !WRITES.admits(self.counts.usage(user).with(1)) {
            debug!(
                client = ?connection,
                "refusing the restart of a group because its user has too many in progress"
            );
            return Err(ErrorCode::Deadline);
        }
        self.counts.adjust(user, 0, 1 + restart.lanes());
        debug!(
            client = ?connection,
            group = %restart.progress_filter(),
            ?pass,
            "beginning a pass over a shared group"
        );
        self.last_task += 1;
        let id = TaskId(self.last_task);
        let connection = Some(connection);
        self.tasks.insert(
            id,
            Task { connection, user, restart, pass, is_held: false, writes: 0, has_conflict: false },
        );
        self.begin_round(id, topics, turn);
        Ok(())
    }

    /// Ends the restarts of a connection. A task that reads ends at once, and any other one after its writes
    /// or its pause.
    pub(super) fn cancel(&mut self, connection: ConnectionId, topics: &mut ServiceTopics) {
        let own = self.tasks.values_mut().filter(|task| task.connection == Some(connection));
        own.for_each(|task| task.connection = None);
        let is_cancelled =
            |_: &SubscriptionId, (id, _): &mut (TaskId, Reading)| self.tasks[id].connection.is_none();
        for (watch, (id, _)) in self.reads.extract_if(.., is_cancelled).collect::<Vec<_>>() {
            topics.unwatch(watch);
            self.finish(id);
        }
    }

    /// Deletes a hold that has no owner. There is only one attempt, because a later one could delete a new
    /// hold of the same session. If it fails, the hold ends when its session would have expired.
    pub(super) fn delete_hold(&mut self, user: UserId, topic: SmolStr, topics: &mut ServiceTopics) {
        if WRITES.admits(self.counts.usage(user).with(1)) {
            self.counts.adjust(user, 0, 1);
            // An empty last value deletes the stored one.
            let properties = Properties { is_last_value: true, user, ..Properties::default() };
            let send = topics.send(self.mailbox, Message { topic, properties, ..Message::default() });
            self.writes.insert(send, Writer::Deletion(user));
        } else {
            debug!(%topic, "not deleting a hold because its user has too many writes in progress");
        }
    }

    pub(super) fn poll_result(&mut self) -> Option<(ConnectionId, Result<(), ErrorCode>)> {
        self.results.pop_front()
    }

    /// Handles what has come in, within one share of the turn.
    pub(super) fn advance(&mut self, topics: &mut ServiceTopics, turn: &mut Turn) {
        while let Some((_, id)) = self.retries.pop_front_if(|(at, _)| *at <= turn.now) {
            self.begin_round(id, topics, turn);
        }
        let work_max = turn.end_of_share();
        while let Some(event) = topics.poll(self.mailbox) {
            match event {
                Event::Sent { send, result } => self.handle_sent(send, result, topics, turn.now),
                Event::Watched { watch, watched } => self.handle_watched(watch, &watched, topics, turn),
            }
            if turn.work >= work_max {
                break;
            }
        }
    }

    /// Begins or repeats the work of a task. A restart reads first, and a completion writes at once. A task
    /// whose connection has gone ends instead.
    fn begin_round(&mut self, id: TaskId, topics: &mut ServiceTopics, turn: &mut Turn) {
        let task = &self.tasks[&id];
        match task.pass {
            _ if task.connection.is_none() => self.finish(id),
            Pass::Restart { .. } => self.read(id, Reading::Progress, topics),
            Pass::Complete => self.write(id, topics, turn),
        }
    }

    /// Begins a watch on the stored progress or on the holds of the group of a task.
    fn read(&mut self, id: TaskId, reading: Reading, topics: &mut ServiceTopics) {
        let task = &self.tasks[&id];
        let filter = match reading {
            Reading::Progress => task.restart.progress_filter(),
            Reading::Holds | Reading::UpToMarker(_) => task.restart.holds_filter(),
        };
        self.reads.insert(topics.watch(self.mailbox, filter, WatchStart::Values), (id, reading));
    }

    /// Handles what the read of a task has received. [`Watched::Current`] means that the watch has delivered
    /// all stored values. The task goes on to write as soon as it knows whether the group is held.
    fn handle_watched(
        &mut self,
        watch: SubscriptionId,
        watched: &Watched,
        topics: &mut ServiceTopics,
        turn: &mut Turn,
    ) {
        let (id, reading) = self.reads[&watch];
        let task = self.tasks.get_mut(&id).expect("a task outlives its read");
        turn.work += work::MATCH;
        match (watched, reading) {
            // This notes the stored version of a lane, and returns whether the group has had a native member.
            (Watched::Message(body), Reading::Progress) => task.is_held |= task.restart.handle_progress(body),
            (Watched::Message(body), Reading::Holds | Reading::UpToMarker(_)) => {
                // This can overwrite the flag, because the holds are only read while it is false.
                let is_foreign = |hold: Hold| task.pass != Pass::Restart { own_hold: hold.id };
                task.is_held = Hold::of_value(body).is_some_and(is_foreign);
                if task.is_held || matches!(reading, Reading::UpToMarker(marker) if *body == marker) {
                    self.end_read(watch, topics);
                    self.write(id, topics, turn);
                }
            }
            (Watched::Current, Reading::Progress) => {
                let is_held = task.is_held;
                self.end_read(watch, topics);
                if is_held { self.write(id, topics, turn) } else { self.read(id, Reading::Holds, topics) }
            }
            (Watched::Current, Reading::Holds) => self.publish_marker(id, watch, topics, turn),
            // The watch has had a gap, so a hold or the marker may be missing.
            (_, Reading::UpToMarker(_)) => {
                debug!(task = id.0, "reading the holds of a group again after a gap");
                self.end_read(watch, topics);
                self.retries.push_back((turn.now + RETRY, id));
            }
            // The watch goes on by itself. Missed progress makes a write fail, and the marker covers the
            // holds.
            (Watched::Skipped | Watched::Lost | Watched::Interrupted, Reading::Progress | Reading::Holds) => {
            }
        }
    }

    /// Returns the task of the read, or `None` if the read has ended already.
    fn end_read(&mut self, watch: SubscriptionId, topics: &mut ServiceTopics) -> Option<TaskId> {
        let (id, _) = self.reads.remove(&watch)?;
        topics.unwatch(watch);
        Some(id)
    }

    /// The read has found no hold, but may be outdated. The marker arrives after every hold that was stored
    /// before it.
    fn publish_marker(
        &mut self,
        id: TaskId,
        watch: SubscriptionId,
        topics: &mut ServiceTopics,
        turn: &mut Turn,
    ) {
        let Task { user, restart, pass: Pass::Restart { own_hold }, .. } = &self.tasks[&id] else {
            unreachable!("only a restart reads the holds")
        };
        let marker = turn.random.next_u64().to_be_bytes();
        let properties = Properties { ttl_ms: ttl_ms(MARKER_TTL), user: *user, ..Properties::default() };
        let message =
            Message { topic: restart.hold_topic(*own_hold), properties, body: marker.into(), producer: None };
        self.counts.adjust(*user, 0, 1);
        self.writes.insert(topics.send(self.mailbox, message), Writer::Marker(*user, watch));
        self.reads.insert(watch, (id, Reading::UpToMarker(marker)));
    }

    /// Sends the writes of one round. Each is conditional on the progress that was read.
    fn write(&mut self, id: TaskId, topics: &mut ServiceTopics, turn: &mut Turn) {
        let task = self.tasks.get_mut(&id).expect("the task exists");
        // In the second pass, the member itself holds the group.
        let is_held = std::mem::take(&mut task.is_held) || task.pass == Pass::Complete;
        // A held group only gets the lanes that it lacks. Any other one is also moved forwards to the new
        // start.
        let writes = task.restart.take_writes(is_held, task.user, turn);
        debug!(
            client = ?task.connection,
            task = id.0,
            is_held,
            lanes = writes.len(),
            "writing the start of a shared group"
        );
        task.writes = writes.len();
        for write in writes {
            self.writes.insert(topics.send(self.mailbox, write), Writer::Restart(id));
        }
        self.end_round_if_done(id, turn.now);
    }

    /// Handles the result of a write. A conflict makes its task repeat the round after a pause. Any other
    /// failure is reported to the connection at once, and the task ends after its remaining writes.
    fn handle_sent(&mut self, send: SendId, result: SendResult, topics: &mut ServiceTopics, now: Time) {
        let id = match self.writes.remove(&send).expect("the write is in progress") {
            Writer::Restart(id) => {
                self.tasks.get_mut(&id).expect("a task outlives its writes").writes -= 1;
                id
            }
            Writer::Marker(user, watch) => {
                self.counts.adjust(user, 1, 0);
                // A stored marker arrives through the read. A refused one never does, so that read has to
                // end, unless it has found a hold and ended already.
                if result.is_ok() {
                    return;
                }
                let Some(id) = self.end_read(watch, topics) else { return };
                id
            }
            Writer::Deletion(user) => return self.counts.adjust(user, 1, 0),
        };
        let task = self.tasks.get_mut(&id).expect("the task exists");
        match result.map_err(|refusal| refusal.code) {
            Ok(_) => {}
            // The lane exists, which is all that this pass wants.
            Err(ErrorCode::ValueChanged) if task.pass == Pass::Complete => {}
            // A write is also refused as offline while another write to its topic is not committed yet.
            Err(ErrorCode::ValueChanged | ErrorCode::Offline) => task.has_conflict = true,
            Err(code) => {
                debug!(client = ?task.connection, task = id.0, ?code, "restart of a shared group has failed");
                self.results.extend(task.connection.take().map(|connection| (connection, Err(code))))
            }
        }
        self.end_round_if_done(id, now);
    }

    fn end_round_if_done(&mut self, id: TaskId, now: Time) {
        let task = self.tasks.get_mut(&id).expect("the task exists");
        if task.writes > 0 {
            return;
        }
        if std::mem::take(&mut task.has_conflict) {
            self.retries.push_back((now + RETRY, id));
        } else {
            self.finish(id);
        }
    }

    /// Removes a task. Its connection gets a success, unless it has gone or has got an error already.
    fn finish(&mut self, id: TaskId) {
        let task = self.tasks.remove(&id).expect("the task exists");
        self.counts.adjust(task.user, 1 + task.restart.lanes(), 0);
        self.results.extend(task.connection.map(|connection| (connection, Ok(()))));
    }
}
