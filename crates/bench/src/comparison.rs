//! Comparison: servers take turns at the same load. A *pair* has some turns of each, whose sum is one sample.
//!
//! A contender is a server with its own clients. All are connected at the same time, and while one works the
//! others sleep. The order changes from turn to turn, so that changes of the machine's speed affect all
//! alike.

use crate::BODY_BYTES;
use crate::accounting::Accounts;
use crate::cores::Cores;
use crate::processes::{Generator, Server};
use crate::progress::ProgressDisplay;
use crate::protocol::{Arrivals, Order, Reply, ServerKind, Setup};
use crate::report::{Comparison, ContenderReport, Series, Shared};
use crate::statistics::Summary;
use crate::web::Credentials;
use anyhow::{Context as _, Result, bail};
use multibeam::load::{Amount, Latencies, Pattern, Plan, RunReport};
use multibeam_broker::config::ShardConfig;

/// Before each turn, one eighth of its rounds is run without being measured.
const WARM_UP_SHARE: usize = 8;

/// Draws the users that messages go to; the same for all contenders.
const SEED: u64 = 0x4D42;

/// Contenders take turns at connecting this many clients, so that their sockets are in the same kind of the
/// kernel's memory.
const CONNECT_STEP: usize = 10;

/// Messages that the class of `user.{id}.msg` retains for each topic.
const RETAINED: usize = 1000;

/// What the shards of a node pass to other threads, and for how many messages.
const SHARED: [&str; 4] = [
    "multibeam_commands_total",
    "multibeam_command_batches_total",
    "multibeam_command_cache_lines_total",
    "multibeam_stored_total",
];

/// A server and the clients that use it.
pub(crate) struct Contender {
    pub(crate) name: String,
    accounts: Accounts,
    pattern: Pattern,
    subscribers: usize,
    pub(crate) arrivals: Arrivals,
    /// What all runs have in common.
    pub(crate) amount: Amount,
    generator: Generator,
    /// Ends after the generator, as fields are dropped in order.
    server: Server,
}

/// Topic of the broadcast patterns, and of their class.
const FANOUT_TOPIC: &str = "bench.fan";

impl Contender {
    pub(crate) fn new(
        name: &str,
        server: Server,
        kind: ServerKind,
        pattern: Pattern,
        cores: &Cores,
    ) -> Result<Self> {
        let topic = match pattern {
            Pattern::Fanout { .. } => FANOUT_TOPIC,
            Pattern::PingPong => "bench.ping",
            Pattern::Unicast { .. } | Pattern::Requests { .. } | Pattern::Idle => "user.*.msg",
        };
        let plan = Plan {
            servers: vec![server.address()],
            pattern,
            topic: topic.to_owned(),
            publish_at: server.api(),
            first_topic: 0,
            has_notices: false,
            body_bytes: BODY_BYTES,
            seed: SEED,
        };
        let web = server.api().map(|_| Credentials::new()).transpose()?;
        let generator = Generator::start(cores, &Setup { plan, server: kind, web })?;
        Ok(Self {
            name: name.to_owned(),
            accounts: server.accounts(),
            pattern,
            subscribers: pattern.subscribers(),
            arrivals: Arrivals::DEFAULT,
            amount: Amount::default(),
            generator,
            server,
        })
    }

    /// The process of the server.
    pub(crate) fn accounts(&self) -> &Accounts {
        &self.accounts
    }

    /// Gives the load generator an order. `progress` gets the number of connected clients.
    ///
    /// # Errors
    /// The generator's error after the contender's name.
    pub(crate) fn order(&mut self, order: Order, progress: impl FnMut(u64)) -> Result<Reply> {
        self.generator.order(order, progress).with_context(|| self.name.to_string())
    }

    /// Runs until the record of deliveries is full, and topic logs evict as much as they get. Their buffers
    /// hold up to twice the retained messages, and each page costs a fault when it is first written.
    fn warm_up(&mut self, rounds: usize) -> Result<()> {
        let needed = match self.pattern {
            Pattern::Unicast { users, outstanding } | Pattern::Requests { users, outstanding } => {
                (users * RETAINED * 2).div_ceil(outstanding)
            }
            Pattern::Fanout { subscribers, .. } => {
                ShardConfig::default().history_entries.div_ceil(subscribers)
            }
            Pattern::PingPong | Pattern::Idle => rounds,
        };
        // The clients must not be paused while the other servers warm up, which can take longer than the
        // time-outs of a node.
        self.run_as(needed.min(100 * rounds), Amount { rate: None, is_continued: false, ..self.amount })?;
        Ok(())
    }

