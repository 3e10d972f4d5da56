//! [`JsonPage`]: the sink that collects a page of history, and writes it as JSON.

use multibeam_broker::commands::call::{HISTORY_BYTES_MAX, HistoryRange, HistoryRequest};
use multibeam_broker::commands::json_page::PageJson;
use multibeam_broker::http::{Event, Message, put, write_history_since};
use multibeam_broker::subscription::delivery::{Blocked, Offered, Sink};
use multibeam_broker::subscription::lookahead::Gap;
use multibeam_broker::subscription::outgoing::{CursorView, Outgoing};
use multibeam_broker::turn::work;
use multibeam_model::class::PartitionId;
use multibeam_wire::page::{self, Direction, Item, Limits, Page, Source};
use multibeam_wire::{self as wire, ErrorCode, GapReason, Position, SavedCursor, TopicFilter};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The usual size of a message in JSON, without its body.
const FIELDS_BYTES: usize = 192;

/// Its times are in milliseconds since 1970, and each message is kept as JSON.
#[derive(Debug)]
pub(super) struct JsonPage {
    page: Page<u64, PageJson, GapReason>,
}

const fn partition_of(cursor: &CursorView<'_>) -> wire::PartitionId {
    wire::PartitionId(cursor.log.partition.number())
}

impl JsonPage {
    /// Begins the page for the subscription of a client. Fails if one of its partitions is out of reach, and
    /// so has not started.
    pub(super) fn new(request: &HistoryRequest, out: &Outgoing<'_>) -> Result<Self, ErrorCode> {
        let sources = Self::sources(request, out)?;
        let direction = match request.range {
            HistoryRange::Newest | HistoryRange::Before(_) => Direction::Backwards,
            HistoryRange::Oldest | HistoryRange::Since(_) | HistoryRange::After(_) | HistoryRange::End => {
                Direction::Forwards
            }
        };
        let limits = Limits {
            since: if let HistoryRange::Since(time_ms) = request.range { time_ms } else { 0 },
            messages_max: request.limit as usize,
            bytes_max: HISTORY_BYTES_MAX,
        };
        Ok(Self { page: Page::new(direction, limits, &sources) })
    }

    /// Replaces what the page has of the partitions of a further subscription.
    pub(super) fn read_anew(
        &mut self,
        request: &HistoryRequest,
        out: &Outgoing<'_>,
    ) -> Result<(), ErrorCode> {
        self.page.read_anew(&Self::sources(request, out)?);
        Ok(())
    }

    fn sources(request: &HistoryRequest, out: &Outgoing<'_>) -> Result<Vec<Source>, ErrorCode> {
        let mut sources = Vec::new();
        for cursor in out.cursors() {
            let started = out.started(cursor.sub).ok_or(ErrorCode::Offline)?;
            let partition = partition_of(&cursor);
            // Each partition is read from the start of its cursor to its present end offset, or to the bound
            // of a request that reads backwards.
            let source = Source::new(partition, started.from, started.head);
            sources.push(match &request.range {
                HistoryRange::Before(SavedCursor::Topic(bound)) => {
                    source.before(Some(*bound), [].into_iter(), started.has_gap)
                }
                HistoryRange::Before(SavedCursor::Filter(bounds)) => {
                    source.before(bounds.get(&partition).copied(), bounds.values().copied(), started.has_gap)
                }
                HistoryRange::Newest
                | HistoryRange::Oldest
                | HistoryRange::Since(_)
                | HistoryRange::After(_) => source,
                // This request only wants the cursor, so its range is empty.
                HistoryRange::End => Source::new(partition, started.from, started.from),
            });
        }
        Ok(sources)
    }

    /// Whether no partition has to be read any further.
    pub(super) fn is_complete(&self) -> bool {
        self.page.reading().next().is_none()
    }

    /// The partitions that have to be read further, in the order of their numbers.
    pub(super) fn reading(&self) -> impl Iterator<Item = PartitionId> {
        self.page.reading().map(|partition| PartitionId::from_number(partition.0))
    }

