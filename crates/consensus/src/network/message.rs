//! Encoding of the RPCs between voters, and their validation.
//!
//! openraft trusts its input. Requests that would make it panic, or that contain an impossible log, are
//! rejected here.

use super::RPC_BYTES_MAX;
use crate::store::StoredSnapshot;
use crate::types::{Entry, LogId, Payload, Types, Vote};
use multibeam_cluster::metadata::{Batch, ClusterMetadata, Undecodable};
use multibeam_wire::limits::VOTERS_MAX;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use openraft::{EmptyNode, EntryPayload, Membership};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const APPEND: u16 = 1;
const VOTE: u16 = 2;
const SNAPSHOT: u16 = 3;

/// Largest valid term or index. At one election or entry per microsecond it is reached after 285 years.
const NUMBER_MAX: u64 = 1 << 53;

/// Nodes in one configuration: the voters of two sets, and as many learners. The leader sends each a message
/// per heartbeat. Receivers accept twice as many, since a leader may exceed the limit with concurrent
/// changes.
pub const NODES_MAX: usize = 4 * VOTERS_MAX;

/// A request of openraft.
#[derive(Debug)]
pub(crate) enum Request {
    Append(AppendEntriesRequest<Types>),
    /// The vote that a candidate asks for, and the last entry of its log.
    Vote(Vote, Option<LogId>),
    Snapshot(Vote, StoredSnapshot),
}

/// The response to [`Request::Append`]. It names no entries, so it cannot confirm any that were not sent.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    /// The receiver has stored all entries of the request.
    Stored,
    /// The receiver lacks the entry before them.
    Conflict,
    /// The receiver knows of a later leader or candidate.
    HigherVote(Vote),
}

