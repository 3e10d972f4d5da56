//! [`Script`]: a load from `crates/bench/clients`, which uses the client library of a protocol.
//!
//! A script prints a line when it is ready. For each line of its input it does one round, and prints the
//! number of operations.

use super::cpu_us;
use crate::accounting::Accounts;
use crate::processes::{Server, piped};
use anyhow::{Context as _, Result};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout};

#[derive(Clone, Copy)]
pub(super) enum Language {
    Javascript,
    Python,
}

pub(super) struct Script {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    server: Accounts,
}

impl Script {
    /// Starts a load in JavaScript, and waits until it is ready.
    pub(super) fn start(load: &str, protocol: &str, server: &Server, numbers: &[usize]) -> Result<Self> {
        Self::start_in(Language::Javascript, load, protocol, server, numbers)
    }

    pub(super) fn start_in(
        language: Language,
        load: &str,
        protocol: &str,
        server: &Server,
        numbers: &[usize],
    ) -> Result<Self> {
        let (program, file) = match language {
            Language::Javascript => ("node", "loads.mjs"),
            Language::Python => ("python3", "loads.py"),
        };
        let address = server.admin().filter(|_| load == "request").unwrap_or(server.address());
        let mut command = piped(Path::new(program));
        command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("clients").join(file));
        command.args([load, protocol, &address.to_string()]).args(numbers.iter().map(usize::to_string));
        command.envs(server.admin().map(|admin| ("ADMIN", admin.to_string())));
        let mut child = command.spawn().with_context(|| format!("can't start {program}"))?;
        let (input, output) = child.stdin.take().zip(child.stdout.take()).context("a script has no pipes")?;
        let mut script = Self { child, input, output: BufReader::new(output), server: server.accounts() };
        script.end_round()?;
        Ok(script)
    }

    pub(super) fn accounts(&self) -> Accounts {
        Accounts::of(self.child.id())
    }

    pub(super) fn begin_round(&mut self) -> Result<()> {
        self.input.write_all(b"\n").context("a script has ended")
    }

    /// Waits for the end of a round, and returns its operations.
    pub(super) fn end_round(&mut self) -> Result<u64> {
        let mut line = String::new();
        self.output.read_line(&mut line)?;
        line.trim()
            .parse()
            .ok()
            .context("a script has failed; crates/bench/peer/build installs its libraries")
    }

    pub(super) fn round(&mut self) -> Result<u64> {
        self.begin_round()?;
        self.end_round()
    }

    /// Does a round, and returns the server's CPU time for one operation.
    pub(super) fn server_us(&mut self) -> Result<f64> {
        let server = [self.server.clone()];
        cpu_us(&server, || self.round())
    }

    /// The same for the script's own time.
    pub(super) fn client_us(&mut self) -> Result<f64> {
        cpu_us(&[self.accounts()], || self.round())
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
