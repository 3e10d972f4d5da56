//! `/sessions`: lists the persistent sessions of MQTT with the messages that they have not read, and deletes
//! one.

use super::api::query;
use super::caller::Caller;
use super::problem::Problem;
use super::types::{
    Backlog, DeleteSessionRequest, DeletedSession, Session, SessionSubscription, Sessions, SessionsRequest,
};
use super::why::hex;
use super::{Admin, failed, ok, operator};
use crate::control::{ClusterAnswer, Request};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_broker::commands::lag::{Lag, PartLag};
use multibeam_broker::commands::query::QueryResult;
use multibeam_broker::commands::sessions::{SessionList, StoredSessionRow, StoredSubscription};
use multibeam_model::class::ClassSet;
use multibeam_wire::link::NodeId;
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The counts for the cursors of a list, which are taken in the order of the list.
struct Unread {
    by_cursor: BTreeMap<u32, PartLag>,
    classes: Option<Arc<ClassSet>>,
    next: u32,
}

/// `GET /sessions`: answers with one page of [`Sessions`].
pub(super) async fn list(
    State(admin): State<Admin>,
    parameters: Result<Query<SessionsRequest>, QueryRejection>,
) -> Result<Response, Problem> {
    let SessionsRequest { prefix, after } = query(parameters)?;
    let (list, silent) = find(&admin, prefix, after).await?;
    let mut unread = Unread::count(&admin, &list).await?;
    let sessions = list.rows.iter().map(|row| describe(row, &mut unread)).collect();
    Ok(ok(&Sessions { sessions, count: list.count, silent_nodes: silent.into_iter().map(hex).collect() }))
}

/// `DELETE /sessions`: deletes one session. It answers 404 if none has that name or id, and 409 if several
/// have that name.
pub(super) async fn delete(
    State(admin): State<Admin>,
    caller: Caller,
    parameters: Result<Query<DeleteSessionRequest>, QueryRejection>,
) -> Result<Response, Problem> {
    let DeleteSessionRequest { session } = query(parameters)?;
    let (list, silent) = find(&admin, session.clone(), SmolStr::default()).await?;
    let found: Vec<_> = list.rows.iter().filter(|row| row.name == session || row.id == session).collect();
    let row = match found[..] {
        [row] => row,
        [] if silent.is_empty() => {
            let error = format!("no persistent session is named {session}; 'multibeam sessions' lists them");
            return Ok(failed(StatusCode::NOT_FOUND, error));
        }
        [] => {
            return Err(Problem::unavailable("a node that may have this session did not answer; try again"));
        }
        _ => {
            let error = format!("several sessions are named {session}; give the id of one of them instead");
            return Ok(failed(StatusCode::CONFLICT, error));
        }
    };
    for message in row.deletion() {
        if let Some(Err(error)) = operator::publish_all(&admin, &caller, vec![message]).await.pop() {
            return Err(Problem::unavailable(format!(
                "the session may not be deleted yet ({error}); repeat the command"
            )));
        }
    }
    Ok(ok(&DeletedSession { name: row.name.clone(), id: row.id.clone() }))
}

/// Returns the sessions, and the nodes that did not answer.
pub(super) async fn find(
    admin: &Admin,
    prefix: SmolStr,
    after: SmolStr,
) -> Result<(SessionList, Vec<NodeId>), Problem> {
    match ask(admin, multibeam_broker::commands::query::Query::StoredSessions { prefix, after }).await? {
        ClusterAnswer { result: Some(QueryResult::StoredSessions(list)), silent } => Ok((list, silent)),
        ClusterAnswer { .. } => Err(Problem::no_node_answered()),
    }
}

async fn ask(
    admin: &Admin,
    query: multibeam_broker::commands::query::Query,
) -> Result<ClusterAnswer, Problem> {
    admin.cluster.ask(|reply| Request::Query(query, reply)).await.map_err(Problem::unavailable)
}

fn describe(row: &StoredSessionRow, unread: &mut Unread) -> Session {
    let lags: Vec<_> = row.subscriptions.iter().map(|subscription| unread.take(subscription)).collect();
    let subscription = |(subscription, lag): (&StoredSubscription, &Option<Lag>)| SessionSubscription {
        filter: subscription.filter.clone(),
        qos: subscription.qos,
        backlog: backlog(*lag),
    };
    Session {
        name: row.name.clone(),
        id: row.id.clone(),
        node: row.node.map(hex),
        expires_in_s: row.expires_in_s,
        has_will: row.has_will,
        in_flight: row.in_flight,
        backlog: backlog(sum(lags.iter().copied())),
        subscriptions: row.subscriptions.iter().zip(&lags).map(subscription).collect(),
    }
}

fn backlog(lag: Option<Lag>) -> Backlog {
    Backlog {
        unread: lag.map(|lag| lag.messages),
        unread_is_upper_bound: lag.is_some_and(|lag| lag.is_upper_bound),
    }
}

/// `None` if one of the parts is unknown.
fn sum(mut parts: impl Iterator<Item = Option<Lag>>) -> Option<Lag> {
    parts.try_fold(Lag::default(), |sum, part| {
        let Lag { messages, is_upper_bound } = part?;
        Some(Lag {
            messages: sum.messages.saturating_add(messages),
            is_upper_bound: sum.is_upper_bound || is_upper_bound,
        })
    })
}

impl Unread {
    async fn count(admin: &Admin, list: &SessionList) -> Result<Self, Problem> {
        let subscriptions = list.rows.iter().flat_map(|row| &row.subscriptions);
        let cursors = subscriptions.flat_map(|subscription| subscription.cursors.iter().cloned()).collect();
        match ask(admin, multibeam_broker::commands::query::Query::Unread { cursors }).await?.result {
            Some(QueryResult::Unread(by_cursor)) => {
                Ok(Self { by_cursor, classes: admin.control.classes(), next: 0 })
            }
            Some(_) | None => Err(Problem::no_node_answered()),
        }
    }

    /// The sum for the next subscription. `None` if one of its partitions has no leader.
    fn take(&mut self, subscription: &StoredSubscription) -> Option<Lag> {
        let first = self.next;
        self.next += subscription.cursors.len() as u32;
        let parts: Option<_> = (first..self.next).map(|index| self.by_cursor.get(&index).copied()).collect();
        Some(subscription.lag(parts?, self.classes.as_deref()))
    }
}
