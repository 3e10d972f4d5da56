//! [`EncodedMessages`]: recent messages in the form of one protocol. All its connections on a shard share
//! them, so a broadcast is encoded once.

use multibeam_broker::log::topic_log::TopicLog;
use multibeam_model::class::PartitionId;
use multibeam_wire::Position;

/// The longest stored message that a protocol may keep with its body.
pub(crate) const SHORT_BYTES_MAX: usize = 3 * 1024;

/// Short messages that are remembered. They take at most 2 MiB. Of the long ones, only the last is
/// remembered.
const SHORT_MAX: usize = 64;

/// See the module's documentation. `T` is the encoded form.
#[derive(Debug, Default)]
pub(crate) struct EncodedMessages<T> {
    /// By offset and partition, followed by the long message. Empty until it is needed.
    slots: Vec<Slot<T>>,
}

#[derive(Debug, Default)]
struct Slot<T> {
    key: Option<(PartitionId, Position)>,
    encoded: T,
}

/// Whether the message at an index of a log exceeds [`SHORT_BYTES_MAX`].
#[inline]
pub(crate) fn is_long(log: &TopicLog, index: u64) -> bool {
    log.frame_len(index) > SHORT_BYTES_MAX
}

impl<T: Default> EncodedMessages<T> {
    /// The message at an index of a log. Unless its slot has it already, `encode` has to overwrite the
    /// message that is there, whose buffers it can use again.
    #[inline]
    pub(crate) fn get(&mut self, log: &TopicLog, index: u64, encode: impl FnOnce(&mut T)) -> &T {
        let position = log.position(log.offset(index).expect("the message is in the log"));
        // Consecutive messages get consecutive slots. The partition shifts them, so that equal offsets of
        // different partitions do not collide.
        let spread = position.offset.0.wrapping_add(u64::from(log.partition.number()) * 17);
        let at = if is_long(log, index) { SHORT_MAX } else { (spread % SHORT_MAX as u64) as usize };
        if self.slots.is_empty() {
            self.slots.resize_with(SHORT_MAX + 1, Slot::default);
        }
        let slot = &mut self.slots[at];
        let key = Some((log.partition, position));
        if slot.key != key {
            slot.key = key;
            encode(&mut slot.encoded);
        }
        &slot.encoded
    }
}
