//! Traffic: which message is published next and when, and how many deliveries are still missing.
//!
//! ```text
//!   without a rate:  publish a round ─► it is delivered to all, and acknowledged ─► next round
//!   with a rate:     publish each message when it is due, whatever is still on its way
//! ```
//!
//! Messages of a topic are numbered from 1. Each carries the time at which it was due, so that a publisher
//! that falls behind shows as latency.

use super::Plan;
use super::verifier::Body;
use multibeam_random::Random;
use multibeam_wire::limits::REQUESTS_IN_FLIGHT_MAX;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Upper bound for the payload bytes of a publish other than topic and body, plus the digits of a topic's
/// index.
const PUBLISH_HEAD_BYTES_MAX: usize = 32;

/// Which client subscribes to which topic, and how many messages a round has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pattern {
    /// All subscribers subscribe to one topic.
    Fanout { subscribers: usize, outstanding: usize },
    /// Each subscriber has its own topic, and each message goes to a random one.
    Unicast { users: usize, outstanding: usize },
    /// The same, but each message of a round has a publisher of its own, as HTTP requests need.
    Requests { users: usize, outstanding: usize },
    /// One client subscribes to the topic that it publishes to.
    PingPong,
    /// Each client subscribes to its own topic, and there are no messages.
    Idle,
}

impl Pattern {
    /// Number of publishers, which connect before the subscribers. In a ping-pong, one client is both.
    #[must_use]
    pub fn publishers(self) -> usize {
        match self {
            Self::Fanout { .. } | Self::PingPong => 1,
            Self::Unicast { users, outstanding } => outstanding.div_ceil(REQUESTS_IN_FLIGHT_MAX).min(users),
            Self::Requests { users, outstanding } => outstanding.min(users),
            Self::Idle => 0,
        }
    }

    /// Number of subscribers. Idle clients are not planned, and so not counted.
    #[must_use]
    pub const fn subscribers(self) -> usize {
        match self {
            Self::Fanout { subscribers, .. } => subscribers,
            Self::Unicast { users, .. } | Self::Requests { users, .. } => users,
            Self::PingPong => 1,
            Self::Idle => 0,
        }
    }

    /// Total number of clients.
    #[must_use]
    pub fn clients(self, subscribers: usize) -> usize {
        if self == Self::PingPong { 1 } else { self.publishers() + subscribers }
    }

    /// Messages per round.
    #[must_use]
    pub const fn outstanding(self) -> usize {
        match self {
            Self::Fanout { outstanding, .. }
            | Self::Unicast { outstanding, .. }
            | Self::Requests { outstanding, .. } => outstanding,
            Self::PingPong => 1,
            Self::Idle => 0,
        }
    }

    /// Deliveries per message.
    const fn copies(self) -> u64 {
        match self {
            Self::Fanout { subscribers, .. } => subscribers as u64,
            Self::Unicast { .. } | Self::Requests { .. } | Self::PingPong => 1,
            Self::Idle => 0,
        }
    }

    /// Index of the topic that a client subscribes to.
    pub(super) fn topic_of(self, client: usize) -> Option<u64> {
        match self {
            Self::PingPong => Some(0),
            Self::Fanout { .. } => (client > 0).then_some(0),
            Self::Unicast { .. } | Self::Requests { .. } | Self::Idle => {
                client.checked_sub(self.publishers()).map(|topic| topic as u64)
            }
        }
    }
}

/// How much is published in a run.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Amount {
    /// Maximum number of messages.
    pub messages: u64,
    /// No message is published after this time.
    pub duration: Option<Duration>,
    /// Messages per second. Without a rate, a round starts as soon as the previous one is delivered.
    pub rate: Option<f64>,
    /// Another run follows after a [pause](super::LoadGenerator::pause), so acknowledgements wait until they
    /// are due.
    pub is_continued: bool,
    /// Bodies are longer than planned by 0 to this many bytes, cycling through the values.
    pub spread_bytes: u16,
    /// After an ACK frame, the client's TCP acknowledges when the client reads, like that of a client that
    /// never sends. Otherwise it acknowledges when segments arrive, which on loopback takes the CPU time of
    /// the server.
    pub has_quick_acks: bool,
}

/// A message to publish.
#[derive(Clone, Copy, Debug)]
pub struct Message<'a> {
    pub topic: u64,
    /// Number among the messages of its topic, from 1.
    pub number: u64,
    pub body: &'a [u8],
}

/// State of what is published; owns no connection.
pub(super) struct Traffic {
    pattern: Pattern,
    topic: String,
    first_topic: u64,
    body_bytes: usize,
    random: Random,
    /// Number of the last message of each topic.
    numbers: Vec<u64>,
    amount: Amount,
    begun_ns: u64,
    ended_ns: u64,
    /// When the present round began.
    round_ns: u64,
    /// Messages of this run that may be published by now; the next field counts those that were.
    released: u64,
    published: u64,
    /// No more messages are published in this run.
    is_over: bool,
    /// Deliveries of published messages that have not arrived.
    awaited: u64,
}

