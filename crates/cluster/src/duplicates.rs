//! Duplicates of a node: a second process with its name or a copy of its disk must not disturb a first one
//! that still answers.
//!
//! A process with the node id of another one that the metadata lists is usually the same node after a
//! restart. So it is accepted as soon as the listed address leads to it, or to no node at all.
//!
//! A process with another disk and another address also waits until an operator has removed the listed one,
//! or until that has been away for `replace_after_ms`. Otherwise a copied configuration would win at the next
//! restart of the original. A copy of a disk that arrives while its original is down cannot be told from a
//! node that has moved.

use crate::controller::ControllerInput;
use crate::handshake::RefusedPeer;
use crate::metadata::{ClusterMetadata, ListedNode};
use crate::peers::Contact;
use crate::verification::PeerLink;
use multibeam_model::Time;
use multibeam_wire::link::Identity;

/// Whether a peer may act as the node that it names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    Accepted,
    /// Not before the address in the metadata has been dialled, and has not led to the listed process.
    Contested,
    Refused(RefusedPeer),
}

/// The member or former member with the node id of a peer. A former member does not count if it has joined
/// under another name.
pub(crate) fn incumbent<'a>(metadata: &'a ClusterMetadata, peer: &Identity) -> Option<ListedNode<'a>> {
    let listed = metadata.listed(peer.node, peer.disk).find(|listed| listed.node == peer.node)?;
    let is_renamed =
        !metadata.members().contains_key(&peer.node) && metadata.member_with(listed.disk).is_some();
    // A peer with the same disk may be a copy of the renamed node.
    (!is_renamed || listed.disk == peer.disk).then_some(listed)
}

/// Decides whether the peer of `link` may act as the node that it names. It is refused if the process that
/// the metadata lists still answers at another address, or if it shares only the name with a listed process
/// that is expected back. It is contested while the listed process may still run. `agreed_ms` is the median
/// of the voters' wall clocks, if that is known.
pub(crate) fn check_claim(
    link: &PeerLink<'_>,
    input: &ControllerInput<'_>,
    agreed_ms: Option<u64>,
    now: Time,
) -> Claim {
    let peer = link.peer;
    let Some(listed) = incumbent(input.metadata, peer) else {
        return Claim::Accepted;
    };
    let is_incumbent = (listed.disk, listed.incarnation) == (peer.disk, peer.incarnation);
    let has_same_address = listed.address == link.address;
    let was_accepted = input.peers.get(peer.disk).is_some_and(|state| state.is_same_process(peer));
    // If this node has dialled the listed address and found the peer there, the listed process no longer runs
    // at that address.
    if is_incumbent
        || (has_same_address && link.dialled)
        || (was_accepted && (has_same_address || listed.disk == peer.disk))
    {
        return Claim::Accepted;
    }
    // `other.dialled` means that this node's own control connection to the listed process is open.
    if let Some(other) = input.peers.get(listed.disk).filter(|other| other.dialled) {
        // A restarted node may arrive before the end of its earlier connection is noticed.
        let answers = other.is_watched() && input.peers.contact(other, now) == Contact::Alive;
        let is_duplicate = answers && !has_same_address && other.address == listed.address;
        return if is_duplicate {
            Claim::Refused(RefusedPeer::DuplicateNodeId(peer.node))
        } else {
            Claim::Contested
        };
    }
    // With another disk and another address, the peer shares only the name, as a copied configuration does.
    if !has_same_address && listed.disk != peer.disk && is_expected_back(peer, input, agreed_ms) {
        return Claim::Refused(RefusedPeer::NameTaken(peer.node));
    }
    // The address is vacated if the last dial of it has failed, or has led to another disk.
    if was_accepted || link.is_address_vacated { Claim::Accepted } else { Claim::Contested }
}

/// Whether the listed process may only be restarting. A copy of its configuration would otherwise take its
/// place then.
fn is_expected_back(peer: &Identity, input: &ControllerInput<'_>, agreed_ms: Option<u64>) -> bool {
    // A peer with later metadata may have replaced the listed process while this node was down.
    if peer.epoch.0 > input.metadata.epoch() {
        return false;
    }
    input.metadata.departed().get(&peer.node).is_none_or(|gone| {
        // An epoch is also the time of its change.
        let away_ms = agreed_ms.map_or(0, |now_ms| now_ms.saturating_sub(gone.at));
        gone.reason.may_return() && u128::from(away_ms) < input.config.replace_after.as_millis()
    })
}
