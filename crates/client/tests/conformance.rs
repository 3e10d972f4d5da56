//! Runner of the conformance scripts, which every SDK must pass. `clients/conformance/README.md` describes
//! their format.

mod frames;
mod line;
mod network;
mod outcomes;

use line::Line;
use multibeam_client::session::{AckId, NextEvent, Notice, PublishId};
use multibeam_client::{Config, ConnectionError, Event, Publish, Session, Start, TokenSource};
use multibeam_wire::SubscriptionId;
use network::Network;
use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

#[test]
fn conformance_scripts_pass() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../clients/conformance");
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let (mut count, mut failed) = (0, Vec::new());
    for path in paths.filter(|path| path.extension().is_some_and(|extension| extension == "txt")) {
        let text = fs::read_to_string(&path).unwrap();
        let is_step = |(_, text): &(usize, &str)| !text.is_empty() && !text.starts_with('#');
        let steps: Vec<_> = (1..).zip(text.lines()).filter(is_step).collect();
        for script in steps.chunk_by(|_, (_, text)| !text.starts_with("script ")) {
            count += 1;
            let mut at = script[0];
            if catch_unwind(AssertUnwindSafe(|| run(script, &mut at))).is_err() {
                failed.push(format!("{}:{}: {}", path.display(), at.0, at.1));
            }
        }
    }
    println!("{count} scripts");
    assert!(count > 0, "scripts failed at:\n{}", failed.join("\n"));
    assert!(failed.is_empty(), "scripts failed at:\n{}", failed.join("\n"));
}

/// Panics if the script fails; `at` is then the step, with its line number.
fn run<'a>(script: &[(usize, &'a str)], at: &mut (usize, &'a str)) {
    let mut runner = Runner::new(&Line::parse(script[0].1));
    for &step in &script[1..] {
        *at = step;
        runner.step(step.1, true);
    }
    runner.assert_no_output();
}

struct Runner {
    network: Network,
    subscriptions: BTreeMap<String, SubscriptionId>,
    /// By subscription and position.
    ack_ids: BTreeMap<(String, String), AckId>,
    publishes: BTreeMap<PublishId, String>,
    /// Results of publishes and calls of the token function that the script has not yet expected.
    results: VecDeque<Line>,
    is_fetching: bool,
}

impl Runner {
    fn new(line: &Line) -> Self {
        let servers: Vec<_> = line.all("server").into_iter().map(str::to_owned).collect();
        let defaults = Config { simulation_seed: Some(1), ..Config::new("node:1") };
        let config = Config {
            servers: if servers.is_empty() { defaults.servers.clone() } else { servers },
            window_bytes: line.number_or("window_bytes", defaults.window_bytes),
            publish_deadline: line.millis("deadline_ms").or(defaults.publish_deadline),
            publish_queue_messages_max: line.number_or("queue_messages", defaults.publish_queue_messages_max),
            publish_queue_bytes_max: line.number_or("queue_bytes", defaults.publish_queue_bytes_max),
            system_messages: line.flag_or("system", true),
            token: token_source(line),
            backoff_max: Duration::from_millis(100),
            ..defaults
        };
        let mut runner = Self {
            network: Network::new(Session::new(config), line.flag_or("answer_pings", true)),
            subscriptions: BTreeMap::new(),
            ack_ids: BTreeMap::new(),
            publishes: BTreeMap::new(),
            results: VecDeque::new(),
            is_fetching: false,
        };
        runner.poll();
        runner
    }

    /// With `is_strict`, an input fails if outputs are left over.
    fn step(&mut self, text: &str, is_strict: bool) {
        let line = Line::parse(text);
        match line.words()[..] {
            ["repeat", range, ..] => {
                let (first, last) = parse_range(range);
                let step = text.splitn(3, ' ').nth(2).unwrap();
                (first..=last).for_each(|n| self.step(&step.replace('$', &n.to_string()), n == first));
            }
            ["connect", name, server] => {
                let fields = text.splitn(4, ' ').nth(3).unwrap_or_default();
                self.step(&format!("dial {name} {server}"), true);
                self.step(&format!("open {name}"), true);
                self.step(&format!("{name} > HELLO"), true);
                self.step(&format!("{name} < WELCOME {fields}"), false);
            }
            ["dial", name, server] => self.network.expect_dial(name, server),
            ["fetch" | "result", ..] => {
                line.assert_matches(
                    &self.results.pop_front().expect("a result or a call of the token function"),
                );
            }
            ["closed", name] => self.network.expect_closed(name),
            [name, ">", _] => line.skip(2).assert_matches(&self.network.take_frame(name)),
            ["status"] => line.assert_matches(&outcomes::status(&self.network.session)),
            ["state", name, expected] => {
                assert_eq!(
                    self.network.session.subscription_state(self.subscriptions[name]).label(),
                    expected
                );
            }
            [kind @ ("cursor" | "acked"), name, expected] => {
                let (session, id) = (&self.network.session, self.subscriptions[name]);
                let cursor = if kind == "cursor" { session.cursor(id) } else { session.acked_cursor(id) };
                assert_eq!(cursor.map_or("-".to_owned(), ToString::to_string), expected);
            }
            _ => {
                if is_strict {
                    self.assert_no_output();
                }
                self.input(&line);
                self.poll();
            }
        }
    }

