//! The end of a run: all clients vanish, and the nodes have to free what they have kept for them (P11).

use super::backlogs::Backlogs;
use crate::clients::{Awaited, Shared};
use crate::monitors::{Monitors, work};
use turmoil::Sim;

/// Stops the hosts of the clients, and steps the simulation until nothing is left of them or the run has
/// failed.
pub(super) fn run(sim: &mut Sim<'_>, hosts: &[&str], shared: &Shared, monitors: &Monitors) {
    let world = &shared.world;
    if !world.plan.has_departure || world.has_failed() {
        return;
    }
    world.log(sim.elapsed().as_millis() as u64, "all clients leave");
    shared.processes.clients.borrow_mut().fill(None);
    hosts.iter().for_each(|host| sim.crash(*host));
    let mut backlogs = Backlogs::default();
    while !world.has_failed()
        && let Some(leftovers) = Awaited::of(monitors.leftovers(world))
    {
        let now_ms = sim.elapsed().as_millis() as u64;
        world.history.step_us.set(now_ms * 1000);
        if let Err(detail) = backlogs.observe("the cleanup after the last client", &leftovers, now_ms) {
            world.fail(work::ORACLE, detail);
        } else if let Err(error) = sim.step() {
            world.fail("host", format!("{error}, after the clients have left"));
        }
    }
}
