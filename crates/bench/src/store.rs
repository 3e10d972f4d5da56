//! `store`: how the message store behaves once it is large. It runs in this process, without a node and
//! without replication.

use crate::report::print;
use crate::statistics::quantile;
use anyhow::{Context as _, Result};
use clap::Args;
use multibeam_model::Time;
use multibeam_model::class::{ClassSet, PartitionId, built_in_with_disk};
use multibeam_model::entry::{Clock, Entry};
use multibeam_model::store::{Change, Context, Read, ReadKind, Write};
use multibeam_node::linux::clock::Clock as Monotonic;
use multibeam_node::linux::os::DataDir;
use multibeam_node::storage::{JOURNAL_FILE, MESSAGES_FILE};
use multibeam_random::Random;
use multibeam_store::{Disk, Entropy, MessageStore, StoreSettings};
use multibeam_wire::link::StoreId;
use multibeam_wire::{Generation, Offset, ProducerId};
use rustix::fs::{Advice, fadvise};
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const GENERATION: Generation = Generation(1);
const START_MS: u64 = 1_700_000_000_000;
const BATCH_MESSAGES: u64 = 2048;
const PRODUCERS: u64 = 64;
const READS: usize = 1000;

#[derive(Debug, Args)]
pub(super) struct StoreArgs {
    /// A new directory for the store. It is removed at the end.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Size of the messages to store.
    #[arg(long, value_name = "N", default_value_t = 20.0)]
    gigabytes: f64,
    /// Number of users. Each message goes to the topic of a random one.
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    topics: u64,
    /// Bytes of each body.
    #[arg(long, value_name = "N", default_value_t = 900)]
    size: usize,
    /// Prints one JSON document.
    #[arg(long)]
    json: bool,
}

/// Each list has the median, the 99th percentile and the maximum. Syncs and flushes are those of the last
/// tenth of the messages.
#[derive(Debug, Serialize)]
struct StoreReport {
    messages: u64,
    message_bytes: u64,
    file_bytes: u64,
    sync_ms: [f64; 3],
    flush_ms: [f64; 3],
    cold_start_ms: f64,
    cold_read_ms: [f64; 3],
}

pub(crate) fn store(args: &StoreArgs) -> Result<()> {
    std::fs::create_dir(&args.data_dir)
        .with_context(|| format!("can't create {}", args.data_dir.display()))?;
    let report = measure(args);
    std::fs::remove_dir_all(&args.data_dir)
        .with_context(|| format!("can't remove {}", args.data_dir.display()))?;
    let report = report?;
    let StoreReport { messages, message_bytes, file_bytes, sync_ms, flush_ms, cold_start_ms, cold_read_ms } =
        report;
    let text = format!(
        "{messages} messages of {message_bytes} bytes in all, in a file of {file_bytes} bytes\n\
         milliseconds, as median, 99th percentile and maximum:\n  \
         sync of {BATCH_MESSAGES} messages  {sync_ms:.1?}\n  \
         flush                  {flush_ms:.1?}\n  \
         cold read of a block   {cold_read_ms:.2?}\n\
         cold start after a crash: {cold_start_ms:.0} ms\n"
    );
    print(&report, args.json, &text)
}

