//! The size of records that a client with small buffers asks for. rustls ignores both extensions for that,
//! and does not show them.

/// The extensions of RFC 6066 and RFC 8449.
const MAX_FRAGMENT_LENGTH: [u8; 2] = [0, 1];
const RECORD_SIZE_LIMIT: [u8; 2] = [0, 28];

/// The smallest size of RFC 6066. Smaller records would be mostly overhead.
const BYTES_MIN: usize = 512;
const BYTES_DEFAULT: usize = 16_384;

/// The most plain text in a record, if `input` begins with a whole ClientHello that lowers it.
pub(super) fn asked_record_bytes(input: &[u8]) -> Option<usize> {
    let [0x16, _, _, rest @ ..] = input else { return None };
    let [1, rest @ ..] = prefixed(rest, 2)?.0 else { return None };
    // After the version and the random bytes come the session id, the cipher suites and the compressions.
    let mut rest = prefixed(rest, 3)?.0.get(34..)?;
    for length_bytes in [1, 2, 1] {
        rest = prefixed(rest, length_bytes)?.1;
    }
    let mut extensions = prefixed(rest, 2)?.0;
    let mut bytes = BYTES_DEFAULT;
    while let Some((kind, rest)) = extensions.split_first_chunk() {
        let (value, rest) = prefixed(rest, 2)?;
        extensions = rest;
        bytes = bytes.min(match (*kind, value) {
            (MAX_FRAGMENT_LENGTH, [code @ 1..=4]) => 256 << code,
            // In TLS 1.3, this includes the content type.
            (RECORD_SIZE_LIMIT, [high, low]) => {
                usize::from(u16::from_be_bytes([*high, *low])).saturating_sub(1)
            }
            _ => BYTES_DEFAULT,
        });
    }
    (bytes < BYTES_DEFAULT).then_some(bytes.max(BYTES_MIN - 1))
}

/// Splits off a field that begins with its length.
fn prefixed(bytes: &[u8], length_bytes: usize) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_at_checked(length_bytes)?;
    rest.split_at_checked(length.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(extensions: &[u8]) -> Vec<u8> {
        let with_length = |bytes: &[u8]| [&(bytes.len() as u16).to_be_bytes()[..], bytes].concat();
        let body = [&[3; 34][..], &[1, 7], &[0, 2, 0x13, 1], &[1, 0], &with_length(extensions)].concat();
        [vec![0x16, 3, 1], with_length(&[vec![1, 0], with_length(&body)].concat())].concat()
    }

    #[test]
    fn either_extension_lowers_the_size_once_the_hello_is_complete() {
        for (extensions, bytes) in [
            (&[0, 0, 0, 0, 0, 1, 0, 1, 2][..], Some(1024)),
            (&[0, 28, 0, 2, 8, 1], Some(2048)),
            (&[0, 28, 0, 2, 0, 64], Some(511)),
            (&[0, 28, 0, 2, 0x40, 1], None),
            (&[0, 1, 0, 1, 200], None),
        ] {
            let hello = hello(extensions);
            assert_eq!(asked_record_bytes(&hello), bytes, "{extensions:?}");
            assert!((0..hello.len()).all(|end| asked_record_bytes(&hello[..end]).is_none()));
        }
    }
}
