//! Topic classes in the configuration file: the `[[class]]` tables.
//!
//! A missing key has the value of the built-in class with the same pattern, else that of the catch-all class
//! `>`, which the file may redefine. Two keys are not taken from the catch-all: `partitions`, whose default
//! depends on the pattern, and `on_connect`, since only one class can have it. A class that states no
//! retention has that of the class whose topics it takes.

mod help;

pub use help::class_settings;

use super::ConfigError;
use super::layers::Source;
use super::limits::Setting;
use multibeam_model::class::{
    ALL_MESSAGES, ALL_MESSAGES_BYTES, CLASSES_MAX, Class, ClassError, ClassFile, ClassSet, Heir,
    NOTICE_PATTERN, Overflow, Pattern, Retention, Storage, USER_PATTERN, WhenFull, built_in_with, catch_all,
    default_burst, default_partitions,
};
use serde::Deserialize;
use std::ops::RangeInclusive;
use std::time::Duration;
use toml::Spanned;

/// Valid age limits: up to a year. A class without a limit keeps messages longer.
const RETAIN_SECONDS: RangeInclusive<u64> = 1..=365 * 24 * 60 * 60;

/// The highest `burst_seconds`: one day.
const BURST_SECONDS_MAX: u64 = 24 * 60 * 60;

/// One `[[class]]` table.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ClassTable {
    pattern: Spanned<String>,
    partitions: Option<Spanned<u64>>,
    storage: Option<Storage>,
    when_full: Option<Spanned<WhenFull>>,
    overflow: Option<OverflowWord>,
    retain_messages: Option<Spanned<u64>>,
    retain_bytes: Option<Spanned<u64>>,
    retain_seconds: Option<Spanned<toml::Value>>,
    burst_seconds: Option<Spanned<u64>>,
    on_connect: Option<Spanned<bool>>,
    clients_publish: Option<bool>,
    hide_sender: Option<bool>,
    replicas: Option<Spanned<u64>>,
    min_in_sync: Option<Spanned<u64>>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum OverflowWord {
    Gap,
    Conflate,
    Disconnect,
}

impl From<OverflowWord> for Overflow {
    fn from(word: OverflowWord) -> Self {
        match word {
            OverflowWord::Gap => Self::Gap,
            OverflowWord::Conflate => Self::Conflate,
            OverflowWord::Disconnect => Self::Disconnect,
        }
    }
}

/// The classes of a node whose file has none.
pub(super) fn default_classes() -> (ClassSet, ClassFile) {
    let source = Source { layers: &Default::default(), origins: &Default::default() };
    class_set(&[], None, source).expect("the built-in classes are valid")
}

/// Combines the classes of the file with the built-in ones. `storage` is the top-level key, which sets that
/// of the catch-all.
pub(super) fn class_set(
    tables: &[ClassTable],
    storage: Option<Storage>,
    source: Source<'_>,
) -> Result<(ClassSet, ClassFile), ConfigError> {
    if tables.len() > CLASSES_MAX {
        return Err(locate(tables, &ClassError::TooMany, source));
    }
    let patterns = patterns(tables, source)?;
    let table_of = |pattern: &str| Some(&tables[patterns.iter().position(|it| it.as_str() == pattern)?]);
    let mut classes =
        inherit(tables, &patterns, storage.unwrap_or(Storage::Disk), source)?.configured().to_vec();
    let mut shortening_by_default = Vec::new();
    for class in &mut classes {
        let own = table_of(class.pattern.as_str());
        if set_disk_defaults(class, own, table_of(">"), storage, source)? == WhenFullIs::Default {
            shortening_by_default.push(class.pattern.clone());
        }
    }
    let heirs = inherit_from_wider(&mut classes, |pattern| {
        table_of(pattern).is_some_and(ClassTable::states_no_retention)
    });
    let set = ClassSet::complete(classes.clone()).map_err(|error| locate(tables, &error, source))?;
    let is_stated = !tables.is_empty() || storage.is_some();
    let mut file = ClassFile { shortening_by_default, heirs, is_stated, ..ClassFile::stating(classes) };
    // This fails for limits that only a disk allows, so no cluster has had them in memory.
    if let Ok(former) = inherit(tables, &patterns, storage.unwrap_or(Storage::Memory), source) {
        file.at_level_1 = former.configured().to_vec();
    }
    Ok((set, file))
}

