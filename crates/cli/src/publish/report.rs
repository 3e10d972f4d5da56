//! Counts and prints the results of the messages of `pub`.

use super::Target;
use crate::format;
use crate::progress::ProgressBar;
use crate::stop::Stop;
use crate::terminal::{print, try_print};
use anyhow::{Result, anyhow, bail};
use multibeam_broker::http::{self, ErrorBody, PublishResult};
use multibeam_client::{ErrorCode, Outcome, PublishError, Published, Receipt, RefusalError};
use serde::Serialize;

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
    not_stored: u64,
    /// May or may not be stored.
    unknown: u64,
    /// Read from the input, or still to be repeated, but never sent.
    unsent: u64,
}

impl Tally {
    const fn ended(&self) -> u64 {
        self.stored + self.not_stored + self.unknown + self.unsent
    }

    fn sentence(&self, target: &Target) -> String {
        let Self { stored, not_stored, unknown, unsent } = *self;
        let mut parts = vec![format!("{stored} of {} stored in {}", messages(self.ended()), target.topic)];
        for (count, what) in
            [(not_stored, "not stored"), (unknown, "unconfirmed and possibly stored"), (unsent, "not sent")]
        {
            if count > 0 {
                parts.push(format!("{count} {what}"));
            }
        }
        parts.join(", ")
    }
}

fn refusal(refusal: &RefusalError) -> ErrorBody {
    ErrorBody::new(&refusal.detail, refusal.code.map(Into::into)).with_outcome(refusal.outcome)
}

fn messages(count: u64) -> String {
    if count == 1 { "1 message".to_owned() } else { format!("{count} messages") }
}

/// Counts results and prints them.
#[derive(Debug)]
pub(super) struct Report<'a> {
    target: &'a Target,
    style: Style,
    progress: ProgressBar,
    tally: Tally,
    last: Published,
    /// Set if there is only one message. Its error is then the error of the command.
    single: bool,
    last_error: String,
    /// The reader has closed the output; nothing more is printed.
    is_output_closed: bool,
}

#[derive(Serialize)]
struct Summary<'a> {
    topic: &'a str,
    #[serde(flatten)]
    tally: Tally,
}

impl<'a> Report<'a> {
    /// Creates a report. The number of messages, if known, is used for the progress bar.
    pub(super) fn new(target: &'a Target, style: Style, len: Option<u64>) -> Self {
        Self {
            target,
            style,
            progress: if style.quiet { ProgressBar::hidden() } else { ProgressBar::new(len) },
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
                self.print(|index| published.receipts.get(index).copied().map(Ok));
                self.last = published;
            }
            Err(PublishError::Closed) => self.unsent(1),
            Err(error) => {
                let outcome = if error.is_not_stored() { Outcome::NotStored } else { Outcome::Unknown };
                self.count_failure(number, outcome, error.to_string());
                self.print(|index| {
                    if let PublishError::Keys(keys) = &error {
                        Some(keys.results.get(index)?.as_ref().copied().map_err(refusal))
                    } else if let PublishError::Refused(refused) = &error {
                        Some(Err(refusal(refused)))
                    } else {
                        Some(Err(ErrorBody::new(&error, error.code().map(Into::into)).with_outcome(outcome)))
                    }
                });
            }
        }
        self.progress.set_position(self.tally.ended());
    }

    /// Records that line `number` of the input is too long to be a message.
    pub(super) fn too_long(&mut self, number: u64) {
        let body = ErrorBody::new(super::source::too_long(), Some(ErrorCode::BodyTooLong.into()));
        self.count_failure(number, Outcome::NotStored, body.error.clone());
        self.print(|_| Some(Err(body.clone().with_outcome(Outcome::NotStored))));
    }

    /// Records messages that were not sent before the command ended.
    pub(super) const fn unsent(&mut self, count: u64) {
        self.tally.unsent += count;
    }

    fn count_failure(&mut self, number: u64, outcome: Outcome, error: String) {
        match outcome {
            Outcome::NotStored => self.tally.not_stored += 1,
            Outcome::Unknown => self.tally.unknown += 1,
        }
        let errors = self.tally.not_stored + self.tally.unknown;
        let has_line = self.style.json && !self.style.quiet;
        if !self.single && !has_line && errors <= ERRORS_PRINTED_MAX {
            self.progress.print_above(&format!("multibeam: message {number}: {error}"));
        }
        self.last_error = error;
    }

    /// With `--json`, prints a line for each topic of a message. `result` gets the index of the topic.
    fn print(&mut self, result: impl Fn(usize) -> Option<Result<Receipt, ErrorBody>>) {
        if !self.style.json || self.style.quiet || self.is_output_closed {
            return;
        }
        for (index, topic) in self.target.topics().enumerate() {
            let line = match result(index) {
                Some(Ok(Receipt { partition, position, replicas })) => PublishResult::Stored(
                    http::Receipt::new(topic, format::partition(partition), position, replicas),
                ),
                Some(Err(error)) => PublishResult::Failed { topic, error },
                None => continue,
            };
            let line = serde_json::to_string(&line).expect("a result consists of strings and numbers");
            self.is_output_closed = try_print(&format!("{line}\n")).is_err();
        }
    }

    /// Prints the summary. Returns an error unless all messages are stored.
    pub(super) fn end(self, stop: Option<Stop>, unread: Option<String>) -> Result<()> {
        self.progress.clear();
        if self.style.json && self.style.quiet {
            let summary = Summary { topic: &self.target.topic, tally: self.tally };
            print(&(serde_json::to_string(&summary).unwrap_or_default() + "\n"));
        }
        let all = self.tally.stored == self.tally.ended() && stop.is_none() && unread.is_none();
        if all {
            if !self.style.json && !self.style.quiet {
                print(&self.success());
            }
            return Ok(());
        }
        if self.single && !self.last_error.is_empty() {
            bail!("{}: {}", self.target.topic, self.last_error);
        }
        let why =
            stop.map(|stop| stop.to_string()).or(unread).map(|why| format!("{why}: ")).unwrap_or_default();
        Err(anyhow!("{why}{}", self.tally.sentence(self.target)))
    }

    fn success(&self) -> String {
        let Self { target, tally, last, .. } = self;
        let at = |receipt: &Receipt| receipt.position.to_string();
        match (tally.stored, last.receipts.last()) {
            (1, Some(_)) => {
                let topics = target.topics().zip(&last.receipts);
                topics.map(|(topic, receipt)| format!("stored in {topic} at {}\n", at(receipt))).collect()
            }
            (count, Some(receipt)) if target.keys.is_empty() => {
                format!("{} stored in {}, the last at {}\n", messages(count), target.topic, at(receipt))
            }
            (count, _) => format!("{} stored in {}\n", messages(count), target.topic),
        }
    }
}
