//! Command `sweep`: runs many seeds in parallel, each in a process of its own.

use super::{child, to_json};
use crate::commands::Summary;
use anyhow::Result;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use multibeam_model::mutations::Mutation;
use std::io::IsTerminal;
use std::ops::Range;
use std::sync::{Mutex, PoisonError, mpsc};

/// Shorter sweeps need not reach every rare state.
const RARE_SEEDS_MIN: u64 = 300;

/// With a lower [`Summary::proxied_percent`], a sweep tests proxies too little.
const PROXIED_MIN: u64 = 30;

/// Without a terminal, a line of progress is printed after this many seeds: about one a minute.
const PROGRESS_SEEDS: u64 = 100;

/// Calls `work` for all items, `jobs` at a time, and passes each result to `each` on the calling thread.
pub fn in_parallel<T, R: Send>(
    items: impl Iterator<Item = T> + Send,
    jobs: usize,
    work: impl Fn(T) -> R + Sync,
    each: impl FnMut(R),
) {
    let items = Mutex::new(items);
    let next = || items.lock().unwrap_or_else(PoisonError::into_inner).next();
    let (sender, results) = mpsc::channel();
    std::thread::scope(|scope| {
        for sender in std::iter::repeat_n(sender, jobs) {
            let next = &next;
            let work = &work;
            scope.spawn(move || std::iter::from_fn(next).try_for_each(|item| sender.send(work(item)).ok()));
        }
        results.into_iter().for_each(each);
    });
}

/// Yields the items until `minutes` of real time have passed, or all of them if there is no limit.
pub(super) fn for_minutes<T>(
    items: impl Iterator<Item = T>,
    minutes: Option<u64>,
) -> impl Iterator<Item = T> {
    #[expect(
        clippy::disallowed_methods,
        reason = "it limits the real time of the command, and no run sees it"
    )]
    let began = std::time::Instant::now();
    items.take_while(move |_| minutes.is_none_or(|minutes| began.elapsed().as_secs() < 60 * minutes))
}

/// Returns whether all seeds passed and every rare state was reached.
pub(super) fn sweep(
    seeds: Range<u64>,
    minutes: Option<u64>,
    jobs: usize,
    mutation: Option<Mutation>,
    json: bool,
) -> Result<bool> {
    let count = seeds.end - seeds.start;
    let bar = if std::io::stderr().is_terminal() {
        ProgressBar::with_draw_target(Some(count), ProgressDrawTarget::stderr())
    } else {
        ProgressBar::hidden()
    };
    if let Ok(style) = ProgressStyle::with_template("{wide_bar} {pos}/{len} seeds, {eta} left") {
        bar.set_style(style);
    }
    let mut summary = Summary::default();
    let mut failed = Vec::new();
    let before = cpu_seconds();
    let run = |seed| child::outcome(&crate::draw::plan(seed), mutation);
    in_parallel(for_minutes(seeds, minutes), jobs, run, |outcome| {
        summary.add(&crate::draw::plan(outcome.seed), &outcome);
        bar.inc(1);
        if bar.is_hidden() && summary.seeds.is_multiple_of(PROGRESS_SEEDS) {
            eprintln!("{} of {count} seeds run, {} clean", summary.seeds, summary.clean);
        }
        if !outcome.failures.is_empty() {
            let replay = replay(outcome.seed, mutation);
            let line = format!(
                "{}\n  replay: {replay}\n  draw:   {replay} --svg seed-{}.svg",
                outcome.line(),
                outcome.seed
            );
            if !json {
                bar.suspend(|| println!("{line}"));
            }
            failed.push(outcome);
        }
    });
    bar.finish_and_clear();
    let cpu = before.zip(cpu_seconds()).map(|(before, after)| after - before);
    let never = if summary.seeds >= RARE_SEEDS_MIN { summary.never() } else { Vec::new() };
    let proxied = summary.proxied_percent();
    let tests_proxies = proxied >= PROXIED_MIN || summary.seeds < RARE_SEEDS_MIN;
    failed.sort_by_key(|outcome| outcome.seed);
    if json {
        let value = serde_json::json!({
            "summary": summary,
            "never": never,
            "failed": failed,
            "proxied_percent": proxied,
            "tests_proxies": tests_proxies,
            "cpu_seconds": cpu,
        });
        println!("{}", to_json(&value)?);
    } else {
        print!("{}", summary.table());
        println!("{}", totals(&summary, cpu));
        if !never.is_empty() {
            println!("FAILED: never reached: {}", never.join(", "));
        }
        if !tests_proxies {
            println!(
                "FAILED: only {proxied} % of the deliveries in clusters with more nodes than replicas went \
                 through a proxy"
            );
        }
        let seeds: Vec<String> = failed.iter().map(|outcome| outcome.seed.to_string()).collect();
        if !seeds.is_empty() {
            println!("FAILED seeds: {}", seeds.join(" "));
        }
    }
    Ok(failed.is_empty() && never.is_empty() && tests_proxies)
}

fn replay(seed: u64, mutation: Option<Mutation>) -> String {
    let flag = mutation.map(|mutation| format!(" --mutation {}", mutation.name())).unwrap_or_default();
    format!("cargo run --profile sim -p multibeam-sim -- run --seed {seed}{flag}")
}

fn totals(summary: &Summary, cpu: Option<f64>) -> String {
    let simulated = summary.simulated_ms as f64 / 1000.0;
    let speed = speed(simulated, cpu);
    format!(
        "{} of {} seeds clean: {} deliveries, {} % through a proxy where there are more nodes than replicas, \
         {} faults hit, {} events, {simulated:.0} simulated seconds{speed}\n\
         fingerprint of all traces: {:016x}\nexternal fingerprint (client sockets and links): {:016x}",
        summary.clean,
        summary.seeds,
        summary.deliveries,
        summary.proxied_percent(),
        summary.hits.values().sum::<u64>(),
        summary.events,
        summary.fingerprint,
        summary.external_fingerprint,
    )
}

/// Speed, as the end of a sentence; empty where the processor time is unknown.
pub(super) fn speed(simulated: f64, cpu: Option<f64>) -> String {
    cpu.filter(|cpu| *cpu > 0.0).map_or_else(String::new, |cpu| {
        format!(", {cpu:.1} CPU-seconds, {:.0} simulated seconds per CPU-second", simulated / cpu)
    })
}

/// Processor time of this process and of its children that have ended; `None` where `/proc` is missing.
pub(super) fn cpu_seconds() -> Option<f64> {
    /// Clock ticks per second in `/proc`, the same on every Linux.
    const TICKS: f64 = 100.0;
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    // These are the times in user mode and in the kernel, and then the same for the children.
    let ticks: Option<f64> = fields.get(11..15)?.iter().map(|field| field.parse::<f64>().ok()).sum();
    Some(ticks? / TICKS)
}
