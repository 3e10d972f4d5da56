//! Proptest strategies for all frames between client and node.

use crate::values::{ascending, body, count, number, number_u16, number_u32, text};
use multibeam_wire::limits::{
    ADDRESS_BYTES_MAX, ADDRESSES_MAX, AGENT_BYTES_MAX, BODY_BYTES_MAX, DETAIL_BYTES_MAX, GROUP_BYTES_MAX,
    HEADERS_BYTES_MAX, KEY_BYTES_MAX, KEYS_MAX, PARTS_MAX, PAYLOAD_BYTES_MAX, RECEIPT_RANGES_MAX, RECENT_MAX,
    SENDER_BYTES_MAX, TOKEN_BYTES_MAX, TOKEN_TOPIC_BYTES_MAX, TOKEN_TOPICS_MAX, TOPIC_BYTES_MAX,
};
use multibeam_wire::{
    Addresses, Authorized, Bye, ChannelId, Cursor, Cursors, Delivery, Direction, Features, FrameType, Gap,
    GapReason, Generation, GoAway, Headers, Hello, KeyResult, Keys, Metadata, Offset, Outcome, Part, Parts,
    Payload, Position, ProducerId, Progress, Publish, Receipt, Receipts, Refusal, Reject, Replay, Results,
    Seq, Start, Subscribe, Subscribed, SubscriptionAuthorized, SubscriptionId, SubscriptionToken,
    SystemStart, Topics, Unsubscribed, Welcome, WindowUnit,
};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

/// Frame types that a client sends.
pub(crate) const TO_NODE: &[FrameType] = &[
    FrameType::Data,
    FrameType::Heartbeat,
    FrameType::Ack,
    FrameType::WindowUpdate,
    FrameType::Hello,
    FrameType::Subscribe,
    FrameType::Unsubscribe,
    FrameType::Bye,
    FrameType::Token,
    FrameType::Ping,
    FrameType::Cursors,
    FrameType::SubscriptionToken,
    FrameType::Body,
];

/// Frame types that a node sends.
pub(crate) const TO_CLIENT: &[FrameType] = &[
    FrameType::Data,
    FrameType::Heartbeat,
    FrameType::Ack,
    FrameType::WindowUpdate,
    FrameType::Welcome,
    FrameType::Subscribed,
    FrameType::Gap,
    FrameType::Error,
    FrameType::GoAway,
    FrameType::Reject,
    FrameType::Bye,
    FrameType::Results,
    FrameType::Receipts,
    FrameType::Authorized,
    FrameType::Progress,
    FrameType::Parts,
    FrameType::SubscriptionAuthorized,
    FrameType::Unsubscribed,
    FrameType::Body,
];

/// Frame types of a direction.
pub(crate) const fn types(direction: Direction) -> &'static [FrameType] {
    match direction {
        Direction::ToNode => TO_NODE,
        Direction::ToClient => TO_CLIENT,
    }
}

/// A generated payload with the data that it borrows.
#[derive(Clone, Debug)]
pub(crate) struct Drawn {
    /// The payload with empty strings, bodies and lists.
    bare: Payload<'static>,
    text: String,
    body: Vec<u8>,
    /// Encoded headers.
    headers: Vec<u8>,
    receipts: Vec<Receipt>,
    results: Vec<KeyResult>,
    cursors: Vec<Cursor>,
    parts: Vec<Part>,
    /// Keys, addresses, topics, the sender of a delivery, the token of a HELLO, or the group of a SUBSCRIBE.
    texts: Vec<String>,
}

