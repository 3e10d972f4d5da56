//! [`Queries`]: answers the runtime thread's queries about the clients and messages of a shard, for `multibeam why`,
//! `multibeam connections`, `multibeam top`, the console, presence lists, the metrics, and readiness.
//!
//! It only reads the other owners, except that it starts the readiness probe. A result may take many turns, so it has no reply slot,
//! and waits until the ring has a free one. The runtime gives up on a query after a while.

mod connections;
mod message;
mod sessions;
mod stored_sessions;
mod subscriptions;
mod topics;
mod users;

use crate::broker::base::columns::Column;
use crate::broker::base::identity::ClientInfo;
use crate::broker::base::stats::Stat;
use crate::broker::base::wake::Wake;
use crate::broker::base::{ClientSlot, LogSlot, work};
use crate::broker::log::TopicLogName;
use crate::broker::mail::command::RuntimeCommand;
use crate::broker::mail::groups::Lag;
use crate::broker::mail::query::{
    ConnectionList, Query, QueryResult, SocketId, Subscriber, SubscriptionsRow, UserRow,
};
use crate::broker::mail::topics::TopicList;
use crate::broker::services::Services;
use crate::ids::ConnectionId;
use crate::time::Time;
use smol_str::SmolStr;
use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::sync::Arc;
use stored_sessions::SessionSearch;

/// Subscribers that a result lists.
pub const LISTED_MAX: usize = 1000;

/// Topics that begin with this are used by the nodes themselves, and are not listed.
const INTERNAL_PREFIX: &str = "$.";

/// Unanswered queries. The runtime has fewer open, so it has given up on the oldest one, which is dropped beyond this limit.
const QUERIES_MAX: usize = 32;

/// The state that [`Queries`] works on.
#[derive(Debug, Default)]
pub(crate) struct QueriesState {
    open: VecDeque<OpenQuery>,
    results: VecDeque<(u64, QueryResult)>,
    /// The socket of each connection, by its slot.
    sockets: Column<SocketId>,
}

#[derive(Debug)]
struct OpenQuery {
    id: u64,
    query: Arc<Query>,
    /// The search among the clients, the accounts or the topic logs has not looked at the slots below this.
    unchecked: u32,
    found: Vec<ConnectionId>,
    connections: ConnectionList,
    users: Vec<UserRow>,
    topics: TopicList,
    subscriptions: Vec<SubscriptionsRow>,
    sessions: SessionSearch,
    unread: BTreeMap<u32, Lag>,
}

/// The queries of a shard, with the owners that they read.
pub(crate) struct Queries<'a> {
    pub(crate) state: &'a mut QueriesState,
    pub(crate) shard: Services<'a>,
    pub(crate) list_session: stored_sessions::ListSession,
}

impl QueriesState {
    pub(crate) fn set_socket(&mut self, client: ClientSlot, socket: SocketId) {
        self.sockets.put(client, socket);
    }

    pub(crate) fn remove_socket(&mut self, client: ClientSlot) {
        self.sockets.take(client);
    }

    pub(crate) fn wake(&self) -> Wake {
        Wake::now_if(!self.open.is_empty())
    }

    pub(crate) fn invariants(&self) {
        // The result of a probe comes on top.
        assert!(self.open.len() + self.results.len() <= QUERIES_MAX + 1, "too many queries are kept");
    }
}

