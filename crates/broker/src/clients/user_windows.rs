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
//! wait in their sockets, and not in queues in which they would pass their deadlines. If even one publish of
//! each user is too much, the users take turns ([`Turns`]).
//!
//! The windows do not decide the order. The publish queue of the home shard decides which user is served
//! next, see `partition/publish_queue.rs`.

use super::UserWindow;
use multibeam_model::budget::{Budget, Shares};
use multibeam_model::identity::UserId;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::ErrorCode;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tracing::debug;

/// The window of one user is this part of the memory for publishes without a result.
const WINDOW_PART: usize = 8;

/// When a full window has had no result for this long, the publishes of its user are refused.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// All users together may have this much in flight beyond what has got a result in the last period. As in the
/// slow start of TCP, that grows with each round trip until the disk is the limit.
const PACED_BYTES_MIN: usize = 2 << 20;
const PACE_PERIOD: Duration = Duration::from_secs(1);

/// A longer period means that the results come in bursts, one for each flush of a slow disk. The limit then
/// has to stay below one burst, so that no publish waits for two.
const STEADY_PERIOD_MAX: Duration = Duration::from_millis(1250);

/// If the queue of users stands still for this long, the disk is not just slow, and nobody waits for a turn
/// any more. Their publishes may be for partitions that work.
const TURN_WAIT_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct UserWindows {
    completed: Completed,
    turns: Turns,
    bytes: Shares<UserId>,
    waiting: BTreeMap<UserId, Waiting>,
    /// The users that have waited in vain, until their next result.
    stuck: BTreeSet<UserId>,
}

/// The bytes that have got a result in the present period, and in the one before it.
#[derive(Debug, Default)]
struct Completed {
    present: usize,
    /// For one [`PACE_PERIOD`], even if that period was longer.
    before: usize,
    is_in_bursts: bool,
    began_at: Option<Time>,
}

impl Completed {
    /// Returns whether a new period has begun.
    fn add(&mut self, bytes: usize, now: Time) -> bool {
        let period = now.since(*self.began_at.get_or_insert(now));
        let is_over = period >= PACE_PERIOD;
        if is_over {
            let before = (self.present as u128 * PACE_PERIOD.as_micros() / period.as_micros()) as usize;
            *self =
                Self { present: 0, before, is_in_bursts: period > STEADY_PERIOD_MAX, began_at: Some(now) };
        }
        self.present += bytes;
        is_over
    }

    /// The limit for the publishes of all users.
    fn paced_bytes(&self) -> usize {
        if self.is_in_bursts {
            return PACED_BYTES_MIN / 4 + self.before;
        }
        // The first results may only have filled the journal.
        PACED_BYTES_MIN + self.before.max(self.present / 4)
    }
}

/// The clients whose users have nothing in flight, and whose next publish has to wait for those of others.
#[derive(Debug, Default)]
struct Turns {
    /// Each user once, in order of arrival, with the size of that publish.
    queue: VecDeque<(UserId, usize)>,
    /// Their clients, of which some may have left.
    clients: BTreeMap<UserId, Vec<ConnectionId>>,
    until: Time,
    /// The space that is kept for clients that were resumed and have not been read yet. A client may leave
    /// first, so this is cleared with each period.
    granted: Shares<UserId>,
}

