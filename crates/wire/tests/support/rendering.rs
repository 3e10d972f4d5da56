//! Describes a frame in one line of text, for docs/reference/protocol.md and the goldens:
//! `TYPE seq N ack N window N name=value …`, with the payload fields in order.

use multibeam_wire::link::{Identity, LinkFrame, LinkPayload, LinkPurpose, Part};
use multibeam_wire::{
    self as wire, Bye, Cursor, Frame, Header, Headers, KeyResult, Outcome, Payload, Replay, Start,
    SystemStart,
};
use std::fmt::Write;

/// A frame between client and node.
pub(crate) fn frame(frame: &Frame<'_>) -> String {
    let mut line = Line::new(frame.header.frame_type.label(), &frame.header);
    match &frame.payload {
        Payload::Publish(publish) => {
            line.plain("number", publish.number);
            line.text("topic", publish.topic);
            if let Some(generation) = publish.retry_of {
                line.plain("retry_of", generation.0);
            }
            if let Some(ttl_ms) = publish.ttl_ms {
                line.plain("ttl_ms", ttl_ms);
            }
            for key in publish.keys.iter() {
                line.text("key", key);
            }
            if let Some(key) = publish.idempotency_key {
                line.text("idempotency_key", key);
            }
            line.content(publish.headers, publish.is_last_value, publish.body);
        }
        Payload::Delivery(delivery) => {
            line.plain("channel", delivery.channel.0);
            line.flag("skipped", delivery.skipped);
            line.plain("position", delivery.position);
            line.plain("prev", delivery.prev.0);
            line.plain("time", delivery.metadata.time_ms);
            if let Some(topic) = delivery.topic {
                line.text("topic", topic);
            }
            if let Some(sender) = delivery.metadata.sender {
                line.text("sender", sender);
            }
            line.content(delivery.metadata.headers, delivery.metadata.is_last_value, delivery.body);
        }
        Payload::Heartbeat | Payload::Ack | Payload::WindowUpdate | Payload::Ping => {}
        Payload::Receipts(receipts) => {
            for receipt in receipts.iter() {
                line.plain(
                    "receipt",
                    format_args!(
                        "{}+{} partition {} at {} replicas {}",
                        receipt.seq.0, receipt.count, receipt.partition, receipt.position, receipt.replicas
                    ),
                );
            }
        }
        Payload::Hello(hello) => {
            line.plain("features", hello.features.0);
            line.plain("unit", hello.window_unit_log2);
            line.plain("producer", format_args!("{:032x}", hello.producer.0));
            line.text("agent", hello.agent);
            match hello.system {
                SystemStart::None => line.plain("system", "none"),
                SystemStart::New => line.plain("system", "new"),
                SystemStart::After(position) => line.plain("system", format_args!("after {position}")),
            }
            if hello.features.has(wire::Features::TOKEN) {
                line.text("token", hello.token);
            }
        }
        Payload::Token(token) => line.text("token", token),
        Payload::SubscriptionToken(token) => {
            line.plain("subscription", token.subscription.0);
            line.text("token", token.token);
        }
        Payload::SubscriptionAuthorized(authorized) => {
            line.plain("subscription", authorized.subscription.0);
            line.plain("valid_ms", authorized.valid_ms);
        }
        Payload::Body(piece) => line.bytes("body", piece),
        Payload::Unsubscribed(ended) => {
            line.plain("subscription", ended.subscription.0);
            line.plain("code", ended.code);
            line.text("detail", ended.detail);
        }
        Payload::Authorized(authorized) => {
            line.plain("valid_ms", authorized.valid_ms);
            for topic in authorized.topics.iter() {
                line.text("topic", topic);
            }
        }
        Payload::Welcome(welcome) => {
            line.plain("features", welcome.features.0);
            line.plain("unit", welcome.window_unit.log2());
            line.plain("heartbeat_ms", welcome.heartbeat_interval_ms);
            line.plain("generation", welcome.generation.0);
            line.plain("session", welcome.session);
            line.plain("requests", welcome.requests_in_flight_max);
            line.flag("has_lease", welcome.has_lease);
            for address in welcome.addresses.iter() {
                line.text("try", address);
            }
            if !welcome.user.is_empty() {
                line.text("user", welcome.user);
            }
        }
        Payload::Subscribe(subscribe) => {
            line.plain("subscription", subscribe.subscription.0);
            line.text("topic", subscribe.topic);
            if !subscribe.presence {
                line.plain("presence", "no");
            }
            match subscribe.start {
                Start::New => line.plain("start", "new"),
                Start::Last => line.plain("start", "last"),
                Start::First => line.plain("start", "first"),
                Start::After(position) => line.plain("start", format_args!("after {position}")),
                Start::Group(name) => {
                    line.plain("start", "group");
                    line.text("group", name);
                }
                Start::UnorderedGroup(name) => {
                    line.plain("start", "unordered_group");
                    line.text("group", name);
                }
                Start::Replay(replay, cursors) => {
                    match replay {
                        Replay::Values => line.plain("start", "values"),
                        Replay::Since(time_ms) => line.plain("start", format_args!("since {time_ms}")),
                        Replay::Recent(count) => line.plain("start", format_args!("recent {count}")),
                    }
                    cursors.iter().for_each(|cursor| line.cursor(cursor));
                }
                Start::AfterEach(cursors) => {
                    line.plain("start", "after each");
                    cursors.iter().for_each(|cursor| line.cursor(cursor));
                }
            }
        }
        Payload::Subscribed(subscribed) => {
            line.plain("subscription", subscribed.subscription.0);
            for part in subscribed.parts.iter() {
                line.start_of(&part);
            }
        }
        Payload::Unsubscribe(subscription) => line.plain("subscription", subscription.0),
        Payload::Cursors(cursors) => cursors.iter().for_each(|cursor| line.cursor(cursor)),
        Payload::Parts(parts) => parts.iter().for_each(|part| line.start_of(&part)),
        Payload::Progress(progress) => {
            line.plain("channel", progress.channel.0);
            line.plain("to", progress.to);
        }
        Payload::Gap(gap) => {
            line.plain("channel", gap.channel.0);
            line.plain("from", gap.from);
            line.plain("to", gap.to);
            line.plain("reason", gap.reason.label());
            if let Some(through) = gap.through {
                line.plain("through", through.0);
            }
        }
        Payload::Error(refusal) => {
            line.plain("ref_seq", refusal.ref_seq.0);
            line.plain("code", refusal.code);
            line.plain(
                "outcome",
                match refusal.outcome {
                    Outcome::NotStored => "not_stored",
                    Outcome::Unknown => "unknown",
                },
            );
            line.text("detail", refusal.detail);
        }
        Payload::GoAway(go_away) => {
            line.plain("reason", go_away.reason);
            line.plain("deadline_ms", go_away.deadline_ms);
            line.plain("retry_after_ms", go_away.retry_after_ms);
            for address in go_away.addresses.iter() {
                line.text("try", address);
            }
        }
        Payload::Reject(reject) => {
            line.plain("code", reject.code);
            line.plain("retry_after_ms", reject.retry_after_ms);
            for address in reject.addresses.iter() {
                line.text("try", address);
            }
            line.text("detail", reject.detail);
        }
        Payload::Bye(bye) => line.bye(bye),
        Payload::Results(results) => {
            line.plain("ref_seq", results.ref_seq.0);
            for result in results.iter() {
                match result {
                    KeyResult::Stored { partition, position, replicas } => line.plain(
                        "stored",
                        format_args!("partition {partition} at {position} replicas {replicas}"),
                    ),
                    KeyResult::Refused { code, outcome: Outcome::NotStored } => line.plain("refused", code),
                    KeyResult::Refused { code, outcome: Outcome::Unknown } => line.plain("unknown", code),
                }
            }
        }
    }
    line.0
}

