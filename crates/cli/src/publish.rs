//! `multibeam pub`: publishes messages, pipelined, and reports the outcome of each.

mod pace;
mod report;
mod source;

use super::stop::{Stop, Stopper};
use super::{ClientArgs, config, connected, follow, run_client, run_silent_client, values};
use crate::usage_error;
use anyhow::{Result, bail};
use clap::{ArgGroup, Args};
use multibeam_client::{Client, Publish, PublishError, Published, Publishing, State};
use multibeam_wire::limits::{KEY_BYTES_MAX, KEYS_MAX};
use multibeam_wire::{Headers, fill_template};
use report::{Report, Style};
use source::{Line, Source};
use std::collections::VecDeque;
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::task::{Poll, ready};
use std::time::Duration;

/// Publishes in flight. More would only wait longer in the client.
const OUTSTANDING_MAX: usize = 2048;

/// Deadline of a publish, over reconnects: an acceptable wait at a terminal.
const DEADLINE: Duration = Duration::from_secs(10);

/// After an interruption, wait this long for outstanding acknowledgements.
const GRACE: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "Examples:
  multibeam pub alarm.fire 'third floor'
  multibeam pub alarm.test x --count 100000 --rate 5000
  multibeam pub 'user.*.msg' 'party at eight' --keys 42,43 --ttl 2h
  multibeam pub price.oil 71.5 --last-value --header currency:USD
  tail -f web1.log | multibeam pub log.web1 -
  multibeam pub chat.7.text --file old.txt --json --quiet

With --json, one line is printed for each message and topic, in order: a receipt or an error, in \
    the same form as in the
HTTP API. The exit code is 0 only if every message is stored.";

#[derive(Debug, Args)]
#[command(
    after_help = EXAMPLES,
    override_usage = "multibeam pub [OPTIONS] <TOPIC> <BODY|-|--stdin|--file FILE>",
    group = ArgGroup::new("messages").required(true)
)]
pub(super) struct PublishArgs {
    /// Topic to publish to, such as alarm.fire. With --keys, a template such as 'user.*.msg'.
    topic: String,
    /// Body of the message, or - to read messages from standard input.
    #[arg(group = "messages")]
    body: Option<String>,
    /// Publish each line of standard input as one message.
    #[arg(long, group = "messages")]
    stdin: bool,
    /// Publish each line of this file as one message.
    #[arg(long, value_name = "FILE", group = "messages")]
    file: Option<PathBuf>,
    /// Publish BODY N times.
    #[arg(
        long,
        value_name = "N",
        conflicts_with_all = ["stdin", "file"],
        value_parser = clap::value_parser!(u64).range(1..)
    )]
    count: Option<u64>,
    /// Publish at most R messages per second.
    #[arg(long, value_name = "R", value_parser = values::rate)]
    rate: Option<f64>,
    /// Publish to several topics at once: each of these keys replaces the * in TOPIC.
    #[arg(long, value_name = "A,B,…", value_delimiter = ',')]
    keys: Vec<String>,
    /// Time to live, such as 500ms, 30s or 2h. After this time the message is no longer delivered.
    #[arg(long, value_name = "TIME", value_parser = values::span)]
    ttl: Option<Duration>,
    /// Add a header to the message. Can be repeated.
    #[arg(long = "header", value_name = "NAME:VALUE", value_parser = values::header)]
    headers: Vec<(String, String)>,
    /// Also keep the message as the last value of its topic. An empty body deletes the last value.
    #[arg(long)]
    last_value: bool,
    /// Print only errors. With --json, print one line with the totals.
    #[arg(long, short)]
    quiet: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// Topics and properties of the messages.
#[derive(Debug)]
struct Target {
    /// A topic, or a template.
    topic: String,
    /// Replace the template's `*`; empty for a topic.
    keys: Vec<String>,
    ttl: Option<Duration>,
    headers: Vec<(String, String)>,
    is_last_value: bool,
}

