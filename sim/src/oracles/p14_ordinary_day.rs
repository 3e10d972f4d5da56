//! P14, an ordinary day costs nothing: with default settings and routine operation, no subscriber gets a gap and no publish fails.
//!
//! Other oracles accept a gap if it is true. This one applies only to the plans of [`Story::OrdinaryDay`].

use crate::history::{End, Entry, Failure, MqttEvent, What};
use crate::plan::Plan;
use crate::scenarios::Story;

pub(crate) const ORACLE: &str = "P14";

#[must_use]
pub fn check(plan: &Plan, history: &[Entry]) -> Vec<Failure> {
    if plan.scenario.is_none_or(|scenario| scenario.story != Story::OrdinaryDay) {
        return Vec::new();
    }
    let is_loss = |entry: &&Entry| {
        matches!(
            entry.what,
            What::Gap { .. }
                | What::Mqtt(MqttEvent::Gap { .. })
                | What::Ended { end: End::NotStored | End::Unknown, .. }
        )
    };
    let describe = |entry: &Entry| Failure::new(ORACLE, format!("at {} us: {:?}", entry.time_us, entry.what));
    history.iter().find(is_loss).map(describe).into_iter().collect()
}
