//! Output like in the event loop: staged for several connections, sent completely or partly; the rest of a
//! partly sent frame is kept for the next send.

use super::bytes::Bytes;
use super::{Check, World};
use multibeam_proto::{FrameRange, Staged};
use std::ops::Range;

struct Sending {
    slot: usize,
    bytes: Range<usize>,
    range: Option<FrameRange>,
    frames: Range<usize>,
}

impl World {
    /// Stages frames for these connections, and sends as much as the bytes choose, or all.
    pub(super) fn send(&mut self, slots: &[usize], bytes: &mut Bytes<'_>, all: bool) -> Check {
        let (mut out, mut frames, mut sends) = (Vec::new(), Vec::new(), Vec::new());
        for slot in slots {
            let Some(client) = &self.clients[*slot] else { continue };
            let (id, tail) = (client.id, client.tail.len());
            let bytes_max = if all { 65_536 } else { bytes.of(&[65_536, 1, 30, 100, 400]) };
            let queued = self.queued.remove(&id.slot);
            if tail == 0 && !queued {
                continue;
            }
            let before = (out.len(), frames.len());
            let mut range = None;
            if tail < bytes_max {
                let direct = tail == 0 && (all || bytes.pick(3) != 2);
                let made = self.shard.stage(id, bytes_max - tail, direct, &mut out, &mut frames, self.now);
                range = made.range;
                if made.bytes != out.len() - before.0 {
                    return Err(format!("{made:?}, but {} bytes were added", out.len() - before.0));
                }
            }
            if tail > 0 || range.is_some() || out.len() > before.0 {
                let (bytes, frames) = (before.0..out.len(), before.1..frames.len());
                sends.push(Sending { slot: *slot, bytes, range, frames });
            } else if self.shard.wants_to_send(id) {
                return Err(format!("{id:?} was reported to have output, but has none"));
            }
        }
        for sending in sends {
            self.sent(&sending, &out, &frames, bytes, all)?;
        }
        Ok(())
    }

    /// The socket accepts some of the staged bytes.
    fn sent(
        &mut self,
        sending: &Sending,
        out: &[u8],
        frames: &[Staged],
        bytes: &mut Bytes<'_>,
        all: bool,
    ) -> Check {
        let Some(client) = &mut self.clients[sending.slot] else { return Ok(()) };
        let id = client.id;
        self.queued.insert(id.slot);
        let mut fresh = out[sending.bytes.clone()].to_vec();
        if let Some(range) = &sending.range {
            let range_bytes = self.shard.range_bytes(range);
            if range_bytes.len() != range.bytes {
                return Err(format!("{range:?} has {} bytes", range_bytes.len()));
            }
            fresh.extend_from_slice(range_bytes);
        }
        let total = client.tail.len() + fresh.len();
        let count = match if all { 0 } else { bytes.pick(4) } {
            0 | 1 => total,
            2 => 1 + bytes.pick(total.min(256)),
            _ => 1 + total * bytes.pick(256) / 257,
        };
        let of_tail = count.min(client.tail.len());
        let tail: Vec<u8> = client.tail.drain(..of_tail).collect();
        client.received.receive(&tail, &mut self.history, client.tail_made)?;
        if !client.tail.is_empty() {
            return Ok(());
        }
        let taken = count - of_tail;
        let end = self.shard.commit(id, taken, &frames[sending.frames.clone()], self.now);
        if end < taken || end > fresh.len() {
            return Err(format!("{taken} of {} bytes were sent, and frames end at {end}", fresh.len()));
        }
        client.tail = fresh[taken..end].to_vec();
        client.tail_made = self.now;
        client.received.receive(&fresh[..taken], &mut self.history, client.tail_made)?;
        if !self.shard.wants_to_send(id) {
            self.queued.remove(&id.slot);
        }
        self.noted.insert(id.slot, self.shard.needs(id).deadline);
        Ok(())
    }
}