/// A frame of a link.
pub(crate) fn link_frame(frame: &LinkFrame<'_>) -> String {
    let mut line = Line::new(frame.header.frame_type.label(), &frame.header);
    match &frame.payload {
        LinkPayload::Bye(bye) => line.bye(bye),
        LinkPayload::Hello(hello) => {
            line.identity(&hello.identity);
            line.plain(
                "purpose",
                match hello.purpose {
                    LinkPurpose::Control => "control",
                    LinkPurpose::Data => "data",
                },
            );
            line.text("address", hello.address);
            line.text("clients", hello.clients);
            line.plain("weight", hello.weight);
            line.text("zone", hello.zone);
            line.plain("store", hello.store.0);
        }
        LinkPayload::Welcome(welcome) => {
            line.identity(&welcome.identity);
            line.plain("disk_writes", welcome.disk_writes);
            line.plain("known_disk", format_args!("{:016x}", welcome.dialler.disk.0));
            line.plain("known_incarnation", welcome.dialler.incarnation.0);
            line.plain("known_disk_writes", welcome.dialler.disk_writes);
            line.flag("survivor", welcome.dialler.is_survivor);
        }
        LinkPayload::DiskWrites(writes) => line.plain("writes", writes),
        LinkPayload::Heartbeat(heartbeat) => {
            line.plain("number", heartbeat.number);
            line.plain("epoch", heartbeat.epoch.0);
        }
        LinkPayload::Lease(lease) => {
            line.plain("number", lease.number);
            line.flag("granted", lease.granted);
            line.plain("incarnation", lease.incarnation.0);
            line.plain("voters", lease.voters.index);
            line.plain("epoch", lease.epoch.0);
            line.plain("lease_ms", lease.lease_ms);
            line.plain("wall_ms", lease.wall_ms);
            let (consensus, last) = (lease.consensus, lease.consensus.last_entry);
            line.plain("leadership", consensus.leadership as u8);
            line.plain("last_entry", format_args!("{}/{}/{}", last.term, last.leader.0, last.index));
            line.plain("write_ms", consensus.write_ms);
            for (name, set) in [
                ("present", &lease.voters.present),
                ("before", &lease.voters.before),
                ("pending", &lease.pending),
            ] {
                for disk in set.disks() {
                    line.plain(name, format_args!("{:016x}", disk.0));
                }
            }
        }
        LinkPayload::Request(request) => {
            line.plain("number", request.number);
            line.plain("kind", request.kind);
            line.part(&request.part);
        }
        LinkPayload::Response(response) => {
            line.plain("number", response.number);
            line.part(&response.part);
        }
        LinkPayload::State(state) => {
            line.plain("from", state.from.0);
            line.plain("to", state.to.0);
            line.flag("snapshot", state.snapshot);
            line.part(&state.part);
        }
    }
    line.0
}

