//! `multibeam history`: prints retained messages and gaps, and exits.

use super::follow::{self, Followed, Stream};
use super::format::{Gap, NOT_RETAINED, Printed, count_partitions};
use super::stop::Stopper;
use super::{ClientArgs, Failure, client, connected, run_client, values};
use clap::Args;
use multibeam_client::{Client, Event, Offset, Part, PartitionId, Position, Start, State};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// If nothing arrives for this long, the node has no more messages to send.
const QUIET: Duration = Duration::from_secs(3);

const EXAMPLES: &str = "Examples:
  multibeam history alarm.fire
  multibeam history 'alarm.>' --last 20
  multibeam history chat.7.text --json > chat.json";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct HistoryArgs {
    /// A topic such as alarm.fire, or a filter such as 'alarm.*' or 'chat.7.>'.
    #[arg(value_name = "TOPIC|FILTER", value_parser = values::filter)]
    topic: String,
    /// Print only the newest N messages.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    last: Option<u64>,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) fn history(args: &HistoryArgs) -> Result<(), Failure> {
    run_client(async {
        let mut stopper = Stopper::new(args.client.timeout)?;
        let client = client(&args.client);
        let subscription = client
            .subscribe(&args.topic, Start::First)
            .map_err(|error| Failure::Failed(error.to_string()))?;
        let mut followed =
            [Followed { name: args.topic.clone(), stream: Stream::Plain(subscription.with_progress()) }];
        let read = async {
            connected(&client).await?;
            read(args, &client, &mut followed).await
        };
        let result = tokio::select! {
            biased;
            stop = stopper.stopped() => Err(Failure::Failed(format!("{stop} before the history had ended"))),
            result = read => result,
            never = follow::report_status(&client) => match never {},
        };
        drop(followed);
        client.close().await;
        result
    })
}

async fn read(args: &HistoryArgs, client: &Client, followed: &mut [Followed]) -> Result<(), Failure> {
    let mut history = History::new(&args.topic, args.client.json);
    let mut page = Page::new(args.last);
    let mut turn = 0;
    while !history.is_complete() {
        let next = tokio::time::timeout(QUIET, follow::next(followed, &mut turn));
        let event = match next.await {
            Ok((_, event)) => event?,
            Err(_) if client.state() == State::Connected => {
                page.end()?;
                return Err(Failure::Failed(history.unfinished()));
            }
            // The client reconnects and resumes by itself.
            Err(_) => continue,
        };
        match event {
            Some(Event::Subscribed { parts }) => history.begin(&parts),
            Some(Event::Unreachable { partitions }) => history.unreachable(partitions.len()),
            Some(Event::Message(message)) => {
                for line in history.message(&Printed::from(&message)) {
                    page.put(line)?;
                }
            }
            Some(Event::Gap { partition, from, to, reason }) => {
                if history.advance(partition, to) {
                    let line =
                        Gap::reported(&args.topic, (partition, from, to), reason).line(args.client.json);
                    page.put(Line::Gap(line))?;
                }
            }
            Some(Event::Progress { partition, to }) => _ = history.advance(partition, to),
            Some(Event::Ended(refusal)) => {
                return Err(Failure::Failed(format!("can't read {}: {refusal}", args.topic)));
            }
            Some(_) => {}
            None => {
                return Err(Failure::Failed(format!(
                    "the subscription to {} ended before its history was complete",
                    args.topic
                )));
            }
        }
    }
    page.end()?;
    if history.unreachable > 0 {
        return Err(Failure::Failed(history.unfinished()));
    }
    if history.messages == 0 {
        eprintln!("{} has no retained messages", args.topic);
    }
    Ok(())
}

/// A line of the output.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Line {
    Message(String),
    Gap(String),
}

/// How far the replay of each partition has come.
#[derive(Debug)]
struct History<'a> {
    name: &'a str,
    json: bool,
    /// `None` until the node has confirmed the subscription.
    parts: Option<BTreeMap<PartitionId, Replay>>,
    messages: u64,
    /// Partitions for which no replica can be reached.
    unreachable: usize,
}

