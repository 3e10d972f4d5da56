//! Recent messages as events. All streams of a shard share them, so a broadcast is encoded once.
//!
//! A long body can take six times its length as JSON. It is kept as it is, and each stream escapes only the
//! pieces that its socket has room for.

use crate::broker::base::body::{SharedBody, UnsentBody};
use crate::broker::base::{Turn, work};
use crate::broker::log::topic_log::TopicLog;
use crate::class::PartitionId;
use crate::http::{BodyEncoding, Message};
use multibeam_wire::Position;
use std::sync::Arc;

/// The longest stored message that is encoded as a whole, and the piece of a longer body that is encoded at
/// once.
const PIECE_BYTES: usize = 3 * 1024;

/// Short messages that are remembered. They take at most 2 MiB. Of the long ones, only the last is
/// remembered.
const SHORT_MAX: usize = 64;

const END_OF_DATA: &[u8] = b"\"}\n";

#[derive(Debug, Default)]
pub(super) struct EncodedMessages {
    /// By offset and partition, followed by the long message. Empty until it is needed.
    slots: Vec<Encoded>,
}

#[derive(Debug, Default)]
pub(super) struct Encoded {
    key: Option<(PartitionId, Position)>,
    /// The lines `event` and `data`. If the body is long, they end before it.
    pub(super) lines: Vec<u8>,
    /// Set if the body is long.
    encoding: Option<BodyEncoding>,
    /// A long body, unless it is so large that the log shares it.
    copy: Option<SharedBody>,
}

/// The unwritten part of an event with a long body.
#[derive(Debug)]
pub(super) struct LongBody {
    pub(super) body: UnsentBody,
    encoding: BodyEncoding,
    /// What follows the line `data`.
    pub(super) last_lines: Vec<u8>,
}

impl EncodedMessages {
    /// The message at an index of a log. It is encoded unless its slot of the cache has it already, and then
    /// replaces what was there.
    pub(super) fn get(&mut self, log: &TopicLog, index: u64, turn: &mut Turn) -> &Encoded {
        let position = log.position(log.offset(index).expect("the message is in the log"));
        let is_long = log.frame_len(index) > PIECE_BYTES;
        // Consecutive messages get consecutive slots. The partition shifts them, so that equal offsets of
        // different partitions do not collide.
        let spread = position.offset.0.wrapping_add(u64::from(log.partition.number()) * 17);
        self.slots.resize_with(SHORT_MAX + 1, Encoded::default);
        let slot = &mut self.slots[if is_long { SHORT_MAX } else { (spread % SHORT_MAX as u64) as usize }];
        let key = (log.partition, position);
        if slot.key != Some(key) {
            slot.key = Some(key);
            let (_, delivery) = log.message(index).expect("the message is in the log");
            let topic = delivery.topic.unwrap_or(&log.text);
            let metadata = delivery.metadata;
            let body = delivery.body;
            slot.lines.clear();
            slot.lines.extend_from_slice(b"event: message\ndata: ");
            let encoding = Message { topic, partition: log.partition, position, metadata, body }
                .write_head(&mut slot.lines);
            slot.encoding = is_long.then_some(encoding);
            slot.copy = (is_long && log.large_body(index).is_none()).then(|| Arc::new(body.to_vec()));
            if !is_long {
                encoding.write(body, &mut slot.lines);
                slot.lines.extend_from_slice(END_OF_DATA);
            }
            turn.work += work::MESSAGE + work::of_parsed(slot.lines.len()) + work::of_bytes(body.len());
        }
        slot
    }
}

impl Encoded {
    /// The body that the stream still has to write in pieces, or `None` if `lines` has the whole message. The
    /// arguments are those of [`EncodedMessages::get`].
    pub(super) fn long_body(&self, log: &TopicLog, index: u64) -> Option<LongBody> {
        let encoding = self.encoding?;
        let body =
            self.copy.as_ref().or_else(|| log.large_body(index)).expect("the body is copied or shared");
        Some(LongBody { body: UnsentBody::new(Arc::clone(body)), encoding, last_lines: Vec::new() })
    }
}

impl LongBody {
    /// Writes the next piece. Returns true if that completes the event.
    pub(super) fn write_piece(&mut self, out: &mut Vec<u8>, turn: &mut Turn) -> bool {
        let before = out.len();
        self.encoding.write(self.body.take_piece(PIECE_BYTES), out);
        turn.work += work::of_parsed(out.len() - before);
        let is_complete = self.body.rest().is_empty();
        if is_complete {
            out.extend_from_slice(END_OF_DATA);
            out.extend_from_slice(&self.last_lines);
        }
        is_complete
    }
}