impl Drawn {
    /// Calls `f` with the complete payload.
    pub(crate) fn with<R>(&self, f: impl FnOnce(Payload<'_>) -> R) -> R {
        let (text, body) = (self.text.as_str(), self.body.as_slice());
        let texts: Vec<&str> = self.texts.iter().map(String::as_str).collect();
        let headers = Headers::from_encoded(&self.headers);
        f(match self.bare {
            Payload::Publish(publish) => {
                Payload::Publish(Publish { topic: text, keys: Keys::new(&texts), headers, body, ..publish })
            }
            Payload::Delivery(delivery) => {
                let metadata = Metadata { sender: texts.first().copied(), headers, ..delivery.metadata };
                Payload::Delivery(Delivery {
                    topic: delivery.topic.map(|_| text),
                    metadata,
                    body,
                    ..delivery
                })
            }
            Payload::Hello(hello) => {
                Payload::Hello(Hello { agent: text, token: texts.first().unwrap_or(&""), ..hello })
            }
            Payload::Token(_) => Payload::Token(text),
            Payload::Body(_) => Payload::Body(body),
            Payload::SubscriptionToken(token) => {
                Payload::SubscriptionToken(SubscriptionToken { token: text, ..token })
            }
            Payload::Unsubscribed(ended) => Payload::Unsubscribed(Unsubscribed { detail: text, ..ended }),
            Payload::Authorized(authorized) => {
                Payload::Authorized(Authorized { topics: Topics::new(&texts), ..authorized })
            }
            Payload::Subscribe(subscribe) => {
                let start = match subscribe.start {
                    Start::AfterEach(_) => Start::AfterEach(Cursors::new(&self.cursors)),
                    Start::Replay(replay, _) => Start::Replay(replay, Cursors::new(&self.cursors)),
                    Start::Group(_) => Start::Group(texts[0]),
                    Start::UnorderedGroup(_) => Start::UnorderedGroup(texts[0]),
                    bare @ (Start::New | Start::Last | Start::First | Start::After(_)) => bare,
                };
                Payload::Subscribe(Subscribe { topic: text, start, ..subscribe })
            }
            Payload::Subscribed(subscribed) => {
                Payload::Subscribed(Subscribed { parts: Parts::new(&self.parts), ..subscribed })
            }
            Payload::Cursors(_) => Payload::Cursors(Cursors::new(&self.cursors)),
            Payload::Parts(_) => Payload::Parts(Parts::new(&self.parts)),
            Payload::Error(refusal) => Payload::Error(Refusal { detail: text, ..refusal }),
            Payload::Welcome(welcome) => {
                Payload::Welcome(Welcome { addresses: Addresses::new(&texts), ..welcome })
            }
            Payload::GoAway(go_away) => {
                Payload::GoAway(GoAway { addresses: Addresses::new(&texts), ..go_away })
            }
            Payload::Reject(reject) => {
                Payload::Reject(Reject { addresses: Addresses::new(&texts), detail: text, ..reject })
            }
            Payload::Bye(bye) => Payload::Bye(Bye { detail: text, ..bye }),
            Payload::Results(results) => Payload::Results(Results::new(results.ref_seq, &self.results)),
            Payload::Receipts(_) => Payload::Receipts(Receipts::new(&self.receipts)),
            bare @ (Payload::Heartbeat
            | Payload::SubscriptionAuthorized(_)
            | Payload::Ack
            | Payload::WindowUpdate
            | Payload::Ping
            | Payload::Unsubscribe(_)
            | Payload::Progress(_)
            | Payload::Gap(_)) => bare,
        })
    }
}

impl From<Payload<'static>> for Drawn {
    fn from(bare: Payload<'static>) -> Self {
        Self {
            bare,
            text: String::new(),
            body: Vec::new(),
            headers: Vec::new(),
            receipts: Vec::new(),
            results: Vec::new(),
            cursors: Vec::new(),
            parts: Vec::new(),
            texts: Vec::new(),
        }
    }
}

/// A generated frame.
#[derive(Clone, Debug)]
pub(crate) struct DrawnFrame {
    pub(crate) payload: Drawn,
    pub(crate) seq: Seq,
    pub(crate) ack_seq: Seq,
    pub(crate) window: u16,
}

/// Any payload of a direction.
pub(crate) fn payload(direction: Direction) -> BoxedStrategy<Drawn> {
    select(types(direction)).prop_flat_map(move |frame_type| payload_of(frame_type, direction)).boxed()
}

