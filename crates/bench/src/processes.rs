//! Child processes of a benchmark: nodes and peers on one processor, load generators on the other.
//!
//! A process ends when its handle is dropped. The data directory of a node is deleted with it.

use crate::accounting::Accounts;
use crate::cores::{Cores, Side};
use crate::peer::{Peer, Program};
use crate::protocol::{Order, Reply, Setup};
use crate::web;
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use multibeam::admin_client::{Asking, Question};
use multibeam::load::Stopwatch;
use multibeam::local_cluster::IN_MEMORY;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use serde::Serialize;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use tempfile::TempDir;

/// A generator replies at least once a second while it publishes, and for every 500 clients that it connects.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// Replies that wait to be read.
const REPLIES_MAX: usize = 256;

pub(crate) fn this_program() -> Result<Command> {
    let program = std::env::current_exe().context("can't find this program")?;
    Ok(piped(&program))
}

pub(crate) fn piped(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    command
}

/// Runs a command to its end, and returns its CPU time in microseconds.
pub(crate) fn run_for_cpu_us(command: &mut Command) -> Result<f64> {
    let spawned = command.stdout(Stdio::null()).spawn();
    let mut child = spawned.with_context(|| format!("can't start {command:?}"))?;
    // The process keeps its clock until it is waited for.
    waitid(WaitId::Pid(Pid::from_child(&child)), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT)?;
    let cpu_ns = Accounts::of(child.id()).cpu_ns();
    ensure!(child.wait()?.success(), "{command:?} has failed");
    Ok(cpu_ns? as f64 / 1e3)
}

/// A node or another broker.
pub(crate) struct Server {
    child: Child,
    address: SocketAddr,
    /// Only a node has it.
    admin: Option<SocketAddr>,
    /// The port for HTTP publishes, if the server is set up for the [path of a web application](crate::web).
    api: Option<SocketAddr>,
    data_dir: Option<TempDir>,
}

impl Server {
    /// Starts a node with this many shards and these settings of `[limits]`.
    ///
    /// # Errors
    /// The node ends before it accepts clients.
    pub(crate) fn node(cores: &Cores, shards: usize, limits: &[(&str, u64)]) -> Result<Self> {
        let lines: String = limits.iter().map(|(key, value)| format!("{key} = {value}\n")).collect();
        Self::configured_node(cores, shards, &format!("[limits]\n{lines}"))
    }

    /// As [`Server::node`], with the text of a configuration file.
    pub(crate) fn configured_node(cores: &Cores, shards: usize, settings: &str) -> Result<Self> {
        Self::node_of(this_program()?, cores, shards, settings)
    }

    /// As [`Server::configured_node`], with any program. All classes are in memory.
    pub(crate) fn node_of(command: Command, cores: &Cores, shards: usize, settings: &str) -> Result<Self> {
        Self::node_with_disk(command, cores, shards, &format!("{settings}{IN_MEMORY}"))
    }

    /// As [`Server::node_of`], with the built-in classes as they are.
    pub(crate) fn node_with_disk(
        command: Command,
        cores: &Cores,
        shards: usize,
        settings: &str,
    ) -> Result<Self> {
        let data_dir = new_folder()?;
        write(&data_dir.path().join("node.toml"), settings)?;
        Self::node_in(command, cores, shards, data_dir)
    }

    /// As [`Server::node_with_disk`], for the [path of a web application](crate::web).
    pub(crate) fn web_node(command: Command, cores: &Cores, shards: usize, settings: &str) -> Result<Self> {
        let data_dir = new_folder()?;
        write(&data_dir.path().join("node.toml"), &(web::node_settings(data_dir.path())? + settings))?;
        let mut server = Self::node_in(command, cores, shards, data_dir)?;
        server.api = server.admin;
        Ok(server)
    }