    /// The metrics [`SHARED`].
    fn shared(&self) -> Result<[u64; 4]> {
        self.server.metrics(SHARED)
    }

    /// Runs a few rounds to fill the caches, then those that count.
    fn turn(&mut self, rounds: usize, sample: &mut Sample) -> Result<()> {
        self.run(rounds.div_ceil(WARM_UP_SHARE))?;
        let before_ns = self.accounts.settled_cpu_ns()?;
        sample.turn.add(&self.run(rounds)?);
        sample.cpu_ns += self.accounts.settled_cpu_ns()? - before_ns;
        sample.connections += if self.pattern == Pattern::Idle { rounds as u64 } else { 0 };
        Ok(())
    }

    /// Runs rounds, and pauses the clients until the next ones.
    fn run(&mut self, rounds: usize) -> Result<RunReport> {
        self.run_as(rounds, Amount { is_continued: true, ..self.amount })
    }

    /// A round without messages is one client, which connects, subscribes and, with all others, disconnects.
    fn run_as(&mut self, rounds: usize, amount: Amount) -> Result<RunReport> {
        if self.pattern == Pattern::Idle {
            let order = Order::ConnectAndLeave { clients: rounds, arrivals: self.arrivals };
            return self.order(order, |_| {}).map(|_| RunReport::default());
        }
        let amount = Amount { messages: (rounds * self.pattern.outstanding()) as u64, ..amount };
        let Reply::Ran(report) = self.order(Order::Run(amount), |_| {})? else {
            bail!("{}: the load generator sent an unexpected reply", self.name);
        };
        Ok(report)
    }
}

/// Connects all clients, and warms the servers up.
pub(crate) fn prepare(
    contenders: &mut [Contender],
    effort: Effort,
    progress: &ProgressDisplay,
) -> Result<()> {
    let most = contenders.iter().map(|contender| contender.subscribers).max().unwrap_or(0);
    for step in 0..most.div_ceil(CONNECT_STEP) {
        progress.connecting("the servers", (step * CONNECT_STEP) as u64, most);
        for place in 0..contenders.len() {
            let contender = &mut contenders[turn_of(step, place, contenders.len())];
            let subscribers = contender.subscribers.min((step + 1) * CONNECT_STEP);
            contender.order(Order::Connect { subscribers }, |_| {})?;
        }
    }
    contenders.iter_mut().try_for_each(|contender| contender.warm_up(effort.rounds))?;
    // A server that has waited for the others is slower in its first turns.
    Samples::default().add_pair(contenders, Effort { turns: 2, ..effort })
}

/// Which contender has its turn at this place of a pair. Over as many pairs as there are orders, each
/// contender comes before each other equally often.
pub(crate) const fn turn_of(pair: usize, place: usize, contenders: usize) -> usize {
    let turned = if (pair / contenders).is_multiple_of(2) { place } else { contenders - 1 - place };
    (turned + pair) % contenders
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Effort {
    /// Rounds of a turn.
    pub(crate) rounds: usize,
    /// Turns of each contender in a pair.
    pub(crate) turns: usize,
    pub(crate) pairs: usize,
}

/// The turns of one contender in one pair.
#[derive(Debug, Default)]
struct Sample {
    cpu_ns: u64,
    connections: u64,
    /// By [`SHARED`].
    shared: [u64; 4],
    turn: RunReport,
}

/// What contenders are compared by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Quantity {
    CpuPerDelivery,
    CpuPerConnection,
    Latency,
}

impl Quantity {
    const fn label(self) -> &'static str {
        match self {
            Self::CpuPerDelivery => "CPU per delivery",
            Self::CpuPerConnection => "CPU per connection",
            Self::Latency => "round trip, p50",
        }
    }

    fn of(self, sample: &Sample) -> Option<f64> {
        match self {
            Self::CpuPerDelivery => sample.cpu_ns_per(sample.turn.tally.deliveries),
            Self::CpuPerConnection => sample.cpu_ns_per(sample.connections),
            Self::Latency => sample.turn.latencies.percentiles().map(|times| times.p50_ns as f64),
        }
    }
}

impl Sample {
    fn cpu_ns_per(&self, count: u64) -> Option<f64> {
        (count > 0).then(|| self.cpu_ns as f64 / count as f64)
    }

    fn deliveries_per_second(&self) -> f64 {
        self.turn.tally.deliveries as f64 * 1e9 / self.turn.wall_ns.max(1) as f64
    }
}

