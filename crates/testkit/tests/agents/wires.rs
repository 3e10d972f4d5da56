//! Simulated connections: messages arrive in order, late, after a network cut ends, or never.

use super::log::Log;
use super::world::{CLUSTER, Event, MS, World, tell};
use multibeam_cluster::metadata::ClusterMetadata;
use multibeam_cluster::{
    Agent, Contact, FenceRequest, FenceTarget, FenceVote, HandshakeVerdict, LinkCheck, LinkReport, PeerLink,
    PeerStatus,
};
use multibeam_model::{Replica, Time};
use multibeam_wire::link::{DiskId, Identity, Lease, LinkHeartbeat, LinkHello, LinkPurpose};
use std::collections::VecDeque;
use std::sync::Arc;

#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "about half of all messages are of the largest kind")]
pub(crate) enum Message {
    Heartbeat(LinkHeartbeat),
    Lease(Lease),
    State(Arc<ClusterMetadata>),
    Append { term: u64, log: Log, commit: usize, sent: Time },
    Appended { term: u64, accepted: bool, has: usize, sent: Time },
    RequestFences(Vec<FenceRequest>),
    FenceVotes { votes: Vec<(FenceTarget, FenceVote)>, pending: Vec<FenceTarget> },
    SignedOff,
    CleanLinkReport,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Dialler,
    Acceptor,
}

impl Side {
    pub(crate) fn index(self) -> usize {
        self as usize
    }

    fn other(self) -> Self {
        match self {
            Self::Dialler => Self::Acceptor,
            Self::Acceptor => Self::Dialler,
        }
    }
}

pub(crate) struct Connection {
    /// Machines by [`Side`], as in all fields.
    pub ends: [usize; 2],
    open: [bool; 2],
    identities: [Identity; 2],
    /// Messages on their way to each side, with their time of arrival.
    queues: [VecDeque<(u64, Message)>; 2],
}

impl World {
    /// Dials each machine that there is no connection to, and schedules the next attempt.
    pub(crate) fn dial(&mut self, at: usize) -> Result<(), String> {
        for to in 0..self.machines.len() {
            self.dial_one(at, to)?;
        }
        if let Some(process_id) = self.process(at).map(|process| process.process_id) {
            let when = self.now + self.rng.between(30 * MS, 120 * MS);
            self.at(when, Event::Dial(at, process_id));
        }
        Ok(())
    }

    fn dial_one(&mut self, at: usize, to: usize) -> Result<(), String> {
        let reached =
            at != to && !self.cut[at][to] && !self.cut[to][at] && self.machines[to].paused_until <= self.now;
        let idle = |world: &Self| {
            world.machines[at].process.as_ref().is_some_and(|process| process.dialled[to].is_none())
        };
        if !reached || !idle(self) {
            return Ok(());
        }
        let (dialler_now, acceptor_now) = (self.clock(at), self.clock(to));
        let [Some(dialler), Some(acceptor)] = [&self.machines[at].process, &self.machines[to].process] else {
            return Ok(());
        };
        if dialler.signed_off || acceptor.signed_off {
            return Ok(());
        }
        let identities = [dialler.agent.handshake_identity(), acceptor.agent.handshake_identity()];
        let verdicts =
            [dialler.agent.check_peer(&identities[1], true), acceptor.agent.check_peer(&identities[0], true)];
        if verdicts.iter().any(|verdict| matches!(verdict, HandshakeVerdict::Refused(_))) {
            return Ok(());
        }
        let addresses = [at, to].map(|machine| format!("10.0.0.{machine}:7500"));
        let link = |side: Side| PeerLink {
            peer: &identities[side.other().index()],
            address: &addresses[side.other().index()],
            dialled: side == Side::Dialler,
            certified: true,
            configured: false,
            is_address_vacated: true,
        };
        // A node tries again once the connection to the earlier process has ended.
        if dialler.agent.check_link(&link(Side::Dialler), dialler_now) == LinkCheck::Contested
            || acceptor.agent.check_link(&link(Side::Acceptor), acceptor_now) == LinkCheck::Contested
        {
            return Ok(());
        }
        let name = self.unique();
        let connection = Connection {
            ends: [at, to],
            open: [true, true],
            identities,
            queues: [VecDeque::new(), VecDeque::new()],
        };
        self.connections.insert(name, connection);
        let hello = LinkHello {
            identity: identities[0],
            purpose: LinkPurpose::Control,
            address: &addresses[0],
            clients: "",
            weight: 1,
            store: Default::default(),
            zone: "",
            cluster_name: "",
        };
        for (end, verdict) in [at, to].into_iter().zip(verdicts) {
            if let (HandshakeVerdict::Adopt(_), Some(process)) = (verdict, self.process(end)) {
                process.agent.set_cluster(CLUSTER);
            }
        }
        if let Some(process) = self.process(to) {
            let before = process.accepted[at].replace(name);
            process.agent.handle_link_opened(&link(Side::Acceptor), Some(&hello), acceptor_now);
            if let Some(before) = before {
                self.shut(before, Side::Acceptor);
            }
        }
        if let Some(process) = self.process(at) {
            process.dialled[to] = Some(name);
            process.agent.handle_link_opened(&link(Side::Dialler), None, dialler_now);
        }
        self.drive(to)?;
        self.drive(at)
    }

