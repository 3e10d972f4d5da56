//! Where the messages of `pub` come from: the command line, a file, or the standard input.
//!
//! A separate thread reads the lines, because neither a file nor standard input can be polled. It reads
//! only a little ahead, and never holds a line that is longer than a message may be.

use super::pace::Pace;
use anyhow::{Result, anyhow};
use multibeam_wire::limits::MESSAGE_BYTES_MAX;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Lines are handed over in batches, which end when the input pauses or at this size.
const BATCH_BYTES: usize = 64 << 10;

/// Batches that are read ahead. Each may end with a message of the maximum length.
const BATCHES_AHEAD: usize = 2;

type Batch = Vec<io::Result<Line>>;

/// Result of reading one line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Line {
    /// The body of a message.
    Body(Vec<u8>),
    /// The line is longer than a message may be.
    TooLong,
}

/// The messages to publish, with an optional rate limit.
#[derive(Debug)]
pub(super) struct Source {
    from: From,
    pace: Option<Pace>,
    start: Instant,
}

#[derive(Debug)]
enum From {
    Repeated { body: Vec<u8>, left: u64 },
    Lines { batches: mpsc::Receiver<Batch>, batch: std::vec::IntoIter<io::Result<Line>> },
}

impl Source {
    /// Repeats `body` `count` times.
    pub(super) fn repeated(body: &str, count: u64) -> Self {
        Self::new(From::Repeated { body: body.as_bytes().to_vec(), left: count })
    }

    /// The lines of the standard input.
    pub(super) fn stdin() -> Self {
        Self::lines(io::stdin())
    }

    fn lines(input: impl Read + Send + 'static) -> Self {
        let (sender, batches) = mpsc::channel(BATCHES_AHEAD);
        std::thread::spawn(move || send_lines(input, &sender));
        Self::new(From::Lines { batches, batch: Vec::new().into_iter() })
    }

    /// The lines of a file.
    pub(super) fn file(path: &Path) -> Result<Self> {
        let wrong = |error| anyhow!("can't read {}: {error}", path.display());
        let file = File::open(path).map_err(wrong)?;
        // A folder can be opened, but not read.
        if file.metadata().map_err(wrong)?.is_dir() {
            return Err(wrong(io::ErrorKind::IsADirectory.into()));
        }
        Ok(Self::lines(file))
    }

    fn new(from: From) -> Self {
        Self { from, pace: None, start: Instant::now() }
    }

    /// Limits the messages per second.
    pub(super) fn paced(self, per_second: Option<f64>) -> Self {
        Self { pace: per_second.map(Pace::new), ..self }
    }

    /// The number of messages, if it is known.
    pub(super) const fn len(&self) -> Option<u64> {
        match self.from {
            From::Repeated { left, .. } => Some(left),
            From::Lines { .. } => None,
        }
    }

    /// Waits until the next message may be sent and returns it; `None` after the last one. Cancel-safe.
    pub(super) async fn next(&mut self) -> Option<io::Result<Line>> {
        if let Some(pace) = &mut self.pace {
            let now = self.start.elapsed();
            let due = pace.due(now);
            if due > now {
                tokio::time::sleep_until(self.start + due).await;
            }
        }
        let next = match &mut self.from {
            From::Repeated { left: 0, .. } => None,
            From::Repeated { body, left } => {
                *left -= 1;
                Some(Ok(Line::Body(body.clone())))
            }
            From::Lines { batches, batch } => {
                if batch.as_slice().is_empty() {
                    *batch = batches.recv().await?.into_iter();
                }
                batch.next()
            }
        };
        if let Some(pace) = &mut self.pace {
            pace.take();
        }
        next
    }
}

/// The error for a line that is too long.
pub(super) fn too_long() -> String {
    format!("the line is too long: a message has at most {MESSAGE_BYTES_MAX} bytes")
}

fn send_lines(input: impl Read, sender: &mpsc::Sender<Batch>) {
    let mut reader = match multibeam_node::text::stream(BufReader::with_capacity(BATCH_BYTES, input)) {
        Ok(text) => BufReader::with_capacity(BATCH_BYTES, text),
        Err(error) => return drop(sender.blocking_send(vec![Err(error)])),
    };
    let mut batch = Vec::new();
    while let Some(line) = next_line(&mut reader).transpose() {
        let is_last = line.is_err();
        batch.push(line);
        // A line must not wait while the next one is read, which may take any time.
        let may_block = is_last || !reader.buffer().contains(&b'\n');
        if may_block && (sender.blocking_send(std::mem::take(&mut batch)).is_err() || is_last) {
            return;
        }
    }
}

/// Reads a line without its LF or CRLF; `None` at the end of the input.
fn next_line(reader: &mut impl BufRead) -> io::Result<Option<Line>> {
    let mut line = Vec::new();
    let most = MESSAGE_BYTES_MAX as u64 + 1;
    if reader.by_ref().take(most).read_until(b'\n', &mut line)? == 0 {
        return Ok(None);
    }
    if line.last() == Some(&b'\n') {
        line.pop();
        line.pop_if(|last| *last == b'\r');
    } else if line.len() > MESSAGE_BYTES_MAX {
        reader.skip_until(b'\n')?;
        return Ok(Some(Line::TooLong));
    }
    Ok(Some(Line::Body(line)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_keep_their_bytes_and_have_a_maximum_length() {
        let longest = vec![b'x'; MESSAGE_BYTES_MAX];
        let mut text = b"one\n\n\xff\r\n".to_vec();
        text.extend_from_slice(&longest);
        text.extend_from_slice(b"\nx");
        text.extend_from_slice(&longest);
        text.extend_from_slice(b" and more\nlast");
        // A reader that hands out a few bytes at a time.
        let mut reader = BufReader::with_capacity(7, &text[..]);
        let mut found = Vec::new();
        while let Some(line) = next_line(&mut reader).unwrap() {
            found.push(line);
        }
        let body = |bytes: &[u8]| Line::Body(bytes.to_vec());
        let expected = [body(b"one"), body(b""), body(b"\xff"), body(&longest), Line::TooLong, body(b"last")];
        assert_eq!(found, expected);
    }
}
