//! Input of a PUBLISH that does not fit into the buffer of the event loop. It is collected as an upload, and
//! then decoded as a whole.

use super::Mqtt;
use super::input::PACKET_BYTES_MAX;
use crate::driver::protocol::Received;
use multibeam_broker::config::ShardConfig;
use multibeam_broker::turn::work;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::limits::HEADERS_BYTES_MAX;
use multibeam_wire::mqtt::{Packet, Violation, decode, publish_length, publish_topic, reason};
use multibeam_wire::{Direction, Step};

/// Space in a packet for its topic and its properties.
const OVERHEAD_BYTES: usize = 2 * HEADERS_BYTES_MAX;

/// The beginning of a packet that has any valid topic in it.
const HEAD_BYTES: usize = 1024;

/// The longest PUBLISH of a client.
pub(super) fn publish_bytes_max(config: &ShardConfig) -> usize {
    (config.message_bytes_max + OVERHEAD_BYTES).max(PACKET_BYTES_MAX)
}

impl Mqtt<'_> {
    /// The length of the large packet that `input` begins or continues, if it does.
    #[inline]
    pub(super) fn large_packet_length(&self, id: ConnectionId, input: &[u8]) -> Option<usize> {
        let start = self.broker.upload(id).map_or(input, |upload| &upload.bytes);
        // Nothing large is buffered for a client that is not accepted yet. The decoder refuses its packet
        // instead.
        publish_length(start)
            .filter(|length| *length > PACKET_BYTES_MAX && self.state[id.slot].is_acknowledged)
    }

    /// Takes input for a packet of this length, and handles the packet once it is complete.
    ///
    /// The result has the bytes of `input` that are `used`. Its `needed` is above 0 if the caller has to wait
    /// for more input, and 0 if the packet was handled, refused or halted.
    pub(super) fn receive_large(
        &mut self,
        id: ConnectionId,
        input: &[u8],
        length: usize,
        now: Time,
    ) -> Received {
        let missing = length - self.broker.upload(id).map_or(0, |upload| upload.length);
        // The length is checked before the first byte of the packet is kept.
        if missing == length && length > publish_bytes_max(&self.broker.turn().config) {
            return self.refuse_large(id, input, length);
        }
        if !input.is_empty() {
            self.connection(id).received_at = now;
            // The bytes are charged to the user, and the connection is closed if that has no memory for them.
            self.broker.add_to_upload(id, &input[..missing.min(input.len())], length, now);
        }
        if input.len() < missing || !self.client(id).accepts_input() {
            // The upload holds the bytes so far, so any further byte is of use.
            return Received { used: input.len(), needed: 1 };
        }
        let mut upload = self.broker.take_upload(id).expect("the packet is complete");
        let is_handled =
            match decode(&upload.bytes, self.state[id.slot].terms.version, Direction::ToNode, length) {
                Ok(Step::Frame(packet, _)) => self.handle_large(id, &packet, length, now),
                Ok(Step::Partial(_)) => unreachable!("the packet is complete"),
                Err(violation) => {
                    self.reject(id, violation);
                    true
                }
            };
        if is_handled {
            self.broker.finish_upload(id, &upload);
            return Received { used: missing, needed: 0 };
        }
        // The last byte stays in the input, so that the event loop passes it again when the connection is
        // resumed.
        upload.bytes.pop();
        upload.length -= 1;
        self.broker.put_upload_back(id, upload);
        Received { used: missing - 1, needed: 0 }
    }

    /// Handles a complete large packet, of which only the payload may be large. Returns false if the packet
    /// was halted, and has to be passed again.
    fn handle_large(&mut self, id: ConnectionId, packet: &Packet<'_>, length: usize, now: Time) -> bool {
        let payload = if let Packet::Publish(publish) = packet { publish.payload.len() } else { 0 };
        self.broker.turn().work += work::FRAME + work::of_parsed(length - payload);
        if length - payload > PACKET_BYTES_MAX {
            let detail = "the properties of a message are too long";
            self.reject(id, Violation { reason: reason::PACKET_TOO_LARGE, detail });
            return true;
        }
        self.handle_packet(id, packet, now).is_ok()
    }

    /// Refuses a packet whose `length` exceeds the limit. It closes the connection as soon as the topic of
    /// the packet is known for the log, and asks for more input until then.
    fn refuse_large(&mut self, id: ConnectionId, input: &[u8], length: usize) -> Received {
        let topic = publish_topic(input);
        if topic.is_none() && input.len() < HEAD_BYTES {
            return Received { used: 0, needed: input.len() + 1 };
        }
        self.broker.report_too_large(id, topic.unwrap_or_default(), length);
        let detail = "a message exceeds the limit message_bytes_max of the server";
        self.reject(id, Violation { reason: reason::PACKET_TOO_LARGE, detail });
        Received { used: 0, needed: 0 }
    }
}
