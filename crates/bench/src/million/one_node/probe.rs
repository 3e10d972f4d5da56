//! [`Probe`]: a client on a thread of its own that publishes to its own topic, and measures each round trip.

use super::crowd::Client;
use anyhow::{Result, anyhow};
use multibeam::load::{Latencies, Percentiles, Stopwatch};
use multibeam_wire::{Payload, Publish, SystemStart};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::thread::JoinHandle;
use std::time::Duration;

/// Its class does not change.
const TOPIC: &str = "user.probe.msg";

const PAUSE: Duration = Duration::from_millis(5);

/// The highest priority, if the process may have it.
const NICENESS: i32 = -20;

/// Its thread ends when it is dropped.
pub(super) struct Probe {
    requests: Sender<()>,
    results: Receiver<Latencies>,
    thread: Option<JoinHandle<io::Result<()>>>,
}

impl Probe {
    pub(super) fn start(node: SocketAddr) -> Result<Self> {
        let (requests, asked) = mpsc::channel();
        let (answers, results) = mpsc::channel();
        let thread = Some(std::thread::spawn(move || run(node, &asked, &answers)));
        let mut probe = Self { requests, results, thread };
        // The first round trip waits for the node to start.
        probe.take().map(|_| probe)
    }

    /// The round trips since the last call, including the one in progress.
    pub(super) fn take(&mut self) -> Result<Percentiles> {
        let _ = self.requests.send(());
        self.results.recv().ok().and_then(|latencies| latencies.percentiles()).ok_or_else(|| {
            let error = self.thread.take().and_then(|thread| thread.join().ok()?.err());
            anyhow!(
                "the probe has failed: {}",
                error.map_or("it has panicked".to_owned(), |error| format!("{error:#}"))
            )
        })
    }
}

fn run(node: SocketAddr, asked: &Receiver<()>, answers: &Sender<Latencies>) -> io::Result<()> {
    let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), NICENESS);
    let mut client = Client::connect(node, Ipv4Addr::LOCALHOST, TOPIC, SystemStart::None)?;
    let receive = |client: &mut Client| {
        let received = client.receive()?;
        received.end.clone().map_or(Ok(received), |reason| Err(io::Error::other(reason)))
    };
    while !receive(&mut client)?.is_subscribed {}
    let mut latencies = Latencies::default();
    for number in 1.. {
        let watch = Stopwatch::start();
        client.send(&[Payload::Publish(Publish::new(number, TOPIC, b"x"))])?;
        while receive(&mut client)?.deliveries == 0 {}
        // A long wait also counts for the messages that would have been sent meanwhile.
        let waits = std::iter::successors(Some(watch.elapsed()), |wait| wait.checked_sub(PAUSE));
        waits.for_each(|wait| latencies.record(wait.as_nanos() as u64));
        match asked.try_recv() {
            Ok(()) => drop(answers.send(std::mem::take(&mut latencies))),
            Err(TryRecvError::Empty) => {}
            Err(TryRecvError::Disconnected) => break,
        }
        std::thread::sleep(PAUSE);
    }
    Ok(())
}
