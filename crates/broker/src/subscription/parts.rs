//! [`Part`]: where a subscription is to start in one of its partitions, according to its request.
//!
//! A cursor may be older than the classes. In a child that it does not name, it then inherits its position in
//! the parent (G6). It may also be newer than the classes of this node, and is refused then (G5).
//!
//! A restore can bring back a parent that a cursor has dropped. The parent then starts at the lowest position
//! among the unknown partitions that can have been its children. So it skips nothing, but repeats what only
//! some of the children had passed.

use super::Subscriptions;
use crate::clients::cursors::StartKind;
use crate::feed::ends::CheckTicket;
use crate::turn::Turn;
use multibeam_model::ConnectionId;
use multibeam_model::class::{ClassSet, Lane, PartitionId};
use multibeam_model::log_name::TopicLogName;
use multibeam_model::page::Replay;
use multibeam_wire::{
    Cursor, Cursors, ErrorCode, Offset, Position, Start, Subscribe, TopicFilter, TopicName,
};
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::num::NonZeroU32;

/// A node learns of a change of the classes within this time, or notices that it is isolated.
const CLASSES_DELAY_MAX_MS: u64 = 60_000;

/// One topic log of a subscription, and where the subscription starts in it.
#[derive(Clone, Debug)]
pub struct Part {
    pub(super) name: TopicLogName,
    pub(super) start: StartKind,
    pub(super) cursor: Position,
    pub(super) beginning: Beginning,
    /// It makes its user present, if it reads a single topic.
    pub(super) has_presence: bool,
}

/// What a waiting cursor needs for its start, beside what is in the row of its client.
#[derive(Clone, Debug, Default)]
pub(super) struct Beginning {
    pub(super) requested: Option<RequestedReplay>,
    /// Its answer has the end of its replay in place of the end offset, or its start if it has no replay.
    pub(super) reports_replay_end: bool,
    /// It reads history backwards, and so continues with what a later generation has kept (D21).
    pub(super) is_older_page: bool,
    /// Set if it had started before a split, and waits for the second time.
    pub(super) continuation: Option<Box<Continuation>>,
    /// The messages that its reader is likely to need, if it only wants one page of history.
    pub(super) enough: Option<NonZeroU32>,
    /// Tells which replies of the leader can refute its position. It is set when the cursor joins a log.
    pub(super) ticket: CheckTicket,
}

/// The replay that a client has asked for.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestedReplay {
    pub(super) kind: multibeam_wire::Replay,
    /// Set if it ends before the end offset: the offset after which it begins. The subscription then waits
    /// with its cursor at the end of the replay, so that an end which the partition does not have is refused
    /// like any other cursor.
    pub(super) after: Option<Offset>,
}

/// How far a cursor had come when a split interrupted it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Continuation {
    /// The part of its replay that was still to be read.
    pub(super) replay: Option<Replay>,
    /// Its former log had no further message for it up to here.
    pub(super) complete_to: Position,
}

impl Part {
    pub(crate) const fn partition(&self) -> PartitionId {
        self.name.partition
    }

    /// The same part for a reader that is likely to need only so many messages of it. A replay of recent
    /// messages then has no more.
    pub(crate) fn limited_to(mut self, count: u32) -> Self {
        self.beginning.enough = NonZeroU32::new(count);
        if let Some(RequestedReplay { kind: multibeam_wire::Replay::Recent(recent), .. }) =
            &mut self.beginning.requested
        {
            *recent = count.min(*recent);
        }
        self
    }

    /// A part that resumes after `cursor`, or starts as `otherwise` says if there is none.
    pub(super) fn resuming(name: TopicLogName, cursor: Option<Position>, otherwise: StartKind) -> Self {
        Self {
            name,
            start: if cursor.is_some() { StartKind::After } else { otherwise },
            cursor: cursor.unwrap_or_default(),
            beginning: Beginning::default(),
            has_presence: true,
        }
    }

    /// A part that asks for a replay. A cursor says that the client has had a part of it, or all of it.
    fn replaying(name: TopicLogName, kind: multibeam_wire::Replay, cursor: Option<Cursor>) -> Self {
        let mut part = Self::resuming(name, cursor.map(|cursor| cursor.position), StartKind::Oldest);
        let after = match cursor.map(|cursor| cursor.replay_to) {
            // A new replay ends at the end offset, wherever that is when the subscription starts.
            None => None,
            // The client was interrupted in a replay, and goes on with it up to the same end.
            Some(Some(to)) if to > part.cursor.offset => Some(std::mem::replace(&mut part.cursor.offset, to)),
            // The client has completed its replay, so this is an ordinary resume.
            Some(_) => return part,
        };
        part.beginning.requested = Some(RequestedReplay { kind, after });
        // A client tells values from later messages by the end offset.
        part.beginning.reports_replay_end = matches!(kind, multibeam_wire::Replay::Values);
        part
    }

