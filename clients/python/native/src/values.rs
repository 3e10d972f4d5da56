//! Values of the Rust SDK in the form that Python gets: dictionaries with the fields of the classes in
//! `multibeam/_values.py`.

use crate::errors::{self, Details};
use crate::stream::Ack;
use multibeam_client::{self as sdk, Position, PresenceEvent, State};
use pyo3::prelude::*;
use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

/// Generation and offset.
type Pair = (u64, u64);

const fn pair(position: Position) -> Pair {
    (position.generation.0, position.offset.0)
}

#[derive(IntoPyObject)]
pub(crate) enum Event {
    Message {
        kind: &'static str,
        topic: String,
        body: Vec<u8>,
        headers: BTreeMap<String, String>,
        sender: Option<String>,
        time: f64,
        partition: String,
        position: Pair,
        attempt: u32,
        last_value: bool,
        ack: Ack,
    },
    Gap {
        kind: &'static str,
        partition: String,
        from: Pair,
        to: Pair,
        reason: &'static str,
    },
    Subscribed {
        kind: &'static str,
        /// The fields of each `Part`, in order.
        parts: Vec<(String, Pair, Pair, u64, bool)>,
    },
    Unreachable {
        kind: &'static str,
        partitions: Vec<String>,
    },
    Progress {
        kind: &'static str,
        partition: String,
        to: Pair,
    },
    Presence {
        kind: &'static str,
        member: Option<Member>,
    },
    End {
        kind: &'static str,
    },
}

impl Event {
    pub(crate) const END: Self = Self::End { kind: "end" };

    /// `None` for a kind of event that Python does not get.
    pub(crate) fn of_subscription(event: sdk::Event) -> Option<Self> {
        Some(match event {
            sdk::Event::Message(message) => Self::Message {
                kind: "message",
                topic: message.topic.as_str().to_owned(),
                body: message.body.to_vec(),
                headers: message.headers.iter().map(|(name, value)| (name.into(), value.into())).collect(),
                sender: message.sender.as_deref().map(str::to_owned),
                time: seconds(message.time),
                partition: message.partition.to_string(),
                position: pair(message.position),
                attempt: message.attempt,
                last_value: message.last_value,
                ack: message.into(),
            },
            sdk::Event::Gap { partition, from, to, reason } => Self::Gap {
                kind: "gap",
                partition: partition.to_string(),
                from: pair(from),
                to: pair(to),
                reason: reason.label(),
            },
            sdk::Event::Subscribed { parts } => Self::Subscribed {
                kind: "subscribed",
                parts: parts
                    .iter()
                    .map(|it| {
                        (it.partition.to_string(), pair(it.from), pair(it.head), it.replay_count, it.gap)
                    })
                    .collect(),
            },
            sdk::Event::Unreachable { partitions } => Self::Unreachable {
                kind: "unreachable",
                partitions: partitions.iter().map(ToString::to_string).collect(),
            },
            sdk::Event::Progress { partition, to } => {
                Self::Progress { kind: "progress", partition: partition.to_string(), to: pair(to) }
            }
            _ => return None,
        })
    }

    /// `None` for a kind of event that Python does not get.
    pub(crate) fn of_presence(event: &PresenceEvent) -> Option<Self> {
        let (kind, member) = match event {
            PresenceEvent::Ready => ("ready", None),
            PresenceEvent::Joined(member) => ("joined", Some(member)),
            PresenceEvent::Updated(member) => ("updated", Some(member)),
            PresenceEvent::Left(member) => ("left", Some(member)),
            _ => return None,
        };
        Some(Self::Presence { kind, member: member.map(Member::from) })
    }
}

fn seconds(time: SystemTime) -> f64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

#[derive(IntoPyObject)]
pub(crate) struct Member {
    sub: Option<String>,
    client: Option<String>,
    /// As JSON.
    info: String,
}

impl From<&sdk::Member> for Member {
    fn from(member: &sdk::Member) -> Self {
        Self { sub: member.sub.clone(), client: member.client.clone(), info: member.info.to_string() }
    }
}

#[derive(IntoPyObject)]
pub(crate) struct Receipt {
    partition: String,
    position: Pair,
    replicas: u32,
}

impl From<&sdk::Receipt> for Receipt {
    fn from(receipt: &sdk::Receipt) -> Self {
        let partition = receipt.partition.to_string();
        Self { partition, position: pair(receipt.position), replicas: receipt.replicas }
    }
}

#[derive(IntoPyObject)]
pub(crate) struct Page {
    events: Vec<Event>,
    cursor: Option<String>,
    more: bool,
    history_since_ms: u64,
}

impl From<sdk::HistoryPage> for Page {
    fn from(page: sdk::HistoryPage) -> Self {
        let events = page.events.into_iter().filter_map(Event::of_subscription).collect();
        let history_since = page.history_since.duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        let cursor = page.cursor.as_ref().map(ToString::to_string);
        Self { events, cursor, more: page.more, history_since_ms: history_since.as_millis() as u64 }
    }
}

#[derive(IntoPyObject)]
pub(crate) struct Status {
    state: &'static str,
    server: Option<String>,
    last_error: Option<Details>,
    version: u64,
}

impl From<sdk::Status> for Status {
    fn from(status: sdk::Status) -> Self {
        let state = match status.state {
            State::Connecting => "connecting",
            State::Connected => "connected",
            State::Stale => "stale",
            State::Waiting => "waiting",
            State::Closed => "closed",
        };
        let last_error = status.last_error.as_ref().map(errors::connection_details);
        Self { state, server: status.server, last_error, version: status.version }
    }
}
