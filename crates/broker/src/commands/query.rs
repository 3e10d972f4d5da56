//! Queries of the runtime thread about the clients and messages of a shard, and their results. `query/`
//! answers them.

use super::groups::GroupList;
use super::lag::{LaneCursor, PartLag};
use super::sessions::{SessionList, StoredCursor};
use super::topics::{TopicList, TopicOrder};
use crate::trace::latency::LatencyReport;
use crate::trace::trace_event::MessageReport;
use crate::trace::why::{Evidence, Report, SESSIONS_MAX};
use multibeam_model::Replica;
use multibeam_model::class::{Estimate, EstimateRequest, PartitionId};
use multibeam_model::identity::{ClientId, ClientInfo, ClientName, User};
use multibeam_wire::Position;
use multibeam_wire::link::NodeId;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::num::NonZeroU32;
use tracing::debug;

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Query {
    /// Tests whether a message published on this shard reaches a subscription on this shard.
    Probe,
    /// Counts the subscribers of a topic by its name, and lists at most `listed` of them.
    Presence {
        topic: SmolStr,
        listed: usize,
    },
    /// Finds out what happened to the `last` messages of a topic for one client.
    Why {
        client: ClientName,
        topic: SmolStr,
        last: usize,
    },
    /// The trace events of a message. Sends are only found with `topic`, which the result of an earlier query
    /// provides.
    Message {
        partition: PartitionId,
        position: Position,
        topic: Option<SmolStr>,
    },
    /// Latencies, and the bytes that were sent to other nodes.
    Load,
    Connections(ConnectionFilter),
    /// The `listed` users with the most bytes, those with the most connections, and those with the most work.
    Users {
        listed: usize,
    },
    /// The consumer groups, or those of one name.
    Groups {
        name: Option<SmolStr>,
    },
    /// Whether the revocations of this epoch have been applied to all clients.
    Enforced {
        epoch: u64,
    },
    /// The largest topics and filters whose names begin with `prefix`. Their numbers may be incomplete, see
    /// [`TopicList`]. An empty prefix leaves out the names that begin with `$`.
    LargestTopics {
        prefix: SmolStr,
        order: TopicOrder,
    },
    /// The topics and filters with these names.
    Topics {
        names: Vec<SmolStr>,
    },
    /// The open connections of one client, with their subscriptions.
    Subscriptions {
        client: ClientName,
    },
    /// The persistent sessions of MQTT whose names begin with `prefix` and come after `after`, or the one
    /// whose id is `prefix`.
    StoredSessions {
        prefix: SmolStr,
        after: SmolStr,
    },
    /// Counts the retained messages after each cursor.
    Unread {
        cursors: Vec<StoredCursor>,
    },
    /// How far the replicas in memory are committed.
    Commits,
    /// Whether groups or sessions may have progress that is not stored yet.
    Saves,
    /// What a change of the classes would move. Each node works out the request for itself, because shards
    /// trust its partition sets.
    Estimate(Box<EstimateRequest>),
    /// The topics of some recent messages of a set's only partition.
    TopicSample {
        partition: PartitionId,
    },
    /// As [`Query::Unread`], for the lanes of groups. It needs feature level 2.
    UnreadInLanes {
        cursors: Vec<LaneCursor>,
    },
}

/// The result from one shard, or the merged results from several.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum QueryResult {
    Probe(Probed),
    Presence {
        count: u64,
        subscribers: Vec<(Replica, Subscriber)>,
    },
    Why(Report),
    Message(MessageReport),
    /// `bytes_sent` restarts at zero with each new link.
    Load {
        latencies: LatencyReport,
        bytes_sent: BTreeMap<NodeId, u64>,
    },
    Connections(ConnectionList),
    Users(Vec<UserRow>),
    Groups(GroupList),
    Enforced(bool),
    Topics(TopicList),
    /// It has one row more than [`SESSIONS_MAX`] if the client has further connections.
    Subscriptions(Vec<SubscriptionsRow>),
    StoredSessions(SessionList),
    /// By the index of the cursor. A partition without a leader has no entry.
    Unread(BTreeMap<u32, PartLag>),
    Commits(BTreeMap<PartitionId, Position>),
    Saves {
        /// An MQTT client has connected since the start. Its session may wait for
        /// `SESSION_SAVE_DELAY` before it is saved.
        has_had_mqtt_clients: bool,
        /// A save may be in progress. If none is, no save is queued either.
        is_saving: bool,
    },
    Estimate(Estimate),
    TopicSample(Vec<SmolStr>),
    /// The form of [`QueryResult::Why`] between nodes, from feature level 2 on.
    WhyWithEvidence(Box<(Report, Evidence)>),
}

