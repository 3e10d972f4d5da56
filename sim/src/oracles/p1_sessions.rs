//! P1 for MQTT: a persistent session that a node has served is lost only together with its partition.

use super::Anomaly;
use crate::history::{Entry, Facts, Failure, Period, SessionEvent, What};
use std::collections::BTreeMap;

const ORACLE: &str = "P1";

struct Session {
    /// When the client began the attempt to connect that created the session.
    began_us: u64,
    is_confirmed: bool,
}

#[must_use]
pub fn check(history: &[Entry], facts: &Facts) -> Vec<Failure> {
    let mut sessions = BTreeMap::<&str, Session>::new();
    for Entry { time_us, what } in history {
        let What::Session { client_id, event } = what else { continue };
        match *event {
            SessionEvent::Confirmed => {
                sessions.entry(client_id).and_modify(|session| session.is_confirmed = true);
            }
            SessionEvent::Began { partition, attempt_us } => {
                let earlier =
                    sessions.insert(client_id, Session { began_us: attempt_us, is_confirmed: false });
                let Some(lost) = earlier.filter(|session| session.is_confirmed) else { continue };
                let period = Period::new(lost.began_us, *time_us);
                if !(Anomaly::SessionLost { partition, period }).applies(facts) {
                    let detail = format!(
                        "at {time_us} us: the MQTT session of {client_id} is lost, although its partition \
                         {partition:#x} is not"
                    );
                    return vec![Failure::new(ORACLE, detail)];
                }
            }
        }
    }
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Fact;
    use multibeam_wire::Generation;

    /// Whether the oracle accepts a session of partition 1 that begins at 100 us, and again at 300 us.
    fn accepts_loss(is_confirmed: bool, fact: Option<(Fact, u64)>) -> bool {
        let entry =
            |time_us, event| Entry { time_us, what: What::Session { client_id: "a".to_owned(), event } };
        let began = |time_us| entry(time_us, SessionEvent::Began { partition: 1, attempt_us: time_us });
        let mut history = vec![began(100)];
        history.extend(is_confirmed.then(|| entry(110, SessionEvent::Confirmed)));
        history.push(began(300));
        let facts = Facts::default();
        if let Some((fact, at_us)) = fact {
            facts.record(fact, Period::at(at_us));
        }
        check(&history, &facts).is_empty()
    }

    #[test]
    fn session_may_be_lost_only_with_its_own_partition_and_during_its_life() {
        let ended = |partition| Fact::GenerationEnded { partition, next: Generation(2), has_copy: false };
        assert!(accepts_loss(false, None));
        assert!(accepts_loss(true, Some((ended(1), 200))));
        assert!(!accepts_loss(true, None));
        assert!(!accepts_loss(true, Some((ended(2), 200))));
        assert!(!accepts_loss(true, Some((ended(1), 50))));
        assert!(!accepts_loss(true, Some((ended(1), 400))));
        assert!(!accepts_loss(true, Some((Fact::ClockWrong { node: 0 }, 200))));
    }
}
