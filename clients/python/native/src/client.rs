//! Client: a client of the Rust SDK, with the thread that drives its connection.

use crate::errors;
use crate::mailbox::{Mail, Mailbox};
use crate::operation::{Operation, Output};
use crate::stream::{Source, Stream};
use crate::transport::Transport;
use crate::values::Status;
use multibeam_client::{self as sdk, Config, Cursor, HistoryRange, Publish, Start, State};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::oneshot;

/// A token as a string or a function.
type Token<'py> = Option<Bound<'py, PyAny>>;

/// Each client has a thread of its own. A shared one would be missing in a process that is forked after its
/// first use.
#[pyclass(frozen, module = "multibeam_native")]
pub(crate) struct Client {
    client: sdk::Client,
    mailbox: Arc<Mailbox>,
    /// Dropping it ends the thread.
    _alive: oneshot::Sender<()>,
}

#[pymethods]
impl Client {
    #[new]
    fn new(
        servers: Vec<String>,
        token: Token<'_>,
        tls: bool,
        ca_pem: Option<&[u8]>,
        window_bytes: u32,
        token_timeout: f64,
    ) -> PyResult<Self> {
        let transport = Transport::new(&servers, tls, ca_pem).map_err(invalid)?;
        let mailbox = Mailbox::new()?;
        let config = Config {
            servers,
            token: token.map(|token| mailbox.token_source(token)),
            token_timeout: duration(token_timeout)?,
            agent: concat!("multibeam-python/", env!("CARGO_PKG_VERSION")).to_owned(),
            window_bytes,
            system_messages: false,
            ..Config::new("")
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let client = runtime.block_on(async { sdk::Client::connect(config, transport) });
        let (alive, dropped) = oneshot::channel();
        let watched = client.clone();
        let outbox = Arc::clone(&mailbox);
        std::thread::Builder::new().name("multibeam".to_owned()).spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    () = closed(&watched) => {}
                    _ = dropped => {}
                }
            });
            // This does not wait for a name lookup that is in progress.
            runtime.shutdown_background();
            outbox.post(|mail| mail.is_last = true);
        })?;
        Ok(Self { client, mailbox, _alive: alive })
    }

    fn fileno(&self) -> RawFd {
        self.mailbox.fileno()
    }

    fn take_mail(&self) -> PyResult<Mail> {
        Ok(self.mailbox.take()?)
    }

    #[expect(clippy::too_many_arguments, reason = "the options of a publish in Python")]
    fn publish(
        &self,
        topic: String,
        keys: Option<Vec<String>>,
        body: &[u8],
        headers: Vec<(String, String)>,
        last_value: bool,
        ttl: Option<f64>,
        idempotency_key: Option<String>,
        timeout: f64,
    ) -> PyResult<Operation> {
        let mut publish = match keys {
            Some(keys) => Publish::to_each(topic, keys, body),
            None => Publish::to(topic, body),
        };
        for (name, value) in headers {
            publish = publish.header(name, value);
        }
        if last_value {
            publish = publish.last_value();
        }
        if let Some(ttl) = ttl {
            publish = publish.ttl(duration(ttl)?);
        }
        if let Some(key) = idempotency_key {
            publish = publish.idempotency_key(key);
        }
        let publishing = self.client.publish_with(publish.deadline(duration(timeout)?));
        Ok(Operation::new(&self.mailbox, async {
            let published = publishing.await.map_err(errors::publish)?;
            Ok(Output::Receipts(published.receipts.iter().map(Into::into).collect()))
        }))
    }

    #[allow(clippy::too_many_arguments, reason = "they are the keyword arguments of the method in Python")]
    fn subscribe(
        &self,
        topic: &str,
        start: Place,
        manual_acks: bool,
        progress: bool,
        no_echo: bool,
        presence: bool,
        token: Token<'_>,
    ) -> PyResult<Stream> {
        let start = match start {
            Place::Named(name) => match name.as_str() {
                "new" => Start::New,
                "last" => Start::Last,
                "first" => Start::First,
                "values" => Start::Values,
                _ => return Err(invalid("start must be 'new', 'last', 'first', 'values' or a datetime")),
            },
            Place::Since(seconds) => Start::Since(time(seconds)?),
            Place::After { after } => Start::After(cursor(&after)?),
        };
        let client = self.with_token(token);
        let client = if presence { client } else { client.without_presence() };
        let subscription = client.subscribe(topic, start).map_err(errors::subscribe)?;
        let subscription = if no_echo { subscription.without_echo() } else { subscription };
        Ok(self.stream(if progress { subscription.with_progress() } else { subscription }, manual_acks))
    }

    fn subscribe_group(
        &self,
        topic: &str,
        group: &str,
        unordered: bool,
        manual_acks: bool,
        token: Token<'_>,
    ) -> PyResult<Stream> {
        let join =
            if unordered { sdk::Client::subscribe_unordered_group } else { sdk::Client::subscribe_group };
        let subscription = join(&self.with_token(token), topic, group).map_err(errors::subscribe)?;
        Ok(self.stream(subscription, manual_acks))
    }

    fn presence(&self, topic: &str, token: Token<'_>) -> PyResult<Stream> {
        let presence = self.with_token(token).presence(topic).map_err(errors::subscribe)?;
        Ok(Stream::new(&self.mailbox, Source::Presence(Box::new(presence))))
    }

    /// Reads forwards from `start` if there is one, and otherwise backwards.
    fn history(
        &self,
        topic: String,
        start: Option<Place>,
        before: Option<&str>,
        limit: usize,
        token: Token<'_>,
    ) -> PyResult<Operation> {
        let range = match (start, before) {
            (None, None) => HistoryRange::Newest,
            (None, Some(before)) => HistoryRange::Before(cursor(before)?),
            (Some(_), Some(_)) => return Err(invalid("before cannot be combined with start or after")),
            (Some(Place::Named(name)), None) if name == "first" => HistoryRange::Oldest,
            (Some(Place::Named(_)), None) => return Err(invalid("start must be 'first' or a datetime")),
            (Some(Place::Since(seconds)), None) => HistoryRange::Since(time(seconds)?),
            (Some(Place::After { after }), None) => HistoryRange::After(cursor(&after)?),
        };
        let client = self.with_token(token);
        Ok(Operation::new(&self.mailbox, async move {
            Ok(Output::Page(client.history(&topic, range, limit).await.map_err(errors::history)?.into()))
        }))
    }

    fn current_cursor(&self, topic: String, token: Token<'_>) -> Operation {
        let client = self.with_token(token);
        Operation::new(&self.mailbox, async move {
            Ok(Output::Cursor(client.current_cursor(&topic).await.map_err(errors::history)?.to_string()))
        })
    }

    fn wait_connected(&self) -> Operation {
        let client = self.client.clone();
        self.completion(async move { client.wait_connected().await })
    }

    fn refresh_token(&self) -> Operation {
        self.completion(self.client.refresh_token())
    }

    fn status(&self) -> Status {
        self.client.status().into()
    }

    fn status_after(&self, version: u64) -> Operation {
        let client = self.client.clone();
        Operation::new(
            &self.mailbox,
            async move { Ok(Output::Status(client.status_after(version).await.into())) },
        )
    }

    fn close(&self) -> Operation {
        let client = self.client.clone();
        self.completion(async move {
            client.close().await;
            Ok(())
        })
    }
}