impl Query {
    /// Whether other nodes may send this query.
    #[must_use]
    pub const fn is_for_all_nodes(&self) -> bool {
        matches!(
            self,
            Self::Presence { .. }
                | Self::Why { .. }
                | Self::Message { .. }
                | Self::Groups { .. }
                | Self::Enforced { .. }
                | Self::LargestTopics { .. }
                | Self::Topics { .. }
                | Self::Subscriptions { .. }
                | Self::StoredSessions { .. }
                | Self::Unread { .. }
                | Self::UnreadInLanes { .. }
                | Self::Commits
                | Self::Saves
                | Self::TopicSample { .. }
        )
    }
}

/// Result of a probe, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Probed {
    Delivered,
    /// No partition of internal topics can take a message, so there is nothing to probe.
    Unavailable,
    NotThroughOthers,
    NotThroughOwn,
    NoLeader,
}

impl QueryResult {
    /// The form in which it is sent to another node.
    #[must_use]
    pub fn packed(self, feature_level: u16) -> Self {
        let Self::Why(mut report) = self else { return self };
        if feature_level < 2 {
            return Self::Why(report);
        }
        let evidence = report.take_evidence();
        Self::WhyWithEvidence(Box::new((report, evidence)))
    }

    /// Undoes [`QueryResult::packed`].
    #[must_use]
    pub fn unpacked(self) -> Self {
        let Self::WhyWithEvidence(parts) = self else { return self };
        let (report, evidence) = *parts;
        Self::Why(report.with_evidence(evidence))
    }

    /// Merges the result of `query` from another shard or node into this one. Counts add up, and lists are
    /// cut to their limits. A result of another kind is ignored.
    pub fn merge(&mut self, other: Self, query: &Query) {
        match (self, other, query) {
            // The worst result of any shard counts.
            (Self::Probe(own), Self::Probe(other), _) => *own = other.max(*own),
            (Self::Why(own), Self::Why(other), Query::Why { last, .. }) => own.merge(other, *last),
            (
                Self::Presence { count, subscribers },
                Self::Presence { count: more, subscribers: others },
                Query::Presence { listed, .. },
            ) => {
                *count = count.saturating_add(more);
                subscribers.extend(others.into_iter().take(listed.saturating_sub(subscribers.len())));
            }
            (Self::Groups(own), Self::Groups(other), _) => own.merge(other),
            (Self::Topics(own), Self::Topics(other), Query::LargestTopics { order, .. }) => {
                own.merge(other, *order);
            }
            // A query by names states no order.
            (Self::Topics(own), Self::Topics(other), _) => own.merge(other, TopicOrder::default()),
            (Self::Subscriptions(own), Self::Subscriptions(other), _) => {
                own.extend(other);
                // The additional row shows that there are further connections.
                own.truncate(SESSIONS_MAX + 1);
            }
            (Self::StoredSessions(own), Self::StoredSessions(other), _) => own.merge(other),
            (Self::Unread(own), Self::Unread(other), _) => own.extend(other),
            (Self::Commits(own), Self::Commits(other), _) => own.extend(other),
            (
                Self::Saves { has_had_mqtt_clients, is_saving },
                Self::Saves { has_had_mqtt_clients: other_has_had, is_saving: is_other_saving },
                _,
            ) => {
                *has_had_mqtt_clients |= other_has_had;
                *is_saving |= is_other_saving;
            }
            (Self::Estimate(own), Self::Estimate(other), Query::Estimate(_)) => own.merge(other),
            // All replicas sample the same messages.
            (Self::TopicSample(own), Self::TopicSample(other), _) => {
                if other.len() > own.len() {
                    *own = other;
                }
            }
            // The revocations are enforced only if every shard says so.
            (Self::Enforced(own), Self::Enforced(other), _) => *own &= other,
            (Self::Message(own), Self::Message(other), _) => own.merge(other),
            (Self::Load { latencies, bytes_sent }, Self::Load { latencies: other, bytes_sent: more }, _) => {
                latencies.merge(other);
                more.into_iter().for_each(|(node, bytes)| *bytes_sent.entry(node).or_default() += bytes);
            }
            (Self::Connections(own), Self::Connections(other), Query::Connections(filter)) => {
                own.sockets.extend(other.sockets);
                own.listed.extend(other.listed);
                own.listed.truncate(filter.listed);
            }
            (Self::Users(own), Self::Users(other), _) => {
                own.extend(other);
                UserRow::sum_by_user(own);
            }
            // The result may come from another node, so a mismatch is no reason to panic.
            _ => debug!("ignoring a result that does not match its query"),
        }
    }
}

