//! Dials other nodes: the addresses of the configuration, of all members and voters, and of linked peers.
//! Each address has a task for the control connection and one for the data connection, and a third one that
//! looks up its name.

use super::connection::{self, Ended, Established};
use super::handshake::{self, HandshakeError};
use super::{ControlPlane, DIALS_MAX, DialTarget, Stream, names};
use crate::peer::link_tls::MaybeTls;
use crate::platform::Platform;
use multibeam_wire::link::{DiskId, LinkPurpose};
use smol_str::SmolStr;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Time to connect, and again for each half of the handshake. Each of them takes one round trip.
const DIAL_MAX: Duration = Duration::from_secs(1);

/// Time after which the next address of a name is tried beside one that does not answer, as in RFC 8305.
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);

/// First pause after a failed dial. It doubles up to [`PAUSE_MAX`], which lets a restarted node be linked
/// again within a few heartbeats.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Pause after either side rejected the other: an operator has to intervene.
const PAUSE_REJECTED: Duration = Duration::from_secs(2);

/// Pause after an address has led to this node. It is usually another name of this node. But the name of
/// another node also leads here for a while if this node has got its former IP address, so the address is
/// never given up.
const PAUSE_OWN: Duration = Duration::from_secs(10);

/// Dials addresses at which a peer has to prove that it has this disk, until [`end_verification`].
pub(super) fn start_verification<C: ControlPlane>(control: &C, disk: DiskId, addresses: &BTreeSet<SmolStr>) {
    let proofs = addresses.iter().map(|address| (address.clone(), disk));
    control.links().table.borrow_mut().proofs.extend(proofs);
    update_targets(control);
    let links = control.links().table.borrow();
    addresses.iter().for_each(|address| links.dial_now(address));
}

pub(super) fn end_verification<C: ControlPlane>(control: &C, disk: DiskId, addresses: &BTreeSet<SmolStr>) {
    let mut links = control.links().table.borrow_mut();
    for address in addresses {
        if let Some(at) = links.proofs.iter().position(|(other, of)| other == address && *of == disk) {
            links.proofs.swap_remove(at);
        }
    }
}

/// Starts dialling addresses that are wanted now, and stops dialling those that are not any more.
pub(crate) fn update_targets<C: ControlPlane>(control: &C) {
    if !control.links().settings.is_configured() {
        return;
    }
    let mut wanted = wanted(control);
    let mut links = control.links().table.borrow_mut();
    links.targets.retain(|address, target| {
        let expected = wanted.remove(address);
        let Some(expected) = expected else {
            target.stop();
            return false;
        };
        // The address has led to this node, but now another one is expected there, so its long pause ends.
        if !expected.is_empty() && target.is_own.take() {
            target.due.notify_one();
        }
        *target.expected.borrow_mut() = expected;
        // An unexpected node answers at this address, so its name is looked up again. The name has led to
        // another node than expected. If it resolves to another IP address now, this connection is closed.
        if target.misdirected_to().is_some() {
            target.name.refresh();
        }
        true
    });
    for (address, expected) in wanted {
        if links.targets.len() >= DIALS_MAX {
            break;
        }
        let target = Rc::new(DialTarget { name: links.names.name(&address), ..DialTarget::default() });
        if target.name.start_task() {
            control.links().platform.spawn(names::look_up(
                control.clone(),
                address.clone(),
                Rc::clone(&target.name),
            ));
        }
        target.wanted.set(true);
        *target.expected.borrow_mut() = expected;
        links.targets.insert(address.clone(), Rc::clone(&target));
        for purpose in [LinkPurpose::Control, LinkPurpose::Data] {
            let dialler = Dialler {
                control: control.clone(),
                address: address.clone(),
                target: Rc::clone(&target),
                purpose,
            };
            control.links().platform.spawn(dialler.run());
        }
    }
}