    /// A part of a page of history that ends at the `replay_to` of `bound`, or is empty. Its answer has that
    /// end.
    fn older_page(name: TopicLogName, kind: multibeam_wire::Replay, bound: Option<Cursor>) -> Self {
        let mut part = match bound {
            Some(bound) => Self::replaying(name, kind, Some(bound)),
            None => Self::resuming(name, None, StartKind::New),
        };
        part.beginning.reports_replay_end = true;
        part.beginning.is_older_page = part.beginning.requested.is_some();
        part
    }
}

/// The partitions of a topic or filter.
pub fn partitions_of(classes: &ClassSet, text: &str) -> Result<Vec<PartitionId>, ErrorCode> {
    if !TopicFilter::has_wildcard(text) {
        TopicName::check(text).map_err(|_| ErrorCode::TopicInvalid)?;
        return Ok(vec![classes.partition_of(text)]);
    }
    TopicFilter::check(text).map_err(|_| ErrorCode::FilterInvalid)?;
    Ok(classes.partitions_of_filter(text).collect())
}

impl Subscriptions<'_> {
    /// The topic logs of a subscription without a group. `earlier` has the cursors that have come before
    /// those of the request. It changes nothing. It also fails for an invalid topic or filter, and for a
    /// start that does not fit it.
    ///
    /// # Errors
    /// [`ErrorCode::Offline`] if the client has seen later classes than this node. It would otherwise lose
    /// its positions in the new partitions, and get their messages again.
    pub(crate) fn parts(
        &self,
        id: ConnectionId,
        subscribe: &Subscribe<'_>,
        earlier: &[Cursor],
    ) -> Result<Vec<Part>, ErrorCode> {
        let classes = &self.turn.config.classes;
        let partitions = partitions_of(classes, subscribe.topic)?;
        let last_cursors = if let Start::AfterEach(cursors) | Start::Replay(_, cursors) = subscribe.start {
            Some(cursors)
        } else {
            None
        };
        let cursors = earlier.iter().copied().chain(last_cursors.iter().flat_map(Cursors::iter));
        let cursors: BTreeMap<u32, Cursor> = cursors.map(|cursor| (cursor.partition, cursor)).collect();
        let is_filter = TopicFilter::has_wildcard(subscribe.topic);
        if is_filter && are_from_later_classes(&cursors, &partitions, self.turn) {
            return Err(ErrorCode::Offline);
        }
        // A long name is shared with the log of its topic, which saves an allocation.
        let topic_log = self.logs.find_topic(subscribe.topic);
        let text =
            topic_log.map_or_else(|| SmolStr::new(subscribe.topic), |slot| self.logs[slot].text.clone());
        // Such a request reads a page of history backwards, and has had none of it.
        let is_older_page = matches!(subscribe.start, Start::Replay(multibeam_wire::Replay::Recent(_), _))
            && self.clients[id.slot].knows_ranges
            && !cursors.is_empty()
            && cursors.values().all(|cursor| cursor.position.offset == Offset(0));
        let part = |partition: PartitionId| {
            let name = TopicLogName { text: text.clone(), partition, filter: is_filter, lane: Lane::WHOLE };
            // A topic has only one partition, so the number in its cursor does not matter.
            let own = if is_filter { cursors.get(&partition.number()) } else { cursors.values().next() };
            let inherit = || {
                inherited_cursor(classes, partition, &cursors)
                    // This may repeat messages, but skips none.
                    .or_else(|| {
                        lost_children(partition, &cursors, self.turn).into_iter().min_by_key(|it| it.position)
                    })
            };
            let inherited = if own.is_none() { inherit() } else { None };
            let saved = own.copied().or(inherited);
            let mut part = match subscribe.start {
                Start::Replay(replay, _) if is_older_page && (is_filter || cursors.len() == 1) => {
                    let children =
                        if is_filter { lost_children(partition, &cursors, self.turn) } else { Vec::new() };
                    let bounds = saved.into_iter().chain(children);
                    Part::older_page(name, replay, bounds.max_by_key(|cursor| cursor.replay_to))
                }
                Start::Replay(replay, _) if is_filter || cursors.len() <= 1 => {
                    let mut part = Part::replaying(name, replay, saved);
                    // The client does not know which of its replays the child continues, or where that ends.
                    part.beginning.reports_replay_end |= inherited.is_some();
                    part
                }
                Start::New => Part::resuming(name, None, StartKind::New),
                Start::Last => Part::resuming(name, None, StartKind::Last),
                Start::First => Part::resuming(name, None, StartKind::First),
                Start::After(position) if !is_filter => {
                    Part::resuming(name, Some(position), StartKind::After)
                }
                // A partition without a cursor begins before its first generation, so that no message is
                // skipped.
                Start::AfterEach(_) if is_filter => {
                    Part::resuming(name, saved.map(|cursor| cursor.position), StartKind::After)
                }
                Start::After(_)
                | Start::AfterEach(_)
                | Start::Group(_)
                | Start::UnorderedGroup(_)
                | Start::Replay(..) => return Err(ErrorCode::CursorMismatch),
            };
            if inherited.is_some() && part.start == StartKind::After {
                part.start = StartKind::Inherited;
            }
            part.has_presence = subscribe.presence;
            Ok(part)
        };
        partitions.into_iter().map(part).collect()
    }
}

