//! Random link frames for proptest.

use crate::values::{body, number, number_u16, text};
use multibeam_wire::Bye;
use multibeam_wire::limits::{ADDRESS_BYTES_MAX, DETAIL_BYTES_MAX, LINK_PART_BYTES_MAX, VOTERS_MAX};
use multibeam_wire::link::{
    ClusterId, ConsensusReport, DiskId, EntryId, Epoch, Identity, Incarnation, KnownPeer, Leadership, Lease,
    LinkDirection, LinkFrameType, LinkHeartbeat, LinkHello, LinkPayload, LinkPurpose, LinkWelcome, NodeId,
    Part, Request, Response, State, VoterSet, Voters,
};
use proptest::prelude::*;
use proptest::sample::select;

/// A payload with the text and bytes that it borrows.
#[derive(Clone, Debug)]
pub(crate) struct DrawnLink {
    bare: LinkPayload<'static>,
    text: String,
    body: Vec<u8>,
}

impl DrawnLink {
    pub(crate) fn with<R>(&self, f: impl FnOnce(LinkPayload<'_>) -> R) -> R {
        let text = self.text.as_str();
        let fill = |part: Part<'static>| Part { more: part.more, bytes: &self.body };
        f(match self.bare {
            LinkPayload::Bye(bye) => LinkPayload::Bye(Bye { detail: text, ..bye }),
            LinkPayload::Hello(hello) => {
                LinkPayload::Hello(LinkHello { address: text, clients: text, ..hello })
            }
            LinkPayload::Request(request) => {
                LinkPayload::Request(Request { part: fill(request.part), ..request })
            }
            LinkPayload::Response(response) => {
                LinkPayload::Response(Response { part: fill(response.part), ..response })
            }
            LinkPayload::State(state) => LinkPayload::State(State { part: fill(state.part), ..state }),
            bare @ (LinkPayload::Welcome(_)
            | LinkPayload::Heartbeat(_)
            | LinkPayload::Lease(_)
            | LinkPayload::DiskWrites(_)) => bare,
        })
    }
}

impl From<LinkPayload<'static>> for DrawnLink {
    fn from(bare: LinkPayload<'static>) -> Self {
        Self { bare, text: String::new(), body: Vec::new() }
    }
}

/// Frame types that are allowed in a direction.
pub(crate) fn types(direction: LinkDirection) -> Vec<LinkFrameType> {
    let other_side_only = match direction {
        LinkDirection::ToAcceptor => LinkFrameType::Welcome,
        LinkDirection::ToDialler => LinkFrameType::Hello,
    };
    LinkFrameType::ALL.iter().copied().filter(|frame_type| *frame_type != other_side_only).collect()
}

pub(crate) fn payload(direction: LinkDirection) -> BoxedStrategy<DrawnLink> {
    select(types(direction)).prop_flat_map(payload_of).boxed()
}

pub(crate) fn payload_of(frame_type: LinkFrameType) -> BoxedStrategy<DrawnLink> {
    match frame_type {
        LinkFrameType::Bye => (number_u16(), text(DETAIL_BYTES_MAX))
            .prop_map(|(code, text)| DrawnLink { text, ..LinkPayload::Bye(Bye { code, detail: "" }).into() })
            .boxed(),
        LinkFrameType::Hello => hello(),
        LinkFrameType::Welcome => welcome(),
        LinkFrameType::Heartbeat => (number(), number())
            .prop_map(|(number, epoch)| {
                LinkPayload::Heartbeat(LinkHeartbeat { number, epoch: Epoch(epoch) }).into()
            })
            .boxed(),
        LinkFrameType::Lease => lease(),
        LinkFrameType::Request => (number(), number_u16(), any::<bool>(), body(LINK_PART_BYTES_MAX))
            .prop_map(|(number, kind, more, body)| {
                let request = Request { number, kind, part: Part { more, bytes: &[] } };
                DrawnLink { body, ..LinkPayload::Request(request).into() }
            })
            .boxed(),
        LinkFrameType::Response => (number(), any::<bool>(), body(LINK_PART_BYTES_MAX))
            .prop_map(|(number, more, body)| {
                let response = Response { number, part: Part { more, bytes: &[] } };
                DrawnLink { body, ..LinkPayload::Response(response).into() }
            })
            .boxed(),
        LinkFrameType::State => state(),
        LinkFrameType::DiskWrites => {
            number().prop_map(|writes| LinkPayload::DiskWrites(writes).into()).boxed()
        }
    }
}

