//! Model of a correct cluster with one node: two partitions that outlive connections, and the node's side of
//! the current connection. Nothing is evicted; gaps are reported when the schedule says so.

use crate::support::{ClientFrame, Node, TOPIC_PARTITION, at, channel};
use multibeam_client::{PartitionId, Position, Receipt, Start};
use multibeam_wire::{
    self as wire, ChannelId, Delivery, Gap, GapReason, Header, KeyResult, Metadata, Offset, Part, Payload,
};
use multibeam_wire::{Seq, SubscriptionId};
use std::collections::BTreeMap;

pub(crate) const PARTITIONS: u32 = 2;

/// Longest body.
pub(crate) const BODY_BYTES_MAX: u16 = 3_000;
/// Longest payload of a delivery.
const DELIVERY_BYTES_MAX: u32 = 3_100;

/// Receive window of the node in units of 1 KiB.
pub(crate) const NODE_WINDOW: u16 = 3;
/// Receive window of the client.
pub(crate) const CLIENT_WINDOW_BYTES: u32 = 4_096;

/// Maximum number of producer sequence numbers in flight, unless a single publish has more.
pub(crate) const NUMBERS_MAX: usize = 8;

/// Topics are `t.0` to `t.3`.
pub(crate) fn partition_of(topic: &str) -> u32 {
    u32::from(topic.as_bytes()[2] - b'0') % PARTITIONS
}

#[derive(Clone, Debug)]
pub(crate) struct Stored {
    pub(crate) number: u64,
    pub(crate) topic: String,
    pub(crate) body: Vec<u8>,
}

/// Stored messages of each partition; the offset is the index + 1.
#[derive(Default)]
pub(crate) struct Log {
    pub(crate) partitions: [Vec<Stored>; PARTITIONS as usize],
    receipts_by_number: BTreeMap<u64, Receipt>,
}

impl Log {
    /// Stores a message once, and checks that numbers of a topic grow.
    fn store(&mut self, number: u64, retry: bool, topic: &str, body: &[u8]) -> Receipt {
        let partition = partition_of(topic);
        let stored = &mut self.partitions[partition as usize];
        if let Some(receipt) = self.receipts_by_number.get(&number) {
            assert!(retry, "{number} was repeated without a retry generation");
            let message = &stored[usize::try_from(receipt.position.offset.0).unwrap() - 1];
            assert_eq!((message.topic.as_str(), message.body.as_slice()), (topic, body));
            return *receipt;
        }
        let before = stored.iter().rev().find(|before| before.topic == topic);
        assert!(before.is_none_or(|before| before.number < number), "{number} is out of order");
        stored.push(Stored { number, topic: topic.to_owned(), body: body.to_vec() });
        let receipt =
            Receipt { partition: PartitionId(partition), position: at(stored.len() as u64), replicas: 1 };
        self.receipts_by_number.insert(number, receipt);
        receipt
    }

    /// How many messages have this body.
    pub(crate) fn count(&self, body: &[u8]) -> usize {
        self.partitions.iter().flatten().filter(|stored| stored.body == body).count()
    }
}

/// A request that was not yet acknowledged.
enum Request {
    Subscription,
    Publish {
        number: u64,
        retry: bool,
        has_keys: bool,
        topics: Vec<String>,
        body: Vec<u8>,
        bytes: usize,
        receipts: Vec<Receipt>,
    },
}

/// Position of a subscription in one partition.
struct Subscriber {
    id: SubscriptionId,
    channel: ChannelId,
    partition: u32,
    /// `None` for the filter, which matches everything.
    topic: Option<String>,
    cursor: u64,
}

impl Subscriber {
    /// The next message after the cursor, with its offset.
    fn next<'a>(&self, log: &'a Log) -> Option<(u64, &'a Stored)> {
        let stored = log.partitions[self.partition as usize].iter().enumerate();
        let mut later =
            stored.map(|(at, stored)| (at as u64 + 1, stored)).skip(usize::try_from(self.cursor).unwrap());
        later.find(|(_, stored)| self.topic.as_ref().is_none_or(|topic| *topic == stored.topic))
    }
}

