//! [`Assessment`]: what a change of the classes would do, in the form in which an operator sees it.

use super::{Amounts, Storage};
use serde::{Deserialize, Serialize};
use std::fmt::{self, Write};

/// What a change moves and loses, and why it would be refused. Classes are named by their patterns.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assessment {
    pub moves: Vec<Move>,
    /// The losses that `--discard` has allowed. Any other loss is among the refusals.
    pub losses: Vec<Loss>,
    /// Further consequences, as full sentences.
    pub notes: Vec<String>,
    /// Why the change is not possible, each with its remedy. It is empty if the change can begin.
    pub refusals: Vec<String>,
}

/// Topics that are copied to new partitions, with everything that they have stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// The filters that match them, apart from the topics of earlier classes.
    pub filters: Vec<String>,
    pub from: SetSummary,
    pub to: SetSummary,
    /// An estimate for one replica.
    pub stored: Amounts,
    /// What changes for the order of their messages, as full sentences.
    pub order: String,
    /// Whether topics that share a partition now will be in different ones.
    pub separates_topics: bool,
}

/// Where the topics of a [`Move`] are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetSummary {
    pub class: String,
    pub partitions: u16,
    pub storage: Storage,
}

/// Stored data that a change deletes. The numbers are estimates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// The class that `--discard` has to name.
    pub class: String,
    pub cause: LossCause,
    pub messages: u64,
    pub values: u64,
    /// The stored MQTT sessions and the consumer groups that read these topics.
    pub sessions: u64,
    pub groups: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LossCause {
    /// The class promises one order for topics that are in several partitions now.
    Merge,
    /// The topics move from disk to memory.
    LeavesDisk,
    /// Topics get lower limits.
    LowerRetention,
}

impl fmt::Display for SetSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = if self.storage == Storage::Disk { "on disk" } else { "in memory" };
        write!(f, "{} ({} {place})", self.class, counted(self.partitions.into(), "partition"))
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let class = &self.class;
        let messages = counted(self.messages, "message");
        let cause = match self.cause {
            LossCause::Merge => "would merge partitions",
            LossCause::LeavesDisk => "would move from disk to memory",
            LossCause::LowerRetention => {
                return write!(
                    f,
                    "the change lowers the retention of {class}, which deletes up to {messages}"
                );
            }
        };
        write!(
            f,
            "class {class} {cause}, which deletes {messages} and {}, and affects {} and {}",
            counted(self.values, "last value"),
            counted(self.sessions, "MQTT session"),
            counted(self.groups, "consumer group"),
        )
    }
}

/// The moves, the losses and the notes, each on lines of its own. The refusals are left to the caller.
impl fmt::Display for Assessment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Move { filters, from, to, stored, order, .. } in &self.moves {
            writeln!(f, "\nMove {}", filters.join(" and "))?;
            writeln!(f, "  from   {from}")?;
            writeln!(f, "  to     {to}")?;
            match (stored.messages, stored.values) {
                (0, 0) => writeln!(f, "  copy   nothing is stored yet")?,
                (messages, values) => writeln!(
                    f,
                    "  copy   about {} on each replica: {} in {}, and {}",
                    size(stored.bytes.saturating_add(stored.value_bytes)),
                    counted(messages, "message"),
                    counted(stored.topics, "topic"),
                    counted(values, "last value"),
                )?,
            }
            writeln!(f, "  order  {order}")?;
        }
        if !self.losses.is_empty() || !self.notes.is_empty() {
            f.write_char('\n')?;
        }
        self.losses.iter().try_for_each(|loss| writeln!(f, "Loss: {loss}."))?;
        self.notes.iter().try_for_each(|note| writeln!(f, "{note}"))
    }
}

pub(super) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

pub(super) fn size(bytes: u64) -> String {
    let units = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    match units.into_iter().find(|(unit, _)| bytes >= *unit) {
        Some((unit, name)) => format!("{:.1} {name}", bytes as f64 / unit as f64),
        None => counted(bytes, "byte"),
    }
}
