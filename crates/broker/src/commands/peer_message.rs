//! Messages between the home shards of a partition on two nodes, and their encoding.
//!
//! ```text
//!  length u32 │ partition u32 │ version of the classes, time of the sender, message (postcard)
//! ```
//!
//! The clocks of nodes differ, so the receiver interprets all times relative to the sender's time.
//!
//! The version is that of the sender's classes. A message waits until the receiver has at least that version
//! (G5). It is in each message because two nodes may have different numbers of shards, so a marker for the
//! whole link would reach only one of them.

use super::command::PEER_PREFIX_BYTES;
use crate::commands::command::Attempt;
use crate::log::TopicLogState;
use multibeam_model::class::{Lane, PartitionId};
use multibeam_model::entry::{Entry, EntryPool};
use multibeam_model::log_name::TopicLogName;
use multibeam_model::page::{Page, PageRequest};
use multibeam_model::replica_message::{EntryId, ReceivedEntry, ReplicaMessage, SnapshotChunk};
use multibeam_model::store::Damage;
use multibeam_model::{Time, TopicLogId};
use multibeam_wire::{ErrorCode, Offset, Position};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tracing::debug;

/// A message about one partition. `E` is the type of its entries, which borrow from the buffer while the
/// message is decoded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant, reason = "a message is handled as soon as it is decoded")]
pub enum PeerMessage<E = Arc<Entry>> {
    /// A message of replication.
    Replica(ReplicaMessage<E>),
    /// To the leader's node: a publish from one of the sender's clients. Publishes are forwarded in order.
    Publish(ForwardedPublish<E>),
    /// The result of a publish.
    Published { number: u64, result: ForwardResult },
    /// To a node with a replica: the topic logs that the sender starts or stops following.
    Follow(Vec<FollowChange>),
    /// The sender follows no topic log of the partition any more.
    UnfollowAll,
    /// Answer to [`PeerMessage::UnfollowAll`]: no more messages will be sent for those topic logs.
    Unfollowed,
    /// The state of a topic log, or an error code. The messages after the requested position are sent next.
    Followed { topic_log: TopicLogId, result: Result<TopicLogState, u16> },
    /// The next message of topic logs that the receiver follows.
    Delivered {
        position: Position,
        /// The topic logs that get the message, each with the offset of its previous message.
        to: Vec<(TopicLogId, Offset)>,
        entry: E,
        /// Set if the receiver now has all messages of the partition before this position, in all topic logs
        /// that it follows.
        watermark: Option<Position>,
    },
    /// A followed topic log was removed because its topic may have moved to another partition. The receiver
    /// has to follow it again.
    Ended { topic_log: TopicLogId },
    /// A followed topic log has lost all messages up to that position, or begins a new generation.
    Lost { topic_log: TopicLogId, to: Position },
    /// A followed topic log has no further message up to that position.
    Progress { topic_log: TopicLogId, to: Position },
    /// To the upstream node: read a page for a subscription that catches up. Answered by
    /// [`PeerMessage::Page`] with the same number.
    ReadPage(u64, Box<PageRequest>),
    /// The page for the request with this number, or `None` if it cannot be served at the moment.
    Page(u64, Option<Box<Page<E>>>),
    /// To another replica: the sender needs the messages of a block that is damaged on its disk. It also
    /// names its last committed entry.
    ReadRepair(Damage, Option<EntryId>),
    /// A chunk for that block or for a first part of it, which may report its messages as lost. It is `None`
    /// if the log of the sender ends before the block.
    Repair(Damage, Option<Box<SnapshotChunk<E>>>),
    /// To the upstream node: send a [`PeerMessage::Progress`] to the readers of this topic log.
    RequestProgress(TopicLogName),
    /// As the field of [`PeerMessage::Delivered`], without a message. It is sent shortly before a split.
    Watermark(Position),
    /// From the leader of a parent to the other nodes: the partition has committed up to here. With
    /// `is_answered`, the receiver has got the result of each of its publishes that is stored up to here.
    Committed { to: Position, is_answered: bool },
    /// To a replica: has the partition reached a cursor? Answered by [`PeerMessage::End`].
    CheckEnd(EndRequest),
    /// How far the partition is known to have come.
    End(EndReply),
}

/// Asks whether a partition has reached a position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EndRequest {
    /// The reply has the same number.
    pub number: u64,
    pub cursor: Position,
    /// Whether the receiver may ask another node. A replica that asks its leader forbids that, so that no
    /// request can go round in a circle.
    pub may_forward: bool,
}

/// The answer to an [`EndRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EndReply {
    pub number: u64,
    /// The partition has reached this position. It is the default position if no replica could be asked.
    pub end: Position,
    /// Set by a leader with a lease: no message after `end` had been delivered when it answered.
    pub is_final: bool,
}