impl Queries<'_> {
    pub(crate) fn handle_query(&mut self, id: u64, query: Arc<Query>) {
        let QueriesState { open, results, .. } = self.state;
        if open.len() + results.len() >= QUERIES_MAX && results.pop_front().is_none() {
            open.pop_front();
        }
        let unchecked = if matches!(*query, Query::Users { .. }) {
            self.shard.clients.ledger.slots()
        } else if matches!(*query, Query::LargestTopics { .. }) {
            self.shard.logs.end()
        } else if let Query::Unread { cursors } = &*query {
            cursors.len() as u32
        } else {
            self.shard.clients.slots()
        };
        let (found, connections, users, topics, subscriptions, sessions, unread) = Default::default();
        open.push_back(OpenQuery {
            id,
            query,
            unchecked,
            found,
            connections,
            users,
            topics,
            subscriptions,
            sessions,
            unread,
        });
    }

    /// Works on one query, and sends results.
    pub(crate) fn advance(&mut self, now: Time) {
        if let Some(mut open) = self.state.open.pop_front() {
            match self.work_on(&mut open, now) {
                Some(result) => self.state.results.push_back((open.id, result)),
                // The result of a probe comes from `poll_probe`.
                None if matches!(*open.query, Query::Probe) => {}
                None => return self.state.open.push_back(open),
            }
        }
        self.state
            .results
            .extend(self.shard.poll_probe(now).map(|(id, probed)| (id, QueryResult::Probe(probed))));
        let runtime = self.shard.turn.setup.runtime_thread();
        while let Some((id, result)) =
            self.state.results.pop_front_if(|_| self.shard.outbox.quotas_mut().take(runtime))
        {
            self.shard.outbox.send_to_runtime(RuntimeCommand::QueryResult(id, Box::new(result)));
        }
    }

    /// Returns `None` if the result is not complete yet.
    fn work_on(&mut self, open: &mut OpenQuery, now: Time) -> Option<QueryResult> {
        match &*Arc::clone(&open.query) {
            Query::Probe => self.shard.begin_probe(open.id, now).map(QueryResult::Probe),
            Query::Presence { topic, listed } => Some(self.find_subscribers(topic, *listed)),
            Query::Why { client, topic, last } => self
                .find_sessions(client, open)
                .then(|| QueryResult::Why(self.report(client, topic, *last, &open.found, now))),
            Query::Message { partition, position, topic } => {
                Some(QueryResult::Message(self.trace_message(*partition, *position, topic.as_deref(), now)))
            }
            Query::Groups { name } => Some(QueryResult::Groups(self.shard.list_groups(name.as_deref()))),
            Query::Enforced { epoch } => Some(QueryResult::Enforced(
                self.shard.turn.routes().epoch >= *epoch && self.shard.clients.are_rights_checked(*epoch),
            )),
            Query::Load => {
                let peers = self.shard.outbox.peers().iter();
                let bytes_sent = peers.map(|peer| (peer.replica().node, peer.bytes_sent())).collect();
                Some(QueryResult::Load { latencies: self.shard.trace.latencies().report(now), bytes_sent })
            }
            Query::Connections(filter) => self
                .find_connections(filter, open)
                .then(|| QueryResult::Connections(take(&mut open.connections))),
            Query::Users { listed } => {
                self.find_users(*listed, open, now).then(|| QueryResult::Users(take(&mut open.users)))
            }
            Query::LargestTopics { prefix, order } => self
                .find_largest_topics(prefix, *order, open, now)
                .then(|| QueryResult::Topics(take(&mut open.topics))),
            Query::StoredSessions { prefix, after } => self
                .find_stored_sessions(prefix, after, &mut open.sessions)
                .then(|| QueryResult::StoredSessions(take(&mut open.sessions.list))),
            Query::Unread { cursors } => {
                self.count_unread(cursors, open).then(|| QueryResult::Unread(take(&mut open.unread)))
            }
            Query::Commits => Some(QueryResult::Commits(self.shard.partitions.commits_in_memory())),
            Query::Saves => Some(QueryResult::Saves {
                has_had_mqtt_clients: self.shard.turn.stats.load(Stat::MqttConnections) > 0,
                is_saving: self.shard.is_sending(),
            }),
            Query::Topics { names } => Some(QueryResult::Topics(self.look_up_topics(names, now))),
            Query::Subscriptions { client } => (self.find_sessions(client, open)
                && self.list_subscriptions(open))
            .then(|| QueryResult::Subscriptions(take(&mut open.subscriptions))),
        }
    }

    /// The logs of a topic on this shard. There are two while a replica begins or ends.
    fn logs_of(&self, topic: &SmolStr) -> impl Iterator<Item = LogSlot> + use<> {
        let partition = self.shard.turn.config.classes.partition_of(topic);
        self.shard.logs.find_both(&TopicLogName::of_topic(topic.clone(), partition))
    }

    fn find_subscribers(&mut self, topic: &SmolStr, listed: usize) -> QueryResult {
        let Services { turn, logs, clients, .. } = &self.shard;
        let count = self.logs_of(topic).map(|slot| logs[slot].subscribers.len() as u64).sum();
        let listed = self
            .logs_of(topic)
            .flat_map(|slot| &logs[slot].subscribers)
            .take(listed.min(LISTED_MAX))
            .map(|listed| {
                let client = &clients[listed.client];
                let id = turn.subscription_number(clients.id(listed.client), client.cursors[listed.sub].id);
                let info = client.authorization().and_then(|token| token.info.as_deref()).map(SmolStr::new);
                let ClientInfo { id: client, subject, .. } = client.info();
                (turn.routes().own, Subscriber { id, client, subject, info })
            });
        let subscribers: Vec<_> = listed.collect();
        self.shard.turn.work += work::MATCH * subscribers.len() as u64;
        QueryResult::Presence { count, subscribers }
    }
}