/// Addresses to dial, each with the disks expected there. The list of disks is empty for an address that only
/// the configuration names.
fn wanted<C: ControlPlane>(control: &C) -> BTreeMap<String, Vec<DiskId>> {
    let settings = &control.links().settings;
    let agent = control.agent().borrow();
    let own = agent.node_identity();
    let configured = settings.initial_voters.iter().chain(&settings.join);
    let mut wanted: BTreeMap<String, Vec<DiskId>> =
        configured.map(|address| (address.clone(), Vec::new())).collect();
    let mut add = |address: &str, disk| wanted.entry(address.to_owned()).or_default().push(disk);
    for (_, member) in agent.metadata().members().iter().filter(|(node, _)| **node != own.node) {
        add(&member.address, member.disk);
    }
    // Voters are dialled even if their nodes are not members: without a majority of them the cluster can't
    // change.
    for disk in agent.voters().all().filter(|disk| *disk != own.disk) {
        if let Some(address) = agent.metadata().address_of(disk) {
            add(address, disk);
        }
    }
    for status in agent.peers(control.links().platform.now()) {
        if status.peer.is_linked() && !status.peer.address.is_empty() {
            add(&status.peer.address, status.disk);
        }
    }
    for (address, disk) in &control.links().table.borrow().proofs {
        let expected = wanted.entry(address.to_string()).or_default();
        // The name of a former member may still lead to another node. It is only looked up again if a node is
        // expected there.
        if expected.is_empty() {
            expected.push(*disk);
        }
    }
    wanted.remove(own.address.as_str());
    wanted.retain(|address, _| settings.may_dial(address));
    wanted
}

impl DialTarget {
    fn stop(&self) {
        self.wanted.set(false);
        self.changed.notify_one();
    }

    /// Where the control connection leads, if another node answers there than the expected ones: it may have
    /// got the former IP address of the name.
    pub(super) fn misdirected_to(&self) -> Option<SocketAddr> {
        let disk = self.disk.get()?;
        let expected = self.expected.borrow();
        self.connected_to.get().filter(|_| !expected.is_empty() && !expected.contains(&disk))
    }
}

/// How an attempt to keep a link has ended.
#[derive(Clone, Copy)]
enum AttemptEnd {
    /// A connection was established, and has logged its own end.
    Disconnected,
    /// The dial has failed, and the next one may succeed.
    Unreachable,
    /// The dial has failed, and so will the next ones until an operator intervenes.
    Blocked,
}

/// Keeps one connection to an address.
struct Dialler<C: ControlPlane> {
    control: C,
    address: String,
    target: Rc<DialTarget>,
    purpose: LinkPurpose,
}

impl<C: ControlPlane> Dialler<C> {
    /// Dials again after each end of the connection, as long as the address is wanted.
    async fn run(self) {
        let mut pause = PAUSE_MIN;
        while self.wait_until_due().await {
            let dialled = self.dial().await;
            if self.purpose == LinkPurpose::Control
                && dialled.is_err()
                && !self.target.has_failed.replace(true)
            {
                // A peer may wait to take the place of the node at this address.
                self.control.progress().notify_waiters();
            }
            let (last_error, end) = match dialled {
                Ok((ended, lasted)) => {
                    pause = self.pause_after(&ended, lasted, pause);
                    (ended.to_string(), AttemptEnd::Disconnected)
                }
                // The address leads to this node, and no other one is expected there, so that is no failure.
                Err(error) if error.is_itself() && self.target.expected.borrow().is_empty() => {
                    self.target.is_own.set(true);
                    *self.target.last_error.borrow_mut() = None;
                    self.pause(PAUSE_OWN).await;
                    continue;
                }
                Err(error) => {
                    self.control.links().counters.borrow_mut().dials_failed += 1;
                    let rejected = matches!(
                        error,
                        HandshakeError::RejectedByPeer(_)
                            | HandshakeError::Rejected(_)
                            | HandshakeError::Unverified(_)
                    );
                    pause = if rejected { PAUSE_REJECTED } else { (pause * 2).min(PAUSE_MAX) };
                    let end = if error.is_lasting() { AttemptEnd::Blocked } else { AttemptEnd::Unreachable };
                    (error.to_string(), end)
                }
            };
            if self.purpose == LinkPurpose::Control {
                self.log_failure(&last_error, end);
                *self.target.last_error.borrow_mut() = Some(last_error);
            }
            self.pause(self.jittered(pause)).await;
        }
    }

    /// Ends early, but not before [`PAUSE_MIN`], if the dial is due.
    async fn pause(&self, pause: Duration) {
        let platform = &self.control.links().platform;
        platform.sleep(pause.min(PAUSE_MIN)).await;
        tokio::select! {
            biased;
            () = self.due() => {}
            () = platform.sleep(pause.saturating_sub(PAUSE_MIN)) => {}
        }
    }

    /// Ends when the connection should be dialled at once.
    async fn due(&self) {
        match self.purpose {
            LinkPurpose::Control => self.target.due.notified().await,
            LinkPurpose::Data => self.target.changed.notified().await,
        }
    }

