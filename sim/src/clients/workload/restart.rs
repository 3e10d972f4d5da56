//! Restarts a subscriber's application while its host continues.

use super::connector::ConnectionFaults;
use multibeam_client::Client;
use std::cell::Cell;
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub struct Restart {
    requested: Notify,
    politely: Cell<bool>,
    runs: Cell<bool>,
}

impl Restart {
    /// Requests a restart. `politely`: the client closes its connection first. Returns whether the
    /// application runs.
    pub fn request(&self, politely: bool) -> bool {
        self.politely.set(politely);
        if self.runs.get() {
            self.requested.notify_one();
        }
        self.runs.get()
    }

    /// Waits for a request.
    pub(super) async fn wait_for_request(&self) {
        self.runs.set(true);
        self.requested.notified().await;
        self.runs.set(false);
    }

    /// Closes the client of the old application, without notice to the node unless asked politely.
    pub(super) async fn close_client(&self, client: &Client, faults: &ConnectionFaults) {
        if !self.politely.get() {
            faults.reset();
        }
        client.close().await;
    }
}
