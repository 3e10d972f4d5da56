//! Checks that an accepted frame is, byte for byte, what the encoder writes for it.

use multibeam_wire::link::LinkDecoder;
use multibeam_wire::{Decoder, Encoder, Step};

/// Decodes all frames, and compares each with its own encoding.
pub(super) fn check(mut decoder: Decoder, stream: &[u8]) {
    let mut rest = stream;
    let mut compact = Encoder::new();
    compact.agree_compact();
    while let Ok(step) = decoder.step(rest) {
        let (frame, used) = match step {
            Step::Frame(frame, used) => (frame, used),
            Step::Partial(needed) => return assert!(needed > rest.len()),
        };
        let header = frame.header;
        let seq = header.seq;
        let ack_seq = header.ack_seq;
        let window = header.window;
        let mut fixed_bytes = Vec::new();
        let mut compact_bytes = Vec::new();
        frame.payload.encode(seq, ack_seq, window, &mut fixed_bytes);
        // Compact headers depend on the frame before, in whatever form it was received.
        compact.encode(&frame.payload, seq, ack_seq, window, &mut compact_bytes);
        let again = if rest[0] == b'M' { fixed_bytes } else { compact_bytes };
        assert_eq!(&rest[..used], again, "{frame:?}");
        decoder.advance(&header);
        rest = &rest[used..];
    }
}

/// Like [`check`], for links.
pub(super) fn check_link(decoder: LinkDecoder, stream: &[u8]) {
    let mut rest = stream;
    while let Ok(step) = decoder.step(rest) {
        let (frame, used) = match step {
            Step::Frame(frame, used) => (frame, used),
            Step::Partial(needed) => return assert!(needed > rest.len()),
        };
        let header = frame.header;
        let mut again = Vec::new();
        frame.payload.encode(header.seq, header.ack_seq, header.window, &mut again);
        assert_eq!(&rest[..used], again, "{frame:?}");
        rest = &rest[used..];
    }
}
