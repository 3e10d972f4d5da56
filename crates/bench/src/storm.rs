//! `storm`: many clients lose their node at once, and the other two admit them at a set rate.
//!
//! Clients that stay measure round trips meanwhile, on a thread of their own. Their topics have one replica,
//! at a node that survives, so that the round trips show the storm and not the takeover.

use crate::cores::Cores;
use anyhow::{Result, anyhow, bail};

use crate::hosts::{measure, settled};
use crate::report::{Machine, print};
use crate::sdk_load::{fresh_seed, partition_of};
use clap::Args;
use multibeam::load::{Stopwatch, reserve_descriptors};
use multibeam::local_cluster::{BASE_PORTS, FEW_SHARDS, Layout, Nodes, begin};
use multibeam_client::{Client, Config, Connector, Event, Start, State, TcpConnector};
use multibeam_node::control::ClusterStatus;
use serde::Serialize;
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::Duration;

const STEP_MAX: Duration = Duration::from_secs(120);
const LOOK_EACH: Duration = Duration::from_millis(100);

/// Goals: the time until all are back relative to the ideal one, and the 99th percentile of those that stay.
const SLOWDOWN_MAX: f64 = 1.3;
const P99_MS_MAX: f64 = 50.0;

/// The clients that stay publish this often, whether or not their last message has arrived.
const PING_EACH: Duration = Duration::from_millis(5);

#[derive(Debug, Args)]
pub(super) struct StormArgs {
    /// Clients that lose their node.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 15_000,
        value_parser = clap::value_parser!(u32).range(1..=1_000_000)
    )]
    clients: u32,
    /// Clients that each node admits per second.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 2000,
        value_parser = clap::value_parser!(u32).range(2..=1_000_000)
    )]
    rate: u32,
    /// First of the ports of the nodes.
    #[arg(
        long,
        value_name = "PORT",
        default_value_t = 17_400,
        value_parser = clap::value_parser!(u16).range(BASE_PORTS)
    )]
    base_port: u16,
    /// Prints one JSON document.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct StormReport {
    machine: Machine,
    clients: u32,
    rate: u32,
    ideal_s: f64,
    back_s: f64,
    refused_once: usize,
    refused_again: usize,
    round_trips: usize,
    p99_ms: f64,
    is_met: bool,
}

/// Counts the connections of one client to the nodes that survive.
#[derive(Clone)]
struct Counting {
    victim: Arc<str>,
    connections: Arc<Mutex<usize>>,
}

impl Connector for Counting {
    type Stream = <TcpConnector as Connector>::Stream;

    async fn connect(&self, server: &str) -> std::io::Result<Self::Stream> {
        *self.connections.lock().unwrap_or_else(PoisonError::into_inner) +=
            usize::from(server != &*self.victim);
        TcpConnector.connect(server).await
    }
}

pub(crate) fn storm(args: &StormArgs) -> Result<()> {
    reserve_descriptors(args.clients as usize)?;
    let more = format!(
        "redirect_rate = 1\n[limits]\nadmissions_per_second = {}\n\
         [[class]]\npattern = 'stay.*'\npartitions = 32\nreplicas = 1\nmin_in_sync = 1\n",
        args.rate
    );
    let layout = Layout::prepare(3, FEW_SHARDS, args.base_port, None)?.in_memory()?.with_settings(&more)?;
    let report = measure(&layout, async |nodes| kill_one(args, &layout, nodes).await)?;
    print(&report, args.json, &report.text())
}

async fn kill_one(args: &StormArgs, layout: &Layout, nodes: &mut Nodes<'_>) -> Result<StormReport> {
    let progress = crate::progress::ProgressDisplay::new();
    begin(layout, nodes, STEP_MAX).await?;
    let status = settled(layout, nodes, 3).await?;
    let servers: Vec<String> = layout.places.iter().map(|place| place.clients.to_string()).collect();
    let (stop, stopped) = mpsc::channel::<()>();
    let staying = [
        staying_client(&servers[1], &servers[0], &status).await?,
        staying_client(&servers[2], &servers[0], &status).await?,
    ];
    let mut clients = Vec::new();
    for batch in 0..args.clients.div_ceil(args.rate.div_ceil(20)) {
        progress.pair(batch as usize, args.clients.div_ceil(args.rate.div_ceil(20)) as usize);
        for _ in 0..args.rate.div_ceil(20).min(args.clients - clients.len() as u32) {
            let connector = Counting { victim: servers[0].as_str().into(), connections: Arc::default() };
            let mut config = Config { servers: servers.clone(), ..Config::new("") };
            config.servers[1..].rotate_left(clients.len() % 2);
            clients.push((Client::connect(config, connector.clone()), connector.connections));
        }
        // Slower than the rate, so that all of them get the first node.
        tokio::time::sleep(Duration::from_millis(70)).await;
    }
    all_connected(&clients, 1).await?;
    let pings = std::thread::spawn(move || ping(staying, &stopped));
    tokio::time::sleep(5 * LOOK_EACH).await;
    let count = |connections: &Arc<Mutex<usize>>| *connections.lock().unwrap_or_else(PoisonError::into_inner);
    clients.retain(|(_, connections)| count(connections) == 0);
    let watch = Stopwatch::start();
    nodes.kill(0);
    all_connected(&clients, 2).await?;
    let back_s = watch.elapsed().as_secs_f64();
    drop(stop);
    let mut round_trips = pings.join().map_err(|_| anyhow!("a client that stays has failed"))??;
    round_trips.sort_unstable();
    let p99_ms =
        round_trips.get(round_trips.len() * 99 / 100).map_or(f64::MAX, |time| time.as_secs_f64() * 1000.0);
    let with = |attempts: std::ops::RangeFrom<usize>| {
        clients.iter().filter(|(_, it)| attempts.contains(&count(it))).count()
    };
    let ideal_s = clients.len() as f64 / f64::from(2 * args.rate);
    Ok(StormReport {
        machine: Machine::here(Cores::NONE),
        clients: clients.len() as u32,
        rate: args.rate,
        ideal_s,
        back_s,
        refused_once: with(2..),
        refused_again: with(3..),
        round_trips: round_trips.len(),
        p99_ms,
        is_met: back_s <= SLOWDOWN_MAX * ideal_s && with(3..) == 0 && p99_ms < P99_MS_MAX,
    })
}

