//! Command `rehearse`: puts an operator's configuration through the catalogue of events.

use super::{in_parallel, print_text, to_json};
use crate::rehearsal::{Event, EventRun, Limits, Rehearsal, Report, Settings, Setup};
use crate::run::Options;
use anyhow::{Context as _, Result, bail};
use clap::ValueEnum;
use multibeam_node::config::LogFilter;
use multibeam_node::config::class_settings;
use std::fs::File;
use std::path::{Path, PathBuf};

#[derive(Debug, clap::Args)]
pub(super) struct RehearseArgs {
    /// Configuration file of any one of your nodes [default: the default settings]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Configuration file with the classes that you want to apply; adds the event "class-change"
    #[arg(long, value_name = "FILE")]
    new_config: Option<PathBuf>,
    /// Override a setting, such as cluster.lease_ms=800; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Rehearse only the class with this pattern; can be repeated
    #[arg(long, value_name = "PATTERN")]
    class: Vec<String>,
    /// Rehearse only these events, separated by commas
    #[arg(long, value_delimiter = ',')]
    event: Vec<Event>,
    /// Leave out these events, separated by commas
    #[arg(long, value_name = "EVENT", value_delimiter = ',', hide_possible_values = true)]
    skip: Vec<Event>,
    /// Write an HTML report with the timeline of each event
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    /// Print the log of the nodes and clients before the result
    #[arg(long, conflicts_with = "json")]
    log: bool,
    /// Events to run at a time [default: number of cores, at most 4]
    #[arg(long, value_name = "N")]
    jobs: Option<usize>,
    #[command(flatten)]
    setup: Setup,
    #[command(flatten)]
    limits: Limits,
}

/// A run keeps the disks of all its nodes in memory.
const JOBS_DEFAULT_MAX: usize = 4;

/// Returns whether all limits are met.
pub(super) fn rehearse(args: &RehearseArgs) -> Result<bool> {
    let mut rehearsal =
        Rehearsal::new(args.settings(args.config.as_deref())?, args.setup.clone(), &args.class)?;
    if let Some(path) = &args.new_config {
        rehearsal = rehearsal.with_new_classes(args.settings(Some(path))?)?;
    }
    let events = args.events()?;
    let unwritable = |path: &Path| format!("can't write the report {}", path.display());
    if let Some(path) = &args.report {
        // A wrong path should not cost the whole rehearsal.
        File::options().create(true).append(true).open(path).with_context(|| unwritable(path))?;
    }
    let name =
        args.config.as_ref().map_or("the default settings".to_owned(), |path| path.display().to_string());
    let report = Report::new(name, &rehearsal, args.limits, args.run_all(&rehearsal, &events));
    let text = if args.json { to_json(&report)? + "\n" } else { logs(&report) + &report.to_string() };
    print_text(&text)?;
    if let Some(path) = &args.report {
        std::fs::write(path, report.html()).with_context(|| unwritable(path))?;
        eprintln!("The report is in {}.", path.display());
    }
    Ok(report.failures.is_empty())
}

fn logs(report: &Report) -> String {
    let runs = report.runs.iter().filter(|run| !run.log.is_empty());
    runs.map(|run| format!("Log of {}\n{}\n\n", run.event.name(), run.log.join("\n"))).collect()
}

impl RehearseArgs {
    fn settings(&self, file: Option<&Path>) -> Result<Settings> {
        let mut settings = Settings::default();
        if let Some(path) = file {
            let name = path.display().to_string();
            let text = std::fs::read_to_string(path)
                .with_context(|| format!("can't read the configuration file {name}"))?;
            settings = Settings::parse(&name, &text)?;
        }
        for assignment in &self.set {
            let (key, value) = assignment
                .split_once('=')
                .with_context(|| format!("--set {assignment}: expected KEY=VALUE, such as storage=disk"))?;
            let is_of_class = key.starts_with("class.") || class_settings().iter().any(|it| it.key == key);
            if is_of_class && key != "storage" {
                bail!("--set {key}: the keys of a class can only be changed in the file, under [[class]]");
            }
            settings.set("--set", key, value);
        }
        Ok(settings)
    }

    fn events(&self) -> Result<Vec<Event>> {
        let is_possible = |event: &Event| self.lacks_for(*event).is_none();
        for event in &self.event {
            if let Some(lack) = self.lacks_for(*event) {
                bail!("the event {} needs {lack}", event.name());
            }
        }
        let is_chosen = |event: &Event| {
            (self.event.is_empty() || self.event.contains(event)) && !self.skip.contains(event)
        };
        let events: Vec<Event> =
            Event::value_variants().iter().copied().filter(is_possible).filter(is_chosen).collect();
        if events.is_empty() {
            bail!("--skip leaves no event to rehearse");
        }
        Ok(events)
    }

    /// What the arguments lack for an event, with the remedy.
    fn lacks_for(&self, event: Event) -> Option<&'static str> {
        if event.needs_other_nodes() && self.setup.nodes == 1 {
            Some("several nodes; raise --nodes")
        } else if event == Event::ClassChange && self.new_config.is_none() {
            Some("the new classes; name their file with --new-config")
        } else {
            None
        }
    }

    fn run_all(&self, rehearsal: &Rehearsal, events: &[Event]) -> Vec<EventRun> {
        let filter = LogFilter::default();
        let options = Options {
            keep_timeline: self.report.is_some(),
            log: self.log.then_some(&filter),
            ..Options::default()
        };
        let jobs = self.jobs.unwrap_or(super::jobs(None).min(JOBS_DEFAULT_MAX)).clamp(1, events.len());
        let mut all = Vec::new();
        let mut finished = 0;
        eprintln!("Rehearsing...");
        let run = |event: Event| (event, rehearsal.run(event, options));
        in_parallel(events.iter().copied(), jobs, run, |(event, runs)| {
            finished += 1;
            eprintln!("[{finished}/{}] {}", events.len(), event.name());
            all.extend(runs.into_iter().map(|run| EventRun { replay: self.replay(event), ..run }));
        });
        eprintln!();
        all
    }

    /// The command that repeats one event exactly, and prints its log.
    fn replay(&self, event: Event) -> String {
        let mut command = "multibeam-sim rehearse".to_owned();
        let mut add = |option: &str, value: &str| {
            command += &format!(" --{option} {}", shlex::try_quote(value).expect("an argument has no NUL"));
        };
        if let Some(path) = &self.config {
            add("config", &path.to_string_lossy());
        }
        if let Some(path) = &self.new_config {
            add("new-config", &path.to_string_lossy());
        }
        self.set.iter().for_each(|assignment| add("set", assignment));
        self.class.iter().for_each(|pattern| add("class", pattern));
        // The options are named after the fields.
        let default = serde_json::json!(Setup::DEFAULT);
        for (field, value) in serde_json::json!(self.setup).as_object().expect("a struct") {
            if *value != default[field] {
                add(&field.replace('_', "-"), &value.to_string());
            }
        }
        add("event", &event.name());
        command + " --log"
    }
}
