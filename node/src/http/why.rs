//! `GET /why`: what became of the last messages of a topic for one client, over all nodes.

use super::api::query;
use super::problem::Problem;
use super::types::{ClientConnection, ConnectionEnd, DeliveryReport, MessageVerdict, WhyRequest};
use super::{Admin, ok, sessions};
use crate::control::{ClusterAnswer, Request};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query as UrlQuery, State};
use axum::response::Response;
use multibeam_broker::commands::query::{Query, QueryResult};
use multibeam_broker::commands::sessions::StoredSessionRow;
use multibeam_broker::trace::why::{Line, MESSAGES_MAX, Report, SessionReport, Verdict};
use multibeam_model::identity::ClientName;
use multibeam_token::SUBJECT_BYTES_MAX;
use multibeam_wire::link::NodeId;
use multibeam_wire::mqtt::names;
use multibeam_wire::{ErrorCode, GapReason, TopicName, topic_segment};

const MESSAGES_DEFAULT: usize = 10;

/// Asks all nodes for their delivery history, and answers with a [`DeliveryReport`].
pub(super) async fn why(
    State(admin): State<Admin>,
    options: Result<UrlQuery<WhyRequest>, QueryRejection>,
) -> Result<Response, Problem> {
    let WhyRequest { client, mut topic, last } = query(options)?;
    TopicName::check(&topic).map_err(|error| Problem::refused(ErrorCode::TopicInvalid, error))?;
    let last = last.unwrap_or(MESSAGES_DEFAULT);
    if last > MESSAGES_MAX || client.len() > SUBJECT_BYTES_MAX {
        return Err(Problem::malformed(format!(
            "last must be at most {MESSAGES_MAX}, and client must be at most {SUBJECT_BYTES_MAX} bytes long"
        )));
    }
    let (mut report, mut silent) = ask(&admin, &client, &topic, last).await?;
    if report.messages.is_empty()
        && let Some(native) = native_spelling(&topic)
    {
        let (other, other_silent) = ask(&admin, &client, &native, last).await?;
        if !other.messages.is_empty() {
            topic = native;
            report = other;
            silent = other_silent;
        }
    }
    let lines = report.verdicts();
    let is_unsent = |line: &Line| matches!(line.verdict, Verdict::NotConnected | Verdict::Unknown);
    let sessions =
        if lines.iter().any(is_unsent) { stored_sessions(&admin, &client).await } else { Vec::new() };
    let describe = |line: &Line| {
        let coverage = report.coverage.as_ref().filter(|coverage| !coverage.expired.contains(&line.position));
        let partition = coverage.map(|coverage| coverage.partition).filter(|_| is_unsent(line));
        let waiting =
            partition.and_then(|id| sessions.iter().find(|it| it.awaits(&topic, id, line.position)));
        let verdict = message(&report, line);
        let Some(session) = waiting else { return verdict };
        let description =
            format!("waiting in the MQTT session {:?}, whose client is not connected", session.name);
        MessageVerdict { verdict: "waiting_in_session".to_owned(), description, ..verdict }
    };
    let messages = lines.iter().map(describe).collect();
    let subjects = report.sessions.iter().filter_map(|session| session.client.subject.as_deref());
    // Without a connection, `client` may also be an IP address.
    let mut subjects = subjects.chain(topic.contains(&client).then_some(client.as_str()));
    let hint =
        subjects.find_map(|subject| escaping_hint(subject, &topic)).filter(|_| report.messages.is_empty());
    Ok(ok(&DeliveryReport {
        client,
        topic,
        messages,
        connections: report.sessions.iter().map(session).collect(),
        hint,
        truncated: report.is_cut,
        silent_nodes: silent.into_iter().map(hex).collect(),
    }))
}

/// The merged reports, and the nodes that did not answer.
async fn ask(
    admin: &Admin,
    client: &str,
    topic: &str,
    last: usize,
) -> Result<(Report, Vec<NodeId>), Problem> {
    let query = Query::Why { client: ClientName::new(client), topic: topic.into(), last };
    match admin.cluster.ask(|reply| Request::Query(query, reply)).await.map_err(Problem::unavailable)? {
        ClusterAnswer { result: Some(QueryResult::Why(mut report)), silent } => {
            let partition = admin.control.classes().map(|classes| classes.partition_of(topic));
            for node in &silent {
                report.note_silent_node(*node, partition.unwrap_or_default());
            }
            Ok((report, silent))
        }
        ClusterAnswer { .. } => Err(Problem::no_node_answered()),
    }
}

/// The topic that is meant, if this one is spelled as in MQTT.
fn native_spelling(topic: &str) -> Option<String> {
    let mut native = String::new();
    names::to_native(topic, &mut native);
    (topic.contains('/') && TopicName::check(&native).is_ok()).then_some(native)
}

