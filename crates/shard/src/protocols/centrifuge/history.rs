//! [`History`]: one page of the history of a channel, while a temporary subscription reads it.

use super::codes::final_error;
use multibeam_broker::subscription::delivery::Offered;
use multibeam_broker::subscription::lookahead::Gap;
use multibeam_broker::subscription::outgoing::Started;
use multibeam_wire::centrifuge::{
    ClientInfo, Error, GAP_TAG, HistoryRequest, HistoryResult, Publication, epoch_of, error, position_of,
};
use multibeam_wire::limits::RECENT_MAX;
use multibeam_wire::page::{self, Direction, Item, Limits, Page, Source};
use multibeam_wire::{Cursor, Cursors, GapReason, Offset, PartitionId, Position, Replay, Start};

/// A page takes no further message once it has this many bytes. Some SDKs accept no WebSocket message of more
/// than 1 MiB.
const PAGE_BYTES_MAX: usize = 512 << 10;

/// The memory of a message in a page apart from its texts, and that of each of its tags.
const PUBLICATION_BYTES: usize = 256;
const TAG_BYTES: usize = 256;

/// A topic has only one partition at a time, and keeps its positions in a split.
const PARTITION: PartitionId = PartitionId(0);

#[derive(Debug)]
pub(super) struct History {
    range: Range,
    /// The position that the client has named, whose epoch has to be that of the topic.
    since: Option<Position>,
    limit: u32,
    /// The newest position and the page, once the subscription has started. Positions alone order the page,
    /// so its messages need no times.
    reading: Option<(Position, Page<(), Publication, GapReason>)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Range {
    /// Only the newest position.
    Empty,
    Oldest,
    After(Position),
    Newest,
    /// Backwards from this position, which is included.
    UpTo(Position),
}

fn lost_position() -> Error {
    let message = "the messages after this position are gone, or it has another epoch; read without since";
    final_error(error::UNRECOVERABLE_POSITION, message)
}

/// The SDKs for Swift, Java and Dart drop the tags of a page, but they pass `chan_info` on.
fn mark_gap(publication: &mut Publication, reason: Option<GapReason>) {
    let Some(reason) = reason.map(GapReason::label) else { return };
    publication.tags.insert(GAP_TAG.to_owned(), reason.to_owned());
    publication.info.get_or_insert_default().chan_info = format!(r#"{{"{GAP_TAG}":"{reason}"}}"#).into();
}

impl History {
    pub(super) fn new(request: &HistoryRequest) -> Result<Self, Error> {
        let named = request.since.as_ref().filter(|since| since.offset > 0 || !since.epoch.is_empty());
        let since = named.map(|since| position_of(&since.epoch, since.offset).ok_or_else(lost_position));
        let since = since.transpose()?;
        let limit = u32::try_from(request.limit).map_or(RECENT_MAX, |limit| limit.min(RECENT_MAX));
        let range = match (since, request.reverse) {
            _ if limit == 0 => Range::Empty,
            (Some(since), false) => Range::After(since),
            (None, false) => Range::Oldest,
            (Some(since), true) if since.offset > Offset(1) => Range::UpTo(since.previous()),
            (Some(_), true) => Range::Empty,
            (None, true) => Range::Newest,
        };
        Ok(Self { range, since, limit, reading: None })
    }

    /// How its subscription starts, and the cursor for that.
    pub(super) fn start(&self) -> (Start<'static>, Option<Cursor>) {
        let recent = Start::Replay(Replay::Recent(self.limit), Cursors::new(&[]));
        match self.range {
            Range::Empty => (Start::New, None),
            Range::Oldest => (Start::First, None),
            Range::After(position) => (Start::After(position), None),
            Range::Newest => (recent, None),
            // Reading backwards is a replay from the start of the generation, which ends at the position.
            Range::UpTo(end) => {
                let position = Position { offset: Offset(0), ..end };
                (recent, Some(Cursor { partition: PARTITION.0, position, replay_to: Some(end.offset) }))
            }
        }
    }

    pub(super) fn handle_started(&mut self, started: &Started) {
        // After a split, the subscription continues where it was.
        if self.reading.is_some() {
            return;
        }
        let all = Source::new(PARTITION, started.from, started.head);
        let nothing = Source::new(PARTITION, started.from, started.from);
        let (direction, source) = match self.range {
            _ if self.has_other_epoch(started.head) => (Direction::Forwards, nothing),
            Range::Empty => (Direction::Forwards, nothing),
            Range::Oldest | Range::After(_) => (Direction::Forwards, all),
            Range::Newest => (Direction::Backwards, all),
            Range::UpTo(end) => (Direction::Backwards, all.up_to(end)),
        };
        let limits = Limits { since: (), messages_max: self.limit as usize, bytes_max: PAGE_BYTES_MAX };
        self.reading = Some((started.head, Page::new(direction, limits, &[source])));
    }

    fn has_other_epoch(&self, head: Position) -> bool {
        self.since.is_some_and(|since| since.generation != head.generation)
    }

    fn page(&mut self) -> &mut Page<(), Publication, GapReason> {
        &mut self.reading.as_mut().expect("the answer comes before the deliveries").1
    }

    pub(super) fn handle_gap(&mut self, gap: Gap) {
        self.page().add_gap(PARTITION, page::Gap { from: gap.from, to: gap.to, reason: gap.reason }, gap.to);
    }

    pub(super) fn handle_progress(&mut self, to: Position) {
        self.page().add_progress(PARTITION, to);
    }

    /// Returns how many bytes it has copied.
    pub(super) fn handle_message(&mut self, message: &Offered<'_>) -> usize {
        let mut bytes = 0;
        self.page().add_message(PARTITION, message.position(), (), || {
            let (_, delivery) = message.decode();
            let metadata = delivery.metadata;
            let sender = metadata.sender.map(str::to_owned);
            let publication = Publication {
                data: delivery.body.to_vec(),
                info: sender.map(|user| ClientInfo { client: user.clone(), user, ..ClientInfo::default() }),
                offset: message.position().offset.0,
                tags: metadata.headers.iter().map(|(name, value)| (name.into(), value.into())).collect(),
                time_ms: metadata.time_ms.cast_signed(),
            };
            let texts = metadata.headers.as_bytes().len() + 2 * metadata.sender.map_or(0, str::len);
            bytes = PUBLICATION_BYTES + TAG_BYTES * publication.tags.len() + texts + delivery.body.len();
            (publication, bytes)
        });
        bytes
    }

    pub(super) fn is_complete(&self) -> bool {
        self.reading.as_ref().is_some_and(|(_, page)| page.reading().next().is_none())
    }

    pub(super) fn bytes(&self) -> usize {
        self.reading.as_ref().map_or(0, |(_, page)| page.bytes())
    }

    /// The reply for a complete page. Offsets have holes, so a client could not find the gaps by itself.
    pub(super) fn finish(mut self) -> Result<HistoryResult, Error> {
        let (head, page) = self.reading.take().expect("the page is complete");
        let items = page.finish().items;
        let begins_with_gap = matches!(items.first(), Some((_, Item::Gap(_))));
        if self.has_other_epoch(head) || (begins_with_gap && matches!(self.range, Range::After(_))) {
            return Err(lost_position());
        }
        let mut publications = Vec::with_capacity(items.len());
        let mut gap_before = None;
        for (_, item) in items {
            match item {
                Item::Gap(gap) => gap_before = Some(gap.reason),
                Item::Message(mut publication) => {
                    mark_gap(&mut publication, gap_before.take());
                    publications.push(publication);
                }
            }
        }
        if matches!(self.range, Range::Newest | Range::UpTo(_)) {
            publications.reverse();
            // No later page has this gap, because the client reads away from it.
            if let Some(newest) = publications.first_mut() {
                mark_gap(newest, gap_before);
            }
        }
        Ok(HistoryResult { publications, epoch: epoch_of(head.generation), offset: head.offset.0 })
    }
}
