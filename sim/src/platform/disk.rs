//! Simulated disk: synced writes survive a loss of power; each unsynced write survives or is lost.

use crate::random::Random;
use multibeam_consensus::{Disk, DiskJob};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, io};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::watch;

/// File of a node. It outlives the process.
#[derive(Clone, Debug)]
pub struct SimDisk(Arc<Mutex<State>>);

struct State {
    durable: Vec<u8>,
    present: Vec<u8>,
    unsynced: Vec<Change>,
    /// Number of the process that has it open. Writes of earlier processes fail.
    process: u64,
    /// The file has been given its name; before that, the next process finds it empty.
    kept: bool,
    random: Random,
    /// Share of calls that fail, in 1/1000. After a failure all calls fail until the next process.
    fails_permille: u64,
    failed: bool,
    failures: u64,
    /// Duration of a sync.
    sync_time: Duration,
    /// Duration of the syncs of the present job.
    busy_for: Duration,
    /// Whether jobs wait.
    stalled: watch::Sender<bool>,
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes, {} changes not synced", self.present.len(), self.unsynced.len())
    }
}

impl State {
    fn clear(&mut self) {
        self.durable.clear();
        self.present.clear();
        self.unsynced.clear();
    }
}

#[derive(Debug)]
enum Change {
    Len(u64),
    Write(u64, Vec<u8>),
}

impl Change {
    fn apply(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Len(len) => bytes.resize(*len as usize, 0),
            Self::Write(offset, data) => {
                let end = *offset as usize + data.len();
                // The change of length before this write was lost.
                if bytes.len() < end {
                    bytes.resize(end, 0);
                }
                bytes[*offset as usize..end].copy_from_slice(data);
            }
        }
    }
}

