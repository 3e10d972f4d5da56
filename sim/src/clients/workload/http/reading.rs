//! Subscribers that use HTTP: one follows a stream of server-sent events like `EventSource`, and one reads
//! page after page of history.
//!
//! Cursors and event ids are opaque here. The application saves each together with the events before it, so
//! the history shows one subscription without a break, whatever connections, nodes and processes have served
//! it.

use super::{HttpClient, get, next_chunk, partition, place, position};
use crate::history::{Places, What};

use crate::clients::workload::subscriber::{check_message, wait_while_slow};
use crate::history::publish_of;
use crate::plan::{ADMIN_PORT, CLIENT_PORT, StartPlan, Target, matches};
use hyper::StatusCode;
use multibeam_wire::GapReason;
use serde_json::Value;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Time without a byte after which a client gives up its connection. It takes the place of TCP keep-alive,
/// which the simulated network lacks.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// A subscriber and its subscriptions.
struct Reader {
    client: HttpClient,
    subscriber: usize,
    /// The index of each subscription in the history, and its topic or filter.
    subscriptions: Vec<(usize, String)>,
}

/// Runs until the process is killed.
pub(in crate::clients::workload) async fn follow_stream(client: HttpClient, subscriber: usize) {
    let mut reader = Reader::new(client, subscriber);
    loop {
        reader.read_stream().await;
        reader.client.back_off().await;
    }
}

/// Runs until the process is killed.
pub(in crate::clients::workload) async fn read_history(client: HttpClient, subscriber: usize) {
    let mut reader = Reader::new(client, subscriber);
    loop {
        let mut has_more = false;
        for (subscription, topic) in reader.subscriptions.clone() {
            wait_while_slow(&reader.client.shared, subscriber).await;
            match timeout(reader.patience(), reader.read_page(subscription, &topic)).await {
                Ok(Some(more)) => has_more |= more,
                Ok(None) | Err(_) => reader.client.back_off().await,
            }
        }
        if !has_more {
            sleep(Duration::from_millis(reader.client.random.range(50..=400))).await;
        }
        // As behind a load balancer.
        if reader.client.random.chance(20) {
            reader.client.back_off().await;
        }
    }
}

impl Reader {
    fn new(client: HttpClient, subscriber: usize) -> Self {
        let subscriptions = client.shared.subscriptions_of(subscriber);
        Self { client, subscriber, subscriptions }
    }

    fn patience(&self) -> Duration {
        SILENCE_MAX + Duration::from_millis(self.client.shared.plan.workload.extra_patience_ms)
    }

    fn target_and_start(&self, subscription: usize) -> (Target, StartPlan) {
        let shared = &self.client.shared;
        let index = shared.progress.subscriptions.borrow()[subscription].index;
        let plan = &shared.plan.workload.subscribers[self.subscriber].subscriptions[index];
        (plan.target.clone(), plan.start)
    }

    fn cursor(&self, subscription: usize) -> Option<String> {
        self.client.shared.progress.subscriptions.borrow()[subscription].cursor_text.clone()
    }

    /// Saves a cursor. With its first one a subscription begins, at positions that the client does not know.
    fn save(&self, subscription: usize, cursor: &str) {
        let shared = &self.client.shared;
        let earlier =
            shared.progress.subscriptions.borrow_mut()[subscription].cursor_text.replace(cursor.to_owned());
        if earlier.is_none() {
            let (target, start) = self.target_and_start(subscription);
            shared.record(What::Subscribe { subscription, target, after: None, start });
            shared.record(What::Subscribed { subscription, from: Places::new(), head: Places::new() });
        }
    }

    /// Reads the next page, and returns whether there are more.
    async fn read_page(&mut self, subscription: usize, topic: &str) -> Option<bool> {
        let after = self.cursor(subscription);
        // The client would give up before the node has made 200 reads from a slow disk.
        let largest = if self.client.shared.plan.has_tiny_pages() { "50" } else { "200" };
        let limit = self.client.random.pick(&["1", "3", "20", largest]);
        let mut query = vec![("topic", topic), ("limit", limit)];
        query.extend(after.as_deref().map(|after| ("after", after)));
        let response = self.client.send(ADMIN_PORT, get("/v1/history", &query), String::new()).await?;
        let (_, page) = self.client.finish(response).await?;
        let events = page["events"].as_array()?;
        self.save(subscription, page["cursor"].as_str()?);
        // The first page of a filter leaves out what its topics have evicted, and does not say where that
        // replay ends. So does that of a topic on disk.
        let plan = &self.client.shared.plan;
        if after.is_some()
            || matches!(
                self.target_and_start(subscription).0,
                Target::Topic(topic) if !plan.class(topic).is_on_disk
            )
        {
            events.iter().for_each(|event| self.record(subscription, event));
        }
        page["more"].as_bool()
    }

