//! Names what a change of the classes has done, so that a sweep can show that it has reached each kind.

use crate::history::{Fact, Facts, Period};
use multibeam_model::class::{ClassSet, OWN_PATTERN, Storage};

/// A budget or a fault of this long ago still counts as present at a switch. It is about the time of a copy.
const RECENT_US: u64 = 1_000_000;

/// The rare states that the step from the classes `old` to the `new` ones has reached.
pub(super) fn reached(old: &ClassSet, new: &ClassSet, facts: &Facts, now_us: u64) -> Vec<&'static str> {
    let has_switched = new.version() > old.version();
    let recent = Period::new(now_us.saturating_sub(RECENT_US), now_us);
    let is_full = |fact| matches!(fact, Fact::MessageBudgetFull { .. } | Fact::TopicBudgetFull { .. });
    let added = || new.layout().sets().iter().filter(|set| old.layout().set(set.id).is_none());
    let has_moved_to_disk = added().any(|set| {
        set.settings.storage == Storage::Disk
            && set.parent_of(0).is_some_and(|parent| !old.is_on_disk(parent.class))
    });
    let states = [
        ("classes_switched", has_switched && new.version() == 1),
        ("classes_switched_again", has_switched && new.version() > 1),
        ("switch_with_full_budget", has_switched && facts.any(recent, is_full)),
        ("switch_during_fault", has_switched && facts.holds(Fact::FaultOfNodesActive, recent)),
        ("sessions_split", added().any(|set| set.settings.pattern.as_str() == OWN_PATTERN)),
        ("class_moved_to_disk", has_moved_to_disk),
        ("class_removed", new.configured().len() < old.configured().len()),
    ];
    states.into_iter().filter_map(|(name, is_reached)| is_reached.then_some(name)).collect()
}