/// A topic log that a node without a replica starts or stops following.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowChange {
    /// Topic log of the sender.
    pub topic_log: TopicLogId,
    /// Topic name or filter.
    pub text: String,
    /// Whether `text` is a filter.
    pub filter: bool,
    pub lane: Lane,
    /// The sender has all messages up to this position. `None` if it stops following the log.
    pub after: Option<Position>,
    /// As in [`crate::commands::command::ShardCommand::Follow`].
    pub user_bytes: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedPublish<E = Arc<Entry>> {
    /// The sender's id for this publish, which is returned with the result.
    pub number: u64,
    pub attempt: Attempt,
    /// The sender holds its further publishes back until it knows that the receiver leads, so it wants
    /// [`ForwardResult::Accepted`].
    pub is_first: bool,
    pub entry: E,
}

/// The answer to a [`ForwardedPublish`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwardResult {
    /// The position of the message, and the number of in-sync replicas.
    Stored(Position, u8),
    Refused {
        /// Number of the error code.
        code: u16,
        /// Whether it is certain that the message was not stored and never will be.
        is_not_stored: bool,
    },
    /// The receiver does not lead the partition.
    NotLeader,
    /// The receiver leads the partition and has queued the publish, whose result follows later. Without this
    /// answer, the sender's other publishes would wait for a whole commit after each change of the leader.
    Accepted,
}

impl ForwardResult {
    /// The publish was not stored, because it does not belong to this partition or generation.
    pub const OFFLINE: Self = Self::Refused { code: ErrorCode::Offline as u16, is_not_stored: true };
}

/// What follows the prefix of a message. `now` is the time of the sender.
#[derive(Serialize)]
struct Outgoing<'a> {
    version: u32,
    now: Time,
    message: &'a PeerMessage,
}

/// [`Outgoing`], as the receiver reads it.
#[derive(Deserialize)]
struct Incoming<'a> {
    /// [`classes_version`] has read it before.
    _version: u32,
    now: Time,
    #[serde(borrow)]
    message: PeerMessage<ReceivedEntry<'a>>,
}

impl PeerMessage {
    /// Appends the message with its prefix. `version` is that of this shard's classes.
    pub fn encode(&self, partition: PartitionId, version: u32, now: Time, out: &mut Vec<u8>) {
        let start = out.len();
        // The length is known only after encoding, so the prefix is filled in last.
        out.extend_from_slice(&[0; PEER_PREFIX_BYTES]);
        postcard::to_extend(&Outgoing { version, now, message: self }, out)
            .expect("postcard fails only for sequences of unknown length");
        let length = (out.len() - start - PEER_PREFIX_BYTES) as u32;
        out[start..start + 4].copy_from_slice(&length.to_be_bytes());
        out[start + 4..start + PEER_PREFIX_BYTES].copy_from_slice(&partition.number().to_be_bytes());
    }

    /// Decodes a message without its prefix, and converts its times to this node's clock. Its entries are
    /// copied into memory from `pool`. Returns `None` for a malformed message, which no correct peer sends.
    pub fn decode(bytes: &[u8], now: Time, pool: &mut EntryPool) -> Option<Self> {
        let Incoming { now: sender_now, message, .. } = postcard::from_bytes(bytes)
            .inspect_err(|error| debug!(bytes = bytes.len(), %error, "cannot decode a message of a peer"))
            .ok()?;
        let mut to_entry = |received: ReceivedEntry<'_>| {
            let ReceivedEntry { producer, number, topic, ingress, time_ms, properties, body, trim } =
                received;
            pool.fill(|entry| {
                entry.producer = producer;
                entry.number = number;
                entry.properties.set(properties);
                entry.ingress = ingress.converted(sender_now, now);
                entry.time_ms = time_ms;
                entry.topic = topic.into();
                entry.body.set(body);
                entry.trim = trim;
            })
        };
        // Even the variants without entries are rebuilt, because the type of the message changes.
        Some(match message {
            PeerMessage::Replica(message) => Self::Replica(message.with_entries(to_entry)),
            PeerMessage::Publish(ForwardedPublish { number, attempt, is_first, entry: received }) => {
                Self::Publish(ForwardedPublish { number, attempt, is_first, entry: to_entry(received) })
            }
            PeerMessage::Published { number, result } => Self::Published { number, result },
            PeerMessage::Follow(changes) => Self::Follow(changes),
            PeerMessage::UnfollowAll => Self::UnfollowAll,
            PeerMessage::Unfollowed => Self::Unfollowed,
            PeerMessage::Followed { topic_log, result } => Self::Followed { topic_log, result },
            PeerMessage::Delivered { position, to, entry: received, watermark } => {
                Self::Delivered { position, to, entry: to_entry(received), watermark }
            }
            PeerMessage::Ended { topic_log } => Self::Ended { topic_log },
            PeerMessage::Lost { topic_log, to } => Self::Lost { topic_log, to },
            PeerMessage::Progress { topic_log, to } => Self::Progress { topic_log, to },
            PeerMessage::RequestProgress(name) => Self::RequestProgress(name),
            PeerMessage::Watermark(to) => Self::Watermark(to),
            PeerMessage::Committed { to, is_answered } => Self::Committed { to, is_answered },
            PeerMessage::CheckEnd(request) => Self::CheckEnd(request),
            PeerMessage::End(reply) => Self::End(reply),
            PeerMessage::ReadPage(number, request) => Self::ReadPage(number, request),
            PeerMessage::ReadRepair(damage, committed) => Self::ReadRepair(damage, committed),
            PeerMessage::Repair(damage, chunk) => {
                Self::Repair(damage, chunk.map(|chunk| Box::new(chunk.with_entries(to_entry))))
            }
            PeerMessage::Page(number, page) => {
                Self::Page(number, page.map(|page| Box::new(page.with_entries(to_entry))))
            }
        })
    }
}

