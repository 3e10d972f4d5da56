//! The node's end of a connection: encodes the frames of a script, and describes those of the client.

use super::line::Line;
use multibeam_wire::{
    Addresses, Authorized, Bye, ChannelId, Cursors, Delivery, Direction, Encoder, Features, Frame, Gap,
    GapReason, Generation, GoAway, Headers, Inbound, KeyResult, Metadata, Offset, Outcome, Part, Parts,
    Payload, Position, Progress, Receipt, Receipts, Refusal, Reject, Replay, Results, Seq, Start, Subscribed,
    SubscriptionAuthorized, SubscriptionId, SystemStart, Topics, Unsubscribed, Welcome, WindowUnit,
};

pub(super) struct NodeEnd {
    inbound: Inbound,
    encoder: Encoder,
    seq: Seq,
    ack: Seq,
    window: u16,
    last_received: Seq,
}

impl Default for NodeEnd {
    fn default() -> Self {
        let (inbound, encoder) = (Inbound::new(Direction::ToNode), Encoder::new());
        Self { inbound, encoder, seq: Seq(0), ack: Seq(0), window: 1000, last_received: Seq(0) }
    }
}

impl NodeEnd {
    pub(super) fn encode(&mut self, line: &Line, out: &mut Vec<u8>) {
        if let Some(hex) = line.field("hex") {
            let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
            return out.extend((0..hex.len()).step_by(2).map(byte));
        }
        let lists = Lists::of(line);
        let payload = payload(line, &lists);
        let next = if payload.frame_type().sequenced() { self.seq.next() } else { self.seq };
        self.seq = Seq(line.number_or("seq", next.0));
        self.ack = Seq(line.number_or("ack", self.ack.0));
        self.window = line.number_or("window", self.window);
        self.encoder.encode(&payload, self.seq, self.ack, self.window, out);
        if let Payload::Welcome(welcome) = payload {
            self.inbound.established();
            if welcome.features.has(Features::COMPACT) {
                self.inbound.agree_compact();
                self.encoder.agree_compact();
            }
        }
    }

    pub(super) fn decode(&mut self, bytes: &[u8]) -> Vec<Line> {
        let mut lines = Vec::new();
        self.inbound.push(bytes);
        while let Some(frame) = self.inbound.next_frame().expect("well-formed frames") {
            multibeam_wire::flow::in_order(self.last_received, &frame.header).expect("no hole");
            self.last_received = frame.header.seq;
            lines.push(describe(&frame));
        }
        lines
    }
}

/// What a payload borrows.
struct Lists<'a> {
    body: Vec<u8>,
    headers: Vec<u8>,
    addresses: Vec<&'a str>,
    topics: Vec<&'a str>,
    parts: Vec<Part>,
    receipts: Vec<Receipt>,
    results: Vec<KeyResult>,
}

impl<'a> Lists<'a> {
    fn of(line: &'a Line) -> Self {
        let mut headers = Vec::new();
        Headers::encode(line.headers(), &mut headers);
        Self {
            body: line.body(),
            headers,
            addresses: line.all("try"),
            topics: line.all("topic"),
            parts: line.groups("channel").map(|group| part(&group)).collect(),
            receipts: line.all("receipt").into_iter().map(receipt).collect(),
            results: line.fields.iter().filter_map(|(name, value)| key_result(name, value)).collect(),
        }
    }
}