fn identity() -> impl Strategy<Value = Identity> {
    (any::<u16>(), any::<(u128, u64)>(), number(), number(), number()).prop_map(
        |(feature_level, (cluster, disk), node, incarnation, epoch)| Identity {
            feature_level,
            cluster: ClusterId(cluster),
            node: NodeId(node),
            disk: DiskId(disk),
            incarnation: Incarnation(incarnation),
            epoch: Epoch(epoch),
        },
    )
}

fn hello() -> BoxedStrategy<DrawnLink> {
    (
        identity(),
        select(&[LinkPurpose::Control, LinkPurpose::Data][..]),
        text(ADDRESS_BYTES_MAX),
        number_u16(),
    )
        .prop_map(|(identity, purpose, text, weight)| {
            let hello = LinkHello {
                cluster_name: "",
                identity,
                purpose,
                address: "",
                clients: "",
                weight,
                store: Default::default(),
                zone: "eu-1a",
            };
            DrawnLink { text, ..LinkPayload::Hello(hello).into() }
        })
        .boxed()
}

fn welcome() -> BoxedStrategy<DrawnLink> {
    let dialler = (any::<(u64, bool)>(), number(), number()).prop_map(
        |((disk, is_survivor), incarnation, disk_writes)| KnownPeer {
            disk: DiskId(disk),
            incarnation: Incarnation(incarnation),
            disk_writes,
            is_survivor,
        },
    );
    (identity(), number(), dialler)
        .prop_map(|(identity, disk_writes, dialler)| {
            LinkPayload::Welcome(LinkWelcome { identity, disk_writes, dialler }).into()
        })
        .boxed()
}

fn lease() -> BoxedStrategy<DrawnLink> {
    let voters = (number(), voter_set(), voter_set(), voter_set());
    let voters =
        voters.prop_map(|(index, present, before, pending)| (Voters { index, present, before }, pending));
    (number(), any::<bool>(), number(), voters, number(), any::<u32>(), number(), consensus_report())
        .prop_map(|(number, granted, incarnation, (voters, pending), epoch, lease_ms, wall_ms, consensus)| {
            let (incarnation, epoch) = (Incarnation(incarnation), Epoch(epoch));
            LinkPayload::Lease(Lease {
                number,
                granted,
                pending,
                incarnation,
                voters,
                epoch,
                lease_ms,
                wall_ms,
                consensus,
            })
            .into()
        })
        .boxed()
}

fn consensus_report() -> impl Strategy<Value = ConsensusReport> {
    let leadership = select(&[Leadership::None, Leadership::Follows, Leadership::Leads][..]);
    (leadership, number(), number(), number(), any::<u32>()).prop_map(
        |(leadership, term, leader, index, write_ms)| ConsensusReport {
            leadership,
            last_entry: EntryId { term, leader: DiskId(leader), index },
            write_ms,
        },
    )
}

fn voter_set() -> impl Strategy<Value = VoterSet> {
    let disks = proptest::collection::vec(any::<u64>().prop_map(DiskId), 0..=VOTERS_MAX);
    disks.prop_map(|disks| VoterSet::new(disks).unwrap())
}

fn state() -> BoxedStrategy<DrawnLink> {
    (number(), number(), any::<(bool, bool)>(), body(LINK_PART_BYTES_MAX))
        .prop_map(|(a, b, (snapshot, more), body)| {
            let (from, to) = (a.min(b).min(u64::MAX - 1), a.max(b));
            let to = if from == to { from + 1 } else { to };
            let part = Part { more, bytes: &[] };
            let state = State { from: Epoch(from), to: Epoch(to), snapshot, part };
            DrawnLink { body, ..LinkPayload::State(state).into() }
        })
        .boxed()
}
