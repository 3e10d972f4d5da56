//! [`Hold`]: lets frequent broadcasts wait for further messages, with which they then share a send.
//!
//! A send costs many times what a further message in it does. So while broadcasts keep a shard busy, it wakes
//! the subscribers of each topic log only at intervals. A quiet shard never waits, and neither does a message
//! that follows a pause in its topic.

use crate::collections::fair_queue::UserKey;
use multibeam_model::{Time, TopicLogId};
use std::collections::BTreeMap;
use std::time::Duration;

/// At 200 broadcasts per second, five share a send.
const INTERVAL: Duration = Duration::from_millis(25);

/// A shard is busy once its deliveries are this far ahead of the rate of a quiet one.
const BURST: Duration = Duration::from_millis(50);

/// After a wait in which no further message has come, a log has none for this long. A publisher that waits
/// for the answers of its subscribers would otherwise be slowed down for nothing.
const PAUSE: Duration = Duration::from_secs(1);

/// A send costs about as much as copying this many bytes.
const SEND_BYTES: usize = 1024;

/// A wait ends early once this much has gathered, counting a send for each message. More would save little.
const GATHERED_BYTES_MAX: usize = 8 * SEND_BYTES;

/// A class has to retain this much for a wait to be safe.
pub(super) const RETAINED_MESSAGES_MIN: u32 = 8 * (GATHERED_BYTES_MAX / SEND_BYTES) as u32;
pub(super) const RETAINED_BYTES_MIN: u32 = 8 * GATHERED_BYTES_MAX as u32;

#[derive(Debug, Default)]
pub(super) struct Hold {
    /// When a quiet shard would have made all deliveries so far.
    delivered_at: Time,
    /// The logs that have had a message lately, while the shard was busy.
    logs: BTreeMap<TopicLogId, Pace>,
    tidy_at: Time,
    /// The logs that wait, by the ends of their waits. Each has the user whose message came first.
    waiting: BTreeMap<(Time, TopicLogId), UserKey>,
}

#[derive(Debug, Default)]
struct Pace {
    /// The end of the interval that began when the subscribers were last woken.
    next_at: Time,
    paused_until: Time,
    /// The messages of that interval, and their cost.
    messages: usize,
    gathered_bytes: usize,
}

impl Pace {
    fn begin_interval(&mut self, now: Time) {
        *self = Self { next_at: now + INTERVAL, paused_until: self.paused_until, ..Self::default() };
    }

    const fn is_full(&self) -> bool {
        self.gathered_bytes >= GATHERED_BYTES_MAX
    }
}

/// A new message of a topic log with many subscribers.
#[derive(Clone, Copy)]
pub(super) struct Broadcast {
    pub(super) log: TopicLogId,
    pub(super) bytes: usize,
    /// It is not displaced soon, and does not expire soon.
    pub(super) can_wait: bool,
    /// How long its deliveries would take a quiet shard.
    pub(super) delivery_time: Duration,
}

impl Hold {
    fn is_busy(&self, now: Time) -> bool {
        self.delivered_at > now + BURST
    }

    pub(super) fn add(&mut self, Broadcast { log, bytes, can_wait, delivery_time }: Broadcast, now: Time) {
        self.delivered_at = (self.delivered_at.max(now) + delivery_time).min(now + 2 * BURST);
        if self.tidy_at <= now {
            self.tidy_at = now + PAUSE;
            self.logs.retain(|_, pace| now < pace.next_at + PAUSE);
        }
        if self.is_busy(now) {
            self.logs.entry(log).or_default();
        }
        let Some(pace) = self.logs.get_mut(&log) else { return };
        pace.messages += 1;
        pace.gathered_bytes += if can_wait { SEND_BYTES + bytes } else { GATHERED_BYTES_MAX };
        if pace.is_full()
            && let Some(user) = self.waiting.remove(&(pace.next_at, log))
        {
            self.waiting.insert((Time(0), log), user);
        }
    }

    /// Whether the subscribers of a log are woken later, when [`Hold::poll_release`] returns it. If not, the
    /// caller has to wake them now.
    pub(super) fn try_hold(&mut self, log: TopicLogId, user: UserKey, now: Time) -> bool {
        let is_busy = self.is_busy(now);
        let Some(pace) = self.logs.get_mut(&log) else { return false };
        let waits = is_busy && (pace.paused_until..pace.next_at).contains(&now) && !pace.is_full();
        if waits {
            self.waiting.insert((pace.next_at, log), user);
        } else {
            pace.begin_interval(now);
        }
        waits
    }

    /// A log whose wait is over.
    pub(super) fn poll_release(&mut self, now: Time) -> Option<(TopicLogId, UserKey)> {
        let ((_, log), user) =
            self.waiting.first_entry().filter(|first| first.key().0 <= now)?.remove_entry();
        if let Some(pace) = self.logs.get_mut(&log) {
            if pace.messages <= 1 {
                pace.paused_until = now + PAUSE;
            }
            pace.begin_interval(now);
        }
        Some((log, user))
    }

    pub(super) fn next_release(&self) -> Option<Time> {
        self.waiting.keys().next().map(|(at, _)| *at)
    }

    pub(super) fn waiting(&self) -> impl Iterator<Item = TopicLogId> {
        self.waiting.keys().map(|(_, log)| *log)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: TopicLogId = TopicLogId { slot: 1, generation: 1 };

    const SMALL: Broadcast =
        Broadcast { log: LOG, bytes: 128, can_wait: true, delivery_time: Duration::from_millis(40) };

    /// The number of messages in the sends of the second second, for one message every few milliseconds.
    fn sends(interval_ms: u64, message: Broadcast) -> Vec<usize> {
        let (mut hold, mut waiting, mut sends) = (Hold::default(), 0, Vec::new());
        for ms in 0..2000 {
            let now = Time(ms * 1000);
            let mut is_woken = false;
            if ms % interval_ms == 0 {
                hold.add(message, now);
                waiting += 1;
                is_woken = waiting == 1 && !hold.try_hold(LOG, UserKey(1), now);
            }
            if is_woken || hold.poll_release(now).is_some() {
                sends.extend((ms >= 1000).then_some(waiting));
                waiting = 0;
            }
        }
        sends.dedup();
        sends
    }

    #[test]
    fn busy_shard_gathers_a_few_messages() {
        assert_eq!(sends(5, SMALL), [5]);
        assert_eq!(sends(1, SMALL), [8]);
    }

    #[test]
    fn quiet_shards_and_rare_large_or_urgent_messages_do_not_wait() {
        assert_eq!(sends(5, Broadcast { delivery_time: Duration::from_millis(4), ..SMALL }), [1]);
        assert_eq!(sends(30, SMALL), [1]);
        assert_eq!(sends(5, Broadcast { bytes: 8000, ..SMALL }), [1]);
        assert_eq!(sends(5, Broadcast { can_wait: false, ..SMALL }), [1]);
    }

    #[test]
    fn wait_in_vain_is_not_repeated_at_once() {
        let mut hold = Hold::default();
        let publish = |hold: &mut Hold, now| {
            hold.add(Broadcast { delivery_time: PAUSE, ..SMALL }, now);
            hold.try_hold(LOG, UserKey(1), now)
        };
        assert_eq!([Time(0), Time(1)].map(|now| publish(&mut hold, now)), [false, true]);
        let end = hold.next_release().unwrap();
        assert_eq!(hold.poll_release(end), Some((LOG, UserKey(1))));
        assert!(!publish(&mut hold, end));
    }
}
