//! [`Link`]: one WebSocket of a simulated client that speaks the protocol of Centrifugo's SDKs. Publishers,
//! subscribers and hostile clients all use it.
//!
//! Like the SDKs, it decodes each WebSocket message by itself, so a record must not continue in the next one.

use crate::clients::transport::Stream;
use crate::random::Random;
use multibeam_transport::client::frame;
use multibeam_wire::Step;
use multibeam_wire::centrifuge::{Command, RECORD_BYTES_MAX, Reply, Request, decode, encode, next_record};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, timeout_at};

const SUBPROTOCOL: &str = "centrifuge-protobuf";

/// The first bytes of WebSocket frames: the flag for the last frame of a message, and the opcodes.
const FIN: u8 = 0x80;
const CONTINUATION: u8 = 0;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;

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
    /// Bytes that the stream has not taken yet.
    output: Vec<u8>,
    /// Bytes of incomplete frames.
    input: Vec<u8>,
    /// The frames so far of a message that has several.
    fragments: Option<Vec<u8>>,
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
            output: request.into_bytes(),
            input: Vec::new(),
            fragments: None,
            replies: VecDeque::new(),
            random: Random::new(seed, "websocket"),
        };
        let head_bytes = loop {
            if let Some(at) = link.input.windows(4).position(|bytes| bytes == b"\r\n\r\n") {
                break at + 4;
            }
            timeout_at(until, link.read()).await.map_err(|_| LinkEnd::Broken)??;
        };
        let head = String::from_utf8_lossy(link.input.drain(..head_bytes).as_slice()).into_owned();
        if !head.starts_with("HTTP/1.1 101 ") {
            Err(LinkEnd::Broken)
        } else if head.contains(SUBPROTOCOL) {
            Ok(link)
        } else {
            Err(LinkEnd::Invalid(format!("a response without the subprotocol: {head:?}")))
        }
    }

    /// Queues a command as a message of its own. It is sent during [`Link::poll`].
    pub(crate) fn send(&mut self, id: u32, request: Request) {
        let mut record = Vec::new();
        encode(&Command { id, request: Some(request) }, &mut record);
        self.send_message(&record);
    }

    /// Queues a binary message with any bytes, sometimes in two frames.
    pub(crate) fn send_message(&mut self, bytes: &[u8]) {
        if self.random.chance(20) {
            let (first, second) = bytes.split_at(self.random.length(0..=bytes.len()));
            self.send_frame(BINARY, first);
            self.send_frame(FIN | CONTINUATION, second);
        } else {
            self.send_frame(FIN | BINARY, bytes);
        }
    }

    /// Queues any frame. `first` has the flag for the end of a message, and the opcode.
    pub(crate) fn send_frame(&mut self, first: u8, payload: &[u8]) {
        self.output.extend(frame(first, payload, self.random.number() as u32));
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
            if let Some((first, payload)) = self.next_frame() {
                self.handle_frame(first, payload)?;
                continue;
            }
            match timeout_at(until, self.read()).await {
                Ok(result) => result?,
                Err(_) => return Ok(None),
            }
        }
    }

    /// Appends to the input, and writes while it waits for that.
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
        self.input.extend_from_slice(buffer.filled());
        Ok(())
    }

    /// Errors are left to the reads, because a close frame may still be there to read.
    fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<()> {
        while !self.output.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.output)) {
                Ok(0) | Err(_) => self.output.clear(),
                Ok(written) => drop(self.output.drain(..written)),
            }
        }
        Pin::new(&mut self.stream).poll_flush(context).map(drop)
    }

    /// The first byte and the payload of the next frame, if it is complete.
    fn next_frame(&mut self) -> Option<(u8, Vec<u8>)> {
        let (start, length) = match *self.input.get(1)? {
            126 => (4, u16::from_be_bytes(*self.input[2..].first_chunk()?).into()),
            127 => (10, u64::from_be_bytes(*self.input[2..].first_chunk()?) as usize),
            short => (2, short.into()),
        };
        let found = (self.input[0], self.input[start..].get(..length)?.to_vec());
        self.input.drain(..start + length);
        Some(found)
    }

    fn handle_frame(&mut self, first: u8, payload: Vec<u8>) -> Result<(), LinkEnd> {
        let message = match (first & !FIN, self.fragments.take(), &payload[..]) {
            (BINARY, None, _) => payload,
            (CONTINUATION, Some(mut fragments), _) => {
                fragments.extend(payload);
                fragments
            }
            (CLOSE, _, [high, low, reason @ ..]) => {
                let status = u16::from_be_bytes([*high, *low]);
                return Err(match str::from_utf8(reason) {
                    Ok(reason) if payload.len() <= 125 => {
                        LinkEnd::Closed { status, reason: reason.to_owned() }
                    }
                    Ok(_) | Err(_) => LinkEnd::Invalid(format!("the close frame {payload:?}")),
                });
            }
            _ => return Err(LinkEnd::Invalid(format!("a WebSocket frame that begins with {first:#x}"))),
        };
        if first & FIN == 0 {
            self.fragments = Some(message);
            return Ok(());
        }
        let invalid = |error| LinkEnd::Invalid(format!("an invalid record: {error}"));
        let mut rest = &message[..];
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
