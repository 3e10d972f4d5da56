//! A byte stream of frames of one direction with mixed header forms, and two ways to read it.

use crate::drawn::{Drawn, DrawnFrame};
use multibeam_wire::{Decoder, Direction, Encoder, Header, Inbound, Payload, Rejection, Step};

/// An encoded stream with the headers that a reader has to find.
#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) direction: Direction,
    pub(crate) bytes: Vec<u8>,
    pub(crate) headers: Vec<Header>,
    /// Index of the frame from which on compact headers are allowed.
    pub(crate) agreed_at: usize,
}

impl Stream {
    /// Encodes the frames. From `agreed_at` on, `is_compact` selects those with a compact header, if their
    /// type has one.
    pub(crate) fn write(
        direction: Direction,
        frames: &[DrawnFrame],
        agreed_at: usize,
        is_compact: impl Fn(usize) -> bool,
    ) -> Self {
        let mut stream = Self { direction, bytes: Vec::new(), headers: Vec::new(), agreed_at };
        let mut fixed = Encoder::new();
        for (index, frame) in frames.iter().enumerate() {
            let (seq, ack_seq, window) = (frame.seq, frame.ack_seq, frame.window);
            frame.payload.with(|payload| {
                let mut compact = fixed;
                compact.agree_compact();
                let mut fixed_form = Vec::new();
                let len = fixed.encode(&payload, seq, ack_seq, window, &mut fixed_form);
                let start = stream.bytes.len();
                if index >= agreed_at && is_compact(index) {
                    assert_eq!(len, compact.encode(&payload, seq, ack_seq, window, &mut stream.bytes));
                } else {
                    stream.bytes.append(&mut fixed_form);
                }
                let is_fixed = stream.bytes[start..].starts_with(b"MB\x01");
                let has_compact = payload.frame_type().has_compact_form();
                assert_eq!(is_fixed, !(index >= agreed_at && is_compact(index) && has_compact));
                let frame_type = payload.frame_type();
                stream.headers.push(Header { frame_type, seq, ack_seq, window, len: len as u16 });
            });
        }
        stream
    }

    /// Pushes the stream in pieces of these lengths, repeated, and compares each frame.
    ///
    /// # Errors
    /// Those of the decoder.
    ///
    /// # Panics
    /// If a frame differs from the one written, or is missing.
    pub(crate) fn read_in_pieces(&self, sent: &[DrawnFrame], pieces: &[usize]) -> Result<(), Rejection> {
        let mut inbound = Inbound::new(self.direction);
        inbound.established();
        let (mut rest, mut found) = (self.bytes.as_slice(), 0);
        if self.agreed_at == 0 {
            inbound.agree_compact();
        }
        for piece in pieces.iter().cycle() {
            let (pushed, remaining) = rest.split_at((*piece).clamp(1, rest.len().max(1)).min(rest.len()));
            inbound.push(pushed);
            rest = remaining;
            while let Some(frame) = inbound.next_frame()? {
                assert_eq!(frame.header, self.headers[found]);
                assert_same(&sent[found].payload, &frame.payload);
                found += 1;
                if found == self.agreed_at {
                    inbound.agree_compact();
                }
            }
            if rest.is_empty() {
                break;
            }
        }
        assert_eq!(found, sent.len());
        Ok(())
    }

    /// Gives the decoder exactly the bytes that it asks for, and decodes each frame twice before it is
    /// handled.
    ///
    /// # Errors
    /// Those of the decoder.
    ///
    /// # Panics
    /// If a frame differs from the one written, is missing, or decodes differently the second time.
    pub(crate) fn read_with_stalls(&self, sent: &[DrawnFrame]) -> Result<(), Rejection> {
        let mut decoder = Decoder::new(self.direction);
        decoder.established();
        let (mut at, mut available, mut found) = (0, 0, 0);
        while found < sent.len() {
            if found == self.agreed_at {
                decoder.agree_compact();
            }
            let input = &self.bytes[at..at + available];
            let step = decoder.step(input)?;
            assert_eq!(decoder.step(input)?, step);
            match step {
                Step::Partial(needed) => {
                    assert!(needed > available, "{needed} bytes needed, {available} available");
                    available = needed;
                }
                Step::Frame(frame, used) => {
                    assert_eq!(used, available, "the decoder asked for more than the frame");
                    assert_eq!(frame.header, self.headers[found]);
                    assert_same(&sent[found].payload, &frame.payload);
                    decoder.advance(&frame.header);
                    (at, available, found) = (at + used, 0, found + 1);
                }
            }
        }
        assert_eq!(at, self.bytes.len());
        Ok(())
    }
}

/// # Panics
/// If the payloads differ.
pub(crate) fn assert_same(sent: &Drawn, received: &Payload<'_>) {
    sent.with(|sent| assert_eq!(&sent, received));
}