/// The classes with the keys that they inherit from the catch-all, which has this storage unless its table
/// says otherwise.
fn inherit(
    tables: &[ClassTable],
    patterns: &[Pattern],
    storage: Storage,
    source: Source<'_>,
) -> Result<ClassSet, ConfigError> {
    let mut everything = Class { storage, ..catch_all() };
    if let Some(at) = patterns.iter().position(Pattern::is_everything) {
        everything = tables[at].class(&patterns[at], &everything, source)?;
    }
    let classes =
        tables.iter().zip(patterns).map(|(table, pattern)| table.class(pattern, &everything, source));
    let classes: Vec<Class> = classes.collect::<Result<_, _>>()?;
    ClassSet::with_defaults(classes, built_in_with(everything))
        .map_err(|error| locate(tables, &error, source))
}

/// Gives each class that `is_silent` on retention that of the class which would otherwise have its topics.
fn inherit_from_wider(classes: &mut [Class], is_silent: impl Fn(&str) -> bool) -> Vec<Heir> {
    let built_in = built_in_with(catch_all());
    let mut heirs = Vec::new();
    for at in (0..classes.len()).rev() {
        let Some((class, later)) = classes[at..].split_first_mut() else { continue };
        // The limits of a disk may not fit the memory, and those of a class that conflates mean something
        // else.
        let kind = |class: &Class| (class.storage, class.overflow == Overflow::Conflate);
        if is_silent(class.pattern.as_str())
            && built_in.iter().all(|other| other.pattern != class.pattern)
            && let Some(wider) =
                later.iter().find(|other| other.pattern.scope().covers(class.pattern.scope()))
            && !wider.pattern.is_everything()
            && kind(wider) == kind(class)
        {
            let from_catch_all = std::mem::replace(&mut class.retain, wider.retain);
            heirs.push(Heir { pattern: class.pattern.clone(), wider: wider.pattern.clone(), from_catch_all });
        }
    }
    heirs
}

/// Whether a class shortens its topics only because the file says nothing.
#[derive(PartialEq, Eq)]
enum WhenFullIs {
    Default,
    Decided,
}

/// Sets the limits and `when_full` of a class on disk (F1, F4). `own` is its table, `everything` that of the
/// catch-all, and `storage` the top-level key.
fn set_disk_defaults(
    class: &mut Class,
    own: Option<&ClassTable>,
    everything: Option<&ClassTable>,
    storage: Option<Storage>,
    source: Source<'_>,
) -> Result<WhenFullIs, ConfigError> {
    let pattern = class.pattern.as_str();
    let stated = own.and_then(|table| table.when_full.as_ref());
    if class.storage == Storage::Memory {
        let detail =
            format!("{pattern}: when_full is only for classes on disk; remove it, or set storage = \"disk\"");
        return stated.map_or(Ok(WhenFullIs::Decided), |word| Err(source.error(word.span().start, detail)));
    }
    let is_internal = pattern.starts_with('$') && pattern != NOTICE_PATTERN;
    let tables = || own.into_iter().chain(everything);
    let states_limits = tables().any(|table| table.retain_messages.is_some() || table.retain_bytes.is_some());
    if !(states_limits || is_internal || class.overflow == Overflow::Conflate) {
        class.retain.messages = ALL_MESSAGES;
        class.retain.bytes = ALL_MESSAGES_BYTES;
    }
    let states_disk = storage.is_some() || tables().any(|table| table.storage.is_some());
    let decided = stated
        .map(|word| *word.get_ref())
        .or((is_internal || pattern == USER_PATTERN).then_some(WhenFull::Refuse))
        .or(everything.and_then(|table| Some(*table.when_full.as_ref()?.get_ref())))
        .or(states_disk.then_some(WhenFull::Refuse));
    class.when_full = decided.unwrap_or(WhenFull::Shorten);
    Ok(if decided.is_some() { WhenFullIs::Decided } else { WhenFullIs::Default })
}

