//! Report of `rolling`, as text and as one JSON document.

use super::RollingArgs;
use super::history::Read;
use crate::cores::Cores;
use crate::report::Machine;
use crate::sdk_load::Served;
use serde::Serialize;
use std::fmt::Write;
use std::time::Duration;

/// Longest time without service that is accepted.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// Times from the signal to the node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Restart {
    /// The process has ended.
    pub(super) stopped: Duration,
    /// All nodes are ready.
    pub(super) ready: Duration,
    /// The longest time in which a client got no answer or no message.
    pub(super) longest_wait: Duration,
}

impl Restart {
    pub(super) fn line(&self) -> String {
        format!(
            "stopped after {:.1} s, all nodes are ready after {:.1} s; a client was without service for at most {:.0} ms",
            self.stopped.as_secs_f64(),
            self.ready.as_secs_f64(),
            self.longest_wait.as_secs_f64() * 1e3
        )
    }
}

#[derive(Debug, Serialize)]
pub(super) struct RollingReport {
    version: &'static str,
    machine: Machine,
    /// What the nodes ran before.
    from: Option<String>,
    clients: u32,
    history_mebibytes: u32,
    restarts: Vec<RestartReport>,
    #[serde(flatten)]
    served: Served,
    /// Messages of the history, and how many each node has in order.
    history: usize,
    history_found: Vec<usize>,
    is_met: bool,
    #[serde(skip)]
    lines: Vec<String>,
}

#[derive(Debug, Serialize)]
struct RestartReport {
    stopped_ms: f64,
    ready_ms: f64,
    longest_wait_ms: f64,
}

impl RollingReport {
    pub(super) fn new(args: &RollingArgs, restarts: &[Restart], served: &Served, histories: &[Read]) -> Self {
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        let is_kept = histories.iter().all(|read| read.found == read.expected);
        let is_served = restarts.iter().all(|restart| restart.longest_wait <= WAIT_MAX);
        Self {
            version: env!("CARGO_PKG_VERSION"),
            machine: Machine::here(Cores::NONE),
            from: args.from.as_ref().map(|program| program.display().to_string()),
            clients: args.clients,
            history_mebibytes: args.history,
            restarts: restarts
                .iter()
                .map(|restart| RestartReport {
                    stopped_ms: ms(restart.stopped),
                    ready_ms: ms(restart.ready),
                    longest_wait_ms: ms(restart.longest_wait),
                })
                .collect(),
            served: served.clone(),
            history: histories.first().map_or(0, |read| read.expected),
            history_found: histories.iter().map(|read| read.found).collect(),
            is_met: served.is_whole() && is_kept && is_served,
            lines: restarts.iter().map(Restart::line).collect(),
        }
    }

    pub(super) fn text(&self) -> String {
        let mut text = format!(
            "multibeam {}, {}\n{} clients, {} MiB of messages",
            self.version,
            self.machine.line(),
            self.clients,
            self.history_mebibytes
        );
        if let Some(from) = &self.from {
            let _ = write!(text, ", update from {from}");
        }
        text.push_str("\n\n");
        for (number, line) in (1..).zip(&self.lines) {
            let _ = writeln!(text, "node {number}  {line}");
        }
        let found: Vec<String> = self.history_found.iter().map(usize::to_string).collect();
        let _ = writeln!(
            text,
            "\n{}history: {} messages, of which the nodes have {}\n{}",
            self.served.text(),
            self.history,
            found.join(", "),
            if self.is_met { "met" } else { "missed" }
        );
        text
    }
}
