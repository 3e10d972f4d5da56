//! Driver of a client: one task that connects, reads, writes and sleeps as the session tells it.
//!
//! After a redirect there is a second, pending connection, which may replace the current one. An old
//! connection is closed by a task of its own.

use crate::connector::Connector;
use crate::session::{Dial, Flow, Replacement};
use crate::shared::Shared;
use crate::token::{Source, TokenSource};
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

/// Size of the read buffer.
const READ_BYTES: usize = 16 * 1024;

/// Time limit for writing the last bytes of a connection and reading what still arrives.
const CLOSING_MAX: Duration = Duration::from_secs(1);

/// Bytes to read and discard after our BYE. Closing a socket with unread input would reset the connection,
/// and the node could lose the BYE.
const DISCARDED_BYTES_MAX: usize = 64 * 1024;

/// Sleep time if the session has no deadline. A command of the application ends the sleep.
const IDLE_MAX: Duration = Duration::from_secs(3600);

/// Runs a client until it is closed.
pub(crate) async fn run(
    shared: Arc<Shared>,
    connector: impl Connector,
    token: Option<TokenSource>,
    token_timeout: Duration,
) {
    let _finish = FinishOnDrop { shared: Arc::clone(&shared) };
    tokio::select! {
        biased;
        () = fetch_tokens(&shared, token) => {}
        () = fetch_subscription_tokens(&shared, token_timeout) => {}
        () = run_connections(&shared, connector) => {}
    }
}

/// Calls the token function whenever the session asks for it. Never returns.
async fn fetch_tokens(shared: &Shared, token: Option<TokenSource>) {
    let Some(TokenSource { source: Source::Function(function) }) = token else {
        return std::future::pending().await;
    };
    loop {
        while !shared.with(|locked, now_ms| locked.session.poll_token_fetch(now_ms)) {
            shared.token_fetch.notified().await;
        }
        let mut call = function();
        while shared.with(|locked, _| locked.session.is_fetching_token()) {
            tokio::select! {
                biased;
                fetched = &mut call => {
                    shared.with(|locked, now_ms| locked.session.handle_token(fetched, now_ms));
                    break;
                }
                () = shared.token_fetch.notified() => {}
            }
        }
    }
}

/// Calls the token functions of subscriptions whenever the session asks for it, several at a time. Never
/// returns.
async fn fetch_subscription_tokens(shared: &Shared, token_timeout: Duration) {
    let mut calls = JoinSet::new();
    loop {
        while let Some((id, source)) =
            shared.with(|locked, now_ms| locked.session.poll_subscription_token_fetch(now_ms))
        {
            calls.spawn(timeout(token_timeout, async move { Some((id, source.call()?.await)) }));
        }
        tokio::select! {
            biased;
            Some(ended) = calls.join_next() => {
                // The session has its own time limit for a call without a result.
                if let Ok(Ok(Some((id, fetched)))) = ended {
                    shared.with(|locked, now_ms| {
                        locked.session.handle_subscription_token(id, fetched, now_ms)
                    });
                }
            }
            () = shared.subscription_token_fetch.notified() => {}
        }
    }
}

/// Opens and serves one connection after the other, until the client is closed.
async fn run_connections(shared: &Shared, connector: impl Connector) {
    loop {
        match shared.with(|locked, now_ms| locked.session.poll_dial(now_ms)) {
            Dial::Never => return,
            Dial::Wait => wait_for_work(shared).await,
            Dial::Now(server) => {
                let Some(opened) = dial(shared, &connector, &server).await else { continue };
                let error = match opened {
                    Ok(stream) => {
                        shared.with(|locked, now_ms| locked.session.handle_connected(now_ms));
                        serve(shared, &connector, stream).await.err()
                    }
                    Err(error) => Some(error),
                };
                shared.with(|locked, now_ms| locked.session.handle_disconnected(error.as_ref(), now_ms));
            }
        }
    }
}

/// Tells the session when the driver task ends, also if its runtime shuts down.
struct FinishOnDrop {
    shared: Arc<Shared>,
}

impl Drop for FinishOnDrop {
    fn drop(&mut self) {
        self.shared.with(|locked, _| locked.session.finish());
    }
}

/// Opens a connection; returns `None` if the session no longer wants it.
async fn dial<C: Connector>(shared: &Shared, connector: &C, server: &str) -> Option<io::Result<C::Stream>> {
    let mut opening = std::pin::pin!(connector.connect(server));
    while shared.with(|locked, _| locked.session.is_dialing()) {
        tokio::select! {
            biased;
            opened = &mut opening => return Some(opened),
            () = wait_for_work(shared) => {}
        }
    }
    None
}