impl Target {
    /// Validates topic, keys and headers.
    fn new(args: &PublishArgs) -> Result<Self> {
        let PublishArgs { topic, keys, ttl, headers, last_value, .. } = args;
        if keys.is_empty() {
            let advice = if topic.contains('*') {
                "; to publish to several topics, use --keys to replace the '*'"
            } else {
                ""
            };
            values::topic(topic)
                .map_err(|error| usage_error(format!("invalid topic {topic:?}: {error}{advice}")))?;
        }
        if keys.len() > KEYS_MAX {
            return Err(usage_error(format!(
                "--keys allows at most {KEYS_MAX} keys, but {} were given",
                keys.len()
            )));
        }
        let mut filled = String::new();
        for key in keys {
            if key.len() > KEY_BYTES_MAX {
                return Err(usage_error(format!(
                    "the key {key:?} is too long; the limit is {KEY_BYTES_MAX} bytes"
                )));
            }
            fill_template(topic, key, &mut filled)
                .map_err(|error| usage_error(format!("topic {topic:?} with the key {key:?}: {error}")))?;
        }
        Headers::encode(headers.iter().map(|(name, value)| (name.as_str(), value.as_str())), &mut Vec::new())
            .check()
            .map_err(|error| usage_error(format!("--header: {error}")))?;
        Ok(Self {
            topic: topic.clone(),
            keys: keys.clone(),
            ttl: *ttl,
            headers: headers.clone(),
            is_last_value: *last_value,
        })
    }

    fn publish(&self, body: Vec<u8>) -> Publish {
        let mut publish = if self.keys.is_empty() {
            Publish::to(self.topic.as_str(), body)
        } else {
            Publish::to_each(self.topic.as_str(), self.keys.iter().map(String::as_str), body)
        };
        for (name, value) in &self.headers {
            publish = publish.header(name, value);
        }
        if self.is_last_value {
            publish = publish.last_value();
        }
        match self.ttl {
            Some(ttl) => publish.ttl(ttl),
            None => publish,
        }
    }

    /// The topics of each message, in the order of the receipts.
    fn topics(&self) -> impl Iterator<Item = String> {
        let plain = self.keys.is_empty().then(|| self.topic.clone());
        let filled = |key: &String| {
            let mut topic = String::new();
            // Validated by `new`.
            let _ = fill_template(&self.topic, key, &mut topic);
            topic
        };
        plain.into_iter().chain(self.keys.iter().map(filled))
    }
}

pub(super) fn publish(args: &PublishArgs) -> Result<()> {
    let target = Target::new(args)?;
    let command = async {
        let stopper = Stopper::new(args.client.timeout)?;
        let source = source(args)?.paced(args.rate);
        let style = Style { json: args.client.json, quiet: args.quiet };
        let report = Report::new(&target, style, source.len());
        let mut config = config(&args.client);
        config.publish_deadline = Some(DEADLINE);
        let client = super::connect(&args.client, config);
        let sender =
            Sender { client, target: &target, report, under_way: VecDeque::new(), newest: None, number: 0 };
        sender.run(source, stopper).await
    };
    if args.client.json && !args.quiet { run_client(command) } else { run_silent_client(command) }
}

fn source(args: &PublishArgs) -> Result<Source> {
    match (&args.body, &args.file) {
        (_, Some(file)) => Source::file(file),
        (Some(body), None) if body != "-" => Ok(Source::repeated(body, args.count.unwrap_or(1))),
        (Some(_) | None, None) if args.count.is_some() => {
            Err(usage_error("--count needs a BODY; it can't be used with standard input"))
        }
        (Some(_) | None, None) => Ok(Source::stdin()),
    }
}

/// Publishes the messages of a source as fast as the node accepts them.
struct Sender<'a> {
    client: Client,
    target: &'a Target,
    report: Report<'a>,
    /// In flight, oldest first; the client has accepted each of them.
    under_way: VecDeque<(u64, UnderWay)>,
    /// The newest message, until the client accepts it. No further message is read before that.
    newest: Option<(u64, Publishing)>,
    /// Number of messages read so far.
    number: u64,
}

/// A message whose outcome is not reported yet: outcomes are reported in order.
enum UnderWay {
    Publish(Publishing),
    TooLong,
}

/// Outcome of a message.
enum End {
    Publish(Result<Published, PublishError>),
    TooLong,
}

/// What happens next.
enum Next {
    Stop(Stop),
    Ended(u64, End),
    Accepted,
    Line(Option<std::io::Result<Line>>),
}