/// Frames of a direction; their header fields change by small steps or jump.
pub(crate) fn frames(direction: Direction, count_max: usize) -> BoxedStrategy<Vec<DrawnFrame>> {
    let step = || prop_oneof![4 => 0u32..3, 1 => any::<u32>()];
    let frame = (payload(direction), step(), step(), option::weighted(0.3, any::<u16>()));
    (any::<(u32, u32, u16)>(), vec(frame, 0..count_max))
        .prop_map(|((mut seq, mut ack, mut window), frames)| {
            let frame = |(payload, seq_step, ack_step, new_window): (Drawn, u32, u32, Option<u16>)| {
                seq = seq.wrapping_add(seq_step);
                ack = ack.wrapping_add(ack_step);
                window = new_window.unwrap_or(window);
                DrawnFrame { payload, seq: Seq(seq), ack_seq: Seq(ack), window }
            };
            frames.into_iter().map(frame).collect()
        })
        .boxed()
}

/// Any payload of a type.
///
/// # Panics
/// If the type is not sent in this direction.
pub(crate) fn payload_of(frame_type: FrameType, direction: Direction) -> BoxedStrategy<Drawn> {
    assert!(types(direction).contains(&frame_type), "{} {direction:?}", frame_type.label());
    match frame_type {
        FrameType::Data => match direction {
            Direction::ToNode => publish(),
            Direction::ToClient => delivery(),
        },
        FrameType::Heartbeat => Just(Drawn::from(Payload::Heartbeat)).boxed(),
        FrameType::Ack => Just(Drawn::from(Payload::Ack)).boxed(),
        FrameType::Ping => Just(Drawn::from(Payload::Ping)).boxed(),
        FrameType::WindowUpdate => Just(Drawn::from(Payload::WindowUpdate)).boxed(),
        FrameType::Hello => hello(),
        FrameType::Welcome => welcome(),
        FrameType::Subscribe => subscribe(),
        FrameType::Subscribed => subscribed(),
        FrameType::Unsubscribe => {
            number_u32().prop_map(|id| Payload::Unsubscribe(SubscriptionId(id)).into()).boxed()
        }
        FrameType::Gap => gap(),
        FrameType::Progress => (number_u32(), position())
            .prop_map(|(channel, to)| Payload::Progress(Progress { channel: ChannelId(channel), to }).into())
            .boxed(),
        FrameType::Cursors => cursors()
            .prop_map(|cursors| Drawn { cursors, ..Payload::Cursors(Cursors::new(&[])).into() })
            .boxed(),
        FrameType::Parts => {
            subscribed().prop_map(|drawn| Drawn { bare: Payload::Parts(Parts::new(&[])), ..drawn }).boxed()
        }
        FrameType::Error => error(),
        FrameType::GoAway => go_away(),
        FrameType::Reject => (number_u16(), number_u32(), addresses(), text(DETAIL_BYTES_MAX))
            .prop_map(|(code, retry_after_ms, texts, text)| {
                let reject = Reject { code, retry_after_ms, addresses: Addresses::NONE, detail: "" };
                Drawn { text, texts, ..Payload::Reject(reject).into() }
            })
            .boxed(),
        FrameType::Bye => (number_u16(), text(DETAIL_BYTES_MAX))
            .prop_map(|(code, text)| Drawn { text, ..Payload::Bye(Bye { code, detail: "" }).into() })
            .boxed(),
        FrameType::Results => results(),
        FrameType::Receipts => receipts(),
        FrameType::Token => {
            text(TOKEN_BYTES_MAX).prop_map(|text| Drawn { text, ..Payload::Token("").into() }).boxed()
        }
        FrameType::SubscriptionToken => (number_u32(), text(TOKEN_BYTES_MAX))
            .prop_map(|(id, text)| {
                let token = SubscriptionToken { subscription: SubscriptionId(id), token: "" };
                Drawn { text, ..Payload::SubscriptionToken(token).into() }
            })
            .boxed(),
        FrameType::SubscriptionAuthorized => (number_u32(), number_u32())
            .prop_map(|(id, valid_ms)| {
                Payload::SubscriptionAuthorized(SubscriptionAuthorized {
                    subscription: SubscriptionId(id),
                    valid_ms,
                })
                .into()
            })
            .boxed(),
        FrameType::Body => {
            body(BODY_BYTES_MAX).prop_map(|body| Drawn { body, ..Payload::Body(&[]).into() }).boxed()
        }
        FrameType::Unsubscribed => (number_u32(), any::<u16>(), text(DETAIL_BYTES_MAX))
            .prop_map(|(id, code, text)| {
                let ended = Unsubscribed { subscription: SubscriptionId(id), code, detail: "" };
                Drawn { text, ..Payload::Unsubscribed(ended).into() }
            })
            .boxed(),
        FrameType::Authorized => (number_u32(), vec(text(TOKEN_TOPIC_BYTES_MAX), 0..=TOKEN_TOPICS_MAX))
            .prop_map(|(valid_ms, texts)| {
                let authorized = Authorized { valid_ms, topics: Topics::new(&[]) };
                Drawn { texts, ..Payload::Authorized(authorized).into() }
            })
            .boxed(),
    }
}