struct Line(String);

impl Line {
    fn new<T>(label: &str, header: &Header<T>) -> Self {
        let (seq, ack, window) = (header.seq.0, header.ack_seq.0, header.window);
        Self(format!("{label} seq {seq} ack {ack} window {window}"))
    }

    fn plain(&mut self, name: &str, value: impl std::fmt::Display) {
        write!(self.0, " {name}={value}").unwrap();
    }

    fn flag(&mut self, name: &str, value: bool) {
        self.plain(name, if value { "yes" } else { "no" });
    }

    fn text(&mut self, name: &str, value: &str) {
        self.plain(name, format_args!("{value:?}"));
    }

    /// As quoted text if it is printable, else in hexadecimal digits.
    fn bytes(&mut self, name: &str, value: &[u8]) {
        match std::str::from_utf8(value) {
            Ok(text) if !text.chars().any(char::is_control) => self.text(name, text),
            Ok(_) | Err(_) => self.plain(name, crate::notation::hex(value)),
        }
    }

    fn content(&mut self, headers: Headers<'_>, is_last_value: bool, body: &[u8]) {
        for (name, value) in headers.iter() {
            self.text("header", &format!("{name}:{value}"));
        }
        if is_last_value {
            self.flag("last_value", true);
        }
        self.bytes("body", body);
    }

    fn cursor(&mut self, Cursor { partition, position, replay_to }: Cursor) {
        let replay = replay_to.map(|to| format!(" replay to {}", to.0)).unwrap_or_default();
        self.plain("cursor", format_args!("partition {partition} at {position}{replay}"));
    }

    fn start_of(&mut self, part: &wire::Part) {
        self.plain("channel", part.channel.0);
        self.plain("partition", part.partition);
        self.flag("gap", part.gap);
        if part.waits {
            self.flag("waits", true);
        }
        self.plain("from", part.from);
        self.plain("head", part.head);
        self.plain("count", part.count);
    }

    fn bye(&mut self, bye: &Bye<'_>) {
        self.plain("code", bye.code);
        self.text("detail", bye.detail);
    }

    fn identity(&mut self, identity: &Identity) {
        self.plain("feature_level", identity.feature_level);
        self.plain("cluster", format_args!("{:032x}", identity.cluster.0));
        self.plain("node", identity.node.0);
        self.plain("disk", format_args!("{:016x}", identity.disk.0));
        self.plain("incarnation", identity.incarnation.0);
        self.plain("epoch", identity.epoch.0);
    }

    fn part(&mut self, part: &Part<'_>) {
        self.flag("more", part.more);
        self.bytes("bytes", part.bytes);
    }
}