/// The node's side of a connection.
pub(crate) struct Link {
    pub(crate) node: Node,
    pub(crate) to_node: Vec<u8>,
    pub(crate) to_client: Vec<u8>,
    requests: Vec<Request>,
    subscribers: Vec<Subscriber>,
}

impl Link {
    pub(crate) fn new() -> Self {
        let mut node = Node::new();
        node.window = NODE_WINDOW;
        node.interval_ms = u32::MAX;
        Self {
            node,
            to_node: Vec::new(),
            to_client: Vec::new(),
            requests: Vec::new(),
            subscribers: Vec::new(),
        }
    }

    pub(crate) fn carry_to_node(&mut self, bytes: usize, log: &Log) {
        let bytes: Vec<_> = self.to_node.drain(..bytes.min(self.to_node.len())).collect();
        for (header, received) in self.node.receive(&bytes) {
            self.take(&header, received, log);
        }
    }

    fn take(&mut self, header: &Header, received: ClientFrame, log: &Log) {
        match received {
            ClientFrame::Hello { .. } => {
                let bytes = self.node.welcome();
                self.to_client.extend(bytes);
            }
            ClientFrame::Subscribe { id, topic, start } => {
                self.requests.push(Request::Subscription);
                self.subscribe(id, &topic, &start, log);
            }
            ClientFrame::Token(_) => panic!("the model has no token"),
            ClientFrame::Unsubscribe(id) => {
                self.requests.push(Request::Subscription);
                self.subscribers.retain(|subscriber| subscriber.id != id);
            }
            ClientFrame::Publish { number, topic, keys, retry_of, body, .. } => {
                let topics = match keys.as_slice() {
                    [] => vec![topic],
                    keys => keys.iter().map(|key| topic.replace('*', key)).collect(),
                };
                let (bytes, retry) = (usize::from(header.len), retry_of.is_some());
                self.requests.push(Request::Publish {
                    number,
                    retry,
                    has_keys: !keys.is_empty(),
                    topics,
                    body,
                    bytes,
                    receipts: Vec::new(),
                });
                self.check_bounds();
            }
            ClientFrame::Bye(code) => panic!("BYE {code}"),
            ClientFrame::Body(_) => panic!("the model has no large messages"),
            ClientFrame::Join(_) => panic!("the model has no groups"),
            ClientFrame::Replay(..) => panic!("the model has no replays"),
            ClientFrame::Ping | ClientFrame::Ack | ClientFrame::WindowUpdate => {}
        }
    }

    /// Checks window and number limits for all requests without an answer.
    fn check_bounds(&self) {
        let publishes = || {
            self.requests.iter().filter_map(|request| match request {
                Request::Publish { bytes, topics, .. } => Some((*bytes, topics.len())),
                Request::Subscription => None,
            })
        };
        if publishes().count() > 1 {
            let bytes: usize = publishes().map(|(bytes, _)| bytes).sum();
            let numbers: usize = publishes().map(|(_, numbers)| numbers).sum();
            assert!(bytes <= usize::from(NODE_WINDOW) * 1024, "{bytes} bytes are more than the window");
            assert!(numbers <= NUMBERS_MAX, "{numbers} numbers in flight");
        }
    }

    fn subscribe(&mut self, id: SubscriptionId, topic: &str, start: &Start, log: &Log) {
        let Start::After(cursor) = start else { panic!("{start:?}") };
        let subscriber = |partition, channel, topic, position: Position| Subscriber {
            id,
            channel,
            partition,
            topic,
            cursor: position.offset.0,
        };
        let subscribers: Vec<_> = match cursor.position() {
            Some(position) => {
                vec![subscriber(partition_of(topic), channel(id), Some(topic.to_owned()), position)]
            }
            None => {
                let channel = |partition| ChannelId(10_000 + id.0 * PARTITIONS + partition);
                cursor.parts().map(|(part, at)| subscriber(part.0, channel(part.0), None, at)).collect()
            }
        };
        let parts: Vec<_> = subscribers.iter().map(|it| part(it, log)).collect();
        let bytes = self.node.subscribed_to(id, &parts);
        self.to_client.extend(bytes);
        self.subscribers.extend(subscribers);
    }

