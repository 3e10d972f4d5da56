//! `table`: every interface with default settings, at a usual size and a larger one, each beside a control.
//!
//! The result is one table in Markdown, with the worst ratio first.

mod backups;
pub(crate) mod bare_broker;
mod deliveries;
mod publishes;
mod reading;
mod script;
mod sdks;

use crate::accounting::Accounts;
use crate::comparison::turn_of;
use crate::cores::Cores;
use crate::peer::Program;
use crate::processes::{Server, this_program};
use crate::progress::ProgressDisplay;
use crate::report::{Machine, print};
use crate::statistics::Summary;
use anyhow::{Context as _, Result};
use clap::{Args, ValueEnum};
use multibeam::local_cluster::{BASE_PORTS, IN_MEMORY};
use serde::Serialize;
use std::fmt::Write;

#[derive(Debug, Args)]
pub(super) struct TableArgs {
    /// The parts to measure [default: all]. Their peers have to be in the PATH.
    parts: Vec<Part>,
    /// Rounds of each side in a row. The table has their medians.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=100))]
    rounds: u16,
    /// First port of the cluster, as for 'multibeam dev'. Those of the NATS servers begin 1000 higher.
    #[arg(
        long,
        value_name = "P",
        default_value_t = 17_400,
        value_parser = clap::value_parser!(u16).range(BASE_PORTS)
    )]
    base_port: u16,
    /// Prints one JSON document.
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Part {
    /// Publishes to one node and to three; needs nats-server.
    Publishes,
    /// Messages to single users on disk.
    Durable,
    /// Messages to single users in memory, and broadcasts; needs uwebsockets and valkey-server.
    Sends,
    /// From HTTP to WebSocket; needs nginx with nchan.
    Web,
    /// Server-sent events, MQTT, Centrifugo's protocol and large bodies; needs mosquitto and valkey-server.
    Protocols,
    /// History, groups and subscribing; needs valkey-server.
    Reading,
    /// Backup and restore; needs valkey-server.
    Backups,
    /// The JavaScript SDK; needs nats-server and valkey-server.
    Javascript,
    /// The Python SDK; needs nats-server and valkey-server.
    Python,
    /// The Rust SDK and the command line; needs valkey-server and valkey-cli.
    Rust,
}

/// The cost of one thing with Multibeam and with its control.
#[derive(Debug, Serialize)]
struct Row {
    what: String,
    unit: &'static str,
    own: f64,
    control_name: &'static str,
    control: f64,
}

impl Row {
    fn ratio(&self) -> f64 {
        self.own / self.control
    }
}

/// One side of a row. Each call does a round, and returns the cost of one operation.
type Side<'a> = &'a mut dyn FnMut() -> Result<f64>;

const MICROSECONDS: &str = "µs";

/// The rows so far, and what the parts need to measure more.
#[derive(Serialize)]
struct Table<'a> {
    version: &'static str,
    machine: Machine,
    rounds: usize,
    rows: Vec<Row>,
    #[serde(skip)]
    cores: &'a Cores,
    #[serde(skip)]
    progress: &'a ProgressDisplay,
}

pub(super) fn table(args: &TableArgs) -> Result<()> {
    let cores = Cores::choose();
    let progress = ProgressDisplay::new();
    let mut table = Table {
        version: env!("CARGO_PKG_VERSION"),
        machine: Machine::here(cores),
        rounds: args.rounds.into(),
        rows: Vec::new(),
        cores: &cores,
        progress: &progress,
    };
    let parts = if args.parts.is_empty() { Part::value_variants() } else { &args.parts };
    let result = parts.iter().try_for_each(|part| match part {
        Part::Publishes => publishes::measure(&mut table, args.base_port),
        Part::Durable => deliveries::measure_durable(&mut table),
        Part::Sends => deliveries::measure_sends(&mut table),
        Part::Web => deliveries::measure_web(&mut table),
        Part::Protocols => deliveries::measure_protocols(&mut table),
        Part::Reading => reading::measure(&mut table),
        Part::Backups => backups::measure(&mut table),
        Part::Javascript => sdks::measure_javascript(&mut table),
        Part::Python => sdks::measure_python(&mut table),
        Part::Rust => sdks::measure_rust(&mut table),
    });
    table.rows.sort_by(|one, other| other.ratio().total_cmp(&one.ratio()));
    // The rows before an error are still valid.
    print(&table, args.json, &table.text())?;
    result
}

