//! Verdicts of `multibeam why`: what happened to the last messages of a topic for one client.
//!
//! Each shard reports its retained messages, and the client's open and recently closed sessions.
//! [`Report::verdicts`] checks each message against each session, and keeps the most informative verdict.
//! Times are given as ages, so clocks need not agree.

mod evidence;

pub use evidence::{Coverage, Evidence, Outcome, Sent, SpanDetail};

use multibeam_model::identity::ClientInfo;
use multibeam_wire::link::NodeId;
use multibeam_wire::{CloseCode, Position};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::collections::BTreeMap;

/// Maximum number of messages in a query.
pub const MESSAGES_MAX: usize = 100;

/// Maximum number of sessions in a report. Open sessions come first, then the most recently closed ones.
pub const SESSIONS_MAX: usize = 16;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Report {
    /// The last retained messages, with their ages in milliseconds.
    pub messages: BTreeMap<Position, u64>,
    pub sessions: Vec<SessionReport>,
    /// Whether sessions were left out because of the limit.
    pub is_cut: bool,
    /// `None` if a node at feature level 1 has contributed. Nodes exchange it as [`Evidence`].
    #[serde(skip)]
    pub coverage: Option<Box<Coverage>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SessionReport {
    pub node: NodeId,
    pub client: ClientInfo,
    /// How the session ended, and how many milliseconds ago.
    pub ended: Option<(Ending, u64)>,
    /// The client has no permission for the topic, or a subscription to it was refused for that reason.
    pub lacks_right: bool,
    /// The error code with which its last subscription to the topic was refused.
    pub refusal: Option<u16>,
    /// The client's window is too full for the next message.
    pub is_blocked: bool,
    /// The client has acknowledged all frames.
    pub is_all_acked: bool,
    /// False for a stream of server-sent events, whose messages count as acknowledged once they are sent.
    pub acknowledges: bool,
    /// How many milliseconds back the shard's delivery history has all events, and all sends.
    pub reach_ms: (u64, u64),
    /// Its subscriptions that include the topic.
    pub spans: Vec<Span>,
}

/// How a session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Ending {
    /// With BYE or REJECT, and this close code.
    Code(u16),
    /// The client closed its socket without BYE.
    Closed,
    Broken,
}

impl Ending {
    /// The name of the close code, `CLOSED` if the client closed its socket without one, or
    /// `CONNECTION_LOST`.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Code(number) => CloseCode::from_number(number.into()).map_or("UNKNOWN", CloseCode::label),
            Self::Closed => "CLOSED",
            Self::Broken => "CONNECTION_LOST",
        }
    }
}

/// A subscription in the partition of the topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Span {
    /// Topic or filter.
    pub text: SmolStr,
    pub is_open: bool,
    /// The subscription began after this position. `None` if the delivery history does not go back that far.
    pub from: Option<Position>,
    /// The last position that was sent. `None` while the subscription waits for its partition.
    pub to: Option<Position>,
    /// The most recent gaps, each with its start, its end and the code of its reason.
    pub gaps: Vec<(Position, Position, u64)>,
    /// End of the last send that is acknowledged.
    pub acked_to: Option<Position>,
    /// Unacknowledged sends: the end of each, and the number of unacknowledged frames of the session up to
    /// it.
    pub unacked: Vec<(Position, u32)>,
    /// As [`Report::coverage`].
    #[serde(skip)]
    pub span_detail: Option<SpanDetail>,
}

/// What happened to a message. If sessions have different verdicts, the order of the variants decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    Acknowledged,
    /// Sent in a way that has no acknowledgement, such as a server-sent event or with QoS 0.
    Sent,
    InFlight,
    Conflated,
    /// The message is in a gap with this reason code.
    Gap(u64),
    WaitingForCredit,
    /// The client is not reading, or the partition cannot be reached.
    Waiting,
    /// Sent, and the connection ended before the acknowledgement.
    Unacknowledged,
    /// The delivery history does not go back far enough, or that of a node is missing.
    Unknown,
    NoRight,
    /// No session of the client is open, or none was when the message was published.
    NotConnected,
    NotSubscribed,
}

/// The verdict on a message, or on those of a gap that are no longer retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Line {
    /// For a gap: it begins after this position.
    pub after: Option<Position>,
    pub position: Position,
    /// `None` for a gap.
    pub age_ms: Option<u64>,
    pub verdict: Verdict,
    /// Index of the session that the verdict is about.
    pub session: Option<usize>,
}

impl Report {
    /// Adds the report of another shard or node, and keeps the `last` messages.
    pub fn merge(&mut self, other: Self, last: usize) {
        for (position, age_ms) in other.messages {
            let oldest_ms = self.messages.entry(position).or_default();
            *oldest_ms = age_ms.max(*oldest_ms);
        }
        while self.messages.len() > last {
            self.messages.pop_first();
        }
        self.coverage =
            self.coverage.take().zip(other.coverage).map(|(own, other)| Box::new(own.merged(*other)));
        self.sessions.extend(other.sessions);
        // `None` sorts first, so the limit cuts off the sessions that have ended longest ago.
        self.sessions.sort_by_key(|session| session.ended.map(|(_, ago_ms)| ago_ms));
        self.is_cut |= other.is_cut || self.sessions.len() > SESSIONS_MAX;
        self.sessions.truncate(SESSIONS_MAX);
    }

