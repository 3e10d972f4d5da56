//! Passes the metrics of this node to its [`Recorder`](crate::monitoring::Recorder), and collects
//! the recordings of all members.
//!
//! Recording has no timer of its own: it runs in a wake-up of the heartbeat (decision 22). Only the latencies
//! need an answer from the shards, which are not asked while no message is published or delivered.

use super::Monitoring;
use crate::control::requests;
use crate::monitoring::{Latencies, Reading, Recording};
use crate::platform::Platform;
use multibeam_broker::commands::query::{Query, QueryResult};
use multibeam_wire::link::NodeId;
use std::rc::Rc;
use std::time::Duration;

#[derive(Debug, Default)]
pub struct Recordings {
    pub answered: Vec<(NodeId, Recording)>,
    /// Members that did not answer.
    pub silent: Vec<NodeId>,
}

impl<P: Platform> Monitoring<P> {
    /// The active alerts of each member, and its samples of the last `span`. Their times refer to the clock
    /// of this node.
    pub(crate) async fn recordings(&self, span: Duration) -> Recordings {
        let own = async { Some(self.recording(span)) };
        let mut all = Recordings::default();
        for (node, recording) in
            self.queries.ask_members(requests::RECORDING, requests::encode(&span), own).await
        {
            match recording {
                Some(recording) => all.answered.push((node, recording)),
                None => all.silent.push(node),
            }
        }
        // The answer of this node is the first one.
        if let Some(((_, own), others)) = all.answered.split_first_mut() {
            others.iter_mut().for_each(|(_, other)| other.shift_to(own.time_ms));
        }
        all
    }

    pub(crate) fn recording(&self, span: Duration) -> Recording {
        self.recorder.borrow().recording(span, self.base.platform.wall_ms(), self.base.now())
    }

    /// Records a sample if one is due. `read` gets the wall clock in milliseconds, and reads everything but
    /// the latencies.
    pub(crate) fn record_if_due(self: &Rc<Self>, read: impl FnOnce(u64) -> Reading) {
        let time_ms = self.base.platform.wall_ms();
        if self.recorder.borrow_mut().poll_due(time_ms) {
            self.base.platform.spawn(Rc::clone(self).record(read(time_ms)));
        }
    }

    /// Completes a reading with the latencies, and records it. If the shards do not answer, it uses the
    /// previous latencies.
    async fn record(self: Rc<Self>, mut reading: Reading) {
        let recorder = &self.recorder;
        let now = self.base.now();
        let unchanged = recorder.borrow().unchanged_latencies(&reading.counters);
        reading.counters.latencies = match unchanged {
            Some(latencies) => latencies,
            None => self.ask_latencies().await.unwrap_or_else(|| recorder.borrow().last_latencies()),
        };
        recorder.borrow_mut().handle_reading(&reading, now);
    }

    async fn ask_latencies(&self) -> Option<Latencies> {
        let QueryResult::Load { latencies, .. } = self.queries.ask_shards(Query::Load).await? else {
            return None;
        };
        let [stored, sent, _acknowledged] = latencies.of_all_classes();
        Some(Latencies { stored, sent })
    }
}