/// The pattern of each table. Fails if an earlier pattern covers a later one.
fn patterns(tables: &[ClassTable], source: Source<'_>) -> Result<Vec<Pattern>, ConfigError> {
    let mut patterns: Vec<Pattern> = Vec::with_capacity(tables.len());
    for (at, table) in tables.iter().enumerate() {
        let text = table.pattern.get_ref();
        let wrong = |detail| source.error(table.pattern.span().start, detail);
        let pattern =
            Pattern::new(text).map_err(|error| wrong(format!("{text:?} is not a topic pattern: {error}")))?;
        for (other, before) in patterns.iter().zip(&tables[..at]) {
            let line = source.line(before.pattern.span().start);
            if *other == pattern {
                return Err(wrong(format!(
                    "the pattern {pattern} already has a class in line {line}; remove one of them"
                )));
            }
            // The catch-all always has the lowest precedence.
            if !other.is_everything() && other.scope().covers(pattern.scope()) {
                return Err(wrong(format!(
                    "the class {pattern} would have no topics, because the earlier class {other} in line \
                     {line} matches all of them; put {pattern} before it"
                )));
            }
        }
        patterns.push(pattern);
    }
    Ok(patterns)
}

impl ClassTable {
    const fn states_no_retention(&self) -> bool {
        self.retain_messages.is_none()
            && self.retain_bytes.is_none()
            && self.retain_seconds.is_none()
            && self.burst_seconds.is_none()
    }

    /// The class of this table. Missing keys come from the built-in class with the same pattern, or else from
    /// the catch-all `everything`. `source` locates errors in the file.
    fn class(&self, pattern: &Pattern, everything: &Class, source: Source<'_>) -> Result<Class, ConfigError> {
        let built_in = built_in_with(everything.clone()).into_iter().find(|class| class.pattern == *pattern);
        let base = built_in.unwrap_or_else(|| Class {
            pattern: pattern.clone(),
            partitions: default_partitions(pattern),
            on_connect: false,
            ..everything.clone()
        });
        let replicas = number(self.replicas.as_ref(), base.replicas);
        let overflow = self.overflow.map_or(base.overflow, Overflow::from);
        let burst = self.burst(&base, overflow, source)?;
        Ok(Class {
            pattern: base.pattern,
            partitions: number(self.partitions.as_ref(), base.partitions),
            storage: self.storage.unwrap_or(base.storage),
            when_full: base.when_full,
            overflow,
            retain: Retention {
                messages: number(self.retain_messages.as_ref(), base.retain.messages),
                bytes: number(self.retain_bytes.as_ref(), base.retain.bytes),
                age: self.age(base.retain.age, source)?,
                burst,
            },
            on_connect: self.on_connect.as_ref().map_or(base.on_connect, |word| *word.get_ref()),
            clients_publish: self.clients_publish.unwrap_or(base.clients_publish),
            hide_sender: self.hide_sender.unwrap_or(base.hide_sender),
            replicas,
            min_in_sync: number(self.min_in_sync.as_ref(), base.min_in_sync.min(replicas)),
        })
    }