fn position() -> impl Strategy<Value = Position> + Clone {
    (number(), number()).prop_map(|(generation, offset)| Position::new(generation, offset))
}

/// Encoded headers, which need not follow the rules for a publish; often none, sometimes the longest.
fn headers() -> impl Strategy<Value = Vec<u8>> {
    let pairs = prop_oneof![
        4 => Just(Vec::new()),
        4 => vec((text(70), text(200)), 1..6),
        1 => Just(vec![("a".to_owned(), "x".repeat(HEADERS_BYTES_MAX - 4))]),
    ];
    pairs.prop_map(|pairs| {
        let mut bytes = Vec::new();
        Headers::encode(pairs.iter().map(|(name, value)| (name.as_str(), value.as_str())), &mut bytes);
        bytes
    })
}

fn publish() -> BoxedStrategy<Drawn> {
    let keys = count(KEYS_MAX).prop_flat_map(|count| vec(text(KEY_BYTES_MAX), count));
    let (retry_of, ttl_ms) = (
        option::of(number()),
        option::of(number().prop_map(|ms| ms.min(multibeam_wire::limits::TTL_MS_MAX))),
    );
    (number(), text(TOPIC_BYTES_MAX), retry_of, ttl_ms, keys, headers(), any::<bool>(), body(BODY_BYTES_MAX))
        .prop_map(|(number, text, retry_of, ttl_ms, texts, headers, is_last_value, mut body)| {
            let number = number.min(u64::MAX - (texts.len() as u64).saturating_sub(1));
            let retry_of = retry_of.map(Generation);
            let idempotency_key = number.is_multiple_of(3).then_some("order-17");
            let publish =
                Publish { retry_of, ttl_ms, idempotency_key, is_last_value, ..Publish::new(number, "", &[]) };
            let drawn = Drawn { text, texts, headers, ..Payload::Publish(publish).into() };
            let head_bytes = drawn.with(|payload| payload.encode(Seq(0), Seq(0), 0, &mut Vec::new()));
            body.truncate(PAYLOAD_BYTES_MAX - head_bytes);
            Drawn { body, ..drawn }
        })
        .boxed()
}