fn measure(args: &StoreArgs) -> Result<StoreReport> {
    let directory = DataDir::open(&args.data_dir)?;
    let clock = Monotonic::start();
    let mut random = Random::new(1);
    let open = || -> Result<MessageStore> {
        let file = |name| directory.open_disk(name).map(|file| Arc::new(file) as Arc<dyn Disk>);
        Ok(MessageStore::open(
            file(JOURNAL_FILE)?,
            file(MESSAGES_FILE)?,
            StoreSettings::default(),
            Entropy { store_id: StoreId(1), secret: 1 },
        )?
        .0)
    };
    let classes = Arc::new(ClassSet::complete(built_in_with_disk())?);
    let context = |now: Time| {
        let clock = Clock { now, wall_ms: START_MS + now.0 / 1000 };
        Context { epoch: 1, origin: 1, classes: Arc::clone(&classes), clock }
    };
    let elapsed_ms = |began: Time| clock.now().since(began).as_secs_f64() * 1000.0;
    let store = open()?;
    let bytes_max = (args.gigabytes * 1e9) as u64;
    let mut ends = BTreeMap::new();
    let mut syncs = Vec::new();
    let mut flushes = Vec::new();
    let mut messages = 0;
    let mut reported_gigabytes = 0;
    while let bytes = store.metrics().message_bytes
        && bytes < bytes_max
    {
        let context = context(clock.now());
        let changes = next_batch(args, &context, &mut ends, &mut random, messages);
        let began = clock.now();
        let is_recorded = bytes >= bytes_max / 10 * 9;
        store.write(vec![Write { context, changes, repairs: Vec::new() }])?;
        syncs.extend(is_recorded.then(|| elapsed_ms(began)));
        messages += BATCH_MESSAGES;
        if let began = clock.now()
            && store.next_maintenance().is_some_and(|at| at <= began)
        {
            store.maintain(began)?;
            flushes.extend(is_recorded.then(|| elapsed_ms(began)));
        }
        if std::mem::replace(&mut reported_gigabytes, bytes / 1_000_000_000) != reported_gigabytes {
            eprintln!("{reported_gigabytes} GB stored");
        }
    }
    let metrics = store.metrics();
    // The journal is not flushed, so the next start has to replay it, as after a crash.
    drop(store);
    evict_from_cache(&args.data_dir)?;
    let began = clock.now();
    let store = open()?;
    let cold_start_ms = elapsed_ms(began);
    evict_from_cache(&args.data_dir)?;
    let mut reads = Vec::new();
    for (&partition, &end) in ends.iter().cycle().take(READS) {
        let from = Offset(random.below(end.0));
        let began = clock.now();
        let kind = ReadKind::Snapshot(from);
        store.read(&Read {
            context: context(began),
            partition,
            generation: GENERATION,
            end,
            step: 1,
            kind,
        })?;
        reads.push(elapsed_ms(began));
    }
    Ok(StoreReport {
        messages,
        message_bytes: metrics.message_bytes,
        file_bytes: metrics.usage.unwrap_or_default().file_bytes,
        sync_ms: summary(syncs),
        flush_ms: summary(flushes),
        cold_start_ms,
        cold_read_ms: summary(reads),
    })
}

/// Appends and commits the messages that follow number `first`. `ends` has the last offset of each partition.
fn next_batch(
    args: &StoreArgs,
    context: &Context,
    ends: &mut BTreeMap<PartitionId, Offset>,
    random: &mut Random,
    first: u64,
) -> Vec<(PartitionId, Change)> {
    let mut entries: BTreeMap<PartitionId, Vec<Arc<Entry>>> = BTreeMap::new();
    for number in first..first + BATCH_MESSAGES {
        let topic = format!("user.{}.msg", random.below(args.topics));
        let producer = ProducerId((number % PRODUCERS).into());
        let time_ms = context.clock.wall_ms;
        let entry = Entry {
            producer,
            number,
            topic: topic.as_str().into(),
            time_ms,
            body: vec![b'x'; args.size].into(),
            ..Entry::default()
        };
        entries.entry(context.classes.partition_of(&topic)).or_default().push(Arc::new(entry));
    }
    let mut changes = Vec::new();
    for (partition, entries) in entries {
        changes.extend((!ends.contains_key(&partition)).then_some((partition, Change::Reset(GENERATION))));
        let end = ends.entry(partition).or_default();
        end.0 += entries.len() as u64;
        changes.extend([(partition, Change::Append(entries)), (partition, Change::Commit(*end))]);
    }
    changes
}

/// Removes the files of the store from the kernel's cache.
pub(crate) fn evict_from_cache(directory: &Path) -> std::io::Result<()> {
    for name in [JOURNAL_FILE, MESSAGES_FILE] {
        fadvise(std::fs::File::open(directory.join(name))?, 0, None, Advice::DontNeed)?;
    }
    Ok(())
}

/// The median, the 99th percentile and the maximum.
pub(crate) fn summary(mut times: Vec<f64>) -> [f64; 3] {
    times.sort_by(f64::total_cmp);
    [0.5, 0.99, 1.0].map(|share| quantile(&times, share).unwrap_or_default())
}
