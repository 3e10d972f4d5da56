//! `Orphans`: finds the last values that belong to nodes that have left the cluster, in the partitions that
//! this shard leads.
//!
//! It scans the values after each change of the members or the leaders. A publish of such a node may still be
//! on its way, so the scan is repeated after growing pauses. The values of a node are spared for a while, so
//! that its clients can move to another node first.

use crate::log::values::{Value, Values};
use crate::turn::{Turn, work};
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::routes::{Membership, Routes};
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::time::Duration;
use tracing::debug;

const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(64);

/// Which values are scanned.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// The beginning of their topics.
    pub prefix: &'static str,
    /// The membership of the node that owns a value, if it has an owner.
    pub owner_of: fn(&Value) -> Option<Membership>,
    /// Time for which they are spared after the first of them was found.
    pub delay: Duration,
    /// If no value has an owner, the scans end once their pause has reached this.
    pub unused_pause_max: Duration,
}

/// The result of one step of a scan.
pub(crate) enum Scanned<'a> {
    /// No scan is in progress.
    Nothing,
    /// The value has no owner that has left, is still spared, or is another leader's to remove.
    Kept(&'a Value),
    /// Its node has left the cluster, and this shard has to clean up after it.
    Orphan(&'a Value),
}

#[derive(Debug, Default)]
pub(crate) struct Orphans {
    /// When the present or the next scan begins.
    due_at: Option<Time>,
    /// The pause after that scan.
    pause: Duration,
    /// The last value that the present scan has looked at.
    scanned_to: Option<(PartitionId, SmolStr)>,
    /// The present scan has found a value with an owner, so the feature is in use.
    has_found_owner: bool,
    /// The former members that have values.
    spared: BTreeMap<Membership, Spared>,
    /// The earliest of these times at which the present scan has spared a value.
    spared_until: Option<Time>,
}

#[derive(Debug)]
struct Spared {
    /// Until when the values of a former member are left alone.
    until: Time,
    /// The present scan has found one of them. Otherwise the entry is removed at its end.
    is_found: bool,
}

impl Orphans {
    pub(crate) const fn next_tick(&self) -> Option<Time> {
        self.due_at
    }

    /// The routes are about to change from `before` to `after`, and with them perhaps the members or the
    /// leaders of partitions.
    pub(crate) fn handle_routes(&mut self, before: &Routes, after: &Routes, now: Time) {
        if before.joined != after.joined || after.iter().any(|(id, _)| before.leader(id) != after.leader(id))
        {
            self.due_at = Some(now);
            self.pause = PAUSE_MIN;
        }
    }

    /// Looks at the next of the `values` that `rules` select, if a scan is due or in progress. After the last
    /// one, it schedules the next scan and returns [`Scanned::Nothing`]. It deletes nothing itself.
    pub(crate) fn step<'a>(
        &mut self,
        rules: &Rules,
        values: &'a Values,
        turn: &mut Turn,
        now: Time,
    ) -> Scanned<'a> {
        if self.due_at.is_none_or(|at| now < at) {
            return Scanned::Nothing;
        }
        let (first, after) = self.scanned_to.take().unwrap_or_default();
        let Some((partition, value)) = values.with_prefix(rules.prefix, first, &after).next() else {
            self.end_scan(rules, now);
            return Scanned::Nothing;
        };
        turn.work += work::SUBSCRIPTION;
        self.scanned_to = Some((partition, value.topic().into()));
        let owner = (rules.owner_of)(value);
        let routes = turn.routes();
        self.has_found_owner |= owner.is_some();
        let Some(former) = owner.filter(|owner| routes.has_ended(*owner)) else {
            return Scanned::Kept(value);
        };
        let spared = self.spared.entry(former).or_insert_with(|| {
            debug!(prefix = rules.prefix, ?former, "found a value of a node that has left the cluster");
            Spared { until: now + rules.delay, is_found: true }
        });
        spared.is_found = true;
        if now < spared.until {
            self.spared_until = Time::earliest(self.spared_until, Some(spared.until));
            Scanned::Kept(value)
        } else if routes.leader(partition) == Some(routes.own.node) {
            Scanned::Orphan(value)
        } else {
            Scanned::Kept(value)
        }
    }

    /// Schedules the next scan: after the pause, or when the first spared value is due.
    fn end_scan(&mut self, rules: &Rules, now: Time) {
        let is_used = std::mem::take(&mut self.has_found_owner) || self.pause < rules.unused_pause_max;
        self.spared.retain(|_, spared| std::mem::take(&mut spared.is_found));
        self.due_at = Time::earliest(is_used.then(|| now + self.pause), self.spared_until.take());
        self.pause = PAUSE_MAX.min(2 * self.pause);
    }
}