fn delivery() -> BoxedStrategy<Drawn> {
    let topic = option::of(text(TOPIC_BYTES_MAX));
    let metadata = (number(), text(SENDER_BYTES_MAX), headers(), any::<bool>());
    (number_u32(), number(), number(), number(), any::<bool>(), topic, metadata, body(BODY_BYTES_MAX))
        .prop_map(|(channel, generation, offset, back, skipped, topic, metadata, mut body)| {
            let (time_ms, sender, headers, is_last_value) = metadata;
            let texts = if sender.is_empty() { Vec::new() } else { vec![sender] };
            body.truncate(BODY_BYTES_MAX - headers.len());
            let offset = offset.max(1);
            let delivery = Delivery {
                channel: ChannelId(channel),
                position: Position::new(generation, offset),
                prev: Offset(offset - (back % offset + 1).min(offset)),
                skipped,
                topic: topic.is_some().then_some(""),
                metadata: Metadata { time_ms, is_last_value, ..Metadata::default() },
                body: &[],
            };
            Drawn {
                text: topic.unwrap_or_default(),
                texts,
                headers,
                body,
                ..Payload::Delivery(delivery).into()
            }
        })
        .boxed()
}

fn receipts() -> BoxedStrategy<Drawn> {
    let receipt = (number_u32(), number_u32(), number_u32(), position(), number_u32()).prop_map(
        |(seq, count, partition, position, replicas)| Receipt {
            seq: Seq(seq),
            count: count.max(1),
            partition,
            position,
            replicas,
        },
    );
    count(RECEIPT_RANGES_MAX)
        .prop_flat_map(move |count| vec(receipt.clone(), count.max(1)))
        .prop_map(|receipts| Drawn { receipts, ..Payload::Receipts(Receipts::new(&[])).into() })
        .boxed()
}

fn results() -> BoxedStrategy<Drawn> {
    let stored = (number_u32(), position(), number_u32())
        .prop_map(|(partition, position, replicas)| KeyResult::Stored { partition, position, replicas });
    let outcome = select(&[Outcome::NotStored, Outcome::Unknown][..]);
    let refused = (number_u16(), outcome).prop_map(|(code, outcome)| KeyResult::Refused { code, outcome });
    let result = prop_oneof![stored, refused];
    (number_u32(), count(KEYS_MAX).prop_flat_map(move |count| vec(result.clone(), count.max(1))))
        .prop_map(|(seq, results)| Drawn { results, ..Payload::Results(Results::new(Seq(seq), &[])).into() })
        .boxed()
}

fn hello() -> BoxedStrategy<Drawn> {
    let system =
        prop_oneof![Just(SystemStart::None), Just(SystemStart::New), position().prop_map(SystemStart::After)];
    (number(), number(), any::<u128>(), text(AGENT_BYTES_MAX), system, text(TOKEN_BYTES_MAX))
        .prop_map(|(features, window_unit_log2, producer, text, system, token)| {
            let (features, producer) = (Features(features), ProducerId(producer));
            let hello = Hello { features, window_unit_log2, producer, agent: "", system, token: "" };
            let texts = if features.has(Features::TOKEN) { vec![token] } else { Vec::new() };
            Drawn { text, texts, ..Payload::Hello(hello).into() }
        })
        .boxed()
}

fn welcome() -> BoxedStrategy<Drawn> {
    (number(), 4u8..=15, number_u32(), number(), number(), number_u32(), any::<bool>(), addresses())
        .prop_map(
            |(
                features,
                log2,
                heartbeat_interval_ms,
                generation,
                session,
                requests_in_flight_max,
                has_lease,
                texts,
            )| {
                let nodes = if texts.is_empty() { Features::NONE } else { Features::NODES };
                let welcome = Payload::Welcome(Welcome {
                    features: Features(features).with(nodes),
                    window_unit: WindowUnit::from_log2(log2).unwrap(),
                    heartbeat_interval_ms,
                    generation: Generation(generation),
                    session,
                    requests_in_flight_max,
                    has_lease,
                    addresses: Addresses::NONE,
                    user: if Features(features).has(Features::TOKEN) { "ann" } else { "" },
                });
                Drawn { texts, ..welcome.into() }
            },
        )
        .boxed()
}