    /// Logs why a dial failed, unless the last one failed the same way.
    fn log_failure(&self, error: &str, end: AttemptEnd) {
        if self.target.last_error.borrow().as_deref() == Some(error) {
            return;
        }
        let node = &self.control.links().node;
        let address = &self.address;
        match end {
            AttemptEnd::Blocked => {
                tracing::warn!(%node, %address, error, "can't establish a link with a node")
            }
            AttemptEnd::Unreachable => tracing::info!(%node, %address, error, "can't reach a node"),
            AttemptEnd::Disconnected => {}
        }
    }

    /// The pause before the next dial, after a connection that was established for `lasted`. One that ends
    /// soon counts like a failed dial, and doubles the previous `pause`.
    fn pause_after(&self, ended: &Ended, lasted: Duration, pause: Duration) -> Duration {
        if ended.is_lasting() {
            PAUSE_REJECTED
        } else if lasted >= self.control.links().settings.times.silent_after {
            PAUSE_MIN
        } else {
            (pause * 2).min(PAUSE_MAX)
        }
    }

    /// Waits until a dial makes sense. `false`: the address is not wanted any more.
    async fn wait_until_due(&self) -> bool {
        while self.target.wanted.get() {
            let (has_other, peer) = {
                let links = self.control.links().table.borrow();
                (links.has_other_link(&self.target, self.purpose), links.at(&self.address))
            };
            let is_due = match self.purpose {
                LinkPurpose::Control => true,
                // The data connection is dialled after the control connection. It serves both directions, so
                // only the node with the lower id dials it.
                LinkPurpose::Data => {
                    peer.is_some_and(|peer| self.control.agent().borrow().node_identity().node < peer.node)
                }
            };
            if !has_other && is_due {
                return true;
            }
            if has_other && self.purpose == LinkPurpose::Control {
                *self.target.last_error.borrow_mut() = None;
            }
            tokio::select! {
                biased;
                () = self.due() => {}
                // A change of the expected nodes is not notified.
                () = self.control.links().platform.sleep(PAUSE_REJECTED), if has_other => {}
            }
        }
        false
    }

    /// A random time between half of the pause and all of it, so that two nodes do not keep dialling each
    /// other at the same time.
    fn jittered(&self, pause: Duration) -> Duration {
        let part = (self.control.links().platform.random() % 512) as u32;
        pause * (512 + part) / 1024
    }

    /// Dials once. Returns how the connection ended and how long it was established.
    async fn dial(&self) -> Result<(Ended, Duration), HandshakeError> {
        let control = &self.control;
        control.links().counters.borrow_mut().dials += 1;
        if self.purpose == LinkPurpose::Control {
            self.target.name.refresh();
        }
        let no_answer = |_| io::Error::other("the name server has not answered yet");
        self.in_time(self.target.name.resolved()).await.map_err(no_answer)??;
        let (stream, at) = self.connect().await?;
        let result = self.secure_and_run(stream, at).await;
        if result.is_err() {
            // The next dial tries the other IP addresses of the name first.
            self.target.name.failed_at(at);
        }
        result
    }

    /// Performs the TLS handshake if links are encrypted, and runs the connection. `at` is the IP address and
    /// port that `stream` leads to.
    async fn secure_and_run(
        &self,
        stream: Stream<C>,
        at: SocketAddr,
    ) -> Result<(Ended, Duration), HandshakeError> {
        let control = &self.control;
        match control.links().tls() {
            None => self.run_connection(MaybeTls::Plain(stream), at).await,
            Some(tls) => {
                // If the peer rejects this node's certificate, the first read reports it.
                let host = self.address.rsplit_once(':').map_or(self.address.as_str(), |(host, _)| host);
                let host = host.trim_start_matches('[').trim_end_matches(']');
                let secured = self.in_time(tls.dial(stream, host)).await??;
                control.links().counters.borrow_mut().count_tls_handshake(&secured);
                let exchanged = self.run_connection(MaybeTls::Tls(Box::new(secured)), at).await;
                exchanged.map_err(|error| error.of_tls(&format!("the node at {host}")))
            }
        }
    }

