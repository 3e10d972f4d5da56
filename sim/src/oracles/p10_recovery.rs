//! P10, recovery: every publish has a result before its deadline. `run/recovery.rs` waits for everything else
//! that has to happen after the last fault.

use crate::history::{Entry, Failure, PublishId, What};

use crate::plan::Plan;

use std::collections::BTreeMap;

pub(crate) const ORACLE: &str = "P10";

/// How much later than its deadline a publish may end: a client that closes one connection waits up to a
/// second for its end and does nothing else.
const END_SLACK_US: u64 = 1_020_000;

/// Checks that each publish has a result before its deadline, unless its process is killed first.
#[must_use]
pub fn check(plan: &Plan, history: &[Entry]) -> Vec<Failure> {
    let mut open: BTreeMap<PublishId, u64> = BTreeMap::new();
    let mut late = None;
    for entry in history {
        match &entry.what {
            What::Invoke { publish, .. } => {
                open.insert(*publish, entry.time_us);
            }
            What::Ended { publish, end, .. } => {
                let Some(began_us) = open.remove(publish) else { continue };
                let took_us = entry.time_us - began_us;
                let client = &plan.workload.publishers[publish.publisher].client;
                let Some(deadline_ms) = client.publish_deadline_ms else { continue };
                if took_us > deadline_ms * 1000 + END_SLACK_US {
                    late.get_or_insert(format!(
                        "{publish:?} had the result {end:?} after {took_us} us, past its deadline"
                    ));
                }
            }
            What::Killed { host } => {
                open.retain(|publish, _| plan.workload.publishers[publish.publisher].host != *host);
            }
            What::Subscribe { .. }
            | What::Subscribed { .. }
            | What::Delivered { .. }
            | What::Gap { .. }
            | What::Over { .. }
            | What::Progress { .. }
            | What::Sent { .. }
            | What::Refused { .. }
            | What::Blamed { .. }
            | What::HostileEnd(_)
            | What::Mqtt(_)
            | What::Session { .. }
            | What::Device(_)
            | What::Channel { .. }
            | What::DeliveredAfterExpiry { .. }
            | What::Healed => {}
        }
    }
    let left = open.keys().next().map(|publish| format!("{publish:?} never had a result"));
    late.or(left).map(|detail| Failure::new(ORACLE, detail)).into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::End;
    use crate::oracles::fixture;

    #[test]
    fn publish_without_result_or_past_deadline_fails() {
        let mut plan = fixture::plan();
        plan.workload.publishers[0].client.publish_deadline_ms = Some(800);
        let publish = fixture::id(1);
        let began =
            Entry { time_us: 0, what: What::Invoke { publish, topics: vec![0], ttl_ms: None, bytes: 1 } };
        let ended = |time_us| Entry {
            time_us,
            what: What::Ended { publish, end: End::Unknown, receipts: Vec::new() },
        };
        assert_eq!(check(&plan, &[began.clone(), ended(810_000)]), []);
        assert_eq!(check(&plan, &[began.clone(), ended(1_900_000)]).len(), 1);
        assert_eq!(check(&plan, std::slice::from_ref(&began)).len(), 1);
        let host = plan.workload.publishers[0].host;
        let killed = Entry { time_us: 1, what: What::Killed { host } };
        assert_eq!(check(&plan, &[began, killed]), []);
    }
}