#[derive(Debug)]
struct Replay {
    at: Position,
    /// Position of the last message when the subscription began. Newer messages are not part of the history.
    head: Position,
    /// No message or gap of this partition has arrived yet.
    is_fresh: bool,
    /// The node has announced a gap, which has not come yet.
    owes_gap: bool,
}

impl Replay {
    fn is_complete(&self) -> bool {
        !self.owes_gap && self.at >= self.head
    }
}

impl<'a> History<'a> {
    const fn new(name: &'a str, json: bool) -> Self {
        Self { name, json, parts: None, messages: 0, unreachable: 0 }
    }

    fn begin(&mut self, parts: &[Part]) {
        let replay =
            |part: &Part| Replay { at: part.from, head: part.head, is_fresh: true, owes_gap: part.gap };
        self.parts = Some(parts.iter().map(|part| (part.partition, replay(part))).collect());
    }

    fn is_complete(&self) -> bool {
        self.parts.as_ref().is_some_and(|parts| parts.values().all(Replay::is_complete))
    }

    /// Records unreachable partitions. For a topic that is its only partition; for a filter, the others are still
    /// replayed.
    fn unreachable(&mut self, partitions: usize) {
        self.unreachable = partitions;
        if !self.name.contains(['*', '>']) {
            self.begin(&[]);
        }
    }

    /// The error to report if nothing more arrives.
    fn unfinished(&self) -> String {
        if self.unreachable > 0 {
            let what = count_partitions(self.unreachable);
            return format!("can't reach any node with {what} of {}; try again later", self.name);
        }
        let mut open = self.parts.iter().flatten().filter(|(_, replay)| !replay.is_complete());
        let upto =
            open.next().map_or_else(String::new, |(_, replay)| format!(", which goes up to {}", replay.head));
        format!("nothing arrived for {} s while reading the history of {}{upto}", QUIET.as_secs(), self.name)
    }

    /// The lines to print for a message; none if it is newer than the history.
    fn message(&mut self, message: &Printed<'_>) -> Vec<Line> {
        let Some(replay) = self.parts.as_mut().and_then(|parts| parts.get_mut(&message.partition)) else {
            return Vec::new();
        };
        let position = message.position;
        if replay.is_complete() || position > replay.head {
            replay.at = replay.at.max(position);
            return Vec::new();
        }
        let mut lines = Vec::new();
        // Report that the previous message is no longer retained, unless a gap has already said so.
        if replay.is_fresh && message.prev > Offset(0) {
            let from = Position { offset: Offset(0), ..position };
            let to = Position { offset: message.prev, ..position };
            let gap = Gap {
                name: self.name,
                partition: message.partition,
                from,
                to,
                reason: "evicted",
                cause: NOT_RETAINED,
            };
            lines.push(Line::Gap(gap.line(self.json)));
        }
        lines.push(Line::Message(message.line(self.json)));
        replay.at = position;
        replay.owes_gap = false;
        replay.is_fresh = false;
        self.messages += 1;
        lines
    }

    /// Records a gap or progress. Returns false if it is newer than the history.
    fn advance(&mut self, partition: PartitionId, to: Position) -> bool {
        let Some(replay) = self.parts.as_mut().and_then(|parts| parts.get_mut(&partition)) else {
            return false;
        };
        let within = !replay.is_complete();
        replay.owes_gap = false;
        replay.at = replay.at.max(to);
        replay.is_fresh = false;
        within
    }
}

/// Prints each line at once, or with `--last` keeps the last lines and prints them at the end.
#[derive(Debug)]
struct Page {
    last: Option<u64>,
    held: VecDeque<Line>,
    messages_held: u64,
    is_output_closed: bool,
}

impl Page {
    const fn new(last: Option<u64>) -> Self {
        Self { last, held: VecDeque::new(), messages_held: 0, is_output_closed: false }
    }

