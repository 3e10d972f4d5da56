//! [`UserWindows`]: the bytes of each user's publishes that have no result yet.
//!
//! The window of a connection does not bound them, because a user can open many connections, and a publish is
//! copied for each of its keys. A user whose window is full is not read until one of its publishes has a
//! result. The charge outlasts the connection.
//!
//! A shard has one set of windows for publishes to classes on disk, and another for large publishes and those
//! with keys to classes in memory. A stalled disk therefore does not block classes in memory. Other publishes
//! are not charged.
//!
//! The windows also shrink to what the partitions complete in about a second. So with a slow disk, publishes
//! wait in their sockets, and not in queues in which they would pass their deadlines.
//!
//! The windows do not decide the order. The intake of the home shard decides which user is served next, see
//! `partition/intake.rs`.

use crate::broker::base::budget::{Budget, Shares};
use crate::broker::base::identity::UserId;
use crate::ids::ConnectionId;
use crate::time::Time;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tracing::debug;

/// The window of one user is this part of the memory for publishes without a result.
const WINDOW_PART: usize = 8;

/// When a full window has had no result for this long, the publishes of its user are refused.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// All users together may have this much in flight beyond what has got a result in the last period. As in the
/// slow start of TCP, that doubles with each round trip until the disk is the limit.
const PACED_BYTES_MIN: usize = 2 << 20;
const PACE_PERIOD: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct UserWindows {
    completed: Completed,
    bytes: Shares<UserId>,
    waiting: BTreeMap<UserId, Waiting>,
    /// The users that have waited in vain, until their next result.
    stuck: BTreeSet<UserId>,
}

/// The bytes that have got a result in the present period, and in the one before it.
#[derive(Debug, Default)]
struct Completed {
    present: usize,
    before: usize,
    ends_at: Time,
}

impl Completed {
    fn add(&mut self, bytes: usize, now: Time) {
        if now >= self.ends_at {
            *self = Self { present: 0, before: self.present, ends_at: now + PACE_PERIOD };
        }
        self.present += bytes;
    }
}

/// The clients that wait for the window of one user.
#[derive(Debug)]
struct Waiting {
    /// Some may have left.
    clients: VecDeque<ConnectionId>,
    until: Time,
}

impl UserWindows {
    /// Whether a user may publish once more. While the budget of all users is short, each may have one
    /// publish in flight.
    ///
    /// `budget` is the memory for all publishes without a result.
    pub(super) fn is_open(&self, user: UserId, budget: Budget) -> bool {
        let own = self.bytes.of(user);
        let paced_bytes = PACED_BYTES_MIN + self.completed.present.max(self.completed.before);
        // When the partitions can't keep up, only the users with at least an average share have to wait.
        let is_ahead = self.bytes.total() >= paced_bytes && own * self.bytes.users() >= paced_bytes;
        let is_full =
            is_ahead || budget.sparing(WINDOW_PART).is_large(own) || budget.is_short(self.bytes.total());
        // A user without a publish in flight would get no result that could resume it.
        own == 0 || !is_full
    }

    pub(super) fn charge(&mut self, user: UserId, bytes: usize) {
        self.bytes.adjust(user, 0, bytes);
    }

    /// Whether the publishes of a user have to be refused, because those that fill its window get no result.
    pub(super) fn is_stuck(&self, user: UserId) -> bool {
        self.stuck.contains(&user)
    }

    /// Queues a client whose user's window is not open.
    pub(super) fn wait(&mut self, user: UserId, id: ConnectionId, now: Time) {
        let empty = Waiting { clients: VecDeque::new(), until: now + WAIT_MAX };
        self.waiting.entry(user).or_insert(empty).clients.push_back(id);
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.waiting.values().map(|waiting| waiting.until).min()
    }

    /// Returns the clients that have waited for too long. They have to be resumed, so that their publishes
    /// are refused.
    ///
    /// Their users count as [stuck](UserWindows::is_stuck) until their next result.
    pub(super) fn take_overdue(&mut self, now: Time) -> Vec<ConnectionId> {
        if self.waiting.is_empty() {
            return Vec::new();
        }
        let overdue = self.waiting.extract_if(.., |_, waiting| waiting.until <= now);
        overdue
            .flat_map(|(user, waiting)| {
                debug!(
                    client = ?waiting.clients.front(),
                    clients = waiting.clients.len(),
                    "refusing the publishes of a user whose window gets no result"
                );
                self.stuck.insert(user);
                waiting.clients
            })
            .collect()
    }

