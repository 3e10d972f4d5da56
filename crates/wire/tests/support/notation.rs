//! Decodes frames written in hexadecimal digits, for the goldens and docs/reference/protocol.md.
//!
//! A stream is `to-node`, `to-client`, `link to-acceptor` or `link to-dialler`, followed by the state of the
//! connection: `compact` (compact headers negotiated), `early` (before the end of the handshake), `after SEQ
//! ACK WINDOW` (header fields of the previous frame).

use crate::rendering;
use multibeam_wire::link::{LinkDecoder, LinkDirection};
use multibeam_wire::{Decoder, Direction, Encoder, FrameType, Header, Payload, Rejection, Seq, Step};

/// Formats bytes as upper case digits without spaces.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02X}")).collect()
}

/// Parses pairs of digits; white space is ignored.
///
/// # Panics
/// On other input.
pub(crate) fn parse_hex(text: &str) -> Vec<u8> {
    let digits: Vec<char> = text.chars().filter(|c| !c.is_whitespace()).collect();
    assert!(digits.len().is_multiple_of(2), "odd number of digits: {text}");
    let byte = |pair: &[char]| u8::from_str_radix(&pair.iter().collect::<String>(), 16);
    digits.chunks(2).map(|pair| byte(pair).unwrap_or_else(|_| panic!("not hexadecimal: {text}"))).collect()
}

/// One direction of a connection: decodes frames, describes them and encodes them again.
#[derive(Debug)]
pub(crate) enum Reader {
    Client { decoder: Decoder, encoder: Encoder },
    Link(LinkDecoder),
}

/// A decoded frame.
#[derive(Debug)]
pub(crate) struct Found {
    /// Description, see `rendering.rs`.
    pub(crate) line: String,
    /// Name of its type.
    pub(crate) label: &'static str,
    /// The frame encoded again, with the same header form.
    pub(crate) again: Vec<u8>,
    /// `None` for frames of links.
    pub(crate) header: Option<Header>,
}

impl Reader {
    /// Creates a reader for the described stream.
    ///
    /// # Panics
    /// On unknown words.
    pub(crate) fn new(stream: &str) -> Self {
        let mut words = stream.split_whitespace();
        let mut next = || words.next().unwrap_or("nothing");
        let mut reader = match next() {
            "to-node" => Self::client(Direction::ToNode),
            "to-client" => Self::client(Direction::ToClient),
            "link" => Self::Link(LinkDecoder::new(match next() {
                "to-acceptor" => multibeam_wire::link::LinkDirection::ToAcceptor,
                "to-dialler" => LinkDirection::ToDialler,
                other => panic!("{other} in {stream:?}"),
            })),
            other => panic!("{other} in {stream:?}"),
        };
        let mut is_early = false;
        while let Some(word) = words.next() {
            match (word, &mut reader) {
                ("early", _) => is_early = true,
                ("compact", Self::Client { decoder, encoder }) => {
                    decoder.agree_compact();
                    encoder.agree_compact();
                }
                ("after", Self::Client { decoder, encoder }) => {
                    let mut number = || words.next().and_then(|word| word.parse().ok()).expect("a number");
                    let (seq, ack_seq) = (Seq(number()), Seq(number()));
                    let window = u16::try_from(number()).expect("a window");
                    let frame_type = FrameType::Heartbeat;
                    decoder.advance(&Header { frame_type, seq, ack_seq, window, len: 0 });
                    encoder.encode(&Payload::Heartbeat, seq, ack_seq, window, &mut Vec::new());
                }
                (other, _) => panic!("{other} in {stream:?}"),
            }
        }
        match &mut reader {
            Self::Client { decoder, .. } if !is_early => decoder.established(),
            Self::Link(decoder) if !is_early => decoder.established(),
            Self::Client { .. } | Self::Link(_) => {}
        }
        reader
    }

    fn client(direction: Direction) -> Self {
        Self::Client { decoder: Decoder::new(direction), encoder: Encoder::new() }
    }

    /// Decodes the frame at the start of `bytes`; returns it with its length.
    ///
    /// # Errors
    /// Those of the decoder.
    ///
    /// # Panics
    /// If the frame is incomplete.
    pub(crate) fn next(&mut self, bytes: &[u8]) -> Result<(Found, usize), Rejection> {
        let mut again = Vec::new();
        match self {
            Self::Client { decoder, encoder } => match decoder.step(bytes)? {
                Step::Partial(needed) => panic!("incomplete frame, {needed} bytes needed: {}", hex(bytes)),
                Step::Frame(frame, used) => {
                    let header = frame.header;
                    let (seq, ack_seq, window) = (header.seq, header.ack_seq, header.window);
                    // A fixed header is allowed even where a compact one is possible.
                    let mut form = if bytes[0] == b'M' { Encoder::new() } else { *encoder };
                    form.encode(&frame.payload, seq, ack_seq, window, &mut again);
                    encoder.encode(&frame.payload, seq, ack_seq, window, &mut Vec::new());
                    decoder.advance(&header);
                    let (line, label) = (rendering::frame(&frame), header.frame_type.label());
                    Ok((Found { line, label, again, header: Some(header) }, used))
                }
            },
            Self::Link(decoder) => match decoder.step(bytes)? {
                Step::Partial(needed) => panic!("incomplete frame, {needed} bytes needed: {}", hex(bytes)),
                Step::Frame(frame, used) => {
                    let header = frame.header;
                    frame.payload.encode(header.seq, header.ack_seq, header.window, &mut again);
                    let (line, label) = (rendering::link_frame(&frame), header.frame_type.label());
                    Ok((Found { line, label, again, header: None }, used))
                }
            },
        }
    }
}
