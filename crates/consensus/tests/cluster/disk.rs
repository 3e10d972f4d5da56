//! Simulated disk: unsynced writes may be lost in a power loss, each at random.

use multibeam_consensus::Disk;
use std::sync::{Arc, Mutex};
use std::{fmt, io};

#[derive(Clone, Debug)]
enum Change {
    Write(u64, Vec<u8>),
    Length(u64),
}

impl Change {
    fn make(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Write(offset, data) => {
                let end = *offset as usize + data.len();
                bytes.resize(bytes.len().max(end), 0);
                bytes[*offset as usize..end].copy_from_slice(data);
            }
            Self::Length(len) => bytes.resize(*len as usize, 0),
        }
    }
}

#[derive(Default)]
struct State {
    synced: Vec<u8>,
    cached: Vec<u8>,
    unsynced: Vec<Change>,
    /// Number of the current mount; earlier ones get errors.
    mounted: u64,
    /// Whether the file is complete. Until then the next mount finds it empty.
    kept: bool,
    broken: bool,
    /// Number of changes and syncs until the disk breaks.
    takes: Option<usize>,
    syncs: u64,
}

/// The storage, which survives power losses.
#[derive(Clone, Debug, Default)]
pub(crate) struct Platter(Arc<Mutex<State>>);

impl Platter {
    /// Mounts the disk for a node that starts.
    pub(crate) fn mount(&self) -> Mounted {
        let mut state = self.0.lock().unwrap();
        state.mounted += 1;
        if !state.kept {
            state.synced.clear();
            state.cached.clear();
            state.unsynced.clear();
        }
        Mounted { platter: self.clone(), number: state.mounted }
    }

    /// Cuts the power. `coin` decides for each unsynced write whether it is stored all the same.
    pub(crate) fn power_loss(&self, mut coin: impl FnMut() -> bool) {
        let mut state = self.0.lock().unwrap();
        let unsynced = std::mem::take(&mut state.unsynced);
        let state = &mut *state;
        unsynced.iter().filter(|_| coin()).for_each(|change| change.make(&mut state.synced));
        state.cached = state.synced.clone();
        state.mounted += 1;
    }

    /// Makes all further writes fail.
    pub(crate) fn breaks(&self) {
        self.0.lock().unwrap().broken = true;
    }

    /// Repairs the disk.
    pub(crate) fn repair(&self) {
        let mut state = self.0.lock().unwrap();
        (state.broken, state.takes) = (false, None);
    }

    /// Breaks the disk after this many changes and syncs.
    pub(crate) fn breaks_after(&self, takes: usize) {
        self.0.lock().unwrap().takes = Some(takes);
    }

    pub(crate) fn syncs(&self) -> u64 {
        self.0.lock().unwrap().syncs
    }
}

#[derive(Debug)]
pub(crate) struct Mounted {
    platter: Platter,
    number: u64,
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes, {} changes not synced", self.cached.len(), self.unsynced.len())
    }
}

impl State {
    /// Counts a change or sync.
    fn take(&mut self) -> io::Result<()> {
        if let Some(takes) = &mut self.takes {
            match takes.checked_sub(1) {
                Some(left) => *takes = left,
                None => self.broken = true,
            }
        }
        if self.broken { Err(io::Error::other("the disk is broken")) } else { Ok(()) }
    }
}

impl Mounted {
    fn with<T>(&self, work: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.platter.0.lock().unwrap();
        if state.mounted == self.number { work(&mut state) } else { Err(io::Error::other("no power")) }
    }

    fn change(&self, change: Change) -> io::Result<()> {
        self.with(|state| {
            state.take()?;
            change.make(&mut state.cached);
            state.unsynced.push(change);
            Ok(())
        })
    }
}

impl Disk for Mounted {
    fn len(&self) -> io::Result<u64> {
        self.with(|state| Ok(state.cached.len() as u64))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.with(|state| {
            let bytes = state.cached.get(offset as usize..offset as usize + out.len());
            out.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
            Ok(())
        })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.change(Change::Length(len))
    }

    fn sync(&self) -> io::Result<()> {
        self.with(|state| {
            state.take()?;
            state.syncs += 1;
            state.unsynced.clear();
            state.synced.clone_from(&state.cached);
            Ok(())
        })
    }

    fn keep(&self) -> io::Result<()> {
        self.with(|state| {
            state.take()?;
            state.kept = true;
            Ok(())
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.change(Change::Write(offset, data.to_vec()))
    }
}
