//! A node process of a test.

use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

/// Polls for the exit of a node, 10 ms apart: 30 s in total.
const END_TRIES: u32 = 3000;

const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// A node with its own data directory. Dropping it kills the process and deletes the directory.
pub(crate) struct NodeProcess {
    child: Child,
    clients: SocketAddr,
    admin: SocketAddr,
    data_dir: PathBuf,
    keeps_data: bool,
}

impl NodeProcess {
    /// Starts `command` with the arguments for ports that the system chooses, and `config` as
    /// its configuration file. Returns when it serves.
    pub(crate) fn start(command: Command, config: &str) -> Self {
        Self::start_in(command, config, new_data_dir())
    }

    /// As [`NodeProcess::start`], with the files of an earlier node.
    pub(crate) fn start_in(command: Command, config: &str, data_dir: PathBuf) -> Self {
        Self::start_with(command, ANY_PORT, config, data_dir)
    }

    /// As [`NodeProcess::start`], with a port and network for clients.
    pub(crate) fn start_at(command: Command, listen: SocketAddr, config: &str) -> Self {
        Self::start_with(command, listen, config, new_data_dir())
    }

    /// As [`NodeProcess::start_in`], with a port and network for clients.
    pub(crate) fn start_with(
        mut command: Command,
        listen: SocketAddr,
        config: &str,
        data_dir: PathBuf,
    ) -> Self {
        std::fs::create_dir_all(&data_dir).expect("the temporary directory can be written");
        let file = data_dir.join("node.toml");
        std::fs::write(&file, config).expect("the temporary directory can be written");
        let listen = listen.to_string();
        let admin = ANY_PORT.to_string();
        command.args(["--listen", &listen, "--admin", &admin]);
        command.arg("--data-dir").arg(&data_dir).arg("--config").arg(&file);
        let mut child = command.stdout(Stdio::piped()).spawn().expect("the node starts");
        let mut lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
        let mut word = |label: &str| {
            let found = lines
                .by_ref()
                .map_while(Result::ok)
                .find_map(|line| line.trim().strip_prefix(label).map(|rest| rest.trim().to_owned()));
            let line = found.unwrap_or_else(|| panic!("the node exited without printing {label:?}"));
            line.split_whitespace().next().unwrap_or_default().to_owned()
        };
        let clients = word("clients").parse().expect("an address");
        let admin = word("admin").trim_start_matches("http://").parse().expect("an address");
        Self { child, clients, admin, data_dir, keeps_data: false }
    }

    /// Where clients connect.
    pub(crate) fn clients(&self) -> SocketAddr {
        self.clients
    }

    /// Where the admin server is.
    pub(crate) fn admin(&self) -> SocketAddr {
        self.admin
    }

    /// Where its files are.
    pub(crate) fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Body of an answer of the admin server.
    pub(crate) fn get(&self, path: &str) -> String {
        let mut stream = TcpStream::connect(self.admin).expect("the admin server accepts");
        stream.set_read_timeout(Some(Duration::from_secs(5))).expect("a time-out above zero");
        write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            .expect("the admin server reads");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("the admin server answers");
        let (head, body) = answer.split_once("\r\n\r\n").expect("an answer of HTTP");
        assert!(head.starts_with("HTTP/1.1 200"), "{path}: {head}");
        body.to_owned()
    }

    /// A metric, summed over its series that have `label`.
    pub(crate) fn metric(&self, name: &str, label: &str) -> u64 {
        let text = self.get("/metrics");
        let series = text.lines().filter(|line| line.starts_with(name) && line.contains(label));
        series.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum::<f64>().ceil() as u64
    }

    /// Generation of its partitions. In a cluster of one, they all began with the start of the node.
    pub(crate) fn generation(&self) -> u64 {
        let answer = self.get("/v1/cursor?topic=a.b");
        let generation =
            answer.split_once(r#""cursor":""#).and_then(|(_, cursor)| cursor.split_once(':')?.0.parse().ok());
        generation.unwrap_or_else(|| panic!("no cursor in {answer}"))
    }

    /// Open descriptors of sockets. The monitor opens others some time after the start.
    pub(crate) fn descriptors(&self) -> usize {
        let targets =
            std::fs::read_dir(self.proc("fd")).into_iter().flatten().flat_map(|it| it?.path().read_link());
        targets.filter(|target| target.to_string_lossy().starts_with("socket:")).count()
    }

    /// Sends SIGTERM and waits. The files stay.
    pub(crate) fn stop(self) -> (ExitStatus, PathBuf) {
        self.terminate();
        self.wait()
    }

    /// Sends SIGKILL. The files stay.
    pub(crate) fn kill(mut self) -> PathBuf {
        self.child.kill().expect("our child");
        self.keeps_data = true;
        self.data_dir.clone()
    }

    /// Waits for the exit after a signal. The files stay.
    pub(crate) fn wait(mut self) -> (ExitStatus, PathBuf) {
        for _ in 0..END_TRIES {
            if let Some(status) = self.child.try_wait().expect("our child") {
                self.keeps_data = true;
                return (status, self.data_dir.clone());
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        panic!("the node does not end");
    }

    /// SIGTERM.
    pub(crate) fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Sends a signal. To end the process, use [`NodeProcess::stop`] or [`NodeProcess::kill`].
    pub(crate) fn signal(&self, signal: Signal) {
        // An exited child keeps its process id until it is waited for.
        let _ = kill_process(Pid::from_child(&self.child), signal);
    }

    /// Whether a SIGSTOP has reached all its threads.
    pub(crate) fn stands_still(&self) -> bool {
        let Ok(mut threads) = std::fs::read_dir(self.proc("task")) else { return false };
        threads.all(|thread| {
            let stat = thread.and_then(|thread| std::fs::read_to_string(thread.path().join("stat")));
            // The state follows the name in parentheses.
            stat.is_ok_and(|stat| stat.rsplit(')').next().is_some_and(|rest| rest.starts_with(" T")))
        })
    }

    fn proc(&self, name: &str) -> String {
        format!("/proc/{}/{name}", self.child.id())
    }
}

/// The [`NodeProcess`] that gets this directory deletes it.
fn new_data_dir() -> PathBuf {
    let created = tempfile::Builder::new().prefix("multibeam-node-").tempdir();
    created.expect("the temporary directory can be written").keep()
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if !self.keeps_data {
            let _ = std::fs::remove_dir_all(&self.data_dir);
        }
    }
}