    /// Sends on the connection that this machine dialled.
    pub(crate) fn request(&mut self, at: usize, to: DiskId, message: Message) {
        let Some(peer) = self.machine_with_disk(to) else { return };
        let connection = self.process(at).and_then(|process| process.dialled[peer]);
        if let Some(connection) = connection {
            self.send(connection, Side::Acceptor, message);
        }
    }

    /// Sends on any connection to that machine.
    pub(crate) fn send_to_peer(&mut self, at: usize, to: DiskId, message: Message) {
        let Some(peer) = self.machine_with_disk(to) else { return };
        let Some(process) = self.process(at) else { return };
        if let Some(connection) = process.accepted[peer] {
            self.send(connection, Side::Dialler, message);
        } else if let Some(connection) = process.dialled[peer] {
            self.send(connection, Side::Acceptor, message);
        }
    }

    /// Answers on the connection that a request arrived on.
    pub(crate) fn answer(&mut self, connection: u64, at: usize, message: Message) {
        let Some(known) = self.connections.get(&connection) else { return };
        let to = if known.ends[0] == at { Side::Acceptor } else { Side::Dialler };
        self.send(connection, to, message);
    }

    fn send(&mut self, name: u64, to: Side, message: Message) {
        let Some(connection) = self.connections.get(&name) else { return };
        if !connection.open[to.other().index()] {
            return;
        }
        let ends = connection.ends;
        let due = self.now + self.delay(ends[to.other().index()], ends[to.index()]);
        let Some(connection) = self.connections.get_mut(&name) else { return };
        let queue = &mut connection.queues[to.index()];
        let due = queue.back().map_or(due, |(last, _)| due.max(*last));
        queue.push_back((due, message));
        if queue.len() == 1 {
            self.at(due, Event::Deliver(name, to));
        }
    }

    pub(crate) fn deliver(&mut self, name: u64, to: Side) -> Result<(), String> {
        let Some(connection) = self.connections.get(&name) else { return Ok(()) };
        let (sender, receiver) = (connection.ends[to.other().index()], connection.ends[to.index()]);
        if self.cut[sender][receiver] {
            let again = self.now + self.rng.between(5 * MS, 25 * MS);
            self.at(again, Event::Deliver(name, to));
            return Ok(());
        }
        let Some(connection) = self.connections.get_mut(&name) else { return Ok(()) };
        if !connection.open[to.index()] {
            connection.queues[to.index()].clear();
            if connection.open[to.other().index()] && !self.cut[receiver][sender] {
                self.at(self.now + 200, Event::Closed(name, to.other()));
            }
            return Ok(());
        }
        let message = connection.queues[to.index()].pop_front();
        let next = connection.queues[to.index()].front().map(|(due, _)| *due);
        let from = connection.identities[to.other().index()];
        if let Some(next) = next {
            self.at(next, Event::Deliver(name, to));
        }
        let Some((_, message)) = message else { return Ok(()) };
        let current = self
            .process(receiver)
            .is_some_and(|process| process.agent.is_current(from.disk, from.incarnation));
        if !current {
            return self.close(name, to);
        }
        self.receive(receiver, name, &from, message)?;
        self.drive(receiver)
    }

