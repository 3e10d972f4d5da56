//! Task of one data connection: writes what its port has to send, and reads messages for the shards.
//!
//! It reads only while all messages that it has read were passed on, so that a slow shard holds back the peer
//! through the window of TCP, and no other connection.

use super::framing::{self, MessageTooLong, Splitter};
use super::port::{Outgoing, Port};
use super::{LinkEnd, Shared};
use crate::peer::link_tls::MaybeTls;
use crate::platform::LinkThread;
use multibeam_model::class::PartitionId;
use std::future::poll_fn;
use std::io::IoSlice;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;

/// Buffers of one write: enough for a full socket buffer of small ones.
const SLICES_MAX: usize = 16;

/// Once a connection has had no messages for this many heartbeat intervals, both sides send keep-alives
/// [`QUIET_HEARTBEATS`] apart. The first message restores the short interval on both sides, so that its
/// sender soon notices if the peer is gone.
const BUSY_INTERVALS: u32 = 10;

/// In a cluster of 60 nodes, keep-alives of all connections would otherwise take more processor time than all
/// else. This has to be well below `exclude_after_ms`: a keep-alive is what tells the dialler that the other
/// side has closed an idle connection.
const QUIET_HEARTBEATS: u32 = 15;

/// The `pace`, the number of intervals between keep-alives, grows by one for so many connections, so that the
/// keep-alives of a node grow more slowly than the cluster. A peer that dies is noticed by the controller,
/// whose heartbeats keep their interval.
const CONNECTIONS_PER_PACE: usize = 8;

/// With the default times, a silent peer is still noticed before the long interval of an idle connection
/// begins.
const PACE_MAX: usize = 6;

pub(super) struct Connection<T: LinkThread> {
    thread: T,
    stream: MaybeTls<T::Stream>,
    port: Rc<Port>,
    shared: Rc<Shared>,
    splitter: Splitter,
    /// Written bytes of the first entry in the port's queue.
    written: usize,
    /// Nothing written waits in the buffer of TLS.
    flushed: bool,
    /// Intervals that began since something was written.
    idle_intervals: u8,
    /// Idle intervals before a keep-alive on a busy connection, as this side and the peer have last announced
    /// them.
    pace: u8,
    peer_pace: u8,
    /// Intervals that began since the peer was heard.
    silent_intervals: u32,
    /// Intervals until the connection counts as idle.
    busy_intervals: u32,
}

impl<T: LinkThread> Connection<T> {
    pub(super) fn new(thread: T, stream: MaybeTls<T::Stream>, port: Rc<Port>, shared: Rc<Shared>) -> Self {
        Self {
            thread,
            stream,
            port,
            shared,
            splitter: Splitter::default(),
            written: 0,
            flushed: true,
            idle_intervals: 1,
            pace: 1,
            peer_pace: 1,
            silent_intervals: 0,
            busy_intervals: BUSY_INTERVALS,
        }
    }

    /// Exchanges messages until the connection ends, or `close` brings a reason to end it. `input` was
    /// received with the handshake.
    pub(super) async fn run(mut self, input: &[u8], close: oneshot::Receiver<LinkEnd>) -> LinkEnd {
        let end = match self.take_input(input) {
            Ok(()) => tokio::select! {
                biased;
                Ok(end) = close => end,
                end = self.exchange() => end,
            },
            Err(end) => end,
        };
        self.end(end)
    }

    /// Tells the router that the connection has ended, and returns `end` unchanged.
    pub(super) fn end(self, end: LinkEnd) -> LinkEnd {
        self.port.has_ended.set(true);
        self.shared.changed_ports.add(&self.port);
        end
    }

