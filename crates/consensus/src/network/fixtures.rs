//! Tests that read the RPCs and log entries of each version. An update of openraft can change their encoding.

use super::{AppendResponse, Request};
use crate::store::StoredSnapshot;
use crate::types::{Entry, LogId, Types, Vote};
use multibeam_cluster::metadata::{Batch, ClusterMetadata};
use multibeam_fixtures::{Conversation, Side, check_samples, read, versions};
use multibeam_wire::Step;
use multibeam_wire::link::{LinkDecoder, LinkDirection, LinkPayload};
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteResponse};
use std::collections::BTreeMap;

/// Requests of this kind and above belong to the node, and not to the consensus.
const NODE_KINDS: u16 = 100;

#[test]
fn fixtures_of_rpcs_keep_their_meaning() {
    check_samples::<AppendEntriesRequest<Types>>("raft-append");
    check_samples::<AppendResponse>("raft-append-response");
    check_samples::<(Vote, Option<LogId>)>("raft-vote");
    check_samples::<VoteResponse<Types>>("raft-vote-response");
    check_samples::<(Vote, StoredSnapshot)>("raft-snapshot");
    check_samples::<SnapshotResponse<Types>>("raft-snapshot-response");
}

/// Nodes of two versions apply the same log, so each entry must also keep its effect.
#[test]
fn fixtures_of_control_connections_build_the_same_metadata() {
    for version in versions() {
        let mut requests = Vec::new();
        for link in Conversation::read_all(&version.join("nodes"), "control") {
            requests.extend(requests_in(&link.sent_by(Side::Dialler), LinkDirection::ToAcceptor));
            requests.extend(requests_in(&link.sent_by(Side::Acceptor), LinkDirection::ToDialler));
        }
        let mut metadata = ClusterMetadata::default();
        let mut states = Vec::new();
        for entry in log_of(requests).into_values() {
            if let EntryPayload::Normal(proposal) = entry.payload {
                metadata.apply(&Batch::decode(&proposal.batch).unwrap());
                states.push(format!("{} {:016x}\n", metadata.epoch(), metadata.digest()));
            }
        }
        let recorded = read(&version.join("nodes/epoch-and-digest.txt"));
        assert!(states.contains(&recorded), "{recorded:?} is not among {states:?}");
        assert_eq!((metadata.members().len(), metadata.departed().len()), (2, 1));
    }
}

/// Decodes all frames of one direction, checks that this build encodes them in the same way, and returns the
/// RPCs.
fn requests_in(mut bytes: &[u8], direction: LinkDirection) -> Vec<Request> {
    let mut decoder = LinkDecoder::new(direction);
    let mut requests = Vec::new();
    while let Step::Frame(frame, used) = decoder.step(bytes).unwrap() {
        let mut again = Vec::new();
        frame.payload.encode(frame.header.seq, frame.header.ack_seq, frame.header.window, &mut again);
        assert_eq!(again, bytes[..used]);
        if let LinkPayload::Request(request) = frame.payload
            && request.kind < NODE_KINDS
        {
            requests.push(Request::decode(request.kind, request.part.bytes).unwrap());
        }
        decoder.established();
        bytes = &bytes[used..];
    }
    requests
}

/// The entry of the latest leader at each index.
fn log_of(requests: Vec<Request>) -> BTreeMap<u64, Entry> {
    let mut entries = Vec::new();
    for request in requests {
        if let Request::Append(append) = request {
            entries.extend(append.entries);
        }
    }
    entries.sort_by_key(|entry| entry.log_id);
    entries.into_iter().map(|entry| (entry.log_id.index, entry)).collect()
}
