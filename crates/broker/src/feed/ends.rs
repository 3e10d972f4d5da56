//! End checks: find out whether a cursor is past the end of its partition.
//!
//! A subscription that started at such a cursor would skip all messages up to it, without a gap. Any replica
//! can confirm a cursor that is within its own log. Only a leader with a lease can refute one, because
//! another replica may have left the in-sync set without knowing it. So a request goes as far as it has to:
//!
//! ```text
//!  shard ──► home shard ──► upstream node, from a proxy ──► leader
//! ```
//!
//! A shard has at most one open request for each partition, which bounds the queues here as long as the other
//! nodes observe the same limit. That request serves all cursors that have come before it was sent.

use super::copies::Request;
use super::pages::Requester;
use super::{Feeds, FeedsState};
use crate::commands::command::ShardCommand;
use crate::commands::peer_message::{EndReply, EndRequest, PeerMessage};
use crate::log::topic_log::Source;
use crate::turn::wake::Wake;
use crate::turn::work;
use multibeam_model::Time;
use multibeam_model::class::{ClassSet, PartitionId};
use multibeam_model::ids::LogSlot;
use multibeam_wire::Position;
use multibeam_wire::link::NodeId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tracing::debug;

/// Pause before a request is repeated that no leader has answered.
const RETRY: Duration = Duration::from_millis(200);

/// Says which requests were sent after a cursor had come. The reply to an earlier request may be older than
/// the cursor, and so can't refute it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CheckTicket {
    /// The number of the last request that was sent before.
    after: u64,
}

/// What a shard knows about a cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The partition has reached the cursor.
    Valid,
    /// The leader has never delivered a message at that position.
    Ahead,
    /// No reply has come yet.
    Pending,
    /// No leader could be asked. The request is repeated.
    Unreachable,
}

/// The checks of a shard for one partition.
#[derive(Debug, Default)]
struct Check {
    /// The partition is known to have reached this position.
    end: Position,
    /// The number of the last request that the leader has answered.
    last_final: u64,
    /// The number of the last request that has neither been confirmed nor reached the leader.
    last_failed: u64,
    /// The request that has no reply yet.
    open: Option<EndRequest>,
    /// The lowest and the highest cursor that wait for the next request.
    waiting: Option<(Position, Position)>,
    /// A request usually names the lowest cursor, which a replica can confirm even if no leader answers. But
    /// after a confirmation it names the highest, or a stream of new valid cursors could keep the leader from
    /// ever seeing it.
    names_highest: bool,
    /// The topic logs whose subscribers wait for a reply. A slot may have been reused since, which only
    /// causes a needless attempt to start them.
    pending: BTreeSet<LogSlot>,
    /// The same for subscribers that have seen a failure. They are only woken again by a success, or by a
    /// later end of the partition.
    unreachable: BTreeSet<LogSlot>,
    /// After a failure, the next request waits until then.
    not_before: Time,
}

impl Check {
    fn add_waiting(&mut self, cursor: Position) {
        let (lowest, highest) = self.waiting.unwrap_or((cursor, cursor));
        self.waiting = Some((lowest.min(cursor), highest.max(cursor)));
    }
}

#[derive(Debug, Default)]
pub(super) struct EndChecks {
    checks: BTreeMap<PartitionId, Check>,
    /// The partitions that need a request and have no open one, each with the earliest time for it.
    due: BTreeSet<(Time, PartitionId)>,
    /// The topic logs whose check has got a reply.
    checked: BTreeSet<LogSlot>,
    /// Requests that this home shard has not handled yet.
    queued: VecDeque<(Requester, PartitionId, EndRequest)>,
    /// Requests that were passed on to a node, by the number that they have got for that.
    forwarded: BTreeMap<u64, Forwarded>,
    /// The last number that a request of this shard, or a forwarded one, has got.
    last_number: u64,
}

#[derive(Clone, Copy, Debug)]
struct Forwarded {
    to: NodeId,
    from: Requester,
    partition: PartitionId,
    /// The number that the requester has given to it.
    number: u64,
}

impl EndChecks {
    const fn take_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn wake(&self) -> Wake {
        let has_backlog = !self.queued.is_empty() || !self.checked.is_empty();
        Wake::now_if(has_backlog).min(Wake::at(self.due.first().map(|(at, _)| *at)))
    }