    /// Reads, writes and counts the intervals for keep-alives, until the connection ends. Returns the reason.
    async fn exchange(&mut self) -> LinkEnd {
        let thread = self.thread.clone();
        let port = Rc::clone(&self.port);
        loop {
            let was_quiet = self.busy_intervals == 0;
            let mut interval = pin!(thread.sleep(self.interval(was_quiet)));
            let has_interval_ended = loop {
                // The timer comes first: a connection that is never idle must not starve it.
                let moved = tokio::select! {
                    biased;
                    () = &mut interval => break true,
                    () = port.changed.notified() => Ok(()),
                    moved = self.transfer() => moved,
                };
                // The router closes the port of a running connection only when a newer link replaces it.
                if port.is_closed.get() {
                    return LinkEnd::Replaced;
                }
                if port.has_malformed_input.get() {
                    return LinkEnd::MalformedMessage;
                }
                if let Err(end) = moved {
                    return end;
                }
                // The first message ends the long interval of an idle connection, so that a dead peer is
                // noticed soon.
                if was_quiet && self.busy_intervals > 0 {
                    break false;
                }
            };
            if !has_interval_ended {
                // Silence counts from the first message.
                self.silent_intervals = 0;
            } else if let Err(end) = self.begin_interval() {
                return end;
            }
        }
    }

    /// Time until the next interval begins. All connections begin theirs together, in one wake-up of the
    /// thread (decision 22).
    fn interval(&self, is_quiet: bool) -> Duration {
        let heartbeat = self.shared.setup.heartbeat;
        let now = self.thread.now();
        let (least, length) =
            if is_quiet { (heartbeat, heartbeat * QUIET_HEARTBEATS) } else { (heartbeat / 2, heartbeat) };
        // A timer that expires a moment early must not begin two intervals.
        (now + least).next_multiple(length).since(now)
    }

    /// Keeps an idle connection alive, and closes that of a silent peer. Silence is counted in intervals, so
    /// that a process that was paused reads what has arrived before it decides that the peer is silent.
    fn begin_interval(&mut self) -> Result<(), LinkEnd> {
        let setup = &self.shared.setup;
        let mut to_send = self.port.to_send.borrow_mut();
        let pace = self.shared.connections.get().div_ceil(CONNECTIONS_PER_PACE).clamp(1, PACE_MAX) as u8;
        let is_due = self.idle_intervals >= if self.busy_intervals > 0 { pace } else { 1 };
        // The peer has to know a new `pace` before it applies.
        if (is_due || pace != self.pace) && to_send.is_empty() {
            to_send.push_back(Outgoing::KeepAlive(framing::keep_alive(pace)));
            self.pace = pace;
        }
        self.idle_intervals = self.idle_intervals.saturating_add(1);
        // While a slow shard keeps this connection from being read, the peer's silence can't be judged.
        let is_reading = self.port.received.borrow().is_empty();
        self.silent_intervals = if is_reading { self.silent_intervals + 1 } else { 0 };
        let has_waiting = !is_reading || to_send.iter().any(|next| matches!(next, Outgoing::Messages(..)));
        match self.busy_intervals {
            _ if has_waiting => self.busy_intervals = BUSY_INTERVALS,
            0 => {}
            1 => {
                // The connection now counts as idle. Its intervals get longer, so silence is counted anew.
                self.busy_intervals = 0;
                self.silent_intervals = 0;
            }
            _ => self.busy_intervals -= 1,
        }
        // A peer with a higher `pace` leaves that many more intervals without a keep-alive.
        let extra_intervals = if self.busy_intervals > 0 { self.peer_pace.saturating_sub(1) } else { 0 };
        let allowed = setup.silent_after + setup.heartbeat * extra_intervals.into();
        if setup.heartbeat * self.silent_intervals > allowed {
            return Err(LinkEnd::Silent(allowed));
        }
        Ok(())
    }

