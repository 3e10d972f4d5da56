//! `GET /v1/subscribe`: follows topics and filters as server-sent events.
//!
//! The id of an event is the cursor of the stream, so `Last-Event-ID` resumes it at any node. With more than one topic, or
//! those of a token, the id lists `TAG@CURSOR` for each, separated by `;`. The tag is a hash of the topic.

use super::super::Admin;
use super::super::caller::Caller;
use super::super::problem::Problem;
use super::super::server::{STREAM_SILENCE_MAX, Streaming};
use super::clients::hash;
use super::{ANSWER_MAX, events, query};
use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use futures_core::Stream;
use multibeam_client::{Client, Cursor, Start, Subscription};
use multibeam_wire::ErrorCode;
use multibeam_wire::limits::TOKEN_TOPICS_MAX;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::mpsc;

/// A quiet stream gets a comment after this time, so that proxies keep it and a dead client is noticed.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// Clients of a node that stops come back at some time within this period after the first second.
const RETRY_SPREAD_MS: u64 = 4000;

const _: () = assert!(2 * KEEP_ALIVE.as_secs() <= STREAM_SILENCE_MAX.as_secs());

pub(super) async fn subscribe(
    State(admin): State<Admin>,
    caller: Caller,
    options: Result<Query<Vec<(String, String)>>, QueryRejection>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let share = admin.api.streams.take(&caller)?;
    let options = Options::new(query(options)?, &headers, &caller)?;
    let client = admin.api.client(&caller, None);
    let subscribe = |topic: &String| Ok(client.subscribe(topic, options.start_of(topic)?)?);
    let subscriptions = options.topics.iter().map(subscribe).collect::<Result<_, Problem>>()?;
    let mut followed = Followed { subscriptions, is_tagged: options.is_tagged, last: 0 };
    // The response waits for all subscriptions, so that a refusal has a status.
    let begun = tokio::select! {
        biased;
        problem = events::ended(&client) => return Err(problem),
        begun = followed.begin() => begun?,
        () = tokio::time::sleep(ANSWER_MAX) => {
            return Err(Problem::refused(ErrorCode::Deadline, "the subscription did not begin in time; retry"));
        }
    };
    let first = format!("retry: {}\n{begun}", 1000 + admin.api.random() % RETRY_SPREAD_MS);
    let (sender, receiver) = mpsc::channel(16);
    tokio::spawn(async move {
        followed.forward(&client, first, &sender).await;
        drop(share);
    });
    let headers = [(header::CONTENT_TYPE, "text/event-stream"), (header::CACHE_CONTROL, "no-store")];
    // nginx would collect the events in a buffer.
    let unbuffered = [("x-accel-buffering", "no")];
    Ok((headers, unbuffered, Extension(Streaming), Body::from_stream(Chunks(receiver))).into_response())
}

struct Options {
    topics: Vec<String>,
    /// The id has a tag for each topic.
    is_tagged: bool,
    start: Start,
    /// The id of the last event that the client has.
    after: Option<String>,
}

impl Options {
    fn new(parameters: Vec<(String, String)>, headers: &HeaderMap, caller: &Caller) -> Result<Self, Problem> {
        let (mut topics, mut start, mut since, mut after) = (Vec::new(), None, None, None);
        for (name, value) in parameters {
            match (name.as_str(), value.as_str()) {
                ("topic", _) => topics.push(value),
                ("after", _) => after = Some(value),
                ("start", "new") => start = Some(Start::New),
                ("start", "last") => start = Some(Start::Last),
                ("start", "first") => start = Some(Start::First),
                ("start", "values") => start = Some(Start::Values),
                ("since", _) => since = Some(Start::Since(events::since(&value)?)),
                _ => {
                    return Err(Problem::malformed(
                        "the parameters are topic, after, since, and start=new, last, first or values",
                    ));
                }
            }
        }
        if start.is_some() && since.is_some() {
            return Err(Problem::malformed("start and since both say where the stream begins; use only one"));
        }
        let start = start.or(since).unwrap_or(Start::New);
        // `EventSource` reconnects with the same URL, so the header is the newer one.
        if let Some(id) = headers.get("last-event-id").filter(|id| !id.is_empty()) {
            after = Some(
                id.to_str()
                    .map_err(|_| Problem::malformed("Last-Event-ID is not the id of an event"))?
                    .to_owned(),
            );
        }
        let is_tagged = topics.len() != 1;
        if let (true, Some(authorization)) = (topics.is_empty(), caller.authorization()) {
            topics.extend(authorization.topics.iter().map(str::to_owned));
        }
        topics.sort();
        topics.dedup();
        if !(1..=TOKEN_TOPICS_MAX).contains(&topics.len()) {
            return Err(Problem::malformed(format!(
                "name 1 to {TOKEN_TOPICS_MAX} topics, such as ?topic=alarm.fire"
            )));
        }
        Ok(Self { topics, is_tagged, start, after })
    }

