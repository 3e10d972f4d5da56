//! A cluster of NATS servers on this machine, and its protocol as far as a publisher needs it.

use crate::cores::{Cores, Side};
use crate::publishers::{BODY, Protocol, TOPIC};
use anyhow::{Context as _, Result, anyhow, bail};
use multibeam::load::Stopwatch;
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Between two attempts to create the stream.
const RETRY: Duration = Duration::from_millis(250);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A publish is repeated after this time until a new leader answers.
const PROBE_TIMEOUT: Duration = Duration::from_millis(50);

/// The servers need some seconds to elect a leader.
const ATTEMPTS: u32 = 120;

/// Where a stream keeps its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Storage {
    Memory,
    /// Files, which are synced every two minutes.
    File,
    /// Files, which are synced before each acknowledgement.
    SyncedFile,
}

/// Servers with a stream of which each has a replica. Dropping it ends them.
pub(crate) struct Jetstream {
    servers: Vec<Child>,
    pub(crate) addresses: Vec<SocketAddr>,
}

impl Jetstream {
    pub(crate) fn start(
        program: &Path,
        port: u16,
        folder: &Path,
        servers: u16,
        storage: Storage,
        cores: &Cores,
    ) -> Result<Self> {
        let settings = folder.join("nats.conf");
        let written = std::fs::create_dir_all(folder)
            .and_then(|()| std::fs::write(&settings, "jetstream { sync_interval: always }\n"));
        written.with_context(|| format!("can't write {}", settings.display()))?;
        let at = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let clients: Vec<_> = (0..servers).map(|index| at(port + index)).collect();
        let routes: Vec<_> = (0..servers).map(|index| format!("nats://{}", at(port + 100 + index))).collect();
        let mut cluster = Self { servers: Vec::new(), addresses: clients };
        for (index, route) in routes.iter().enumerate() {
            let name = format!("nats-{}", index + 1);
            let mut command = Command::new(program);
            command.args(["--name", &name, "--addr", "127.0.0.1", "--port"]);
            command.arg(cluster.addresses[index].port().to_string());
            if storage == Storage::SyncedFile {
                command.arg("--config").arg(&settings);
            }
            command.args(["--jetstream", "--store_dir"]).arg(folder.join(&name));
            if servers > 1 {
                command.args(["--cluster_name", "bench", "--cluster", route, "--routes", &routes.join(",")]);
            }
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
            let server = cores.spawn(Side::Server, &mut command);
            let failed = |error| anyhow!("can't start {}: {error}", program.display());
            cluster.servers.push(server.map_err(failed)?);
        }
        cluster.create_stream(if storage == Storage::Memory { "memory" } else { "file" })?;
        Ok(cluster)
    }

    pub(crate) fn processes(&self) -> impl Iterator<Item = u32> {
        self.servers.iter().map(Child::id)
    }

    /// Sends a signal to the server that leads the stream. Returns the time until a publish at another server
    /// is acknowledged.
    pub(crate) fn fail_leader(&self, signal: Signal) -> Result<Duration> {
        let failed = |error| anyhow!("a request to NATS has failed: {error}");
        let info =
            request(self.addresses[0], "$JS.API.STREAM.INFO.bench", "", REQUEST_TIMEOUT).map_err(failed)?;
        let leads = |index: &usize| info.contains(&format!("\"leader\":\"nats-{}\"", index + 1));
        let leader = (0..self.servers.len())
            .find(leads)
            .with_context(|| format!("the stream has no leader: {info}"))?;
        let other = self.addresses[(leader + 1) % self.servers.len()];
        let watch = Stopwatch::start();
        kill_process(Pid::from_child(&self.servers[leader]), signal).map_err(|error| failed(error.into()))?;
        while !request(other, TOPIC, "x", PROBE_TIMEOUT).is_ok_and(|answer| !answer.contains("\"error\"")) {
            if watch.elapsed() > RETRY * ATTEMPTS {
                bail!("the stream of NATS got no new leader");
            }
        }
        Ok(watch.elapsed())
    }

