//! Store thread: takes the writes and reads of the shards, and runs them where they may wait for the disk.
//!
//! ```text
//!  home shards ◄── mailbox ──► StoreTask ──► writer of the journal     all waiting writes as one batch
//!                                        ──► writer of the messages    flushes, compactions, checkpoints,
//!                                                                      repairs
//!                                        ──► readers
//! ```
//!
//! This thread itself never waits for the disk, so a slow sync delays no read and a slow read no sync.
//!
//! Each request of a shard gets one reply, for which the shard has reserved a slot in its mailbox. Besides
//! that, all shards get the [`StoreStatus`] whenever it changes, which says whether the disk is full or
//! stalled, and which blocks need a repair.

mod files;

pub use crate::config::CONSENSUS_FILE;
pub use files::FilesError;
pub use files::{DAMAGE_FILE, JOURNAL_FILE, MESSAGES_FILE};
pub(crate) use files::{check_files, stop_reason};

use crate::platform::{LinkThread, Platform, RuntimeMailbox};
use multibeam_broker::commands::command::{ShardCommand, StoreCommand};
use multibeam_broker::trace::latency::Histogram;
use multibeam_model::Time;
use multibeam_model::store::{
    DiskState, ProgressWatch, ReadResult, Restored, StoreReply, StoreRequest, StoreStatus, Write, WriteFault,
    WriteHealth,
};
use multibeam_store::replica::CommitWait;
use multibeam_store::{
    Disk, DiskJob, Entropy, MessageStore, StorageError, StoreMetrics, StoreSettings, Written,
};
use multibeam_wire::link::{Incarnation, StoreId};
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use tokio::sync::{mpsc, oneshot};

/// The message store of a node, with the files whose threads run its work.
#[derive(Clone, Debug)]
pub struct Storage {
    pub store: Arc<MessageStore>,
    journal: Arc<dyn Disk>,
    messages: Arc<dyn Disk>,
    /// How long each batch took to be written and synced.
    sync_times: Arc<Mutex<Histogram>>,
    is_stalled: Arc<Mutex<bool>>,
    disk_state: Arc<Mutex<DiskState>>,
}

impl Storage {
    /// Opens the store, or creates it. Also returns the replicas that it has.
    ///
    /// # Errors
    /// See [`StorageError`].
    pub fn open<P: Platform>(
        platform: &P,
        settings: StoreSettings,
    ) -> Result<(Self, Restored), StorageError> {
        let journal: Arc<dyn Disk> = Arc::new(platform.open_disk(JOURNAL_FILE)?);
        let messages: Arc<dyn Disk> = Arc::new(platform.open_disk(MESSAGES_FILE)?);
        let mut secret = [0; 8];
        platform.entropy(&mut secret);
        let entropy = Entropy { store_id: StoreId(platform.random()), secret: u64::from_le_bytes(secret) };
        let (store, restored) =
            MessageStore::open(Arc::clone(&journal), Arc::clone(&messages), settings, entropy)?;
        Ok((
            Self {
                store: Arc::new(store),
                journal,
                messages,
                sync_times: Arc::default(),
                is_stalled: Arc::default(),
                disk_state: Arc::default(),
            },
            restored,
        ))
    }

    /// A view for the metrics, which does not keep the files open.
    #[must_use]
    pub fn into_watch(self) -> StorageWatch {
        StorageWatch {
            store: Arc::downgrade(&self.store),
            sync_times: self.sync_times,
            is_stalled: self.is_stalled,
            disk_state: self.disk_state,
        }
    }
}

/// Reads the metrics of the message store from any thread.
#[derive(Clone, Debug, Default)]
pub struct StorageWatch {
    store: Weak<MessageStore>,
    sync_times: Arc<Mutex<Histogram>>,
    is_stalled: Arc<Mutex<bool>>,
    disk_state: Arc<Mutex<DiskState>>,
}