impl From<AppendResult<Types>> for AppendResponse {
    fn from(result: AppendResult<Types>) -> Self {
        match result {
            Ok(_last_log_id) => Self::Stored,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl AppendResponse {
    /// The result of a request whose entries follow `prev_log_id` and end with `last_log_id`. Returns `None`
    /// for a conflict before the start of the log, which is impossible.
    pub(super) fn into_result(
        self,
        prev_log_id: Option<LogId>,
        last_log_id: Option<LogId>,
    ) -> Option<AppendResult<Types>> {
        Some(match self {
            Self::Stored => Ok(last_log_id),
            Self::Conflict => Err(AppendError::Conflict { log_id: prev_log_id?, hint: None }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DecodeError {
    UnknownKind,
    Malformed,
}

fn bytes_of(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("postcard fails only for sequences of unknown length")
}

fn value_of<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes_exact(bytes).ok()
}

pub(crate) fn encode_response(response: &impl Serialize) -> Vec<u8> {
    bytes_of(response)
}

pub(super) fn decode_response<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    value_of(bytes)
}

impl Request {
    pub(crate) const fn kind(&self) -> u16 {
        match self {
            Self::Append(_) => APPEND,
            Self::Vote(..) => VOTE,
            Self::Snapshot(..) => SNAPSHOT,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        match self {
            Self::Append(request) => bytes_of(request),
            Self::Vote(vote, last_log_id) => bytes_of(&(vote, last_log_id)),
            Self::Snapshot(vote, stored) => bytes_of(&(vote, stored)),
        }
    }

    pub(crate) fn decode(kind: u16, bytes: &[u8]) -> Result<Self, DecodeError> {
        if bytes.len() > RPC_BYTES_MAX {
            return Err(DecodeError::Malformed);
        }
        let request = match kind {
            APPEND => value_of(bytes).map(Self::Append),
            VOTE => value_of(bytes).map(|(vote, last_log_id)| Self::Vote(vote, last_log_id)),
            SNAPSHOT => value_of(bytes).map(|(vote, stored)| Self::Snapshot(vote, stored)),
            _ => return Err(DecodeError::UnknownKind),
        };
        request.filter(Self::is_valid).ok_or(DecodeError::Malformed)
    }

    fn is_valid(&self) -> bool {
        match self {
            Self::Append(request) => {
                let next = request.prev_log_id.map_or(0, |id| id.index + 1);
                is_leader(&request.vote)
                    && request.prev_log_id.is_none_or(|id| is_before(&id, &request.vote))
                    && request.leader_commit.is_none_or(|id| is_before(&id, &request.vote))
                    && are_valid(&request.entries, next, request.prev_log_id, &request.vote)
            }
            Self::Vote(vote, last_log_id) => {
                !vote.committed
                    && vote.leader_id.term <= NUMBER_MAX
                    && last_log_id.is_none_or(|id| is_before(&id, vote))
            }
            Self::Snapshot(vote, stored) => {
                let membership = &stored.meta.last_membership;
                is_leader(vote)
                    && stored.meta.last_log_id.is_some_and(|id| is_before(&id, vote))
                    && membership.log_id().is_some_and(|id| Some(id) <= stored.meta.last_log_id)
                    && is_configuration(membership.membership())
                    && ClusterMetadata::decode(&stored.metadata) != Err(Undecodable::Damaged)
            }
        }
    }
}

fn is_leader(vote: &Vote) -> bool {
    vote.committed && vote.leader_id.term <= NUMBER_MAX
}

/// Whether a leader or candidate of `vote` can have this entry.
fn is_before(id: &LogId, vote: &Vote) -> bool {
    id.leader_id <= vote.leader_id && id.index <= NUMBER_MAX
}

/// Whether the entries are consecutive, from index `next` on.
fn are_valid(entries: &[Entry], mut next: u64, mut before: Option<LogId>, vote: &Vote) -> bool {
    entries.iter().all(|entry| {
        let id = entry.log_id;
        let sound = id.index == next && before < Some(id) && is_before(&id, vote) && is_entry(&entry.payload);
        next = id.index.saturating_add(1);
        before = Some(id);
        sound
    })
}

fn is_entry(payload: &Payload) -> bool {
    match payload {
        EntryPayload::Blank => true,
        EntryPayload::Normal(proposal) => Batch::decode(&proposal.batch) != Err(Undecodable::Damaged),
        EntryPayload::Membership(membership) => is_configuration(membership),
    }
}

/// Whether it has one or two sets of voters, and all voters are listed as nodes.
fn is_configuration(membership: &Membership<u64, EmptyNode>) -> bool {
    let sets = membership.get_joint_config();
    let is_listed = |id: &u64| membership.get_node(id).is_some();
    (1..=2).contains(&sets.len())
        && sets.iter().all(|set| (1..=VOTERS_MAX).contains(&set.len()) && set.iter().all(is_listed))
        && membership.nodes().count() <= 2 * NODES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LeaderId, Proposal, SnapshotMeta, StoredMembership};
    use std::collections::{BTreeMap, BTreeSet};

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: 1 }, index)
    }

    fn nodes(ids: std::ops::Range<u64>) -> BTreeMap<u64, EmptyNode> {
        ids.map(|id| (id, EmptyNode::new())).collect()
    }

    fn membership(
        voters: std::ops::Range<u64>,
        learners: std::ops::Range<u64>,
    ) -> Membership<u64, EmptyNode> {
        let mut all = nodes(voters.clone());
        all.extend(nodes(learners));
        Membership::new(vec![voters.collect::<BTreeSet<u64>>()], all).unwrap()
    }

    fn append(term: u64, from: u64, payloads: Vec<Payload>) -> AppendEntriesRequest<Types> {
        let entry = |(at, payload)| Entry { log_id: id(term, from + at as u64), payload };
        let entries = payloads.into_iter().enumerate().map(entry).collect();
        let prev_log_id = from.checked_sub(1).map(|before| id(1, before));
        AppendEntriesRequest {
            vote: Vote::new_committed(2, 1),
            prev_log_id,
            entries,
            leader_commit: prev_log_id,
        }
    }

    fn decode_error(request: &Request) -> Option<DecodeError> {
        Request::decode(request.kind(), &request.encode()).err()
    }

    fn batch(bytes: Vec<u8>) -> Payload {
        EntryPayload::Normal(Proposal { batch: bytes })
    }

    #[test]
    fn requests_of_a_leader_are_valid() {
        let small = batch(Batch::default().encode());
        let later = batch(vec![4, 0]);
        let largest = EntryPayload::Membership(membership(1..8, 20..41));
        for payloads in [vec![], vec![EntryPayload::Blank, small, later, largest]] {
            for from in [0, 9] {
                assert_eq!(decode_error(&Request::Append(append(2, from, payloads.clone()))), None);
            }
        }
        assert_eq!(decode_error(&Request::Vote(Vote::new(3, 1), Some(id(2, 7)))), None);
    }

    /// Returns bytes that begin with the version of this build and cannot be decoded.
    fn damaged_metadata() -> Vec<u8> {
        vec![ClusterMetadata::default().encode()[0], 9]
    }

    #[test]
    fn impossible_entries_are_rejected() {
        let blank = || vec![EntryPayload::Blank, EntryPayload::Blank];
        let mut gap = append(2, 3, blank());
        gap.entries[1].log_id.index = 9;
        let mut backwards = append(2, 3, blank());
        backwards.entries[1].log_id = id(1, 4);
        let mut unelected = append(2, 3, blank());
        unelected.vote = Vote::new(2, 1);
        let mut ahead = append(2, 3, blank());
        ahead.leader_commit = Some(id(3, 1));
        let mut before = append(2, 3, blank());
        before.prev_log_id = Some(id(3, 2));
        let mut endless = append(2, 3, vec![]);
        endless.vote = Vote::new_committed(u64::MAX, 1);
        let later_term = append(3, 3, blank());
        let damaged = append(2, 3, vec![batch(damaged_metadata())]);
        let many_voters = append(2, 3, vec![EntryPayload::Membership(membership(1..9, 1..1))]);
        let many_nodes = append(2, 3, vec![EntryPayload::Membership(membership(1..4, 10..70))]);
        let no_voters = append(2, 3, vec![EntryPayload::Membership(membership(1..1, 1..4))]);
        for request in [
            gap,
            backwards,
            unelected,
            ahead,
            before,
            endless,
            later_term,
            damaged,
            many_voters,
            many_nodes,
            no_voters,
        ] {
            let text = format!("{request:?}");
            assert_eq!(decode_error(&Request::Append(request)), Some(DecodeError::Malformed), "{text}");
        }
    }

    #[test]
    fn impossible_votes_and_snapshots_are_rejected() {
        let vote = Request::Vote;
        let snapshot = |vote: Vote, last, voters: Option<LogId>, metadata: &[u8]| {
            let last_membership = StoredMembership::new(voters, membership(1..4, 1..1));
            let meta = SnapshotMeta { last_log_id: last, last_membership };
            Request::Snapshot(vote, StoredSnapshot { meta, metadata: metadata.into() })
        };
        let leader = Vote::new_committed(2, 1);
        let metadata = ClusterMetadata::default().encode();
        assert_eq!(decode_error(&snapshot(leader, Some(id(2, 9)), Some(id(1, 0)), &metadata)), None);
        for request in [
            vote(Vote::new_committed(3, 1), None),
            vote(Vote::new(3, 1), Some(id(4, 7))),
            vote(Vote::new(NUMBER_MAX + 1, 1), None),
            vote(Vote::new(3, 1), Some(id(2, NUMBER_MAX + 1))),
            snapshot(Vote::new(2, 1), Some(id(2, 9)), Some(id(1, 0)), &metadata),
            snapshot(leader, None, Some(id(1, 0)), &metadata),
            snapshot(leader, Some(id(3, 9)), Some(id(1, 0)), &metadata),
            snapshot(leader, Some(id(2, 9)), None, &metadata),
            snapshot(leader, Some(id(2, 9)), Some(id(2, 10)), &metadata),
            snapshot(leader, Some(id(2, 9)), Some(id(1, 0)), &metadata[..metadata.len() - 1]),
            snapshot(leader, Some(id(2, 9)), Some(id(1, 0)), &damaged_metadata()),
        ] {
            let text = format!("{request:?}");
            assert_eq!(decode_error(&request), Some(DecodeError::Malformed), "{text}");
        }
        assert_eq!(Request::decode(VOTE, &vec![0; RPC_BYTES_MAX + 1]).err(), Some(DecodeError::Malformed));
        assert_eq!(Request::decode(4, &[]).err(), Some(DecodeError::UnknownKind));
    }
}