    /// See [`Page::too_short`].
    pub(super) fn too_short(&self, asked: u32) -> BTreeSet<PartitionId> {
        self.page.too_short(asked as usize).map(|partition| PartitionId::from_number(partition.0)).collect()
    }

    /// The response to `request`, as JSON. It has the events, the cursor with which the caller continues, and
    /// whether there is more. Large bodies are only referred to, and are encoded later.
    pub(super) fn finish(self, request: &HistoryRequest) -> PageJson {
        let topic = request.topic.as_str();
        let page = self.page.finish();
        let page = if TopicFilter::has_wildcard(topic) { page.with_ranges() } else { page };
        let cursor = if TopicFilter::has_wildcard(topic) {
            SavedCursor::of_filter(page.next).ok()
        } else {
            page.next.into_values().next().map(SavedCursor::Topic)
        };
        let cursor = cursor.map_or_else(|| "null".to_owned(), |cursor| format!("\"{cursor}\""));
        if request.range == HistoryRange::End {
            return PageJson { json: format!("{{\"cursor\":{cursor}}}\n").into_bytes(), bodies: Vec::new() };
        }
        let mut out = PageJson { json: br#"{"events":["#.to_vec(), bodies: Vec::new() };
        out.json.reserve(page.bytes.min(HISTORY_BYTES_MAX) + page.items.len());
        for (index, (partition, item)) in page.items.into_iter().enumerate() {
            if index > 0 {
                out.json.push(b',');
            }
            match item {
                Item::Message(message) => out.append(message),
                Item::Gap(page::Gap { from, to, reason }) => {
                    let partition = PartitionId::from_number(partition.0);
                    Event::Gap { topic, partition, from, to, reason: reason.label() }.write(&mut out.json);
                }
            }
        }
        put(&mut out.json, format_args!("],\"cursor\":{cursor},\"more\":{}", page.has_more));
        write_history_since(page.generation, &mut out.json);
        out.json.extend_from_slice(b"}\n");
        out.json.shrink_to_fit();
        out
    }
}

impl Sink for JsonPage {
    fn gap(&mut self, _from: &mut Outgoing<'_>, source: &CursorView<'_>, gap: Gap) -> Result<(), Blocked> {
        self.page.add_gap(
            partition_of(source),
            page::Gap { from: gap.from, to: gap.through, reason: gap.reason },
            gap.to,
        );
        Ok(())
    }

    fn message(
        &mut self,
        from: &mut Outgoing<'_>,
        source: &CursorView<'_>,
        message: Offered<'_>,
    ) -> Result<(), Blocked> {
        let (_, delivery) = message.decode();
        let position = message.position();
        // The page calls the closure only for a message that it keeps, so no other one is encoded or counted
        // as work.
        let mut json_bytes = 0;
        self.page.add_message(partition_of(source), position, delivery.metadata.time_ms, || {
            let mut out = PageJson::default();
            out.json.reserve(FIELDS_BYTES + delivery.body.len() + delivery.body.len() / 4);
            let large = message.log().large_body(message.index());
            let message = Message {
                topic: delivery.topic.unwrap_or(&message.log().text),
                partition: source.log.partition,
                position,
                metadata: delivery.metadata,
                body: delivery.body,
            };
            // The page refers to a large body instead of encoding it, which would take this shard too long.
            if let Some(body) = large {
                message.write_fields(&mut out.json);
                out.push_body(Arc::clone(body));
                out.json.push(b'}');
            } else {
                Event::Message(message).write(&mut out.json);
            }
            out.json.shrink_to_fit();
            json_bytes = out.json.len();
            let bytes_max = out.bytes_max();
            (out, bytes_max)
        });
        from.turn_mut().work += work::of_parsed(json_bytes);
        Ok(())
    }

    fn progress(&mut self, _from: &mut Outgoing<'_>, source: &CursorView<'_>, to: Position) {
        self.page.add_progress(partition_of(source), to);
    }
}
