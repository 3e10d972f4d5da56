//! [`Ticker`]: the task that calls the agent when it is due. Other periodic work shares its wake-ups
//! (decision 22).

use crate::control::base::Base;
use crate::control::clock::WallClock;
use crate::control::disk::DiskReporter;
use crate::control::membership::Membership;
use crate::control::monitoring::Monitoring;
use crate::control::operator::ClassFollower;
use crate::control::report::Reporter;
use crate::control::tickets::TicketKeys;
use crate::platform::Platform;
use multibeam_broker::stats::{NodeCounters, Stat};
use multibeam_model::Time;
use std::convert::Infallible;
use std::io;
use std::rc::Rc;

/// The components that have work at every heartbeat.
pub(super) struct Ticker<P: Platform> {
    pub(super) base: Rc<Base<P>>,
    pub(super) clock: Rc<WallClock<P>>,
    pub(super) disk: DiskReporter<P>,
    pub(super) tickets: Rc<TicketKeys<P>>,
    pub(super) monitoring: Rc<Monitoring<P>>,
    pub(super) membership: Rc<Membership<P>>,
    pub(super) reporter: Rc<Reporter<P>>,
    pub(super) class_follower: Rc<ClassFollower<P>>,
}

impl<P: Platform> Ticker<P> {
    /// Ticks the agent whenever it is due, and does the periodic work of the other components once per
    /// heartbeat. Runs as long as the node, unless its timer fails.
    pub(super) async fn run(self) -> io::Result<Infallible> {
        let base = &self.base;
        let mut wait_until = base.platform.timer()?;
        let mut heartbeat_at = Time::default();
        let started_at = base.now();
        let mut counters_at = started_at;
        let mut turns = 0;
        let mut has_cursor_ahead = false;
        loop {
            let next = base.agent.borrow_mut().next_tick(base.now());
            wait_until(next).await?;
            let now = base.now();
            if heartbeat_at <= now {
                heartbeat_at = now.next_multiple(base.settings.times.heartbeat);
                // This passes the wall clock to the agent.
                self.clock.read();
                base.agent.borrow_mut().set_store_stalled(self.reporter.storage.is_stalled());
                self.disk.update(self.reporter.storage.disk_state(), now);
                // The age of the last quorum acknowledgement changes without a notification.
                self.membership.update_consensus();
                self.tickets.rotate();
                self.class_follower.check_if_due(now);
                self.monitoring.record_if_due(|time_ms| self.reporter.reading(time_ms));
                self.membership.log_slow_replicas(now);
                if !has_cursor_ahead && base.total(Stat::CursorsAhead) > 0 {
                    has_cursor_ahead = true;
                    tracing::warn!(
                        node = %base.id(),
                        "a subscriber has a cursor past the end of a partition on disk; it is probably \
                         from another cluster, but if you have restored the volumes from snapshots, stop \
                         all nodes and run 'multibeam mark-restored' on each, or positions will be used twice"
                    );
                }
                if counters_at <= now && base.total(Stat::MqttConnections) > 0 {
                    counters_at = now + NodeCounters::INTERVAL;
                    let totals = Stat::ALL.iter().map(|stat| base.total(*stat)).collect();
                    base.control.set_counters(NodeCounters { uptime: now.since(started_at), totals });
                }
                // A node whose shards have run since the last heartbeat is not idle, and must read its links
                // at once.
                let present = base.total(Stat::Turns);
                if std::mem::replace(&mut turns, present) != present {
                    base.agent.borrow_mut().mark_active();
                }
            }
            base.agent.borrow_mut().tick(now);
            self.membership.process_outputs();
            self.membership.close_silent(now);
        }
    }
}
