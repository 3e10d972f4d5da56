//! A standalone node defers syncs, and a crash takes only messages that nobody has acknowledged (S1 to S5).

use super::{GENERATION, JOURNAL, KEEP_ALL, MESSAGES, Node, PARTITION};
use multibeam_model::entry::Entry;
use multibeam_model::store::Change;
use multibeam_random::Random;
use multibeam_store::{Disk, Entropy, MemoryDisk, MessageStore, OpenMemoryDisk, StorageError, salvage};
use multibeam_wire::link::{Incarnation, StoreId};
use multibeam_wire::{Headers, Offset};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

/// A node, and what its clients have seen.
struct Standalone {
    node: Node,
    end: u64,
    sent: u64,
    /// The bodies by their offsets.
    delivered: BTreeMap<u64, Vec<u8>>,
    acknowledged: Vec<u64>,
}

impl Standalone {
    fn new() -> Self {
        let mut node = Node::new(KEEP_ALL);
        node.settings.defers_syncs = true;
        node.settings.journal_bytes = 64 << 20;
        node.start().unwrap();
        Self { node, end: 0, sent: 0, delivered: BTreeMap::new(), acknowledged: Vec::new() }
    }

    /// Appends and commits a message for each QoS, in one write.
    fn publish(&mut self, levels: &[u8]) -> Result<(), StorageError> {
        let entry = |(number, qos): (u64, &u8)| {
            let body = number.to_be_bytes().to_vec().into();
            let mut entry = Entry { topic: "a".into(), body, ..Entry::default() };
            Headers::encode([("$qos", &*qos.to_string())], &mut entry.properties.headers);
            Arc::new(entry)
        };
        let entries: Vec<_> = (self.sent..).zip(levels).map(entry).collect();
        self.sent += levels.len() as u64;
        let end = Offset(self.end + levels.len() as u64);
        self.node.write(vec![Change::Append(entries.clone()), Change::Commit(end)])?;
        for (entry, qos) in entries.iter().zip(levels) {
            self.end += 1;
            assert!(self.delivered.keys().next_back() < Some(&self.end), "a cursor is past a new message");
            self.delivered.insert(self.end, entry.body.to_vec());
            self.acknowledged.extend((*qos > 0).then_some(self.end));
        }
        Ok(())
    }

    /// Starts the node, and returns the offsets of its messages.
    fn restart(&mut self) -> Result<Vec<u64>, StorageError> {
        let restored = self.node.restore()?.remove(&PARTITION).unwrap();
        self.end = restored.committed.to.0 + restored.tail.len() as u64;
        self.node.write(vec![Change::Commit(Offset(self.end))])?;
        let stored: BTreeMap<u64, Vec<u8>> = self.node.messages()?.unwrap().into_iter().collect();
        assert!(self.acknowledged.iter().all(|at| stored.contains_key(at)), "an acknowledged one is lost");
        let offsets: BTreeMap<_, _> = self.delivered.iter().map(|(offset, body)| (body, offset)).collect();
        for (offset, body) in &stored {
            assert_eq!(self.delivered.get(offset).unwrap_or(body), body, "a position has two messages");
            assert_eq!(*offsets.get(body).unwrap_or(&offset), offset, "a message has two positions");
        }
        assert!(self.delivered.keys().all(|offset| *offset <= self.end), "a position will be used again");
        Ok(stored.into_keys().collect())
    }

    fn lose_power(&self, random: &mut Random) {
        self.node.files.iter().for_each(|file| file.lose_power(|| random.below(2) == 0));
    }

    fn syncs(&self) -> u64 {
        self.node.files.iter().map(MemoryDisk::syncs).sum()
    }
}

#[test]
fn power_loss_at_any_call_keeps_what_is_acknowledged_and_reuses_no_position() {
    for seed in 0..150 {
        let mut random = Random::new(seed);
        let mut it = Standalone::new();
        for _ in 0..4 {
            // The calls that are left until the power fails, also during a start or a stop.
            let left = Arc::new(Mutex::new(random.below(150)));
            for file in &it.node.files {
                let left = Arc::clone(&left);
                file.fail_when(move || {
                    let mut left = left.lock().unwrap();
                    *left = left.saturating_sub(1);
                    *left == 0
                });
            }
            let _ = it.restart().and_then(|_| {
                (0..random.below(40)).try_for_each(|_| match random.below(12) {
                    0 => it.publish(&[1]),
                    1 => it.publish(&[0, 1, 0]),
                    2 | 3 => it.node.wait(Duration::from_secs(random.below(40))),
                    4 => it.node.store().close(Incarnation(1)).and_then(|()| it.restart().map(drop)),
                    _ => it.publish(&[0, 0][..=random.below(2) as usize]),
                })
            });
            it.lose_power(&mut random);
        }
        it.node.files.iter().for_each(|file| file.fail_when(|| false));
        it.restart().unwrap();
    }
}

