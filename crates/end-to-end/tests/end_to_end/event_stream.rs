//! Subscribers that follow server-sent events as `EventSource` does: they reconnect with the id of their last
//! event.

use crate::proxy;
use crate::world::{Promise, RECONNECT_AFTER, World};
use multibeam_sim::clients::workload::http::{get, next_chunk, place, send};
use multibeam_sim::history::publish_of;
use multibeam_sim::history::{Places, What};
use multibeam_sim::plan::{StartPlan, Target};
use serde_json::Value;
use std::rc::Rc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

const FILTERS: [&str; 2] = ["*.native.*", "disk.native.1"];

/// A subscriber gives up its connection after three heartbeat intervals without a byte.
const SILENCE_MAX: Duration = Duration::from_secs(3);

struct Subscriber {
    world: Rc<World>,
    reader: usize,
    filter: &'static str,
    last_id: Option<String>,
}

pub(crate) fn start_subscribers(world: &Rc<World>) {
    for filter in FILTERS {
        let reader = world.add_reader("event stream", filter, Promise::ExactlyOnce);
        let mut subscriber = Subscriber { world: Rc::clone(world), reader, filter, last_id: None };
        tokio::task::spawn_local(async move {
            loop {
                subscriber.read_stream().await;
                sleep(RECONNECT_AFTER).await;
            }
        });
    }
}

impl Subscriber {
    /// Reads one stream until it ends.
    async fn read_stream(&mut self) -> Option<()> {
        let mut request = get("/v1/subscribe", &[("topic", self.filter)]);
        if let Some(id) = &self.last_id {
            request = request.header("last-event-id", id);
        }
        let stream = TcpStream::connect(proxy::ADDRESS).await.ok()?;
        let mut response = timeout(SILENCE_MAX, send(stream, request, String::new())).await.ok()??;
        if !response.status().is_success() {
            // `EventSource` would never connect again.
            self.world.fail_reader(self.reader, &format!("got the status {}", response.status()));
            return None;
        }
        let mut bytes = Vec::new();
        while let Ok(Some(Some(chunk))) = timeout(SILENCE_MAX, next_chunk(response.body_mut())).await {
            bytes.extend_from_slice(&chunk);
            while let Some(end) = bytes.windows(2).position(|pair| pair == b"\n\n") {
                self.handle_event(&String::from_utf8_lossy(bytes.drain(..end + 2).as_slice()));
            }
        }
        None
    }

    fn handle_event(&mut self, lines: &str) {
        let field = |name: &str| lines.lines().find_map(|line| line.strip_prefix(name)).map(str::trim_start);
        if let Some(id) = field("id:")
            && self.last_id.replace(id.to_owned()).is_none()
        {
            self.handle_first_id();
        }
        let Some(data) = field("data:") else { return };
        let event: Value = serde_json::from_str(data).unwrap();
        match event["type"].as_str() {
            Some("subscribed" | "unreachable" | "progress" | "end") => {}
            Some("message") => self.handle_message(&event),
            Some(_) | None => self.world.fail_reader(self.reader, &format!("received {event}")),
        }
    }

    /// Ids are opaque, so the history shows one subscription without a break, which begins at unknown
    /// positions.
    fn handle_first_id(&self) {
        let subscription = self.reader;
        let topic = self.world.topic_index(self.filter);
        let target = topic.map_or_else(|| Target::Filter(self.filter.to_owned()), Target::Topic);
        self.world.record(What::Subscribe { subscription, target, after: None, start: StartPlan::New });
        self.world.record(What::Subscribed { subscription, from: Places::new(), head: Places::new() });
        self.world.handle_subscribed(self.reader);
    }

    fn handle_message(&self, event: &Value) {
        let topic = event["topic"].as_str().unwrap();
        let body = event["text"].as_str().unwrap().as_bytes();
        let (partition, position) = place(event).unwrap();
        self.world.record(What::Delivered {
            subscription: self.reader,
            topic: self.world.topic_index(topic),
            partition,
            position,
            publish: publish_of(body),
        });
        self.world.handle_message(self.reader, topic, body);
    }
}