    /// Starts a node in a directory that has its configuration.
    pub(crate) fn node_in(
        mut command: Command,
        cores: &Cores,
        shards: usize,
        data_dir: TempDir,
    ) -> Result<Self> {
        command.args(["serve", "--with-parent", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"]);
        command
            .args(["--log-level", "warn", "--shards", &shards.to_string()])
            .arg("--data-dir")
            .arg(data_dir.path());
        command.arg("--config").arg(data_dir.path().join("node.toml"));
        Self::start(cores, command, Some(data_dir))
    }

    /// Kills the server, and returns its data directory if it is a node.
    pub(crate) fn kill(mut self) -> Option<TempDir> {
        self.data_dir.take()
    }

    /// Starts another broker, and waits until it accepts clients.
    pub(crate) fn peer(cores: &Cores, Program { peer, path }: &Program) -> Result<Self> {
        let failed = |error| anyhow!("can't start {}: {error}", path.display());
        let listen = || TcpListener::bind("127.0.0.1:0").map_err(failed);
        let [address, second_address] = [listen()?, listen()?].map(|free| free.local_addr().map_err(failed));
        let address = address?;
        let folder = new_folder()?;
        let api = (*peer == Peer::Nchan).then_some(second_address?);
        // A relative path of a file would not lead to it from the folder.
        let mut command = Command::new(path.canonicalize().unwrap_or_else(|_| path.clone()));
        command.current_dir(folder.path());
        if let Some(api) = api {
            write(&folder.path().join("nginx.conf"), &web::nginx_settings(folder.path(), address, api)?)?;
            command.arg("-p").arg(folder.path()).args(["-c", "nginx.conf"]);
        } else if *peer == Peer::Mosquitto {
            let settings = "allow_anonymous true\nset_tcp_nodelay true\n";
            write(
                &folder.path().join("settings"),
                &format!("{settings}listener {} 127.0.0.1", address.port()),
            )?;
            command.args(["-c", "settings"]).stderr(Stdio::null());
        } else {
            command.args(peer.arguments(&address.port().to_string())).stderr(Stdio::null());
        }
        let child = cores.spawn(Side::Server, command.stdout(Stdio::null())).map_err(failed)?;
        let mut server = Self { child, address, admin: None, api, data_dir: Some(folder) };
        let watch = Stopwatch::start();
        while TcpStream::connect(address).is_err() {
            if watch.elapsed() > REPLY_TIMEOUT {
                bail!("{} does not listen on {address}", path.display());
            }
            if let Some(status) = server.child.try_wait().map_err(failed)? {
                bail!("{} ended before it accepted clients: {status}", path.display());
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(server)
    }

    /// Starts the [bare broker](crate::table::bare_broker).
    pub(crate) fn bare_broker(cores: &Cores) -> Result<Self> {
        let mut command = this_program()?;
        command.arg("bare-broker");
        Self::start(cores, command, None)
    }

    fn start(cores: &Cores, mut command: Command, data_dir: Option<TempDir>) -> Result<Self> {
        let child = cores.spawn(Side::Server, &mut command);
        let mut child = child.context("can't start a server")?;
        let lines = child.stdout.take().map(|out| BufReader::new(out).lines());
        // From here on, an error drops the server, which cleans up.
        let mut server =
            Self { child, address: SocketAddr::from(([0, 0, 0, 0], 0)), admin: None, api: None, data_dir };
        let mut lines = lines.into_iter().flatten().map_while(Result::ok);
        server.address =
            find_address(&mut lines, "clients ").context("a server ended before it accepted clients")?;
        server.admin = server.data_dir.as_ref().and_then(|_| find_address(&mut lines, "admin    http://"));
        // A server must not find its output closed.
        std::thread::spawn(move || lines.for_each(drop));
        Ok(server)
    }

    pub(crate) const fn address(&self) -> SocketAddr {
        self.address
    }

    /// `None` unless it is a node.
    pub(crate) const fn admin(&self) -> Option<SocketAddr> {
        self.admin
    }

    pub(crate) const fn api(&self) -> Option<SocketAddr> {
        self.api
    }

    pub(crate) fn accounts(&self) -> Accounts {
        Accounts::of(self.child.id())
    }

    /// Metrics of shards, summed over all of them; 0 for those that the server does not have.
    pub(crate) fn metrics<const N: usize>(&self, names: [&str; N]) -> Result<[u64; N]> {
        let Some(admin) = self.admin else { return Ok([0; N]) };
        let ask = async { Asking::open(admin).await?.ask(&Question::Look("/metrics")).await?.good(admin) };
        let text = crate::runtime()?.block_on(ask)?;
        let of_shard = |line: &str, name: &str| {
            line.strip_prefix(name)?.strip_prefix('{')?.rsplit(' ').next()?.parse::<u64>().ok()
        };
        Ok(names.map(|name| text.lines().filter_map(|line| of_shard(line, name)).sum()))
    }
}

/// Creates a temporary folder, which is deleted when the result is dropped.
pub(crate) fn new_folder() -> Result<TempDir> {
    TempDir::with_prefix("multibeam-bench-").context("can't create a temporary folder")
}

fn write(file: &Path, text: &str) -> Result<()> {
    std::fs::write(file, text).with_context(|| format!("can't write {}", file.display()))
}

/// The address that a server prints after `label`.
fn find_address(lines: &mut impl Iterator<Item = String>, label: &str) -> Option<SocketAddr> {
    lines.find_map(|line| line.trim().strip_prefix(label)?.split_whitespace().next()?.parse().ok())
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub(crate) struct Generator {
    child: Child,
    orders: ChildStdin,
    replies: mpsc::Receiver<Reply>,
}

impl Generator {
    pub(crate) fn start(cores: &Cores, setup: &Setup) -> Result<Self> {
        let mut command = this_program()?;
        command.arg("generate");
        let child = cores.spawn(Side::Generator, &mut command);
        let mut child = child.context("can't start a load generator")?;
        let (Some(orders), Some(out)) = (child.stdin.take(), child.stdout.take()) else {
            bail!("a load generator has no pipes");
        };
        let (reply_in, replies) = mpsc::sync_channel(REPLIES_MAX);
        std::thread::spawn(move || {
            for line in BufReader::new(out).lines().map_while(Result::ok) {
                let reply = serde_json::from_str(&line);
                let reply = reply.unwrap_or_else(|error| Reply::Failed(format!("invalid reply: {error}")));
                if reply_in.send(reply).is_err() {
                    return;
                }
            }
        });
        let mut generator = Self { child, orders, replies };
        generator.write(setup)?;
        Ok(generator)
    }

    /// Gives an order and waits for its reply. `progress` gets the number of clients that are connected.
    ///
    /// # Errors
    /// The error that the generator reports, or it does not reply in time.
    pub(crate) fn order(&mut self, order: Order, mut progress: impl FnMut(u64)) -> Result<Reply> {
        self.give(order)?;
        loop {
            match self.reply(REPLY_TIMEOUT)? {
                Some(Reply::Progress(count)) => progress(count),
                Some(reply) => return Ok(reply),
                None => {
                    bail!("the load generator did not reply within {} s", REPLY_TIMEOUT.as_secs());
                }
            }
        }
    }

    pub(crate) fn give(&mut self, order: Order) -> Result<()> {
        self.write(&order)
    }

    /// The next reply, if it comes within `timeout`.
    pub(crate) fn reply(&self, timeout: Duration) -> Result<Option<Reply>> {
        match self.replies.recv_timeout(timeout) {
            Ok(Reply::Failed(error)) => Err(anyhow!(error)),
            Ok(reply) => Ok(Some(reply)),
            Err(RecvTimeoutError::Timeout) => Ok(None),
            Err(RecvTimeoutError::Disconnected) => Err(anyhow!("the load generator ended early")),
        }
    }

    pub(crate) fn accounts(&self) -> Accounts {
        Accounts::of(self.child.id())
    }

    fn write(&mut self, line: &impl Serialize) -> Result<()> {
        let mut line = serde_json::to_string(line)?;
        line.push('\n');
        // A generator that has ended has sent its error, which is read next.
        let _ = self.orders.write_all(line.as_bytes());
        Ok(())
    }
}

impl Drop for Generator {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