fn subscribe() -> BoxedStrategy<Drawn> {
    let replay = prop_oneof![
        Just(Replay::Values),
        number().prop_map(Replay::Since),
        number_u32().prop_map(|count| Replay::Recent(count.clamp(1, RECENT_MAX))),
    ];
    let start = prop_oneof![
        Just(Start::New),
        Just(Start::Last),
        Just(Start::First),
        position().prop_map(Start::After),
        Just(Start::AfterEach(Cursors::new(&[]))),
        Just(Start::Group("")),
        Just(Start::UnorderedGroup("")),
        replay.prop_map(|replay| Start::Replay(replay, Cursors::new(&[]))),
    ];
    (number_u32(), text(TOPIC_BYTES_MAX), start, cursors(), text(GROUP_BYTES_MAX), any::<bool>())
        .prop_map(|(id, text, start, cursors, group, presence)| {
            let subscribe = Subscribe { subscription: SubscriptionId(id), topic: "", start, presence };
            Drawn { text, cursors, texts: vec![group], ..Payload::Subscribe(subscribe).into() }
        })
        .boxed()
}

fn cursors() -> impl Strategy<Value = Vec<Cursor>> {
    let cursor = (position(), option::of(number().prop_map(|to| Offset(to.min(u64::MAX - 1)))));
    count(PARTS_MAX).prop_flat_map(move |count| (ascending(count), vec(cursor.clone(), count))).prop_map(
        |(partitions, cursors)| {
            let cursors = partitions.into_iter().zip(cursors);
            cursors
                .map(|(partition, (position, replay_to))| Cursor { partition, position, replay_to })
                .collect()
        },
    )
}

fn subscribed() -> BoxedStrategy<Drawn> {
    let part = (number_u32(), position(), position(), number(), any::<(bool, bool)>());
    let parts = count(PARTS_MAX).prop_flat_map(move |count| (ascending(count), vec(part.clone(), count)));
    (number_u32(), parts)
        .prop_map(|(id, (partitions, parts))| {
            let part = |(partition, (channel, from, head, count, (gap, waits)))| {
                let channel = ChannelId(channel);
                Part { channel, partition, from, head, count, gap, waits }
            };
            let parts = partitions.into_iter().zip(parts).map(part).collect();
            let subscribed = Subscribed { subscription: SubscriptionId(id), parts: Parts::new(&[]) };
            Drawn { parts, ..Payload::Subscribed(subscribed).into() }
        })
        .boxed()
}

fn gap() -> BoxedStrategy<Drawn> {
    (number_u32(), position(), position(), select(GapReason::ALL))
        .prop_map(|(channel, a, b, reason)| {
            let (from, mut to) = (a.min(b), a.max(b));
            if from == to {
                to = Position::new(u64::MAX, u64::MAX);
            }
            let from = if from == to { Position::default() } else { from };
            let is_range = reason == GapReason::Uncertain && channel % 2 == 0;
            let through = to.offset.0.checked_add(1 + u64::from(channel)).map(Offset).filter(|_| is_range);
            Payload::Gap(Gap { channel: ChannelId(channel), from, to, reason, through }).into()
        })
        .boxed()
}

fn error() -> BoxedStrategy<Drawn> {
    let outcome = select(&[Outcome::NotStored, Outcome::Unknown][..]);
    (number_u32(), number_u16(), outcome, text(DETAIL_BYTES_MAX))
        .prop_map(|(seq, code, outcome, text)| {
            let refusal = Refusal { ref_seq: Seq(seq), code, outcome, detail: "" };
            Drawn { text, ..Payload::Error(refusal).into() }
        })
        .boxed()
}

fn addresses() -> impl Strategy<Value = Vec<String>> {
    vec(text(ADDRESS_BYTES_MAX), 0..=ADDRESSES_MAX)
}

fn go_away() -> BoxedStrategy<Drawn> {
    (number_u16(), number_u32(), number_u32(), addresses())
        .prop_map(|(reason, deadline_ms, retry_after_ms, texts)| {
            let go_away = GoAway { reason, deadline_ms, retry_after_ms, addresses: Addresses::NONE };
            Drawn { texts, ..Payload::GoAway(go_away).into() }
        })
        .boxed()
}
