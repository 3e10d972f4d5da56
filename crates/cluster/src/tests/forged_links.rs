//! Links without TLS whose peer claims to be another node.

use super::*;
use crate::{LinkCheck, Verification};
use multibeam_wire::link::LinkHeartbeat;

const BY_ADDRESS: LinkCheck = LinkCheck::Accepted(Verification::Address);

fn incarnation(of: u64) -> Identity {
    Identity { incarnation: Incarnation(of), ..identity(2) }
}

/// Opens a connection on which the peer states these ids and this address.
fn claim(agent: &mut Agent, peer: Identity, address: &str, now: Time) -> LinkCheck {
    let link = accepted(&peer, address);
    let check = agent.check_link(&link, now);
    agent.handle_link_opened(&link, Some(&hello(peer, address)), now);
    check
}

fn dial(agent: &mut Agent, peer: Identity, address: &str, now: Time) -> LinkCheck {
    let link = dialled(&peer, address);
    let check = agent.check_link(&link, now);
    agent.handle_link_opened(&link, None, now);
    check
}

/// Node 1 as the controller of a cluster that has node 2 at the address b:1.
fn controller() -> Agent {
    let mut agent = agent();
    agent.handle_metadata(metadata(&[&[join(1, 1, 101), join(2, 1, 102)]]), ms(0));
    agent.handle_raft_state(as_controller(set(&[1]), set(&[])), ms(0));
    agent
}

/// Lets time pass, in which the peer of each disk is heard, and returns what the controller does.
fn operations_until(agent: &mut Agent, disks: &[u64], from: u64, to: u64) -> Vec<Action> {
    for now in (from..=to).step_by(100) {
        disks.iter().for_each(|disk| agent.mark_heard(DiskId(*disk), ms(now)));
        agent.tick(ms(now));
    }
    operations(agent)
}

/// A later incarnation would replace the real one in the metadata, and then no restart of the node would
/// help.
#[test]
fn forged_incarnation_replaces_neither_link_nor_member() {
    let mut agent = controller();
    link(&mut agent, 2, ms(0));
    let forged = [
        (incarnation(u64::MAX), "x:1"),
        (incarnation(u64::MAX), "b:1"),
        (identity(2), "x:1"),
        (Identity { disk: DiskId(999), ..incarnation(9) }, "x:1"),
        (Identity { node: NodeId(9), ..incarnation(9) }, "x:1"),
    ];
    for (peer, address) in forged {
        assert_eq!(claim(&mut agent, peer, address, ms(10)), LinkCheck::Unverified, "{peer:?} at {address}");
        assert_eq!(dial(&mut agent, peer, "x:1", ms(10)), LinkCheck::Unverified, "{peer:?}");
    }
    assert_eq!(operations_until(&mut agent, &[102, 999], 100, 1000), []);
    assert!(agent.is_current(DiskId(102), Incarnation(1)));
    let lease = agent.handle_heartbeat(DiskId(102), &LinkHeartbeat { number: 1, epoch: Epoch(1) }, ms(1000));
    assert!(lease.granted);
}

#[test]
fn restarted_node_is_accepted_once_it_answers_at_its_address() {
    let mut agent = controller();
    link(&mut agent, 2, ms(0));
    for by_this_node in [true, false] {
        agent.handle_link_closed(DiskId(102), Incarnation(1), by_this_node, ms(10));
    }
    // While the node is down, another process claims to be its next incarnation.
    assert_eq!(claim(&mut agent, incarnation(9), "b:1", ms(20)), LinkCheck::Unverified);
    let addresses: Vec<_> = agent.addresses_on_record(&incarnation(2)).into_iter().collect();
    assert_eq!(addresses, ["b:1"]);
    assert_eq!(claim(&mut agent, incarnation(2), "b:1", ms(30)), LinkCheck::Unverified);
    assert_eq!(dial(&mut agent, incarnation(2), "b:1", ms(40)), BY_ADDRESS);
    assert_eq!(claim(&mut agent, incarnation(2), "b:1", ms(50)), BY_ADDRESS);
    assert_eq!(claim(&mut agent, incarnation(9), "b:1", ms(60)), LinkCheck::Unverified);
    assert_eq!(claim(&mut agent, identity(2), "b:1", ms(60)), LinkCheck::Obsolete);
    let joined = Action::Propose(Batch { if_epoch: None, ops: vec![join(2, 2, 102)] });
    assert_eq!(operations_until(&mut agent, &[102], 100, 400), [joined]);
}

