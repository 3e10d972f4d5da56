//! Verification that a peer is the node that it says it is.
//!
//! With TLS the peer's certificate is enough. Without it, any process that reaches the link port can send the
//! ids of another node. A peer is then verified by its address: a node that the cluster knows has to answer
//! at its address in the metadata or in the configuration, before this node believes what it says on
//! connections that it dialled.
//!
//! A process that falsely claimed a very high incarnation could lock the real node out. Without TLS, a node
//! that has moved to a new address can therefore rejoin only if the other nodes list that address in
//! `initial_voters` or `join`.

use crate::metadata::{ClusterMetadata, ListedNode};
use crate::peers::PeerState;
use multibeam_wire::link::{Identity, Incarnation};

/// A connection whose handshake is complete.
#[derive(Clone, Copy, Debug)]
pub struct PeerLink<'a> {
    pub peer: &'a Identity,
    /// Where this node dialled the peer, or where the peer says that other nodes reach it.
    pub address: &'a str,
    pub dialled: bool,
    /// The peer has a certificate of the cluster's CA.
    pub certified: bool,
    /// The configuration of this node names the address.
    pub configured: bool,
    /// This node's last dial of the address that the metadata has for the peer's node id has failed, or has
    /// led to another disk.
    pub is_address_vacated: bool,
}

/// What shows that a peer is the node that it says it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verification {
    /// The peer has only stated its ids.
    None,
    /// It answered at its address in the metadata. A node that is new to the cluster may choose the address.
    Address,
    /// It has a certificate, or answered at an address of the configuration.
    Trusted,
}

/// Whether a connection may be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkCheck {
    Accepted(Verification),
    /// Not before the peer has answered at its address: the cluster knows it with other ids, or in an earlier
    /// incarnation.
    Unverified,
    /// Another process has the peer's node id, and may still answer.
    Contested,
    /// A later incarnation of the peer is known: this connection is a late one of a process that has ended.
    Obsolete,
}

/// Checks a connection. `existing` is what this node has recorded for the peer's disk.
pub(crate) fn check_link(
    link: &PeerLink<'_>,
    existing: Option<&PeerState>,
    metadata: &ClusterMetadata,
) -> LinkCheck {
    let verification = verification_of(link, existing, metadata);
    // A duplicate that was accepted while the member was out of reach must not keep it out.
    let displaces = |existing: &PeerState| {
        let is_elsewhere = !existing.address.is_empty() && existing.address != link.address;
        verification > Verification::None
            && is_elsewhere
            && metadata.address_of(link.peer.disk) == Some(link.address)
    };
    if existing.is_some_and(|existing| {
        outranks(existing, link.peer.incarnation, verification) && !displaces(existing)
    }) {
        LinkCheck::Obsolete
    } else if verification > Verification::None || is_plausible(link, existing, metadata) {
        LinkCheck::Accepted(verification)
    } else {
        LinkCheck::Unverified
    }
}

/// How well this connection shows that the peer has the ids that it states.
fn verification_of(
    link: &PeerLink<'_>,
    existing: Option<&PeerState>,
    metadata: &ClusterMetadata,
) -> Verification {
    let Identity { node, disk, .. } = *link.peer;
    if link.certified {
        return Verification::Trusted;
    }
    // Any process can listen at an address of its own choice, so that proves nothing about a node that the
    // cluster has at another address.
    if !link.configured && !metadata.expects(node, disk, link.address) {
        return Verification::None;
    }
    // Only a dial shows who is at an address. A peer that has dialled this node stays verified by an earlier
    // dial of the same process.
    match existing {
        _ if link.dialled && link.configured => Verification::Trusted,
        _ if link.dialled => Verification::Address,
        Some(existing) if existing.is_same_process(link.peer) => existing.verification,
        Some(_) | None => Verification::None,
    }
}

/// Whether the recorded state is of a later incarnation, and verified at least as well as `verification`. An
/// unverified state counts only as long as its connection is open.
fn outranks(existing: &PeerState, incarnation: Incarnation, verification: Verification) -> bool {
    let counts = existing.verification > Verification::None
        || (verification == Verification::None && existing.is_linked());
    incarnation < existing.incarnation && counts
}

/// Whether an unverified peer contradicts nothing that this node knows.
fn is_plausible(link: &PeerLink<'_>, existing: Option<&PeerState>, metadata: &ClusterMetadata) -> bool {
    let Identity { node, disk, incarnation, .. } = *link.peer;
    let mut listed = metadata.listed(node, disk).peekable();
    if listed.peek().is_none() {
        return existing.is_none_or(|existing| existing.verification == Verification::None);
    }
    listed.any(|listed| listed == ListedNode { node, disk, incarnation, address: link.address })
}
