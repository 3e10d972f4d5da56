//! [`Queries`]: answers the runtime thread's queries about the clients and messages of a shard, for
//! `multibeam why`, `multibeam connections`, `multibeam top`, the console, presence lists, the metrics, and
//! readiness.
//!
//! It only reads the other owners, except that it starts the readiness probe. A result may take many turns,
//! so it has no reply slot, and waits until the ring has a free one. The runtime gives up on a query after a
//! while.

mod connections;
mod estimate;
mod message;
mod sessions;
mod stored_sessions;
mod subscribers;
mod subscriptions;
mod topics;
mod unread;
mod users;

use crate::collections::columns::Column;
use crate::commands::command::RuntimeCommand;
use crate::commands::query::{
    ConnectionList, Query, QueryResult, SocketId, Subscriber, SubscriptionsRow, UserRow,
};
use crate::commands::topics::TopicList;
use crate::log::topic_log::SubscriberRef;
use crate::services::Services;
use crate::stats::Stat;
use crate::subscription::{OwnReader, SubscriptionsState};
use crate::turn::wake::Wake;
use multibeam_model::ids::{ClientSlot, LogSlot};
use multibeam_model::log_name::TopicLogName;
use multibeam_model::{ConnectionId, Time};
use smol_str::SmolStr;
use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::sync::Arc;
use stored_sessions::SessionSearch;
use tracing::debug;

/// Subscribers that a result lists.
pub const LISTED_MAX: usize = 1000;

/// Topics that begin with this are used by the nodes themselves, and are not listed.
const INTERNAL_PREFIX: &str = "$.";

/// Unanswered queries. The runtime has fewer open, so it has given up on the oldest one, which is dropped
/// beyond this limit.
const QUERIES_MAX: usize = 32;

/// The state that [`Queries`] works on.
#[derive(Debug, Default)]
pub struct QueriesState {
    open: VecDeque<OpenQuery>,
    results: VecDeque<(u64, QueryResult)>,
    /// The query for which the store reads a page.
    reading_for: Option<u64>,
    /// The socket of each connection, by its slot.
    sockets: Column<SocketId>,
}

/// A query that is being answered. Each kind of query uses only some of the fields for its partial result.
#[derive(Debug)]
struct OpenQuery {
    id: u64,
    query: Arc<Query>,
    /// The search among the clients, accounts, topic logs or subscribers has not looked at the slots below
    /// this.
    unchecked: u32,
    /// The connections of the client that the query names.
    found: Vec<ConnectionId>,
    connections: ConnectionList,
    users: Vec<UserRow>,
    topics: TopicList,
    subscriptions: Vec<SubscriptionsRow>,
    /// A map, because the search may meet a subscriber twice.
    subscribers: BTreeMap<SubscriberRef, Subscriber>,
    sessions: SessionSearch,
    unread: unread::UnreadCount,
    estimate: estimate::EstimateScan,
}

/// The outcome of one share of work on a query.
enum Worked {
    Complete(QueryResult),
    /// The query needs a further turn.
    Unfinished,
    /// The readiness probe has begun, and [`Services::poll_probe`] will have the result.
    Probing,
}

impl Worked {
    fn complete_if(is_complete: bool, result: impl FnOnce() -> QueryResult) -> Self {
        if is_complete { Self::Complete(result()) } else { Self::Unfinished }
    }
}

/// The queries of a shard, with the owners that they read.
pub struct Queries<'a> {
    pub state: &'a mut QueriesState,
    pub shard: Services<'a>,
    pub list_session: stored_sessions::ListSession,
}

impl QueriesState {
    pub fn set_socket(&mut self, client: ClientSlot, socket: SocketId) {
        self.sockets.put(client, socket);
    }

    pub fn remove_socket(&mut self, client: ClientSlot) {
        self.sockets.take(client);
    }