/// Sleeps until a command arrives or a deadline has passed, then handles time-outs.
async fn wait_for_work(shared: &Shared) {
    let deadline = shared.with(|locked, _| locked.session.next_deadline_ms());
    tokio::select! {
        biased;
        () = shared.work.notified() => {}
        () = sleep_until(wake_at(shared, deadline)) => {}
    }
    shared.with(|locked, now_ms| locked.session.handle_timeout(now_ms));
}

/// A stream with the output that was not yet written.
struct Socket<S> {
    reader: ReadHalf<S>,
    writer: WriteHalf<S>,
    output: Vec<u8>,
    unflushed: bool,
}

impl<S: AsyncRead + AsyncWrite> Socket<S> {
    fn new(stream: S) -> Self {
        let (reader, writer) = tokio::io::split(stream);
        Self { reader, writer, output: Vec::new(), unflushed: false }
    }

    fn has_output(&self) -> bool {
        self.unflushed || !self.output.is_empty()
    }

    fn written(&mut self, written: usize) {
        self.unflushed = written > 0;
        self.output.drain(..written);
    }
}

/// The connection that may replace the current one.
enum Pending<'a, S> {
    None,
    Opening(Pin<Box<dyn Future<Output = io::Result<S>> + Send + 'a>>),
    Open(Socket<S>),
}

/// Result of [`Pending::step`].
enum Step<S> {
    Opened(io::Result<S>),
    Wrote(io::Result<usize>),
    Read(io::Result<usize>),
}

impl<S: AsyncRead + AsyncWrite> Pending<'_, S> {
    /// Continues to open, write or read. Never returns if there is no pending connection. Cancel-safe.
    async fn step(&mut self, input: &mut [u8]) -> Step<S> {
        match self {
            Self::None => std::future::pending().await,
            Self::Opening(opening) => Step::Opened(opening.await),
            Self::Open(socket) => {
                let writes = socket.has_output();
                tokio::select! {
                    biased;
                    written = write_or_flush(&mut socket.writer, &socket.output), if writes => {
                        Step::Wrote(written)
                    }
                    read = socket.reader.read(input) => Step::Read(read),
                }
            }
        }
    }

    fn handle_step(&mut self, step: Step<S>, input: &[u8], shared: &Shared) {
        let failed = match step {
            Step::Opened(Ok(stream)) => {
                *self = Self::Open(Socket::new(stream));
                return shared.with(|locked, now_ms| locked.session.replacement_connected(now_ms));
            }
            Step::Wrote(Ok(written)) => {
                if let Self::Open(socket) = self {
                    socket.written(written);
                }
                return;
            }
            Step::Read(Ok(read)) if read > 0 => {
                return shared
                    .with(|locked, now_ms| locked.session.handle_replacement_bytes(&input[..read], now_ms));
            }
            Step::Read(Ok(_)) => closed_by_node(),
            Step::Opened(Err(error)) | Step::Wrote(Err(error)) | Step::Read(Err(error)) => error,
        };
        *self = Self::None;
        shared.with(|locked, now_ms| locked.session.replacement_failed(&failed, now_ms));
    }
}

/// Writes the remaining output of an old connection and closes it, in a task of its own.
fn close_in_background<S: AsyncRead + AsyncWrite + Send + 'static>(socket: Socket<S>) {
    tokio::spawn(async move {
        let Socket { mut reader, mut writer, output, .. } = socket;
        let mut input = vec![0; READ_BYTES];
        let _timed_out = timeout(CLOSING_MAX, close(&mut reader, &mut writer, &output, &mut input)).await;
    });
}

