//! Counts and prints the results of the messages of `pub`.

use super::Target;
use crate::Failure;
use crate::progress::Progress;
use crate::stop::Stop;
use multibeam_client::{PartitionId, PublishError, Published, Receipt};
use serde::Serialize;
use std::io::Write;

/// Errors that are printed individually; further ones are only counted.
const ERRORS_PRINTED_MAX: u64 = 10;

/// How the results are printed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Style {
    pub(super) json: bool,
    pub(super) quiet: bool,
}

/// Number of messages with each outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Tally {
    stored: u64,
    /// Certainly not stored.
    refused: u64,
    /// May or may not be stored.
    unknown: u64,
    /// Read from the input, or still to be repeated, but never sent.
    unsent: u64,
}

impl Tally {
    const fn ended(&self) -> u64 {
        self.stored + self.refused + self.unknown + self.unsent
    }

    fn sentence(&self, target: &Target) -> String {
        let Self { stored, refused, unknown, unsent } = *self;
        let mut parts = vec![format!("{stored} of {} stored in {}", messages(self.ended()), target.topic)];
        for (count, what) in [(refused, "refused"), (unknown, "unknown, stored or not"), (unsent, "not sent")]
        {
            if count > 0 {
                parts.push(format!("{count} {what}"));
            }
        }
        parts.join(", ")
    }
}

fn messages(count: u64) -> String {
    if count == 1 { "1 message".to_owned() } else { format!("{count} messages") }
}

/// Counts results and prints them.
#[derive(Debug)]
pub(super) struct Report<'a> {
    target: &'a Target,
    style: Style,
    progress: Progress,
    tally: Tally,
    last: Published,
    /// Set if there is only one message. Its error is then the error of the command.
    single: bool,
    last_error: String,
    /// The reader has closed the output; nothing more is printed.
    is_output_closed: bool,
}

/// A result as a line of JSON. The fields are printed in this order.
#[derive(Serialize)]
struct Line<'a> {
    message: u64,
    outcome: &'static str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    receipts: Vec<ReceiptLine<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

#[derive(Serialize)]
struct Summary<'a> {
    topic: &'a str,
    #[serde(flatten)]
    tally: Tally,
}

#[derive(Serialize)]
struct ReceiptLine<'a> {
    topic: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    partition: String,
    generation: u64,
    offset: u64,
    replicas: u32,
}

impl<'a> Report<'a> {
    /// Creates a report. The number of messages, if known, is used for the progress bar.
    pub(super) fn new(target: &'a Target, style: Style, len: Option<u64>) -> Self {
        Self {
            target,
            style,
            progress: Progress::new(!style.quiet, len),
            tally: Tally::default(),
            last: Published::default(),
            single: len == Some(1),
            last_error: String::new(),
            is_output_closed: false,
        }
    }

    /// Records the result of message `number`, counted from 1.
    pub(super) fn ended(&mut self, number: u64, result: Result<Published, PublishError>) {
        match result {
            Ok(published) => {
                self.tally.stored += 1;
                self.line(number, "stored", self.receipts(published.receipts.iter().map(Some)), None);
                self.last = published;
            }
            Err(PublishError::Closed) => self.unsent(1),
            Err(error) if error.is_not_stored() => self.refused(number, error.to_string()),
            Err(error) => {
                self.tally.unknown += 1;
                let results =
                    if let PublishError::Keys(keys) = &error { keys.results.as_slice() } else { &[] };
                let receipts = self.receipts(results.iter().map(|result| result.as_ref().ok()));
                self.failed(number, "unknown", receipts, error.to_string());
            }
        }
        self.progress.at(self.tally.ended());
    }

    /// Records that message `number` is certainly not stored.
    pub(super) fn refused(&mut self, number: u64, error: String) {
        self.tally.refused += 1;
        self.failed(number, "refused", Vec::new(), error);
    }

    /// Records messages that were not sent before the command ended.
    pub(super) const fn unsent(&mut self, count: u64) {
        self.tally.unsent += count;
    }

    /// `receipts` are those of the keys for which the message is stored.
    fn failed(&mut self, number: u64, outcome: &'static str, receipts: Vec<ReceiptLine<'a>>, error: String) {
        let errors = self.tally.refused + self.tally.unknown;
        let has_line = self.style.json && !self.style.quiet;
        if !self.single && !has_line && errors <= ERRORS_PRINTED_MAX {
            self.progress.above(&format!("multibeam: message {number}: {error}"));
        }
        self.last_error.clone_from(&error);
        self.line(number, outcome, receipts, Some(error));
    }

    fn line(
        &mut self,
        message: u64,
        outcome: &'static str,
        receipts: Vec<ReceiptLine<'a>>,
        error: Option<String>,
    ) {
        if !self.style.json || self.style.quiet || self.is_output_closed {
            return;
        }
        let line = Line { message, outcome, receipts, error };
        // Strings and numbers always have a form in JSON.
        let line = serde_json::to_string(&line).unwrap_or_default();
        self.is_output_closed = writeln!(std::io::stdout(), "{line}").is_err();
    }

    /// `receipts` has an entry for each topic, unless the node sent none.
    fn receipts<'r>(&self, receipts: impl Iterator<Item = Option<&'r Receipt>>) -> Vec<ReceiptLine<'a>> {
        let line = |(receipt, (topic, key)): (Option<&Receipt>, (String, Option<&'a str>))| {
            receipt.map(|receipt| ReceiptLine {
                topic,
                key,
                partition: PartitionId(receipt.partition).to_string(),
                generation: receipt.position.generation.0,
                offset: receipt.position.offset.0,
                replicas: receipt.replicas,
            })
        };
        receipts.zip(self.target.topics()).filter_map(line).collect()
    }

    /// Prints the summary. Returns an error unless all messages are stored.
    pub(super) fn end(self, stop: Option<Stop>, unread: Option<String>) -> Result<(), Failure> {
        self.progress.end();
        if self.style.json && self.style.quiet {
            let summary = Summary { topic: &self.target.topic, tally: self.tally };
            let _ = writeln!(std::io::stdout(), "{}", serde_json::to_string(&summary).unwrap_or_default());
        }
        let all = self.tally.stored == self.tally.ended() && stop.is_none() && unread.is_none();
        if all {
            if !self.style.json && !self.style.quiet {
                let _ = std::io::stdout().write_all(self.success().as_bytes());
            }
            return Ok(());
        }
        if self.single && !self.last_error.is_empty() {
            return Err(Failure::Failed(format!("{}: {}", self.target.topic, self.last_error)));
        }
        let why =
            stop.map(|stop| stop.to_string()).or(unread).map(|why| format!("{why}: ")).unwrap_or_default();
        Err(Failure::Failed(format!("{why}{}", self.tally.sentence(self.target))))
    }

    fn success(&self) -> String {
        let Self { target, tally, last, .. } = self;
        let at = |receipt: &Receipt| receipt.position.to_string();
        match (tally.stored, last.receipts.last()) {
            (1, Some(_)) => {
                let topics = target.topics().zip(&last.receipts);
                topics
                    .map(|((topic, _), receipt)| format!("stored in {topic} at {}\n", at(receipt)))
                    .collect()
            }
            (count, Some(receipt)) if target.keys.is_empty() => {
                format!("{} stored in {}, the last at {}\n", messages(count), target.topic, at(receipt))
            }
            (count, _) => format!("{} stored in {}\n", messages(count), target.topic),
        }
    }
}
