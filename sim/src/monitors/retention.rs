//! K4: in-sync replicas on disk whose logs end at the same offset retain the same messages.
//!
//! It runs once, after the recovery, and reads copies of the files so that it does not disturb the nodes.

use crate::platform::{Node, World};
use multibeam_cluster::metadata::ClusterMetadata;
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::entry::{Clock, Entry};
use multibeam_model::store::{Context, Read, ReadKind, ReadResult};
use multibeam_node::storage::{JOURNAL_FILE, MESSAGES_FILE};
use multibeam_store::{Disk, Entropy, MemoryDisk, MessageStore, StorageError};
use multibeam_wire::link::StoreId;
use multibeam_wire::{Offset, Position};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const ORACLE: &str = "K4";

/// Any step gives the same messages.
const READ_STEP: u32 = 4096;

/// The offsets of the retained messages, by partition and end of the log.
type Histories = BTreeMap<(PartitionId, Position), BTreeSet<Offset>>;

pub(crate) fn compare(world: &World, metadata: &ClusterMetadata) {
    if world.plan.cluster.nodes == 1 || world.plan.node.store.is_none() {
        return;
    }
    let mut first = BTreeMap::new();
    for node in &world.nodes {
        let histories = match read_histories(world, node, metadata) {
            Ok(histories) => histories,
            Err(error) => {
                return world.fail(ORACLE, format!("the store of {} is unreadable: {error}", node.name));
            }
        };
        for (log, retained) in histories {
            let (other, expected) = first.entry(log).or_insert_with(|| (node.name, retained.clone()));
            if let Some(offset) = retained.symmetric_difference(expected).next() {
                let keeper = if retained.contains(offset) { node.name } else { *other };
                let detail =
                    format!("of {} and {other}, only {keeper} retains {offset:?} in {log:?}", node.name);
                return world.fail(ORACLE, detail);
            }
        }
    }
}

/// Reads the replicas that a node has in sync.
fn read_histories(world: &World, node: &Node, metadata: &ClusterMetadata) -> Result<Histories, StorageError> {
    let is_in_sync = |id: &PartitionId| {
        let record = metadata.records().get(id).zip(node.process());
        record.is_some_and(|(record, process)| record.in_sync.contains(&process))
    };
    let mut histories = Histories::new();
    if !node.is_up() || !metadata.records().keys().any(|id| metadata.is_on_disk(*id) && is_in_sync(id)) {
        return Ok(histories);
    }
    let [journal, messages] = [JOURNAL_FILE, MESSAGES_FILE].map(|name| {
        let copy = MemoryDisk::default();
        copy.restore(node.disk(name).file.copy());
        Arc::new(copy.open()) as Arc<dyn Disk>
    });
    let entropy = Entropy { store_id: StoreId(0), secret: 0 };
    let (store, _) = MessageStore::open(journal, messages, world.plan.node_config().store, entropy)?;
    // This commits the tails, so that more logs end at the same offset. No time may matter.
    let Some(context) = store.begin_offline_export(Clock { now: Time(0), wall_ms: 0 })? else {
        return Ok(histories);
    };
    for (id, extent) in store.extents().into_iter().filter(|(id, _)| is_in_sync(id)) {
        let retained = read_offsets(&store, &context, id, extent.committed())?;
        histories.extend(retained.map(|retained| ((id, extent.committed()), retained)));
    }
    Ok(histories)
}

/// `None` if a block is damaged, or was lost because no other replica could be asked for it.
fn read_offsets(
    store: &MessageStore,
    context: &Context,
    partition: PartitionId,
    Position { generation, offset: end }: Position,
) -> Result<Option<BTreeSet<Offset>>, StorageError> {
    let mut offsets = BTreeSet::new();
    let mut after = Offset(0);
    while after < end {
        let kind = ReadKind::Snapshot(after);
        let read = Read { context: context.clone(), partition, generation, end, step: READ_STEP, kind };
        let ReadResult::Chunk(chunk) = store.read(&read)? else { return Ok(None) };
        if chunk.is_incomplete {
            return Ok(None);
        }
        // No reader gets the messages of a topic that has left, and each replica frees them in its next scan.
        let is_here = |entry: &Entry| context.classes.belongs_to(&entry.topic, partition);
        let compared = chunk.retained.iter().filter(|it| is_here(&it.entry) && is_compared(&it.entry));
        offsets.extend(compared.map(|it| it.offset));
        after = chunk.to;
    }
    Ok(Some(offsets))
}

/// Each replica frees expired messages and ended owned values in its next scan, and no subscriber gets those.
fn is_compared(entry: &Entry) -> bool {
    entry.properties.ttl_ms == 0 && !entry.topic.starts_with("$.")
}