impl Sender<'_> {
    async fn run(mut self, mut source: Source, mut stopper: Stopper) -> Result<()> {
        tokio::select! {
            biased;
            stop = stopper.stopped() => bail!("{stop} before the node had answered"),
            connected = connected(&self.client) => connected?,
        }
        let losses = self.client.clone();
        let mut losses = pin!(follow::report_status(&losses));
        let mut unread = None;
        let mut exhausted = false;
        let stop = loop {
            if exhausted && self.under_way.is_empty() && self.newest.is_none() {
                break None;
            }
            let next = tokio::select! {
                biased;
                never = &mut losses => match never {},
                next = self.next(&mut source, exhausted, &mut stopper) => next,
            };
            match next {
                Next::Stop(stop) => break Some(stop),
                Next::Ended(number, end) => {
                    if let (End::Publish(Err(error)), false) = (&end, exhausted) {
                        unread = self.cut_off(error);
                        exhausted = unread.is_some();
                    }
                    self.ended(number, end);
                }
                Next::Accepted => self.accept(),
                Next::Line(Some(Ok(Line::Body(body)))) => {
                    self.number += 1;
                    let publishing = self.client.publish_with(self.target.publish(body));
                    self.newest = Some((self.number, publishing));
                }
                Next::Line(Some(Ok(Line::TooLong))) => {
                    self.number += 1;
                    self.under_way.push_back((self.number, UnderWay::TooLong));
                }
                Next::Line(Some(Err(error))) => {
                    unread = Some(format!("can't read the rest of the input: {error}"));
                    exhausted = true;
                }
                Next::Line(None) => exhausted = true,
            }
        };
        if stop.is_some() {
            self.give_up(&source, &mut stopper).await;
        } else {
            self.report.unsent(source.len().unwrap_or(0));
            self.client.close().await;
        }
        self.report.end(stop, unread)
    }

    fn accept(&mut self) {
        let newest = self.newest.take();
        self.under_way.extend(newest.map(|(number, publishing)| (number, UnderWay::Publish(publishing))));
    }

    fn ended(&mut self, number: u64, end: End) {
        match end {
            End::Publish(result) => self.report.ended(number, result),
            End::TooLong => self.report.too_long(number),
        }
    }

    /// The reason to stop reading after a message has timed out without a connection: each further message
    /// would time out as well.
    fn cut_off(&self, error: &PublishError) -> Option<String> {
        let status = self.client.status();
        let waited = matches!(error, PublishError::TimedOut | PublishError::Unknown);
        let cut_off = waited && status.state != State::Connected;
        cut_off.then(|| status.last_error.map_or_else(|| error.to_string(), |error| error.to_string()))
    }

    async fn next(&mut self, source: &mut Source, exhausted: bool, stopper: &mut Stopper) -> Next {
        let Self { under_way, newest, .. } = self;
        let has_capacity = newest.is_none() && under_way.len() < OUTSTANDING_MAX;
        tokio::select! {
            biased;
            stop = stopper.stopped() => Next::Stop(stop),
            (number, end) = oldest(under_way) => Next::Ended(number, end),
            () = accepted(newest) => Next::Accepted,
            line = source.next(), if has_capacity && !exhausted => Next::Line(line),
        }
    }

    /// Waits `GRACE` for outstanding acknowledgements and counts the rest.
    async fn give_up(&mut self, source: &Source, stopper: &mut Stopper) {
        // The client may have accepted it meanwhile.
        self.accept();
        self.report.unsent(source.len().unwrap_or(0));
        let grace = tokio::time::sleep(GRACE);
        let mut grace = pin!(grace);
        while !self.under_way.is_empty() {
            tokio::select! {
                biased;
                (number, end) = oldest(&mut self.under_way) => self.ended(number, end),
                _ = stopper.stopped() => break,
                () = &mut grace => break,
            }
        }
        // Closing the client ends each publish, as unknown if it was sent.
        self.client.close().await;
        while !self.under_way.is_empty() {
            let (number, end) = oldest(&mut self.under_way).await;
            self.ended(number, end);
        }
    }
}

/// Outcome of the oldest message in flight; pending forever if there is none.
async fn oldest(under_way: &mut VecDeque<(u64, UnderWay)>) -> (u64, End) {
    std::future::poll_fn(|context| {
        let Some((number, message)) = under_way.front_mut() else { return Poll::Pending };
        let number = *number;
        let end = match message {
            UnderWay::Publish(publishing) => ready!(Pin::new(publishing).poll(context).map(End::Publish)),
            UnderWay::TooLong => End::TooLong,
        };
        under_way.pop_front();
        Poll::Ready((number, end))
    })
    .await
}

/// Ready once the client has accepted the newest message; pending forever if there is none.
async fn accepted(newest: &mut Option<(u64, Publishing)>) {
    match newest {
        Some((_, publishing)) => publishing.accepted().await,
        None => std::future::pending().await,
    }
}
