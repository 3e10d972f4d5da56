//! The file `consensus`: a snapshot of the cluster metadata, and the Raft log after it.
//!
//! Only the operations that concern classes, revocations and the list of nodes are applied.

use crate::classes::{Class, Classes, Metadata, Revocations};
use crate::encoding::{Added, decode};
use anyhow::{Context as _, Result, bail, ensure};
use multibeam_cluster::metadata::Departure;
use multibeam_model::class::PartitionId;
use redb::{ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition};
use serde::Deserialize;
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::path::Path;

const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
const STATE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("state");

/// The term, the leader and the index of an entry.
type LogId = (u64, u64, u64);
/// The sets of voters, and all nodes.
type Membership = (Vec<Vec<u64>>, Vec<u64>);
/// A node and its incarnation.
type Replica = (u64, u64);
type TicketKey = (u64, u64, [u8; 32]);
type PartitionRecord<const F: u8> =
    (u64, bool, u64, u64, Option<u64>, Vec<Replica>, u8, Added<F, (bool, u64)>);

#[derive(Deserialize)]
struct Snapshot {
    last: Option<LogId>,
    _membership: (Option<LogId>, Membership),
    _id: String,
    state: Vec<u8>,
}

#[derive(Deserialize)]
#[expect(dead_code, reason = "a membership is only skipped")]
enum Payload {
    Blank,
    Batch(Vec<u8>),
    Membership(Membership),
}

#[derive(Default, Deserialize)]
struct State<const F: u8> {
    epoch: u64,
    _origin: u64,
    _feature_level: u16,
    members: BTreeMap<u64, Member<F>>,
    classes: Option<Classes<F>>,
    _records: Vec<(PartitionId, PartitionRecord<F>)>,
    departed: BTreeMap<u64, Departed<F>>,
    _has_lost_progress: bool,
    _lost: Vec<u64>,
    _recovered: Option<(u128, u64)>,
    _ticket_keys: Vec<TicketKey>,
    revocations: Revocations,
}

#[derive(Deserialize)]
struct Member<const F: u8> {
    _incarnation: u64,
    disk: u64,
    _rest: (u64, String, String, u8, String, u32, u16, u64),
    _predecessor: Added<F, Option<u64>>,
}

#[derive(Deserialize)]
struct Departed<const F: u8> {
    _incarnation: u64,
    disk: u64,
    _rest: (u64, String, String, u16, u64, Added<F, Option<u64>>),
    reason: Departure,
}

#[derive(Deserialize)]
#[expect(dead_code, reason = "most operations are only skipped")]
enum Op<const F: u8> {
    Join { node: u64, incarnation: u64, disk: u64, rest: (u64, String, String, u8, String, u16) },
    Drain(Replica, bool),
    Remove(Replica, Departure),
    DeclareLost(Replica),
    SetClasses(Vec<Class<F>>),
    Create(PartitionId, u64, Vec<Replica>),
    Elect(PartitionId, u64, u64),
    Change(PartitionId, u64, u64, u64, Vec<Replica>),
    Renew(PartitionId, u64, u64, Vec<Replica>, Added<F, bool>, u32),
    RaiseFeatureLevel(u16),
    AddTicketKey(TicketKey),
    Revoke { subject: u64, topic: Option<SmolStr>, at_s: u64, forget_before_s: u64 },
    AdvanceEpoch(u64),
}

/// The epoch that it requires, and its operations.
type Batch<const F: u8> = (Option<u64>, Vec<Op<F>>);

/// `Metadata::cluster` is left empty.
pub(crate) fn read(directory: &Path) -> Result<Metadata> {
    let database = crate::database::open(directory, "consensus")?;
    let transaction = database.begin_read()?;
    let format = transaction.open_table(STATE)?.get("format")?.context("it has no format")?.value().to_vec();
    match format[..] {
        [1] => replay::<1>(&transaction),
        [2] => replay::<5>(&transaction),
        _ => bail!("it is not from an early build, and needs no conversion"),
    }
}

fn replay<const F: u8>(transaction: &ReadTransaction) -> Result<Metadata> {
    let (mut state, mut first) = (State::<F>::default(), 0);
    if let Some(bytes) = transaction.open_table(STATE)?.get("snapshot")? {
        let snapshot: Snapshot = decode(bytes.value())?;
        state = decode(unversioned::<F>(&snapshot.state)?)?;
        first = snapshot.last.map_or(0, |(.., index)| index + 1);
    }
    // The disk of each node that may have messages.
    let away = state.departed.iter().filter(|(_, gone)| may_return(gone.reason));
    let members = state.members.iter().map(|(node, member)| (*node, member.disk));
    let mut disks: BTreeMap<_, _> = away.map(|(node, gone)| (*node, gone.disk)).chain(members).collect();
    for entry in transaction.open_table(ENTRIES)?.range(first..)? {
        let (_, Payload::Batch(batch)) = decode::<(LogId, Payload)>(entry?.1.value())? else { continue };
        // A batch that changed nothing left the epoch as it was. An upper bound is all that a restore needs.
        state.epoch += 1;
        for op in decode::<Batch<F>>(unversioned::<F>(&batch)?)?.1 {
            state.apply(op, &mut disks);
        }
    }
    let classes = state.classes.context("its node was never part of a cluster")?.converted()?;
    let State { epoch, revocations, .. } = state;
    Ok(Metadata { format: F, cluster: String::new(), epoch, classes, revocations, nodes: disks.len() })
}

impl<const F: u8> State<F> {
    fn apply(&mut self, op: Op<F>, disks: &mut BTreeMap<u64, u64>) {
        match op {
            Op::Join { node, disk, .. } => {
                disks.retain(|_, known| *known != disk);
                disks.insert(node, disk);
            }
            Op::Remove((node, _), reason) => disks.retain(|known, _| *known != node || may_return(reason)),
            Op::DeclareLost((node, _)) => _ = disks.remove(&node),
            Op::SetClasses(classes) => self.classes.get_or_insert_default().replace(classes),
            Op::Revoke { subject, topic, at_s, .. } => self.revocations.add(subject, topic, at_s),
            Op::AdvanceEpoch(to) => self.epoch = self.epoch.max(to),
            Op::Drain(..)
            | Op::Create(..)
            | Op::Elect(..)
            | Op::Change(..)
            | Op::Renew(..)
            | Op::RaiseFeatureLevel(_)
            | Op::AddTicketKey(_) => {}
        }
    }
}

const fn may_return(reason: Departure) -> bool {
    !matches!(reason, Departure::Drained | Departure::Lost)
}

/// Encoded metadata begins with its version.
fn unversioned<const F: u8>(bytes: &[u8]) -> Result<&[u8]> {
    let (version, fields) = bytes.split_first().context("its cluster metadata is damaged")?;
    ensure!(*version == if F == 1 { 8 } else { 9 }, "its cluster metadata has the unknown version {version}");
    Ok(fields)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::samples;

    #[test]
    fn each_operation_and_field_of_format_5_is_read() {
        for bytes in samples("metadata-batch") {
            decode::<Batch<5>>(unversioned::<5>(&bytes).unwrap()).unwrap();
        }
        for bytes in samples("metadata") {
            assert!(decode::<State<5>>(unversioned::<5>(&bytes).unwrap()).unwrap().classes.is_some());
        }
    }
}
