//! Checks deliveries: each must be the next message of its topic, unchanged, at a position that follows the
//! last one.
//!
//! A [`Body`] says which message of which topic it is and when it was due; a [`Chain`] is what one subscriber
//! has got so far. The two numberings are independent: the generator's inside the body, and the server's in
//! the frame.
//!
//! ```text
//!   body   │ number u64 │ time u64  │ topic u64 │ filler: made of these three │
//! ```

use multibeam_wire::{ChannelId, Delivery, Gap, Position};

const WORD_BYTES: usize = 8;
/// Words at the start of a body: number, timestamp and topic.
const NAMED_WORDS: usize = 3;

/// The shortest body has those words and one word of filler, which reveals a change of any bit.
pub const BODY_BYTES_MIN: usize = (NAMED_WORDS + 1) * WORD_BYTES;

/// Content of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Body {
    /// Number among the messages of its topic, from 1.
    pub(super) number: u64,
    /// When it was due, on the generator's clock.
    pub(super) stamp_ns: u64,
    pub(super) topic: u64,
}

impl Body {
    /// Replaces the content of `out` with a message of this many bytes, at least [`BODY_BYTES_MIN`].
    pub(super) fn write(self, bytes: usize, out: &mut Vec<u8>) {
        out.clear();
        for word in [self.number, self.stamp_ns, self.topic].into_iter().chain(self.filler()) {
            let word = word.to_be_bytes();
            let left = bytes - out.len();
            out.extend_from_slice(&word[..left.min(WORD_BYTES)]);
            if left <= WORD_BYTES {
                return;
            }
        }
    }

    /// Reads a message, or returns `None` if it was changed. `written` returns the length that the message
    /// with a given number was published with.
    pub(super) fn read(bytes: &[u8], written: impl Fn(u64) -> usize) -> Option<Self> {
        let (named, filler) = bytes.split_at_checked(NAMED_WORDS * WORD_BYTES)?;
        let (words, _) = named.as_chunks::<WORD_BYTES>();
        let word = |at: usize| u64::from_be_bytes(words[at]);
        let body = Self { number: word(0), stamp_ns: word(1), topic: word(2) };
        let mut words = filler.chunks(WORD_BYTES).zip(body.filler());
        let is_same = words.all(|(found, word)| *found == word.to_be_bytes()[..found.len()]);
        (is_same && bytes.len() == written(body.number)).then_some(body)
    }

    /// Differs from message to message and from word to word.
    fn filler(self) -> impl Iterator<Item = u64> {
        let start = self.number.wrapping_mul(0x9E37_79B9_7F4A_7C15)
            ^ self.topic.rotate_left(32)
            ^ self.stamp_ns.rotate_left(16);
        (1..).map(move |word: u64| start.wrapping_add(word.wrapping_mul(0xBF58_476D_1CE4_E5B9)))
    }
}

/// What is wrong with a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Fault {
    #[error("message {found} of topic {topic} came where {expected} was next")]
    Lost { topic: u64, expected: u64, found: u64, is_reported: bool },
    #[error("message {found} of topic {topic} came again or too late, {expected} was next")]
    Repeated { topic: u64, expected: u64, found: u64 },
    #[error("message {number} of topic {topic} has another body than was published ({bytes} bytes)")]
    Body { topic: u64, number: u64, bytes: usize },
    #[error("a message of topic {found} came to a subscriber of topic {expected}")]
    Topic { expected: u64, found: u64 },
    #[error("message {number} is at {at} after offset {prev}, but the last position was {last}")]
    Position { number: u64, at: Position, prev: u64, last: Position },
}

/// One subscriber's position in its topic.
#[derive(Clone, Copy, Debug)]
pub(super) struct Chain {
    channel: ChannelId,
    topic: u64,
    number_next: u64,
    last: Position,
    /// `last` is the position of a delivery, which the next one must name as the one before it. Otherwise the
    /// message before may be anywhere up to there.
    is_linked: bool,
    /// A GAP came after the last delivery.
    is_gap: bool,
}

