//! `during`: a load of SDK clients on nodes that are running, while a command of the user restarts them.
//!
//! New connections are counted by `multibeam_accepted_total` of each node. `MULTIBEAM_TOKEN` needs the topics
//! `rolling.*` and the right `monitor`.

use crate::report::print;
use crate::sdk_load::{Load, Served, Topics};
use anyhow::{Context as _, Result, anyhow, bail};
use clap::Args;
use multibeam::admin_client::{Asking, Question};
use multibeam::load::{Stopwatch, reserve_descriptors};
use serde::Serialize;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::process::{Child, Command};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::LocalSet;
use tokio::time::{sleep, timeout};

/// Pause between two readings of a node's metrics, and the time for one.
const LOOK_EACH: Duration = Duration::from_millis(100);
const LOOK_MAX: Duration = Duration::from_secs(2);

/// New connections are counted over this time.
const WINDOW: Duration = Duration::from_secs(1);

/// Time for all clients to connect.
const CONNECTED_MAX: Duration = Duration::from_secs(60);

/// Load before the command, and after it.
const STEADY: Duration = Duration::from_secs(2);

/// The command is killed after this time.
const COMMAND_MAX: Duration = Duration::from_secs(900);

#[derive(Debug, Args)]
pub(super) struct DuringArgs {
    /// Where the nodes listen for clients.
    #[arg(long, value_name = "HOST:PORT,…", required = true, value_delimiter = ',')]
    server: Vec<String>,
    /// Their admin servers.
    #[arg(long, value_name = "IP:PORT,…", required = true, value_delimiter = ',')]
    admin: Vec<SocketAddr>,
    /// Clients, each with a topic of its own that it publishes and subscribes to.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1000,
        value_parser = clap::value_parser!(u32).range(1..=10_000)
    )]
    clients: u32,
    /// New connections per second at one node, above which the run fails.
    #[arg(long, value_name = "N")]
    accepts_max: u64,
    /// Prints one JSON document.
    #[arg(long)]
    json: bool,
    /// The command and its arguments; its output goes to standard error.
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Report {
    clients: u32,
    #[serde(flatten)]
    served: Served,
    /// The longest time in which a client got no answer or no message.
    longest_wait_ms: u128,
    /// For each node: new connections while the command ran, and the most per second.
    accepts: Vec<u64>,
    accepts_peak: Vec<u64>,
    accepts_max: u64,
    is_met: bool,
}

/// New connections at one node, from readings of its counter.
#[derive(Debug, Default)]
struct Accepts {
    /// Start time of the process and its counter, at the last reading.
    last: Option<(u64, u64)>,
    total: u64,
    /// Times and totals of the readings within [`WINDOW`], and of the one before.
    readings: VecDeque<(Duration, u64)>,
    peak: u64,
}

impl Accepts {
    fn record(&mut self, now: Duration, started: u64, counter: u64) {
        self.total += match self.last.replace((started, counter)) {
            Some((process, before)) if process == started => counter.saturating_sub(before),
            Some(_) => counter,
            None => 0,
        };
        self.tick(now);
    }

    /// Also called while the node is down, so that its first clients are not averaged over that time.
    fn tick(&mut self, now: Duration) {
        self.readings.push_back((now, self.total));
        while self.readings.get(1).is_some_and(|(at, _)| *at + WINDOW <= now) {
            self.readings.pop_front();
        }
        let (since, before) = self.readings[0];
        let rate = (self.total - before) as f64 / now.saturating_sub(since).max(WINDOW).as_secs_f64();
        self.peak = self.peak.max(rate.round() as u64);
    }
}

pub(crate) fn during(args: &DuringArgs) -> Result<()> {
    reserve_descriptors(args.clients as usize)?;
    let runtime = crate::runtime()?;
    let report = LocalSet::new().block_on(&runtime, measure(args));
    let report = report?;
    print(&report, args.json, &report.text())?;
    if report.is_met {
        Ok(())
    } else {
        Err(anyhow!("messages were not all delivered once, or clients came too fast"))
    }
}

