//! Inquiries: questions of the runtime about this shard's clients, and the probe of readiness.
//!
//! An answer may take many turns, so it has no reply slot: it waits until the ring has a place. The runtime gives up on
//! a question after a while.

mod connections;
mod sessions;

pub use connections::{ConnectionFilter, ConnectionList, ConnectionRow, SocketId};

use super::Shard;
use super::own_client::{Watched, Watcher};
use super::presence::Subscriber;
use crate::broker::client::ClientName;
use crate::broker::command::{Command, TopicLogName};
use crate::broker::latency::LatencyReport;
use crate::broker::stations::MessageReport;
use crate::broker::why::Report;
use crate::broker::work;
use crate::class::PartitionId;
use crate::ids::{ConnectionId, Replica};
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::link::NodeId;
use multibeam_wire::{Position, SubscriptionId};
use serde::{Deserialize, Serialize};
use smol_str::{SmolStr, format_smolstr};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Time for the message of a probe to arrive. A publish waits as long during a takeover.
pub const PROBE_MAX: Duration = Duration::from_secs(2);

/// Subscribers that an answer lists.
pub const LISTED_MAX: usize = 1000;

/// Unanswered questions. The runtime has fewer open; beyond that the oldest is dropped, on which it has given up.
const INQUIRIES_MAX: usize = 32;

/// Other leaders that a probe tries. One is enough, so the loss of a node does not make all others unready.
const PROBED_LEADERS: usize = 2;

/// Names that are tried in the search for topics with different leaders.
const PROBED_NAMES: u32 = 64;

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Question {
    /// Whether a message of this shard reaches a subscription of this shard.
    Probe,
    /// The subscribers of a topic by its name. At most `listed` of them are named.
    Presence {
        topic: SmolStr,
        listed: usize,
    },
    /// What became of the `last` messages of a topic for a client.
    Why {
        client: ClientName,
        topic: SmolStr,
        last: usize,
    },
    /// The stations of a message. Its sends need its topic, which an earlier answer tells.
    Message {
        partition: PartitionId,
        position: Position,
        topic: Option<SmolStr>,
    },
    /// Latencies, and the bytes that were sent to other nodes.
    Load,
    Connections(ConnectionFilter),
}

/// The answer of a shard, or of several.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Finding {
    Probe(Probed),
    Presence {
        count: u64,
        subscribers: Vec<(Replica, Subscriber)>,
    },
    Why(Report),
    Message(MessageReport),
    /// `bytes_sent` begins anew with each link.
    Load {
        latencies: LatencyReport,
        bytes_sent: BTreeMap<NodeId, u64>,
    },
    Connections(ConnectionList),
}

impl Question {
    /// Whether other nodes may ask it.
    #[must_use]
    pub const fn is_for_all_nodes(&self) -> bool {
        matches!(self, Self::Presence { .. } | Self::Why { .. } | Self::Message { .. })
    }
}

/// Result of a probe, worst last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Probed {
    Delivered,
    /// The cluster has no topics for nodes yet, as during an update.
    Unavailable,
    NotThroughOthers,
    NotThroughOwn,
    NoLeader,
}

