//! Health: how close the cluster is to losing its majority, as one node sees it. It is for status output,
//! logs and alerts, and no decision depends on it.

use crate::controller::ControllerInput;
use multibeam_model::Time;
use multibeam_wire::link::{ConsensusReport, DiskId, VoterSet, Voters};
use smol_str::SmolStr;
use std::collections::BTreeSet;
use std::time::Duration;

/// Log entries that a voter may lack for a moment.
const LAG_MAX: u64 = 32;

/// See the module's documentation. Nodes are named by their disks, as voters are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// How many more voters may fail before the cluster stops; `None` if it has no majority now.
    pub failures_tolerated: Option<usize>,
    /// Voters that are no members, that this node does not hear, or whose disk hangs.
    pub missing_voters: Vec<DiskId>,
    /// Voters that lack many log entries, with their number.
    pub lagging_voters: Vec<(DiskId, u64)>,
    /// Zones whose loss would leave no majority. Nodes without a zone are in none.
    pub critical_zones: Vec<SmolStr>,
    /// Peers whose round trip exceeds [`super::ClusterConfig::round_trip_max`].
    pub slow_links: Vec<(DiskId, Duration)>,
    /// Voters whose last write exceeded [`super::ClusterConfig::write_time_max`].
    pub slow_disks: Vec<(DiskId, Duration)>,
}

impl Health {
    /// `report_of`: what a voter, which may be this node, has last said of its Raft.
    pub(crate) fn of(
        input: &ControllerInput<'_>,
        voters: &Voters,
        report_of: impl Fn(DiskId) -> Option<ConsensusReport>,
        now: Time,
    ) -> Self {
        let ControllerInput { metadata, config, .. } = input;
        let is_present = |disk: DiskId| metadata.member_with(disk).is_some() && input.is_working(disk, now);
        let spare = |set: &VoterSet| {
            set.disks()
                .iter()
                .filter(|disk| is_present(**disk))
                .count()
                .checked_sub(set.disks().len() / 2 + 1)
        };
        let sets = [&voters.present, &voters.before].into_iter().filter(|set| !set.is_empty());
        let zones: BTreeSet<&str> =
            voters.all().filter(|disk| is_present(*disk)).map(|disk| metadata.zone_of(disk)).collect();
        let is_critical = |zone: &&str| {
            !zone.is_empty() && !voters.majority(|disk| is_present(disk) && metadata.zone_of(disk) != *zone)
        };
        let reports = || voters.all().filter_map(|disk| Some((disk, report_of(disk)?)));
        let newest = reports().map(|(_, report)| report.last_entry.index).max().unwrap_or(0);
        let lags = reports().map(|(disk, report)| (disk, newest - report.last_entry.index));
        let writes = reports().map(|(disk, report)| (disk, Duration::from_millis(report.write_ms.into())));
        let heard = input.peers.iter().filter(|(disk, _)| input.is_alive(*disk, now));
        let round_trips = heard.filter_map(|(disk, peer)| Some((disk, peer.round_trip?)));
        Self {
            failures_tolerated: sets.map(spare).min().flatten(),
            missing_voters: voters.all().filter(|disk| !is_present(*disk)).collect(),
            lagging_voters: lags.filter(|(_, lag)| *lag > LAG_MAX).collect(),
            critical_zones: zones.into_iter().filter(is_critical).map(SmolStr::from).collect(),
            slow_links: round_trips.filter(|(_, time)| *time > config.round_trip_max()).collect(),
            slow_disks: writes.filter(|(_, time)| *time > config.write_time_max()).collect(),
        }
    }
}
