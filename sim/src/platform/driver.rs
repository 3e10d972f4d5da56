//! Driver of one event loop: runs its turns as a task and waits between them. Each time the loop goes to
//! sleep, it checks the sleep invariant.

use super::SimPlatform;

use crate::platform::Phase;
use crate::random::Random;
use multibeam_broker::stats::Stat;
use multibeam_model::Time;
use multibeam_node::platform::Platform;
use multibeam_node::shard::event_loop::{Loop, Next};
use multibeam_testkit::mailboxes::Mailboxes;
use multibeam_testkit::{ModelKernel, invariants};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;

/// Turns without sleep or socket traffic after which the loop counts as stuck. A clean run has a few
/// thousand.
const BUSY_TURNS_MAX: u32 = 50_000;

/// Shortest wait. Without it a deadline at the present moment would loop for ever.
const WAIT_MIN: Duration = Duration::from_micros(1);

pub(super) struct Driver {
    pub(super) platform: SimPlatform,
    pub(super) index: usize,
    pub(super) wake: Rc<Notify>,
    pub(super) mailboxes: Rc<RefCell<Mailboxes>>,
    pub(super) random: Random,
}

impl Driver {
    pub(super) async fn drive(mut self, mut shard: Loop<ModelKernel>) {
        let mut busy_turns = 0;
        let mut bytes = 0;
        let account = self.platform.incarnation.account;
        // These checks cost more than the turns themselves, and say nothing about the settings of a
        // rehearsal.
        let checks_turns = self.platform.world.plan.rehearsal.is_none();
        loop {
            // A process may also be suspended between turn and release.
            if self.random.chance(50) {
                self.platform.incarnation.pause.resumed().await;
            }
            account.count(|| shard.turn(self.platform.now()));
            self.platform.incarnation.pause.resumed().await;
            let next = account.count(|| shard.release(self.platform.now()));
            if checks_turns {
                self.record(&mut shard, next);
                let SimPlatform { world, incarnation, .. } = &self.platform;
                world.observer.turn_ended(world, incarnation, self.index, shard.shard());
            }
            match next {
                Next::Done => return,
                Next::Again => {
                    // With a read budget of two bytes a busy socket takes many turns.
                    let stats = shard.stats();
                    let moved = stats.load(Stat::BytesIn) + stats.load(Stat::BytesOut);
                    busy_turns =
                        if std::mem::replace(&mut bytes, moved) == moved { busy_turns + 1 } else { 0 };
                    if busy_turns > BUSY_TURNS_MAX {
                        let detail =
                            format!("{} turned {busy_turns} times without sleep or bytes", self.name());
                        self.platform.world.fail("livelock", detail);
                        return;
                    }
                    self.yield_thread().await;
                }
                Next::Sleep(until) => {
                    busy_turns = 0;
                    if checks_turns
                        && let Err(violation) = invariants::check_sleep(&mut shard, self.index, until)
                    {
                        let detail = format!("{}: {violation}", self.name());
                        self.platform.world.fail("sleep", detail);
                        return;
                    }
                    self.sleep(until).await;
                    self.wake_late().await;
                }
            }
        }
    }

    fn name(&self) -> String {
        format!("shard {} of {}", self.index, self.platform.node().name)
    }

    /// Lets other tasks run: preempted threads continue, or the thread loses the processor for a while.
    async fn yield_thread(&mut self) {
        if self.random.chance(30) {
            self.mailboxes.borrow_mut().resume_preempted();
        }
        let nap = self.platform.world.plan.host.nap_permille;
        if nap > 0 && self.random.range(0..=999) < nap {
            tokio::time::sleep(Duration::from_millis(1)).await;
        } else {
            tokio::task::yield_now().await;
        }
    }

    /// Delays the thread of a slow shard after its wake-up.
    async fn wake_late(&mut self) {
        let world = &self.platform.world;
        let slow = world.plan.host.slow_shard == Some(self.index) && world.phase.get() == Phase::Faults;
        if slow && self.random.chance(40) {
            let late = self.random.range(1..=world.plan.host.slow_ms);
            tokio::time::sleep(Duration::from_millis(late)).await;
        }
    }

    async fn sleep(&self, until: Option<Time>) {
        let Some(until) = until else { return self.wake.notified().await };
        let wait = self.platform.on_its_clock(until.since(self.platform.now())).max(WAIT_MIN);
        tokio::select! {
            biased;
            () = self.wake.notified() => {}
            () = tokio::time::sleep(wait) => {}
        }
    }

    /// Adds the turn to the trace and publishes the shard's statistics.
    fn record(&self, shard: &mut Loop<ModelKernel>, next: Next) {
        let world = &self.platform.world;
        let next = match next {
            Next::Done => 0,
            Next::Again => 1,
            Next::Sleep(None) => 2,
            Next::Sleep(Some(until)) => until.0,
        };
        let seen = self.mailboxes.borrow().counts();
        let stats = &mut self.platform.incarnation.stats.borrow_mut()[self.index];
        stats.clear();
        stats.extend_from_slice(shard.stats().all());
        let traced = stats.len();
        stats.extend([next, seen.digest, seen.preempted, seen.room_rung, self.platform.node as u64]);
        let what = ["turn 0", "turn 1", "turn 2"].get(self.index).copied().unwrap_or("turn");
        world.history.trace.borrow_mut().record(world.time_us(), what, stats, &[]);
        stats.truncate(traced);
    }
}
