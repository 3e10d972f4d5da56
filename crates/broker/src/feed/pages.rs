//! Requests for pages: passes them on to a replica of their partition, and answers them there.
//!
//! A request goes to the home shard, and from a proxy on to its upstream node. Each one is answered: with a
//! page, or with `None` if no replica can serve it at the moment. A shard has only a few requests open at a
//! time, which bounds the queues here as long as the other nodes observe the same limit.
//!
//! A page has retained messages of a topic or filter after a position, for a subscription whose cursor is
//! before the start of its topic log.

use super::shared_entries::copy_entry;
use super::{Feeds, FeedsState};
use crate::commands::command::ShardCommand;
use crate::commands::peer_message::PeerMessage;
use crate::log::pages::PageRead;
use crate::partition::PartitionsState;
use crate::stats::Stat;
use crate::turn::work;
use multibeam_model::class::PartitionId;
use multibeam_model::page::{Page, PageRequest, Replay, ReplayKind, Seek};
use multibeam_model::{ShardId, Time};
use multibeam_wire::link::NodeId;
use multibeam_wire::{Offset, Position};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tracing::debug;

/// While writes are stalled, a read that takes this long is given up. Other reads go on, because a slow sync
/// does not delay them.
const STALLED_READ_MAX: Duration = Duration::from_millis(500);

/// The sender of a request for a page, or for the end of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requester {
    /// A shard of this node, which may be this one.
    Shard(ShardId),
    Node(NodeId),
}

/// The requester of a page, the number that it has given to its request, and the partition.
#[derive(Debug, Clone, Copy)]
struct ReturnAddress {
    to: Requester,
    number: u64,
    partition: PartitionId,
}

/// Why a request gets no page. Its sender is not told the reason, and repeats the request after a pause.
#[derive(Clone, Copy, Debug)]
enum Refusal {
    /// The sender has newer or older classes, in which the topic or filter is in this partition.
    OtherClasses,
    /// This node has no replica. It does not forward the request of another node, so that none can go round
    /// in a circle.
    NoReplica,
    /// This node has no replica, and no link to a node that has one.
    NoUpstream,
    /// The replica is in another generation than the request.
    OtherGeneration,
    /// The replica has not got the messages yet that the request needs.
    ReplicaBehind,
    /// The filter has no log here to track its losses.
    NoFilterLog,
    /// The disk hangs, and a read has taken longer than [`STALLED_READ_MAX`].
    DiskStalled,
    /// The request was forwarded, but the link has ended or the class was removed.
    NeverAnswered,
}

#[derive(Debug, Default)]
pub(super) struct PageRequests {
    /// Requests that this home shard has not handled yet.
    queued: VecDeque<(ReturnAddress, Box<PageRequest>)>,
    /// Requests that were passed on to a node, by the number that they have got for that.
    forwarded: BTreeMap<u64, (NodeId, ReturnAddress)>,
    /// Requests that the store works on, each with the time at which it began. They share the numbers with
    /// the forwarded ones.
    reading: BTreeMap<u64, (Time, ReturnAddress)>,
    /// Reads that were given up because the disk hangs, until the store answers them.
    overdue: BTreeSet<u64>,
    /// The last number that a forwarded request or a read from the store has got.
    last_number: u64,
    /// Answers to the requests of this shard.
    answers: VecDeque<(u64, Option<Box<Page>>)>,
}

impl PageRequests {
    const fn take_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn has_backlog(&self) -> bool {
        !self.queued.is_empty() || !self.answers.is_empty()
    }

    pub(super) fn awaits_peers(&self) -> bool {
        !self.forwarded.is_empty()
    }
}

impl FeedsState {
    /// Takes a request for a page of a partition of this home shard. It is handled by
    /// `Feeds::answer_page_requests`.
    pub fn queue_page_request(&mut self, from: Requester, number: u64, request: Box<PageRequest>) {
        let address = ReturnAddress { to: from, number, partition: request.name.partition };
        self.pages.queued.push_back((address, request));
    }

    /// When the oldest read from a stalled disk has to be given up.
    pub(super) fn stalled_read_deadline(&self, partitions: &PartitionsState) -> Option<Time> {
        // Numbers only grow, so the first read is the oldest.
        let (began_at, _) = self.pages.reading.values().next().filter(|_| partitions.is_disk_stalled())?;
        Some(*began_at + STALLED_READ_MAX)
    }

    /// Takes the next answer to a request of this shard for a page of one of its own partitions.
    pub(crate) fn poll_page(&mut self) -> Option<(u64, Option<Box<Page>>)> {
        self.pages.answers.pop_front()
    }
}