/// Without TLS, only an operator can say that a node has moved.
#[test]
fn moved_node_is_accepted_at_an_address_of_the_configuration() {
    let mut agent = controller();
    let moved = incarnation(2);
    assert_eq!(dial(&mut agent, moved, "c:1", ms(0)), LinkCheck::Unverified);
    let configured = |link| PeerLink { configured: true, ..link };
    agent.handle_link_opened(&configured(dialled(&moved, "c:1")), None, ms(0));
    agent.handle_link_opened(&configured(accepted(&moved, "c:1")), Some(&hello(moved, "c:1")), ms(0));
    // The earlier process may still run with a copy of the disk, so it has to be fenced and removed first.
    let joins = |action: &Action| {
        let Action::Propose(batch) = action else { return false };
        matches!(batch.ops[..], [Op::Join { .. }])
    };
    assert!(!operations_until(&mut agent, &[102], 100, 200).iter().any(joins));
    agent.handle_metadata(metadata(&[&[join(1, 1, 101), join(2, 1, 102)], &[remove(2)]]), ms(200));
    let proposed = operations_until(&mut agent, &[102], 300, 500);
    let [Action::Propose(batch)] = &proposed[..] else { panic!("{proposed:?}") };
    assert!(matches!(&batch.ops[..], [Op::Join { address, .. }] if address == "c:1"), "{batch:?}");
}

/// A claim made before anything is known of the node ends with its connection, or when the node is found.
#[test]
fn claim_to_be_an_unknown_node_yields_to_the_node_itself() {
    let mut agent = agent();
    assert_eq!(claim(&mut agent, incarnation(9), "x:1", ms(0)), LinkCheck::Accepted(Verification::None));
    assert_eq!(claim(&mut agent, identity(2), "b:1", ms(1)), LinkCheck::Obsolete);
    agent.handle_link_closed(DiskId(102), Incarnation(9), false, ms(2));
    assert_eq!(claim(&mut agent, identity(2), "b:1", ms(3)), LinkCheck::Accepted(Verification::None));
    assert_eq!(claim(&mut agent, incarnation(9), "x:1", ms(4)), LinkCheck::Accepted(Verification::None));
    assert_eq!(dial(&mut agent, identity(2), "b:1", ms(5)), BY_ADDRESS);
    assert_eq!(claim(&mut agent, incarnation(9), "x:1", ms(6)), LinkCheck::Unverified);
}

/// The peer answered at an address of its own while the cluster did not know that node yet.
#[test]
fn earlier_verification_does_not_replace_a_node_that_has_joined_since() {
    let mut agent = agent();
    let forged = Identity { disk: DiskId(999), ..incarnation(9) };
    assert_eq!(dial(&mut agent, forged, "x:1", ms(0)), BY_ADDRESS);
    assert_eq!(claim(&mut agent, forged, "x:1", ms(0)), BY_ADDRESS);
    let left = [Op::Remove { node: NodeId(2), incarnation: Incarnation(1), reason: Departure::Failed }];
    agent.handle_metadata(metadata(&[&[join(1, 1, 101), join(2, 1, 102)], &left]), ms(0));
    agent.handle_raft_state(as_controller(set(&[1]), set(&[])), ms(0));
    assert_eq!(operations_until(&mut agent, &[999], 100, 1000), []);
}
