use super::{ENTRIES, Log, PROPERTIES, STATE, Store, StoreError, StoredSnapshot};
use crate::machine::{Machine, Published};
use crate::network::Request;
use crate::types::{Entry, LeaderId, LogId, Payload, Proposal, SnapshotMeta, StoredMembership, Types, Vote};
use crate::{Consensus, RpcError, Settings, Setup};
use multibeam_cluster::metadata::{ClusterMetadata, Undecodable};
use multibeam_store::Disk;
use multibeam_wire::link::DiskId;
use openraft::raft::AppendEntriesRequest;
use openraft::storage::RaftLogStorage;
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, Membership, RaftLogReader, StorageError};
use redb::ReadableTable;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{assert_matches, io};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// A disk without failures.
#[derive(Clone, Debug, Default)]
struct Memory {
    bytes: Arc<Mutex<Vec<u8>>>,
}

impl Disk for Memory {
    fn len(&self) -> io::Result<u64> {
        Ok(self.bytes.lock().unwrap().len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        out.copy_from_slice(&self.bytes.lock().unwrap()[offset as usize..][..out.len()]);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.bytes.lock().unwrap().resize(len as usize, 0);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn keep(&self) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.bytes.lock().unwrap()[offset as usize..][..data.len()].copy_from_slice(data);
        Ok(())
    }
}

struct Builder;

impl StoreBuilder<Types, Log, Machine> for Builder {
    async fn build(&self) -> Result<((), Log, Machine), StorageError<Types>> {
        let store = Store::open(Memory::default()).unwrap();
        let machine = Machine::load(store.clone(), Arc::new(Published::default())).unwrap();
        // The suite purges entries that are in no snapshot.
        store.inner.snapshot_entries.send_replace(u64::MAX);
        Ok(((), Log { store }, machine))
    }
}

#[test]
fn openraft_storage_test_suite_passes() {
    block_on(Suite::test_all(Builder)).unwrap();
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().start_paused(true).build().unwrap().block_on(work)
}

fn entry(index: u64, payload: Payload) -> Entry {
    Entry { log_id: LogId::new(LeaderId { term: 1, node_id: 1 }, index), payload }
}

/// openraft asks for such a range after the log of another cluster was received.
#[test]
fn inverted_log_range_is_an_error() {
    let store = Store::open(Memory::default()).unwrap();
    let range = std::ops::Range { start: 5, end: 3 };
    block_on(Log { store: store.clone() }.try_get_log_entries(range)).unwrap_err();
    assert!(store.fault().is_some());
}

#[test]
fn log_is_not_purged_before_the_snapshot_is_stored() {
    let store = Store::open(Memory::default()).unwrap();
    let last = LogId::new(LeaderId { term: 1, node_id: 1 }, 9);
    let mut log = Log { store: store.clone() };
    block_on(async {
        timeout(Duration::from_secs(1), log.purge(last)).await.unwrap_err();
        assert_eq!(log.get_log_state().await.unwrap().last_purged_log_id, None);

        let meta = SnapshotMeta { last_log_id: Some(last), ..Default::default() };
        store.put_snapshot(StoredSnapshot { meta, metadata: Arc::default() }).unwrap();
        log.purge(last).await.unwrap();
        assert_eq!(log.get_log_state().await.unwrap().last_purged_log_id, Some(last));
    });
}

#[test]
fn store_of_a_later_format_is_rejected() {
    let memory = Memory::default();
    let store = Store::open(memory.clone()).unwrap();
    store.put_state("format", redb::Durability::Immediate, &7_u8).unwrap();
    drop(store);
    assert_eq!(Store::open(memory).unwrap_err(), StoreError::Format(7));
}

#[test]
fn damaged_snapshot_is_reported() {
    let memory = Memory::default();
    let store = Store::open(memory.clone()).unwrap();
    let damage = |transaction: &mut redb::WriteTransaction| {
        transaction.open_table(STATE)?.insert("snapshot", [1_u8].as_slice())?;
        Ok(())
    };
    store.write("damaging", redb::Durability::Immediate, damage).unwrap();
    drop(store);
    assert_eq!(Store::open(memory).unwrap_err(), StoreError::undecodable("snapshot"));
}

/// All keys and values.
fn content(store: &Store) -> Vec<Vec<u8>> {
    let read = |transaction: &redb::ReadTransaction| {
        let mut content = Vec::new();
        for row in transaction.open_table(ENTRIES)?.iter()? {
            let (index, entry) = row?;
            content.extend([index.value().to_be_bytes().to_vec(), entry.value().to_vec()]);
        }
        for table in [STATE, PROPERTIES] {
            for row in transaction.open_table(table)?.iter()? {
                let (name, value) = row?;
                content.extend([name.value().as_bytes().to_vec(), value.value().to_vec()]);
            }
        }
        Ok(content)
    };
    store.read("reading everything", read).unwrap()
}

/// Fills a store like that of a voter: a snapshot, entries after it, a vote, and properties of the node.
fn fill(store: &Store) {
    let meta = SnapshotMeta {
        last_log_id: Some(LogId::new(LeaderId { term: 1, node_id: 1 }, 9)),
        ..Default::default()
    };
    store.put_snapshot(StoredSnapshot { meta, metadata: vec![7; 20_000].into() }).unwrap();
    let batch = |index| Proposal { batch: vec![index as u8; 100] };
    let entries = (10..60).map(|index| entry(index, EntryPayload::Normal(batch(index)))).collect();
    Log { store: store.clone() }.write_entries(entries).unwrap();
    block_on(Log { store: store.clone() }.save_vote(&Vote::new(1, 1))).unwrap();
    store.put_properties(&[("node", Some(&[1; 8]))]).unwrap();
    // The last commit: it must not be lost without notice.
    store.put_properties(&[("incarnation", Some(&[2; 8]))]).unwrap();
}

/// A vote or an entry that is lost without notice could lead to two leaders.
#[test]
fn flipped_bits_are_detected_or_harmless() {
    let memory = Memory::default();
    let store = Store::open(memory.clone()).unwrap();
    fill(&store);
    let expected = content(&store);
    let killed = memory.bytes.lock().unwrap().clone();
    drop(store);
    let stopped = memory.bytes.lock().unwrap().clone();
    let reopened = Store::open(memory).unwrap();
    assert_eq!(content(&reopened), expected);
    let mut detected = 0;
    let mut harmless = 0;
    for file in [killed, stopped] {
        let used = file.iter().enumerate().skip(512).filter(|(_, byte)| **byte != 0).map(|(at, _)| at);
        let header = (0..512).flat_map(|at| (0..8).map(move |bit| (at, 1 << bit)));
        let flips = header.chain(used.step_by(97).map(|at| (at, 1 << (at % 8))));
        for (at, mask) in flips.chain((512..file.len()).step_by(9973).map(|at| (at, 0xff))) {
            let mut flipped = file.clone();
            flipped[at] ^= mask;
            let opened = catch_unwind(AssertUnwindSafe(|| {
                let store = Store::open(Memory { bytes: Arc::new(Mutex::new(flipped)) })?;
                Ok(content(&store))
            }));
            match opened.unwrap_or_else(|_| panic!("a panic after {mask:#x} was flipped at {at}")) {
                Ok(found) => {
                    assert!(found == expected, "other content after {mask:#x} was flipped at {at}");
                    harmless += 1;
                }
                Err(StoreError::Damaged(_)) => detected += 1,
                Err(error) => panic!("{error} after {mask:#x} was flipped at {at}"),
            }
        }
    }
    println!("{detected} detected, {harmless} harmless");
    assert!(detected > 8192, "{detected} detected, {harmless} harmless");
    assert!(harmless > 0, "{detected} detected, {harmless} harmless");
}

/// A vote takes one sync, so damage to it looks like an interrupted write. Peers then notice the lower count.
#[test]
fn damaged_last_vote_is_detected_or_lowers_the_count_of_writes() {
    let memory = Memory::default();
    let store = Store::open(memory.clone()).unwrap();
    fill(&store);
    let before = memory.bytes.lock().unwrap().clone();
    let writes = store.writes();
    block_on(Log { store: store.clone() }.save_vote(&Vote::new(2, 1))).unwrap();
    let killed = memory.bytes.lock().unwrap().clone();
    let expected = content(&store);
    let mut went_back = 0;
    for at in (0..killed.len()).filter(|at| before.get(*at) != Some(&killed[*at])).step_by(7) {
        let mut flipped = killed.clone();
        flipped[at] ^= 1;
        match Store::open(Memory { bytes: Arc::new(Mutex::new(flipped)) }) {
            Ok(found) if content(&found) == expected => {}
            Ok(found) => {
                assert_eq!(found.writes(), writes, "the vote was lost without notice; byte {at}");
                went_back += 1;
            }
            Err(error) => assert!(matches!(error, StoreError::Damaged(_)), "{error}; byte {at}"),
        }
    }
    assert!(went_back > 0, "the vote was committed in two phases");
}

/// Starts node 2, whose RPCs reach no other node.
async fn start(store: Store) -> Consensus {
    let (rpcs, _receiver) = mpsc::channel(1);
    Consensus::start(Setup { store, id: DiskId(2), settings: Settings::default(), rpcs }).await.unwrap()
}

/// A snapshot of the voters 1 and 2 that ends with this entry of node 1.
fn snapshot(term: u64, index: u64) -> StoredSnapshot {
    let last_log_id = Some(LogId::new(LeaderId { term, node_id: 1 }, index));
    let last_membership = StoredMembership::new(last_log_id, Membership::from(BTreeSet::from([1, 2])));
    let metadata = ClusterMetadata::default().encode().into();
    StoredSnapshot { meta: SnapshotMeta { last_log_id, last_membership }, metadata }
}

#[test]
fn snapshot_that_contradicts_committed_entries_is_refused() {
    block_on(async {
        let consensus = start(Store::open(Memory::default()).unwrap()).await;
        let send = async |term, index| {
            let request = Request::Snapshot(Vote::new_committed(term, 1), snapshot(term, index));
            consensus.handle_rpc(request.kind(), &request.encode()).await.map(drop)
        };
        assert_eq!(send(5, 100).await, Ok(()));
        assert_eq!(send(5, 50).await, Ok(()), "an old snapshot may arrive late");
        assert_matches!(send(6, 100).await, Err(RpcError::Malformed(_)));
        assert_eq!(send(6, 101).await, Ok(()));
    });
}

/// The node has stored a snapshot, and has crashed before it purged its log. That ends with an entry of a
/// later term, which was never committed.
#[test]
fn log_that_ends_before_the_snapshot_is_purged_at_the_start() {
    block_on(async {
        let store = Store::open(Memory::default()).unwrap();
        let mut log = Log { store: store.clone() };
        let log_id = LogId::new(LeaderId { term: 3, node_id: 2 }, 1);
        let entries = vec![entry(0, EntryPayload::Blank), Entry { log_id, payload: EntryPayload::Blank }];
        log.write_entries(entries).unwrap();
        log.save_vote(&Vote::new_committed(4, 1)).await.unwrap();
        store.put_snapshot(snapshot(2, 10)).unwrap();

        let status = start(store).await.status();
        assert_eq!((status.last_log, status.last_entry.term), (Some(10), 2));
    });
}

/// Otherwise its metadata would differ from that of other nodes.
#[test]
fn entry_of_a_later_build_stops_the_node() {
    block_on(async {
        let consensus = start(Store::open(Memory::default()).unwrap()).await;
        let membership = Membership::from(BTreeSet::from([1, 2]));
        let later = Proposal { batch: vec![4, 0] };
        let entries =
            vec![entry(0, EntryPayload::Membership(membership)), entry(1, EntryPayload::Normal(later))];
        let leader_commit = Some(entries[1].log_id);
        let vote = Vote::new_committed(1, 1);
        let request =
            Request::Append(AppendEntriesRequest { vote, prev_log_id: None, entries, leader_commit });
        // The response may be sent before or after the consensus stops.
        let _ = consensus.handle_rpc(request.kind(), &request.encode()).await;
        let failed = timeout(Duration::from_secs(5), consensus.failed()).await;
        assert_eq!(failed, Ok(Undecodable::Version(4).to_string()));
    });
}
