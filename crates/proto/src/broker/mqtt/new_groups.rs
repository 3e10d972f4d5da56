//! [`NewGroups`]: stores the first progress of the groups of shared subscriptions, so that a new group gets only new messages.

use crate::broker::services::topics::{Event, Lane, Mailbox, Message, SendId, ServiceTopics};
use crate::ids::ConnectionId;
use multibeam_wire::ErrorCode;
use std::collections::BTreeMap;

/// No group is begun while this many writes have no result.
const WRITES_MAX: usize = 4096;

#[derive(Debug)]
pub(super) struct NewGroups {
    mailbox: Mailbox,
    /// The connection that waits for each write. It may have gone.
    writes: BTreeMap<SendId, ConnectionId>,
}

impl NewGroups {
    pub(super) fn new(topics: &mut ServiceTopics) -> Self {
        Self { mailbox: topics.open_mailbox(Lane::Services), writes: BTreeMap::new() }
    }

    /// Sends the writes that begin a group, and returns their number. The connection gets one result for each.
    ///
    /// # Errors
    /// [`ErrorCode::Deadline`] if too many writes are in progress.
    pub(super) fn begin(
        &mut self,
        connection: ConnectionId,
        writes: Vec<Message>,
        topics: &mut ServiceTopics,
    ) -> Result<usize, ErrorCode> {
        if self.writes.len() >= WRITES_MAX {
            return Err(ErrorCode::Deadline);
        }
        let count = writes.len();
        for write in writes {
            self.writes.insert(topics.send(self.mailbox, write), connection);
        }
        Ok(count)
    }

    /// The result of the next write. It has also succeeded if the partition had a progress already.
    pub(super) fn poll_result(
        &mut self,
        topics: &mut ServiceTopics,
    ) -> Option<(ConnectionId, Result<(), ErrorCode>)> {
        let Event::Sent { send, result } = topics.poll(self.mailbox)? else {
            unreachable!("this mailbox has no watches")
        };
        let connection = self.writes.remove(&send).expect("the write is in progress");
        match result {
            Err(refusal) if refusal.code != ErrorCode::ValueChanged => Some((connection, Err(refusal.code))),
            Ok(_) | Err(_) => Some((connection, Ok(()))),
        }
    }
}