/// Splits off the first message. Returns its partition number, its bytes without the prefix, and the
/// remaining bytes. Returns `None` if the bytes do not begin with a complete message.
pub fn split_first(bytes: &[u8]) -> Option<(u32, &[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    let (partition, rest) = rest.split_first_chunk::<4>()?;
    let (message, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    Some((u32::from_be_bytes(*partition), message, rest))
}

/// The version of the sender's classes in a message without its prefix. It is 0 if it can't be read, so that
/// a malformed message does not wait, and [`PeerMessage::decode`] rejects it.
pub fn classes_version(message: &[u8]) -> u32 {
    postcard::take_from_bytes(message).map_or(0, |(version, _)| version)
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_fixtures::{Conversation, Side, check_samples_with, versions};
    use multibeam_model::class::ClassId;
    use multibeam_wire::Step;
    use multibeam_wire::link::{LinkDecoder, LinkDirection};

    #[test]
    fn message_survives_encoding_with_its_age() {
        let entry = Entry {
            topic: "a".into(),
            ingress: Time(900).into(),
            body: vec![7; 300].into(),
            ..Entry::default()
        };
        let publish = ForwardedPublish {
            number: 3,
            attempt: Attempt::default(),
            is_first: false,
            entry: Arc::new(entry.clone()),
        };
        let partition = PartitionId { class: ClassId(1), index: 2 };
        let mut bytes = vec![];
        PeerMessage::Publish(publish).encode(partition, 300, Time(1000), &mut bytes);
        let (number, message, rest) = split_first(&bytes).unwrap();
        let mut pool = EntryPool::default();
        assert_eq!((number, classes_version(message), rest.len()), (partition.number(), 300, 0));
        let Some(PeerMessage::Publish(decoded)) = PeerMessage::decode(message, Time(5000), &mut pool) else {
            panic!("{message:?}")
        };
        assert_eq!(*decoded.entry, Entry { ingress: Time(4900).into(), ..entry });
        let Some(PeerMessage::Publish(old)) = PeerMessage::decode(message, Time(30), &mut pool) else {
            panic!("{message:?}")
        };
        let at_age = old.entry.ingress.at_age(std::time::Duration::from_micros(200));
        assert_eq!(at_age, Time(130), "the message is older than the clock of its receiver");
        assert_eq!(split_first(&bytes[..20]), None);
        assert_eq!(PeerMessage::decode(&message[..9], Time(0), &mut pool), None);
    }

    #[test]
    fn fixtures_of_peer_messages_keep_their_meaning() {
        let encode = |message: &PeerMessage| {
            let mut bytes = Vec::new();
            message.encode(PartitionId { class: ClassId(1), index: 2 }, 3, Time(1000), &mut bytes);
            bytes
        };
        check_samples_with("peer-message", encode, |bytes| {
            PeerMessage::decode(split_first(bytes)?.1, Time(1000), &mut EntryPool::default())
        });
    }

    /// The messages of one direction of a data connection, without the handshake and the keep-alives.
    fn messages_in(bytes: &[u8], direction: LinkDirection) -> Vec<PeerMessage> {
        let Ok(Step::Frame(_, used)) = LinkDecoder::new(direction).step(bytes) else {
            panic!("no handshake")
        };
        let parts = std::iter::successors(split_first(&bytes[used..]), |(_, _, rest)| split_first(rest));
        let decode = |bytes| PeerMessage::decode(bytes, Time(0), &mut EntryPool::default()).unwrap();
        parts.map(|(_, bytes, _)| bytes).filter(|bytes| !bytes.is_empty()).map(decode).collect()
    }

    #[test]
    fn fixtures_of_data_connections_forward_and_replicate_their_messages() {
        let is_published = |entry: &Entry| entry.topic == "user.1.msg" && entry.body[..] == *b"replicated";
        for version in versions() {
            let mut messages = Vec::new();
            for link in Conversation::read_all(&version.join("nodes"), "data") {
                messages.extend(messages_in(&link.sent_by(Side::Dialler), LinkDirection::ToAcceptor));
                messages.extend(messages_in(&link.sent_by(Side::Acceptor), LinkDirection::ToDialler));
            }
            let mut forwarded = 0;
            let mut replicated = 0;
            for message in &messages {
                if let PeerMessage::Publish(publish) = message {
                    forwarded += usize::from(is_published(&publish.entry));
                } else if let PeerMessage::Replica(ReplicaMessage::Entries { entries, .. }) = message {
                    replicated += entries.iter().filter(|entry| is_published(entry)).count();
                }
            }
            // Each of three nodes had one publish, and the leader sent each of those to two replicas.
            assert_eq!((forwarded, replicated), (2, 6));
        }
    }
}
