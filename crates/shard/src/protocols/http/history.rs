//! [`Reading`]: reads one page of history through a temporary subscription.
//!
//! Each partition of a filter usually has only a small part of the page, so it is asked for little more than
//! that. Forwards, its pages then grow until the page needs no more of it. Backwards, a second subscription
//! reads the few partitions again whose part was too small.

use super::page::JsonPage;
use multibeam_broker::clients::Phase;
use multibeam_broker::clients::requests::Answer;
use multibeam_broker::commands::call::{CallResult, HistoryRange, HistoryRequest};
use multibeam_broker::interface::Broker;
use multibeam_broker::subscription::delivery::Stop;
use multibeam_broker::subscription::partitions_of;
use multibeam_broker::turn::work;
use multibeam_model::class::PartitionId;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::limits::RECENT_MAX;
use multibeam_wire::{
    CloseCode, Cursor, Cursors, ErrorCode, Offset, Position, Replay, SavedCursor, Start, Subscribe,
    SubscriptionId, TopicFilter,
};
use std::collections::BTreeSet;
use tracing::debug;

const SUBSCRIPTION: SubscriptionId = SubscriptionId(1);

#[derive(Debug, Default)]
pub(super) struct Reading {
    step: Step,
    pass: Pass,
    /// `None` until the first subscription has started.
    page: Option<JsonPage>,
    /// The partitions that the page has needed after the last delivery, in the order of
    /// [`JsonPage::reading`].
    partitions: Vec<PartitionId>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Step {
    #[default]
    Subscribe,
    AwaitStart,
    Deliver,
}

/// What the subscription reads.
#[derive(Debug, Default)]
enum Pass {
    /// It is not decided yet.
    #[default]
    None,
    /// So many messages of each partition, by the classes of this version.
    Shares { messages: u32, classes_version: u32 },
    /// A whole page of each of these partitions.
    Again { partitions: BTreeSet<PartitionId>, classes_version: u32 },
    /// A whole page of each partition.
    Whole,
}

/// How far the page has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PageState {
    Complete,
    /// The client is woken when it can go on.
    Incomplete,
}

impl Reading {
    /// Continues to read the page. Returns `None` while it is incomplete, and for a client that is closing.
    /// `is_late` means that the deadline of the call has passed, so an incomplete page is refused instead of
    /// returned in part.
    pub(super) fn advance(
        &mut self,
        broker: &mut Broker<'_>,
        id: ConnectionId,
        request: &HistoryRequest,
        is_late: bool,
        now: Time,
    ) -> Option<CallResult> {
        let client = broker.client(id);
        if client.phase() != Phase::Open {
            return None;
        }
        let result = if client.is_node_isolated() {
            // An isolated node may lack the latest messages, and could not tell.
            debug!(client = ?id, "refusing a request for history because the node is isolated");
            CallResult::Isolated
        } else {
            match self.read(broker, id, request, now) {
                Ok(PageState::Complete) => CallResult::Page(self.page.take()?.finish(request)),
                Ok(PageState::Incomplete) if is_late => {
                    debug!(
                        client = ?id,
                        code = ErrorCode::Deadline.label(),
                        "refusing a request for history"
                    );
                    CallResult::Refused(ErrorCode::Deadline)
                }
                Ok(PageState::Incomplete) => return None,
                Err(code) => {
                    debug!(client = ?id, code = code.label(), "refusing a request for history");
                    CallResult::Refused(code)
                }
            }
        };
        // The client is kept for further calls, which use the same id for their subscriptions.
        if broker.has_subscription(id, SUBSCRIPTION) {
            broker.unsubscribe(id, SUBSCRIPTION);
        }
        Some(result)
    }

