//! [`Replies`]: encoded replies and pushes that wait for the socket. Publications never wait here, and do not
//! overtake what does.

use multibeam_wire::centrifuge::{Event, Push, Reply, Response, encode};
use std::collections::VecDeque;

/// No command is read while this many bytes wait. Only the commands in progress, and the ends of
/// subscriptions, can add to them then.
const BYTES_MAX: usize = 32 << 10;

#[derive(Debug, Default)]
pub(super) struct Replies {
    records: VecDeque<Vec<u8>>,
    bytes: usize,
}

impl Replies {
    /// Queues the reply to a command, and returns its size.
    pub(super) fn reply(&mut self, command: u32, response: Response) -> usize {
        let mut record = Vec::new();
        encode(&Reply { id: command, response: Some(response) }, &mut record);
        let bytes = record.len();
        self.bytes += record.capacity();
        self.records.push_back(record);
        bytes
    }

    pub(super) fn push(&mut self, channel: &str, event: Event) {
        let no_command = 0;
        self.reply(no_command, Response::Push(Push { channel: channel.to_owned(), event: Some(event) }));
    }

    pub(super) fn first(&self) -> Option<&[u8]> {
        self.records.front().map(Vec::as_slice)
    }

    pub(super) fn pop(&mut self) -> Option<Vec<u8>> {
        let record = self.records.pop_front()?;
        self.bytes -= record.capacity();
        if self.records.is_empty() {
            self.records.shrink_to(4);
        }
        Some(record)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub(super) const fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes + self.records.capacity() * size_of::<Vec<u8>>()
    }

    pub(super) fn invariants(&self) {
        assert_eq!(self.bytes, self.records.iter().map(Vec::capacity).sum::<usize>());
    }
}
