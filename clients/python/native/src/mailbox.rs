//! Mailbox: carries wake-ups and requests for tokens from the thread of a client to the event loop of Python.

use crate::lock;
use multibeam_client::TokenSource;
use pyo3::prelude::*;
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};
use std::task::{Wake, Waker};
use tokio::sync::oneshot;

/// The socket is readable while there is mail.
pub(crate) struct Mailbox {
    mail: Mutex<Option<Mail>>,
    reader: UnixStream,
    writer: UnixStream,
}

#[derive(Default, IntoPyObject)]
pub(crate) struct Mail {
    /// Keys of the operations and streams that should be polled again.
    pub(crate) keys: BTreeSet<usize>,
    pub(crate) token_requests: Vec<TokenRequest>,
    /// The thread of the client has ended, and no more mail will come.
    pub(crate) is_last: bool,
}

impl Mailbox {
    pub(crate) fn new() -> io::Result<Arc<Self>> {
        let (reader, writer) = UnixStream::pair()?;
        Ok(Arc::new(Self { mail: Mutex::default(), reader, writer }))
    }

    pub(crate) fn fileno(&self) -> RawFd {
        self.reader.as_raw_fd()
    }

    pub(crate) fn post(&self, add: impl FnOnce(&mut Mail)) {
        let mut mail = lock(&self.mail);
        if mail.is_none() {
            (&self.writer).write_all(&[0]).expect("the socket is open and empty");
        }
        add(mail.get_or_insert_default());
    }

    pub(crate) fn take(&self) -> io::Result<Mail> {
        let mut mail = lock(&self.mail);
        if mail.is_some() {
            (&self.reader).read_exact(&mut [0])?;
        }
        Ok(mail.take().unwrap_or_default())
    }

    pub(crate) fn waker(self: &Arc<Self>, key: usize) -> Waker {
        Waker::from(Arc::new(KeyWaker { mailbox: Arc::clone(self), key }))
    }

    /// The source for a string, or for a Python function.
    pub(crate) fn token_source(self: &Arc<Self>, token: Bound<'_, PyAny>) -> TokenSource {
        if let Ok(fixed) = token.extract::<String>() {
            return TokenSource::fixed(fixed);
        }
        let mailbox = Arc::clone(self);
        let function = Arc::new(token.unbind());
        TokenSource::from_fn(move || {
            let (reply, answer) = oneshot::channel();
            let request = TokenRequest { function: Arc::clone(&function), reply: Mutex::new(Some(reply)) };
            mailbox.post(|mail| mail.token_requests.push(request));
            async { answer.await.unwrap_or_else(|_| Err("the call was cancelled".to_owned())) }
        })
    }
}

struct KeyWaker {
    mailbox: Arc<Mailbox>,
    key: usize,
}

impl Wake for KeyWaker {
    fn wake(self: Arc<Self>) {
        self.mailbox.post(|mail| mail.keys.extend([self.key]));
    }
}

/// Asks Python to call a token function.
#[pyclass(frozen, module = "multibeam_native")]
pub(crate) struct TokenRequest {
    function: Arc<Py<PyAny>>,
    reply: Mutex<Option<oneshot::Sender<Result<String, String>>>>,
}

#[pymethods]
impl TokenRequest {
    fn function(&self) -> &Py<PyAny> {
        &self.function
    }

    fn succeed(&self, token: String) {
        self.answer(Ok(token));
    }

    fn fail(&self, error: String) {
        self.answer(Err(error));
    }
}

impl TokenRequest {
    fn answer(&self, result: Result<String, String>) {
        // The client may have stopped waiting.
        let _ = lock(&self.reply).take().map(|reply| reply.send(result));
    }
}
