//! The beginning of an aged plan: its faults wait until the clients have filled each budget.

use crate::clients::Shared;
use multibeam_broker::stats::Stat;

/// The gauge of each budget, and the percentage from which it is full. A budget that evicts nothing refuses
/// its largest user at seven eighths, and old keys are evicted from three quarters on.
const BUDGETS: [(Stat, u64); 5] = [
    (Stat::MessagesPercent, 95),
    (Stat::TopicsPercent, 95),
    (Stat::ValuesPercent, 80),
    (Stat::SessionsPercent, 70),
    (Stat::KeysPercent, 70),
];

const FILLING_MS_MAX: u64 = 60_000;

pub(super) struct Filling {
    began_ms: u64,
    /// The budgets that have not been full on any shard yet.
    unfilled: Vec<(Stat, u64)>,
}

impl Filling {
    pub(super) fn new(now_ms: u64) -> Self {
        Self { began_ms: now_ms, unfilled: BUDGETS.into() }
    }

    /// Returns true once each budget has been full. If that does not happen, the run fails, because it would
    /// not test what it claims to.
    pub(super) fn advance(&mut self, shared: &Shared, now_ms: u64) -> bool {
        let world = &shared.world;
        for incarnation in world.nodes.iter().filter_map(|node| node.incarnation()) {
            for stats in incarnation.stats.borrow().iter() {
                self.unfilled.retain(|(gauge, full)| stats.get(*gauge as usize) < Some(full));
            }
        }
        if let Some((gauge, full)) = self.unfilled.first() {
            if now_ms > self.began_ms + FILLING_MS_MAX {
                world.fail("plan", format!("{} has not reached {full} on any shard", gauge.metric()));
            }
            return false;
        }
        world.log(now_ms, "the budgets are full");
        shared.controls.is_filling.set(false);
        true
    }
}