impl Finding {
    /// Adds the answer of another shard or node to `question`.
    pub fn merge(&mut self, other: Self, question: &Question) {
        match (self, other, question) {
            (Self::Probe(own), Self::Probe(other), _) => *own = other.max(*own),
            (Self::Why(own), Self::Why(other), Question::Why { last, .. }) => own.merge(other, *last),
            (
                Self::Presence { count, subscribers },
                Self::Presence { count: more, subscribers: others },
                Question::Presence { listed, .. },
            ) => {
                *count = count.saturating_add(more);
                subscribers.extend(others.into_iter().take(listed.saturating_sub(subscribers.len())));
            }
            (Self::Message(own), Self::Message(other), _) => own.merge(other),
            (Self::Load { latencies, bytes_sent }, Self::Load { latencies: other, bytes_sent: more }, _) => {
                latencies.merge(other);
                more.into_iter().for_each(|(node, bytes)| *bytes_sent.entry(node).or_default() += bytes);
            }
            (Self::Connections(own), Self::Connections(other), Question::Connections(filter)) => {
                own.sockets.extend(other.sockets);
                own.listed.extend(other.listed);
                own.listed.truncate(filter.listed);
            }
            _ => {}
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Inquiries {
    open: VecDeque<Inquiry>,
    probe: Option<Probe>,
    answers: VecDeque<(u64, Finding)>,
}

#[derive(Debug)]
struct Inquiry {
    id: u64,
    question: Arc<Question>,
    /// The search for the sessions of a client has not looked at the slots below this.
    unchecked: u32,
    found: Vec<ConnectionId>,
    connections: ConnectionList,
}

#[derive(Debug)]
struct Probe {
    id: u64,
    deadline: Time,
    paths: Vec<Path>,
}

/// A topic through which a probe is sent.
#[derive(Debug)]
struct Path {
    is_own: bool,
    watch: SubscriptionId,
    /// Differs from all earlier messages of the topic. `None` once it has arrived.
    body: Option<Vec<u8>>,
}

impl Inquiries {
    pub(super) fn has_backlog(&self) -> bool {
        !self.open.is_empty()
    }

    pub(super) fn next_tick(&self) -> Option<Time> {
        self.probe.as_ref().map(|probe| probe.deadline)
    }
}

impl Shard {
    pub(super) fn handle_question(&mut self, id: u64, question: Arc<Question>) {
        let inquiries = &mut self.inquiries;
        if inquiries.open.len() + inquiries.answers.len() >= INQUIRIES_MAX
            && inquiries.answers.pop_front().is_none()
        {
            inquiries.open.pop_front();
        }
        inquiries.open.push_back(Inquiry {
            id,
            question,
            unchecked: self.sessions.slots(),
            found: Vec::new(),
            connections: ConnectionList::default(),
        });
    }

    /// Works on one question, and sends answers.
    pub(super) fn advance_inquiries(&mut self, now: Time) {
        if let Some(mut inquiry) = self.inquiries.open.pop_front() {
            let finding = match &*Arc::clone(&inquiry.question) {
                Question::Probe => self.begin_probe(inquiry.id, now).map(Finding::Probe),
                Question::Presence { topic, listed } => Some(self.find_subscribers(topic, *listed)),
                Question::Why { client, topic, last } if self.find_sessions(client, &mut inquiry) => {
                    Some(Finding::Why(self.report(client, topic, *last, &inquiry.found, now)))
                }
                Question::Message { partition, position, topic } => {
                    Some(Finding::Message(self.find_stations((*partition, *position), topic.as_deref(), now)))
                }
                Question::Load => {
                    let bytes_sent =
                        self.peers.iter().map(|peer| (peer.replica.node, peer.bytes_sent)).collect();
                    Some(Finding::Load { latencies: self.latencies.report(now), bytes_sent })
                }
                Question::Connections(filter) if self.find_connections(filter, &mut inquiry) => {
                    Some(Finding::Connections(inquiry.connections))
                }
                Question::Why { .. } | Question::Connections(_) => {
                    return self.inquiries.open.push_back(inquiry);
                }
            };
            self.inquiries.answers.extend(finding.map(|finding| (inquiry.id, finding)));
        }
        self.check_probe(now);
        let runtime = self.setup.runtime_thread();
        while !self.inquiries.answers.is_empty() && self.quotas.take(runtime) {
            let answer = self.inquiries.answers.pop_front();
            self.outbox.extend(answer.map(|(id, finding)| (runtime, Command::Answer(id, Box::new(finding)))));
        }
    }

    /// The logs of a topic on this shard. While a replica begins or ends, there are two.
    fn logs_of(&self, topic: &SmolStr) -> impl Iterator<Item = &crate::broker::topic_log::TopicLog> {
        let partition = self.config.classes.partition_of(topic);
        let name = TopicLogName { text: topic.clone(), partition, filter: false };
        let slots = [self.topics.find_name(&name), self.topics.find_proxied(&name)];
        slots.into_iter().flatten().filter_map(|slot| self.topics.at(slot))
    }

    fn find_subscribers(&mut self, topic: &SmolStr, listed: usize) -> Finding {
        let node = self.topics.routes().own;
        let count = self.logs_of(topic).map(|topic_log| topic_log.members.len() as u64).sum();
        let members =
            self.logs_of(topic).flat_map(|topic_log| &topic_log.members).take(listed.min(LISTED_MAX));
        let subscribers: Vec<_> =
            members.filter_map(|member| Some((node, self.subscriber(*member)?))).collect();
        self.work += work::MATCH * subscribers.len() as u64;
        Finding::Presence { count, subscribers }
    }

    /// Returns the result if it is known at once.
    fn begin_probe(&mut self, id: u64, now: Time) -> Option<Probed> {
        self.end_probe();
        if !self.has_own_topics() {
            return Some(Probed::Unavailable);
        }
        let routes = Arc::clone(self.topics.routes());
        let (own, mut leaders, mut paths) = (routes.own.node, Vec::new(), Vec::new());
        for number in 0..PROBED_NAMES {
            let topic = format_smolstr!("$.probe{number}.{:x}-{}", own.0, self.setup.id.0);
            let Some(leader) = routes.leader(self.config.classes.partition_of(&topic)) else { continue };
            let is_own = leader == own;
            let others = leaders.iter().filter(|known| **known != own).count();
            let is_wanted = is_own || (others < PROBED_LEADERS && !mutations::on(Mutation::ProbeStaysLocal));
            if is_wanted && !leaders.contains(&leader) {
                leaders.push(leader);
                let body = format!("{} {id} {number}", routes.own.incarnation.0).into_bytes();
                self.own.put(&topic, body.clone());
                paths.push(Path { is_own, watch: self.own.watch(topic, Watcher::Probe), body: Some(body) });
            }
        }
        self.work += work::SUBSCRIPTION * u64::from(PROBED_NAMES);
        if paths.is_empty() && mutations::on(Mutation::ProbeStaysLocal) {
            return Some(Probed::Delivered);
        }
        if paths.is_empty() {
            return Some(Probed::NoLeader);
        }
        self.inquiries.probe = Some(Probe { id, deadline: now + PROBE_MAX, paths });
        None
    }

    pub(super) fn handle_probe_message(&mut self, watched: Watched<'_>) {
        let Watched::Message(body) = watched else { return };
        for path in self.inquiries.probe.iter_mut().flat_map(|probe| &mut probe.paths) {
            path.body.take_if(|sent| sent == body);
        }
    }

    fn check_probe(&mut self, now: Time) {
        let Some(probe) = &self.inquiries.probe else { return };
        let has_failed = |is_own| {
            let mut paths = probe.paths.iter().filter(|path| path.is_own == is_own).peekable();
            paths.peek().is_some() && paths.all(|path| path.body.is_some())
        };
        let probed = match (has_failed(true), has_failed(false)) {
            (false, false) => Probed::Delivered,
            _ if now < probe.deadline => return,
            (true, _) => Probed::NotThroughOwn,
            (false, true) => Probed::NotThroughOthers,
        };
        self.inquiries.answers.push_back((probe.id, Finding::Probe(probed)));
        self.end_probe();
    }

    fn end_probe(&mut self) {
        for path in self.inquiries.probe.take().into_iter().flat_map(|probe| probe.paths) {
            self.own.unwatch(path.watch);
        }
    }
}
