//! Log of one run: a `tracing` subscriber that stamps the events of nodes with simulated time and the name of
//! their host, and merges them with the faults and client events of the simulator.
//!
//! ```text
//!   3.120 s  fault: CutOff { node: 1, for_ms: 4000 }
//!   3.530 s  node-b  INFO lease lost epoch=17
//! ```
//!
//! It is installed for the thread of a run, and only if the log is wanted: a sweep has no subscriber, so its
//! events cost one comparison each. It draws no random numbers and has no part in the trace.

use multibeam_node::config::LogFilter;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, Event, Level, Metadata, Subscriber, span};

/// Lines that are kept. A run at level INFO has some hundred; DEBUG events of a busy run must not fill the
/// memory.
const LINES_MAX: usize = 100_000;

/// Targets of the simulator's own events.
const SIMULATOR: &str = "multibeam_sim";

/// Adds an event of the simulator, such as a fault. Without a log this does nothing.
pub(crate) fn event(at_ms: u64, text: &str) {
    tracing::info!(at_ms, "{text}");
}

/// The beginnings of the targets that are logged, each with its level, and the longest first.
type Targets = Vec<(String, LevelFilter)>;

/// The subscriber. Clones share their lines.
#[derive(Clone, Debug)]
pub struct RunLog {
    filter: Targets,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    lines: Vec<Line>,
    /// The host whose tasks are running.
    host: Option<String>,
    /// Names of hosts by the ids of their nodes, as far as they are known from events.
    hosts: BTreeMap<String, String>,
}

#[derive(Debug)]
struct Line {
    at_ms: u64,
    level: Level,
    /// `None`: an event of the simulator.
    origin: Option<String>,
    fields: Fields,
}

impl RunLog {
    /// A log of the nodes' events that pass `filter`. Faults and client events are always in it.
    #[must_use]
    pub fn new(filter: &LogFilter) -> Self {
        // While only one subscriber exists, `tracing` asks the current thread whether a call site is of
        // interest, and caches the answer for all threads. A run without a log would then disable events of a
        // run beside it.
        static SECOND_SUBSCRIBER: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(NoSubscriber::new()));
        LazyLock::force(&SECOND_SUBSCRIBER);
        let mut filter: Targets =
            filter.targets().into_iter().map(|(target, level)| (target.to_owned(), level)).collect();
        filter.sort_by_key(|(target, _)| Reverse(target.len()));
        Self { filter, state: Arc::default() }
    }

    /// The lines so far, in the order of simulated time.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        let mut state = self.state();
        // Hosts run one after the other within a step of the network.
        state.lines.sort_by_key(|line| line.at_ms);
        let mut lines: Vec<String> = state.lines.iter().map(|line| line.format(&state.hosts)).collect();
        if lines.len() == LINES_MAX {
            lines.push(format!("the log is full: {LINES_MAX} lines are kept"));
        }
        lines
    }

    fn add(&self, event: &Event<'_>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        let mut state = self.state();
        if state.lines.len() == LINES_MAX {
            return;
        }
        let now_ms = turmoil::sim_elapsed().map(|elapsed| elapsed.as_millis() as u64);
        let last_ms = state.lines.last().map_or(0, |line| line.at_ms);
        let at_ms = fields.at_ms.or(now_ms).unwrap_or(last_ms);
        let is_simulator = event.metadata().target().starts_with(SIMULATOR);
        let origin = (!is_simulator).then(|| state.origin(fields.node.take()));
        state.lines.push(Line { at_ms, level: *event.metadata().level(), origin, fields });
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Line {
    fn format(&self, hosts: &BTreeMap<String, String>) -> String {
        let name = |text: &str| hosts.get(text).map_or_else(|| text.to_owned(), Clone::clone);
        let mut line = format!("{:>3}.{:03} s  ", self.at_ms / 1000, self.at_ms % 1000);
        if let Some(origin) = &self.origin {
            let _ = write!(line, "{} {:>5} ", name(origin), self.level);
        }
        line += &self.fields.message;
        for (field, value) in &self.fields.others {
            let _ = write!(line, " {field}={}", name(value));
        }
        line
    }
}

impl Subscriber for RunLog {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        if metadata.is_span() {
            // Turmoil enters this span while the tasks of a host run.
            return metadata.name() == "node" && metadata.target().starts_with("turmoil");
        }
        let (target, level) = (metadata.target(), *metadata.level());
        if target.starts_with(SIMULATOR) && level <= Level::INFO {
            return true;
        }
        let closest = self.filter.iter().find(|(beginning, _)| target.starts_with(beginning));
        closest.is_some_and(|(_, level_max)| level <= *level_max)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        self.filter.iter().map(|(_, level)| *level).chain([LevelFilter::INFO]).max()
    }

    /// Hosts run one at a time, so one id is enough.
    fn new_span(&self, attributes: &span::Attributes<'_>) -> span::Id {
        let mut fields = Fields::default();
        attributes.record(&mut fields);
        self.state().host = fields.others.into_iter().map(|(_, value)| value).next();
        span::Id::from_u64(1)
    }

    fn exit(&self, _: &span::Id) {
        self.state().host = None;
    }

    fn event(&self, event: &Event<'_>) {
        // The lines are not memory of the shard that logs them.
        crate::heap::uncounted(|| self.add(event));
    }

    fn enter(&self, _: &span::Id) {}
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
}

impl State {
    /// The host that runs, else the node that the event names.
    fn origin(&mut self, node: Option<String>) -> String {
        if let (Some(host), Some(node)) = (&self.host, &node) {
            self.hosts.entry(node.clone()).or_insert_with(|| host.clone());
        }
        self.host.clone().or(node).unwrap_or_default()
    }
}

/// The fields of an event, as text.
#[derive(Debug, Default)]
struct Fields {
    message: String,
    node: Option<String>,
    /// Simulated time, where the event happens between two steps.
    at_ms: Option<u64>,
    others: Vec<(&'static str, String)>,
}

impl Visit for Fields {
    fn record_u64(&mut self, field: &Field, value: u64) {
        if field.name() == "at_ms" {
            self.at_ms = Some(value);
        } else {
            self.record_debug(field, &value);
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => self.message = format!("{value:?}"),
            "node" => self.node = Some(format!("{value:?}")),
            name => self.others.push((name, format!("{value:?}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_has_time_node_level_message_and_fields() {
        let log = RunLog::new(&"mqtt=debug".parse().unwrap());
        tracing::subscriber::with_default(log.clone(), || {
            event(2_500, "fault: Stop");
            tracing::info!(
                target: "multibeam_node",
                at_ms = 1_234_u64,
                node = %"10.0.0.2",
                epoch = 17,
                "lease lost"
            );
            tracing::debug!(target: "multibeam_node", "not at this level");
            tracing::info!(target: "openraft", "not ours");
            tracing::debug!(
                target: "multibeam_shard::protocols::mqtt::store",
                at_ms = 3_000_u64,
                node = %"b",
                "saved"
            );
        });
        assert_eq!(
            log.lines(),
            [
                "  1.234 s  10.0.0.2  INFO lease lost epoch=17",
                "  2.500 s  fault: Stop",
                "  3.000 s  b DEBUG saved"
            ]
        );
    }
}