/// The cursor of a filter in a child for which it has none of its own, if an ancestor has a valid one (G6).
fn inherited_cursor(
    classes: &ClassSet,
    child: PartitionId,
    cursors: &BTreeMap<u32, Cursor>,
) -> Option<Cursor> {
    if cursors.is_empty() {
        return None;
    }
    let cursor_in = |partition: PartitionId| cursors.get(&partition.number());
    let parent = classes.inherited(child, |partition| Some(cursor_in(partition)?.position))?;
    let cursor = cursor_in(parent.partition)?;
    // The offsets after the seal are those of other messages in the child.
    let replay_to = cursor.replay_to.map(|to| to.min(parent.seal.offset));
    Some(Cursor { partition: child.number(), position: cursor.position, replay_to })
}

/// The cursors of a filter in the children that a partition, or its ancestor, has lost by a restore.
///
/// The classes no longer know these children, nor which topics each of them had. But each has the generation
/// of its parent, a later id, and the index of its parent modulo the number of parents. The result may
/// include a partition that only looks like one.
fn lost_children(own: PartitionId, cursors: &BTreeMap<u32, Cursor>, turn: &Turn) -> Vec<Cursor> {
    let classes = &turn.config.classes;
    let ancestors = turn.routes().record(own).map(|record| &record.ancestors);
    // This spares the search for all partitions that were not restored.
    let Some(ancestors) = ancestors.filter(|it| !cursors.is_empty() && it.parent().is_some()) else {
        return Vec::new();
    };
    let layouts = || classes.switches_since(0).map(|switch| &switch.before).chain([classes.layout()]);
    let set_of = |partition: PartitionId| layouts().find_map(|layout| layout.set(partition.class));
    let children = classes.sources_of(own).find_map(|(parent, _)| {
        let parents = set_of(parent)?.settings.partitions;
        let is_child = |cursor: &&Cursor| {
            let partition = PartitionId::from_number(cursor.partition);
            partition.class > parent.class
                && partition.index % parents == parent.index
                && ancestors.common_offset(cursor.position.generation) > Offset(0)
                && set_of(partition).is_none()
        };
        let children =
            cursors.values().filter(is_child).map(|child| Cursor { partition: own.number(), ..*child });
        Some(Vec::from_iter(children)).filter(|children| !children.is_empty())
    });
    children.unwrap_or_default()
}

/// Whether the cursors of a filter come from a node that has later classes. `partitions` are those of the
/// filter on this node.
fn are_from_later_classes(cursors: &BTreeMap<u32, Cursor>, partitions: &[PartitionId], turn: &Turn) -> bool {
    let routes = turn.routes();
    // A generation is the epoch in which it began. The limit in time keeps the cursor of another cluster from
    // being refused for ever.
    let is_in_later_generation = |cursor: &Cursor| {
        let began_ms = cursor.position.generation.0;
        began_ms > routes.epoch
            && routes.members != [routes.own]
            && began_ms.abs_diff(turn.wall_ms(turn.now)) < CLASSES_DELAY_MAX_MS
            && !partitions.contains(&PartitionId::from_number(cursor.partition))
    };
    cursors.values().any(is_in_later_generation)
        || turn.may_have_later_child(cursors.values().map(|cursor| (cursor.partition, cursor.position)))
}