    fn start_of(&self, topic: &str) -> Result<Start, Problem> {
        let cursor = match &self.after {
            Some(after) if self.is_tagged => {
                let entries: Option<Vec<_>> = after.split(';').map(|entry| entry.split_once('@')).collect();
                let entries = entries
                    .ok_or_else(|| Problem::malformed("the id is not one of a stream of these topics"))?;
                entries
                    .into_iter()
                    .find_map(|(entry_tag, cursor)| (entry_tag == tag(topic)).then_some(cursor))
            }
            after => after.as_deref(),
        };
        Ok(cursor.map(events::cursor).transpose()?.map_or_else(|| self.start.clone(), Start::After))
    }
}

fn tag(topic: &str) -> String {
    format!("{:012x}", hash(&[topic.as_bytes()]) >> 80)
}

struct Followed {
    subscriptions: Vec<Subscription>,
    is_tagged: bool,
    /// The subscription that had the last event.
    last: usize,
}

impl Followed {
    /// The first event of each subscription. Only the last has an id, since it needs the cursors of all.
    async fn begin(&mut self) -> Result<String, Problem> {
        let mut events = Vec::new();
        for subscription in &mut self.subscriptions {
            let event = subscription
                .next()
                .await
                .ok_or_else(|| Problem::unavailable("the subscription broke off"))?;
            events.push(event_lines(&events::to_json(subscription.topic(), &event)?));
        }
        Ok(events.join("\n") + &self.id_line())
    }

    /// Sends events until the client has gone, or a last one that says why the stream ends.
    async fn forward(&mut self, client: &Client, mut chunk: String, sender: &mpsc::Sender<String>) {
        let mut ended = pin!(events::ended(client));
        let problem = loop {
            if sender.send(chunk).await.is_err() {
                return;
            }
            chunk = tokio::select! {
                biased;
                problem = &mut ended => break problem,
                () = sender.closed() => return,
                next = poll_fn(|cx| self.poll_next(cx)) => match next {
                    Ok(lines) => lines + &self.id_line(),
                    Err(problem) => break problem,
                },
                () = tokio::time::sleep(KEEP_ALIVE) => ":\n\n".to_owned(),
            };
        };
        let mut end = serde_json::json!(problem);
        end["type"] = "end".into();
        let _ = sender.send(event_lines(&end) + "\n").await;
    }

    /// Polls the subscriptions round-robin. A subscription ends only when its client is closed, which the caller
    /// notices by itself.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<String, Problem>> {
        for _ in 0..self.subscriptions.len() {
            self.last = (self.last + 1) % self.subscriptions.len();
            let subscription = &mut self.subscriptions[self.last];
            if let Poll::Ready(Some(event)) = Pin::new(&mut *subscription).poll_next(cx) {
                return Poll::Ready(
                    events::to_json(subscription.topic(), &event).map(|event| event_lines(&event)),
                );
            }
        }
        Poll::Pending
    }

    /// The id, and the empty line that ends an event.
    fn id_line(&self) -> String {
        let entry = |topic, cursor: Cursor| {
            if self.is_tagged { format!("{}@{cursor}", tag(topic)) } else { cursor.to_string() }
        };
        let entries: Vec<String> =
            self.subscriptions.iter().filter_map(|it| Some(entry(it.topic(), it.cursor()?))).collect();
        if entries.is_empty() { "\n".to_owned() } else { format!("id: {}\n\n", entries.join(";")) }
    }
}

fn event_lines(event: &serde_json::Value) -> String {
    format!("event: {}\ndata: {event}\n", event["type"].as_str().unwrap_or_default())
}

/// Body of the response.
struct Chunks(mpsc::Receiver<String>);

impl Stream for Chunks {
    type Item = Result<Bytes, Infallible>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_recv(cx).map(|chunk| chunk.map(|chunk| Ok(chunk.into())))
    }
}
