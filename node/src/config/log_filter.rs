//! [`LogFilter`]: which lines a node logs, as a level for all of it and other levels for some of its modules.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use tracing::Level;
use tracing::level_filters::LevelFilter;

/// The beginning of the targets of this project's crates. Libraries are silent unless they are named, because
/// the library for the consensus alone logs an error for each attempt to reach a stopped peer.
const OWN_TARGET: &str = "multibeam";

/// The modules that an operator can name, each with the beginnings of its targets.
const MODULES: &[(&str, &[&str])] = &[
    (
        "clients",
        &[
            "multibeam_broker::clients",
            "multibeam_broker::interface",
            "multibeam_shard::driver",
            "multibeam_shard::protocols::http",
            "multibeam_shard::protocols::native",
            "multibeam_shard::protocols::sse",
            "multibeam_node::shard",
        ],
    ),
    ("delivery", &["multibeam_broker::subscription", "multibeam_broker::feed"]),
    ("retention", &["multibeam_broker::log"]),
    (
        "replication",
        &[
            "multibeam_broker::commands",
            "multibeam_broker::partition",
            "multibeam_replication",
            "multibeam_shard::shard",
        ],
    ),
    ("store", &["multibeam_store", "multibeam_node::storage"]),
    ("mqtt", &["multibeam_shard::protocols::mqtt"]),
    (
        "services",
        &[
            "multibeam_broker::backlog_scan",
            "multibeam_broker::connection_events",
            "multibeam_broker::groups",
            "multibeam_broker::internal",
            "multibeam_broker::presence",
            "multibeam_broker::probe",
            "multibeam_broker::records",
            "multibeam_broker::services",
        ],
    ),
    ("cluster", &["multibeam_cluster", "multibeam_node::control"]),
    ("links", &["multibeam_node::peer"]),
    ("raft", &["openraft"]),
];

/// Levels for the lines of the log. Its text is a list such as `warn,replication=debug`, in which later
/// entries replace earlier ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogFilter {
    /// The level of all modules that have none of their own. The default is `info`.
    level: Option<LevelFilter>,
    /// The keys are names from [`MODULES`], or paths of Rust modules.
    modules: BTreeMap<String, LevelFilter>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogFilterError {
    #[error("{0:?} is not a level; use off, error, warn, info, debug or trace")]
    UnknownLevel(String),
    #[error(
        "there is no module {0:?}; use one of {names}, or a Rust path such as multibeam_node::http",
        names = module_names()
    )]
    UnknownModule(String),
}

/// Changes the filter of a running process.
pub trait LogControl: fmt::Debug + Send + Sync {
    /// The filter that is in force.
    fn filter(&self) -> LogFilter;

    /// Applies `change` on top of the filter that the process has started with, in place of any earlier
    /// change.
    fn change(&self, change: &LogFilter);
}

fn module_names() -> String {
    MODULES.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ")
}

fn targets_of(module: &str) -> Option<&'static [&'static str]> {
    MODULES.iter().find(|(name, _)| *name == module).map(|(_, targets)| *targets)
}

