//! What a shard knows about consumer groups, for `multibeam groups` and the metrics.

use super::inheritance::present_progress;
use super::names::{is_hold_topic, key_in, name_of, order_of};
use super::progress::LaneProgress;
use crate::commands::groups::{GroupList, GroupName, MemberRow, NAMED_ENTRIES};
use crate::commands::lag::PartLag;
use crate::services::Services;
use crate::turn::work;
use multibeam_model::class::{GROUP_KEY_PREFIX, LaneId, PartitionId};
use multibeam_model::log_name::TopicLogName;
use multibeam_wire::Position;
use smol_str::{SmolStr, format_smolstr};

impl Services<'_> {
    /// Whether a message of a service has no result yet, such as the progress of a group or a session.
    pub(crate) fn is_sending(&self) -> bool {
        self.state.topics.is_sending()
    }

    /// Lists the groups with members here, and those whose progress is in a partition that this shard leads.
    /// With `only`, it lists those of that name.
    pub(crate) fn list_groups(&mut self, only: Option<&str>) -> GroupList {
        let prefix = only.map_or(SmolStr::new_static(GROUP_KEY_PREFIX), |name| {
            format_smolstr!("{GROUP_KEY_PREFIX}{name}-")
        });
        let is_listed = |key: &str| only.is_none_or(|name| name == name_of(key));
        let mut list = GroupList::default();
        let routes = self.turn.routes();
        let groups =
            self.state.groups.all.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(&*prefix));
        for (key, group) in groups.filter(|(key, _)| is_listed(key)) {
            let name = GroupName::new(name_of(key), &group.text, order_of(key));
            let entries = NAMED_ENTRIES * group.members.len() + group.claims.len();
            // A list that is full gives no further row.
            let Some(row) = list.row(name, entries) else { break };
            row.members.extend(group.members.iter().map(|(number, member)| MemberRow {
                client: self.clients[member.connection.slot].info(),
                node: routes.own,
                lanes: group.assigned.iter().flatten().filter(|(_, to)| *to == number).count(),
            }));
            for (lane, claim) in group.claims.iter().filter(|(lane, _)| group.lanes.contains(lane)) {
                if let Some(progress) = claim.progress_of_consumer() {
                    row.lags.extend(self.lag_after(&group.text, lane.id, progress).map(|lag| (lane.id, lag)));
                }
            }
        }
        let mut scanned = 0;
        let leads = |partition| routes.leader(partition) == Some(routes.own.node);
        let values =
            self.logs.values.with_prefix(&prefix, PartitionId::default(), "").inspect(|_| scanned += 1);
        // Each replica has the progress, and only the leader lists it, so that it is counted once.
        let mut stored = values
            .filter(|(stored_in, value)| {
                leads(*stored_in) && is_listed(value.topic()) && !is_hold_topic(value.topic())
            })
            .filter_map(|(_, value)| Some((key_in(value.topic()), LaneProgress::of_record(value.body())?)))
            .filter(|(_, record)| record.start().is_some())
            .peekable();
        // The owned values of a group follow each other. A lane without one may inherit from the others.
        while let Some((key, first)) = stored.next() {
            let name = GroupName::new(name_of(key), &first.text, order_of(key));
            let others = std::iter::from_fn(|| stored.next_if(|(other, _)| *other == key));
            let records = others.map(|(_, record)| record).chain([first]).collect();
            let progress = present_progress(records, &name.topic, name.order, &self.turn.config.classes);
            let Some(row) = list.row(name, progress.len()) else { break };
            let continued =
                |(lane, position): (LaneId, _)| (lane, routes.continued(lane.partition, position));
            row.progress.extend(progress.into_iter().map(continued));
        }
        drop(stored);
        let led = self.partitions.ids().into_iter().filter(|partition| leads(*partition));
        list.ends = led
            .filter_map(|partition| Some((partition, self.partitions.newest_message(partition, self.turn)?)))
            .collect();
        self.turn.work += work::MATCH * list.entries() as u64 + scanned;
        list
    }

    /// The messages of a lane after a position.
    ///
    /// `None` if this shard has no log for the lane whose state is known.
    fn lag_after(&self, text: &SmolStr, lane: LaneId, progress: Position) -> Option<PartLag> {
        let name = TopicLogName::of_lane(text.clone(), lane);
        let log = self.logs.find_both(&name).map(|slot| &self.logs[slot]).find(|log| log.has_state())?;
        let in_log = log.next_index().saturating_sub(log.index_after(progress));
        // The log may begin after the progress. The offsets in between are reported apart, because the log
        // cannot tell which of them are messages of this lane. Trims at their end are no messages, and are
        // left out.
        let before_log = self.partitions.without_trims(lane.partition, log.first_prev());
        Some(PartLag::new(in_log, progress, before_log))
    }
}