    /// The age limit of this table, or `inherited` if it has no such key. `None` means no limit.
    fn age(&self, inherited: Option<Duration>, source: Source<'_>) -> Result<Option<Duration>, ConfigError> {
        let Some(seconds) = &self.retain_seconds else { return Ok(inherited) };
        if seconds.get_ref().as_str() == Some("none") {
            return Ok(None);
        }
        let number = seconds.get_ref().as_integer().and_then(|number| u64::try_from(number).ok());
        if let Some(number) = number.filter(|number| RETAIN_SECONDS.contains(number)) {
            return Ok(Some(Duration::from_secs(number)));
        }
        let pattern = self.pattern.get_ref();
        let low = RETAIN_SECONDS.start();
        let high = RETAIN_SECONDS.end();
        let detail = format!(
            "{pattern}: retain_seconds must be from {low} to {high}, or \"none\" to keep messages of any age"
        );
        Err(source.error(seconds.span().start, detail))
    }

    /// A class inherits the time for bursts only if both it and its `base` can have one.
    fn burst(&self, base: &Class, overflow: Overflow, source: Source<'_>) -> Result<Duration, ConfigError> {
        let pattern = self.pattern.get_ref();
        let Some(seconds) = &self.burst_seconds else {
            let default = default_burst(pattern, overflow);
            let inherits = !default.is_zero() && base.overflow != Overflow::Conflate;
            return Ok(if inherits { base.retain.burst } else { default });
        };
        if *seconds.get_ref() <= BURST_SECONDS_MAX {
            return Ok(Duration::from_secs(*seconds.get_ref()));
        }
        let detail = format!("{pattern}: burst_seconds must be from 0 to {BURST_SECONDS_MAX}");
        Err(source.error(seconds.span().start, detail))
    }

    /// Position of a key, or of the pattern if the key is missing.
    fn key_at(&self, key: &str) -> usize {
        let number = |number: &Option<Spanned<u64>>| number.as_ref().map(|number| number.span().start);
        let at = match key {
            "partitions" => number(&self.partitions),
            "retain_messages" => number(&self.retain_messages),
            "retain_bytes" => number(&self.retain_bytes),
            "burst_seconds" => number(&self.burst_seconds),
            "replicas" => number(&self.replicas),
            "min_in_sync" => number(&self.min_in_sync),
            "on_connect" => self.on_connect.as_ref().map(|word| word.span().start),
            _ => None,
        };
        at.unwrap_or_else(|| self.pattern.span().start)
    }
}

/// The number in the file, else `base`. A number too large for its type becomes the largest value, which is
/// out of range.
fn number<T: Setting>(given: Option<&Spanned<u64>>, base: T) -> T {
    given.map_or(base, |given| T::from_number(*given.get_ref()))
}

/// Adds the line and a remedy to an error of the class set.
fn locate(tables: &[ClassTable], error: &ClassError, source: Source<'_>) -> ConfigError {
    let (pattern, key) = match error {
        ClassError::TooMany
        | ClassError::TooManyPartitions(_)
        | ClassError::TooManySets
        | ClassError::TooManyChildren { .. }
        | ClassError::PlanRunning
        | ClassError::NotEverything
        | ClassError::InvalidHistory
        | ClassError::IdsUsedUp => ("", "pattern"),
        ClassError::Twice(pattern) => (pattern.as_str(), "pattern"),
        ClassError::Range { pattern, what, .. } => (pattern.as_str(), *what),
        ClassError::OnConnect(pattern) => (pattern.as_str(), "on_connect"),
    };
    let advice = match error {
        ClassError::TooMany => " (the built-in classes count too)",
        ClassError::Twice(_) => "; remove one of them",
        ClassError::Range { .. }
        | ClassError::TooManyPartitions(_)
        | ClassError::TooManySets
        | ClassError::TooManyChildren { .. }
        | ClassError::PlanRunning
        | ClassError::NotEverything
        | ClassError::InvalidHistory
        | ClassError::IdsUsedUp => "",
        ClassError::OnConnect(_) => "; give it partitions = 1, or set on_connect = false",
    };
    let table = tables.iter().rfind(|table| table.pattern.get_ref() == pattern).or(tables.last());
    source.error(table.map_or(0, |table| table.key_at(key)), format!("{error}{advice}"))
}

#[cfg(test)]
mod tests;
