//! Generates well-formed frames with arbitrary numbers, texts and bodies from the fuzzer's bytes.

use multibeam_wire::limits::{
    ADDRESS_BYTES_MAX, AGENT_BYTES_MAX, BODY_BYTES_MAX, DETAIL_BYTES_MAX, GROUP_BYTES_MAX, KEY_BYTES_MAX,
    RECENT_MAX, SENDER_BYTES_MAX, TOKEN_BYTES_MAX, TOKEN_TOPIC_BYTES_MAX, TOPIC_BYTES_MAX,
};
use multibeam_wire::{
    Addresses, Authorized, Bye, ChannelId, Cursor, Cursors, Delivery, Direction, Features, FrameType, Gap,
    GapReason, Generation, GoAway, Header, Headers, Hello, KeyResult, Keys, Metadata, Offset, Outcome, Part,
    Parts, Payload, Position, ProducerId, Progress, Publish, Receipt, Receipts, Refusal, Reject, Replay,
    Results, Seq, Start, Subscribe, Subscribed, SubscriptionAuthorized, SubscriptionId, SubscriptionToken,
    SystemStart, Topics, Unsubscribed, Welcome, WindowUnit,
};
use std::iter;

/// Limit for the items of a list.
const ITEMS_MAX: u8 = 4;

/// Calls `each` for all frames that the bytes describe.
pub(super) fn frames(bytes: &[u8], direction: Direction, mut each: impl FnMut(&Header, &Payload<'_>)) {
    let mut bytes = Bytes(bytes);
    let mut seq = Seq(bytes.number() as u32);
    let mut ack_seq = Seq(bytes.number() as u32);
    let mut window = 0;
    while !bytes.0.is_empty() {
        let steps = bytes.byte();
        let mut step = |shift: u8| match steps >> shift & 3 {
            3 => bytes.number() as u32,
            small => small.into(),
        };
        seq = seq.plus(step(0));
        ack_seq = ack_seq.plus(step(2));
        if steps & 0x40 != 0 {
            window = bytes.number() as u16;
        }
        let types = FrameType::ALL;
        let frame_type = types[usize::from(bytes.byte()) % types.len()];
        let header = Header { frame_type, seq, ack_seq, window, len: 0 };
        bytes.payload(frame_type, direction, |payload| each(&header, payload));
    }
}

/// The remaining bytes. At the end, numbers are 0 and texts empty.
struct Bytes<'a>(&'a [u8]);

impl<'a> Bytes<'a> {
    fn byte(&mut self) -> u8 {
        self.0.split_off_first().copied().unwrap_or(0)
    }