    fn input(&mut self, line: &Line) {
        let Network { session, now_ms, .. } = &mut self.network;
        let ack_id = |name: &str, position: &str| self.ack_ids[&(name.to_owned(), position.to_owned())];
        match line.words()[..] {
            ["open", name] => self.network.open(name),
            ["drop", name] => self.network.fail(name),
            [name, arrow @ ("<" | "<<"), _] => self.network.send(name, &line.skip(2), arrow == "<<"),
            ["wait", range] => self.wait(range),
            ["freeze", ms] => *now_ms += ms.parse::<u64>().unwrap(),
            ["publish", name] => self.publish(name, line),
            ["subscribe", name] => self.subscribe(name, line),
            ["next", name, _] => line.skip(2).assert_matches(&self.next(name)),
            ["ack", name, position] => session.ack(self.subscriptions[name], ack_id(name, position), *now_ms),
            ["nack", name, position] => session.nack(self.subscriptions[name], ack_id(name, position)),
            ["unsubscribe", name] => {
                if line.flag_or("graceful", false) {
                    session.auto_ack(self.subscriptions[name], *now_ms);
                }
                session.unsubscribe(self.subscriptions[name], *now_ms);
            }
            ["token"] => {
                session.handle_token(fetched(line), *now_ms);
                self.is_fetching = false;
            }
            ["token", name] => {
                session.handle_subscription_token(self.subscriptions[name], fetched(line), *now_ms);
            }
            ["refresh"] => session.refresh_token(),
            ["listen"] => {
                let saved = line
                    .field("topic")
                    .zip(line.field("after"))
                    .map(|(topic, after)| (topic.to_owned(), after.parse().unwrap()));
                session
                    .add_token_listener(saved.into_iter().collect(), start(line).unwrap(), *now_ms)
                    .unwrap();
            }
            ["unlisten"] => session.remove_token_listener(*now_ms),
            ["take", "none"] => assert_eq!(session.take_token_subscription(), None),
            ["take", name] => {
                let (id, topic) = session.take_token_subscription().expect("a subscription");
                assert_eq!(line.field("topic"), Some(topic.as_str()));
                self.subscriptions.insert(name.to_owned(), id);
            }
            ["close"] => {
                session.auto_ack_groups(*now_ms);
                session.close();
            }
            _ => panic!("unknown step"),
        }
    }

    fn wait(&mut self, range: &str) {
        let (start_ms, (min_ms, max_ms)) = (self.network.now_ms, parse_range(range));
        while self.network.now_ms < start_ms + max_ms && self.outputs().is_empty() {
            let due_ms = self.network.session.next_deadline_ms().unwrap_or(u64::MAX);
            assert!(due_ms > self.network.now_ms, "a deadline has passed but was not handled");
            self.network.now_ms = due_ms.min(start_ms + max_ms);
            self.poll();
        }
        let waited_ms = self.network.now_ms - start_ms;
        assert!(waited_ms >= min_ms, "output after {waited_ms} ms: {:?}", self.outputs());
        assert!(min_ms == max_ms || !self.outputs().is_empty(), "no output");
    }

    fn publish(&mut self, name: &str, line: &Line) {
        let (topic, keys) = (line.field("topic").unwrap_or("a.b"), line.all("key"));
        let mut publish = if keys.is_empty() {
            Publish::to(topic, line.body())
        } else {
            Publish::to_each(topic, keys, line.body())
        };
        if let Some(ttl) = line.millis("ttl_ms") {
            publish = publish.ttl(ttl);
        }
        if let Some(deadline) = line.millis("deadline_ms") {
            publish = publish.deadline(deadline);
        }
        if let Some(key) = line.field("idempotency_key") {
            publish = publish.idempotency_key(key);
        }
        publish = line.headers().fold(publish, |publish, (name, value)| publish.header(name, value));
        if line.flag_or("last_value", false) {
            publish = publish.last_value();
        }
        let Network { session, now_ms, .. } = &mut self.network;
        match session.reserve(publish).map(|publish| session.publish(publish, *now_ms)) {
            Ok(Ok(id)) => drop(self.publishes.insert(id, name.to_owned())),
            Ok(Err(error)) => self.results.push_back(outcomes::result(name, &Err(error))),
            Err(full) => self.results.push_back(outcomes::queue_full(name, &full)),
        }
    }