    pub(super) fn awaits_peers(&self) -> bool {
        !self.forwarded.is_empty()
    }

    pub(super) fn remove_unknown(&mut self, classes: &ClassSet) {
        self.checks.retain(|partition, _| classes.contains(*partition));
        self.due.retain(|(_, partition)| classes.contains(*partition));
    }
}

impl FeedsState {
    /// The ticket for a cursor that comes now.
    pub(crate) const fn check_ticket(&self) -> CheckTicket {
        CheckTicket { after: self.ends.last_number }
    }

    /// Judges a cursor that was passed to [`Feeds::check_cursor`].
    pub(crate) fn verdict(&self, partition: PartitionId, cursor: Position, ticket: CheckTicket) -> Verdict {
        match self.ends.checks.get(&partition) {
            Some(check) if cursor <= check.end => Verdict::Valid,
            Some(check) if check.last_final > ticket.after => Verdict::Ahead,
            Some(check) if check.last_failed > ticket.after => Verdict::Unreachable,
            Some(_) | None => Verdict::Pending,
        }
    }

    /// A partition is known to have reached a position, so cursors up to there need no request.
    pub(crate) fn note_end(&mut self, partition: PartitionId, end: Position) {
        let check = self.ends.checks.entry(partition).or_default();
        check.end = check.end.max(end);
    }

    /// Takes the next topic log whose waiting subscribers may have got a verdict. Those that still have none
    /// have to be passed to [`Feeds::check_cursor`] again.
    pub(crate) fn poll_checked_log(&mut self) -> Option<LogSlot> {
        self.ends.checked.pop_first()
    }

    /// Takes a request for a partition of this home shard. It is handled by `Feeds::advance_end_checks`.
    pub fn queue_end_request(&mut self, from: Requester, partition: PartitionId, request: EndRequest) {
        self.ends.queued.push_back((from, partition, request));
    }
}

