//! Ends a client command early: signals and `--timeout`.

use anyhow::{Context as _, Result};
use std::fmt;
use std::pin::Pin;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Sleep;

/// Why a command ended early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// SIGINT or SIGTERM.
    Interrupted,
    /// `--timeout` has expired.
    TimedOut(Duration),
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Interrupted => f.write_str("interrupted"),
            Self::TimedOut(timeout) => write!(f, "timed out after {} s", timeout.as_secs_f64()),
        }
    }
}

/// Catches SIGINT and SIGTERM while it exists.
#[derive(Debug)]
pub struct Stopper {
    interrupt: Signal,
    terminate: Signal,
    timeout: Option<(Duration, Pin<Box<Sleep>>)>,
}

impl Stopper {
    /// Starts the time-out.
    pub fn new(timeout: Option<Duration>) -> Result<Self> {
        let catch = |kind| signal(kind).context("can't catch signals");
        Ok(Self {
            interrupt: catch(SignalKind::interrupt())?,
            terminate: catch(SignalKind::terminate())?,
            timeout: timeout.map(|timeout| (timeout, Box::pin(tokio::time::sleep(timeout)))),
        })
    }

    /// Waits for the next signal or the time-out, which is reported once.
    pub async fn stopped(&mut self) -> Stop {
        let Self { interrupt, terminate, timeout } = self;
        let timed_out = async {
            match timeout {
                Some((after, sleep)) => {
                    sleep.as_mut().await;
                    *after
                }
                None => std::future::pending().await,
            }
        };
        let stop = tokio::select! {
            biased;
            _ = interrupt.recv() => Stop::Interrupted,
            _ = terminate.recv() => Stop::Interrupted,
            after = timed_out => Stop::TimedOut(after),
        };
        if matches!(stop, Stop::TimedOut(_)) {
            self.timeout = None;
        }
        stop
    }
}