    fn take(&mut self, len: usize) -> &'a [u8] {
        let (taken, rest) = self.0.split_at(len.min(self.0.len()));
        self.0 = rest;
        taken
    }

    /// One byte for a small number; above, the first byte is the length.
    fn number(&mut self) -> u64 {
        match self.byte() {
            small @ 0..0xF8 => small.into(),
            long => {
                self.take(usize::from(long - 0xF8) + 1).iter().fold(0, |n, byte| n << 8 | u64::from(*byte))
            }
        }
    }

    fn number_u32(&mut self) -> u32 {
        self.number() as u32
    }

    /// Headers, which need not follow the rules for a publish, and a body that fits with them.
    fn content<'b>(&mut self, has_headers: bool, buffer: &'b mut Vec<u8>) -> (Headers<'b>, &'a [u8]) {
        let pair = |bytes: &mut Self| (bytes.text(usize::MAX), bytes.text(usize::MAX));
        let headers = Headers::encode(if has_headers { self.list(pair) } else { Vec::new() }, buffer);
        let len = (self.number() as usize).min(BODY_BYTES_MAX - headers.as_bytes().len());
        (headers, self.take(len))
    }

    /// The next bytes, up to the first that is no UTF-8.
    fn text(&mut self, bytes_max: usize) -> &'a str {
        let len = usize::from(self.byte()).min(bytes_max);
        let taken = self.take(len);
        match std::str::from_utf8(taken) {
            Ok(text) => text,
            Err(error) => std::str::from_utf8(&taken[..error.valid_up_to()]).unwrap_or_default(),
        }
    }

    fn position(&mut self) -> Position {
        Position::new(self.number(), self.number())
    }

    fn list<T>(&mut self, mut item: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..self.byte() % (ITEMS_MAX + 1)).map(|_| item(self)).collect()
    }

    /// A partition above the last one; none if that was the largest.
    fn next_partition(&mut self, last: Option<u32>) -> Option<u32> {
        let step = self.number_u32();
        last.map_or(Some(step), |last| last.checked_add(step.max(1)))
    }

    fn payload(&mut self, frame_type: FrameType, direction: Direction, each: impl FnOnce(&Payload<'_>)) {
        let to_node = direction == Direction::ToNode;
        let payload = match frame_type {
            FrameType::Data if to_node => return self.publish(each),
            FrameType::Data => return self.delivery(each),
            FrameType::Heartbeat => Payload::Heartbeat,
            FrameType::Ack => Payload::Ack,
            FrameType::WindowUpdate => Payload::WindowUpdate,
            FrameType::Ping if to_node => Payload::Ping,
            FrameType::Hello if to_node => Payload::Hello(self.hello()),
            FrameType::Subscribe if to_node => return self.subscribe(each),
            FrameType::Unsubscribe if to_node => Payload::Unsubscribe(SubscriptionId(self.number_u32())),
            FrameType::Welcome if !to_node => {
                let welcome = self.welcome();
                let names_nodes = welcome.features.has(Features::NODES);
                let addresses =
                    if names_nodes { self.list(|bytes| bytes.text(ADDRESS_BYTES_MAX)) } else { Vec::new() };
                let user =
                    if welcome.features.has(Features::TOKEN) { self.text(SENDER_BYTES_MAX) } else { "" };
                return each(&Payload::Welcome(Welcome {
                    addresses: Addresses::new(&addresses),
                    user,
                    ..welcome
                }));
            }
            FrameType::Cursors if to_node => return each(&Payload::Cursors(Cursors::new(&self.cursors()))),
            FrameType::Subscribed if !to_node => {
                let subscription = SubscriptionId(self.number_u32());
                return each(&Payload::Subscribed(Subscribed {
                    subscription,
                    parts: Parts::new(&self.parts()),
                }));
            }
            FrameType::Parts if !to_node => return each(&Payload::Parts(Parts::new(&self.parts()))),
            FrameType::Progress if !to_node => {
                Payload::Progress(Progress { channel: ChannelId(self.number_u32()), to: self.position() })
            }
            FrameType::Gap if !to_node => Payload::Gap(self.gap()),
            FrameType::Error if !to_node => Payload::Error(self.refusal()),
            FrameType::GoAway if !to_node => {
                let reason = self.number() as u16;
                let deadline_ms = self.number_u32();
                let retry_after_ms = self.number_u32();
                let addresses = self.list(|bytes| bytes.text(ADDRESS_BYTES_MAX));
                let addresses = Addresses::new(&addresses);
                return each(&Payload::GoAway(GoAway { reason, deadline_ms, retry_after_ms, addresses }));
            }
            FrameType::Reject if !to_node => {
                let code = self.number() as u16;
                let retry_after_ms = self.number_u32();
                let addresses = self.list(|bytes| bytes.text(ADDRESS_BYTES_MAX));
                let addresses = Addresses::new(&addresses);
                let detail = self.text(DETAIL_BYTES_MAX);
                return each(&Payload::Reject(Reject { code, retry_after_ms, addresses, detail }));
            }
            FrameType::Results if !to_node => {
                let seq = Seq(self.number_u32());
                let first = self.result();
                let results: Vec<_> = iter::once(first).chain(self.list(Self::result)).collect();
                return each(&Payload::Results(Results::new(seq, &results)));
            }
            FrameType::Receipts if !to_node => {
                let first = self.receipt();
                let receipts: Vec<_> = iter::once(first).chain(self.list(Self::receipt)).collect();
                return each(&Payload::Receipts(Receipts::new(&receipts)));
            }
            FrameType::Token if to_node => Payload::Token(self.text(TOKEN_BYTES_MAX)),
            FrameType::SubscriptionToken if to_node => Payload::SubscriptionToken(SubscriptionToken {
                subscription: SubscriptionId(self.number_u32()),
                token: self.text(TOKEN_BYTES_MAX),
            }),
            FrameType::SubscriptionAuthorized if !to_node => {
                Payload::SubscriptionAuthorized(SubscriptionAuthorized {
                    subscription: SubscriptionId(self.number_u32()),
                    valid_ms: self.number_u32(),
                })
            }
            FrameType::Body => Payload::Body(self.content(false, &mut Vec::new()).1),
            FrameType::Unsubscribed if !to_node => Payload::Unsubscribed(Unsubscribed {
                subscription: SubscriptionId(self.number_u32()),
                code: self.number() as u16,
                detail: self.text(DETAIL_BYTES_MAX),
            }),
            FrameType::Authorized if !to_node => {
                let valid_ms = self.number_u32();
                let topics = self.list(|bytes| bytes.text(TOKEN_TOPIC_BYTES_MAX));
                return each(&Payload::Authorized(Authorized { valid_ms, topics: Topics::new(&topics) }));
            }
            FrameType::Bye => {
                Payload::Bye(Bye { code: self.number() as u16, detail: self.text(DETAIL_BYTES_MAX) })
            }
            FrameType::Hello
            | FrameType::Subscribe
            | FrameType::Unsubscribe
            | FrameType::Welcome
            | FrameType::Subscribed
            | FrameType::Gap
            | FrameType::Error
            | FrameType::GoAway
            | FrameType::Reject
            | FrameType::Results
            | FrameType::Receipts
            | FrameType::Token
            | FrameType::Ping
            | FrameType::Progress
            | FrameType::Cursors
            | FrameType::Parts
            | FrameType::SubscriptionToken
            | FrameType::SubscriptionAuthorized
            | FrameType::Unsubscribed
            | FrameType::Authorized => return,
        };
        each(&payload);
    }

    fn publish(&mut self, each: impl FnOnce(&Payload<'_>)) {
        let flags = self.byte();
        let number = self.number();
        let topic = self.text(TOPIC_BYTES_MAX);
        let retry_of = (flags & 1 != 0).then(|| Generation(self.number()));
        let ttl_ms = (flags & 2 != 0).then(|| self.number().min(multibeam_wire::limits::TTL_MS_MAX));
        let keys = if flags & 4 != 0 { self.list(|bytes| bytes.text(KEY_BYTES_MAX)) } else { Vec::new() };
        // The numbers of all keys must fit.
        let number = number.min(u64::MAX - (keys.len() as u64).saturating_sub(1));
        let keys = Keys::new(&keys);
        let is_last_value = flags & 16 != 0;
        let idempotency_key =
            (flags & 32 != 0).then(|| self.text(multibeam_wire::limits::IDEMPOTENCY_KEY_BYTES_MAX));
        let mut buffer = Vec::new();
        let (headers, body) = self.content(flags & 8 != 0, &mut buffer);
        each(&Payload::Publish(Publish {
            number,
            topic,
            keys,
            retry_of,
            ttl_ms,
            idempotency_key,
            headers,
            is_last_value,
            body,
        }));
    }

    fn delivery(&mut self, each: impl FnOnce(&Payload<'_>)) {
        let flags = self.byte();
        let channel = ChannelId(self.number_u32());
        let mut position = self.position();
        let back = self.number();
        position.offset.0 = position.offset.0.max(1);
        let prev = Offset(position.offset.0 - back.clamp(1, position.offset.0));
        let topic = (flags & 2 != 0).then(|| self.text(TOPIC_BYTES_MAX));
        let sender = (flags & 4 != 0).then(|| self.text(SENDER_BYTES_MAX)).filter(|text| !text.is_empty());
        let skipped = flags & 1 != 0;
        let time_ms = self.number();
        let mut buffer = Vec::new();
        let (headers, body) = self.content(flags & 8 != 0, &mut buffer);
        let metadata = Metadata { time_ms, sender, headers, is_last_value: flags & 16 != 0 };
        each(&Payload::Delivery(Delivery { channel, position, prev, skipped, topic, metadata, body }));
    }

    fn receipt(&mut self) -> Receipt {
        Receipt {
            seq: Seq(self.number_u32()),
            count: self.number_u32().max(1),
            partition: self.number_u32(),
            position: self.position(),
            replicas: self.number_u32(),
        }
    }

    fn result(&mut self) -> KeyResult {
        let outcome = match self.byte() % 3 {
            0 => {
                return KeyResult::Stored {
                    partition: self.number_u32(),
                    position: self.position(),
                    replicas: self.number_u32(),
                };
            }
            1 => Outcome::NotStored,
            _ => Outcome::Unknown,
        };
        KeyResult::Refused { code: self.number() as u16, outcome }
    }

    fn hello(&mut self) -> Hello<'a> {
        let features = Features(self.number());
        Hello {
            features,
            window_unit_log2: self.number(),
            producer: ProducerId(u128::from(self.number()) << 64 | u128::from(self.number())),
            agent: self.text(AGENT_BYTES_MAX),
            system: match self.byte() % 3 {
                0 => SystemStart::None,
                1 => SystemStart::New,
                _ => SystemStart::After(self.position()),
            },
            token: if features.has(Features::TOKEN) { self.text(TOKEN_BYTES_MAX) } else { "" },
        }
    }

    fn welcome(&mut self) -> Welcome<'static> {
        Welcome {
            features: Features(self.number()),
            window_unit: WindowUnit::from_log2(4 + self.byte() % 12).unwrap_or(WindowUnit::DEFAULT),
            heartbeat_interval_ms: self.number_u32(),
            generation: Generation(self.number()),
            session: self.number(),
            requests_in_flight_max: self.number_u32(),
            has_lease: self.byte() & 1 != 0,
            addresses: Addresses::NONE,
            user: "",
        }
    }

    fn subscribe(&mut self, each: impl FnOnce(&Payload<'_>)) {
        let subscription = SubscriptionId(self.number_u32());
        let topic = self.text(TOPIC_BYTES_MAX);
        let cursors;
        let start = match self.byte() % 8 {
            0 => Start::New,
            1 => Start::Last,
            2 => Start::After(self.position()),
            3 => Start::First,
            4 => Start::Group(self.text(GROUP_BYTES_MAX)),
            7 => Start::UnorderedGroup(self.text(GROUP_BYTES_MAX)),
            5 => {
                cursors = self.cursors();
                Start::Replay(self.replay(), Cursors::new(&cursors))
            }
            _ => {
                cursors = self.cursors();
                Start::AfterEach(Cursors::new(&cursors))
            }
        };
        let presence = self.byte().is_multiple_of(2);
        each(&Payload::Subscribe(Subscribe { subscription, topic, start, presence }));
    }

    fn replay(&mut self) -> Replay {
        match self.byte() % 3 {
            0 => Replay::Values,
            1 => Replay::Since(self.number()),
            _ => Replay::Recent(self.number_u32().clamp(1, RECENT_MAX)),
        }
    }

    fn cursors(&mut self) -> Vec<Cursor> {
        let mut last = None;
        let cursors = self.list(|bytes| {
            let partition = bytes.next_partition(last)?;
            last = Some(partition);
            let position = bytes.position();
            let replay_to = bytes.number().checked_sub(1).map(Offset);
            Some(Cursor { partition, position, replay_to })
        });
        cursors.into_iter().flatten().collect()
    }

    fn parts(&mut self) -> Vec<Part> {
        let mut last = None;
        let parts = self.list(|bytes| {
            let partition = bytes.next_partition(last)?;
            last = Some(partition);
            Some(bytes.part(partition))
        });
        parts.into_iter().flatten().collect()
    }

    fn part(&mut self, partition: u32) -> Part {
        Part {
            channel: ChannelId(self.number_u32()),
            partition,
            from: self.position(),
            head: self.position(),
            count: self.number(),
            gap: self.byte() & 1 != 0,
            waits: self.byte() & 1 != 0,
        }
    }

    fn gap(&mut self) -> Gap {
        let channel = ChannelId(self.number_u32());
        let reason = GapReason::ALL[usize::from(self.byte()) % GapReason::ALL.len()];
        let a = self.position();
        let b = self.position();
        let (from, to) =
            if a == b { (Position::default(), Position::new(1, b.offset.0)) } else { (a.min(b), a.max(b)) };
        let through = Some(self.position().offset)
            .filter(|through| reason == GapReason::Uncertain && *through > to.offset);
        Gap { channel, from, to, reason, through }
    }

    fn refusal(&mut self) -> Refusal<'a> {
        Refusal {
            ref_seq: Seq(self.number_u32()),
            code: self.number() as u16,
            outcome: if self.byte() & 1 == 0 { Outcome::NotStored } else { Outcome::Unknown },
            detail: self.text(DETAIL_BYTES_MAX),
        }
    }
}
