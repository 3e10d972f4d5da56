//! A message as an event, which all streams of a shard share.

use crate::driver::encoded::is_long;
use crate::driver::long_body::{JsonString, LongBody};
use multibeam_broker::http::{BodyEncoding, Message};
use multibeam_broker::log::topic_log::TopicLog;
use multibeam_broker::turn::{Turn, work};
use multibeam_model::body::SharedBody;
use std::sync::Arc;

const END_OF_DATA: &[u8] = b"\"}\n";

#[derive(Debug, Default)]
pub(super) struct Encoded {
    /// The lines `event` and `data`. If the body is long, they end before it.
    pub(super) lines: Vec<u8>,
    /// Set if the body is long.
    encoding: Option<BodyEncoding>,
    /// A long body, unless it is so large that the log shares it.
    copy: Option<SharedBody>,
}

impl Encoded {
    /// Makes this the message at an index of a log.
    pub(super) fn set(&mut self, log: &TopicLog, index: u64, turn: &mut Turn) {
        let position = log.position(log.offset(index).expect("the message is in the log"));
        let is_long = is_long(log, index);
        let (_, delivery) = log.message(index).expect("the message is in the log");
        let topic = delivery.topic.unwrap_or(&log.text);
        let metadata = delivery.metadata;
        let body = delivery.body;
        self.lines.clear();
        self.lines.extend_from_slice(b"event: message\ndata: ");
        let encoding =
            Message { topic, partition: log.partition, position, metadata, body }.write_head(&mut self.lines);
        self.encoding = is_long.then_some(encoding);
        self.copy = (is_long && log.large_body(index).is_none()).then(|| Arc::new(body.to_vec()));
        if !is_long {
            encoding.write(body, &mut self.lines);
            self.lines.extend_from_slice(END_OF_DATA);
        }
        turn.work += work::MESSAGE + work::of_parsed(self.lines.len()) + work::of_bytes(body.len());
    }

    /// The body that the stream still has to write in pieces, or `None` if `lines` has the whole message. The
    /// arguments are those of [`Encoded::set`].
    pub(super) fn long_body(&self, log: &TopicLog, index: u64) -> Option<LongBody> {
        let encoding = self.encoding?;
        let body =
            self.copy.as_ref().or_else(|| log.large_body(index)).expect("the body is copied or shared");
        let position = log.position(log.offset(index).expect("the message is in the log"));
        let json = JsonString { encoding, partition: log.partition, position };
        let mut long = LongBody::escaped(Arc::clone(body), json);
        long.suffix.extend_from_slice(END_OF_DATA);
        Some(long)
    }
}
