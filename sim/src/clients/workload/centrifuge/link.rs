//! [`Link`]: one WebSocket of a simulated client that speaks the protocol of Centrifugo's SDKs. Publishers,
//! subscribers and hostile clients all use it.
//!
//! Like the SDKs, it decodes each WebSocket message by itself, so a record must not continue in the next one.

use crate::clients::transport::Stream;
use crate::random::Random;
use multibeam_transport::client::{Client, ReceiveError, frame};
use multibeam_wire::Step;
use multibeam_wire::centrifuge::{Command, RECORD_BYTES_MAX, Reply, Request, decode, encode, next_record};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, timeout_at};

const SUBPROTOCOL: &str = "centrifuge-protobuf";

/// Why a connection is over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LinkEnd {
    /// It has ended without a close frame, or has never become a WebSocket.
    Broken,
    Closed {
        status: u16,
        reason: String,
    },
    /// The node has sent something that an SDK cannot read.
    Invalid(String),
}

pub(crate) struct Link {
    stream: Box<dyn Stream>,
    websocket: Client,
    replies: VecDeque<Reply>,
    random: Random,
}

impl Link {
    /// Turns a connection into a WebSocket. The SDKs try again after any refusal of that.
    pub(crate) async fn upgrade(
        stream: impl Stream + 'static,
        seed: u64,
        until: Instant,
    ) -> Result<Self, LinkEnd> {
        let request = format!(
            "GET /connection/websocket HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\n\
             Connection: Upgrade\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
             Sec-WebSocket-Protocol: {SUBPROTOCOL}\r\nSec-WebSocket-Version: 13\r\n\r\n"
        );
        let mut link = Self {
            stream: Box::new(stream),
            websocket: Client::with_request(&request),
            replies: VecDeque::new(),
            random: Random::new(seed, "websocket"),
        };
        while !link.websocket.is_open() {
            timeout_at(until, link.read()).await.map_err(|_| LinkEnd::Broken)??;
        }
        Ok(link)
    }

    /// Queues a command as a message of its own. It is sent during [`Link::poll`].
    pub(crate) fn send(&mut self, id: u32, request: Request) {
        let mut record = Vec::new();
        encode(&Command { id, request: Some(request) }, &mut record);
        self.send_message(&record);
    }

    /// Queues a binary message with any bytes, sometimes in two frames.
    pub(crate) fn send_message(&mut self, bytes: &[u8]) {
        self.websocket.send(bytes, self.random.number() as u32);
    }

    /// Queues any frame. `first` has the flag for the end of a message, and the opcode.
    pub(crate) fn send_frame(&mut self, first: u8, payload: &[u8]) {
        self.websocket.send_plain(&frame(first, payload, self.random.number() as u32));
    }

    /// Sends what is queued, and reads nothing.
    pub(crate) async fn flush(&mut self) {
        poll_fn(|context| self.poll_write(context)).await;
    }

    /// Sends what is queued, and returns the next record of the node if one arrives in time.
    pub(crate) async fn poll(&mut self, until: Instant) -> Result<Option<Reply>, LinkEnd> {
        loop {
            if let Some(reply) = self.replies.pop_front() {
                return Ok(Some(reply));
            }
            if let Some(status) = self.websocket.close_status {
                return Err(match String::from_utf8(self.websocket.close_reason.clone()) {
                    Ok(reason) => LinkEnd::Closed { status, reason },
                    Err(error) => LinkEnd::Invalid(format!("a close frame with {error}")),
                });
            }
            match timeout_at(until, self.read()).await {
                Ok(result) => result?,
                Err(_) => return Ok(None),
            }
        }
    }

    /// Reads once, and writes while it waits for that.
    async fn read(&mut self) -> Result<(), LinkEnd> {
        let mut bytes = [0; 2048];
        let mut buffer = ReadBuf::new(&mut bytes);
        let read = poll_fn(|context| {
            _ = self.poll_write(context);
            Pin::new(&mut self.stream).poll_read(context, &mut buffer)
        });
        if read.await.is_err() || buffer.filled().is_empty() {
            return Err(LinkEnd::Broken);
        }
        let mut messages = Vec::new();
        match self.websocket.receive_messages(buffer.filled(), |message| messages.push(message)) {
            // A node that refuses a connection before its first bytes answers in the native protocol.
            Ok(()) if !self.websocket.has_websocket() => Err(LinkEnd::Broken),
            Ok(()) => messages.iter().try_for_each(|message| self.handle_message(message)),
            Err(ReceiveError::UpgradeRefused(_)) => Err(LinkEnd::Broken),
            Err(error) => Err(LinkEnd::Invalid(error.to_string())),
        }
    }

    /// Errors are left to the reads, because a close frame may still be there to read.
    fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let output = &mut self.websocket.output;
        while !output.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, output)) {
                Ok(0) | Err(_) => output.clear(),
                Ok(written) => drop(output.drain(..written)),
            }
        }
        Pin::new(&mut self.stream).poll_flush(context).map(drop)
    }

    fn handle_message(&mut self, mut rest: &[u8]) -> Result<(), LinkEnd> {
        let invalid = |error| LinkEnd::Invalid(format!("an invalid record: {error}"));
        while !rest.is_empty() {
            let Step::Frame(record, used) = next_record(rest, RECORD_BYTES_MAX).map_err(invalid)? else {
                return Err(LinkEnd::Invalid("a message that ends within a record".to_owned()));
            };
            self.replies.push_back(decode(record).map_err(invalid)?);
            rest = &rest[used..];
        }
        Ok(())
    }
}
