//! Runs a plan in a child process, so that it takes the same course as with the command `run`.
//!
//! Tokio numbers its tasks with one counter for the whole process, and a runtime that shuts down drops its
//! tasks in an order that depends on those numbers. When a host crashes, its sockets close in that order, and
//! the network draws a delay for each. A run therefore depends on all others in its process. A process of its
//! own also keeps an abort or a leak from ending a sweep.

use crate::history::Failure;
use crate::plan::Plan;
use crate::run::Outcome;
use anyhow::{Context as _, Result};
use multibeam_model::mutations::Mutation;
use std::io::Write as _;
use std::process::{Command, Output, Stdio};

/// Unlike the path of the executable, this still names the same program after a new build has replaced it.
const THIS_PROGRAM: &str = "/proc/self/exe";

/// The outcome of a plan. A process that ends without one counts as a failed run.
pub(super) fn outcome(plan: &Plan, mutation: Option<Mutation>) -> Outcome {
    let result = run(plan, mutation, &["--json"]).and_then(|Output { status, stdout, .. }| {
        serde_json::from_slice(&stdout).with_context(|| format!("the run has ended with {status}"))
    });
    result.unwrap_or_else(|error| Outcome::failed(plan.seed, Failure::new("process", format!("{error:#}"))))
}

/// Runs the command `run` with further arguments.
pub(super) fn run(plan: &Plan, mutation: Option<Mutation>, arguments: &[&str]) -> Result<Output> {
    let text = serde_json::to_vec(plan)?;
    let mut child = Command::new(THIS_PROGRAM)
        .args(["run", "--plan", "/dev/stdin"])
        .args(mutation.into_iter().flat_map(|mutation| ["--mutation", mutation.name()]))
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .context("can't start a process for the run")?;
    // The child prints nothing before it has read the whole plan, so the two pipes can't block each other.
    let written = child.stdin.as_mut().expect("it has a pipe").write_all(&text);
    let output = child.wait_with_output().context("can't read the result of the run")?;
    written.context("can't pass the plan to the run")?;
    Ok(output)
}
