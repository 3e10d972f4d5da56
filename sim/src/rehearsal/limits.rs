//! The limits that an operator sets for the results.

use super::table::seconds;
use super::{Effect, Ending, EventRun};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::Args)]
#[command(next_help_heading = "Limits (the exit code is 1 if one is not met)")]
pub struct Limits {
    /// No acknowledged message may be lost, or be missed by a subscriber
    #[arg(long)]
    pub lose_nothing: bool,
    /// No class may have to wait for an operator
    #[arg(long)]
    pub no_operator: bool,
    /// No publisher or subscriber may wait longer than this
    #[arg(long, value_name = "MS")]
    pub pause_max_ms: Option<u64>,
}

impl Limits {
    /// One sentence for each limit that a run does not meet. A cluster that does not work fails without any
    /// limit.
    pub(super) fn check(&self, run: &EventRun) -> Vec<String> {
        let event = run.event.name();
        if let Some(failure) = run.violations.first() {
            return vec![format!(
                "{event}: the check {} failed ({}). This is a bug in Multibeam; please report it with the \
                 command and the configuration.",
                failure.oracle, failure.detail
            )];
        }
        match run.ending {
            Ending::NeverReady => {
                return vec!["The cluster does not become ready with these settings.".to_owned()];
            }
            Ending::NotRecovered => return vec![format!("{event}: the cluster did not return to normal.")],
            Ending::Recovered => {}
        }
        let mut failures = Vec::new();
        for row in &run.classes {
            for excess in self.exceeded_by(&row.effect) {
                failures.push(format!("{event}: the class '{}' {excess}.", row.class));
            }
        }
        failures
    }

    fn exceeded_by(&self, effect: &Effect) -> Vec<String> {
        let mut exceeded = Vec::new();
        if self.lose_nothing && effect.has_loss() {
            exceeded.push("lost messages (--lose-nothing)".to_owned());
        }
        if self.no_operator && effect.operator.is_some() {
            exceeded.push("needed an operator (--no-operator)".to_owned());
        }
        if let Some(limit_ms) = self.pause_max_ms
            && effect.longest_pause_ms() > limit_ms
        {
            exceeded.push(format!(
                "paused for {} (--pause-max-ms {limit_ms})",
                seconds(effect.longest_pause_ms())
            ));
        }
        exceeded
    }
}
