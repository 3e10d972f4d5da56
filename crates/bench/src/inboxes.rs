//! `inboxes`: a node whose history on disk is ten times as large as its memory for messages. It is killed and
//! started again. Then some users read their inboxes from the disk, while others get live messages.

use crate::BODY_BYTES;
use crate::cores::Cores;
use crate::processes::{Server, this_program};
use crate::report::print;
use crate::store::{evict_from_cache, summary};
use anyhow::{Context as _, Result, anyhow, bail};
use clap::Args;
use multibeam::load::{Stopwatch, machine_ns, reserve_descriptors};
use multibeam_client::{Client, Config, Event, Publish, Start, Subscription, TcpConnector};
use multibeam_wire::limits::KEYS_MAX;
use serde::Serialize;
use std::time::Duration;
use tokio::task::JoinSet;

const SHARDS: usize = 2;

/// Publishes in flight, each to [`KEYS_MAX`] inboxes.
const OUTSTANDING: usize = 16;

/// Messages in each inbox.
const ROUNDS: u32 = 10;

/// The users that catch up get this many extra messages in each round, spread over all others.
const EXTRA_PER_ROUND: u32 = 20;

/// Live messages go to this many users, one at a time with a pause between them.
const LIVE_USERS: usize = 100;
const LIVE_PAUSE: Duration = Duration::from_millis(1);

#[derive(Debug, Args)]
pub(super) struct InboxesArgs {
    /// Number of users. Each has ten messages.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1_000_000,
        value_parser = clap::value_parser!(u32).range(10_000..)
    )]
    inboxes: u32,
    /// Number of users that catch up at the same time. Each has 210 messages.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1000,
        value_parser = clap::value_parser!(u32).range(1..=10_000)
    )]
    readers: u32,
    /// Prints one JSON document.
    #[arg(long)]
    json: bool,
}

/// Each list has the median, the 99th percentile and the maximum.
#[derive(Debug, Serialize)]
struct InboxesReport {
    stored_per_second: f64,
    /// From the start of the process, with nothing in the kernel's cache, until a publish is acknowledged.
    ready_seconds: f64,
    resident_bytes: u64,
    catch_up_seconds: f64,
    /// From a publish to its delivery, which includes the sync.
    quiet_ms: [f64; 3],
    during_catch_up_ms: [f64; 3],
}

pub(crate) fn inboxes(args: &InboxesArgs) -> Result<()> {
    let cores = Cores::choose();
    let runtime = crate::runtime()?;
    reserve_descriptors(args.readers as usize + LIVE_USERS)?;
    let settings =
        format!("[limits]\nmessages_bytes_max = {}\n", (args.inboxes as usize * BODY_BYTES).max(32 << 20));
    let server = Server::node_with_disk(this_program()?, &cores, SHARDS, &settings)?;
    let stored_per_second = runtime.block_on(fill(&server, args))?;
    let data_dir = server.kill().context("the node has no data directory")?;
    evict_from_cache(data_dir.path())?;
    let watch = Stopwatch::start();
    let server = Server::node_in(this_program()?, &cores, SHARDS, data_dir)?;
    runtime.block_on(async { publish(&connect(&server), vec![args.inboxes]).await })?;
    let ready_seconds = watch.elapsed().as_secs_f64();

    let mut live = runtime.block_on(Live::connect(&server))?;
    let watch = Stopwatch::start();
    let quiet_ms = runtime.block_on(live.measure(|| watch.elapsed() > Duration::from_secs(5)))?;
    // The readers have a thread of their own, so that their messages do not delay the live ones in this
    // process.
    let (connected, have_connected) = std::sync::mpsc::channel();
    let (catch_up_seconds, during_catch_up_ms) = std::thread::scope(|scope| {
        let readers = scope.spawn(|| crate::runtime()?.block_on(catch_up(&server, args.readers, connected)));
        let _ = have_connected.recv();
        let latencies = runtime.block_on(live.measure(|| readers.is_finished()))?;
        anyhow::Ok((readers.join().map_err(|_| anyhow!("the readers have panicked"))??, latencies))
    })?;
    let resident_bytes = server.accounts().resident_bytes()?;
    let text = format!(
        "stored {stored_per_second:.0} messages per second in {} inboxes on disk\n\
         ready {ready_seconds:.1} s after a kill, with {} MiB of memory in the end\n\
         {} users caught up in {catch_up_seconds:.1} s\n\
         live latency in milliseconds, as median, 99th percentile and maximum:\n  \
         before     {quiet_ms:.1?}\n  meanwhile  {during_catch_up_ms:.1?}\n",
        args.inboxes,
        resident_bytes >> 20,
        args.readers,
    );
    let report = InboxesReport {
        stored_per_second,
        ready_seconds,
        resident_bytes,
        catch_up_seconds,
        quiet_ms,
        during_catch_up_ms,
    };
    print(&report, args.json, &text)
}