impl Client {
    fn with_token(&self, token: Token<'_>) -> sdk::Client {
        match token {
            Some(token) => self.client.with_subscription_token(self.mailbox.token_source(token)),
            None => self.client.clone(),
        }
    }

    fn stream(&self, subscription: sdk::Subscription, manual_acks: bool) -> Stream {
        let subscription = if manual_acks { subscription.with_manual_acks() } else { subscription };
        Stream::new(&self.mailbox, Source::Subscription(subscription))
    }

    fn completion(
        &self,
        future: impl Future<Output = Result<(), sdk::ConnectionError>> + Send + 'static,
    ) -> Operation {
        Operation::new(&self.mailbox, async {
            future.await.map(|()| Output::Done(true)).map_err(errors::connection)
        })
    }
}

/// Where a subscription or a page begins.
#[derive(FromPyObject)]
enum Place {
    Named(String),
    /// Seconds since 1970.
    Since(f64),
    After {
        #[pyo3(item)]
        after: String,
    },
}

async fn closed(client: &sdk::Client) {
    let mut status = client.status();
    while status.state != State::Closed {
        status = client.status_after(status.version).await;
    }
}

fn cursor(text: &str) -> PyResult<Cursor> {
    text.parse().map_err(invalid)
}

fn duration(seconds: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(seconds).map_err(invalid)
}

/// Rounds to microseconds, the precision of a `datetime`. Otherwise the time of a message could become the
/// millisecond before it.
fn time(seconds: f64) -> PyResult<SystemTime> {
    let since_1970 = Duration::from_micros((seconds * 1e6).round() as u64);
    UNIX_EPOCH.checked_add(since_1970).ok_or_else(|| invalid("the time is out of range"))
}

fn invalid(why: impl ToString) -> PyErr {
    PyValueError::new_err(why.to_string())
}