    /// Connects, and starts again if the dial becomes due meanwhile, because the system repeats a packet that
    /// was lost while the peer was down only after a second. A forged LINK_HELLO also makes the dial due. So
    /// the second attempt is never cancelled, and further ones run concurrently with it.
    async fn connect(&self) -> Result<(Stream<C>, SocketAddr), HandshakeError> {
        tokio::select! {
            biased;
            stream = self.in_time(self.connect_once()) => return Ok(stream??),
            () = self.due() => {}
        }
        tokio::select! {
            biased;
            stream = self.in_time(self.connect_once()) => Ok(stream??),
            stream = self.connect_when_due() => Ok(stream),
        }
    }

    /// Replaces the current attempt each time the dial becomes due, at most once per [`PAUSE_MIN`].
    async fn connect_when_due(&self) -> (Stream<C>, SocketAddr) {
        let platform = &self.control.links().platform;
        let due_again = async || {
            platform.sleep(PAUSE_MIN).await;
            self.due().await;
        };
        due_again().await;
        loop {
            tokio::select! {
                biased;
                Ok(stream) = self.connect_once() => return stream,
                () = due_again() => {}
            }
        }
    }

    async fn connect_once(&self) -> io::Result<(Stream<C>, SocketAddr)> {
        self.connect_to_any(&self.target.name.addresses()).await
    }

    /// Tries the addresses in their order, and returns the first connection.
    async fn connect_to_any(&self, addresses: &[SocketAddr]) -> io::Result<(Stream<C>, SocketAddr)> {
        let platform = &self.control.links().platform;
        let [first, others @ ..] = addresses else {
            return Err(io::Error::other("the host name does not resolve to an address"));
        };
        let mut attempt = pin!(async { Ok((platform.dial(*first).await?, *first)) });
        if others.is_empty() {
            return attempt.await;
        }
        let mut others = Box::pin(self.connect_to_any(others));
        tokio::select! {
            biased;
            result = &mut attempt => return if result.is_ok() { result } else { others.await },
            () = platform.sleep(NEXT_ADDRESS_AFTER) => {}
        }
        tokio::select! {
            biased;
            result = &mut attempt => if result.is_ok() { result } else { others.await },
            result = &mut others => if result.is_ok() { result } else { attempt.await },
        }
    }

    /// Performs the link handshake, and runs the connection. Returns how it ended, and how long it lasted.
    async fn run_connection(
        &self,
        mut stream: MaybeTls<Stream<C>>,
        at: SocketAddr,
    ) -> Result<(Ended, Duration), HandshakeError> {
        let control = &self.control;
        let established =
            self.in_time(handshake::dial(control, &mut stream, self.purpose, &self.address)).await??;
        let began = control.links().platform.now();
        let ended = match self.purpose {
            LinkPurpose::Control => self.run_control(stream, established, at).await,
            LinkPurpose::Data => self.run_data(stream, established).await,
        };
        Ok((ended, control.links().platform.now().since(began)))
    }

    /// Records which node has answered at the address, and runs the control connection until it ends.
    async fn run_control(
        &self,
        stream: MaybeTls<Stream<C>>,
        established: Established,
        at: SocketAddr,
    ) -> Ended {
        let target = &self.target;
        target.disk.set(Some(established.peer.disk));
        target.is_own.set(false);
        target.has_failed.set(false);
        target.connected_to.set(Some(at));
        // The next dial tries this IP address first.
        target.name.worked_at(at);
        if target.misdirected_to().is_some() {
            target.name.refresh();
        }
        target.changed.notify_one();
        *target.last_error.borrow_mut() = None;
        let ended = connection::run(&self.control, stream, established).await;
        target.connected_to.set(None);
        ended
    }

    /// Runs a data connection. Also returns when the address leads to another node now; the connection then
    /// continues in its own task.
    async fn run_data(&self, stream: MaybeTls<Stream<C>>, established: Established) -> Ended {
        let control = self.control.clone();
        let peer = established.peer.disk;
        let (end, ended) = oneshot::channel();
        self.control.links().platform.spawn(async move {
            let _ = end.send(connection::run(&control, stream, established).await);
        });
        let moved = async {
            while self.target.disk.get().is_none_or(|disk| disk == peer) {
                self.target.changed.notified().await;
            }
        };
        tokio::select! {
            biased;
            ended = ended => ended.unwrap_or(Ended::ByThisNode),
            () = moved => Ended::ByThisNode,
        }
    }

    async fn in_time<T>(&self, work: impl Future<Output = T>) -> Result<T, HandshakeError> {
        let late = || {
            io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {} ms", DIAL_MAX.as_millis()))
        };
        self.control.links().platform.timeout(DIAL_MAX, work).await.ok_or_else(|| late().into())
    }
}
