//! The node's calls, see [`multibeam_node::shard::kernel::Io`].

use super::{ModelSock, STALE_MAX, SocketId, Sockets};
use crate::chooser::Fault;
use multibeam_node::shard::kernel::{Errno, Event, Read, Send, Token};
use std::net::IpAddr;
use std::rc::Rc;

impl Sockets {
    pub(crate) fn take_events(&mut self, out: &mut Vec<Event>) {
        self.counts.calls += 1;
        let count = if self.edges.len() > 1 && self.injects(Fault::FewEdges) {
            1 + self.below(self.edges.len() - 1)
        } else {
            self.edges.len()
        };
        out.extend(self.edges.drain(..count));
        if !self.edges.is_empty()
            && let Some(wake) = &self.wake
        {
            wake();
        }
        if !self.stale.is_empty() && self.injects(Fault::StaleEdge) {
            let token = self.stale[self.below(self.stale.len())];
            self.counts.stale_edges += 1;
            out.push(Event::Socket { token, readable: true, writable: true, ended: false });
        }
        if self.injects(Fault::SpuriousEdge) {
            let tokens: Vec<Token> = self.views().map(|view| view.token).collect();
            if tokens.is_empty() {
                out.push(Event::Accept);
            } else {
                let token = tokens[self.below(tokens.len())];
                out.push(Event::Socket { token, readable: true, writable: true, ended: false });
            }
        }
    }

    pub(crate) fn accept(&mut self) -> Result<(ModelSock, Option<IpAddr>), Errno> {
        self.counts.calls += 1;
        if self.injects(Fault::Interrupted) {
            return Err(Errno::Interrupted);
        }
        // Linux allocates the descriptor before it checks the backlog.
        if self.injects(Fault::OutOfDescriptors) {
            return Err(Errno::OutOfDescriptors);
        }
        let Some(id) = self.backlog.pop_front() else {
            self.accept_armed = true;
            return Err(Errno::Again);
        };
        if self.injects(Fault::Aborted) {
            self.destroy(id);
            return Err(Errno::Aborted);
        }
        if let Some(socket) = self.sockets.get_mut(&id) {
            socket.held = true;
        }
        self.held += 1;
        let address = self.sockets.get(&id).filter(|socket| !socket.reset).map(|socket| socket.from);
        Ok((ModelSock { id, leaks: Rc::clone(&self.leaks), closed: false }, address))
    }

    pub(crate) fn register(&mut self, sock: &ModelSock, token: Token) -> Result<(), Errno> {
        self.counts.calls += 1;
        if self.injects(Fault::RegisterFails) {
            return Err(Errno::OutOfBuffers);
        }
        let Some(socket) = self.sockets.get_mut(&sock.id) else { return Err(Errno::Reset) };
        socket.token = Some(token);
        socket.registered = Some(token);
        socket.read_armed = true;
        self.update_edges(sock.id);
        Ok(())
    }

    pub(crate) fn read(&mut self, sock: &ModelSock, buf: &mut [u8]) -> Result<Read, Errno> {
        self.counts.calls += 1;
        if self.injects(Fault::Interrupted) {
            return Err(Errno::Interrupted);
        }
        let short = self.injects(Fault::ShortRead);
        let Some(socket) = self.sockets.get_mut(&sock.id) else { return Err(Errno::Reset) };
        let available = socket.rx.len().min(buf.len());
        if available == 0 {
            if socket.reset && !socket.reset_reported {
                socket.reset_reported = true;
                return Err(Errno::Reset);
            }
            if socket.peer_ended || socket.reset {
                return Ok(Read { bytes: 0, drained: false });
            }
            socket.read_armed = true;
            return Err(Errno::Again);
        }
        let count = if short { 1 + self.chooser.borrow_mut().below(available) } else { available };
        for (to, from) in buf.iter_mut().zip(socket.rx.drain(..count)) {
            *to = from;
        }
        // As in Linux, a short read means that the socket is empty, except for an end.
        let drained = socket.rx.is_empty() && count < buf.len();
        socket.read_armed |= drained;
        self.update_edges(sock.id);
        self.notify_peer(sock.id);
        Ok(Read { bytes: count, drained })
    }