    /// Releases a charge, and passes waiting clients to `resume`, which returns whether the client was still
    /// waiting. They are served round-robin, one for each result. After the last result all are resumed,
    /// because no other would wake them.
    pub(super) fn release(
        &mut self,
        user: UserId,
        bytes: usize,
        budget: Budget,
        now: Time,
        mut resume: impl FnMut(ConnectionId) -> bool,
    ) {
        self.bytes.adjust(user, bytes, 0);
        self.completed.add(bytes, now);
        if self.bytes.total() == 0 {
            // The disk may be slower when the next burst comes.
            self.completed = Completed::default();
        }
        let is_open = self.is_open(user, budget);
        self.stuck.remove(&user);
        let Some(Waiting { clients: queue, until }) = self.waiting.get_mut(&user) else { return };
        *until = now + WAIT_MAX;
        while let Some(id) = queue.pop_front_if(|_| is_open) {
            if resume(id) && self.bytes.of(user) > 0 {
                break;
            }
        }
        if queue.is_empty() {
            self.waiting.remove(&user);
        }
    }

    /// The clients that wait. For checks.
    pub(super) fn queued(&self) -> impl Iterator<Item = ConnectionId> {
        assert!(self.waiting.keys().all(|user| self.bytes.of(*user) > 0), "no result will resume a client");
        self.waiting.values().flat_map(|waiting| &waiting.clients).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES_MAX: usize = 8_000;
    const BUDGET: Budget = Budget::evictable(BYTES_MAX);

    #[test]
    fn window_follows_the_rate_of_results_and_spares_small_users() {
        const BYTES: usize = 64 << 10;
        let [large, small] = [1, 2].map(UserId::new);
        let budget = Budget::evictable(1 << 40);
        let mut windows = UserWindows::default();
        windows.charge(small, 100);
        let mut now = Time(0);
        for results_per_second in [1000, 50] {
            for _ in 0..3000 {
                while windows.is_open(large, budget) {
                    windows.charge(large, BYTES);
                }
                assert!(windows.is_open(small, budget));
                now = now + Duration::from_secs(1) / results_per_second;
                windows.release(large, BYTES, budget, now, |_| true);
            }
            assert_eq!(windows.bytes.of(large) / BYTES / results_per_second as usize, 1);
        }
    }

    #[test]
    fn full_window_of_one_user_leaves_that_of_another_open() {
        let [large, small] = [1, 2].map(UserId::new);
        let mut windows = UserWindows::default();
        windows.charge(large, BYTES_MAX);
        assert!(!windows.is_open(large, BUDGET));
        assert!(windows.is_open(small, BUDGET));
    }

    #[test]
    fn user_whose_window_gets_no_result_is_stuck_until_the_next_one() {
        let user = UserId::new(1);
        let mut windows = UserWindows::default();
        windows.charge(user, BYTES_MAX);
        windows.wait(user, ConnectionId::default(), Time(0));
        let deadline = windows.next_deadline().unwrap();
        assert_eq!(windows.take_overdue(Time(0)), []);
        assert!(!windows.is_stuck(user));
        assert_eq!(windows.take_overdue(deadline), [ConnectionId::default()]);
        assert!(windows.is_stuck(user));
        windows.release(user, 1, BUDGET, deadline, |_| true);
        assert!(!windows.is_stuck(user));
    }

    #[test]
    fn each_result_resumes_one_client_and_the_last_result_all() {
        let user = UserId::new(1);
        let mut windows = UserWindows::default();
        windows.charge(user, 1_200);
        (0..3).for_each(|_| windows.wait(user, ConnectionId::default(), Time(0)));
        let resumed = [100, 600, 500].map(|bytes| {
            let mut count = 0;
            windows.release(user, bytes, BUDGET, Time(0), |_| {
                count += 1;
                true
            });
            count
        });
        assert_eq!(resumed, [0, 1, 2]);
    }
}