    /// Stores one message of the oldest request. Acknowledges the request when it is complete.
    pub(crate) fn store_one(&mut self, log: &mut Log) {
        let mut keys = false;
        let done = match self.requests.first_mut() {
            None => return,
            Some(Request::Subscription) => Vec::new(),
            Some(Request::Publish { number, retry, has_keys, topics, body, receipts, .. }) => {
                let next = receipts.len();
                receipts.push(log.store(*number + next as u64, *retry, &topics[next], body));
                if receipts.len() < topics.len() {
                    return;
                }
                keys = *has_keys;
                std::mem::take(receipts)
            }
        };
        self.requests.remove(0);
        let seq = self.node.ack.next();
        let result = |it: &Receipt| KeyResult::Stored {
            partition: it.partition.0,
            position: it.position,
            replicas: it.replicas,
        };
        let wire_receipt = |it: &Receipt| wire::Receipt {
            seq: Seq(seq.0),
            count: 1,
            partition: it.partition.0,
            position: it.position,
            replicas: it.replicas,
        };
        let bytes = match done.as_slice() {
            [] => self.node.acks(seq.0),
            [receipt] if !keys => self.node.acks_with(seq.0, &[wire_receipt(receipt)]),
            receipts => {
                let results: Vec<_> = receipts.iter().map(result).collect();
                self.node.acks_keys(seq.0, seq.0, &results)
            }
        };
        self.to_client.extend(bytes);
    }

    /// Sends a subscriber its next message, or reports it as a gap.
    pub(crate) fn deliver_one(&mut self, which: usize, gap: bool, log: &Log) {
        let count = self.subscribers.len();
        let Some(subscriber) =
            (0..count).map(|n| (which + n) % count).find(|&n| self.subscribers[n].next(log).is_some())
        else {
            return;
        };
        let subscriber = &mut self.subscribers[subscriber];
        let Some((offset, stored)) = subscriber.next(log) else { return };
        let (from, channel) = (subscriber.cursor, subscriber.channel);
        let payload = if gap {
            Payload::Gap(Gap {
                channel,
                from: at(from),
                to: at(offset),
                reason: GapReason::Overflow,
                through: None,
            })
        } else {
            let Node { last_sent, acked_by_client, client_window, .. } = self.node;
            let in_flight = acked_by_client.distance(last_sent).cast_unsigned();
            // Assume the maximum length for each, which stays within the window.
            let capacity = u32::from(client_window) * 1024;
            if capacity == 0 || (in_flight > 0 && (in_flight + 1) * DELIVERY_BYTES_MAX > capacity) {
                return;
            }
            let topic = subscriber.topic.is_none().then_some(stored.topic.as_str());
            let (position, prev) = (at(offset), Offset(from));
            let body = stored.body.as_slice();
            Payload::Delivery(Delivery {
                channel,
                position,
                prev,
                skipped: false,
                topic,
                metadata: Metadata::default(),
                body,
            })
        };
        subscriber.cursor = offset;
        let bytes = self.node.frame(&payload);
        self.to_client.extend(bytes);
    }
}

fn part(subscriber: &Subscriber, log: &Log) -> Part {
    let head = log.partitions[subscriber.partition as usize].len() as u64;
    let partition = if subscriber.topic.is_some() { TOPIC_PARTITION } else { subscriber.partition };
    Part {
        channel: subscriber.channel,
        partition,
        from: at(subscriber.cursor),
        head: at(head),
        count: head - subscriber.cursor,
        gap: false,
        waits: false,
    }
}
