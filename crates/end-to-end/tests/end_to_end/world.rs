//! What the clients of the end-to-end test have published and received.
//!
//! Only one node fails at a time, and the classes retain all messages. So each reader has to receive every
//! acknowledged message of its topics, in order and without a gap. The clients that see positions also write
//! a history for the simulator's oracles.

use crate::STEP_TIMEOUT;
use anyhow::{Result, anyhow, bail};
use multibeam::load::Stopwatch;
use multibeam_sim::history::publish_of;
use multibeam_sim::history::{Entry, PublishId, What};
use multibeam_sim::plan::{Plan, matches};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

pub(crate) const LOOK_EACH: Duration = Duration::from_millis(50);

/// Pause of a client before it connects again.
pub(crate) const RECONNECT_AFTER: Duration = Duration::from_millis(200);

pub(crate) struct World {
    pub(crate) plan: Plan,
    begun: Stopwatch,
    is_ending: Cell<bool>,
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    history: Vec<Entry>,
    readers: Vec<Reader>,
    /// The publishers that have not finished.
    publishers: BTreeSet<usize>,
    acknowledged: u64,
    repeated: u64,
    failure: Option<String>,
}

/// How often a reader may receive a message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Promise {
    ExactlyOnce,
    AtLeastOnce,
}

/// A subscription over all its connections, or a group with all its members.
struct Reader {
    name: String,
    filter: String,
    promise: Promise,
    has_subscribed: bool,
    received: BTreeSet<PublishId>,
    /// Acknowledged messages that it has not received yet.
    awaited: BTreeSet<PublishId>,
    /// The highest number that it has received, by topic and publisher.
    newest: BTreeMap<(String, usize), u64>,
}

impl World {
    pub(crate) fn new(plan: Plan) -> Rc<Self> {
        let begun = Stopwatch::start();
        Rc::new(Self { plan, begun, is_ending: Cell::new(false), state: RefCell::default() })
    }

    /// Waits until nothing is missing. Fails as soon as a client has seen a violation.
    pub(crate) async fn wait_for(&self, missing: impl Fn() -> Option<String>) -> Result<()> {
        let watch = Stopwatch::start();
        loop {
            self.check()?;
            let Some(missing) = missing() else { return Ok(()) };
            if watch.elapsed() > STEP_TIMEOUT {
                bail!("P10: after {} s, {missing}", STEP_TIMEOUT.as_secs());
            }
            tokio::time::sleep(LOOK_EACH).await;
        }
    }

    pub(crate) fn check(&self) -> Result<()> {
        self.state.borrow().failure.clone().map_or(Ok(()), |failure| Err(anyhow!(failure)))
    }

    pub(crate) fn fail(&self, failure: String) {
        self.state.borrow_mut().failure.get_or_insert(failure);
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.begun.elapsed()
    }

    pub(crate) fn record(&self, what: What) {
        let time_us = self.elapsed().as_micros() as u64;
        self.state.borrow_mut().history.push(Entry { time_us, what });
    }

    pub(crate) fn history(&self) -> Vec<Entry> {
        self.state.borrow().history.clone()
    }

    /// The index of a topic in the plan. The topics of MQTT clients have none, because their messages may be
    /// stored twice.
    pub(crate) fn topic_index(&self, topic: &str) -> Option<usize> {
        self.plan.workload.topics.iter().position(|known| known == topic)
    }

    /// Tells each publisher to store one more message in each of its topics, and then to finish.
    pub(crate) fn begin_last_publishes(&self) {
        self.is_ending.set(true);
    }

    pub(crate) fn is_ending(&self) -> bool {
        self.is_ending.get()
    }

    pub(crate) fn add_publisher(&self, publisher: usize) {
        self.state.borrow_mut().publishers.insert(publisher);
    }

    pub(crate) fn handle_finished(&self, publisher: usize) {
        self.state.borrow_mut().publishers.remove(&publisher);
    }

    pub(crate) fn handle_acknowledged(&self, topic: &str, publish: PublishId) {
        let mut state = self.state.borrow_mut();
        state.acknowledged += 1;
        for reader in &mut state.readers {
            if matches(&reader.filter, topic) && !reader.received.contains(&publish) {
                reader.awaited.insert(publish);
            }
        }
    }

    /// Returns the index of the new reader, which is also that of its subscription in the history.
    pub(crate) fn add_reader(&self, kind: &str, filter: &str, promise: Promise) -> usize {
        let readers = &mut self.state.borrow_mut().readers;
        readers.push(Reader {
            name: format!("the {kind} of {filter}"),
            filter: filter.to_owned(),
            promise,
            has_subscribed: false,
            received: BTreeSet::new(),
            awaited: BTreeSet::new(),
            newest: BTreeMap::new(),
        });
        readers.len() - 1
    }

    pub(crate) fn handle_subscribed(&self, reader: usize) {
        self.state.borrow_mut().readers[reader].has_subscribed = true;
    }

    pub(crate) fn handle_message(&self, reader: usize, topic: &str, body: &[u8]) {
        let result = self.state.borrow_mut().receive(reader, topic, body);
        if let Err(violation) = result {
            self.fail_reader(reader, &violation.to_string());
        }
    }

    pub(crate) fn fail_reader(&self, reader: usize, violation: &str) {
        let failure = format!("{} {violation}", self.state.borrow().readers[reader].name);
        self.fail(failure);
    }

    pub(crate) fn missing_subscriber(&self) -> Option<String> {
        let state = self.state.borrow();
        let reader = state.readers.iter().find(|reader| !reader.has_subscribed)?;
        Some(format!("{} has not subscribed", reader.name))
    }

    /// Why the publishers and readers are not at the end.
    pub(crate) fn missing(&self) -> Option<String> {
        let state = self.state.borrow();
        if let Some(publisher) = state.publishers.first() {
            return Some(format!("publisher {publisher} has not stored its last messages"));
        }
        state.readers.iter().find_map(|reader| {
            let first = reader.awaited.first()?;
            Some(format!("{} lacks {} messages, such as {first:?}", reader.name, reader.awaited.len()))
        })
    }

    pub(crate) fn summary(&self) -> String {
        let state = self.state.borrow();
        let received: usize = state.readers.iter().map(|reader| reader.received.len()).sum();
        format!("{} messages stored, {received} deliveries, {} repeated", state.acknowledged, state.repeated)
    }
}

impl State {
    fn receive(&mut self, reader: usize, topic: &str, body: &[u8]) -> Result<()> {
        let reader = &mut self.readers[reader];
        let Some(publish) = publish_of(body).filter(|_| matches(&reader.filter, topic)) else {
            bail!("received {:?} on {topic}", String::from_utf8_lossy(body));
        };
        if !reader.received.insert(publish) {
            self.repeated += 1;
            return match reader.promise {
                Promise::ExactlyOnce => Err(anyhow!("received {publish:?} twice")),
                Promise::AtLeastOnce => Ok(()),
            };
        }
        reader.awaited.remove(&publish);
        match reader.newest.insert((topic.to_owned(), publish.publisher), publish.number) {
            Some(newest) if newest > publish.number => {
                Err(anyhow!("first received {publish:?} on {topic} after number {newest}"))
            }
            Some(_) | None => Ok(()),
        }
    }
}
