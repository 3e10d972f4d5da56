//! Election timer: starts an election that openraft would start too late.
//!
//! A candidate that meets a longer log delays its next election by twice `election_max`, so that the other voter can win.
//! openraft 0.9 keeps that delay after the candidate has followed a leader and caught up, even for days. If that leader
//! fails and all remaining voters have such a delay, the failover takes twice as long.

use crate::settings::Settings;
use crate::types::Raft;
use openraft::ServerState;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// The value is whether elections are allowed; each notification restarts the timer. Its task ends when this is dropped.
#[derive(Debug)]
pub(super) struct ElectionTimer(watch::Sender<bool>);

impl ElectionTimer {
    pub(super) fn start(raft: Raft, settings: &Settings) -> Self {
        let (sender, allowed) = watch::channel(true);
        tokio::spawn(run(raft, allowed, settings.votes_asked_max()));
        Self(sender)
    }

    pub(super) fn handle_leader_heard(&self) {
        self.0.send_modify(|_| {});
    }

    pub(super) fn allow(&self, allowed: bool) {
        self.0.send_replace(allowed);
    }
}

/// Starts at most one election for each silence of the leader; openraft repeats it if necessary.
async fn run(raft: Raft, mut allowed: watch::Receiver<bool>, silence_max: Duration) {
    while allowed.changed().await.is_ok() {
        while let Ok(changed) = timeout(silence_max, allowed.changed()).await {
            if changed.is_err() {
                return;
            }
        }
        if *allowed.borrow() && follows_leader(&raft) {
            // `Consensus::failed` reports if openraft has stopped.
            let _ = raft.trigger().elect().await;
        }
    }
}

/// Whether this voter has neither started an election nor voted in one since it accepted the leader.
fn follows_leader(raft: &Raft) -> bool {
    let metrics = raft.server_metrics();
    let metrics = metrics.borrow();
    metrics.state == ServerState::Follower && metrics.vote.is_committed()
}
