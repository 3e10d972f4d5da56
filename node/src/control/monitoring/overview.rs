//! Overview of a node for the console: counters, latencies, clients in trouble and warnings.

use super::Monitoring;
use crate::control::requests;
use crate::linux::monitor::{Troubled, warnings};
use crate::platform::Platform;
use multibeam_broker::commands::query::{Query, QueryResult};
use multibeam_broker::stats::Stat;
use multibeam_broker::trace::latency::{Histogram, Stage, Timed};
use multibeam_model::Time;
use multibeam_wire::link::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The largest number of clients in trouble that a node lists.
const NAMED_MAX: usize = 8;

/// `None` for a member that did not answer.
pub type Overviews = BTreeMap<NodeId, Option<Overview>>;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Overview {
    pub now: Time,
    /// The counters of the shards. They are keyed by metric name, so that other builds can read them.
    pub stats: BTreeMap<String, u64>,
    /// By stage.
    pub latencies: [Histogram; 3],
    /// The slowest message of each stage within the last minute.
    pub slowest: Vec<Timed>,
    pub bytes_sent: BTreeMap<NodeId, u64>,
    pub troubled: usize,
    pub named: Vec<Troubled>,
    pub warnings: Vec<String>,
}

impl<P: Platform> Monitoring<P> {
    pub(crate) async fn overviews(&self) -> Overviews {
        self.queries.ask_members(requests::OVERVIEW, Vec::new(), self.overview()).await.into_iter().collect()
    }

    /// The overview of this node. Returns `None` if its shards do not answer.
    pub(crate) async fn overview(&self) -> Option<Overview> {
        let QueryResult::Load { latencies: report, bytes_sent } =
            self.queries.ask_shards(Query::Load).await?
        else {
            return None;
        };
        let sum = |stat: &Stat| (stat.metric().to_owned(), self.base.total(*stat));
        let slowest = |stage| {
            report.slowest.iter().filter(|timed| timed.stage == stage).max_by_key(|timed| timed.us).cloned()
        };
        let tracked = self.monitor.as_ref().map(|monitor| monitor.tracker.tracked()).unwrap_or_default();
        Some(Overview {
            now: self.base.now(),
            stats: Stat::ALL.iter().map(sum).collect(),
            latencies: report.of_all_classes(),
            slowest: Stage::ALL.into_iter().filter_map(slowest).collect(),
            bytes_sent,
            troubled: tracked.troubled.len(),
            named: tracked.troubled.values().take(NAMED_MAX).cloned().collect(),
            warnings: warnings::newest(),
        })
    }
}
