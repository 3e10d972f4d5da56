//! [`Answers`]: the messages of a replica that wait for the link to another node, apart from those that carry
//! a leader's log.
//!
//! An answer describes the present state of the replica, so a newer one replaces an older one. That keeps
//! the list short however slow a link is.

use multibeam_model::replica_message::ReplicaMessage;
use multibeam_wire::link::NodeId;

#[derive(Debug)]
struct Answer {
    to: NodeId,
    message: ReplicaMessage,
}

impl Answer {
    /// A HAVE asks the leader for more, so it waits while the disk could not take that.
    fn is_sendable(&self, to: NodeId, may_send_have: bool) -> bool {
        self.to == to && (may_send_have || !matches!(self.message, ReplicaMessage::Have { .. }))
    }
}

/// At most one answer for each node, and perhaps a LEAVE beside it.
#[derive(Debug, Default)]
pub(crate) struct Answers {
    unsent: Vec<Answer>,
}

impl Answers {
    /// Queues an answer in place of all that waits for that node.
    pub(crate) fn replace(&mut self, to: NodeId, message: ReplicaMessage) {
        self.discard_for(to);
        self.unsent.push(Answer { to, message });
    }

    /// Queues a LEAVE, unless one waits already. It replaces nothing, because the leader may be waiting for
    /// the other answer.
    pub(crate) fn add_leave(&mut self, to: NodeId, partition_epoch: u64) {
        if !self.unsent_to(to).any(|message| matches!(message, ReplicaMessage::Leave { .. })) {
            self.unsent.push(Answer { to, message: ReplicaMessage::Leave { partition_epoch } });
        }
    }

    pub(crate) fn discard_for(&mut self, node: NodeId) {
        self.unsent.retain(|answer| answer.to != node);
    }

    pub(crate) fn discard_acks(&mut self) {
        self.unsent.retain(|answer| !matches!(answer.message, ReplicaMessage::Ack { .. }));
    }

    pub(crate) fn clear(&mut self) {
        self.unsent.clear();
    }

    pub(crate) fn has_any(&self, to: NodeId) -> bool {
        self.unsent_to(to).next().is_some()
    }

    /// Whether a HAVE waits for a node. That leader does not go on without it, so it must not be replaced by
    /// a report of progress.
    pub(crate) fn owes_have(&self, to: NodeId) -> bool {
        self.unsent_to(to).any(|message| matches!(message, ReplicaMessage::Have { .. }))
    }

    /// Whether [`Answers::take_sendable`] would return a message.
    pub(crate) fn has_sendable(&self, to: NodeId, may_send_have: bool) -> bool {
        self.unsent.iter().any(|answer| answer.is_sendable(to, may_send_have))
    }

    /// Takes the next message for a node. A LEAVE overtakes a HAVE that may not be sent yet.
    pub(crate) fn take_sendable(&mut self, to: NodeId, may_send_have: bool) -> Option<ReplicaMessage> {
        let index = self.unsent.iter().position(|answer| answer.is_sendable(to, may_send_have))?;
        Some(self.unsent.swap_remove(index).message)
    }

    fn unsent_to(&self, to: NodeId) -> impl Iterator<Item = &ReplicaMessage> {
        self.unsent.iter().filter(move |answer| answer.to == to).map(|answer| &answer.message)
    }
}