    /// Waits until bytes were read or written.
    async fn transfer(&mut self) -> Result<(), LinkEnd> {
        poll_fn(|cx| {
            let sent = self.poll_send(cx)?;
            let received = self.poll_receive(cx)?;
            if sent || received { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
        .await
    }

    /// Writes once. Returns whether bytes were written. Buffers that are written completely go back to their
    /// shards through the router. With nothing to write, it flushes TLS instead.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Result<bool, LinkEnd> {
        let mut to_send = self.port.to_send.borrow_mut();
        if to_send.is_empty() {
            if !self.flushed
                && let Poll::Ready(flushed) = Pin::new(&mut self.stream).poll_flush(cx)
            {
                flushed?;
                self.flushed = true;
            }
            return Ok(false);
        }
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let mut skipped = self.written;
        let count = to_send.len().min(SLICES_MAX);
        for (slice, outgoing) in slices.iter_mut().zip(&*to_send) {
            *slice = IoSlice::new(&outgoing.bytes()[std::mem::take(&mut skipped)..]);
        }
        let written = match Pin::new(&mut self.stream).poll_write_vectored(cx, &slices[..count]) {
            Poll::Ready(Ok(0)) => return Err(LinkEnd::Closed),
            Poll::Ready(written) => written?,
            Poll::Pending => return Ok(false),
        };
        self.flushed = false;
        self.idle_intervals = 0;
        self.written += written;
        while let Some(bytes) = to_send.front().map(|first| first.bytes().len())
            && self.written >= bytes
        {
            self.written -= bytes;
            if let Some(Outgoing::Messages(from, messages)) = to_send.pop_front() {
                self.busy_intervals = BUSY_INTERVALS;
                self.shared.counters.sent(framing::count(&messages.bytes), bytes as u64);
                self.port.sent.borrow_mut().push((from, messages));
                self.shared.changed_ports.add(&self.port);
            }
        }
        Ok(true)
    }

    /// Reads what has arrived, unless earlier messages wait for their shards. Returns whether bytes were
    /// read.
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Result<bool, LinkEnd> {
        if !self.port.received.borrow().is_empty() {
            return Ok(false);
        }
        let shared = Rc::clone(&self.shared);
        let mut buffer = shared.read_buffer.borrow_mut();
        let mut input = ReadBuf::new(&mut buffer);
        // TLS returns one record at a time.
        while input.remaining() > 0 {
            let before = input.filled().len();
            match Pin::new(&mut self.stream).poll_read(cx, &mut input) {
                Poll::Ready(Ok(())) if input.filled().len() > before => {}
                // The next read reports the end again, once the messages before it were passed on.
                Poll::Ready(_) if before > 0 => break,
                Poll::Ready(Ok(())) => return Err(LinkEnd::Closed),
                Poll::Ready(Err(error)) => return Err(error.into()),
                Poll::Pending => break,
            }
        }
        self.take_input(input.filled())?;
        Ok(!input.filled().is_empty())
    }

    /// Collects the messages for each shard.
    fn take_input(&mut self, input: &[u8]) -> Result<(), LinkEnd> {
        if input.is_empty() {
            return Ok(());
        }
        self.silent_intervals = 0;
        let port = &self.port;
        let shared = &self.shared;
        let mut received = port.received.borrow_mut();
        let split = self.splitter.split(input, |partition, message| {
            if let Some(pace) = framing::announced_pace(partition) {
                self.peer_pace = pace;
                return;
            }
            shared.counters.received(message.len() as u64);
            let home = PartitionId::from_number(partition).home(shared.setup.shards);
            match received.iter_mut().find(|(to, _)| *to == home) {
                Some((_, messages)) => messages.bytes.extend_from_slice(message),
                None => {
                    let mut messages = shared.buffer_for(port);
                    messages.bytes.extend_from_slice(message);
                    received.push((home, messages));
                }
            }
        });
        if !received.is_empty() {
            self.busy_intervals = BUSY_INTERVALS;
            shared.changed_ports.add(port);
        }
        split.map_err(|MessageTooLong(bytes)| LinkEnd::MessageTooLong(bytes))
    }
}
