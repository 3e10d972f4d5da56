//! Handlers for SIGTERM, SIGINT and SIGHUP.

use std::io;
use std::sync::Arc;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Notify;

/// As for a process ended by SIGINT in a shell: 128 + 2.
const EXIT_CODE_SECOND_SIGNAL: i32 = 130;

/// Streams of both signals.
#[derive(Debug)]
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    /// Installs the handlers. A signal that arrives before [`Signals::first`] is awaited is not lost.
    ///
    /// # Errors
    /// The handlers can't be installed.
    pub fn install() -> io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Waits for the first signal. The second one ends the process at once.
    pub async fn first(mut self) {
        self.next().await;
        tokio::task::spawn_local(async move {
            self.next().await;
            std::process::exit(EXIT_CODE_SECOND_SIGNAL);
        });
    }

    async fn next(&mut self) {
        tokio::select! {
            biased;
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

pub(super) fn forward_hangups(to: Arc<Notify>) -> io::Result<()> {
    let mut hangups = signal(SignalKind::hangup())?;
    tokio::task::spawn_local(async move {
        while hangups.recv().await.is_some() {
            to.notify_one();
        }
    });
    Ok(())
}