    fn create_stream(&self, storage: &str) -> Result<()> {
        let config = serde_json::json!({
            "name": "bench", "subjects": [TOPIC], "num_replicas": self.servers.len(), "storage": storage,
        });
        let mut last = String::new();
        for _ in 0..ATTEMPTS {
            match request(
                self.addresses[0],
                "$JS.API.STREAM.CREATE.bench",
                &config.to_string(),
                REQUEST_TIMEOUT,
            ) {
                Ok(answer) if !answer.contains("\"error\"") => return Ok(()),
                Ok(answer) => last = answer,
                Err(error) => last = format!("{error:#}"),
            }
            std::thread::sleep(RETRY);
        }
        Err(anyhow!("the NATS servers created no stream: {last}"))
    }
}

impl Drop for Jetstream {
    fn drop(&mut self) {
        for server in &mut self.servers {
            let _ = server.kill();
            let _ = server.wait();
        }
    }
}

/// One request on a connection of its own; returns the line with the answer.
fn request(server: SocketAddr, subject: &str, body: &str, timeout: Duration) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(server)?;
    stream.set_read_timeout(Some(timeout))?;
    let bytes = body.len();
    write!(
        stream,
        "CONNECT {{\"verbose\":false}}\r\nSUB answer 1\r\nPUB {subject} answer {bytes}\r\n{body}\r\n"
    )?;
    let mut lines = BufReader::new(stream).lines();
    while let Some(line) = lines.next().transpose()? {
        if line.starts_with("MSG") {
            return lines.next().transpose().map(Option::unwrap_or_default);
        }
    }
    Err(std::io::ErrorKind::UnexpectedEof.into())
}

/// NATS, with an inbox for the acknowledgements of JetStream.
pub(crate) struct NatsProtocol {
    inbox: String,
    /// The beginning of a line that has not come completely.
    rest: Vec<u8>,
    is_open: bool,
    /// Acknowledged publishes. JetStream answers those of a connection in order.
    acknowledged: u64,
}

impl NatsProtocol {
    pub(crate) fn new(index: usize) -> Self {
        Self { inbox: format!("_INBOX.{index}"), rest: Vec::new(), is_open: false, acknowledged: 0 }
    }

    fn line(&mut self, line: &str, out: &mut Vec<u8>) -> Result<()> {
        match line.split(' ').next().unwrap_or_default() {
            "PING" => out.extend_from_slice(b"PONG\r\n"),
            "PONG" => self.is_open = true,
            "-ERR" => bail!("{line}"),
            "MSG" => {
                let number = line.split(' ').nth(1).and_then(|subject| subject.rsplit('.').next());
                if number.and_then(|number| number.parse().ok()) != Some(self.acknowledged + 1) {
                    bail!("unexpected answer after {}: {line}", self.acknowledged);
                }
                self.acknowledged += 1;
            }
            _ if line.contains("\"error\"") => bail!("{line}"),
            // INFO, and the bodies of acknowledgements, which have no line end within.
            _ => {}
        }
        Ok(())
    }
}

impl Protocol for NatsProtocol {
    fn open(&mut self, out: &mut Vec<u8>) {
        let inbox = &self.inbox;
        let text = format!("CONNECT {{\"verbose\":false}}\r\nSUB {inbox}.* 1\r\nPING\r\n");
        out.extend_from_slice(text.as_bytes());
    }

    fn publish(&mut self, number: u64, out: &mut Vec<u8>) {
        let head = format!("PUB {TOPIC} {}.{number} {}\r\n", self.inbox, BODY.len());
        out.extend_from_slice(head.as_bytes());
        out.extend_from_slice(&BODY);
        out.extend_from_slice(b"\r\n");
    }

    fn receive(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<Option<u64>> {
        let mut received = std::mem::take(&mut self.rest);
        received.extend_from_slice(bytes);
        let mut lines = &received[..];
        while let Some(end) = lines.windows(2).position(|two| two == b"\r\n") {
            self.line(&String::from_utf8_lossy(&lines[..end]), out)?;
            lines = &lines[end + 2..];
        }
        self.rest = lines.to_vec();
        Ok(self.is_open.then_some(self.acknowledged))
    }
}