impl Turns {
    /// Keeps space for the first user, if `resume` finds one of its clients still waiting.
    fn grant_next(&mut self, mut resume: impl FnMut(ConnectionId) -> bool) -> Option<()> {
        let (user, bytes) = self.queue.pop_front()?;
        if self.clients.remove(&user)?.into_iter().filter(|id| resume(*id)).count() > 0 {
            self.granted.charge(user, bytes);
        }
        Some(())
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
    /// Decides whether a client may publish `bytes` now, and queues it if it has to wait. `refusal` is the
    /// code for a user whose window gets no result.
    ///
    /// `budget` is the memory for all publishes without a result.
    pub(super) fn admit(
        &mut self,
        (id, user): (ConnectionId, UserId),
        bytes: usize,
        budget: Budget,
        refusal: ErrorCode,
        now: Time,
    ) -> UserWindow {
        if self.needs_turn(user, bytes) {
            if self.turns.queue.is_empty() {
                self.turns.until = now + TURN_WAIT_MAX;
            }
            let clients = self.turns.clients.entry(user).or_default();
            if clients.is_empty() {
                self.turns.queue.push_back((user, bytes));
            }
            clients.push(id);
        } else if self.is_open(user, budget) {
            return UserWindow::Open;
        } else if self.stuck.contains(&user) {
            return UserWindow::Stuck(refusal);
        } else {
            let empty = Waiting { clients: VecDeque::new(), until: now + WAIT_MAX };
            self.waiting.entry(user).or_insert(empty).clients.push_back(id);
        }
        UserWindow::Full
    }

    /// Whether the partitions have as much as they complete in about a second.
    fn is_saturated(&self) -> bool {
        self.bytes.total() + self.turns.granted.total() >= self.completed.paced_bytes()
    }

    /// Whether a user without a publish in flight has to wait for its turn. A publish below the average share
    /// never does.
    fn needs_turn(&self, user: UserId, bytes: usize) -> bool {
        let Turns { queue, granted, .. } = &self.turns;
        let users = 1 + self.bytes.users() + granted.users() + queue.len();
        (self.is_saturated() || !queue.is_empty())
            && bytes.saturating_mul(users) >= self.completed.paced_bytes()
            && self.bytes.of(user) + granted.of(user) == 0
    }

    /// Whether the window of a user takes one more publish. While the budget of all users is short, each may
    /// have one publish in flight.
    fn is_open(&self, user: UserId, budget: Budget) -> bool {
        let own = self.bytes.of(user);
        // When the partitions can't keep up, only the users with at least an average share have to wait.
        let users = self.bytes.users() + self.turns.queue.len();
        let is_ahead = self.is_saturated() && own.saturating_mul(users) >= self.completed.paced_bytes();
        let is_full =
            is_ahead || budget.sparing(WINDOW_PART).is_large(own) || budget.is_short(self.bytes.total());
        // A user without a publish in flight would get no result that could resume it.
        own == 0 || !is_full
    }

    pub(super) fn charge(&mut self, user: UserId, bytes: usize) {
        self.bytes.adjust(user, 0, bytes);
        let granted = &mut self.turns.granted;
        if granted.total() > 0 {
            granted.release(user, granted.of(user));
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        let turn = (!self.turns.queue.is_empty()).then_some(self.turns.until);
        self.waiting.values().map(|waiting| waiting.until).chain(turn).min()
    }

    /// Returns the clients that have waited for too long, which have to be resumed.
    ///
    /// Those that waited for a turn may publish. The users of the others are refused until their next result.
    pub(super) fn take_overdue(&mut self, now: Time) -> Vec<ConnectionId> {
        let mut overdue = Vec::new();
        let mut resume = |id| {
            overdue.push(id);
            true
        };
        while self.turns.until <= now && self.turns.grant_next(&mut resume).is_some() {}
        for (user, waiting) in self.waiting.extract_if(.., |_, waiting| waiting.until <= now) {
            debug!(
                client = ?waiting.clients.front(),
                clients = waiting.clients.len(),
                "refusing the publishes of a user whose window gets no result"
            );
            self.stuck.insert(user);
            overdue.extend(waiting.clients);
        }
        overdue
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
        if self.completed.add(bytes, now) {
            self.turns.granted = Shares::default();
        }
        if self.bytes.total() == 0 && self.turns.queue.is_empty() {
            // The disk may be slower when the next burst comes.
            self.completed = Completed::default();
        }
        while !self.is_saturated() && self.turns.grant_next(&mut resume).is_some() {
            self.turns.until = now + TURN_WAIT_MAX;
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
        let turns = self.turns.clients.values().flatten();
        self.waiting.values().flat_map(|waiting| &waiting.clients).chain(turns).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES_MAX: usize = 8_000;
    const BUDGET: Budget = Budget::evictable(BYTES_MAX);
    const STUCK: UserWindow = UserWindow::Stuck(ErrorCode::DiskStalled);

    impl UserWindows {
        /// For a client whose slot is the number of its user.
        fn admit_user(&mut self, user: u32, bytes: usize, budget: Budget, now: Time) -> UserWindow {
            let id = ConnectionId { slot: user, ..ConnectionId::default() };
            self.admit((id, UserId::new(user.into())), bytes, budget, ErrorCode::DiskStalled, now)
        }
    }

    #[test]
    fn many_users_with_one_publish_each_take_turns_and_spare_a_small_one() {
        const BYTES: usize = 64 << 10;
        const USERS: u32 = 1000;
        let budget = Budget::evictable(1 << 40);
        let mut windows = UserWindows::default();
        let mut ready: Vec<u32> = (1..=USERS).collect();
        let mut in_flight = VecDeque::new();
        let mut now = Time(0);
        for result in 0..3 * USERS {
            for user in std::mem::take(&mut ready) {
                if windows.admit_user(user, BYTES, budget, now) == UserWindow::Open {
                    windows.charge(UserId::new(user.into()), BYTES);
                    in_flight.push_back(user);
                }
            }
            assert!(in_flight.len() < 100, "{} publishes wait for 50 results a second", in_flight.len());
            assert_eq!(windows.admit_user(USERS + 1, 200, budget, now), UserWindow::Open);
            now = now + Duration::from_millis(20);
            let user = in_flight.pop_front().unwrap();
            assert_eq!(user, result % USERS + 1);
            ready.push(user);
            windows.release(UserId::new(user.into()), BYTES, budget, now, |id| {
                ready.push(id.slot);
                true
            });
            assert_eq!(windows.take_overdue(now), []);
        }
    }

    #[test]
    fn limit_stays_below_one_burst_of_a_slow_disk() {
        const BURST: usize = 3 << 20;
        let mut completed = Completed::default();
        for second in [0, 2, 4] {
            (0..3).for_each(|_| _ = completed.add(BURST / 3, Time(second * 1_000_000)));
        }
        assert!((BURST / 2..BURST).contains(&completed.paced_bytes()), "{completed:?}");
    }

    #[test]
    fn nobody_waits_for_a_turn_behind_publishes_that_get_no_result() {
        let budget = Budget::evictable(1 << 40);
        let mut windows = UserWindows::default();
        windows.charge(UserId::new(1), PACED_BYTES_MIN);
        assert_eq!(windows.admit_user(2, 1 << 20, budget, Time(0)), UserWindow::Full);
        let deadline = windows.next_deadline().unwrap();
        assert_eq!(windows.take_overdue(deadline).len(), 1);
        assert_eq!(windows.admit_user(2, 1 << 20, budget, deadline), UserWindow::Open);
    }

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
        assert_eq!(windows.admit_user(1, 1, BUDGET, Time(0)), UserWindow::Full);
        let deadline = windows.next_deadline().unwrap();
        assert_eq!(windows.take_overdue(Time(0)), []);
        assert_eq!(windows.take_overdue(deadline).len(), 1);
        assert_eq!(windows.admit_user(1, 1, BUDGET, deadline), STUCK);
        windows.release(user, 1, BUDGET, deadline, |_| true);
        assert_eq!(windows.admit_user(1, 1, BUDGET, deadline), UserWindow::Full);
    }

    #[test]
    fn each_result_resumes_one_client_and_the_last_result_all() {
        let user = UserId::new(1);
        let mut windows = UserWindows::default();
        windows.charge(user, 1_200);
        (0..3).for_each(|_| assert_eq!(windows.admit_user(1, 1, BUDGET, Time(0)), UserWindow::Full));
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
