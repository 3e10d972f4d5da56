//! [`Missed`]: counts the messages that subscribers miss, and keeps a few reports of them for the log.

use crate::log::topic_log::TopicLog;
use multibeam_model::ConnectionId;
use multibeam_model::identity::ClientInfo;
use multibeam_wire::{GapReason, Position};
use smol_str::SmolStr;
use std::collections::VecDeque;

/// Reports that wait for the end of the turn. The log takes fewer than that in a second.
const REPORTS_MAX: usize = 16;

/// Messages that one client has missed.
#[derive(Clone, Debug)]
pub struct Loss {
    pub connection: ConnectionId,
    pub client: ClientInfo,
    /// The client id of an MQTT client, or its beginning.
    pub mqtt_id: Option<SmolStr>,
    /// The topic or filter of the subscription.
    pub topic: SmolStr,
    pub reason: &'static str,
    /// See [`crate::stats::Stat::MessagesLost`].
    pub messages: u64,
}

#[derive(Debug, Default)]
pub(super) struct Missed {
    reports: VecDeque<Loss>,
}

impl Missed {
    /// Adds a loss to the report for its client and topic. Beyond [`REPORTS_MAX`] reports, a new one is
    /// dropped.
    pub(super) fn push(&mut self, loss: Loss) {
        let is_same = |other: &&mut Loss| other.connection == loss.connection && other.topic == loss.topic;
        if let Some(earlier) = self.reports.iter_mut().find(is_same) {
            earlier.messages += loss.messages;
        } else if self.reports.len() < REPORTS_MAX {
            self.reports.push_back(loss);
        }
    }

    pub(super) fn poll(&mut self) -> Option<Loss> {
        self.reports.pop_front()
    }
}

/// Estimates how many messages a subscriber has lost with a gap. `log` has the messages that follow it, and
/// `messages_max` is an upper bound. A gap counts as at least one message, unless nothing was promised,
/// nothing is known to be lost (K7), or `messages_max` is 0.
pub(super) fn count(
    log: &TopicLog,
    from: Position,
    to: Position,
    reason: GapReason,
    messages_max: u64,
) -> u64 {
    match reason {
        GapReason::Expired | GapReason::Conflated | GapReason::Uncertain => 0,
        // No node knows how many messages the earlier generation had after the cursor.
        GapReason::Generation => 1,
        GapReason::Overflow => {
            // The offsets of the gap also belong to other topics. The lost messages were probably as dense as
            // those that are left.
            let offsets = to.offset.0 - from.offset.0;
            let retained_offsets = log.last().offset.0 - log.first_prev().offset.0;
            let estimate = (u128::from(offsets) * log.len() as u128).checked_div(retained_offsets.into());
            // An empty log says nothing about the density, so each offset counts then.
            estimate.map_or(offsets, |estimate| estimate as u64).max(1).min(log.lane.share_of(messages_max))
        }
    }
}