    fn subscribe(&mut self, name: &str, line: &Line) {
        let session = &mut self.network.session;
        let start = start(line);
        let id = if line.flag_or("system", false) {
            session.subscribe_system().ok()
        } else if let Some(group) = line.field("group") {
            let topic = line.field("topic").unwrap_or("a.b");
            if line.flag_or("unordered", false) {
                session.subscribe_unordered_group(topic, group).ok()
            } else {
                session.subscribe_group(topic, group).ok()
            }
        } else {
            start.and_then(|start| session.subscribe(line.field("topic").unwrap_or("a.b"), start).ok())
        };
        assert_eq!(id.is_none(), line.flag_or("invalid", false));
        let Some(id) = id else { return };
        if !line.flag_or("presence", true) {
            session.disable_presence(id);
        }
        if line.flag_or("manual", false) {
            session.set_manual_acks(id);
        }
        if let Some(source) = token_source(line) {
            session.set_subscription_token(id, source);
        }
        self.subscriptions.insert(name.to_owned(), id);
    }

    fn next(&mut self, name: &str) -> Line {
        let next = self.network.session.next_event(self.subscriptions[name], self.network.now_ms);
        if let NextEvent::Event(Event::Message(message), Some(ack_id)) = &next {
            self.ack_ids.insert((name.to_owned(), message.position.to_string()), *ack_id);
        }
        outcomes::event(&next)
    }

    fn poll(&mut self) {
        self.network.poll();
        while let Some(notice) = self.network.session.poll_notice() {
            if let Notice::PublishEnded(id, result) = notice {
                self.results.push_back(outcomes::result(&self.publishes[&id], &result));
            }
        }
        let Network { session, now_ms, .. } = &mut self.network;
        if self.is_fetching && !session.is_fetching_token() {
            self.results.push_back(Line::parse("fetch cancelled"));
        }
        if session.poll_token_fetch(*now_ms) {
            self.results.push_back(Line::parse("fetch"));
        }
        self.is_fetching = session.is_fetching_token();
        while let Some((id, _)) = session.poll_subscription_token_fetch(*now_ms) {
            let (name, _) = self.subscriptions.iter().find(|(_, known)| **known == id).unwrap();
            self.results.push_back(Line::parse(&format!("fetch for {name}")));
        }
    }

    /// The outputs that the script has not yet expected.
    fn outputs(&self) -> Vec<String> {
        self.network.outputs().chain(self.results.iter().map(|result| format!("{result:?}"))).collect()
    }

    fn assert_no_output(&self) {
        assert_eq!(self.outputs(), [""; 0], "unexpected outputs");
    }
}

fn token_source(line: &Line) -> Option<TokenSource> {
    // The session never calls the function; the script supplies its results.
    let function = || TokenSource::from_fn(std::future::pending::<Result<String, String>>);
    line.field("token")
        .map(TokenSource::fixed)
        .or_else(|| line.flag_or("token_function", false).then(function))
}

/// The result of a token function.
fn fetched(line: &Line) -> Result<String, ConnectionError> {
    let token = line.field("value").map_or_else(|| "x".repeat(line.number_or("size", 0)), str::to_owned);
    line.field("error")
        .map_or(Ok(token), |error| Err(ConnectionError::TokenUnavailable { detail: error.to_owned() }))
}

/// Parses `N..M`, or `N` for `N..N`.
fn parse_range(text: &str) -> (u64, u64) {
    let (first, last) = text.split_once("..").unwrap_or((text, text));
    (first.parse().unwrap(), last.parse().unwrap())
}

/// The start in the field `from`, unless that is invalid.
fn start(line: &Line) -> Option<Start> {
    match line.field("from").unwrap_or("new") {
        "new" => Some(Start::New),
        "last" => Some(Start::Last),
        "first" => Some(Start::First),
        "values" => Some(Start::Values),
        text => match text.strip_prefix("since ") {
            Some(ms) => Some(Start::Since(UNIX_EPOCH + Duration::from_millis(ms.parse().unwrap()))),
            None => text.parse().ok().map(Start::After),
        },
    }
}