impl Feeds<'_> {
    /// Handles queued requests for a share of the turn. Called after the commits of the turn.
    pub(crate) fn answer_page_requests(&mut self) {
        self.fail_overdue_reads();
        let work_max = self.turn.end_of_share();
        while self.turn.work < work_max
            && let Some((address, request)) = self.state.pages.queued.pop_front()
        {
            self.turn.work += work::FRAME;
            if !request.name.is_placed(&self.turn.config.classes) {
                self.refuse_page(address, Refusal::OtherClasses);
            } else if self.partitions.open_is_proxy(address.partition, self.turn) {
                // A proxy is the home shard on a node without an in-sync replica. The check also opens the
                // partition if it is new here.
                self.forward_page_request(address, request);
            } else {
                self.serve_page(address, *request);
            }
        }
    }

    /// Passes a request on to the upstream node, because this node has no replica.
    fn forward_page_request(&mut self, address: ReturnAddress, request: Box<PageRequest>) {
        if matches!(address.to, Requester::Node(_)) {
            return self.refuse_page(address, Refusal::NoReplica);
        }
        let upstream = self.state.upstream_node(address.partition);
        let Some(node) = upstream.filter(|node| self.outbox.is_linked(*node)) else {
            return self.refuse_page(address, Refusal::NoUpstream);
        };
        // The numbers of different requesters may be equal, so the request gets one of this shard.
        let number = self.state.pages.take_number();
        self.state.pages.forwarded.insert(number, (node, address));
        self.outbox.answer(node, address.partition, PeerMessage::ReadPage(number, request));
    }

    /// Answers a request from this node's replica, or hands it to the store.
    fn serve_page(&mut self, address: ReturnAddress, mut request: PageRequest) {
        let partition = request.name.partition;
        let end = self.partitions.end_of_logs(partition, self.turn);
        if end.generation != request.after.generation {
            return self.refuse_page(address, Refusal::OtherGeneration);
        }
        // A search needs all messages of the replay. So do values, because a later page would not tell of one
        // that is deleted meanwhile.
        let is_too_early = request.replay.is_some_and(|replay| {
            matches!(replay.kind, ReplayKind::Seek(_) | ReplayKind::Values) && replay.to > end.offset
        });
        // A replay of all values only ends with a page that reaches the end of the partition, so it needs one
        // even if that is empty.
        let may_be_empty = request.replay.is_some_and(|replay| replay.kind == ReplayKind::AllValues);
        // Any other request needs at least one message of the partition after its position.
        if is_too_early || (end <= request.after && !may_be_empty) {
            return self.refuse_page(address, Refusal::ReplicaBehind);
        }
        if let Some(Replay { to, kind: ReplayKind::Seek(Seek::Since(time_ms)), .. }) = request.replay {
            // The partition knows an offset up to which all messages are older, so the search need not go
            // back beyond that.
            let older_to = self.partitions.offset_before(partition, time_ms).min(to);
            request.after.offset = request.after.offset.max(older_to);
        }
        // Last values are in memory in any class.
        let wants_values = request.replay.is_some_and(Replay::is_of_values);
        if self.turn.is_on_disk(partition.class) && !wants_values {
            return self.begin_disk_read(address, request, end.offset);
        }
        match self.read_page(&request, end.offset) {
            Some(page) => self.return_page(address, Some(page)),
            None => self.refuse_page(address, Refusal::NoFilterLog),
        }
    }

    /// Hands a request to the store, whose answer arrives in [`Feeds::handle_stored_page`]. `end` is the last
    /// offset that the topic logs of the partition have got. The request may be refused while the disk hangs.
    fn begin_disk_read(&mut self, address: ReturnAddress, request: PageRequest, end: Offset) {
        // Requests that were given up are repeated, and would pile up in the store while the disk hangs.
        if !self.state.pages.overdue.is_empty() && self.partitions.is_disk_stalled() {
            return self.refuse_page(address, Refusal::DiskStalled);
        }
        let number = self.state.pages.take_number();
        self.state.pages.reading.insert(number, (self.turn.now, address));
        self.partitions.read_page(number, request, end);
    }

    /// Passes on a page that the store has read, unless the node that has asked for it is gone.
    pub fn handle_stored_page(&mut self, number: u64, page: Option<Box<Page>>) {
        self.turn.stats.add(Stat::DiskPages, 1);
        self.state.pages.overdue.remove(&number);
        match self.state.pages.reading.remove(&number) {
            Some((_, address)) => self.return_page(address, page),
            None => debug!(number, "dropping a page from the store whose request was given up"),
        }
    }

    /// Answers the requests that wait for a disk that hangs with `None`. They are then repeated, perhaps at
    /// another replica, and do not hold up the other requests of their shards meanwhile.
    fn fail_overdue_reads(&mut self) {
        while self.state.stalled_read_deadline(self.partitions).is_some_and(|at| at <= self.turn.now)
            && let Some((number, (_, address))) = self.state.pages.reading.pop_first()
        {
            self.state.pages.overdue.insert(number);
            self.refuse_page(address, Refusal::DiskStalled);
        }
    }

    /// Reads a page from memory, and copies its messages. `end` is the last offset that the topic logs of the
    /// partition have got. The work for a page is limited, so it may end earlier, and the requester then asks
    /// for the next one. Returns `None` if the losses of its filter cannot be tracked here.
    fn read_page(&mut self, request: &PageRequest, end: Offset) -> Option<Box<Page>> {
        let step = self.turn.config.scan_step;
        // `read_values` only answers a request for last values, and returns `None` for any other.
        if let Some(PageRead { page, examined }) = self.logs.read_values(request, end, step, self.turn.now) {
            self.turn.work += examined as u64 * work::MATCH;
            return Some(Box::new(page));
        }
        let PageRead { page, examined } = self.logs.read_page(request, end, step, self.turn.now)?;
        self.turn.work += examined as u64 * work::MATCH;
        Some(Box::new(page.with_entries(|(slot, index)| {
            let (stored, delivery) = self.logs[slot].message(index).expect("the index is in the log");
            self.turn.work += work::READER + work::of_bytes(delivery.body.len());
            copy_entry(&self.logs[slot], stored, &delivery, self.outbox.entries())
        })))
    }

    fn refuse_page(&mut self, address: ReturnAddress, reason: Refusal) {
        let ReturnAddress { to: requester, number, partition } = address;
        debug!(%partition, ?requester, number, ?reason, "refusing a request for a page");
        self.return_page(address, None);
    }

    /// Sends the answer to a request. Without a page, the requester repeats the request later.
    fn return_page(&mut self, address: ReturnAddress, page: Option<Box<Page>>) {
        let ReturnAddress { to, number, partition } = address;
        match to {
            Requester::Shard(shard) if shard == self.turn.setup.id => {
                self.state.pages.answers.push_back((number, page))
            }
            Requester::Shard(shard) => {
                // A page overtakes the messages that wait for the ring, so its subscriber may have to wait
                // for a watermark. A proxy may have none that covers the page, so any will do.
                if page.as_ref().is_some_and(|page| !page.messages.is_empty()) {
                    self.state.watermarks.owe(shard, partition, Position::default());
                }
                self.outbox.send_to_shard(shard, ShardCommand::Page(number, page));
            }
            Requester::Node(node) => self.outbox.answer(node, partition, PeerMessage::Page(number, page)),
        }
    }

    /// Passes the answer of another node on to the shard that waits for it.
    pub fn handle_forwarded_page(&mut self, from: NodeId, number: u64, page: Option<Box<Page>>) {
        // Only the node that was asked may answer.
        let was_asked = |_: &u64, (node, _): &mut (NodeId, ReturnAddress)| *node == from;
        let request = self.state.pages.forwarded.extract_if(number..=number, was_asked).next();
        match request {
            Some((_, (_, address))) => self.return_page(address, page),
            None => debug!(peer = %from, number, "ignoring a page that no request waits for"),
        }
    }

    /// The link to a node has ended. Its requests are dropped, and it will not answer those that it has got.
    pub(super) fn end_page_requests_of(&mut self, node: NodeId) {
        self.state.pages.queued.retain(|(address, _)| address.to != Requester::Node(node));
        self.state.pages.reading.retain(|_, (_, address)| address.to != Requester::Node(node));
        self.fail_forwarded(|to, _| to == node);
    }

    /// Answers forwarded requests with `None`, so that they are repeated.
    pub(super) fn fail_forwarded(&mut self, has_failed: impl Fn(NodeId, PartitionId) -> bool) {
        let failed = self
            .state
            .pages
            .forwarded
            .extract_if(.., |_, (node, address)| has_failed(*node, address.partition));
        for (_, (_, address)) in failed.collect::<Vec<_>>() {
            self.refuse_page(address, Refusal::NeverAnswered);
        }
    }
}