fn payload<'a>(line: &'a Line, lists: &'a Lists<'a>) -> Payload<'a> {
    let addresses = Addresses::new(&lists.addresses);
    let detail = line.field("detail").unwrap_or_default();
    let retry_after_ms = line.number_or("retry_after_ms", 0);
    match line.words()[0] {
        "HEARTBEAT" => Payload::Heartbeat,
        "ACK" => Payload::Ack,
        "WINDOW_UPDATE" => Payload::WindowUpdate,
        "WELCOME" => Payload::Welcome(welcome(line, addresses)),
        "DATA" => Payload::Delivery(delivery(line, lists)),
        "SUBSCRIBED" => Payload::Subscribed(Subscribed {
            subscription: SubscriptionId(line.number("subscription")),
            parts: Parts::new(&lists.parts),
        }),
        "GAP" => Payload::Gap(Gap {
            channel: ChannelId(line.number("channel")),
            from: line.position("from").unwrap(),
            to: line.position("to").unwrap(),
            reason: *GapReason::ALL.iter().find(|it| Some(it.label()) == line.field("reason")).unwrap(),
            through: line.field("through").map(|_| Offset(line.number("through"))),
        }),
        "PROGRESS" => Payload::Progress(Progress {
            channel: ChannelId(line.number("channel")),
            to: line.position("to").unwrap(),
        }),
        "PARTS" => Payload::Parts(Parts::new(&lists.parts)),
        "ERROR" => Payload::Error(Refusal {
            ref_seq: Seq(line.number("ref_seq")),
            code: line.number("code"),
            outcome: if line.field("outcome") == Some("unknown") {
                Outcome::Unknown
            } else {
                Outcome::NotStored
            },
            detail,
        }),
        "GOAWAY" => {
            let (reason, deadline_ms) = (line.number("reason"), line.number_or("deadline_ms", 0));
            Payload::GoAway(GoAway { reason, deadline_ms, retry_after_ms, addresses })
        }
        "REJECT" => Payload::Reject(Reject { code: line.number("code"), retry_after_ms, addresses, detail }),
        "AUTHORIZED" => Payload::Authorized(Authorized {
            valid_ms: line.number("valid_ms"),
            topics: Topics::new(&lists.topics),
        }),
        "SUBSCRIPTION_AUTHORIZED" => Payload::SubscriptionAuthorized(SubscriptionAuthorized {
            subscription: SubscriptionId(line.number("subscription")),
            valid_ms: line.number("valid_ms"),
        }),
        "UNSUBSCRIBED" => Payload::Unsubscribed(Unsubscribed {
            subscription: SubscriptionId(line.number("subscription")),
            code: line.number("code"),
            detail,
        }),
        "BYE" => Payload::Bye(Bye { code: line.number("code"), detail }),
        "RESULTS" => Payload::Results(Results::new(Seq(line.number("ref_seq")), &lists.results)),
        "RECEIPTS" => Payload::Receipts(Receipts::new(&lists.receipts)),
        other => panic!("a node does not send {other}"),
    }
}

fn welcome<'a>(line: &'a Line, addresses: Addresses<'a>) -> Welcome<'a> {
    Welcome {
        features: Features(line.number_or("features", 7)),
        window_unit: WindowUnit::from_log2(line.number_or("unit", 10)).unwrap(),
        heartbeat_interval_ms: line.number_or("heartbeat_ms", 3_600_000),
        generation: Generation(line.number_or("generation", 1)),
        session: line.number_or("session", 1),
        requests_in_flight_max: line.number_or("requests", 256),
        has_lease: line.flag_or("has_lease", true),
        addresses,
        user: line.field("user").unwrap_or_default(),
    }
}

fn delivery<'a>(line: &'a Line, lists: &'a Lists<'a>) -> Delivery<'a> {
    let position = line.position("position").unwrap();
    Delivery {
        channel: ChannelId(line.number("channel")),
        position,
        prev: Offset(line.number_or("prev", position.offset.0 - 1)),
        skipped: line.flag_or("skipped", false),
        topic: line.field("topic"),
        metadata: Metadata {
            time_ms: line.number_or("time", 0),
            sender: line.field("sender"),
            headers: Headers::from_encoded(&lists.headers),
            is_last_value: line.flag_or("last_value", false),
        },
        body: &lists.body,
    }
}

fn part(line: &Line) -> Part {
    let from = line.position("from").unwrap_or_default();
    Part {
        channel: ChannelId(line.number("channel")),
        partition: line.number_or("partition", 0),
        from,
        head: line.position("head").unwrap_or(from),
        count: line.number_or("count", 0),
        gap: line.flag_or("gap", false),
        waits: line.flag_or("waits", false),
    }
}