impl Traffic {
    pub(super) fn new(plan: &Plan) -> Self {
        Self {
            pattern: plan.pattern,
            topic: plan.topic.clone(),
            first_topic: plan.first_topic,
            body_bytes: plan.body_bytes,
            random: Random::new(plan.seed),
            numbers: Vec::new(),
            amount: Amount::default(),
            begun_ns: 0,
            ended_ns: 0,
            round_ns: 0,
            released: 0,
            published: 0,
            is_over: false,
            awaited: 0,
        }
    }

    pub(super) fn grow(&mut self, topics: usize) {
        self.numbers.resize(topics.max(self.numbers.len()), 0);
    }

    pub(super) fn topic_name(&self, topic: u64) -> String {
        self.topic.replace('*', &(self.first_topic + topic).to_string())
    }

    /// Number of the next message of a topic.
    pub(super) fn number_next(&self, topic: u64) -> u64 {
        self.numbers[topic as usize] + 1
    }

    pub(super) fn begin(&mut self, amount: Amount, now_ns: u64) {
        self.amount = amount;
        self.begun_ns = now_ns;
        self.ended_ns = now_ns;
        self.round_ns = now_ns;
        self.released = 0;
        self.published = 0;
        self.awaited = 0;
    }

    /// Allows more messages to be published if they are due. Returns true if the run is over. `is_answered`
    /// says whether the servers have acknowledged all publishes.
    pub(super) fn release(&mut self, now_ns: u64, is_answered: bool) -> bool {
        let Amount { messages, duration, rate, .. } = self.amount;
        let elapsed = Duration::from_nanos(now_ns - self.begun_ns);
        let is_done = self.awaited == 0 && is_answered;
        self.is_over = self.published == messages || duration.is_some_and(|duration| elapsed >= duration);
        if self.is_over {
            self.released = self.published;
            return is_done;
        }
        if self.released > self.published {
            return false;
        }
        if let Some(rate) = rate {
            self.released = messages.min((elapsed.as_secs_f64() * rate) as u64 + 1);
        } else if is_done {
            self.released = messages.min(self.published + self.pattern.outstanding() as u64);
            self.round_ns = now_ns;
        }
        false
    }

    /// When [`Self::release`] has to be called at the latest, even without input from the sockets.
    pub(super) fn next_ns(&self) -> Option<u64> {
        let Amount { duration, rate, .. } = self.amount;
        let rate = rate.filter(|_| !self.is_over && self.released == self.published)?;
        let end_ns = duration.map_or(u64::MAX, |duration| self.begun_ns + duration.as_nanos() as u64);
        Some(self.due_ns(rate, self.published).min(end_ns))
    }

    fn due_ns(&self, rate: f64, message: u64) -> u64 {
        self.begun_ns + (message as f64 / rate * 1e9).ceil() as u64
    }

    /// The client that publishes the next message, if one is due. Each publisher has users of its own, since
    /// nothing orders the messages of two.
    pub(super) fn next_publisher(&self) -> Option<usize> {
        let publishers = self.pattern.publishers() as u64;
        (self.published < self.released).then(|| (self.published % publishers) as usize)
    }

    /// The next message: topic and number, with `body` filled.
    pub(super) fn next_message<'a>(&mut self, body: &'a mut Vec<u8>) -> Message<'a> {
        let topic = match self.pattern {
            Pattern::Unicast { users, .. } | Pattern::Requests { users, .. } => {
                let publishers = self.pattern.publishers() as u64;
                let publisher = self.published % publishers;
                publisher + publishers * self.random.below((users as u64 - publisher).div_ceil(publishers))
            }
            Pattern::Fanout { .. } | Pattern::PingPong | Pattern::Idle => 0,
        };
        let stamp_ns = match self.amount.rate {
            Some(rate) => self.due_ns(rate, self.published),
            None => self.round_ns,
        };
        let number = self.number_next(topic);
        self.numbers[topic as usize] = number;
        self.published += 1;
        self.awaited += self.pattern.copies();
        Body { number, stamp_ns, topic }.write(self.body_bytes(number), body);
        Message { topic, number, body }
    }

    /// Records deliveries that arrived or are known to be lost. With wrong deliveries, the count may exceed
    /// those awaited.
    pub(super) const fn settled(&mut self, deliveries: u64, now_ns: u64) {
        self.awaited = self.awaited.saturating_sub(deliveries);
        self.ended_ns = now_ns;
    }

    pub(super) const fn has_quick_acks(&self) -> bool {
        self.amount.has_quick_acks
    }

    /// Length of the message with this number.
    pub(super) const fn body_bytes(&self, number: u64) -> usize {
        self.body_bytes + (number % (self.amount.spread_bytes as u64 + 1)) as usize
    }

    /// Payload bytes of a publish.
    pub(super) const fn publish_bytes_max(&self) -> u64 {
        (PUBLISH_HEAD_BYTES_MAX + self.topic.len() + self.body_bytes) as u64 + self.amount.spread_bytes as u64
    }

    /// Number of messages published in this run.
    pub(super) const fn published(&self) -> u64 {
        self.published
    }

    /// Number of deliveries that have not arrived.
    pub(super) const fn awaited(&self) -> u64 {
        self.awaited
    }

    /// Time from the first publish to the last delivery.
    pub(super) const fn wall_ns(&self) -> u64 {
        self.ended_ns - self.begun_ns
    }
}

