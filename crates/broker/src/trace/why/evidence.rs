//! What a [`Report`] has from feature level 2 on: how far back it is complete, and which messages the
//! positions of a subscription would misjudge.

use super::{Report, SessionReport, Verdict};
use multibeam_model::class::{Lane, PartitionId};
use multibeam_wire::link::NodeId;
use multibeam_wire::{GapReason, Position};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// How much of the past the delivery histories of a report cover.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Coverage {
    /// The partition of the topic.
    pub partition: PartitionId,
    /// They have all connections of less than this many milliseconds ago.
    pub(crate) reach_ms: u64,
    /// The nodes that any shard knows of, and those whose shards have answered.
    pub(crate) members: BTreeSet<NodeId>,
    pub(crate) answered: BTreeSet<NodeId>,
    /// The messages of the report whose time to live is over.
    pub expired: BTreeSet<Position>,
}

impl Coverage {
    pub(super) fn merged(mut self, mut other: Self) -> Self {
        self.members.append(&mut other.members);
        self.answered.append(&mut other.answered);
        self.expired.append(&mut other.expired);
        Self { reach_ms: self.reach_ms.min(other.reach_ms), ..self }
    }

    pub(super) fn complete_ms(&self) -> u64 {
        if self.members.is_subset(&self.answered) { self.reach_ms } else { 0 }
    }
}

/// The exceptions to the rule that a subscription gets all messages between its positions, and no others.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SpanDetail {
    pub(crate) lane: Lane,
    /// It has begun with a replay of some earlier messages, such as last values.
    pub(crate) has_replay: bool,
    /// Its protocol may send a message with QoS 0, or leave it out.
    pub(crate) has_qos: bool,
    /// The sends of the replay, those with QoS 0, and the messages that were left out.
    pub(crate) sends: Vec<Sent>,
    /// All of those from less than this many milliseconds ago are listed. `None` if none is missing.
    pub(crate) reach_ms: Option<u64>,
}

/// Consecutive messages of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Sent {
    pub(crate) first: Position,
    pub(crate) last: Position,
    pub(crate) age_ms: u64,
    pub(crate) outcome: Outcome,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Outcome {
    AwaitsAck {
        is_acknowledged: bool,
    },
    AtMostOnce,
    /// Left out by No Local.
    Own,
    /// Left out, because it is larger than the client allows.
    TooLarge,
}

impl Outcome {
    fn verdict(self, session: &SessionReport) -> Verdict {
        match self {
            Self::Own => Verdict::NotSubscribed,
            Self::TooLarge => Verdict::Gap(GapReason::Overflow.number()),
            Self::AtMostOnce => Verdict::Sent,
            Self::AwaitsAck { .. } if !session.acknowledges => Verdict::Sent,
            Self::AwaitsAck { is_acknowledged: true } => Verdict::Acknowledged,
            Self::AwaitsAck { .. } if session.ended.is_some() => Verdict::Unacknowledged,
            Self::AwaitsAck { .. } => Verdict::InFlight,
        }
    }
}

impl SpanDetail {
    fn send_of(&self, position: Position) -> Option<&Sent> {
        self.sends.iter().find(|sent| (sent.first..=sent.last).contains(&position))
    }

    /// The verdict on a message from before the subscription began. `None` if it was not replayed.
    pub(super) fn judge_replayed(&self, position: Position, session: &SessionReport) -> Option<Verdict> {
        let Some(sent) = self.send_of(position) else {
            return (self.has_replay && self.reach_ms.is_some()).then_some(Verdict::Unknown);
        };
        // The replay has omitted some messages between these two.
        let is_certain = [sent.first, sent.last].contains(&position);
        Some(if is_certain { sent.outcome.verdict(session) } else { Verdict::Unknown })
    }

    /// The verdict on a message that the subscription has passed, unless it certainly awaited an
    /// acknowledgement.
    pub(super) fn judge_exception(
        &self,
        position: Position,
        age_ms: u64,
        session: &SessionReport,
    ) -> Option<Verdict> {
        let may_be_forgotten = self.has_qos && self.reach_ms.is_some_and(|reach_ms| age_ms >= reach_ms);
        self.send_of(position)
            .map(|sent| sent.outcome.verdict(session))
            .or(may_be_forgotten.then_some(Verdict::Unknown))
    }
}

/// The parts of a [`Report`] that its encoding leaves out.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Evidence {
    coverage: Option<Box<Coverage>>,
    /// For the spans of all sessions, in their order.
    spans: Vec<Option<SpanDetail>>,
}

impl Report {
    pub(crate) fn take_evidence(&mut self) -> Evidence {
        let spans = self.sessions.iter_mut().flat_map(|session| &mut session.spans);
        Evidence {
            coverage: self.coverage.take(),
            spans: spans.map(|span| span.span_detail.take()).collect(),
        }
    }

    /// A member has not answered. At feature level 1 the report has no [`Coverage`] that would show that.
    pub fn note_silent_node(&mut self, node: NodeId, partition: PartitionId) {
        let unknown = || Coverage {
            partition,
            reach_ms: 0,
            members: BTreeSet::new(),
            answered: BTreeSet::new(),
            expired: BTreeSet::new(),
        };
        self.coverage.get_or_insert_with(|| Box::new(unknown())).members.insert(node);
    }

    pub(crate) fn with_evidence(mut self, Evidence { coverage, spans }: Evidence) -> Self {
        let own = self.sessions.iter_mut().flat_map(|session| &mut session.spans);
        own.zip(spans).for_each(|(span, detail)| span.span_detail = detail);
        Self { coverage, ..self }
    }
}