fn connect(server: &Server) -> Client {
    Client::connect(Config::new(server.address().to_string()), TcpConnector)
}

/// Fills the inboxes, and returns the messages per second.
async fn fill(server: &Server, args: &InboxesArgs) -> Result<f64> {
    let client = connect(server);
    let watch = Stopwatch::start();
    let users = (0..args.inboxes).collect::<Vec<_>>();
    for round in 1..=ROUNDS {
        for part in users.chunks(args.inboxes.div_ceil(EXTRA_PER_ROUND) as usize) {
            publish(&client, part.to_vec()).await?;
            publish(&client, (0..args.readers).collect()).await?;
        }
        eprintln!("{round} of {ROUNDS} messages are in each inbox");
    }
    Ok(f64::from(ROUNDS * (args.inboxes + EXTRA_PER_ROUND * args.readers)) / watch.elapsed().as_secs_f64())
}

/// Lets the first users read their whole inboxes, and returns the seconds that this took.
async fn catch_up(server: &Server, readers: u32, connected: std::sync::mpsc::Sender<()>) -> Result<f64> {
    let mut clients = Vec::new();
    for _ in 0..readers {
        let client = connect(server);
        client.wait_connected().await?;
        clients.push(client);
    }
    let _ = connected.send(());
    let read = |(user, client): (usize, Client)| async move {
        let mut inbox = client.subscribe(&format!("user.{user}.msg"), Start::First)?;
        for _ in 0..ROUNDS * (1 + EXTRA_PER_ROUND) {
            next_body(&mut inbox).await?;
        }
        anyhow::Ok(())
    };
    let watch = Stopwatch::start();
    let tasks = clients.into_iter().enumerate().map(read).collect::<JoinSet<_>>();
    tasks.join_all().await.into_iter().collect::<Result<(), _>>().map(|()| watch.elapsed().as_secs_f64())
}

/// The body of the next message. A gap is an error.
async fn next_body(subscription: &mut Subscription) -> Result<Vec<u8>> {
    loop {
        match subscription.next().await {
            Some(Event::Message(message)) => return Ok(message.body.to_vec()),
            Some(Event::Subscribed { .. }) => {}
            other => bail!("a subscriber of {} got {other:?}", subscription.topic()),
        }
    }
}

/// Users that are online, and the client that publishes to them.
struct Live {
    publisher: Client,
    _clients: Vec<Client>,
    latencies_ms: tokio::sync::mpsc::UnboundedReceiver<Result<f64>>,
    _tasks: JoinSet<()>,
}

impl Live {
    async fn connect(server: &Server) -> Result<Self> {
        let mut clients = Vec::new();
        let mut tasks = JoinSet::new();
        let (sender, latencies_ms) = tokio::sync::mpsc::unbounded_channel();
        for user in 0..LIVE_USERS {
            let client = connect(server);
            let sender = sender.clone();
            let mut inbox = client.subscribe(&format!("user.live{user}.msg"), Start::New)?;
            inbox.next().await;
            let age_ms = |body: Vec<u8>| {
                (machine_ns() - body.first_chunk().copied().map_or(0, u64::from_le_bytes)) as f64 / 1e6
            };
            tasks.spawn(async move { while sender.send(next_body(&mut inbox).await.map(age_ms)).is_ok() {} });
            clients.push(client);
        }
        Ok(Self { publisher: connect(server), _clients: clients, latencies_ms, _tasks: tasks })
    }

    /// Publishes at a steady rate without waiting for receipts, and returns the [`summary`] of the latencies.
    async fn measure(&mut self, is_over: impl Fn() -> bool) -> Result<[f64; 3]> {
        let mut receipts = Vec::new();
        let mut latencies_ms = Vec::new();
        while !is_over() {
            let topic = format!("user.live{}.msg", receipts.len() % LIVE_USERS);
            receipts.push(self.publisher.publish(&topic, machine_ns().to_le_bytes().to_vec()));
            tokio::time::sleep(LIVE_PAUSE).await;
        }
        for receipt in receipts {
            receipt.await.context("a publish failed")?;
            latencies_ms.push(self.latencies_ms.recv().await.context("the subscribers have ended")??);
        }
        Ok(summary(latencies_ms))
    }
}

/// Publishes a message to the inbox of each user.
async fn publish(client: &Client, users: Vec<u32>) -> Result<()> {
    for round in users.chunks(OUTSTANDING * KEYS_MAX) {
        let mut receipts = Vec::new();
        for users in round.chunks(KEYS_MAX) {
            let keys = users.iter().map(u32::to_string);
            receipts.push(client.publish_with(Publish::to_each("user.*.msg", keys, [0; BODY_BYTES])));
        }
        for receipt in receipts {
            receipt.await.context("a publish failed")?;
        }
    }
    Ok(())
}
