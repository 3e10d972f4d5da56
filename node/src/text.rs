//! Turns the bytes that users bring into text: files, bodies in JSON, and piped lines.
//!
//! Text is UTF-8, or UTF-16 with a byte order mark. The mark is dropped.

use encoding_rs_io::DecodeReaderBytesBuilder;
use std::borrow::Cow;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

/// A revocation list with a million entries fits, and so does a password file with 300,000 users. A wrong
/// path, such as that of a device, can't fill the memory.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// # Errors
/// Names the first line that is not text.
pub fn decode(bytes: &[u8]) -> io::Result<Cow<'_, str>> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    // UTF-16 without a mark is valid UTF-8, with a zero in every other byte.
    let wrong = if is_malformed { text.find(['\0', char::REPLACEMENT_CHARACTER]) } else { text.find('\0') };
    let Some(at) = wrong else { return Ok(text) };
    let line = text[..at].matches('\n').count() + 1;
    Err(invalid(line, "this is binary data, or text in another encoding; save it as UTF-8"))
}

/// Reads a whole file. Its lines end with `\n` in the result, whatever they end with in the file.
///
/// # Errors
/// The file can't be read, is too large, or is not text. The error does not name it.
pub fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    if File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        let error = format!("the file is larger than {} MiB", FILE_BYTES_MAX >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, error));
    }
    Ok(decode(&bytes)?.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Decodes a stream that begins with a byte order mark, and passes any other on unchanged.
///
/// # Errors
/// The first read fails.
pub fn stream<'a>(mut input: impl BufRead + 'a) -> io::Result<Box<dyn BufRead + 'a>> {
    // The decoder waits for three bytes, which would hold back a short first line that somebody types.
    if input.fill_buf()?.first().is_none_or(u8::is_ascii) {
        return Ok(Box::new(input));
    }
    Ok(Box::new(BufReader::new(
        DecodeReaderBytesBuilder::new().strip_bom(true).utf8_passthru(true).build(input),
    )))
}

/// The error for a line of a file.
pub(crate) fn invalid(line: usize, cause: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("line {line}: {cause}"))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A text as different editors save it.
    pub(crate) fn saved(text: &str) -> [Vec<u8>; 5] {
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf_16 = |bytes: fn(u16) -> [u8; 2]| windows.encode_utf16().flat_map(bytes).collect();
        [
            text.into(),
            text.replace('\n', "\r").into(),
            windows.clone().into(),
            utf_16(u16::to_le_bytes),
            utf_16(u16::to_be_bytes),
        ]
    }

    #[test]
    fn file_has_the_same_text_however_it_is_saved() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for bytes in saved("ä\nb\n") {
            std::fs::write(&file, &bytes).unwrap();
            assert_eq!(read(file.path()).unwrap(), "ä\nb\n");
            assert!(io::read_to_string(stream(&bytes[..]).unwrap()).unwrap().starts_with('ä'));
        }
        assert_eq!(read("/dev/zero".as_ref()).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }

    #[test]
    fn other_encodings_are_refused_with_their_line() {
        for bytes in [&b"a\n\xe4"[..], b"a\nb\0c\0", b"a\n\xff\xfeb\0"] {
            assert!(decode(bytes).unwrap_err().to_string().starts_with("line 2: "));
        }
    }
}
