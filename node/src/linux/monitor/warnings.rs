//! The newest warnings of this process, for the console. The program that sets up the log passes them here.

use super::lock;
use std::collections::VecDeque;
use std::io;
use std::sync::Mutex;

const LINES_MAX: usize = 10;
const LINE_BYTES_MAX: usize = 400;

static LINES: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// Takes one line with each write. A line begins with its time, so that those of several nodes can be sorted.
#[derive(Debug, Default)]
pub struct Writer;

impl io::Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(&line[..line.len().min(LINE_BYTES_MAX)]).trim().to_owned();
        let mut lines = lock(&LINES);
        lines.truncate(LINES_MAX - 1);
        lines.push_front(text);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) fn newest() -> Vec<String> {
    lock(&LINES).iter().cloned().collect()
}