impl Feeds<'_> {
    /// Makes sure that a cursor in a topic log gets a verdict, after which the log is returned by
    /// [`FeedsState::poll_checked_log`].
    pub(crate) fn check_cursor(&mut self, slot: LogSlot, cursor: Position, ticket: CheckTicket) {
        let partition = self.logs[slot].partition;
        if self.logs[slot].source == Source::Replica
            && let Some(end) = self.partitions.end_of_tail(partition)
        {
            self.state.note_end(partition, end);
        }
        let verdict = self.state.verdict(partition, cursor, ticket);
        let ends = &mut self.state.ends;
        let check = ends.checks.entry(partition).or_default();
        match verdict {
            Verdict::Valid | Verdict::Ahead => return,
            Verdict::Pending => check.pending.insert(slot),
            Verdict::Unreachable => check.unreachable.insert(slot),
        };
        // Otherwise the reply to the open request brings the cursor back here, or causes another request.
        if check.open.is_none() {
            check.add_waiting(cursor);
            ends.due.insert((check.not_before, partition));
        }
    }

    /// Sends the requests that are due, and answers those that have come. Called after the commits of a turn,
    /// because only then is it known whether this node has a lease.
    pub(crate) fn advance_end_checks(&mut self) {
        while let Some(&(at, partition)) = self.state.ends.due.first()
            && at <= self.turn.now
        {
            self.state.ends.due.pop_first();
            self.request_end(partition);
        }
        while let Some((from, partition, request)) = self.state.ends.queued.pop_front() {
            self.turn.work += work::FRAME;
            self.serve_end(from, partition, request);
        }
    }

    fn request_end(&mut self, partition: PartitionId) {
        let number = self.state.ends.take_number();
        let check = self.state.ends.checks.get_mut(&partition).expect("a partition that is due has a check");
        let (lowest, highest) = check.waiting.take().expect("a partition that is due has a cursor");
        let cursor = if check.names_highest { highest } else { lowest };
        let request = EndRequest { number, cursor, may_forward: true };
        check.open = Some(request);
        let home = partition.home(self.turn.setup.shards);
        if home == self.turn.setup.id {
            self.state.queue_end_request(Requester::Shard(home), partition, request);
        } else {
            self.queue_request(home, Request::CheckEnd(partition, request));
        }
    }

    /// Answers a request if this node can confirm or refute its cursor, and passes it on otherwise.
    fn serve_end(&mut self, from: Requester, partition: PartitionId, request: EndRequest) {
        let EndRequest { number, cursor, may_forward } = request;
        if let Some(end) = self.partitions.newest(partition, self.turn) {
            return self.return_end(from, partition, EndReply { number, end, is_final: true });
        }
        let own_end = self.partitions.end_of_tail(partition);
        let next = match own_end {
            Some(_) => self.turn.routes().record(partition).and_then(|record| record.leader),
            None if matches!(from, Requester::Shard(_)) => self.state.upstream_node(partition),
            None => None,
        };
        let end = own_end.unwrap_or_default();
        let Some(to) = next.filter(|node| cursor > end && may_forward && self.outbox.is_linked(*node)) else {
            return self.return_end(from, partition, EndReply { number, end, is_final: false });
        };
        // The numbers of different requesters may be equal, so the request gets one of this shard.
        let forwarded =
            EndRequest { number: self.state.ends.take_number(), cursor, may_forward: own_end.is_none() };
        self.state.ends.forwarded.insert(forwarded.number, Forwarded { to, from, partition, number });
        self.outbox.answer(to, partition, PeerMessage::CheckEnd(forwarded));
    }

    fn return_end(&mut self, to: Requester, partition: PartitionId, reply: EndReply) {
        match to {
            Requester::Shard(shard) if shard == self.turn.setup.id => self.handle_end(partition, reply),
            Requester::Shard(shard) => self.outbox.send_to_shard(shard, ShardCommand::End(partition, reply)),
            Requester::Node(node) => self.outbox.answer(node, partition, PeerMessage::End(reply)),
        }
    }

    /// Handles the reply to a request of this shard.
    pub fn handle_end(&mut self, partition: PartitionId, reply: EndReply) {
        // The class of the partition may have been removed.
        let ends = &mut self.state.ends;
        let Some(check) = ends.checks.get_mut(&partition) else { return };
        let Some(request) = check.open.take_if(|request| request.number == reply.number) else { return };
        let has_grown = reply.end > check.end;
        check.end = check.end.max(reply.end);
        let has_failed = !reply.is_final && request.cursor > check.end;
        check.names_highest = !reply.is_final && !has_failed;
        ends.checked.extend(std::mem::take(&mut check.pending));
        if reply.is_final {
            check.last_final = reply.number;
        }
        if has_grown || !has_failed {
            ends.checked.extend(std::mem::take(&mut check.unreachable));
        }
        if !has_failed {
            return;
        }
        debug!(%partition, cursor = %request.cursor, end = %check.end, "no leader can check a cursor");
        check.last_failed = reply.number;
        check.not_before = self.turn.now + RETRY;
        if !check.unreachable.is_empty() {
            check.add_waiting(request.cursor);
            ends.due.insert((check.not_before, partition));
        }
    }

    /// Passes the reply of another node on to the requester that waits for it.
    pub fn handle_forwarded_end(&mut self, from: NodeId, reply: EndReply) {
        // Only the node that was asked may answer.
        let was_asked = |_: &u64, forwarded: &mut Forwarded| forwarded.to == from;
        let found = self.state.ends.forwarded.extract_if(reply.number..=reply.number, was_asked).next();
        match found {
            Some((_, request)) => {
                self.return_end(request.from, request.partition, EndReply { number: request.number, ..reply })
            }
            None => debug!(peer = %from, reply.number, "ignoring an end that no request waits for"),
        }
    }

    /// The link to a node has ended. Its requests are dropped, and it will not answer those that it has got.
    pub(super) fn drop_end_requests_of(&mut self, node: NodeId) {
        self.state.ends.queued.retain(|(from, ..)| *from != Requester::Node(node));
        self.state.ends.forwarded.retain(|_, request| request.from != Requester::Node(node));
        self.fail_end_requests(|to, _| to == node);
    }

    /// Answers forwarded requests without an end, so that they are repeated.
    pub(super) fn fail_end_requests(&mut self, has_failed: impl Fn(NodeId, PartitionId) -> bool) {
        let failed = self.state.ends.forwarded.extract_if(.., |_, it| has_failed(it.to, it.partition));
        for (_, Forwarded { from, partition, number, .. }) in failed.collect::<Vec<_>>() {
            self.return_end(from, partition, EndReply { number, end: Position::default(), is_final: false });
        }
    }
}