#[test]
fn readings_share_a_sync_for_ten_seconds_and_a_stop_skips_nothing() {
    let mut it = Standalone::new();
    it.publish(&[0]).unwrap();
    it.node.wait(Duration::ZERO).unwrap();
    it.publish(&[0]).unwrap();
    let before = it.syncs();
    for _ in 0..500 {
        it.publish(&[0]).unwrap();
        it.node.wait(Duration::from_millis(100)).unwrap();
    }
    assert_eq!(it.syncs() - before, 5);
    it.publish(&[0]).unwrap();
    assert_eq!(it.restart().unwrap().len(), 502);
    let skipped_to = it.end;
    (0..3).for_each(|_| it.publish(&[0]).unwrap());
    it.node.store().close(Incarnation(1)).unwrap();
    assert_eq!((it.restart().unwrap().len(), it.end), (505, skipped_to + 3));
}

#[test]
fn member_of_a_cluster_defers_nothing_and_still_skips_an_earlier_reservation() {
    let mut it = Standalone::new();
    (0..3).for_each(|_| it.publish(&[0]).unwrap());
    it.node.settings.defers_syncs = false;
    assert_eq!(it.restart().unwrap(), [1]);
    let before = it.syncs();
    (0..3).for_each(|_| it.publish(&[0]).unwrap());
    assert_eq!(it.syncs() - before, 3);
}

#[test]
fn message_beyond_the_reservation_is_synced() {
    let mut it = Standalone::new();
    // A new journal has room for all of this, so that no flush ends the reservation.
    it.node.files = Default::default();
    it.node.start().unwrap();
    it.node.write(vec![Change::Reset(GENERATION)]).unwrap();
    it.publish(&[0]).unwrap();
    // Acknowledged messages use the reserved offsets up without renewing them.
    it.publish(&vec![1; 65_535]).unwrap();
    (0..2).for_each(|_| it.publish(&[0]).unwrap());
    assert_eq!(it.restart().unwrap().len(), 65_538);
}

#[test]
fn salvage_skips_the_reservation() {
    let mut it = Standalone::new();
    (0..3).for_each(|_| it.publish(&[0]).unwrap());
    let [journal, messages] = it.node.files.each_ref().map(|file| Arc::new(file.open()) as Arc<dyn Disk>);
    it.node.files = Default::default();
    let copy: Arc<dyn Disk> = Arc::new(it.node.files[MESSAGES].open());
    let report = salvage(journal, messages, &copy, &it.node.settings, StoreId(9), |_| {}).unwrap();
    copy.keep().unwrap();
    assert_eq!((report.lost, it.restart().unwrap()), (Vec::new(), vec![1]));
}

/// A disk whose syncs announce themselves and wait, once it has the channels for that.
#[derive(Debug)]
struct GatedDisk {
    disk: OpenMemoryDisk,
    gate: Mutex<Option<(mpsc::Sender<()>, mpsc::Receiver<()>)>>,
}

impl Disk for GatedDisk {
    fn len(&self) -> io::Result<u64> {
        self.disk.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.disk.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        if let Some((entered, released)) = self.gate.lock().unwrap().take() {
            entered.send(()).unwrap();
            // It goes on when the other thread is done, or seems to wait for this sync as it should.
            let _ = released.recv_timeout(Duration::from_millis(500));
        }
        self.disk.sync()
    }

    fn keep(&self) -> io::Result<()> {
        self.disk.keep()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.disk.write(offset, data)
    }
}

#[test]
fn flush_waits_for_a_batch_that_carries_deferred_changes() {
    let mut it = Standalone::new();
    let journal = Arc::new(GatedDisk { disk: it.node.files[JOURNAL].open(), gate: Mutex::default() });
    let messages = Arc::new(it.node.files[MESSAGES].open());
    let entropy = Entropy { store_id: StoreId(1), secret: 1 };
    it.node.store = Some(MessageStore::open(journal.clone(), messages, it.node.settings, entropy).unwrap().0);
    (0..3).for_each(|_| it.publish(&[0]).unwrap());
    let (entered, in_sync) = mpsc::channel();
    let (release, released) = mpsc::channel::<()>();
    *journal.gate.lock().unwrap() = Some((entered, released));
    std::thread::scope(|scope| {
        scope.spawn(|| it.node.write(vec![Change::Append(vec![it.node.entry("b")])]).unwrap());
        in_sync.recv().unwrap();
        it.node.store().maintain(it.node.now).unwrap();
        drop(release);
    });
    assert_eq!(it.restart().unwrap(), [1, 2, 3, 4]);
}