/// What a user takes.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct UserRow {
    pub user: User,
    pub bytes: u64,
    pub connections: u64,
    /// Estimated time for its recent requests.
    pub work_us: u64,
}

impl UserRow {
    /// Sorts the rows by user, and replaces those of each user by their sum.
    fn sum_by_user(rows: &mut Vec<Self>) {
        rows.sort_by(|a, b| a.user.cmp(&b.user));
        rows.dedup_by(|row, sum| {
            let is_same_user = row.user == sum.user;
            if is_same_user {
                sum.bytes += row.bytes;
                sum.connections += row.connections;
                sum.work_us += row.work_us;
            }
            is_same_user
        });
    }

    /// Keeps the rows that are among the `listed` largest in bytes, in connections or in work. That is the
    /// union of three rankings, so up to three times `listed` rows stay. An amount of 0 never counts as
    /// large.
    pub fn keep_largest(rows: &mut Vec<Self>, listed: usize) {
        let amounts: [fn(&Self) -> u64; 3] = [|row| row.bytes, |row| row.connections, |row| row.work_us];
        let mut is_kept = vec![false; rows.len()];
        // Indexes are sorted instead of the rows, so that the rows keep their order.
        let mut order = Vec::from_iter(0..rows.len());
        for amount in amounts {
            order.sort_by_key(|index| Reverse(amount(&rows[*index])));
            for &index in order.iter().take(listed) {
                is_kept[index] |= amount(&rows[index]) > 0;
            }
        }
        let mut is_kept = is_kept.into_iter();
        rows.retain(|_| is_kept.next() == Some(true));
    }
}

/// The kernel's id of a socket, which is unique among the last four billion sockets.
pub type SocketId = NonZeroU32;

/// Conditions that a connection has to meet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ConnectionFilter {
    /// Sorted in ascending order.
    pub sockets: Option<Vec<SocketId>>,
    pub client: Option<ClientName>,
    /// A topic that the connection subscribes to, by name or by filter.
    pub topic: Option<SmolStr>,
    /// Maximum number of connections to list in detail.
    pub listed: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ConnectionList {
    /// The sockets of all connections that meet the conditions.
    pub sockets: Vec<SocketId>,
    pub listed: Vec<ConnectionRow>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ConnectionRow {
    pub socket: SocketId,
    /// The session id that was sent in WELCOME.
    pub session: u64,
    /// `None` before the handshake.
    pub client: Option<ClientInfo>,
    pub subscriptions: u32,
    pub unacknowledged_bytes: u32,
    /// Whether deliveries wait because the client's window is full.
    pub is_blocked: bool,
}

/// Maximum number of subscriptions in a [`SubscriptionsRow`].
pub(crate) const SUBSCRIPTIONS_LISTED_MAX: usize = 32;

/// An open connection with the topics and filters that it subscribes to.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SubscriptionsRow {
    pub node: NodeId,
    pub client: ClientInfo,
    pub subscriptions: Vec<SmolStr>,
    /// Whether the connection may have further subscriptions.
    pub is_truncated: bool,
}

/// One subscription to a topic.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Subscriber {
    /// Differs for each subscription, and after each reconnect.
    pub id: u64,
    pub client: ClientId,
    pub subject: Option<SmolStr>,
    /// The claim `info` of its token, as JSON.
    pub info: Option<SmolStr>,
}