/// Waits until each client has been welcomed this many times.
async fn all_connected<T>(clients: &[(Client, T)], times: u64) -> Result<()> {
    let watch = Stopwatch::start();
    for (client, _) in clients {
        while client.stats().connects < times || client.state() != State::Connected {
            if watch.elapsed() > STEP_MAX {
                bail!("a client is not connected after {} s: {:?}", STEP_MAX.as_secs(), client.status());
            }
            tokio::time::sleep(LOOK_EACH / 5).await;
        }
    }
    Ok(())
}

/// A server, and a topic whose partition the victim does not lead.
async fn staying_client(server: &str, victim: &str, status: &ClusterStatus) -> Result<(String, String)> {
    let victim = status.members.iter().find(|member| member.clients == victim).map(|member| &member.node);
    let client = Client::connect(Config::new(server), TcpConnector);
    for topic in (0..100).map(|number| format!("stay.{number}-{}", fresh_seed())) {
        let partition = partition_of(&client, &topic).await?;
        if status.records.iter().any(|record| record.partition == partition && Some(&record.leader) != victim)
        {
            return Ok((server.to_owned(), topic));
        }
    }
    Err(anyhow!("no topic has its leader at a node that survives"))
}

/// Round trips from the time at which each message was due, until `stopped` ends.
fn ping(clients: [(String, String); 2], stopped: &mpsc::Receiver<()>) -> Result<Vec<Duration>> {
    let one = async |(server, topic): (String, String)| {
        let client = Client::connect(Config::new(server), TcpConnector);
        let mut subscription = client.subscribe(&topic, Start::New)?;
        subscription.next().await;
        let watch = Stopwatch::start();
        let mut ticks = tokio::time::interval(PING_EACH);
        let mut sent = 0;
        let mut round_trips = Vec::new();
        while stopped.try_recv() == Err(mpsc::TryRecvError::Empty) || round_trips.len() < sent {
            tokio::select! {
                            biased;
                            event = subscription.next() => match event {
                                Some(Event::Message(_)) => {
            let due = PING_EACH * round_trips.len() as u32;
            round_trips.push(watch.elapsed().saturating_sub(due));
            }
                                other => bail!("a client that stays got {other:?}"),
                            },
                            _ = ticks.tick() => if stopped.try_recv() == Err(mpsc::TryRecvError::Empty) {
                                tokio::spawn(client.publish(&*topic, ""));
                                sent += 1;
                            } else if watch.elapsed() > STEP_MAX {
                                bail!("a message of a client that stays has not arrived");
                            },
                        }
        }
        Ok(round_trips)
    };
    let [first, second] = clients;
    crate::runtime()?
        .block_on(async { tokio::try_join!(one(first), one(second)) })
        .map(|(first, second)| [first, second].concat())
}

impl StormReport {
    fn text(&self) -> String {
        let Self {
            machine,
            clients,
            rate,
            ideal_s,
            back_s,
            refused_once,
            refused_again,
            round_trips,
            p99_ms,
            is_met,
        } = self;
        format!(
            "multibeam {}, {}\n{clients} clients lose their node; two others admit {rate} a second each\n\n\
             all are back after {back_s:.2} s, {:.2} times the ideal {ideal_s:.2} s\n\
             {refused_once} were refused, {refused_again} of them more than once\n\
             clients that stay: 99th percentile {p99_ms:.1} ms in {round_trips} round trips\n{}\n",
            env!("CARGO_PKG_VERSION"),
            machine.line(),
            back_s / ideal_s,
            if *is_met { "met" } else { "missed" },
        )
    }
}
