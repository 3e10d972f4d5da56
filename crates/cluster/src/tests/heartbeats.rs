//! Which nodes exchange heartbeats.

use super::*;
use crate::Contact;
use multibeam_wire::link::LinkHeartbeat;
use std::time::Duration;

/// Nodes that get a heartbeat at that time.
fn heartbeats(agent: &mut Agent, now: Time) -> Vec<u64> {
    agent.tick(now);
    let outputs = std::iter::from_fn(|| agent.poll_output());
    let to = |output| if let Output::Heartbeat { to, .. } = output { Some(to.0 - 100) } else { None };
    outputs.filter_map(to).collect()
}

fn contact(agent: &Agent, node: u64, now: Time) -> Contact {
    agent.peers(now).find(|status| status.peer.node == NodeId(node)).unwrap().contact
}

fn joins(count: u64) -> Vec<Op> {
    (1..=count).map(|node| join(node, 1, 100 + node)).collect()
}

#[test]
fn heartbeats_are_sent_at_multiples_of_their_interval() {
    let mut agent = agent();
    link(&mut agent, 2, ms(0));
    for (now, is_due, next) in [(30, true, 100), (99, false, 100), (104, true, 200), (450, true, 500)] {
        assert_eq!(heartbeats(&mut agent, ms(now)) == [2], is_due, "at {now} ms");
        assert_eq!(agent.next_tick(ms(now)), ms(next));
    }
}

/// Node 2 has the only vote.
#[test]
fn members_without_a_vote_send_each_other_no_heartbeats() {
    let members = joins(4);
    let removed = [Op::Remove { node: NodeId(4), incarnation: Incarnation(1), reason: Departure::Failed }];
    let mut agent = agent();
    agent.handle_metadata(metadata(&[&members]), ms(0));
    for node in 2..=4 {
        link(&mut agent, node, ms(0));
    }
    let raft = RaftState { is_controller: false, ..as_controller(set(&[2]), set(&[])) };
    agent.handle_raft_state(raft, ms(0));
    assert_eq!(heartbeats(&mut agent, ms(100)), [2]);
    assert_eq!(agent.watched(), [DiskId(102)]);
    assert_eq!(contact(&agent, 2, ms(5000)), Contact::Silent);
    assert_eq!(contact(&agent, 4, ms(5000)), Contact::Alive);

    // A node that was removed is watched until its connections are closed.
    agent.handle_metadata(metadata(&[&members, &removed]), ms(150));
    assert_eq!(heartbeats(&mut agent, ms(200)), [2, 4]);
    assert_eq!(contact(&agent, 4, ms(300)), Contact::Alive);
    assert_eq!(contact(&agent, 4, ms(600)), Contact::Silent);

    // A node that has been without a lease for long asks everybody, because the voters may have changed.
    assert_eq!(heartbeats(&mut agent, ms(5000)), [2, 4]);
    assert!(agent.is_isolated());
    assert_eq!(heartbeats(&mut agent, ms(5100)), [2, 3, 4]);
}

/// Node 1 has the only vote. Members ask it for leases, so it hears them anyway.
#[test]
fn voter_sends_members_no_heartbeats() {
    let members = joins(3);
    let mut agent = agent();
    agent.handle_metadata(metadata(&[&members]), ms(0));
    link(&mut agent, 2, ms(0));
    link(&mut agent, 3, ms(0));
    let raft = RaftState { is_controller: false, ..as_controller(set(&[1]), set(&[])) };
    agent.handle_raft_state(raft, ms(0));
    assert_eq!(heartbeats(&mut agent, ms(0)), [2, 3], "the voter does not know the lease of node 2");
    let lease = Lease {
        pending: VoterSet::default(),
        wall_ms: 0,
        number: 1,
        granted: false,
        incarnation: Incarnation(1),
        voters: Voters::default(),
        epoch: Epoch(0),
        lease_ms: 400,
        consensus: Default::default(),
    };
    agent.handle_lease(DiskId(102), &lease, ms(50));
    assert_eq!(heartbeats(&mut agent, ms(100)), [3], "node 3 has not answered");

    // The connection that node 1 dialled ends only with the other one.
    let is_silent = |agent: &Agent, node: u64, dialled, now| {
        agent.is_silent(DiskId(100 + node), dialled, ms(50), ms(now))
    };
    for now in (150..=1000_u64).step_by(50) {
        agent.handle_heartbeat(DiskId(102), &LinkHeartbeat { number: 1, epoch: Epoch(0) }, ms(now));
    }
    assert!(is_silent(&agent, 3, true, 1000));
    assert!(!is_silent(&agent, 2, true, 1000));
    assert!(is_silent(&agent, 2, false, 1000), "heartbeats of node 2 came on another connection");
    assert!(is_silent(&agent, 2, true, 1350));
}

/// Node 2 has the only vote, and grants leases up to heartbeat 60.
#[test]
fn member_defers_input_only_while_it_is_idle_and_its_lease_is_long() {
    let members = joins(3);
    let mut agent = agent();
    agent.handle_metadata(metadata(&[&members]), ms(0));
    link(&mut agent, 2, ms(0));
    link(&mut agent, 3, ms(0));
    let voters = as_controller(set(&[2]), set(&[])).voters;
    let epoch = Epoch(agent.metadata().epoch());
    let mut deferred = Vec::new();
    for number in 1..=70 {
        let now = ms(100 * number);
        agent.tick(now);
        let is_deferred = agent.defer_input(now) == Some(ms(100 * number + 100));
        deferred.extend(is_deferred.then_some(number));
        if number <= 60 {
            let lease = Lease {
                pending: VoterSet::default(),
                number,
                granted: true,
                incarnation: Incarnation(1),
                voters,
                epoch,
                lease_ms: 400,
                wall_ms: 0,
                consensus: Default::default(),
            };
            agent.handle_lease(
                DiskId(102),
                &lease,
                now + Duration::from_millis(if is_deferred { 99 } else { 1 }),
            );
        }
        if number == 35 {
            agent.handle_link_closed(DiskId(103), Incarnation(1), true, now);
        }
    }
    assert!(deferred.into_iter().eq((21..32).chain(33..=35).chain(56..=62)));
    assert_eq!(agent.peers(ms(6000)).next().unwrap().peer.round_trip, Some(Duration::from_millis(1)));
}

#[test]
fn own_pause_detector_is_not_silence_of_a_peer() {
    let silent_at = |pauses: &[(u64, u64)]| {
        let mut agent = agent();
        link(&mut agent, 2, ms(0));
        let is_running = |now: &u64| !pauses.iter().any(|(from, to)| (from..to).contains(&now));
        (0..).step_by(100).filter(is_running).find(|now| {
            // Other input may be handled before the tick.
            let before_tick = agent.is_silent(DiskId(102), true, ms(0), ms(*now));
            agent.tick(ms(*now));
            let _ = agent.next_tick(ms(*now));
            assert_eq!(before_tick, contact(&agent, 2, ms(*now)) == Contact::Silent);
            before_tick
        })
    };
    assert_eq!(silent_at(&[]), Some(400));
    assert_eq!(silent_at(&[(100, 700)]), Some(1000));
    assert_eq!(silent_at(&[(100, 700), (800, 1400)]), Some(1400), "only the last one is excused");
}
