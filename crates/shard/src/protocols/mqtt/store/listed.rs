//! Reads a stored session without owning it: [`list_session`] for an operator, and [`session_cursors`] for a
//! backlog scan.

use super::holder::StoredSession;
use super::record::{SessionKey, SessionRecord};
use crate::protocols::mqtt::session::{Cursor, ResumePoint, Session, Subscription};
use crate::protocols::mqtt::shared::holds_of;
use multibeam_broker::backlog_scan::StoredPosition;
use multibeam_broker::commands::sessions::{StoredCursor, StoredSessionRow, StoredSubscription};
use multibeam_broker::log::values::{Value, Values};
use multibeam_broker::records::{Holder, Record, eviction_of};
use multibeam_model::Time;
use multibeam_model::class::{ClassSet, Lane, LaneId, SESSION_SUFFIX};
use multibeam_model::entry::Entry;
use multibeam_model::log_name::TopicLogName;
use multibeam_model::routes::Routes;
use multibeam_wire::Position;

/// Describes a last value, if it stores a persistent session and `is_wanted` accepts its name and its id.
///
/// The id is the key of the session in hexadecimal digits, as it is in the topic of the owned value.
pub(crate) fn list_session(
    value: &Value,
    values: &Values,
    routes: &Routes,
    now: Time,
    is_wanted: &mut dyn FnMut(&str, &str) -> bool,
) -> Option<StoredSessionRow> {
    if !value.topic().ends_with(SESSION_SUFFIX) || value.has_expired(now) {
        return None;
    }
    let patched = values.patched(value);
    let body = patched.as_deref().unwrap_or(value.body());
    let Record { owner, is_in_use, content, .. } = Record::<SessionRecord>::decode(body)?;
    let id = value.topic().split('.').nth(1)?;
    if content.expiry_s == 0 || !is_wanted(&content.name, id) {
        return None;
    }
    // The session counts as connected only if its owner still uses it, and that node has not left the
    // cluster.
    let owner = owner.filter(|owner| is_in_use && !routes.has_ended(owner.membership));
    let mut session = Session::decode(&content.state);
    if let Some(classes) = routes.classes.as_ref().filter(|classes| session.is_before_switch(classes)) {
        session.follow_switches(classes);
    }
    let holds = holds_of(SessionKey::of_topic(value.topic())?, &session.subscriptions);
    Some(StoredSessionRow {
        name: content.name,
        id: id.into(),
        node: owner.map(|owner| owner.membership.node),
        expires_in_s: value.expires_at().map(|at| at.since(now).as_secs()),
        has_will: content.will.is_some(),
        in_flight: session.in_flight.len(),
        subscriptions: session.subscriptions.iter().map(subscription_row).collect(),
        topic: value.topic().into(),
        holds: holds.into_iter().map(|(topic, _)| topic).collect(),
        eviction: owner.map(|owner| eviction_of(StoredSession::NAME, owner)),
    })
}

/// The positions up to which a session has acknowledged everything, if the last value stores one.
pub(crate) fn session_cursors(value: &Entry, classes: &ClassSet) -> Vec<StoredPosition> {
    let body = value.topic.ends_with(SESSION_SUFFIX).then_some(&value.body);
    let Some(record) = body.and_then(|body| Record::<SessionRecord>::decode(body)) else { return Vec::new() };
    let mut session = Session::decode(&record.content.state);
    if session.is_before_switch(classes) {
        session.follow_switches(classes);
    }
    let mut cursors = Vec::new();
    for subscription in &session.subscriptions {
        for (source, text) in subscription.sources() {
            for cursor in subscription.cursors.iter().filter(|cursor| cursor.place.source == source.0) {
                // The retained messages of an unfinished replay are last values, which are never evicted.
                let ResumePoint { position, replay_to } = session.in_flight.resume_point(cursor, classes);
                let position = Position { offset: replay_to.unwrap_or(position.offset), ..position };
                let lane = LaneId { partition: cursor.place.partition_id(), lane: Lane::WHOLE };
                cursors.push(StoredPosition {
                    name: TopicLogName::of_lane(text.as_str().into(), lane),
                    position,
                });
            }
        }
    }
    cursors
}

fn subscription_row(subscription: &Subscription) -> StoredSubscription {
    let sources = subscription.sources();
    let cursor = |Cursor { place, sent, replay_to }: &Cursor| {
        let (_, text) = sources.iter().find(|(source, _)| source.0 == place.source)?;
        // Up to the end of an unfinished replay, the session gets only retained messages.
        let position = Position { offset: replay_to.unwrap_or(sent.offset), ..*sent };
        Some(StoredCursor { text: text.into(), partition: place.partition_id(), position })
    };
    StoredSubscription {
        filter: subscription.filter.clone(),
        qos: subscription.options.qos() as u8,
        cursors: subscription.cursors.iter().filter_map(cursor).collect(),
    }
}
