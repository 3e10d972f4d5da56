//! Counters of the link thread for `/metrics`.

use multibeam_rings::Counter;

/// Written by the link thread alone.
#[derive(Debug, Default)]
pub struct LinkCounters {
    messages_sent: Counter,
    bytes_sent: Counter,
    messages_received: Counter,
    bytes_received: Counter,
}

/// Messages between the home shards of different nodes since the start. Bytes include the prefixes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkTraffic {
    pub messages_sent: u64,
    pub bytes_sent: u64,
    pub messages_received: u64,
    pub bytes_received: u64,
}

impl LinkCounters {
    #[must_use]
    pub fn load(&self) -> LinkTraffic {
        LinkTraffic {
            messages_sent: self.messages_sent.load(),
            bytes_sent: self.bytes_sent.load(),
            messages_received: self.messages_received.load(),
            bytes_received: self.bytes_received.load(),
        }
    }

    pub(super) fn sent(&self, messages: u64, bytes: u64) {
        self.messages_sent.add(messages);
        self.bytes_sent.add(bytes);
    }

    pub(super) fn received(&self, bytes: u64) {
        self.messages_received.add(1);
        self.bytes_received.add(bytes);
    }
}
