//! Checks classes and their partition sets against the limits.

use super::{
    ALL_MESSAGES, ALL_PARTITIONS_MAX, CLASSES_MAX, Class, DISK_RETAIN_BYTES_MAX, DISK_RETAIN_MESSAGES_MAX,
    Layout, NOTICE_PATTERN, Overflow, PARTITIONS_MAX, REPLICAS_MAX, RETAIN_BYTES_MAX, RETAIN_MESSAGES_MAX,
    SETS_MAX, Storage, WhenFull,
};

/// Why a list of classes is invalid, or cannot replace the present one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClassError {
    #[error("there are more than {CLASSES_MAX} topic classes; remove some of them")]
    TooMany,
    #[error(
        "the classes would have more than {SETS_MAX} partition sets, including those of removed classes; \
         add fewer classes, and see 'multibeam classes --admin IP:PORT' for the present sets"
    )]
    TooManySets,
    #[error(
        "the classes have {0} partitions in total; the maximum is {ALL_PARTITIONS_MAX}, so ask for fewer \
         partitions"
    )]
    TooManyPartitions(usize),
    #[error(
        "class {pattern} would get {count} partitions, because that is the next multiple of those that its \
         topics are in now; the maximum is {PARTITIONS_MAX}, so ask for fewer partitions"
    )]
    TooManyChildren { pattern: String, count: u16 },
    #[error("duplicate class pattern {0}")]
    Twice(String),
    #[error("class {pattern}: {what} must be {range}")]
    Range {
        pattern: String,
        /// Name of the setting.
        what: &'static str,
        range: String,
    },
    #[error(
        "class {0}: only one class may have on_connect; it must have a single partition, and its pattern \
         must be {NOTICE_PATTERN} or must not begin with $"
    )]
    OnConnect(String),
    #[error("no class matches all topics; the last pattern must be >")]
    NotEverything,
    #[error("the partition sets in the backup are invalid; use another backup")]
    InvalidHistory,
    #[error(
        "all {} ids of partition sets have been used, so no topic can get other partitions; create a new \
         cluster",
        u16::MAX
    )]
    IdsUsedUp,
    #[error(
        "an earlier change of the classes is still copying messages; wait for it, or end it with 'multibeam \
         classes cancel'"
    )]
    PlanRunning,
}

/// Checks the limits of each class and of the whole list, and returns the first rule that is broken.
pub(super) fn check_classes(classes: &[Class]) -> Result<(), ClassError> {
    if classes.len() > CLASSES_MAX {
        return Err(ClassError::TooMany);
    }
    for (at, class) in classes.iter().enumerate() {
        if classes[..at].iter().any(|other| other.pattern == class.pattern) {
            return Err(ClassError::Twice(class.pattern.to_string()));
        }
    }
    if !classes.last().is_some_and(|last| last.pattern.is_everything()) {
        return Err(ClassError::NotEverything);
    }
    for (at, class) in classes.iter().enumerate() {
        check_ranges(class)?;
        if class.on_connect {
            let pattern = class.pattern.as_str();
            let is_reserved = pattern.starts_with('$') && pattern != NOTICE_PATTERN;
            let is_second = classes[..at].iter().any(|other| other.on_connect);
            if is_second || class.partitions != 1 || is_reserved {
                return Err(ClassError::OnConnect(pattern.to_owned()));
            }
        }
    }
    Ok(())
}

fn check_ranges(class: &Class) -> Result<(), ClassError> {
    let error = |what, range| Err(ClassError::Range { pattern: class.pattern.to_string(), what, range });
    let range = |what, value: u64, max: u64| {
        if (1..=max).contains(&value) { Ok(()) } else { error(what, format!("from 1 to {max}")) }
    };
    range("partitions", class.partitions.into(), PARTITIONS_MAX.into())?;
    let (messages_max, bytes_max) = match class.storage {
        Storage::Memory => (RETAIN_MESSAGES_MAX, RETAIN_BYTES_MAX),
        Storage::Disk => (DISK_RETAIN_MESSAGES_MAX, DISK_RETAIN_BYTES_MAX),
    };
    if class.storage == Storage::Memory || class.retain.messages != ALL_MESSAGES {
        range("retain_messages", class.retain.messages.into(), messages_max.into())?;
    }
    if class.storage == Storage::Memory && class.when_full == WhenFull::Shorten {
        return error("when_full", "left out in a class in memory".to_owned());
    }
    range("retain_bytes", class.retain.bytes.into(), bytes_max.into())?;
    range("replicas", class.replicas.into(), REPLICAS_MAX.into())?;
    range("min_in_sync", class.min_in_sync.into(), class.replicas.into())?;
    if class.overflow == Overflow::Conflate && !class.retain.burst.is_zero() {
        return error("burst_seconds", "0 in a class that conflates".to_owned());
    }
    Ok(())
}

pub(super) fn check_layout(layout: &Layout) -> Result<(), ClassError> {
    if layout.sets.len() > SETS_MAX {
        return Err(ClassError::TooManySets);
    }
    if let Some(set) = layout.sets.iter().find(|set| set.settings.partitions > PARTITIONS_MAX) {
        let Class { pattern, partitions, .. } = &set.settings;
        return Err(ClassError::TooManyChildren { pattern: pattern.to_string(), count: *partitions });
    }
    match layout.partition_count() {
        count if count > ALL_PARTITIONS_MAX => Err(ClassError::TooManyPartitions(count)),
        _ => Ok(()),
    }
}