/// The persistent sessions of a subject or a client id. They only add to a verdict, so a failure gives none.
async fn stored_sessions(admin: &Admin, client: &str) -> Vec<StoredSessionRow> {
    let mut rows = Vec::new();
    // The names of others may sort between the client id and the sessions of a subject.
    for prefix in [client.to_owned(), format!("{client}/")] {
        let found = sessions::find(admin, prefix.as_str().into(), "".into()).await.into_iter();
        let is_own = |row: &StoredSessionRow| row.name == prefix || prefix.len() > client.len();
        rows.extend(found.flat_map(|(list, _)| list.rows).filter(is_own));
    }
    rows
}

/// Tells how a subject is written in topic names, if it has characters that are escaped and `topic` lacks
/// that form.
fn escaping_hint(subject: &str, topic: &str) -> Option<String> {
    let segment = topic_segment(subject);
    (segment != subject && !topic.contains(&segment)).then(|| {
        format!(
            "In topic names, the subject {subject:?} is written as {segment}, because some \
             characters are escaped."
        )
    })
}

pub(super) fn hex(node: NodeId) -> String {
    crate::peer::hex(node.0)
}

fn session(session: &SessionReport) -> ClientConnection {
    let open_spans = session.spans.iter().filter(|span| span.is_open);
    ClientConnection {
        identity: (&session.client).into(),
        node: hex(session.node),
        subscriptions: open_spans.map(|span| span.text.clone()).collect(),
        ended: session
            .ended
            .map(|(ending, ago_ms)| ConnectionEnd { ago_ms, reason: ending.label().to_owned() }),
    }
}

fn message(report: &Report, line: &Line) -> MessageVerdict {
    let session = line.session.map(|at| &report.sessions[at]);
    let ended = session.and_then(|session| session.ended);
    let ended =
        ended.map(|(ending, ago_ms)| format!("{:.1} s ago ({})", ago_ms as f64 / 1000.0, ending.label()));
    let refusal = session.and_then(|session| ErrorCode::from_number(session.refusal?.into()));
    let mut reason = None;
    let (verdict, text) = match line.verdict {
        Verdict::Acknowledged => ("acknowledged", "delivered and acknowledged".to_owned()),
        Verdict::Sent => {
            ("sent", "sent without an acknowledgement, as with QoS 0 or a server-sent event".to_owned())
        }
        Verdict::InFlight => ("in_flight", "in flight: sent, but not acknowledged yet".to_owned()),
        Verdict::Conflated => ("conflated", "conflated: the client got a newer message instead".to_owned()),
        Verdict::Gap(number) => {
            reason =
                GapReason::ALL.iter().find(|reason| reason.number() == number).map(|reason| reason.label());
            ("gap", format!("reported to the client as a gap: {}", reason.unwrap_or("unknown")))
        }
        Verdict::WaitingForCredit => {
            ("waiting_for_credit", "waiting: the client has to acknowledge earlier messages first".to_owned())
        }
        Verdict::Waiting => (
            "waiting",
            "waiting: the client is not reading, or its node can't reach the partition".to_owned(),
        ),
        Verdict::Unacknowledged => (
            "unacknowledged",
            format!("sent, but not acknowledged before the connection ended {}", ended.unwrap_or_default()),
        ),
        Verdict::Unknown => (
            "unknown",
            "unknown: a node has stopped since or does not answer, or the delivery history does not go back \
             that far; raise limits.delivery_history_entries_per_shard to keep more"
                .to_owned(),
        ),
        Verdict::NoRight => {
            ("no_right", "not sent: the client has no right to subscribe to this topic".to_owned())
        }
        Verdict::NotConnected => (
            "not_connected",
            ended.map_or_else(
                || "not sent: this client was not connected".to_owned(),
                |ended| format!("not sent: the client's connection ended {ended}"),
            ),
        ),
        Verdict::NotSubscribed => (
            "not_subscribed",
            refusal.map_or_else(
                || {
                    "not sent: the client was not subscribed, or another member of its group has it"
                        .to_owned()
                },
                |code| format!("not sent: the client's subscription was refused with {}", code.label()),
            ),
        ),
    };
    MessageVerdict {
        position: line.position.to_string(),
        from: line.after.map(|after| after.to_string()),
        age_ms: line.age_ms,
        verdict: verdict.to_owned(),
        reason: reason.map(str::to_owned),
        description: text,
        connection: line.session,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_is_given_if_the_topic_lacks_the_escaped_subject() {
        let hint = escaping_hint("ann@example.org", "user.ann@example.org.msg").unwrap();
        assert!(hint.contains("ann@example~2Eorg"), "{hint}");
        assert_eq!(escaping_hint("ann@example.org", "user.ann@example~2Eorg.msg"), None);
        assert_eq!(escaping_hint("ann", "user.bob.msg"), None);
    }
}