impl SimDisk {
    #[must_use]
    pub fn new(random: Random) -> Self {
        Self(Arc::new(Mutex::new(State {
            durable: Vec::new(),
            present: Vec::new(),
            unsynced: Vec::new(),
            process: 0,
            kept: false,
            random,
            fails_permille: 0,
            failed: false,
            failures: 0,
            sync_time: Duration::ZERO,
            busy_for: Duration::ZERO,
            stalled: watch::Sender::new(false),
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens the disk for the next process. Handles of earlier ones fail from now on.
    #[must_use]
    pub fn open(&self) -> OpenDisk {
        let mut state = self.state();
        state.process += 1;
        state.failed = false;
        if !state.kept {
            state.clear();
        }
        let jobs = writer(self.clone(), state.stalled.subscribe());
        OpenDisk { disk: self.clone(), process: state.process, jobs }
    }

    /// Sets the duration of each sync of a running node.
    pub fn set_sync_time(&self, sync_time: Duration) {
        self.state().sync_time = sync_time;
    }

    /// Lets writes of a running node wait, or continue.
    pub fn stall(&self, stalled: bool) {
        self.state().stalled.send_replace(stalled);
    }

    /// The process is killed. Its writes are kept.
    pub fn kill(&self) {
        self.state().process += 1;
    }

    /// The machine loses power: each unsynced write survives or is lost.
    pub fn lose_power(&self) {
        let mut state = self.state();
        state.process += 1;
        let State { durable, present, unsynced, random, .. } = &mut *state;
        for change in unsynced.drain(..) {
            if random.chance(50) {
                change.apply(durable);
            }
        }
        present.clone_from(durable);
    }

    /// Replaces the disk by an empty one.
    pub fn wipe(&self) {
        let mut state = self.state();
        state.process += 1;
        state.clear();
        state.kept = false;
    }

    /// What a snapshot of the volume has: all that was synced.
    #[must_use]
    pub fn copy(&self) -> Vec<u8> {
        let state = self.state();
        if state.kept { state.durable.clone() } else { Vec::new() }
    }

    /// Replaces the disk by a [copy](Self::copy).
    pub fn restore(&self, copy: Vec<u8>) {
        self.wipe();
        let mut state = self.state();
        (state.kept, state.present, state.durable) = (!copy.is_empty(), copy.clone(), copy);
    }

    /// Sets the share of calls that fail, in 1/1000.
    pub fn fail(&self, permille: u64) {
        self.state().fails_permille = permille;
    }

    #[must_use]
    pub fn is_failing(&self) -> bool {
        self.state().fails_permille > 0
    }

    #[must_use]
    pub fn is_stalled(&self) -> bool {
        *self.state().stalled.borrow()
    }

    /// Number of failed calls.
    #[must_use]
    pub fn failures(&self) -> u64 {
        self.state().failures
    }
}

/// Handle of one process.
#[derive(Debug)]
pub struct OpenDisk {
    disk: SimDisk,
    process: u64,
    jobs: UnboundedSender<DiskJob>,
}

/// Starts a task in place of the thread that waits for the disk.
fn writer(disk: SimDisk, mut stalled: watch::Receiver<bool>) -> UnboundedSender<DiskJob> {
    let (jobs, mut receiver) = unbounded_channel::<DiskJob>();
    let work = async move {
        while let Some(job) = receiver.recv().await {
            if stalled.wait_for(|stalled| !stalled).await.is_ok() {
                disk.state().busy_for = Duration::ZERO;
                job();
                // A job cannot wait in simulated time, so the time of its syncs passes before the next one begins.
                let busy_for = disk.state().busy_for;
                if !busy_for.is_zero() {
                    tokio::time::sleep(busy_for).await;
                }
            }
        }
    };
    // Tests of the disk alone have no runtime, and run no jobs.
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(work);
    }
    jobs
}

impl OpenDisk {
    fn with<T>(&self, writes: bool, call: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.disk.state();
        if state.process != self.process {
            return Err(io::Error::other("the process that opened this file is gone"));
        }
        let fails = writes && state.fails_permille > 0;
        if state.failed || (fails && state.random.range(0..=999) < state.fails_permille) {
            state.failed = true;
            state.failures += 1;
            return Err(io::Error::other("the simulated disk failed"));
        }
        call(&mut state)
    }
}

impl Disk for OpenDisk {
    fn len(&self) -> io::Result<u64> {
        self.with(false, |state| Ok(state.present.len() as u64))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.with(false, |state| {
            let from = state.present.get(offset as usize..offset as usize + out.len());
            let from = from.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?;
            out.copy_from_slice(from);
            Ok(())
        })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.with(true, |state| {
            let change = Change::Len(len);
            change.apply(&mut state.present);
            state.unsynced.push(change);
            Ok(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.with(true, |state| {
            state.busy_for += state.sync_time;
            let State { durable, unsynced, .. } = state;
            for change in unsynced.drain(..) {
                change.apply(durable);
            }
            Ok(())
        })
    }

    fn keep(&self) -> io::Result<()> {
        self.with(true, |state| {
            state.kept = true;
            Ok(())
        })
    }

    fn run(&self, job: DiskJob) {
        // Fails when the process is killed.
        let _ = self.jobs.send(job);
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.with(true, |state| {
            let change = Change::Write(offset, data.to_vec());
            change.apply(&mut state.present);
            state.unsynced.push(change);
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content(disk: &SimDisk) -> Vec<u8> {
        let open = disk.open();
        let mut bytes = vec![0; open.len().unwrap() as usize];
        open.read(0, &mut bytes).unwrap();
        bytes
    }

    #[test]
    fn synced_writes_survive_power_loss() {
        let (mut survived, mut lost) = (0, 0);
        for seed in 0..100 {
            let disk = SimDisk::new(Random::new(seed, "disk"));
            let open = disk.open();
            open.set_len(2).unwrap();
            open.write(0, b"ab").unwrap();
            open.sync().unwrap();
            open.keep().unwrap();
            open.write(1, b"c").unwrap();
            disk.lose_power();
            assert!(open.write(0, b"x").is_err() && open.sync().is_err());
            match &content(&disk)[..] {
                b"ab" => lost += 1,
                b"ac" => survived += 1,
                other => panic!("{other:?}"),
            }
        }
        assert!(survived > 20 && lost > 20, "{survived} {lost}");
    }

    #[test]
    fn unsynced_writes_survive_kill_but_not_wipe() {
        let disk = SimDisk::new(Random::new(1, "disk"));
        let open = disk.open();
        open.set_len(1).unwrap();
        open.write(0, b"a").unwrap();
        open.keep().unwrap();
        disk.kill();
        assert!(open.write(0, b"x").is_err());
        assert_eq!(content(&disk), b"a");
        disk.wipe();
        assert_eq!(content(&disk), b"");
    }

    #[test]
    fn file_without_name_is_empty_after_restart() {
        let disk = SimDisk::new(Random::new(1, "disk"));
        let open = disk.open();
        open.set_len(1).unwrap();
        open.sync().unwrap();
        disk.kill();
        assert_eq!(content(&disk), b"");
        let open = disk.open();
        open.set_len(1).unwrap();
        open.keep().unwrap();
        disk.wipe();
        disk.open().set_len(1).unwrap();
        assert_eq!(content(&disk), b"");
    }

    #[test]
    fn disk_error_persists_until_restart() {
        let disk = SimDisk::new(Random::new(1, "disk"));
        let open = disk.open();
        disk.fail(1000);
        assert!(open.set_len(1).is_err());
        disk.fail(0);
        assert!(open.len().is_err() && disk.failures() == 2);
        assert_eq!(disk.open().len().unwrap(), 0);
    }
}
