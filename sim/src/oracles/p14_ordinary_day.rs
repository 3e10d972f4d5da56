//! P14, an ordinary day costs nothing: with default settings and routine operation, no subscriber gets a gap and no publish fails.
//!
//! Other oracles accept a gap if it is true. This one applies only to the plans of [`Story::OrdinaryDay`] and
//! [`Story::Maintenance`].

use crate::history::{End, Entry, Failure, MqttEvent, What};
use crate::plan::Plan;
use crate::scenarios::Story;
use std::collections::BTreeSet;

pub(crate) const ORACLE: &str = "P14";

#[must_use]
pub fn check(plan: &Plan, history: &[Entry]) -> Vec<Failure> {
    if plan.scenario.is_none_or(|scenario| !matches!(scenario.story, Story::OrdinaryDay | Story::Maintenance))
    {
        return Vec::new();
    }
    // Publishers are told when the whole cluster is stopped, and when a disk has only just failed.
    let mut is_paused = false;
    let mut excused = BTreeSet::new();
    let mut open = BTreeSet::new();
    let is_loss = |entry: &&Entry| {
        if let What::Paused(begins) = entry.what {
            is_paused = begins;
            excused.append(&mut open);
        } else if let What::Invoke { publish, .. } = entry.what {
            if is_paused { &mut excused } else { &mut open }.insert(publish);
        } else if let What::Ended { publish, end, .. } = entry.what {
            open.remove(&publish);
            return end != End::Stored && !excused.contains(&publish);
        }
        matches!(entry.what, What::Gap { .. } | What::Mqtt(MqttEvent::Gap { .. }))
    };
    let describe = |entry: &Entry| Failure::new(ORACLE, format!("at {} us: {:?}", entry.time_us, entry.what));
    history.iter().find(is_loss).map(describe).into_iter().collect()
}