    pub fn wake(&self, subscriptions: &SubscriptionsState) -> Wake {
        let of_open = self.open.iter().map(|open| open.unread.wake(self.reading_for.is_some()));
        of_open.fold(Wake::now_if(subscriptions.has_own_page(OwnReader::Query)), Wake::min)
    }

    pub fn invariants(&self) {
        // The result of a probe comes on top.
        assert!(self.open.len() + self.results.len() <= QUERIES_MAX + 1, "too many queries are kept");
    }
}

impl Queries<'_> {
    /// Queues a query of the runtime thread, whose result is sent later with the same `id`. At
    /// `QUERIES_MAX`, the oldest result or query is dropped.
    pub fn handle_query(&mut self, id: u64, query: Arc<Query>) {
        let QueriesState { open, results, .. } = self.state;
        if open.len() + results.len() >= QUERIES_MAX {
            let dropped = match results.pop_front() {
                Some((id, _)) => Some(id),
                None => open.pop_front().map(|oldest| oldest.id),
            };
            debug!(query = ?dropped, "dropping an old query because too many are unanswered");
        }
        // Searches go from the highest slot down, so they end even if slots are added meanwhile.
        let unchecked = if matches!(*query, Query::Users { .. }) {
            self.shard.clients.ledger.slots()
        } else if matches!(*query, Query::LargestTopics { .. } | Query::Estimate(_)) {
            self.shard.logs.end()
        } else if let Query::Unread { cursors } = &*query {
            cursors.len() as u32
        } else if let Query::UnreadInLanes { cursors } = &*query {
            cursors.len() as u32
        } else if matches!(*query, Query::Presence { .. }) {
            u32::MAX
        } else {
            self.shard.clients.slots()
        };
        open.push_back(OpenQuery {
            id,
            query,
            unchecked,
            found: Vec::new(),
            connections: ConnectionList::default(),
            users: Vec::new(),
            topics: TopicList::default(),
            subscriptions: Vec::new(),
            subscribers: BTreeMap::new(),
            sessions: SessionSearch::default(),
            unread: unread::UnreadCount::default(),
            estimate: estimate::EstimateScan::default(),
        });
    }

    /// Works on one query, and sends results.
    ///
    /// It is called in each turn. A result that finds the ring to the runtime thread full waits for a later
    /// call.
    pub fn advance(&mut self, now: Time) {
        if let Some(page) = self.shard.subscriptions.take_own_page(OwnReader::Query) {
            let id = self.state.reading_for.take();
            // The query may have been answered without the page.
            if let Some(open) = self.state.open.iter_mut().find(|open| Some(open.id) == id) {
                open.unread.handle_page(page);
            }
        }
        if let Some(mut open) = self.state.open.pop_front() {
            match self.work_on(&mut open, now) {
                Worked::Complete(result) => self.state.results.push_back((open.id, result)),
                Worked::Probing => {}
                // It goes to the end of the queue, so that a long search does not hold up the other queries.
                Worked::Unfinished => self.state.open.push_back(open),
            }
        }
        if let Some((id, probed)) = self.shard.poll_probe(now) {
            self.state.results.push_back((id, QueryResult::Probe(probed)));
        }
        let runtime = self.shard.turn.setup.runtime_thread();
        while let Some((id, result)) =
            self.state.results.pop_front_if(|_| self.shard.outbox.quotas_mut().take(runtime))
        {
            self.shard.outbox.send_to_runtime(RuntimeCommand::QueryResult(id, Box::new(result)));
        }
    }

    /// Works on a query for at most one share of the turn.
    fn work_on(&mut self, open: &mut OpenQuery, now: Time) -> Worked {
        match &*Arc::clone(&open.query) {
            Query::Probe => match self.shard.begin_probe(open.id, now) {
                Some(probed) => Worked::Complete(QueryResult::Probe(probed)),
                None => Worked::Probing,
            },
            Query::Presence { topic, listed } => self.find_subscribers(topic, *listed, open),
            Query::Why { client, topic, last } => {
                let is_complete = self.find_sessions(client, open);
                Worked::complete_if(is_complete, || {
                    QueryResult::Why(self.report(client, topic, *last, &open.found, now))
                })
            }
            Query::Message { partition, position, topic } => {
                let report = self.trace_message(*partition, *position, topic.as_deref(), now);
                Worked::Complete(QueryResult::Message(report))
            }
            Query::Groups { name } => {
                Worked::Complete(QueryResult::Groups(self.shard.list_groups(name.as_deref())))
            }
            // Whether the revocations up to this epoch have been applied to all clients of the shard.
            Query::Enforced { epoch } => {
                let has_routes = self.shard.turn.routes().epoch >= *epoch;
                let is_enforced = has_routes && self.shard.clients.are_rights_checked(*epoch);
                Worked::Complete(QueryResult::Enforced(is_enforced))
            }
            Query::Load => {
                let peers = self.shard.outbox.peers().iter();
                let bytes_sent = peers.map(|peer| (peer.replica().node, peer.bytes_sent())).collect();
                let latencies = self.shard.trace.latencies().report(now);
                Worked::Complete(QueryResult::Load { latencies, bytes_sent })
            }
            Query::Connections(filter) => {
                let is_complete = self.find_connections(filter, open);
                Worked::complete_if(is_complete, || QueryResult::Connections(take(&mut open.connections)))
            }
            Query::Users { listed } => {
                let is_complete = self.find_users(*listed, open, now);
                Worked::complete_if(is_complete, || QueryResult::Users(take(&mut open.users)))
            }
            Query::LargestTopics { prefix, order } => {
                let is_complete = self.find_largest_topics(prefix, *order, open, now);
                Worked::complete_if(is_complete, || QueryResult::Topics(take(&mut open.topics)))
            }
            Query::StoredSessions { prefix, after } => {
                let is_complete = self.find_stored_sessions(prefix, after, &mut open.sessions);
                Worked::complete_if(is_complete, || {
                    QueryResult::StoredSessions(take(&mut open.sessions.list))
                })
            }
            Query::Unread { cursors } => {
                let is_complete = self.count_unread(|index| (&cursors[index]).into(), open);
                Worked::complete_if(is_complete, || QueryResult::Unread(take(&mut open.unread.lags)))
            }
            Query::UnreadInLanes { cursors } => {
                let is_complete = self.count_unread(|index| cursors[index].clone(), open);
                Worked::complete_if(is_complete, || QueryResult::Unread(take(&mut open.unread.lags)))
            }
            Query::Estimate(request) => {
                let is_complete = self.estimate(request, open);
                Worked::complete_if(is_complete, || QueryResult::Estimate(take(&mut open.estimate.estimate)))
            }
            Query::TopicSample { partition } => {
                Worked::Complete(QueryResult::TopicSample(self.shard.partitions.topic_sample.of(*partition)))
            }
            Query::Commits => {
                Worked::Complete(QueryResult::Commits(self.shard.partitions.commits_in_memory()))
            }
            Query::Saves => Worked::Complete(QueryResult::Saves {
                has_had_mqtt_clients: self.shard.turn.stats.load(Stat::MqttConnections) > 0,
                is_saving: self.shard.is_sending(),
            }),
            Query::Topics { names } => Worked::Complete(QueryResult::Topics(self.look_up_topics(names, now))),
            Query::Subscriptions { client } => {
                let is_complete = self.find_sessions(client, open) && self.list_subscriptions(open);
                Worked::complete_if(is_complete, || QueryResult::Subscriptions(take(&mut open.subscriptions)))
            }
        }
    }

    /// The logs of a topic on this shard. There are two while a replica begins or ends.
    fn logs_of(&self, topic: &SmolStr) -> impl Iterator<Item = LogSlot> + use<> {
        let partition = self.shard.turn.config.classes.partition_of(topic);
        self.shard.logs.find_both(&TopicLogName::of_topic(topic.clone(), partition))
    }
}
