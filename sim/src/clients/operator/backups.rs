//! Downloads backups from running nodes, and restores each one to empty disks.
//!
//! The restored store has to have every message of the operator that was acknowledged before the backup
//! began, at its offset, if the backup has that generation of its partition.

use super::{Operator, Place};
use crate::platform::SimPlatform;
use anyhow::{Context as _, bail};
use multibeam_model::class::PartitionId;
use multibeam_model::entry::Clock;
use multibeam_model::store::{Context, Write};
use multibeam_node::platform::Platform;
use multibeam_node::restore::{BackupFile, restore};
use multibeam_node::storage::Storage;
use multibeam_store::backup::{Counts, Cursor, MAGIC, Manifest, Page, read_frame};
use multibeam_wire::{Generation, Offset, Position};
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;

const TOPIC: &str = "operator.saved";

/// Each backup is restored, which takes long.
const BACKUPS_MAX: usize = 2;

pub(super) async fn run(operator: &Operator) {
    let plan = &operator.shared().plan;
    if !plan.node.classes.iter().any(|class| class.is_on_disk) {
        return;
    }
    let mut saved = BTreeMap::new();
    let mut backups = 0;
    while !operator.are_faults_over() {
        let text = format!("saved at {}", operator.shared().time_us());
        if let Ok(place) = operator.publish(operator.any_node(), TOPIC, &text).await {
            saved.insert(place, text);
        }
        if backups < BACKUPS_MAX && operator.stage.draw(0..=9) == 0 {
            backups += usize::from(back_up(operator, &saved).await.is_ok());
        }
        operator.stage.pause(100..=500).await;
    }
    operator.insist(async || back_up(operator, &saved).await).await;
}

/// Returns an error if the backup could not be downloaded, or lacks some partitions of the cluster.
async fn back_up(operator: &Operator, saved: &BTreeMap<Place, String>) -> Result<(), String> {
    let node = operator.any_node();
    let (manifest, file) = download(operator, node).await?;
    if let Err(error) = restore_and_compare(operator, &manifest, &file, saved) {
        operator.fail(format!("the backup of {}: {error}", operator.shared().name(node)));
    }
    let counts = Counts::new(&manifest.classes, manifest.partitions.len());
    if counts.is_partial() {
        Err(format!("a backup has only {} partitions", counts.partitions))
    } else {
        Ok(())
    }
}

/// Gets a backup in the way of `multibeam backup`.
async fn download(operator: &Operator, node: usize) -> Result<(Manifest, Vec<u8>), String> {
    operator.call(node, "POST /backup/prepare", Value::Null).await?;
    let frame = operator.call(node, "POST /backup", Value::Null).await?.body;
    let manifest: Manifest = read_frame(&mut &frame[..]).map_err(|error| error.to_string())?;
    let mut file = [MAGIC, &frame].concat();
    for (partition, commit) in &manifest.partitions {
        let mut next = Some(Cursor::first(*partition, *commit, manifest.classes.version()));
        while let Some(cursor) = next {
            let frame = operator.call(node, "POST /backup/page", serde_json::json!(cursor)).await?.body;
            let page: Page = read_frame(&mut &frame[..]).map_err(|error| error.to_string())?;
            if page.is_after_switch {
                return Err("the classes have switched during the backup".to_owned());
            }
            next = page.next;
            file.extend(frame);
        }
    }
    Ok((manifest, file))
}

fn restore_and_compare(
    operator: &Operator,
    manifest: &Manifest,
    file: &[u8],
    saved: &BTreeMap<Place, String>,
) -> anyhow::Result<()> {
    let platform = SimPlatform::on_spare_disks(&operator.shared().world);
    let config = operator.shared().plan.node_config();
    restore(&platform, &config, vec![BackupFile::open("backup".to_owned(), file)?], |_| {})?;
    let (storage, replicas) = Storage::open(&platform, config.store)?;
    // A store reads nothing until a shard has told it the classes.
    let clock = Clock { now: platform.now(), wall_ms: platform.wall_ms() };
    let context = Context { epoch: 0, origin: 0, classes: Arc::new(manifest.classes.clone()), clock };
    storage.store.write(vec![Write { context, changes: Vec::new(), repairs: Vec::new() }])?;
    for (partition, commit) in &manifest.partitions {
        let generation = replicas.get(partition).context("a partition was not restored")?.generation();
        if generation <= commit.generation {
            bail!("{partition:?} was restored without a new generation");
        }
        let is_due = |((of, at), _): &(&Place, &String)| {
            *of == partition.number() && at.generation == commit.generation
        };
        if !saved.iter().any(|message| is_due(&message)) {
            continue;
        }
        let restored = read_bodies(&storage, *partition, generation, manifest.classes.version())?;
        for ((_, position), text) in saved.iter().filter(is_due) {
            if restored.get(&position.offset).map(Vec::as_slice) != Some(text.as_bytes()) {
                bail!("it ends at {commit}, and lacks {text:?} at {position}");
            }
        }
    }
    Ok(())
}

fn read_bodies(
    storage: &Storage,
    partition: PartitionId,
    generation: Generation,
    classes_version: u32,
) -> anyhow::Result<BTreeMap<Offset, Vec<u8>>> {
    let mut bodies = BTreeMap::new();
    let mut next =
        Some(Cursor::first(partition, Position { generation, offset: Offset(0) }, classes_version));
    while let Some(cursor) = next {
        let page = storage.store.export(&cursor)?;
        let messages = page.chunks.iter().flat_map(|chunk| &chunk.retained);
        bodies.extend(messages.map(|message| (message.offset, message.entry.body.to_vec())));
        next = page.next;
    }
    Ok(bodies)
}
