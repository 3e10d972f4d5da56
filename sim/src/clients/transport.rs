//! Streams of simulated clients with TLS, WebSocket or both.

use crate::plan::TransportKind;
use crate::platform::WallClock;
use crate::random::Random;
use multibeam_transport::client::{self, Client};
use rustls::ClientConfig;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Bytes per write: the simulated network limits segments, not bytes.
const WRITE_BYTES_MAX: usize = 256;

/// A connection of any simulated client.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> Stream for S {}

/// Opens the transports of one client. Its TLS sessions are resumed at any node.
#[derive(Clone, Debug)]
pub struct Transports {
    tls: Option<Arc<ClientConfig>>,
    has_websocket: bool,
}

impl Transports {
    #[must_use]
    pub fn new(kind: TransportKind) -> Self {
        let has_tls = matches!(kind, TransportKind::Tls | TransportKind::Both);
        Self {
            tls: has_tls.then(|| Arc::new(client::config(Arc::new(WallClock)))),
            has_websocket: matches!(kind, TransportKind::WebSocket | TransportKind::Both),
        }
    }

    #[must_use]
    pub fn without_websocket(&self) -> Self {
        Self { tls: self.tls.clone(), has_websocket: false }
    }

    /// `seed` decides the masks and fragments of WebSocket.
    pub fn open<S>(&self, stream: S, seed: u64) -> TransportStream<S> {
        let is_plain = self.tls.is_none() && !self.has_websocket;
        let client = (!is_plain).then(|| Client::new(self.tls.clone(), self.has_websocket));
        TransportStream {
            stream,
            client,
            frames: Vec::new(),
            is_closed: false,
            random: Random::new(seed, "transport"),
        }
    }
}

/// Reads and writes the frames of the protocol. Errors of the transport have the kind `InvalidData`.
#[derive(Debug)]
pub struct TransportStream<S> {
    stream: S,
    /// `None`: plain frames.
    client: Option<Client>,
    /// Decoded and not read yet.
    frames: Vec<u8>,
    is_closed: bool,
    random: Random,
}

impl<S> TransportStream<S> {
    /// Whether the handshakes of the transport are done.
    pub fn is_open(&self) -> bool {
        self.client.as_ref().is_none_or(Client::is_open)
    }
}

fn poll_send<S: AsyncWrite + Unpin>(
    stream: &mut S,
    client: &mut Client,
    context: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    while !client.output.is_empty() {
        let bytes = &client.output[..client.output.len().min(WRITE_BYTES_MAX)];
        let written = ready!(Pin::new(&mut *stream).poll_write(context, bytes))?;
        client.output.drain(..written);
    }
    Poll::Ready(Ok(()))
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for TransportStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, client, frames, .. } = self.get_mut();
        let Some(client) = client else { return Pin::new(stream).poll_read(context, buf) };
        while frames.is_empty() {
            // Handshakes go on while the client only reads. After a failed write, a BYE may still be there to
            // read.
            let _ = poll_send(stream, client, context);
            let mut bytes = [0; 512];
            let mut input = ReadBuf::new(&mut bytes);
            ready!(Pin::new(&mut *stream).poll_read(context, &mut input))?;
            if input.filled().is_empty() {
                break;
            }
            let kind =
                if client.is_open() { io::ErrorKind::InvalidData } else { io::ErrorKind::ConnectionRefused };
            client.receive(input.filled(), frames).map_err(|error| io::Error::new(kind, error))?;
        }
        buf.put_slice(frames.drain(..frames.len().min(buf.remaining())).as_slice());
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TransportStream<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let Self { stream, client, random, .. } = self.get_mut();
        let Some(client) = client else { return Pin::new(stream).poll_write(context, buf) };
        ready!(poll_send(stream, client, context))?;
        let taken = buf.len().min(random.pick(&[40, 300, 2_000]));
        client.send(&buf[..taken], random.number() as u32);
        let _ = poll_send(stream, client, context)?;
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { stream, client, .. } = self.get_mut();
        if let Some(client) = client {
            ready!(poll_send(stream, client, context))?;
        }
        Pin::new(stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !std::mem::replace(&mut self.is_closed, true)
            && let Some(client) = &mut self.client
        {
            client.close();
        }
        ready!(self.as_mut().poll_flush(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
