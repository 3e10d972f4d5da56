//! `GET /connections`: the kernel's table of this node's client connections, joined with their sessions.

use super::api::query;
use super::problem::Problem;
use super::types::{Connection, ConnectionList, ConnectionsRequest};
use super::{Admin, ok};
use crate::linux::monitor::sock_diag::{self, STATES, Socket};
use crate::linux::monitor::{Tracked, Trouble};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query as UrlQuery, State};
use axum::response::Response;
use multibeam_broker::commands::query::{ConnectionFilter, Query, QueryResult, SocketId};
use multibeam_broker::query::LISTED_MAX;
use multibeam_model::identity::ClientName;
use std::sync::Arc;

const LISTED_DEFAULT: usize = 100;

fn trouble(socket: &Socket, tracked: &Tracked) -> Option<&'static str> {
    tracked
        .troubled
        .get(&socket.id)
        .map(|troubled| troubled.trouble)
        .or_else(|| Trouble::of(socket))
        .map(Trouble::label)
}

impl ConnectionsRequest {
    fn selects(&self, socket: &Socket, tracked: &Tracked) -> bool {
        self.state
            .as_deref()
            .is_none_or(|state| state == socket.state || Some(state) == trouble(socket, tracked))
            && self.address.is_none_or(|address| address.to_canonical() == socket.peer.ip())
            && self.unread_min <= Some(socket.unread_bytes.max(socket.unsent_bytes))
            && self.round_trip_us_min <= Some(socket.round_trip_us)
    }
}

/// Answers with a [`ConnectionList`].
pub(super) async fn list(
    State(admin): State<Admin>,
    options: Result<UrlQuery<ConnectionsRequest>, QueryRejection>,
) -> Result<Response, Problem> {
    let options = query(options)?;
    let states: Vec<&str> = STATES
        .into_iter()
        .filter(|state| !state.is_empty())
        .chain(Trouble::ALL.map(Trouble::label))
        .collect();
    let limit = options.limit.unwrap_or(LISTED_DEFAULT);
    if limit > LISTED_MAX {
        return Err(Problem::malformed(format!("limit must be at most {LISTED_MAX}")));
    }
    if options.state.as_deref().is_some_and(|state| !states.contains(&state)) {
        return Err(Problem::malformed(format!("state must be one of {}", states.join(", "))));
    }
    let tracker = Arc::clone(&admin.monitor()?.tracker);
    let name = options.client.as_deref().map(ClientName::new);
    let topic = options.topic.as_deref().map(Into::into);
    let tracked = tracker.tracked();
    let listening = Arc::clone(&tracker.listening);
    let snapshot = Arc::clone(&tracked);
    let read = move || {
        let mut sockets = Vec::new();
        // `true`: with round-trip times and counts of retransmissions.
        sock_diag::read(&listening, true, |socket| {
            sockets.extend(options.selects(&socket, &snapshot).then_some(socket))
        })?;
        sockets.sort_unstable_by_key(|socket| socket.id);
        std::io::Result::Ok(sockets)
    };
    let mut sockets = admin.in_background(read).await?.map_err(|error| {
        Problem::unavailable(format!("can't get the list of sockets from the kernel: {error}"))
    })?;
    let ids = |sockets: &[Socket]| Some(sockets.iter().map(|socket| socket.id).collect::<Vec<SocketId>>());
    let ask = async |filter| match admin.ask(Query::Connections(filter)).await {
        Some(QueryResult::Connections(list)) => Ok(list),
        Some(_) | None => Err(Problem::shards_stalled()),
    };
    // Only the shards know clients and topics. With `listed: 0`, they return just the ids of the sockets that
    // match.
    if name.is_some() || topic.is_some() {
        let mut meeting =
            ask(ConnectionFilter { sockets: ids(&sockets), client: name, topic, listed: 0 }).await?.sockets;
        meeting.sort_unstable();
        sockets.retain(|socket| meeting.binary_search(&socket.id).is_ok());
    }
    let count = sockets.len();
    sockets.sort_by_key(|socket| trouble(socket, &tracked).is_none());
    sockets.truncate(limit);
    let mut listed = ids(&sockets);
    listed.iter_mut().for_each(|ids| ids.sort_unstable());
    let rows =
        ask(ConnectionFilter { sockets: listed, listed: limit, ..ConnectionFilter::default() }).await?.listed;
    let describe = |socket: &Socket| {
        let row = rows.iter().find(|row| row.socket == socket.id);
        let client = row.and_then(|row| row.client.as_ref());
        Connection {
            connection: row.map(|row| format!("{:016x}", row.session)),
            client: client.map(|client| client.id.to_string()),
            sub: client.and_then(|client| client.subject.clone()),
            address: client.map(|client| client.address.to_string()),
            subscriptions: row.map(|row| row.subscriptions),
            waits_for_credit: row.map(|row| row.is_blocked),
            unacknowledged_bytes: row.map(|row| row.unacknowledged_bytes),
            peer: socket.peer,
            state: socket.state.to_owned(),
            trouble: trouble(socket, &tracked).map(str::to_owned),
            unread_by_node_bytes: socket.unread_bytes,
            unsent_bytes: socket.unsent_bytes,
            round_trip_us: socket.round_trip_us,
            retransmits: socket.retransmits,
            age_ms: tracker.age(socket.id).map(|age| age.as_millis() as u64),
        }
    };
    let connections = sockets.iter().map(describe).collect();
    Ok(ok(&ConnectionList { tracking: tracked.source.label().to_owned(), count, connections }))
}