impl StorageWatch {
    /// See [`WriteFault::Stalled`].
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        *self.is_stalled.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn disk_state(&self) -> DiskState {
        *self.disk_state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[must_use]
    pub fn metrics(&self) -> StoreMetrics {
        self.store.upgrade().map(|store| store.metrics()).unwrap_or_default()
    }

    /// How long each batch took to be written and synced, in microseconds.
    #[must_use]
    pub fn sync_times(&self) -> Histogram {
        self.sync_times.lock().unwrap_or_else(PoisonError::into_inner).to_owned()
    }
}

/// A job that has ended.
enum Done {
    /// The writes of these shards.
    Written(Vec<usize>, Written),
    Read {
        shard: usize,
        number: u64,
        result: ReadResult,
    },
    Maintained,
    Closed,
}

/// What the task does after a pass over its work.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    /// Work is left that nothing would wake the task for.
    Again,
    /// The mailbox, a job or the timer will wake the task when there is work.
    Sleep,
}

struct StoreTask<M> {
    storage: Storage,
    mailbox: M,
    done: mpsc::UnboundedSender<Result<Done, StorageError>>,
    /// The writes for the next batch. Each shard has at most one.
    writes: Vec<(usize, Write)>,
    /// When the first of them arrived.
    waiting_since: Option<Time>,
    /// The number of requests that a shard may have here at a time.
    reply_slots: usize,
    /// By shard: since when a read has held its only reply slot. The shard's writes wait behind such a read,
    /// unseen by this task.
    blocked_since: BTreeMap<usize, Time>,
    progress: ProgressWatch,
    health: WriteHealth,
    /// When the batch that is being written began, and its size.
    writing_since: Option<Time>,
    writing_bytes: usize,
    /// When the running step of maintenance began.
    maintaining_since: Option<Time>,
    commit_wait: CommitWait,
    /// The status that each shard has got last.
    sent_statuses: Vec<Arc<StoreStatus>>,
}

/// Runs the store thread until `stop` completes, and then closes the store as `process`.
///
/// `process` is this node's incarnation, and the store records that it has closed its replicas in order.
/// `shards` is the number of shards, and `reply_slots` the number of requests that each may have here at a
/// time.
///
/// # Errors
/// The first error of the store. The node has to stop then.
pub async fn serve<T: LinkThread, M: RuntimeMailbox>(
    thread: T,
    mailbox: M,
    storage: Storage,
    shards: usize,
    reply_slots: usize,
    process: Incarnation,
    mut stop: oneshot::Receiver<()>,
) -> Result<(), StorageError> {
    // The reply slots of the shards bound the number of jobs.
    let (done, mut results) = mpsc::unbounded_channel();
    let sent_statuses = vec![Arc::default(); shards];
    let mut task = StoreTask {
        storage,
        mailbox,
        done,
        writes: Vec::new(),
        waiting_since: None,
        reply_slots,
        blocked_since: BTreeMap::new(),
        progress: ProgressWatch::default(),
        health: WriteHealth::default(),
        writing_since: None,
        writing_bytes: 0,
        maintaining_since: None,
        commit_wait: CommitWait::default(),
        sent_statuses,
    };
    let mut timer = pin!(sleep_until(&thread, Time(0)));
    let mut timer_at = None;
    loop {
        let now = thread.now();
        let can_wait = task.start_jobs(now) == Next::Sleep;
        let wake_at = [task.next_maintenance(), task.health.next_update(), task.progress.next_update()];
        let wake_at = wake_at.into_iter().flatten().min();
        // Setting the timer costs two system calls, and each write has a deadline. So a timer that expires
        // early enough is kept.
        if let Some(at) = wake_at.filter(|at| timer_at.is_none_or(|set| *at < set)) {
            timer.set(sleep_until(&thread, at));
            timer_at = Some(at);
        }
        tokio::select! {
            biased;
            _ = &mut stop => break,
            Some(done) = results.recv() => task.handle_done(done?, thread.now()),
            () = tokio::task::yield_now(), if !can_wait => {}
            () = task.mailbox.rung(), if can_wait => {}
            () = &mut timer, if timer_at.is_some() => timer_at = None,
        }
    }
    task.storage.messages.run(task.job(move |store| store.close(process).map(|()| Done::Closed)));
    // The channel closes with the last job, which has then released the files.
    drop(task);
    while let Some(done) = results.recv().await {
        done?;
    }
    Ok(())
}

