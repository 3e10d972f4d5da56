//! The persistent sessions of MQTT whose owned values are in the partitions that this shard leads.

use super::{INTERNAL_PREFIX, Queries};
use crate::commands::sessions::{SessionList, StoredSessionRow};
use crate::log::values::{Value, Values};
use crate::services::Services;
use crate::turn::work;
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::routes::Routes;
use smol_str::SmolStr;

/// Describes a last value if it is a stored session, and if the closure accepts its name and its id. Only
/// MQTT knows the format.
pub(super) type ListSession =
    fn(&Value, &Values, &Routes, Time, &mut dyn FnMut(&str, &str) -> bool) -> Option<StoredSessionRow>;

/// A search through the last values of a shard.
#[derive(Debug, Default)]
pub(super) struct SessionSearch {
    pub(super) list: SessionList,
    /// The partition and the topic of the last value that was examined.
    examined_to: (PartitionId, SmolStr),
}

impl Queries<'_> {
    /// Continues the search for sessions. Returns whether it is complete.
    ///
    /// It works for one share of the turn. A session matches if its name begins with `prefix` and sorts after
    /// `after`, where the previous page has ended, or if `prefix` is its id. All matches are counted, also
    /// those for which the list has no space.
    pub(super) fn find_stored_sessions(
        &mut self,
        prefix: &str,
        after: &str,
        search: &mut SessionSearch,
    ) -> bool {
        let Services { logs, turn, .. } = &mut self.shard;
        let work_max = turn.end_of_share();
        let (first, examined) = search.examined_to.clone();
        for (partition, value) in logs.values.with_prefix(INTERNAL_PREFIX, first, &examined) {
            turn.work += work::FRAME + work::of_bytes(value.body().len());
            let routes = turn.routes();
            let mut is_wanted = |name: &str, id: &str| {
                let is_match = (name.starts_with(prefix) && name > after) || id == prefix;
                search.list.count += u64::from(is_match);
                is_match && search.list.has_room_for(name)
            };
            if routes.leader(partition) == Some(routes.own.node)
                && let Some(row) = (self.list_session)(value, &logs.values, routes, turn.now, &mut is_wanted)
            {
                search.list.insert(row);
                turn.work += work::LOG + work::of_parsed(value.body().len());
            }
            if turn.work >= work_max {
                search.examined_to = (partition, value.topic().into());
                return false;
            }
        }
        true
    }
}