/// Parses `2+1 partition 0 at 1:42 replicas 1`.
fn receipt(text: &str) -> Receipt {
    let (range, place) = text.split_once(' ').unwrap();
    let (seq, count) = range.split_once('+').unwrap();
    let (partition, position, replicas) = stored_at(place);
    Receipt { seq: Seq(seq.parse().unwrap()), count: count.parse().unwrap(), partition, position, replicas }
}

fn key_result(name: &str, value: &str) -> Option<KeyResult> {
    let refused = |outcome| KeyResult::Refused { code: value.parse().unwrap(), outcome };
    match name {
        "stored" => {
            let (partition, position, replicas) = stored_at(value);
            Some(KeyResult::Stored { partition, position, replicas })
        }
        "refused" => Some(refused(Outcome::NotStored)),
        "unknown" => Some(refused(Outcome::Unknown)),
        _ => None,
    }
}

/// Parses `partition 0 at 1:42 replicas 1`.
fn stored_at(text: &str) -> (u32, Position, u32) {
    let words: Vec<_> = text.split([' ', ':']).collect();
    let ["partition", partition, "at", generation, offset, "replicas", replicas] = words[..] else {
        panic!("invalid receipt: {text}")
    };
    let position = Position::new(generation.parse().unwrap(), offset.parse().unwrap());
    (partition.parse().unwrap(), position, replicas.parse().unwrap())
}

fn describe(Frame { header, payload }: &Frame<'_>) -> Line {
    let line = Line::parse(header.frame_type.label())
        .with("seq", header.seq.0)
        .with("ack", header.ack_seq.0)
        .with("window", header.window);
    match payload {
        Payload::Hello(hello) => {
            let system = match hello.system {
                SystemStart::None => "none".to_owned(),
                SystemStart::New => "new".to_owned(),
                SystemStart::After(position) => format!("after {position}"),
            };
            line.with("features", hello.features.0)
                .with("unit", hello.window_unit_log2)
                .with("system", system)
                .with_each("token", hello.features.has(Features::TOKEN).then_some(hello.token))
        }
        Payload::Publish(publish) => line
            .with("number", publish.number)
            .with("topic", publish.topic)
            .with_each("retry_of", publish.retry_of.map(|generation| generation.0))
            .with_each("ttl_ms", publish.ttl_ms)
            .with_each("key", publish.keys.iter())
            .with_each("idempotency_key", publish.idempotency_key)
            .with_headers(publish.headers.iter())
            .with_flag("last_value", publish.is_last_value)
            .with("body", String::from_utf8_lossy(publish.body)),
        Payload::Subscribe(subscribe) => {
            let line = line.with("subscription", subscribe.subscription.0).with("topic", subscribe.topic);
            let line = if subscribe.presence { line } else { line.with("presence", "no") };
            match subscribe.start {
                Start::New => line.with("start", "new"),
                Start::Last => line.with("start", "last"),
                Start::First => line.with("start", "first"),
                Start::After(position) => line.with("start", format!("after {position}")),
                Start::Group(name) => line.with("start", "group").with("group", name),
                Start::UnorderedGroup(name) => line.with("start", "unordered_group").with("group", name),
                Start::AfterEach(cursors) => with_cursors(line.with("start", "after each"), &cursors),
                Start::Replay(replay, cursors) => {
                    let start = match replay {
                        Replay::Values => "values".to_owned(),
                        Replay::Since(time_ms) => format!("since {time_ms}"),
                        Replay::Recent(count) => format!("recent {count}"),
                    };
                    with_cursors(line.with("start", start), &cursors)
                }
            }
        }
        Payload::Unsubscribe(id) => line.with("subscription", id.0),
        Payload::Token(token) => line.with("token", token),
        Payload::SubscriptionToken(sent) => {
            line.with("subscription", sent.subscription.0).with("token", sent.token)
        }
        Payload::Bye(bye) => line.with("code", bye.code),
        _ => line,
    }
}

fn with_cursors(line: Line, cursors: &Cursors<'_>) -> Line {
    cursors.iter().fold(line, |line, cursor| {
        let replay = cursor.replay_to.map(|to| format!(" replay to {}", to.0)).unwrap_or_default();
        line.with("cursor", format!("partition {} at {}{replay}", cursor.partition, cursor.position))
    })
}