    /// One line for each retained message with its most informative verdict, and one for each gap of a
    /// session, ordered by position.
    #[must_use]
    pub fn verdicts(&self) -> Vec<Line> {
        let is_connected = self.sessions.iter().any(|session| session.ended.is_none());
        let complete_ms = self.complete_ms();
        let line = |(position, age_ms): (&Position, &u64)| {
            let verdict_of =
                |(at, session)| Some((self.judge(session, *position, *age_ms, is_connected)?, Some(at)));
            // The first variant of `Verdict` is the most informative one.
            let best = self.sessions.iter().enumerate().filter_map(verdict_of).min();
            let (verdict, session) = match best.unwrap_or((Verdict::NotConnected, None)) {
                // A session that nobody remembers may have got it.
                (verdict, _) if verdict > Verdict::Unknown && *age_ms >= complete_ms => {
                    (Verdict::Unknown, None)
                }
                judged => judged,
            };
            Line { after: None, position: *position, age_ms: Some(*age_ms), verdict, session }
        };
        let mut lines: Vec<Line> = self.messages.iter().map(line).collect();
        for (at, session) in self.sessions.iter().enumerate() {
            for &(from, position, reason) in session.spans.iter().flat_map(|span| &span.gaps) {
                let verdict = verdict_of_gap(reason);
                lines.push(Line { after: Some(from), position, age_ms: None, verdict, session: Some(at) });
            }
        }
        lines.sort_by_key(|line| line.position);
        lines
    }

    /// The report has all sessions that were open less than this many milliseconds ago.
    fn complete_ms(&self) -> u64 {
        // The sessions that were cut off have ended before the last one that is listed.
        let last_end = self.sessions.last().and_then(|session| session.ended);
        let listed_ms = if self.is_cut { last_end.map_or(0, |(_, ago_ms)| ago_ms) } else { u64::MAX };
        self.coverage.as_deref().map_or(u64::MAX, Coverage::complete_ms).min(listed_ms)
    }

    /// What a session says about a message, or `None` if it has no information. `is_connected` says whether
    /// the client has any open session. `age_ms` is the age of the message.
    fn judge(
        &self,
        session: &SessionReport,
        position: Position,
        age_ms: u64,
        is_connected: bool,
    ) -> Option<Verdict> {
        let of_spans =
            session.spans.iter().filter_map(|span| self.judge_span(session, span, position, age_ms));
        if let Some(verdict) = of_spans.min() {
            return Some(verdict);
        }
        // No subscription of this session has covered the message, so the session itself has to explain why.
        let (events_reach_ms, _) = session.reach_ms;
        match session.ended {
            // The message was published after the session had ended.
            Some((_, ago_ms)) if age_ms <= ago_ms => {
                // A later session that was open by then has the better explanation.
                let is_last =
                    |other: &SessionReport| other.ended.is_none_or(|(_, ms)| ms >= ago_ms || ms < age_ms);
                let was_subscribed = !session.spans.is_empty();
                let explains = !is_connected || (was_subscribed && self.sessions.iter().all(is_last));
                explains.then_some(Verdict::NotConnected)
            }
            // The open session is left to explain the message, unless this one may have got it.
            Some(_) if is_connected => (age_ms >= events_reach_ms).then_some(Verdict::Unknown),
            _ if session.lacks_right => Some(Verdict::NoRight),
            // The session may have had a subscription whose events are overwritten.
            _ if age_ms >= events_reach_ms => Some(Verdict::Unknown),
            _ => Some(Verdict::NotSubscribed),
        }
    }

    /// What one subscription says about a message. `None` if it began after the message, or was ended before
    /// it got there.
    fn judge_span(
        &self,
        session: &SessionReport,
        span: &Span,
        position: Position,
        age_ms: u64,
    ) -> Option<Verdict> {
        let (events_reach_ms, sends_reach_ms) = session.reach_ms;
        let detail = span.span_detail.as_ref();
        // Another member of its group has the lane of the message.
        if detail.is_some_and(|detail| !detail.lane.has_offset(position.offset)) {
            return None;
        }
        if span.from >= Some(position) {
            return detail?.judge_replayed(position, session);
        }
        // The subscription has not come as far as the message.
        if span.to < Some(position) {
            // A subscription that was still open when its session ended was cut off by that end.
            let has_ended_first = session.ended.is_some() && span.is_open;
            return match (span.is_open, session.is_blocked) {
                _ if has_ended_first => Some(Verdict::NotConnected),
                (true, true) => Some(Verdict::WaitingForCredit),
                (true, false) => Some(Verdict::Waiting),
                (false, _) => None,
            };
        }
        if let Some((.., reason)) = span.gaps.iter().find(|(from, to, _)| *from < position && position <= *to)
        {
            return Some(verdict_of_gap(*reason));
        }
        // The history must be complete since the subscription began, or since the message was published.
        if span.from.is_none() && age_ms >= events_reach_ms {
            return Some(Verdict::Unknown);
        }
        if let Some(verdict) = detail.and_then(|detail| detail.judge_exception(position, age_ms, session)) {
            return Some(verdict);
        }
        // A send may be acknowledged in part. Its unacknowledged frames are the last ones, so the message is
        // acknowledged if at least as many later messages are in the send.
        let is_covered = |(to, frames): &(Position, u32)| {
            self.messages.keys().filter(|later| position < **later && *later <= to).count()
                >= *frames as usize
        };
        let send = span.unacked.iter().find(|(to, _)| position <= *to);
        Some(if !session.acknowledges {
            Verdict::Sent
        } else if session.is_all_acked || span.acked_to >= Some(position) || send.is_some_and(is_covered) {
            Verdict::Acknowledged
        } else if span.acked_to.is_none() && age_ms >= sends_reach_ms {
            Verdict::Unknown
        } else if session.ended.is_some() {
            Verdict::Unacknowledged
        } else {
            Verdict::InFlight
        })
    }
}

fn verdict_of_gap(reason: u64) -> Verdict {
    if reason == multibeam_wire::GapReason::Conflated.number() {
        Verdict::Conflated
    } else {
        Verdict::Gap(reason)
    }
}