impl Table<'_> {
    /// A node with one shard and default settings.
    fn node(&self) -> Result<Server> {
        Server::node_with_disk(this_program()?, self.cores, 1, "")
    }

    fn node_in_memory(&self) -> Result<Server> {
        Server::node_with_disk(this_program()?, self.cores, 1, IN_MEMORY)
    }

    fn peer(&self, program: &str) -> Result<Server> {
        Server::peer(self.cores, &Program::parse(program)?)
    }

    /// Adds a row of CPU times.
    fn compare(&mut self, what: String, own: Side<'_>, name: &'static str, control: Side<'_>) -> Result<()> {
        self.compare_in(MICROSECONDS, what, own, name, control)
    }

    /// Lets both sides take turns, after a round that does not count.
    fn compare_in(
        &mut self,
        unit: &'static str,
        what: String,
        own: Side<'_>,
        control_name: &'static str,
        control: Side<'_>,
    ) -> Result<()> {
        let mut costs = [Vec::new(), Vec::new()];
        for round in 0..=self.rounds {
            for side in [0, 1].map(|place| turn_of(round, place, 2)) {
                let cost = if side == 0 { own() } else { control() }.with_context(|| what.clone())?;
                costs[side].extend((round > 0).then_some(cost));
            }
        }
        let [own, control] = costs.map(|costs| Summary::of(costs).map_or(0.0, |summary| summary.median));
        self.add(Row { what, unit, own, control_name, control });
        Ok(())
    }

    fn add(&mut self, row: Row) {
        self.progress.say(&format!("{}: {:.2} times {}", row.what, row.ratio(), row.control_name));
        self.rows.push(row);
    }

    fn text(&self) -> String {
        let mut text = format!("multibeam {}, {}\n\n", self.version, self.machine.line());
        text.push_str("| What | Multibeam | Control | Its cost | Ratio |\n| --- | --- | --- | --- | --- |\n");
        for row @ Row { what, unit, own, control_name, control } in &self.rows {
            let [own, control, ratio] = [*own, *control, row.ratio()].map(rounded);
            let _ = writeln!(text, "| {what} | {own} {unit} | {control_name} | {control} {unit} | {ratio} |");
        }
        text
    }
}

/// The CPU time in microseconds that processes use for each operation of `work`, which returns their number.
fn cpu_us(processes: &[Accounts], work: impl FnOnce() -> Result<u64>) -> Result<f64> {
    let total_ns = || processes.iter().map(Accounts::settled_cpu_ns).sum::<Result<u64>>();
    let before_ns = total_ns()?;
    let operations = work()?;
    Ok((total_ns()? - before_ns) as f64 / 1e3 / operations as f64)
}

/// A cost with at least two significant digits.
fn rounded(cost: f64) -> String {
    match cost {
        10.0.. => thousands(cost.round() as usize),
        1.0.. => format!("{cost:.1}"),
        _ => format!("{cost:.2}"),
    }
}

fn thousands(number: usize) -> String {
    if number < 1000 {
        number.to_string()
    } else {
        format!("{},{:03}", thousands(number / 1000), number % 1000)
    }
}

fn size(bytes: usize) -> String {
    match bytes.trailing_zeros() {
        20.. => format!("{} MiB", bytes >> 20),
        10.. => format!("{} KiB", bytes >> 10),
        _ => format!("{} B", thousands(bytes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_rounded_for_reading() {
        assert_eq!([0.456, 4.56, 45.6, 1_004_560.2].map(rounded), ["0.46", "4.6", "46", "1,004,560"]);
        assert_eq!([1280, 64 << 10, 1 << 20].map(size), ["1,280 B", "64 KiB", "1 MiB"]);
    }
}
