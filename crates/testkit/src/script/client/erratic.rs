//! Requests of an erratic client: well-formed frames of every kind, in any order and with any values.
//!
//! Its topics are not those of friendly clients, so that their histories stay complete.

use super::Client;
use crate::raw_client::subscribe;
use crate::script::bytes::Bytes;
use multibeam_wire::{
    Cursor, Cursors, Generation, Headers, Keys, Offset, Payload, Position, Publish, Replay, Start,
    SubscriptionId,
};

/// Topics of a class with gaps, one that conflates, one of the system, and an invalid name.
const TOPICS: [&str; 6] = ["alarm.smoke", "other.a", "user.1.msg", "device.1.telem", "sys.news", "a..b"];

/// The last one is invalid.
const FILTERS: [&str; 5] = ["alarm.*", "other.*", "*.a", "device.*.telem", "a.>.b"];

/// Templates for publishes with keys. The last one has no wildcard to fill.
const TEMPLATES: [&str; 4] = ["user.*.msg", "alarm.*", "device.*.telem", "nothing"];
const KEYS: [&str; 3] = ["1", "2", "3"];

impl Client {
    pub(in crate::script) fn send_erratic(&mut self, script: &mut Bytes) {
        // The window for publishes is unknown before WELCOME.
        let is_welcomed = self.connection.as_ref().is_some_and(|connection| connection.generation.is_some());
        match script.pick(8) {
            0..=3 if is_welcomed => (0..=script.pick(4)).for_each(|_| self.publish_erratic(script)),
            0..=6 => self.subscribe_erratic(script),
            _ => self.send(&Payload::Unsubscribe(SubscriptionId(script.of(&[0, 1, 2, u32::MAX])))),
        }
    }

    fn publish_erratic(&mut self, script: &mut Bytes) {
        let keys = &KEYS[..script.of(&[0, 0, 1, 3])];
        // Some numbers were used before, for the same message or another.
        let number = self.next_number.saturating_sub(script.of(&[0, 0, 0, 2]));
        let publish = Publish {
            number,
            topic: if keys.is_empty() { script.of(&TOPICS) } else { script.of(&TEMPLATES) },
            keys: Keys::new(keys),
            retry_of: (number < self.next_number).then(|| Generation(script.of(&[1, 2]))),
            ttl_ms: script.of(&[None, None, Some(10), Some(1000)]),
            headers: Headers::from_encoded(script.of(&[&b""[..], b"", b"\x01a\x01b", b"\x01$\x00"])),
            idempotency_key: None,
            is_last_value: script.pick(3) == 0,
            body: script.of(&[&b"erratic"[..], b"erratic", b""]),
        };
        self.next_number = self.next_number.max(number + publish.numbers());
        self.send(&Payload::Publish(publish));
    }

    fn subscribe_erratic(&mut self, script: &mut Bytes) {
        let text = if script.pick(2) == 0 { script.of(&TOPICS) } else { script.of(&FILTERS) };
        let position = Position::new(script.of(&[1, 1, 0, 2]), script.pick(8) as u64);
        let cursors = [Cursor {
            partition: 0,
            position,
            replay_to: script.of(&[None, Some(Offset(0)), Some(Offset(5))]),
        }];
        let replay =
            script.of(&[Replay::Values, Replay::Since(0), Replay::Since(u64::MAX), Replay::Recent(2)]);
        let replay = Start::Replay(replay, Cursors::new(&cursors[..script.pick(2)]));
        let each = Start::AfterEach(Cursors::new(&cursors));
        let start = script.of(&[Start::First, Start::New, Start::Last, Start::After(position), each, replay]);
        self.send(&subscribe(script.of(&[0, 1, 2, u32::MAX]), text, start));
    }
}
