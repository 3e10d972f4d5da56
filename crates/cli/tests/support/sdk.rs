//! An application of the client library, step by step; each wait has a time-out.

#![allow(dead_code, reason = "each test uses a part of it")]

use multibeam_client::{
    Client, ClientStats, Config, Event, PublishError, Published, Publishing, Start, State, Status,
    Subscription, TcpConnector,
};
use std::assert_matches;
use std::sync::Mutex;
use std::time::Duration;
use tokio::runtime::Runtime;

/// Time-out, far longer than any wait of a test.
const PATIENCE: Duration = Duration::from_secs(60);

/// An event that has not arrived after this time was not sent.
const MOMENT: Duration = Duration::from_millis(1);

/// One client, with its own thread, that follows one topic and publishes to it.
pub(crate) struct User {
    runtime: Runtime,
    client: Client,
    topic: String,
    news: Mutex<Subscription>,
}

impl User {
    /// Returns once it follows its topic. Its connections are made where this was called.
    pub(crate) fn start(server: &str, topic: &str) -> Self {
        // It stays with its node, also while that is stopped.
        Self::with_answer_timeout(server, topic, 10 * PATIENCE)
    }

    pub(crate) fn with_answer_timeout(server: &str, topic: &str, answer_timeout: Duration) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.unwrap();
        let client = {
            let _entered = runtime.enter();
            let config = Config { answer_timeout, ..Config::new(server) };
            Client::connect(config, TcpConnector)
        };
        let news = Mutex::new(client.subscribe(topic, Start::New).unwrap());
        let user = Self { runtime, client, topic: topic.to_owned(), news };
        let first = user.next("it follows");
        assert_matches!(first, Event::Subscribed { .. });
        user
    }

    fn wait<T>(&self, what: &str, future: impl Future<Output = T>) -> T {
        let bounded = async { tokio::time::timeout(PATIENCE, future).await };
        self.runtime.block_on(bounded).unwrap_or_else(|_| panic!("waited in vain: {what}"))
    }

    fn next(&self, what: &str) -> Event {
        self.wait(what, self.news.lock().unwrap().next()).unwrap()
    }

    /// Publishes, and checks that it succeeds.
    pub(crate) fn publish(&self, body: &str) {
        let publishing = self.begin_publish(body);
        self.finish(publishing);
    }

    pub(crate) fn begin_publish(&self, body: &str) -> Publishing {
        self.client.publish(self.topic.clone(), body)
    }

    /// Waits for a publish to succeed.
    pub(crate) fn finish(&self, publishing: Publishing) {
        self.end(publishing).unwrap();
    }

    /// Waits for a publish to end.
    pub(crate) fn end(&self, publishing: Publishing) -> Result<Published, PublishError> {
        self.wait("a publish ends", publishing)
    }

    pub(crate) fn is_pending(&self, publishing: &mut Publishing) -> bool {
        self.runtime.block_on(async { tokio::time::timeout(MOMENT, publishing).await }).is_err()
    }

    /// The body of the next message, which it waits for; nothing else comes before.
    pub(crate) fn message(&self) -> Vec<u8> {
        let event = self.next("a message");
        let Event::Message(message) = &event else { panic!("no message but {event:?}") };
        message.body.to_vec()
    }

    /// The body of the next message, which comes after a gap.
    pub(crate) fn message_after_gap(&self) -> Vec<u8> {
        let mut has_gap = false;
        loop {
            let event = self.next("a message after a gap");
            if let Event::Message(message) = &event
                && has_gap
            {
                return message.body.to_vec();
            }
            assert!(!matches!(event, Event::Message(_) | Event::Ended(_)), "no gap but {event:?}");
            has_gap |= matches!(event, Event::Gap { .. });
        }
    }

    /// Whether no event is waiting.
    pub(crate) fn has_no_news(&self) -> bool {
        let mut news = self.news.lock().unwrap();
        self.runtime.block_on(async { tokio::time::timeout(MOMENT, news.next()).await }).is_err()
    }

    /// Waits for the client to be in some state.
    pub(crate) fn wait_for(&self, what: &str, mut is_so: impl FnMut(&Status) -> bool) {
        self.wait(what, async {
            let mut status = self.client.status();
            while !is_so(&status) {
                status = self.client.status_after(status.version).await;
            }
        });
    }

    pub(crate) fn state(&self) -> State {
        self.client.state()
    }

    pub(crate) fn stats(&self) -> ClientStats {
        self.client.stats()
    }
}