impl LogFilter {
    /// Parses the variable `RUST_LOG`. Other programs read it too, so it may name any crate. A name without
    /// a level stands for all lines of that crate, as it does for those programs.
    ///
    /// # Errors
    /// A level is unknown.
    pub fn from_rust_log(text: &str) -> Result<Self, LogFilterError> {
        let mut filter = Self::default();
        for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
            if entry.contains('=') || entry.parse::<LevelFilter>().is_ok() {
                filter.add_entry(entry)?;
            } else {
                filter.modules.insert(entry.to_owned(), LevelFilter::TRACE);
            }
        }
        Ok(filter)
    }

    /// Applies an entry of the form `LEVEL` or `MODULE=LEVEL`.
    fn add_entry(&mut self, entry: &str) -> Result<(), LogFilterError> {
        let parse_level = |level: &str| match level.parse() {
            // `tracing` takes an empty text for `error`, which would hide a mistake.
            Ok(parsed) if !level.is_empty() => Ok(parsed),
            _ => Err(LogFilterError::UnknownLevel(level.to_owned())),
        };
        match entry.split_once('=') {
            Some((module, level)) => _ = self.modules.insert(module.to_owned(), parse_level(level)?),
            None => self.level = Some(parse_level(entry)?),
        }
        Ok(())
    }

    /// This filter, with the levels of `change` in place of its own for the same modules.
    #[must_use]
    pub fn with(&self, change: &Self) -> Self {
        let mut modules = self.modules.clone();
        modules.extend(change.modules.clone());
        Self { level: change.level.or(self.level), modules }
    }

    /// The beginnings of the targets that are logged, each with its level. Of those that match a line, the
    /// longest one applies.
    #[must_use]
    pub fn targets(&self) -> Vec<(&str, LevelFilter)> {
        let mut targets = vec![(OWN_TARGET, self.level.unwrap_or(LevelFilter::INFO))];
        for (module, &level) in &self.modules {
            match targets_of(module) {
                Some(named) => targets.extend(named.iter().map(|&target| (target, level))),
                None => targets.push((module, level)),
            }
        }
        targets
    }
}

impl From<Level> for LogFilter {
    fn from(level: Level) -> Self {
        Self { level: Some(level.into()), modules: BTreeMap::new() }
    }
}

impl FromStr for LogFilter {
    type Err = LogFilterError;

    /// Refuses unknown names of modules, because a misspelt one would silently log nothing.
    fn from_str(text: &str) -> Result<Self, LogFilterError> {
        let mut filter = Self::default();
        text.split(',').try_for_each(|entry| filter.add_entry(entry.trim()))?;
        let is_valid = |module: &str| targets_of(module).is_some() || module.starts_with(OWN_TARGET);
        match filter.modules.keys().find(|module| !is_valid(module)) {
            Some(module) => Err(LogFilterError::UnknownModule(module.clone())),
            None => Ok(filter),
        }
    }
}

impl fmt::Display for LogFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.level.unwrap_or(LevelFilter::INFO))?;
        self.modules.iter().try_for_each(|(module, level)| write!(f, ",{module}={level}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> LogFilter {
        text.parse().unwrap()
    }

    #[test]
    fn change_replaces_only_the_levels_that_it_names() {
        let start = parse("warn,mqtt=info,links=debug");
        assert_eq!(start.with(&parse("mqtt=debug")).to_string(), "warn,links=debug,mqtt=debug");
        assert_eq!(start.with(&parse("error")).to_string(), "error,links=debug,mqtt=info");
    }

    #[test]
    fn module_stands_for_its_targets() {
        let expected =
            [("multibeam", LevelFilter::INFO), ("multibeam_shard::protocols::mqtt", LevelFilter::DEBUG)];
        assert_eq!(parse("mqtt=debug").targets(), expected);
        assert_eq!(parse("multibeam_shard::protocols::mqtt=debug").targets(), expected);
    }

    #[test]
    fn unknown_modules_and_levels_are_refused() {
        let error = |text: &str| text.parse::<LogFilter>().unwrap_err();
        assert_eq!(error("mqqt=debug"), LogFilterError::UnknownModule("mqqt".to_owned()));
        assert_eq!(error("mqtt=loud"), LogFilterError::UnknownLevel("loud".to_owned()));
        assert_eq!(error("mqtt="), LogFilterError::UnknownLevel(String::new()));
        assert_eq!(error("loud"), LogFilterError::UnknownLevel("loud".to_owned()));
    }

    #[test]
    fn variable_that_is_meant_for_another_program_is_accepted() {
        let filter = LogFilter::from_rust_log("warn,hyper=debug,shop,").unwrap();
        assert_eq!(filter.to_string(), "warn,hyper=debug,shop=trace");
    }
}