    /// Reads one stream until it ends.
    async fn read_stream(&mut self) -> Option<()> {
        let first = self.subscriptions[0].0;
        let start = match self.target_and_start(first).1 {
            StartPlan::New => "new",
            StartPlan::Last => "last",
            StartPlan::First => "first",
        };
        let topics = self.subscriptions.iter().map(|(_, topic)| ("topic", topic.as_str()));
        let query: Vec<_> = topics.chain([("start", start)]).collect();
        let mut request = get("/v1/subscribe", &query).header("accept", "text/event-stream");
        if let Some(id) = self.cursor(first) {
            request = request.header("last-event-id", id);
        }
        let patience = self.patience();
        let mut response =
            timeout(patience, self.client.send(CLIENT_PORT, request, String::new())).await.ok()??;
        if !response.status().is_success() {
            // `EventSource` gives up after any other status than 200. Only for a token that has expired does
            // an application begin anew.
            let (status, body) = timeout(patience, self.client.finish(response)).await.ok()??;
            if status != StatusCode::UNAUTHORIZED {
                self.client.shared.fail(
                    "P10",
                    format!(
                        "the stream of client {} has ended for good: {status}, {body}",
                        self.client.index
                    ),
                );
            }
            return None;
        }
        let handle_ms = self.client.shared.plan.workload.subscribers[self.subscriber].handle_ms;
        let mut bytes = Vec::new();
        loop {
            bytes.extend_from_slice(&timeout(patience, next_chunk(response.body_mut())).await.ok()???);
            while let Some(end) = bytes.windows(2).position(|pair| pair == b"\n\n") {
                wait_while_slow(&self.client.shared, self.subscriber).await;
                self.handle_event(&String::from_utf8_lossy(bytes.drain(..end + 2).as_slice()));
                if handle_ms > 0 {
                    sleep(Duration::from_millis(self.client.random.range(0..=handle_ms))).await;
                }
            }
        }
    }

    fn handle_event(&self, lines: &str) {
        let field = |name: &str| lines.lines().find_map(|line| line.strip_prefix(name)).map(str::trim_start);
        if let Some(id) = field("id:") {
            self.subscriptions.iter().for_each(|(subscription, _)| self.save(*subscription, id));
        }
        let Some(data) = field("data:") else { return };
        let event: Value = serde_json::from_str(data).unwrap_or_default();
        if matches!(event["type"].as_str(), Some("subscribed" | "unreachable" | "progress" | "end")) {
            return tracing::debug!("client {} got {event}", self.client.index);
        }
        let shared = &self.client.shared;
        let topic = event["topic"].as_str().unwrap_or_default();
        let is_own =
            |(_, own): &&(usize, String)| own == topic || (event["type"] != "gap" && matches(own, topic));
        let Some((subscription, _)) = self.subscriptions.iter().find(is_own) else {
            return shared.fail("P2", format!("client {} did not subscribe to {lines:?}", self.client.index));
        };
        let publish = event["text"].as_str().and_then(|text| publish_of(text.as_bytes()));
        if let Some((publish, expires_ms)) = publish.zip(self.client.expires_ms) {
            shared.check_expiry(publish, expires_ms);
        }
        self.record(*subscription, &event);
    }

    fn record(&self, subscription: usize, event: &Value) {
        let shared = &self.client.shared;
        match self.parse(subscription, event) {
            Some(what) => shared.record(what),
            None => {
                shared.fail("P9", format!("subscription {subscription} received the invalid event {event}"))
            }
        }
    }

    fn parse(&self, subscription: usize, event: &Value) -> Option<What> {
        if event["type"] == "gap" {
            let reason = GapReason::ALL.iter().copied().find(|reason| event["reason"] == reason.label());
            let from = position(&event["from"])?;
            let to = position(&event["to"])?;
            return Some(What::Gap {
                subscription,
                partition: partition(&event["partition"])?,
                from,
                to,
                reason,
            });
        }
        let shared = &self.client.shared;
        let (partition, position) = place(event)?;
        let publish = event["text"].as_str().and_then(|text| publish_of(text.as_bytes()));
        let topic =
            check_message(shared, subscription, event["topic"].as_str()?, publish, event["sender"].as_str());
        shared.count_proxied(shared.name(self.client.node), partition);
        Some(What::Delivered { subscription, topic, partition, position, publish })
    }
}