    fn receive(&mut self, at: usize, name: u64, from: &Identity, message: Message) -> Result<(), String> {
        let now = self.clock(at);
        let Some(process) = self.process(at) else { return Ok(()) };
        match message {
            Message::Heartbeat(heartbeat) => {
                let lease = process.agent.handle_heartbeat(from.disk, &heartbeat, now);
                self.oracle.granted(&self.machines[at], from.node, &lease)?;
                self.answer(name, at, Message::Lease(lease));
            }
            Message::Lease(lease) => process.agent.handle_lease(from.disk, &lease, now),
            Message::State(metadata) => {
                process.agent.mark_heard(from.disk, now);
                process.agent.handle_metadata(metadata, now);
            }
            Message::Append { term, log, commit, sent } => {
                process.agent.mark_heard(from.disk, now);
                self.append(at, name, term, log, commit, sent)?;
            }
            Message::Appended { term, accepted, has, sent } => {
                process.agent.mark_heard(from.disk, now);
                self.appended(at, from.disk, term, accepted, has, sent)?;
            }
            Message::RequestFences(wanted) => {
                process.agent.mark_heard(from.disk, now);
                self.handle_fence_requests(at, &wanted, Some(name));
            }
            Message::FenceVotes { votes, pending } => {
                process.agent.mark_heard(from.disk, now);
                if votes.iter().any(|(_, vote)| matches!(vote, FenceVote::Cast { .. })) {
                    tell!(self, "{at} receives fencing votes of {:?}: {votes:?}", from.disk);
                }
                if let Some(process) = self.process(at) {
                    process.agent.handle_fence_votes(from.disk, &votes, &pending, now);
                }
            }
            Message::CleanLinkReport => {
                let from = Replica { node: from.node, incarnation: from.incarnation };
                process.agent.handle_link_report(from, LinkReport::default(), now);
            }
            Message::SignedOff => process.agent.handle_peer_sign_off(from.node, from.incarnation, now),
        }
        Ok(())
    }

    /// Closes connections to silent peers and to earlier incarnations.
    pub(crate) fn close_silent(&mut self, at: usize, now: Time) -> Result<(), String> {
        let Some(process) = self.process(at) else { return Ok(()) };
        let ends = process.dialled.iter().map(|end| (*end, Side::Dialler));
        let ends: Vec<_> = ends.chain(process.accepted.iter().map(|end| (*end, Side::Acceptor))).collect();
        for (end, side) in ends {
            let Some(name) = end else { continue };
            let Some(connection) = self.connections.get(&name) else { continue };
            let peer = connection.identities[side.other().index()];
            let over = |agent: &Agent| {
                let silent = |of: &PeerStatus| of.disk == peer.disk && of.contact == Contact::Silent;
                !agent.is_current(peer.disk, peer.incarnation) || agent.peers(now).any(|of| silent(&of))
            };
            if self.process(at).is_some_and(|process| over(&process.agent)) {
                self.close(name, side)?;
            }
        }
        Ok(())
    }

    /// Closes one side of a connection.
    pub(crate) fn close(&mut self, name: u64, side: Side) -> Result<(), String> {
        let Some(connection) = self.connections.get(&name) else { return Ok(()) };
        if !connection.open[side.index()] {
            return Ok(());
        }
        let (at, peer) = (connection.ends[side.index()], connection.ends[side.other().index()]);
        let identity = connection.identities[side.other().index()];
        self.end(name, side, true);
        let now = self.clock(at);
        let Some(process) = self.process(at) else { return Ok(()) };
        let end = match side {
            Side::Dialler => &mut process.dialled[peer],
            Side::Acceptor => &mut process.accepted[peer],
        };
        if *end == Some(name) {
            *end = None;
            process.agent.handle_link_closed(identity.disk, identity.incarnation, side == Side::Dialler, now);
        }
        self.drive(at)
    }

    /// Closes one side without telling its agent. `notify`: the other side learns of it.
    pub(crate) fn end(&mut self, name: u64, side: Side, notify: bool) {
        self.shut(name, side);
        let Some(connection) = self.connections.get(&name) else { return };
        let (at, peer) = (connection.ends[side.index()], connection.ends[side.other().index()]);
        if notify && connection.open[side.other().index()] && !self.cut[at][peer] {
            let when = self.now + self.delay(at, peer);
            self.at(when, Event::Closed(name, side.other()));
        }
    }

    fn shut(&mut self, name: u64, side: Side) {
        if let Some(connection) = self.connections.get_mut(&name) {
            connection.open[side.index()] = false;
            if connection.open == [false, false] {
                self.connections.remove(&name);
            }
        }
    }
}