impl Chain {
    /// A subscription on `channel` that begins after `from`, where `number_next` is the next message.
    pub(super) const fn new(channel: ChannelId, topic: u64, from: Position, number_next: u64) -> Self {
        Self { channel, topic, number_next, last: from, is_linked: false, is_gap: false }
    }

    pub(super) const fn channel(&self) -> ChannelId {
        self.channel
    }

    /// Messages up to `gap.to` were reported as missing.
    pub(super) const fn gap(&mut self, gap: &Gap) {
        self.last = gap.to;
        self.is_linked = false;
        self.is_gap = true;
    }

    /// Messages before `number_next` that did not come, and whether a GAP reported them.
    pub(super) const fn missing(&self, number_next: u64) -> (u64, bool) {
        (number_next.saturating_sub(self.number_next), self.is_gap)
    }

    /// Checks a delivery whose content is `body`; `None`: the content is damaged. The next delivery is
    /// expected after it, whether it was right or not.
    ///
    /// # Errors
    /// The first thing that is wrong.
    pub(super) fn check(&mut self, delivery: &Delivery<'_>, body: Option<Body>) -> Result<(), Fault> {
        let topic = self.topic;
        let expected = self.number_next;
        // A conflated delivery replaces those before it, as a GAP would report.
        let is_reported = self.is_gap || delivery.skipped;
        let found = match body {
            Some(body) if body.topic != topic => {
                return Err(Fault::Topic { expected: topic, found: body.topic });
            }
            Some(Body { number, .. }) if number < expected => {
                return Err(Fault::Repeated { topic, expected, found: number });
            }
            Some(body) => body.number,
            None => expected,
        };
        let Delivery { position, prev, .. } = *delivery;
        let last = self.last;
        let is_linked =
            if self.is_linked && !is_reported { prev == last.offset } else { prev <= last.offset };
        let follows = position > last && position.generation == last.generation;
        self.number_next = found + 1;
        self.last = position;
        self.is_linked = true;
        self.is_gap = false;
        if body.is_none() {
            return Err(Fault::Body { topic, number: expected, bytes: delivery.body.len() });
        }
        if found > expected {
            return Err(Fault::Lost { topic, expected, found, is_reported });
        }
        if !follows || !(is_linked || delivery.skipped) {
            return Err(Fault::Position { number: found, at: position, prev: prev.0, last });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_wire::{GapReason, Offset};

    const CHANNEL: ChannelId = ChannelId(7);
    const BYTES: usize = 100;

    fn chain() -> Chain {
        Chain::new(CHANNEL, 5, Position::new(1, 10), 1)
    }

    fn body_of(number: u64, topic: u64) -> Vec<u8> {
        let mut body = Vec::new();
        Body { number, stamp_ns: 1_000, topic }.write(BYTES, &mut body);
        body
    }

    /// The partition also holds messages of other topics: offsets are 20, 22, 24, ….
    fn delivery(number: u64, body: &[u8]) -> Delivery<'_> {
        let offset = 18 + 2 * number;
        Delivery {
            channel: CHANNEL,
            position: Position::new(1, offset),
            prev: Offset(if number == 1 { 3 } else { offset - 2 }),
            skipped: false,
            topic: None,
            metadata: multibeam_wire::Metadata::default(),
            body,
        }
    }

    fn check(chain: &mut Chain, delivery: &Delivery<'_>) -> Result<(), Fault> {
        chain.check(delivery, Body::read(delivery.body, |_| BYTES))
    }

    /// Faults that a new subscriber finds in messages with these numbers.
    fn faults(numbers: &[u64]) -> Vec<Fault> {
        let mut chain = chain();
        let each = numbers
            .iter()
            .filter_map(|&number| check(&mut chain, &delivery(number, &body_of(number, 5))).err());
        each.collect()
    }

    #[test]
    fn lost_repeated_and_reordered_deliveries_are_found() {
        let lost = |expected, found| Fault::Lost { topic: 5, expected, found, is_reported: false };
        let repeated = |expected, found| Fault::Repeated { topic: 5, expected, found };
        assert_eq!(faults(&[1, 2, 3, 4]), []);
        assert_eq!(faults(&[2, 3]), [lost(1, 2)]);
        assert_eq!(faults(&[1, 2, 5, 6]), [lost(3, 5)]);
        assert_eq!(faults(&[1, 2, 2, 3]), [repeated(3, 2)]);
        assert_eq!(faults(&[1, 3, 2, 4]), [lost(2, 3), repeated(4, 2)]);
    }

    #[test]
    fn messages_missing_after_a_gap_are_reported_as_such() {
        let mut chain = chain();
        let [first, fourth] = [1, 4].map(|number| body_of(number, 5));
        check(&mut chain, &delivery(1, &first)).unwrap();
        let from = Position::new(1, 20);
        let to = Position::new(1, 24);
        chain.gap(&Gap { channel: CHANNEL, from, to, reason: GapReason::Overflow, through: None });
        assert_eq!(chain.missing(4), (2, true));
        let fault = check(&mut chain, &delivery(4, &fourth));
        assert_eq!(fault, Err(Fault::Lost { topic: 5, expected: 2, found: 4, is_reported: true }));
        assert_eq!(chain.missing(6), (1, false));
    }

    #[test]
    fn any_flipped_bit_or_other_length_of_a_body_is_found() {
        for bytes in [BODY_BYTES_MIN, BYTES] {
            let mut body = Vec::new();
            Body { number: 1, stamp_ns: 1_000, topic: 5 }.write(bytes, &mut body);
            assert_eq!((body.len(), Body::read(&body, |_| bytes).unwrap().number), (bytes, 1));
            assert_eq!(Body::read(&body, |_| bytes + 1), None);
            for bit in 0..8 * bytes {
                body[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(Body::read(&body, |_| bytes), None, "bit {bit} of {bytes} bytes");
                body[bit / 8] ^= 1 << (bit % 8);
            }
        }
        assert_eq!(Body::read(&[0; 10], |_| 10), None);
    }

    #[test]
    fn damaged_body_counts_as_the_message_that_was_next() {
        let mut chain = chain();
        let second = body_of(2, 5);
        let fault = check(&mut chain, &delivery(1, b"something else"));
        assert_eq!(fault, Err(Fault::Body { topic: 5, number: 1, bytes: 14 }));
        assert_eq!(check(&mut chain, &delivery(2, &second)), Ok(()));
        let other = body_of(3, 6);
        let fault = check(&mut chain, &delivery(3, &other));
        assert_eq!(fault, Err(Fault::Topic { expected: 5, found: 6 }));
    }

    #[test]
    fn positions_must_follow_each_other() {
        let first = body_of(1, 5);
        let second = body_of(2, 5);
        for (position, prev, good) in [
            (Position::new(1, 22), 20, true),
            (Position::new(1, 30), 20, true),
            (Position::new(1, 20), 19, false),
            (Position::new(1, 19), 18, false),
            (Position::new(1, 22), 21, false),
            (Position::new(1, 22), 19, false),
            (Position::new(2, 22), 20, false),
        ] {
            let mut chain = chain();
            check(&mut chain, &delivery(1, &first)).unwrap();
            let next = Delivery { position, prev: Offset(prev), ..delivery(2, &second) };
            assert_eq!(check(&mut chain, &next).is_ok(), good, "{position} after {prev}");
        }
    }

    #[test]
    fn first_delivery_follows_a_message_before_the_subscription() {
        let body = body_of(1, 5);
        for (prev, good) in [(0, true), (10, true), (11, false)] {
            let first = Delivery { prev: Offset(prev), ..delivery(1, &body) };
            assert_eq!(check(&mut chain(), &first).is_ok(), good, "{prev}");
        }
    }
}
