//! Checks that a stream gives the same frames and the same rejection, however it is split.

use multibeam_wire::link::LinkDecoder;
use multibeam_wire::{Decoder, Direction, Inbound, PROXY_HEADER_BYTES_MAX, Rejection, Step, proxy_header};

/// Result of decoding a stream. Each frame is encoded again.
#[derive(Debug, Default, PartialEq, Eq)]
struct Outcome {
    frames: Vec<Vec<u8>>,
    rejection: Option<Rejection>,
}

/// A frame, encoded again, and its length in the input; or the length that the decoder asks for.
type Decoded = Result<Step<Vec<u8>>, Rejection>;

/// Decodes the first frame of its input. A returned frame counts as handled.
trait Reader: Clone {
    fn decode(&mut self, input: &[u8]) -> Decoded;
}

#[derive(Clone)]
struct Client {
    decoder: Decoder,
    /// Compact headers are enabled after this many frames.
    agreed_at: Option<usize>,
    handled: usize,
}

impl Reader for Client {
    fn decode(&mut self, input: &[u8]) -> Decoded {
        if self.agreed_at == Some(self.handled) {
            self.decoder.agree_compact();
        }
        let (frame, used) = match self.decoder.step(input)? {
            Step::Frame(frame, used) => (frame, used),
            Step::Partial(needed) => return Ok(Step::Partial(needed)),
        };
        let header = frame.header;
        let mut bytes = Vec::new();
        frame.payload.encode(header.seq, header.ack_seq, header.window, &mut bytes);
        self.decoder.advance(&header);
        self.handled += 1;
        Ok(Step::Frame(bytes, used))
    }
}

impl Reader for LinkDecoder {
    fn decode(&mut self, input: &[u8]) -> Decoded {
        Ok(match self.step(input)? {
            Step::Partial(needed) => Step::Partial(needed),
            Step::Frame(frame, used) => {
                let header = frame.header;
                let mut bytes = Vec::new();
                frame.payload.encode(header.seq, header.ack_seq, header.window, &mut bytes);
                Step::Frame(bytes, used)
            }
        })
    }
}

/// Decodes a stream between client and node as a whole, by [`parked`], and with [`Inbound`].
pub(super) fn check(
    decoder: Decoder,
    direction: Direction,
    agreed_at: Option<usize>,
    is_early: bool,
    stream: &[u8],
    chunk_lens: &[u8],
) {
    let reader = Client { decoder, agreed_at, handled: 0 };
    let whole = decode_whole(reader.clone(), stream);
    assert_eq!(whole, parked(reader, stream, chunk_lens), "parked, in chunks of {chunk_lens:?}");
    let mut inbound = Inbound::new(direction);
    if !is_early {
        inbound.established();
    }
    assert_eq!(
        whole,
        buffered(inbound, agreed_at, stream, chunk_lens),
        "buffered, in chunks of {chunk_lens:?}"
    );
}

/// Decodes a stream of a link as a whole and by [`parked`].
pub(super) fn check_link(decoder: LinkDecoder, stream: &[u8], chunk_lens: &[u8]) {
    let whole = decode_whole(decoder, stream);
    assert_eq!(whole, parked(decoder, stream, chunk_lens), "parked, in chunks of {chunk_lens:?}");
}

/// Decodes a PROXY header of which ever more has arrived: each part is incomplete or has the same result.
pub(super) fn check_proxy_header(stream: &[u8]) {
    let whole = proxy_header(stream);
    let mut cut = 0;
    while cut < stream.len() {
        match proxy_header(&stream[..cut]) {
            Ok(Step::Partial(needed)) => {
                assert!(cut < needed, "{needed} bytes after {cut}");
                assert!(needed <= PROXY_HEADER_BYTES_MAX, "{needed} bytes after {cut}");
                // A valid header is complete with the bytes asked for. An invalid one may be rejected
                // earlier.
                cut = if whole.is_ok() { needed } else { cut + 1 };
            }
            decided => return assert_eq!(decided, whole, "of {cut} bytes"),
        }
    }
}

fn decode_whole(mut reader: impl Reader, stream: &[u8]) -> Outcome {
    let mut outcome = Outcome::default();
    let mut rest = stream;
    loop {
        match reader.decode(rest) {
            Ok(Step::Frame(frame, used)) => {
                outcome.frames.push(frame);
                rest = &rest[used..];
            }
            Ok(Step::Partial(needed)) => {
                assert!(needed > rest.len());
                return outcome;
            }
            Err(rejection) => {
                outcome.rejection = Some(rejection);
                return outcome;
            }
        }
    }
}

/// Chunks with these lengths, repeated; a single chunk if there are none.
fn chunks<'a>(stream: &'a [u8], chunk_lens: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    let mut rest = stream;
    let mut lens = chunk_lens.iter().map(|len| usize::from(*len).max(1)).cycle();
    std::iter::from_fn(move || {
        let len = lens.next().unwrap_or(usize::MAX).min(rest.len());
        let (chunk, after) = rest.split_at(len);
        rest = after;
        (!chunk.is_empty()).then_some(chunk)
    })
}

/// Decodes like a node: only an incomplete frame is kept, and only the bytes that the decoder asks for are
/// added to it.
fn parked(mut reader: impl Reader, stream: &[u8], chunk_lens: &[u8]) -> Outcome {
    let mut outcome = Outcome::default();
    let mut park = Vec::new();
    let mut needed = 0;
    for mut chunk in chunks(stream, chunk_lens) {
        while !chunk.is_empty() {
            let is_parked = !park.is_empty();
            let input = if is_parked {
                let (more, after) = chunk.split_at(chunk.len().min(needed - park.len()));
                park.extend_from_slice(more);
                chunk = after;
                park.as_slice()
            } else {
                chunk
            };
            match reader.decode(input) {
                Ok(Step::Frame(frame, used)) => {
                    outcome.frames.push(frame);
                    if is_parked {
                        assert_eq!(used, park.len(), "the decoder asked for more than the frame");
                        park.clear();
                    } else {
                        chunk = &chunk[used..];
                    }
                }
                Ok(Step::Partial(bytes)) => {
                    assert!(bytes > input.len());
                    needed = bytes;
                    if !is_parked {
                        park.extend_from_slice(std::mem::take(&mut chunk));
                    }
                }
                Err(rejection) => {
                    outcome.rejection = Some(rejection);
                    return outcome;
                }
            }
        }
    }
    outcome
}

fn buffered(mut inbound: Inbound, agreed_at: Option<usize>, stream: &[u8], chunk_lens: &[u8]) -> Outcome {
    let mut outcome = Outcome::default();
    let agree = |inbound: &mut Inbound, handled| {
        if agreed_at == Some(handled) {
            inbound.agree_compact();
        }
    };
    agree(&mut inbound, 0);
    for chunk in chunks(stream, chunk_lens) {
        inbound.push(chunk);
        loop {
            match inbound.next_frame() {
                Ok(Some(frame)) => {
                    let header = frame.header;
                    let mut bytes = Vec::new();
                    frame.payload.encode(header.seq, header.ack_seq, header.window, &mut bytes);
                    outcome.frames.push(bytes);
                    agree(&mut inbound, outcome.frames.len());
                }
                Ok(None) => break,
                Err(rejection) => {
                    outcome.rejection = Some(rejection);
                    return outcome;
                }
            }
        }
    }
    outcome
}