/// Name and samples of each contender.
#[derive(Debug, Default)]
pub(crate) struct Samples(Vec<(String, Vec<Sample>)>);

impl Samples {
    /// Lets the contenders take the turns of a pair. Each pair has the same ones, in the same order.
    pub(crate) fn add_pair(&mut self, contenders: &mut [Contender], effort: Effort) -> Result<()> {
        if self.0.is_empty() {
            self.0.extend(contenders.iter().map(|contender| (contender.name.clone(), Vec::new())));
        }
        let pair = self.0[0].1.len();
        let begin =
            |contender: &Contender| contender.shared().map(|shared| Sample { shared, ..Sample::default() });
        let mut samples = contenders.iter().map(begin).collect::<Result<Vec<_>, _>>()?;
        for turn in 0..effort.turns {
            for place in 0..contenders.len() {
                // Of three or more, some have longer pauses between their turns, so the roles change from
                // pair to pair.
                let index = (turn_of(turn, place, contenders.len()) + pair) % contenders.len();
                contenders[index].turn(effort.rounds, &mut samples[index])?;
            }
        }
        for ((contender, sample), (_, all)) in contenders.iter().zip(samples).zip(&mut self.0) {
            let after = contender.shared()?;
            all.push(Sample { shared: std::array::from_fn(|at| after[at] - sample.shared[at]), ..sample });
        }
        Ok(())
    }

    pub(crate) fn contenders(&self) -> Vec<ContenderReport> {
        self.0.iter().map(|(name, samples)| contender(name, samples)).collect()
    }

    /// A quantity of one contender by itself.
    pub(crate) fn alone(&self, quantity: Quantity, of: &str) -> Option<Comparison> {
        Comparison::of_one(quantity.label(), Series { name: of, values: &self.values(quantity, of)? })
    }

    fn values(&self, quantity: Quantity, name: &str) -> Option<Vec<f64>> {
        let (_, samples) = self.0.iter().find(|(it, _)| it == name)?;
        samples.iter().map(|sample| quantity.of(sample)).collect()
    }

    /// `of` relative to `to`, pair by pair. `None`: one of them did not run.
    pub(crate) fn compare(
        &self,
        quantity: Quantity,
        of: &str,
        to: &str,
        target: Option<f64>,
    ) -> Option<Comparison> {
        Comparison::of_pairs(
            quantity.label(),
            Series { name: of, values: &self.values(quantity, of)? },
            Series { name: to, values: &self.values(quantity, to)? },
            target,
        )
    }
}

fn contender(name: &str, samples: &[Sample]) -> ContenderReport {
    let all = |value: &dyn Fn(&Sample) -> Option<f64>| Summary::of(samples.iter().filter_map(value));
    let sum = |value: &dyn Fn(&RunReport) -> u64| samples.iter().map(|sample| value(&sample.turn)).sum();
    let shared = |at: usize| samples.iter().map(|sample| sample.shared[at]).sum::<u64>() as f64;
    let mut latencies = Latencies::default();
    samples.iter().for_each(|sample| latencies.add(&sample.turn.latencies));
    ContenderReport {
        name: name.to_owned(),
        cpu_ns_per_delivery: all(&|sample| sample.cpu_ns_per(sample.turn.tally.deliveries)),
        cpu_ns_per_send: all(&|sample| sample.cpu_ns_per(sample.turn.tally.receives)),
        deliveries_per_second: all(&|sample| Some(sample.deliveries_per_second())),
        latency: latencies.percentiles(),
        deliveries: sum(&|turn| turn.tally.deliveries),
        receives: sum(&|turn| turn.tally.receives),
        publishes: sum(&|turn| turn.publishes),
        acks: sum(&|turn| turn.tally.acks),
        shared_per_publish: (shared(3) > 0.0).then(|| Shared {
            commands: shared(0) / shared(3),
            batches: shared(1) / shared(3),
            cache_lines: shared(2) / shared(3),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_orders_of_contenders_are_equally_frequent() {
        let order = |pair, contenders| (0..contenders).map(move |place| turn_of(pair, place, contenders));
        let orders = |pairs, contenders| -> Vec<Vec<usize>> {
            let mut orders: Vec<_> = (0..pairs).map(|pair| order(pair, contenders).collect()).collect();
            orders.sort();
            orders
        };
        assert_eq!(orders(4, 2), [[0, 1], [0, 1], [1, 0], [1, 0]]);
        assert_eq!(orders(6, 3), [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]]);
    }
}