    /// Reads as much as the client's share of the turn allows. An error is the code with which the call has
    /// to be refused.
    fn read(
        &mut self,
        broker: &mut Broker<'_>,
        id: ConnectionId,
        request: &HistoryRequest,
        now: Time,
    ) -> Result<PageState, ErrorCode> {
        let classes = &broker.turn().config.classes;
        let version = classes.version();
        let is_backwards = matches!(request.range, HistoryRange::Newest | HistoryRange::Before(_));
        match self.pass {
            Pass::None => {
                let partitions = partitions_of(classes, &request.topic).map_or(1, |all| all.len().max(1));
                // With messages spread at random, about one partition in a hundred has more.
                let messages = 2 * whole_page(request) / partitions as u32 + 3;
                let shares = Pass::Shares { messages, classes_version: version };
                self.pass = if messages < whole_page(request) { shares } else { Pass::Whole };
            }
            // The two subscriptions might have different partitions.
            Pass::Shares { classes_version, .. } | Pass::Again { classes_version, .. }
                if is_backwards && classes_version != version =>
            {
                self.page = None;
                self.begin_pass(broker, id, Pass::Whole);
            }
            Pass::Shares { .. } | Pass::Again { .. } | Pass::Whole => {}
        }
        let state = self.read_pass(broker, id, request, now)?;
        if let (PageState::Complete, Pass::Shares { messages, .. }, Some(page)) =
            (state, &self.pass, &self.page)
            && is_backwards
            && let partitions = page.too_short(*messages)
            && !partitions.is_empty()
        {
            self.begin_pass(broker, id, Pass::Again { partitions, classes_version: version });
            return self.read_pass(broker, id, request, now);
        }
        Ok(state)
    }

    fn begin_pass(&mut self, broker: &mut Broker<'_>, id: ConnectionId, pass: Pass) {
        if broker.has_subscription(id, SUBSCRIPTION) {
            broker.unsubscribe(id, SUBSCRIPTION);
        }
        self.pass = pass;
        self.step = Step::Subscribe;
    }

    /// Subscribes if that is not done yet, and passes the deliveries to the page.
    fn read_pass(
        &mut self,
        broker: &mut Broker<'_>,
        id: ConnectionId,
        request: &HistoryRequest,
        now: Time,
    ) -> Result<PageState, ErrorCode> {
        self.receive_answers(broker, id, request, now)?;
        if self.step == Step::Subscribe {
            let is_stalled = broker.client(id).stalled().is_some();
            // A failed check has stalled or closed the client. A stalled one tries again when it is resumed.
            if is_stalled || broker.require_share(id).and_then(|()| broker.check_request(id, now)).is_err() {
                return Ok(PageState::Incomplete);
            }
            self.step = Step::AwaitStart;
            subscribe(broker, id, request, &|partition| match &self.pass {
                Pass::Shares { messages, .. } => Some(*messages),
                Pass::Again { partitions, .. } if !partitions.contains(&partition) => None,
                Pass::None | Pass::Again { .. } | Pass::Whole => Some(whole_page(request)),
            })?;
            self.receive_answers(broker, id, request, now)?;
        }
        // The subscription has not started yet. Its answer wakes the client.
        let (Step::Deliver, Some(page)) = (self.step, &mut self.page) else {
            return Ok(PageState::Incomplete);
        };
        let work_max = broker.turn().end_of_share();
        let mut out = broker.outgoing(id, now);
        let mut stop = Stop::Full;
        // Each call of `deliver` passes at most one message to the page, with the gaps before it.
        // `Stop::Full` means that more may follow.
        while stop == Stop::Full && !page.is_complete() && out.turn().work < work_max {
            stop = out.deliver(page);
            if stop != Stop::Exhausted {
                out.turn_mut().work += work::FRAME;
            }
        }
        // An HTTP caller sends no acknowledgements, so all that the page has taken counts as acknowledged.
        broker.acknowledge_all(id, now);
        broker.end_output(id, now);
        match stop {
            // The share of the turn is used up, and nothing else would make the client run again.
            Stop::Full if !page.is_complete() => broker.touch(id),
            Stop::Full | Stop::Exhausted | Stop::Blocked => {}
            // Messages were evicted before they were read, and their class says to disconnect the client.
            Stop::TooSlow => broker.close(id, CloseCode::TooSlow),
        }
        if page.is_complete() {
            return Ok(PageState::Complete);
        }
        // Their cursors would go on reading for as long as the slowest partition takes.
        let mut reading = page.reading().peekable();
        for partition in self.partitions.extract_if(.., |partition| reading.next_if_eq(partition).is_none()) {
            broker.leave_partition(id, SUBSCRIPTION, partition);
        }
        Ok(PageState::Incomplete)
    }