    fn put(&mut self, line: Line) -> Result<(), Failure> {
        let Some(last) = self.last else { return self.print(&line) };
        self.messages_held += u64::from(matches!(line, Line::Message(_)));
        self.held.push_back(line);
        while self.messages_held > last {
            let oldest = self.held.pop_front();
            self.messages_held -= u64::from(matches!(oldest, Some(Line::Message(_))));
        }
        Ok(())
    }

    fn end(&mut self) -> Result<(), Failure> {
        while let Some(line) = self.held.pop_front() {
            self.print(&line)?;
        }
        Ok(())
    }

    fn print(&mut self, line: &Line) -> Result<(), Failure> {
        let (Line::Message(text) | Line::Gap(text)) = line;
        if !self.is_output_closed {
            self.is_output_closed = !follow::print(text)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITION: PartitionId = PartitionId(7);

    fn history(from: u64, head: u64, gap: bool) -> History<'static> {
        let mut history = History::new("a.*", false);
        assert!(!history.is_complete());
        let (from, head) = (Position::new(1, from), Position::new(1, head));
        history.begin(&[Part { partition: PARTITION, from, head, replay_count: 0, gap }]);
        history
    }

    /// The lines of a message at `offset`, shortened to their first word.
    fn lines(history: &mut History<'_>, offset: u64, prev: u64) -> Vec<&'static str> {
        let (position, prev) = (Position::new(1, offset), Offset(prev));
        let printed =
            Printed { topic: "a.b", partition: PARTITION, position, prev, skipped: false, body: b"x" };
        let word = |line| match line {
            Line::Message(_) => "message",
            Line::Gap(_) => "gap",
        };
        history.message(&printed).into_iter().map(word).collect()
    }

    #[test]
    fn history_ends_with_the_message_that_was_newest_at_the_start() {
        let mut history = history(0, 3, false);
        assert_eq!(lines(&mut history, 1, 0), ["message"]);
        assert!(!history.is_complete());
        assert_eq!(lines(&mut history, 3, 1), ["message"]);
        assert!(history.is_complete());
    }

    #[test]
    fn empty_history_ends_at_once() {
        assert!(history(0, 0, false).is_complete());
        assert!(history(9, 9, false).is_complete());
    }

    #[test]
    fn newer_messages_end_the_history_and_are_not_printed() {
        let mut history = history(0, 3, false);
        assert_eq!(lines(&mut history, 1, 0), ["message"]);
        assert!(lines(&mut history, 4, 1).is_empty());
        assert!(history.is_complete());
        assert_eq!(history.messages, 1);
    }

    #[test]
    fn evicted_messages_before_the_first_are_reported_once() {
        let mut fresh = history(4, 6, false);
        assert_eq!(lines(&mut fresh, 5, 4), ["gap", "message"]);
        assert_eq!(lines(&mut fresh, 6, 5), ["message"]);
        let mut told = history(0, 6, true);
        assert!(told.advance(PARTITION, Position::new(1, 4)));
        assert_eq!(lines(&mut told, 5, 4), ["message"]);
    }

    #[test]
    fn an_announced_gap_is_waited_for() {
        let mut history = history(5, 5, true);
        assert!(!history.is_complete());
        assert!(history.unfinished().contains("a.*, which goes up to 1:5"));
        assert!(history.advance(PARTITION, Position::new(1, 5)));
        assert!(history.is_complete());
        // A later gap is not part of the history.
        assert!(!history.advance(PARTITION, Position::new(1, 8)));
    }

    #[test]
    fn the_last_lines_keep_the_gaps_between_them() {
        let mut page = Page::new(Some(2));
        let line =
            |text: &str| if text == "gap" { Line::Gap(text.into()) } else { Line::Message(text.into()) };
        for text in ["gap", "1", "2", "gap", "3"] {
            page.put(line(text)).unwrap();
        }
        assert_eq!(page.held, ["2", "gap", "3"].map(line));
    }
}