async fn sleep_until(thread: &impl LinkThread, at: Time) {
    thread.sleep(at.since(thread.now())).await;
}

impl<M: RuntimeMailbox> StoreTask<M> {
    /// Takes the requests of the shards, starts the jobs that can start, and sends what is due to the shards.
    fn start_jobs(&mut self, now: Time) -> Next {
        self.mailbox.disarm();
        while let Some((shard, StoreCommand::ToStore(request))) = self.mailbox.receive() {
            match *request {
                StoreRequest::Write(write) => {
                    self.waiting_since.get_or_insert(now);
                    self.writes.push((shard, write));
                }
                StoreRequest::Read(number, read) => {
                    // A read that hangs then keeps the shard from sending its writes, so it has to count as a
                    // stalled write.
                    if self.reply_slots == 1 {
                        self.blocked_since.insert(shard, now);
                    }
                    let job = self.job(move |store| {
                        store.read(&read).map(|result| Done::Read { shard, number, result })
                    });
                    self.storage.messages.run_read(job);
                }
            }
        }
        self.mailbox.drained();
        // Only one batch is written at a time. The writes that arrive meanwhile share the next sync.
        if self.writing_since.is_none() && !self.writes.is_empty() {
            self.start_batch(now);
        }
        if self.commit_wait.until().is_some() || self.next_maintenance().is_some_and(|at| at <= now) {
            self.start_maintenance(now);
        }
        let after_status = self.send_status(now);
        self.mailbox.flush();
        // The doorbell is armed before the last check, so a request that arrives after that check rings it.
        self.mailbox.arm();
        if self.mailbox.is_empty() { after_status } else { Next::Again }
    }

    fn start_batch(&mut self, now: Time) {
        let store = &self.storage.store;
        // With a backlog, messages wait until maintenance has flushed earlier ones, which bounds their
        // memory.
        let (shards, writes) = if store.has_backlog(self.writes.iter().map(|(_, write)| write)) {
            (Vec::new(), store.take_commits(self.writes.iter_mut().map(|(_, write)| write)))
        } else {
            self.waiting_since = None;
            self.writes.drain(..).unzip()
        };
        if writes.is_empty() {
            return;
        }
        self.writing_since = Some(now);
        self.writing_bytes = writes.iter().map(Write::bytes).sum();
        self.storage.journal.run(self.job(move |store| {
            let written = store.write(writes)?;
            // This comes before the reply, because a salvage needs the classes of each acknowledged message.
            store.store_new_classes()?;
            Ok(Done::Written(shards, written))
        }));
    }

    fn start_maintenance(&mut self, now: Time) {
        // Writes that wait while none is running have no commit left.
        let may_write = self.writing_since.is_some() || self.writes.is_empty();
        if self
            .commit_wait
            .allows_step(may_write && self.storage.store.has_large_tails(self.writing_bytes), now)
        {
            self.maintaining_since = Some(now);
            self.storage.messages.run(self.job(move |store| store.maintain(now).map(|()| Done::Maintained)));
        }
    }

