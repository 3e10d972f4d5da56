//! What a change of the classes would do to a stored session.

use super::record::SessionRecord;
use crate::broker::log::values::Value;
use crate::broker::mqtt::session::{Session, WEIGHT_MAX, weight_of};
use crate::broker::services::records::Record;
use crate::class::{Estimate, Survey, is_session_record};
use std::collections::BTreeSet;

/// Adds a last value to an estimate, if it is the record of a persistent session that reads topics which
/// begin empty, or whose cursors would no longer fit into it.
pub(crate) fn survey_session(value: &Value, survey: &Survey, estimate: &mut Estimate) {
    let body = is_session_record(value.topic()).then(|| value.body());
    let Some(Record { content, .. }) = body.and_then(Record::<SessionRecord>::decode) else { return };
    let mut weight = 0;
    let mut has_more_cursors = false;
    let mut emptied = BTreeSet::new();
    for subscription in &Session::decode(&content.state).subscriptions {
        let mut cursors = 0;
        // A subscription at QoS 0 or of a group has no cursors, and gets none.
        if !subscription.cursors.is_empty() {
            for (_, text) in subscription.sources() {
                cursors += survey.after.partitions_of_filter(&text).count();
                emptied.extend(survey.emptied_sets(&text));
            }
        }
        has_more_cursors |= cursors > subscription.cursors.len();
        weight += weight_of(&subscription.filter, cursors);
    }
    for set in emptied {
        *estimate.sessions.entry(set).or_default() += 1;
    }
    if has_more_cursors && weight > WEIGHT_MAX {
        estimate.oversized_sessions += 1;
        estimate.oversized_example.get_or_insert(content.name);
    }
}