    pub(crate) fn send(&mut self, batch: &mut [Send<'_, ModelSock>]) {
        assert!(batch.len() <= multibeam_node::shard::kernel::SEND_BATCH_MAX, "a batch of {}", batch.len());
        for at in 0..batch.len() {
            let id = batch[at].sock.id;
            assert!(!batch[..at].iter().any(|entry| entry.sock.id == id), "{id:?} twice in a batch");
            assert!(batch[at].done.is_none(), "the entry of {id:?} is done already");
            assert_eq!(self.sockets[&id].token, Some(batch[at].token), "token of another socket");
            batch[at].done = Some(self.send_one(id, &batch[at].bufs));
        }
    }

    fn send_one(&mut self, id: SocketId, bufs: &[std::io::IoSlice<'_>]) -> Result<usize, Errno> {
        self.counts.calls += 1;
        if self.injects(Fault::Interrupted) {
            return Err(Errno::Interrupted);
        }
        if self.injects(Fault::OutOfBuffers) {
            return Err(Errno::OutOfBuffers);
        }
        let short = self.injects(Fault::ShortWrite);
        let tx_bytes = self.caps.tx_bytes;
        let Some(socket) = self.sockets.get_mut(&id) else { return Err(Errno::Pipe) };
        if socket.reset {
            let reported = std::mem::replace(&mut socket.reset_reported, true);
            return Err(if reported { Errno::Pipe } else { Errno::Reset });
        }
        assert!(!socket.shut, "{id:?} was written to after its shutdown");
        let total: usize = bufs.iter().map(|buf| buf.len()).sum();
        assert!(total > 0, "an empty send");
        let available = total.min(tx_bytes - socket.tx.len());
        if available == 0 {
            socket.write_armed = true;
            return Err(Errno::Again);
        }
        let count = if short { 1 + self.chooser.borrow_mut().below(available) } else { available };
        socket.tx.extend(bufs.iter().flat_map(|buf| buf.iter()).take(count));
        socket.sent += count as u64;
        self.notify_peer(id);
        Ok(count)
    }

    pub(crate) fn buffered_bytes(&self, sock: &ModelSock) -> usize {
        self.sockets.get(&sock.id).map_or(0, |socket| socket.rx.len() + socket.tx.len())
    }

    pub(crate) fn enable_keep_alive(&mut self, sock: &ModelSock) {
        if let Some(socket) = self.sockets.get_mut(&sock.id) {
            socket.has_keep_alive = true;
        }
    }

    pub(crate) fn extend_ack_timeout(&mut self, sock: &ModelSock, timeout: std::time::Duration) {
        if let Some(socket) = self.sockets.get_mut(&sock.id) {
            socket.ack_timeout = Some(timeout);
        }
    }

    pub(crate) fn shutdown(&mut self, sock: &ModelSock) {
        self.counts.calls += 1;
        if let Some(socket) = self.sockets.get_mut(&sock.id) {
            socket.shut = true;
        }
        self.notify_peer(sock.id);
    }

    pub(crate) fn close(&mut self, mut sock: ModelSock) {
        self.counts.calls += 1;
        sock.closed = true;
        self.held -= 1;
        let Some(socket) = self.sockets.get_mut(&sock.id) else { return };
        assert!(socket.held, "{:?} was closed twice", sock.id);
        socket.held = false;
        socket.shut = true;
        if let Some(token) = socket.token.take() {
            self.stale.push_back(token);
            if self.stale.len() > STALE_MAX {
                self.stale.pop_front();
            }
            self.edges.retain(|event| !matches!(event, Event::Socket { token: t, .. } if *t == token));
        }
        if !self.sockets[&sock.id].rx.is_empty() {
            self.counts.destroyed += 1;
            self.destroy(sock.id);
        }
        self.notify_peer(sock.id);
        self.forget(sock.id);
    }

    pub(crate) fn close_with_reset(&mut self, sock: ModelSock) {
        self.destroy(sock.id);
        self.close(sock);
    }

    fn destroy(&mut self, id: SocketId) {
        if let Some(socket) = self.sockets.get_mut(&id) {
            socket.destroyed = true;
            socket.tx.clear();
            socket.rx.clear();
        }
        self.notify_peer(id);
    }

    pub(crate) fn stop_listening(&mut self) {
        self.listening = false;
        while let Some(id) = self.backlog.pop_front() {
            self.destroy(id);
        }
    }
}