    /// Decides from the free space and the progress of the writes whether the store has a fault. Also
    /// publishes the result for other threads, and logs when a stall begins or ends.
    fn update_fault(&mut self, status: &StoreStatus, now: Time) -> Option<WriteFault> {
        let blocked_since = self.blocked_since.values().min().copied();
        let oldest_write = Time::earliest(self.writing_since, self.waiting_since);
        let in_vain_since = self.progress.update(self.storage.store.progress(), oldest_write, now);
        let fault = self.health.update(status.space, Time::earliest(in_vain_since, blocked_since), now);
        *self.storage.disk_state.lock().unwrap_or_else(PoisonError::into_inner) =
            self.health.disk_state(status);
        let is_stalled = fault == Some(WriteFault::Stalled);
        let mut was_stalled = self.storage.is_stalled.lock().unwrap_or_else(PoisonError::into_inner);
        match (std::mem::replace(&mut *was_stalled, is_stalled), is_stalled) {
            (false, true) => tracing::warn!(
                "writes to the disk are stalled, so other replicas take over this node's partitions if they \
                 can; check the disk"
            ),
            (true, false) => tracing::info!("the disk completes writes again"),
            (false, false) | (true, true) => {}
        }
        fault
    }

    /// When the next step of maintenance is due. Only one runs at a time, so this is `None` during a step.
    fn next_maintenance(&self) -> Option<Time> {
        let due = || self.storage.store.next_maintenance().filter(|_| self.maintaining_since.is_none());
        self.commit_wait.until().or_else(due)
    }

    /// Wraps work on the store as a job for a thread that may wait for the disk. Its result comes back to
    /// [`StoreTask::handle_done`].
    fn job(
        &self,
        work: impl FnOnce(&MessageStore) -> Result<Done, StorageError> + Send + 'static,
    ) -> DiskJob {
        let store = Arc::clone(&self.storage.store);
        let done = self.done.clone();
        Box::new(move || {
            let result = work(&store);
            // The end of the channel tells `serve` that the files are released, so the store has to go first.
            drop(store);
            // The task has ended if another job has failed.
            drop(done.send(result));
        })
    }

    /// Sends the present status to the shards that lack it. A status has no reserved slot, so it waits while
    /// the ring of a shard is full. Returns [`Next::Again`] if it has to be called again without a wake-up.
    fn send_status(&mut self, now: Time) -> Next {
        let mut status = self.storage.store.status();
        let mut next = Next::Sleep;
        // Only this thread knows how long writes have waited, so it adds the fault to the status of the
        // store.
        if let Some(fault) = self.update_fault(&status, now) {
            Arc::make_mut(&mut status).fault = Some(fault);
        }
        for (shard, sent) in self.sent_statuses.iter_mut().enumerate().filter(|(_, sent)| **sent != status) {
            if self.mailbox.free_capacity(shard) > 0 {
                self.mailbox.send_to_shard(shard, ShardCommand::StoreStatus(Arc::clone(&status)));
                *sent = Arc::clone(&status);
            } else if self.mailbox.want_capacity(shard) {
                // A slot has become free just now, so no wake-up will follow.
                next = Next::Again;
            }
        }
        next
    }

    /// Records the end of a job, and replies to the shards that wait for it.
    fn handle_done(&mut self, done: Done, now: Time) {
        // The status goes first, because the job may have added a damaged block to it. A shard that gets
        // `ReadResult::Damaged` while its status lists no such block concludes that the block has been
        // repaired meanwhile, and reads it again at once. With the status first, it waits for the repair
        // instead. If a full ring delays the status, the shard only repeats its read, and `start_jobs` sends
        // the status later.
        self.send_status(now);
        let mut reply =
            |shard, reply| self.mailbox.send_to_shard(shard, ShardCommand::FromStore(Box::new(reply)));
        match done {
            Done::Written(shards, written) => {
                shards.into_iter().for_each(|shard| reply(shard, StoreReply::Written));
                let began = self.writing_since.take().expect("a batch was being written");
                self.writing_bytes = 0;
                if written == Written::Synced {
                    let mut times = self.storage.sync_times.lock().unwrap_or_else(PoisonError::into_inner);
                    times.record(now.0 - began.0);
                }
            }
            Done::Read { shard, number, result } => {
                self.blocked_since.remove(&shard);
                reply(shard, StoreReply::Read(number, result));
            }
            Done::Maintained => {
                let began = self.maintaining_since.take().expect("a step of maintenance was running");
                self.storage.store.handle_maintenance_time(now.since(began));
            }
            Done::Closed => {}
        }
    }
}