async fn measure(args: &DuringArgs) -> Result<Report> {
    let load = timeout(CONNECTED_MAX, Load::start(&args.server, args.clients as usize, Topics::Own)).await;
    let load =
        load.map_err(|_| anyhow!("the clients did not connect; check --server and MULTIBEAM_TOKEN"))??;
    sleep(STEADY).await;
    let mut nodes = Vec::new();
    for admin in &args.admin {
        let (started, counter) = read_counter(*admin).await?;
        let accepts = Rc::new(RefCell::new(Accepts::default()));
        accepts.borrow_mut().record(Duration::ZERO, started, counter);
        tokio::task::spawn_local(follow(*admin, Rc::clone(&accepts)));
        nodes.push(accepts);
    }
    let child = Command::new(&args.command[0]).args(&args.command[1..]).stdout(std::io::stderr()).spawn();
    succeeded(child.with_context(|| format!("can't start {}", args.command[0]))?).await?;
    sleep(STEADY).await;
    let longest_wait_ms = load.longest_wait().as_millis();
    let served = load.finish().await;
    let (accepts, accepts_peak): (_, Vec<u64>) =
        nodes.iter().map(|it| (it.borrow().total, it.borrow().peak)).unzip();
    let is_met = served.is_whole() && accepts_peak.iter().all(|peak| *peak <= args.accepts_max);
    let DuringArgs { clients, accepts_max, .. } = *args;
    Ok(Report { clients, served, longest_wait_ms, accepts, accepts_peak, accepts_max, is_met })
}

async fn succeeded(mut child: Child) -> Result<()> {
    let watch = Stopwatch::start();
    loop {
        match child.try_wait().context("can't wait for the command")? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => bail!("the command failed: {status}"),
            None if watch.elapsed() > COMMAND_MAX => drop(child.kill()),
            None => {}
        }
        sleep(LOOK_EACH).await;
    }
}

/// Runs until the runtime ends.
async fn follow(admin: SocketAddr, accepts: Rc<RefCell<Accepts>>) {
    let watch = Stopwatch::start();
    loop {
        sleep(LOOK_EACH).await;
        match read_counter(admin).await {
            Ok((started, counter)) => accepts.borrow_mut().record(watch.elapsed(), started, counter),
            Err(_) => accepts.borrow_mut().tick(watch.elapsed()),
        }
    }
}

/// Start time of the node, and the connections that it has accepted since.
async fn read_counter(admin: SocketAddr) -> Result<(u64, u64)> {
    let ask = async { Asking::open(admin).await?.ask(&Question::Look("/metrics")).await?.good(admin) };
    let metrics = timeout(LOOK_MAX, ask).await.map_err(|_| anyhow!("{admin} does not answer"))??;
    let sum = |name: &str| {
        let lines = metrics.lines().filter(|line| line.starts_with(name));
        let values = lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        values
            .map(|value| value as u64)
            .reduce(u64::saturating_add)
            .with_context(|| format!("{admin} has no metric {name}"))
    };
    Ok((sum("multibeam_start_time_seconds")?, sum("multibeam_accepted_total")?))
}

impl Report {
    fn text(&self) -> String {
        let Self { clients, longest_wait_ms, accepts, accepts_peak, accepts_max, .. } = self;
        format!(
            "{clients} clients, each without service for at most {longest_wait_ms} ms\n\
             {}new connections by node: {accepts:?}, at most {accepts_peak:?} per second; {accepts_max} are \
             allowed\n{}\n",
            self.served.text(),
            if self.is_met { "met" } else { "missed" }
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peak_of_accepts_is_for_one_second_and_spans_restarts() {
        let mut accepts = Accepts::default();
        let ms = Duration::from_millis;
        for step in 0..=30 {
            accepts.record(ms(100 * step), 1, 5000 + 2 * step);
        }
        assert_eq!((accepts.total, accepts.peak), (60, 20));
        (31..80).for_each(|step| accepts.tick(ms(100 * step)));
        accepts.record(ms(8000), 2, 300);
        assert_eq!((accepts.total, accepts.peak), (360, 300));
    }
}
