//! [`NewGroups`]: stores the first progress of the groups of shared subscriptions, so that a new group gets only new messages.

use crate::broker::base::budget::{Budget, Shares};
use crate::broker::base::identity::UserId;
use crate::broker::services::topics::{Event, Mailbox, Message, Priority, SendId, ServiceTopics};
use crate::ids::ConnectionId;
use crate::time::Time;
use multibeam_wire::ErrorCode;
use std::collections::BTreeMap;

/// Writes without a result. A user that is within its share may begin a further group, however many lanes that has.
const WRITES: Budget = Budget::lasting(4096);

/// How often a write is repeated after [`ErrorCode::Offline`]. It gets that error while another member begins the same group.
const RETRIES_MAX: u8 = 10;

#[derive(Debug)]
pub(super) struct NewGroups {
    mailbox: Mailbox,
    writes: BTreeMap<SendId, Writer>,
    counts: Shares<UserId>,
}

/// The connection that waits for a write, which may have gone, and its user.
#[derive(Debug)]
struct Writer {
    connection: ConnectionId,
    user: UserId,
    write: Message,
    retries: u8,
}

impl NewGroups {
    pub(super) fn new(topics: &mut ServiceTopics) -> Self {
        Self {
            mailbox: topics.open_mailbox(Priority::Services),
            writes: BTreeMap::new(),
            counts: Shares::default(),
        }
    }

    /// Sends the writes that begin a group, and returns their number. The connection gets one result for each.
    ///
    /// # Errors
    /// [`ErrorCode::Deadline`] if too many writes of the user are in progress.
    pub(super) fn begin(
        &mut self,
        connection: ConnectionId,
        user: UserId,
        writes: Vec<Message>,
        topics: &mut ServiceTopics,
    ) -> Result<usize, ErrorCode> {
        if !WRITES.admits(self.counts.usage(user).with(1)) {
            return Err(ErrorCode::Deadline);
        }
        let count = writes.len();
        self.counts.adjust(user, 0, count);
        for write in writes {
            self.writes.insert(
                topics.send(self.mailbox, write.clone()),
                Writer { connection, user, write, retries: 0 },
            );
        }
        Ok(count)
    }

    /// The result of the next write. It has also succeeded if the lane had a progress already.
    pub(super) fn poll_result(
        &mut self,
        topics: &mut ServiceTopics,
        now: Time,
    ) -> Option<(ConnectionId, Result<(), ErrorCode>)> {
        loop {
            let Event::Sent { send, result } = topics.poll(self.mailbox)? else {
                unreachable!("this mailbox has no watches")
            };
            let mut writer = self.writes.remove(&send).expect("the write is in progress");
            let result = match result.map_err(|refusal| refusal.code) {
                Err(ErrorCode::Offline) if writer.retries < RETRIES_MAX => {
                    writer.retries += 1;
                    self.writes.insert(topics.send_again(self.mailbox, writer.write.clone(), now), writer);
                    continue;
                }
                Ok(_) | Err(ErrorCode::ValueChanged) => Ok(()),
                Err(code) => Err(code),
            };
            self.counts.adjust(writer.user, 1, 0);
            return Some((writer.connection, result));
        }
    }
}