    /// Takes the queued answers. The first one to the subscription begins the page, and a refusal ends the
    /// call.
    fn receive_answers(
        &mut self,
        broker: &mut Broker<'_>,
        id: ConnectionId,
        request: &HistoryRequest,
        now: Time,
    ) -> Result<(), ErrorCode> {
        let mut out = broker.outgoing(id, now);
        while let Some(answer) = out.take_answer() {
            match answer {
                Answer::Refused { code, .. } => return Err(code),
                Answer::Subscribed { .. } if self.step == Step::AwaitStart => {
                    self.step = Step::Deliver;
                    self.partitions = out.cursors().map(|cursor| cursor.log.partition).collect();
                    self.partitions.sort_unstable_by_key(|partition| partition.number());
                    match &mut self.page {
                        Some(page) => page.read_anew(request, &out)?,
                        None => self.page = Some(JsonPage::new(request, &out)?),
                    }
                }
                Answer::Subscribed { .. }
                | Answer::Connected { .. }
                | Answer::Authorized
                | Answer::SubscriptionAuthorized { .. }
                | Answer::Unsubscribed { .. }
                | Answer::Results { .. } => {}
            }
        }
        broker.end_output(id, now);
        Ok(())
    }
}

/// The messages of a page. One more than its limit tells whether there is a further page.
fn whole_page(request: &HistoryRequest) -> u32 {
    RECENT_MAX.min(request.limit + 1)
}

/// Opens the subscription that delivers the range of a request. Fails if the request has the cursor of a
/// filter for a topic, or the reverse. Other refusals come later, as answers.
fn subscribe(
    broker: &mut Broker<'_>,
    id: ConnectionId,
    request: &HistoryRequest,
    needed: &dyn Fn(PartitionId) -> Option<u32>,
) -> Result<(), ErrorCode> {
    let HistoryRequest { topic, range, .. } = request;
    let positions: Vec<(u32, Position)> = match range {
        HistoryRange::Newest | HistoryRange::Oldest | HistoryRange::Since(_) | HistoryRange::End => {
            Vec::new()
        }
        HistoryRange::Before(cursor) | HistoryRange::After(cursor) => {
            match (cursor, TopicFilter::has_wildcard(topic)) {
                // The broker ignores the number of the partition in the cursor of a topic.
                (SavedCursor::Topic(position), false) => vec![(0, *position)],
                (SavedCursor::Filter(positions), true) => {
                    positions.iter().map(|(partition, position)| (partition.0, *position)).collect()
                }
                _ => return Err(ErrorCode::CursorMismatch),
            }
        }
    };
    let cursor = |(partition, position): (u32, Position)| {
        if let HistoryRange::Before(_) = range {
            // Reading backwards is a replay from the start of the generation, which ends at the caller's
            // position.
            let replay_to = Some(position.offset).filter(|to| to.0 > 0);
            Cursor { partition, position: Position { offset: Offset(0), ..position }, replay_to }
        } else {
            Cursor { partition, position, replay_to: None }
        }
    };
    let cursors: Vec<Cursor> = positions.into_iter().map(cursor).collect();
    let start = match range {
        HistoryRange::Newest | HistoryRange::Before(_) => {
            Start::Replay(Replay::Recent(whole_page(request)), Cursors::new(&[]))
        }
        HistoryRange::Oldest => Start::First,
        HistoryRange::End => Start::New,
        HistoryRange::Since(time_ms) => Start::Replay(Replay::Since(*time_ms), Cursors::new(&[])),
        HistoryRange::After(SavedCursor::Topic(position)) => Start::After(*position),
        HistoryRange::After(SavedCursor::Filter(_)) => Start::AfterEach(Cursors::new(&[])),
    };
    broker.turn().work += cursors.len() as u64;
    let subscribe = Subscribe { subscription: SUBSCRIPTION, topic, start, presence: false };
    broker.subscribe_for_page(id, &subscribe, &cursors, needed);
    Ok(())
}