/// Moves bytes until the connection ends. Returns `Ok` if the session ended it.
async fn serve<C: Connector>(shared: &Shared, connector: &C, stream: C::Stream) -> io::Result<()> {
    let mut socket = Socket::new(stream);
    let mut pending: Pending<'_, C::Stream> = Pending::None;
    let mut input = vec![0; READ_BYTES];
    let mut pending_input = Vec::new();
    let mut sleep = std::pin::pin!(sleep_until(Instant::now() + IDLE_MAX));
    loop {
        let mut bytes = Vec::new();
        let instruction = shared.with(|locked, now_ms| {
            locked.session.handle_timeout(now_ms);
            locked.session.poll_replacement(now_ms, &mut bytes)
        });
        pending_input.resize(if instruction == Replacement::None { 0 } else { READ_BYTES }, 0);
        apply(instruction, &bytes, &mut socket, &mut pending, connector);
        let (flow, deadline) = shared.with(|locked, now_ms| {
            let flow = locked.session.poll_output(now_ms, &mut socket.output);
            (flow, locked.session.next_deadline_ms())
        });
        if flow == Flow::Close {
            let Socket { mut reader, mut writer, output, .. } = socket;
            await_closing(shared, close(&mut reader, &mut writer, &output, &mut input)).await;
            return Ok(());
        }
        let wake_at = wake_at(shared, deadline);
        if sleep.deadline() != wake_at {
            sleep.as_mut().reset(wake_at);
        }
        let writes = socket.has_output();
        tokio::select! {
            biased;
            written = write_or_flush(&mut socket.writer, &socket.output), if writes => match written {
                Ok(written) => socket.written(written),
                Err(error) => {
                    await_closing(shared, read_remaining(shared, &mut socket.reader, &mut input)).await;
                    return Err(error);
                }
            },
            read = socket.reader.read(&mut input) => match read? {
                0 => return Err(closed_by_node()),
                read => shared.with(|locked, now_ms| locked.session.handle_bytes(&input[..read], now_ms)),
            },
            step = pending.step(&mut pending_input) => pending.handle_step(step, &pending_input, shared),
            () = shared.work.notified() => {}
            () = &mut sleep => {}
        }
    }
}

/// Waits up to [`CLOSING_MAX`] for the last step of a connection. Publishes still end at their deadlines
/// meanwhile.
async fn await_closing(shared: &Shared, closing: impl Future<Output = io::Result<()>>) {
    let mut closing = std::pin::pin!(timeout(CLOSING_MAX, closing));
    loop {
        let deadline = shared.with(|locked, now_ms| locked.session.expire_publishes(now_ms));
        tokio::select! {
            biased;
            _ = &mut closing => return,
            () = shared.work.notified() => {}
            () = sleep_until(wake_at(shared, deadline)) => {}
        }
    }
}

/// Applies the session's instruction for the pending connection.
fn apply<'a, C: Connector>(
    instruction: Replacement,
    bytes: &[u8],
    socket: &mut Socket<C::Stream>,
    pending: &mut Pending<'a, C::Stream>,
    connector: &'a C,
) {
    match instruction {
        Replacement::None => *pending = Pending::None,
        Replacement::Dial(server) => {
            *pending = Pending::Opening(Box::pin(async move { connector.connect(&server).await }));
        }
        Replacement::Dialing => {}
        Replacement::Open => {
            if let Pending::Open(socket) = pending {
                socket.output.extend_from_slice(bytes);
            }
        }
        Replacement::Close => {
            if let Pending::Open(mut old) = std::mem::replace(pending, Pending::None) {
                old.output.extend_from_slice(bytes);
                close_in_background(old);
            }
        }
        Replacement::Switch => {
            if let Pending::Open(next) = std::mem::replace(pending, Pending::None) {
                let mut old = std::mem::replace(socket, next);
                old.output.extend_from_slice(bytes);
                close_in_background(old);
            }
        }
    }
}

/// Writes part of `output` and returns its length, or flushes if there is nothing to write. Cancel-safe.
async fn write_or_flush<W: AsyncWrite + Unpin>(writer: &mut W, output: &[u8]) -> io::Result<usize> {
    if output.is_empty() {
        return writer.flush().await.map(|()| 0);
    }
    match writer.write(output).await? {
        0 => Err(io::ErrorKind::WriteZero.into()),
        written => Ok(written),
    }
}

/// Writes the remaining output, then reads until the node closes its side.
async fn close<S: AsyncRead + AsyncWrite>(
    reader: &mut ReadHalf<S>,
    writer: &mut WriteHalf<S>,
    output: &[u8],
    input: &mut [u8],
) -> io::Result<()> {
    writer.write_all(output).await?;
    writer.shutdown().await?;
    let mut discarded = 0;
    while discarded < DISCARDED_BYTES_MAX {
        match reader.read(input).await? {
            0 => break,
            read => discarded += read,
        }
    }
    Ok(())
}

/// Reads what the node still sends after a write failed: it may contain a BYE with the reason.
async fn read_remaining<S: AsyncRead + AsyncWrite>(
    shared: &Shared,
    reader: &mut ReadHalf<S>,
    input: &mut [u8],
) -> io::Result<()> {
    loop {
        match reader.read(input).await? {
            0 => return Ok(()),
            read => shared.with(|locked, now_ms| locked.session.handle_bytes(&input[..read], now_ms)),
        }
    }
}

fn closed_by_node() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the node closed the connection")
}

fn wake_at(shared: &Shared, deadline_ms: Option<u64>) -> Instant {
    deadline_ms.map_or_else(|| Instant::now() + IDLE_MAX, |deadline_ms| shared.instant(deadline_ms))
}
