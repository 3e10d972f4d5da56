//! Rehearsal: runs an operator's own settings through a fixed catalogue of [events](Event), and tells what
//! clients notice of each.
//!
//! ```text
//!   Settings, Setup, Event ──► Plan ──► run ──► history ──► Effect on each class ──► Remedy
//!                                        └────► Timeline          └──► Report: table, JSON, HTML
//! ```
//!
//! A seed judges the server, and a rehearsal judges the settings. A loss or a long pause is therefore a
//! result here, and not a failure of the run. The oracles for order, gaps, duplicates, leaders and metadata
//! still apply.

mod effects;

mod html;
mod limits;
mod plans;
mod remedies;
mod results;

mod table;

pub use crate::plan::{Event, REBOOT_MS, Settings, Setup};
pub use crate::run::{Action, Ending, EventRecord};
pub use effects::{Effect, Pause, measure};
pub use limits::Limits;

pub use remedies::Remedy;
pub use results::{EventRun, Report, Row};

use crate::plan::Plan;
use crate::run::{Options, run_plan};
use anyhow::{Result, bail};
use multibeam_model::class::Class;
use multibeam_node::config::NodeConfig;

/// A cluster that can be put through events.
#[derive(Debug)]
pub struct Rehearsal {
    settings: Settings,
    config: NodeConfig,
    new_settings: Option<Settings>,
    setup: Setup,
    /// The classes that get a load, by their index in the configuration.
    classes: Vec<usize>,
}

impl Rehearsal {
    /// Rehearses the classes with these patterns. Without any, it rehearses all classes whose topics do not
    /// begin with `$`.
    ///
    /// # Errors
    /// The settings are invalid, they do not fit the setup, or a pattern is not that of a class.
    pub fn new(settings: Settings, setup: Setup, patterns: &[String]) -> Result<Self> {
        let config = settings.load()?;
        if setup.zones > setup.nodes {
            bail!("{} zones need at least as many nodes; raise --nodes", setup.zones);
        }
        let average_max = config.shard.message_bytes_max / 3;
        if setup.message_bytes > average_max {
            bail!(
                "some messages would exceed the setting message_bytes_max; lower --message-bytes to \
                 {average_max}"
            );
        }
        let mut rehearsal = Self { settings, config, new_settings: None, setup, classes: Vec::new() };
        rehearsal.classes = rehearsal.select_classes(patterns)?;
        Ok(rehearsal)
    }

    /// Sets the classes for [`Event::ClassChange`] to those of these settings.
    ///
    /// # Errors
    /// The settings are invalid, or the present classes can't be changed to theirs.
    pub fn with_new_classes(self, settings: Settings) -> Result<Self> {
        let classes = settings.load()?.shard.classes.configured().to_vec();
        self.config.shard.classes.replaced_by(classes, &[])?;
        Ok(Self { new_settings: Some(settings), ..self })
    }

    fn select_classes(&self, patterns: &[String]) -> Result<Vec<usize>> {
        let all = 0..self.config.shard.classes.iter().count();
        let pattern_of = |class: &usize| self.class(*class).pattern.as_str();
        let mut classes: Vec<usize> = all
            .filter(|class| !pattern_of(class).starts_with('$') && !self.topics_of(*class).is_empty())
            .collect();
        let known: Vec<&str> = classes.iter().map(pattern_of).collect();
        if let Some(unknown) = patterns.iter().find(|pattern| !known.contains(&pattern.as_str())) {
            bail!("there is no class '{unknown}' to rehearse; choose from '{}'", known.join("', '"));
        }
        classes.retain(|class| patterns.is_empty() || patterns.iter().any(|it| it == pattern_of(class)));
        Ok(classes)
    }

    fn class(&self, index: usize) -> &Class {
        self.config.shard.classes.iter().nth(index).map(|(_, class)| class).expect("the index of a class")
    }

    #[must_use]
    pub fn classes(&self) -> &[usize] {
        &self.classes
    }

    /// Runs an event until it has hit each class.
    ///
    /// The failure of a node says little about a class of which that node leads no partition. Such classes
    /// get a further run, in which another node fails.
    #[must_use]
    pub fn run(&self, event: Event, options: Options) -> Vec<EventRun> {
        self.run_from(self.plan(event, &self.classes), event, options)
    }

    /// Runs a plan, and then the further ones that its result calls for.
    fn run_from(&self, plan: Plan, event: Event, options: Options) -> Vec<EventRun> {
        let outcome = run_plan(&plan, options);
        // A run that has panicked has no record.
        let record = outcome.record.clone().unwrap_or_default();
        let effects = outcome
            .record
            .as_ref()
            .map(|record| measure(&plan, &outcome.history, record))
            .unwrap_or_default();
        let mut spared = record.spared_classes;
        // Without a majority all classes stop. The failure of a leader is worse only if it has the only copy.
        spared.retain(|class| !record.has_hit_majority || self.class(*class).replicas == 1);
        let mut runs = Vec::new();
        if record.ending == Ending::NotRecovered && outcome.failures.is_empty() && effects.len() > 1 {
            // One class may have kept the run from ending.
            runs.extend(
                effects.keys().flat_map(|class| self.run_from(self.plan(event, &[*class]), event, options)),
            );
        }
        if runs.iter().all(|run| run.ending == Ending::Recovered) {
            runs = vec![EventRun::new(self, event, outcome, effects)];
        }
        if !spared.is_empty() {
            let mut plan = self.plan(event, &spared);
            plan.rehearsal.as_mut().expect("the plan of a rehearsal").aims_at_majority = false;
            runs.extend(self.run_from(plan, event, options));
        }
        runs
    }
}
