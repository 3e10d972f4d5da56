//! P18, a gap means something: counts the false gaps of a production plan, in which the subscriber has missed
//! nothing.
//!
//! A node that has forgotten whole topics can't tell a subscriber that was away whether it has missed one.
//! That allows one uncertain gap in a partition for each time that the subscriber was cut off.

use super::Anomaly;
use super::p3_gaps::Known;
use crate::history::{DeviceEvent, Entry, Fact, Facts, Failure, MqttEvent, Period, What};
use crate::plan::{Interface, Plan, PlanKind};
use multibeam_wire::GapReason;
use std::collections::BTreeMap;

const ORACLE: &str = "P18";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reader {
    Subscription(usize),
    Device(usize),
}

#[must_use]
pub fn check(plan: &Plan, history: &[Entry], facts: &Facts) -> Vec<Failure> {
    if plan.kind() != PlanKind::Production {
        return Vec::new();
    }
    let known = Known::of(plan, history, facts);
    let mut returns = BTreeMap::<Reader, usize>::new();
    let mut false_gaps = BTreeMap::<(Reader, u32), usize>::new();
    for Entry { time_us, what } in history {
        #[expect(clippy::wildcard_enum_match_arm, reason = "only gaps and resumes matter")]
        let (reader, partition) = match *what {
            What::Subscribe { subscription, after: Some(_), .. } => {
                *returns.entry(Reader::Subscription(subscription)).or_default() += 1;
                continue;
            }
            What::Gap { subscription, partition, from, to, reason: Some(GapReason::Uncertain) }
            | What::Mqtt(MqttEvent::Gap {
                subscription,
                partition,
                from,
                to,
                reason: GapReason::Uncertain,
            }) if known.missed(subscription, partition, from, to).next().is_none() => {
                (Reader::Subscription(subscription), partition)
            }
            // The oracle for devices wants each message in a production plan.
            What::Device(DeviceEvent::Gap { receiver, partition, reason: GapReason::Uncertain, .. }) => {
                (Reader::Device(receiver), partition)
            }
            _ => continue,
        };
        let count = false_gaps.entry((reader, partition)).or_default();
        *count += 1;
        let period = Period::until(*time_us);
        let faults = facts.find(|fact| (fact == Fact::FaultOfNodesActive).then_some(()));
        let faults = faults.iter().filter(|(_, own)| own.overlaps(period)).count();
        let interruptions = returns.get(&reader).unwrap_or(&0) + faults;
        // Each page of a history is an answer of its own.
        let reads_pages = matches!(reader, Reader::Subscription(number)
            if matches!(known.subscription(number), Some((Interface::Http, _))));
        if (*count > interruptions && !reads_pages)
            || !(Anomaly::TopicsForgotten { partition, period }).applies(facts)
        {
            let detail = format!(
                "at {time_us} us: false gap {count} of {reader:?} in its partition, after {interruptions} \
                 interruptions: {what:?}"
            );
            return vec![Failure::new(ORACLE, detail)];
        }
    }
    Vec::new()
}
