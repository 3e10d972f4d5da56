//! `GET /connections`: the kernel's table of this node's client connections, joined with their sessions.

use super::api::query;
use super::problem::Problem;
use super::{Admin, json};
use crate::linux::monitor::sock_diag::{self, STATES, Socket};
use crate::linux::monitor::{Tracked, Trouble};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query as UrlQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_proto::{ClientName, ConnectionFilter, LISTED_MAX, Query, QueryResult, SocketId};
use serde::Deserialize;
use serde_json::{Value, json};
use std::net::IpAddr;
use std::sync::Arc;

const LISTED_DEFAULT: usize = 100;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Options {
    /// A TCP state, or the label of a [`Trouble`].
    state: Option<String>,
    client: Option<String>,
    /// The address of the socket's peer, which may be a load balancer.
    address: Option<IpAddr>,
    topic: Option<String>,
    unread_min: Option<u32>,
    round_trip_us_min: Option<u32>,
    limit: Option<usize>,
}

fn trouble(socket: &Socket, tracked: &Tracked) -> Option<&'static str> {
    tracked
        .troubled
        .get(&socket.id)
        .map(|troubled| troubled.trouble)
        .or_else(|| Trouble::of(socket))
        .map(Trouble::label)
}

impl Options {
    fn selects(&self, socket: &Socket, tracked: &Tracked) -> bool {
        self.state
            .as_deref()
            .is_none_or(|state| state == socket.state || Some(state) == trouble(socket, tracked))
            && self.address.is_none_or(|address| address.to_canonical() == socket.peer.ip())
            && self.unread_min <= Some(socket.unread_bytes.max(socket.unsent_bytes))
            && self.round_trip_us_min <= Some(socket.round_trip_us)
    }
}

pub(super) async fn list(
    State(admin): State<Admin>,
    options: Result<UrlQuery<Options>, QueryRejection>,
) -> Result<Response, Problem> {
    let options = query(options)?;
    let states: Vec<&str> =
        STATES.into_iter().filter(|it| !it.is_empty()).chain(Trouble::ALL.map(Trouble::label)).collect();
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
        sock_diag::read(&listening, true, |it| {
            sockets.extend(options.selects(&it, &snapshot).then_some(it))
        })?;
        sockets.sort_unstable_by_key(|socket| socket.id);
        std::io::Result::Ok(sockets)
    };
    let mut sockets = admin
        .in_background(read)
        .await?
        .map_err(|it| Problem::unavailable(format!("can't get the list of sockets from the kernel: {it}")))?;
    let ids = |sockets: &[Socket]| Some(sockets.iter().map(|socket| socket.id).collect::<Vec<SocketId>>());
    let ask = async |filter| match admin.ask(Query::Connections(filter)).await {
        Some(QueryResult::Connections(list)) => Ok(list),
        Some(_) | None => Err(Problem::shards_stalled()),
    };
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
        json!({
            "connection": row.map(|row| format!("{:016x}", row.session)), "client": client.map(|it| it.id.to_string()),
            "sub": client.map(|it| &it.subject), "address": client.map(|it| it.address.to_string()),
            "subscriptions": row.map(|row| row.subscriptions), "waits_for_credit": row.map(|row| row.is_blocked),
            "unacknowledged_bytes": row.map(|row| row.unacknowledged_bytes),
            "peer": socket.peer, "state": socket.state, "trouble": trouble(socket, &tracked),
            "unread_by_node_bytes": socket.unread_bytes, "unsent_bytes": socket.unsent_bytes,
            "round_trip_us": socket.round_trip_us, "retransmits": socket.retransmits,
            "age_ms": tracker.age(socket.id).map(|age| age.as_millis() as u64),
        })
    };
    let connections: Value = sockets.iter().map(describe).collect();
    Ok(json(
        StatusCode::OK,
        &json!({ "tracking": tracked.source.label(), "count": count, "connections": connections }),
    ))
}
