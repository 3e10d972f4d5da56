//! Start of a connection: the PROXY header of a load balancer, and the choice of the transport by the first bytes.

use super::Loop;
use super::connections::Flags;
use crate::kernel::Kernel;
use multibeam_proto::{Received, Time};
use multibeam_transport::{Kind, Transport, sniff};
use multibeam_wire::{CloseCode, Rejection, Step, proxy_header};
use std::ops::ControlFlow;
use std::time::Duration;

/// Refused clients that a shard logs in [`LOG_INTERVAL`]: enough to diagnose a setting, too few to fill a disk.
const LOGGED_MAX: u64 = 10;
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Limits the lines about refused clients.
#[derive(Debug, Default)]
pub(super) struct RefusalLog {
    interval_end: Time,
    refused: u64,
}

impl RefusalLog {
    /// Counts a refusal. If it is to be logged, returns how many were left out before it.
    fn count(&mut self, now: Time) -> Option<u64> {
        let mut omitted = 0;
        if self.interval_end <= now {
            omitted = self.refused.saturating_sub(LOGGED_MAX);
            *self = Self { interval_end: now + LOG_INTERVAL, refused: 0 };
        }
        self.refused += 1;
        (self.refused <= LOGGED_MAX).then_some(omitted)
    }
}

impl<K: Kernel> Loop<K> {
    /// Looks at the first `end` bytes of the scratch buffer. Continues with the length of the PROXY header once the
    /// transport is chosen; until then it breaks with what was used of the bytes.
    pub(super) fn choose_transport(
        &mut self,
        slot: u32,
        end: usize,
        now: Time,
    ) -> ControlFlow<Received, usize> {
        let mut header = 0;
        if self.connections.flags(slot).has(Flags::PROXY_HEADER) {
            match proxy_header(&self.scratch[..end]) {
                Ok(Step::Partial(needed)) => return ControlFlow::Break(Received { used: 0, needed }),
                Ok(Step::Frame(client, length)) => {
                    header = length;
                    self.connections.read_proxy_header(slot, client);
                }
                Err(error) => self.refuse(slot, Rejection::from(error).close_code(), now),
            }
        }
        match sniff(&self.scratch[header..end]) {
            _ if self.shard.closing(self.connections.id(slot)).is_some() => {}
            None => return ControlFlow::Break(Received { used: header, needed: end - header + 1 }),
            Some(Kind::Frames) if self.transports.requires_tls => {
                self.refuse(slot, CloseCode::TlsRequired, now)
            }
            Some(Kind::Frames) => {}
            Some(kind) => self.connections.set_transport(slot, Transport::new(kind, &self.transports)),
        }
        if let Some(connection) = self.connections.at_mut(slot) {
            connection.flags.clear(Flags::OPENING);
        }
        ControlFlow::Continue(header)
    }

    fn refuse(&mut self, slot: u32, code: CloseCode, now: Time) {
        self.log_refusal(slot, code, code.sentence(), now);
        self.shard.close(self.connections.id(slot), code);
    }

    pub(super) fn log_refusal(&mut self, slot: u32, code: CloseCode, detail: &str, now: Time) {
        if let Some(omitted) = self.refusals.count(now) {
            let (shard, client, reason) = (self.shard.id().0, self.client_address(slot), code.label());
            tracing::warn!(shard, %client, code = code as u16, reason, detail, omitted, "client refused");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_beyond_the_limit_are_counted_in_the_next_line() {
        let mut log = RefusalLog::default();
        let logged: Vec<u64> = (0..25).filter_map(|_| log.count(Time(5))).collect();
        assert_eq!(logged, [0; LOGGED_MAX as usize]);
        assert_eq!([(); 2].map(|()| log.count(Time(5) + LOG_INTERVAL)), [Some(15), Some(0)]);
    }
}
