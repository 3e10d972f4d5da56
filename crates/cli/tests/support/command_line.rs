//! Runs the binary as a user does and captures its output and exit code.

use crate::node_process::NodeProcess;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, ChildStderr, ChildStdout, Command, Output, Stdio};
use std::time::Duration;

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_multibeam");

/// Number of polls, 10 ms apart: 30 s in total.
const TRIES: u32 = 3000;

pub(crate) fn multibeam(args: &[&str]) -> Command {
    let mut command = Command::new(PROGRAM);
    command.args(args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

pub(crate) fn node() -> NodeProcess {
    NodeProcess::start(Command::new(PROGRAM), "")
}

/// A command that talks to a node, for half a minute at the most.
pub(crate) fn client(command: &str, server: SocketAddr, args: &[&str]) -> Command {
    let server = server.to_string();
    multibeam(&[&[command, "--server", &server, "--timeout", "30"], args].concat())
}

/// Creates an empty folder for one test. It is not deleted when the path is dropped, because nodes take
/// folders over from each other.
pub(crate) fn scratch(name: &str) -> PathBuf {
    tempfile::Builder::new().prefix(&format!("multibeam-cli-{name}-")).tempdir().unwrap().keep()
}

/// Waits until the condition holds.
#[track_caller]
pub(crate) fn wait_until(what: &str, mut is_so: impl FnMut() -> bool) {
    for _ in 0..TRIES {
        if is_so() {
            return;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    panic!("waited in vain: {what}");
}

/// Runs the command, which must exit by itself.
#[track_caller]
pub(crate) fn output(mut command: Command) -> Ended {
    match command.spawn() {
        Ok(child) => ended(child),
        Err(error) => panic!("can't run {:?}: {error}; is it installed?", command.get_program()),
    }
}

/// As [`output`], with a standard input.
#[track_caller]
pub(crate) fn output_of(mut command: Command, input: &[u8]) -> Ended {
    let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let input = input.to_vec();
    // The command may print before it has read all input.
    let feeder = std::thread::spawn(move || stdin.write_all(&input));
    let ended = ended(child);
    feeder.join().unwrap().unwrap();
    ended
}

#[track_caller]
pub(crate) fn ended(child: Child) -> Ended {
    // Read the output while the command runs, since a full pipe would block it.
    let pid = Pid::from_child(&child);
    let waiter = std::thread::spawn(move || child.wait_with_output().unwrap());
    for _ in 0..TRIES {
        if waiter.is_finished() {
            return Ended::from(waiter.join().unwrap());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    let _ = kill_process(pid, Signal::KILL);
    panic!("it does not end: {:?}", Ended::from(waiter.join().unwrap()));
}

pub(crate) fn interrupt(child: &Child) {
    kill_process(Pid::from_child(child), Signal::INT).unwrap();
}

/// What a command printed, and how it ended.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl From<Output> for Ended {
    fn from(output: Output) -> Self {
        let text = |bytes| String::from_utf8(bytes).unwrap();
        Self { code: output.status.code(), stdout: text(output.stdout), stderr: text(output.stderr) }
    }
}

impl Ended {
    /// Checks that the command succeeded.
    #[track_caller]
    pub(crate) fn good(self) -> Self {
        assert_eq!(self.code, Some(0), "{self:?}");
        self
    }

    /// Each line as JSON.
    #[track_caller]
    pub(crate) fn json(&self) -> Vec<Value> {
        self.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// The lines of JSON that are messages.
    #[track_caller]
    pub(crate) fn messages(&self) -> Vec<Value> {
        self.json().into_iter().filter(|line| line["type"] == "message").collect()
    }

    /// The bodies of the messages.
    #[track_caller]
    pub(crate) fn bodies(&self) -> Vec<String> {
        self.messages().iter().map(|line| line["text"].as_str().unwrap_or("not text").to_owned()).collect()
    }
}

/// Checks that the command failed with one line that contains all of `parts`.
#[track_caller]
pub(crate) fn fails(args: &[&str], code: i32, parts: &[&str]) {
    let ended = output(multibeam(args));
    let Ended { stdout, stderr, .. } = &ended;
    assert_eq!(ended.code, Some(code), "{args:?}: {stderr}");
    let (log, error): (Vec<&str>, _) =
        stderr.lines().partition(|line| line.contains(" INFO ") || line.contains(" WARN "));
    assert_eq!(error.len(), 1, "{args:?}: {stderr}");
    assert!(error[0].starts_with("multibeam: "), "{args:?}: {stderr}");
    assert_eq!(stderr.lines().next_back(), Some(error[0]), "{args:?}: {log:?} follows the error");
    assert!(stdout.is_empty(), "{args:?}: {stdout}");
    for part in parts {
        assert!(stderr.contains(part), "{args:?}: {part:?} is not in {stderr}");
    }
}

/// Publishes and succeeds.
#[track_caller]
pub(crate) fn publish(node: &NodeProcess, args: &[&str]) -> Ended {
    output(client("pub", node.clients(), args)).good()
}

/// A running `multibeam sub`, whose output is read line by line.
pub(crate) struct Subscriber {
    pub(crate) child: Child,
    pub(crate) stdout: BufReader<ChildStdout>,
    pub(crate) stderr: BufReader<ChildStderr>,
}

impl Subscriber {
    /// Returns once it has subscribed to all its topics.
    #[track_caller]
    pub(crate) fn start(server: SocketAddr, topics: &[&str], args: &[&str]) -> Self {
        let mut child = client("sub", server, &[topics, args].concat()).spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let stderr = BufReader::new(child.stderr.take().unwrap());
        let mut subscriber = Self { child, stdout, stderr };
        for _ in topics {
            if args.contains(&"--json") {
                let line = subscriber.line();
                assert!(line.starts_with(r#"{"type":"subscribed","#), "{line}");
            } else {
                subscriber.error_line("subscribed to ");
            }
        }
        subscriber
    }

    /// The next line of the standard output.
    #[track_caller]
    pub(crate) fn line(&mut self) -> String {
        let mut line = String::new();
        self.stdout.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }

    /// The next line of the standard error output, which contains `part`.
    #[track_caller]
    pub(crate) fn error_line(&mut self, part: &str) -> String {
        let mut line = String::new();
        self.stderr.read_line(&mut line).unwrap();
        assert!(line.contains(part), "{part:?} is not in {line:?}");
        line.trim_end().to_owned()
    }

    /// Waits for the exit, and returns the rest of the output.
    #[track_caller]
    pub(crate) fn end(self) -> Ended {
        let Self { child, mut stdout, mut stderr } = self;
        let rest = std::thread::spawn(move || std::io::read_to_string(&mut stdout).unwrap());
        let errors = std::thread::spawn(move || std::io::read_to_string(&mut stderr).unwrap());
        let Ended { code, .. } = ended(child);
        Ended { code, stdout: rest.join().unwrap(), stderr: errors.join().unwrap() }
    }
}