#[cfg(test)]
mod tests {
    use super::super::verifier::BODY_BYTES_MIN;
    use super::*;

    fn traffic(pattern: Pattern) -> Traffic {
        let servers = Vec::new();
        let topic = "user.*.msg".to_owned();
        Traffic::new(&Plan {
            servers,
            pattern,
            topic,
            publish_at: None,
            first_topic: 0,
            has_notices: false,
            body_bytes: BODY_BYTES_MIN,
            seed: 7,
        })
    }

    #[test]
    fn each_user_has_one_publisher() {
        for (users, outstanding) in [(1, 500), (2, 500), (7, 500), (1000, 700)] {
            let pattern = Pattern::Unicast { users, outstanding };
            let mut traffic = traffic(pattern);
            traffic.grow(users);
            traffic.begin(Amount { messages: 20_000, ..Amount::default() }, 0);
            let mut body = Vec::new();
            let publishers = pattern.publishers() as u64;
            for draw in 0..20_000 {
                let topic = traffic.next_message(&mut body).topic;
                assert_eq!(topic % publishers, draw % publishers);
            }
            assert!(traffic.numbers.iter().all(|&number| number > 0), "{users} users");
        }
    }

    #[test]
    fn lengths_of_bodies_vary_within_the_spread() {
        let mut traffic = traffic(Pattern::Fanout { subscribers: 1, outstanding: 1 });
        let mut body = Vec::new();
        traffic.grow(1);
        traffic.begin(Amount { spread_bytes: 2, ..Amount::default() }, 0);
        assert_eq!(
            [(); 4].map(|()| traffic.next_message(&mut body).body.len() - BODY_BYTES_MIN),
            [1, 2, 0, 1]
        );
    }

    #[test]
    fn next_round_waits_for_deliveries_and_acknowledgements() {
        let mut traffic = traffic(Pattern::Fanout { subscribers: 2, outstanding: 3 });
        traffic.grow(1);
        traffic.begin(Amount { messages: 4, ..Amount::default() }, 0);
        let publish = |traffic: &mut Traffic| {
            let mut count = 0;
            while traffic.next_publisher().is_some() {
                traffic.next_message(&mut Vec::new());
                count += 1;
            }
            count
        };
        assert!(!traffic.release(1, true));
        assert_eq!(publish(&mut traffic), 3);
        assert!(!traffic.release(2, true));
        assert_eq!(publish(&mut traffic), 0, "deliveries are missing");
        traffic.settled(6, 2);
        assert!(!traffic.release(3, false));
        assert_eq!(publish(&mut traffic), 0, "acknowledgements are missing");
        assert!(!traffic.release(4, true));
        assert_eq!(publish(&mut traffic), 1);
        assert!(!traffic.release(5, true));
        traffic.settled(2, 6);
        assert!(traffic.release(7, true));
    }

    #[test]
    fn rate_releases_messages_by_time_until_the_duration_ends() {
        let mut traffic = traffic(Pattern::Fanout { subscribers: 1, outstanding: 1 });
        traffic.grow(1);
        let duration = Some(Duration::from_millis(10));
        traffic.begin(Amount { messages: u64::MAX, duration, rate: Some(1000.0), ..Amount::default() }, 0);
        let mut stamps = Vec::new();
        for now_ms in [0, 1, 4] {
            assert!(!traffic.release(now_ms * 1_000_000, false));
            while traffic.next_publisher().is_some() {
                let mut body = Vec::new();
                traffic.next_message(&mut body);
                stamps.push(Body::read(&body, |_| BODY_BYTES_MIN).unwrap().stamp_ns / 1_000_000);
            }
        }
        assert_eq!((stamps, traffic.next_ns()), (vec![0, 1, 2, 3, 4], Some(5_000_000)));
        assert!(!traffic.release(10_000_000, true), "five deliveries are missing");
        traffic.settled(5, 11_000_000);
        assert!(traffic.release(12_000_000, true));
    }
}
