//! [`Matches`]: what pages need to know of the topics that a filter matches, without visiting all their heads each time.
//!
//! The first page of a filter visits the heads. If they are many, the result is kept and brought up to date with each change of a head,
//! so that reading a backlog takes linear time however many topics there are. This is only a cache.

use super::summary::Head;
use crate::broker::log::TopicLogName;
use crate::broker::log::pages::with_prefix_of;
use multibeam_wire::Offset;
use smol_str::SmolStr;
use std::collections::{BTreeMap, VecDeque};

/// The topics in each list of a [`Ranking`].
pub(super) const RANKED_MAX: usize = 17;

/// The filters of a replica whose rankings are kept. Each lane of a consumer group counts as one.
const FILTERS_MAX: usize = 64;

/// The lists of last messages that a replica keeps. Each takes two bytes for every topic.
const LISTS_MAX: usize = 8;

/// The list of last messages has this part of the topics, so the heads are visited this often for a whole replay.
const LISTED_PART: usize = 16;

type Heads = BTreeMap<SmolStr, Head>;

/// Topics with an offset each, sorted by that offset.
type Listed = Vec<(Offset, SmolStr)>;

/// The matching topics with the highest offsets. The offsets of a head only grow, so a topic that has left a list returns only when its
/// head changes.
#[derive(Clone, Debug, Default)]
pub(super) struct Ranking {
    /// By their last messages.
    pub(super) newest: Listed,
    /// By their log start offsets, by the last message that they lost before it expired, and those that have lost all. Together they
    /// decide where a gap ends, and its reason.
    pub(super) shortened: [Listed; 3],
}

#[derive(Debug)]
struct Filter {
    name: TopicLogName,
    ranking: Ranking,
    /// It is dropped after so many changes of heads without a read, which cost as much as visiting the heads again.
    changes_left: usize,
}

/// The last messages of all matching topics after one offset and up to another, when they were listed.
#[derive(Debug)]
struct LastMessages {
    name: TopicLogName,
    after: Offset,
    to: Offset,
    listed: Listed,
    /// The heads that were visited for it.
    visits: usize,
}

#[derive(Debug, Default)]
pub(super) struct Matches {
    /// The filter that was read last comes last.
    filters: VecDeque<Filter>,
    last_messages: VecDeque<LastMessages>,
    /// The heads that it has visited so far, for tests.
    pub(super) visits: usize,
}

impl Matches {
    pub(super) fn ranking(&mut self, heads: &Heads, name: &TopicLogName) -> Ranking {
        let known = self.filters.iter().position(|filter| filter.name == *name);
        let (ranking, is_kept) = if let Some(filter) = known.and_then(|at| self.filters.remove(at)) {
            (filter.ranking, true)
        } else {
            let mut ranking = Ranking::default();
            let visits = self.visit(heads, name, |topic, head| ranking.update(topic, head));
            (ranking, visits > RANKED_MAX)
        };
        if is_kept {
            if self.filters.len() == FILTERS_MAX {
                self.filters.pop_front();
            }
            self.filters.push_back(Filter {
                name: name.clone(),
                ranking: ranking.clone(),
                changes_left: heads.len(),
            });
        }
        ranking
    }

    /// The offsets of the last messages of up to `count` matching topics in a range, and the offset up to which none is left out. It
    /// skips the topics for which `is_empty` is true.
    pub(super) fn last_offsets(
        &mut self,
        heads: &Heads,
        name: &TopicLogName,
        (after, to): (Offset, Offset),
        count: usize,
        is_empty: impl Fn(&Head) -> bool,
    ) -> (Vec<Offset>, Offset) {
        let is_usable =
            |known: &LastMessages| known.name == *name && known.after <= after && after < known.to;
        let known =
            self.last_messages.iter().position(is_usable).and_then(|at| self.last_messages.remove(at));
        let list = known.unwrap_or_else(|| self.list_last_messages(heads, name, (after, to), count));
        let mut to = to.min(list.to);
        let rest = &list.listed[list.listed.partition_point(|(last, _)| *last <= after)..];
        let is_current = |(last, topic): &&(Offset, SmolStr)| {
            heads.get(topic).is_some_and(|head| head.last == *last && !is_empty(head))
        };
        let current = rest.iter().take_while(|(last, _)| *last <= to).filter(is_current);
        let mut offsets: Vec<Offset> = current.map(|(last, _)| *last).take(count + 1).collect();
        if offsets.len() > count {
            to = Offset(offsets[count].0 - 1);
            offsets.truncate(count);
        }
        if list.visits > RANKED_MAX {
            if self.last_messages.len() == LISTS_MAX {
                self.last_messages.pop_front();
            }
            self.last_messages.push_back(list);
        }
        (offsets, to)
    }

    /// The head of a topic has changed.
    pub(super) fn update(&mut self, topic: &SmolStr, head: &Head) {
        self.filters.retain_mut(|filter| {
            if filter.name.selects(topic) {
                filter.ranking.update(topic, head);
            }
            filter.changes_left = filter.changes_left.saturating_sub(1);
            filter.changes_left > 0
        });
    }

    /// Heads were evicted.
    pub(super) fn clear(&mut self) {
        self.filters.clear();
    }

    fn list_last_messages(
        &mut self,
        heads: &Heads,
        name: &TopicLogName,
        (after, mut to): (Offset, Offset),
        count_min: usize,
    ) -> LastMessages {
        let mut found = Vec::new();
        let visits = self.visit(heads, name, |topic, head| {
            found.extend((after < head.last && head.last <= to).then_some((head.last, topic)))
        });
        let count = count_min.max(heads.len() / LISTED_PART);
        if found.len() > count {
            let (_, (first_omitted, _), _) = found.select_nth_unstable_by_key(count, |(last, _)| *last);
            // Topics without messages may have the same offset, and the list has to reach beyond `after`.
            to = Offset(first_omitted.0 - 1).max(Offset(after.0 + 1));
        }
        let within = found.into_iter().filter(|(last, _)| *last <= to);
        let mut listed: Listed = within.map(|(last, topic)| (last, topic.clone())).collect();
        listed.sort_unstable_by_key(|(last, _)| *last);
        LastMessages { name: name.clone(), after, to, listed, visits }
    }

    /// Calls `visitor` for the matching topics. Returns how many heads it has visited.
    fn visit<'a>(
        &mut self,
        heads: &'a Heads,
        name: &'a TopicLogName,
        mut visitor: impl FnMut(&'a SmolStr, &Head),
    ) -> usize {
        let mut visits = 0;
        for (topic, head) in
            with_prefix_of(heads, &name.text, "").take(if name.has_one_topic() { 1 } else { usize::MAX })
        {
            visits += 1;
            if name.selects(topic) {
                visitor(topic, head);
            }
        }
        self.visits += visits;
        visits
    }
}

impl Ranking {
    fn update(&mut self, topic: &SmolStr, head: &Head) {
        rank(&mut self.newest, topic, head.last);
        let [removed, overflowed, emptied] = &mut self.shortened;
        rank(removed, topic, head.start);
        rank(overflowed, topic, head.overflow_to());
        if head.is_empty() {
            rank(emptied, topic, head.start);
        }
    }
}

/// Gives a topic its place among those with the highest offsets.
fn rank(listed: &mut Listed, topic: &SmolStr, offset: Offset) {
    let lowest = if listed.len() == RANKED_MAX { listed[0].0 } else { Offset(0) };
    if offset <= lowest {
        return;
    }
    listed.retain(|(_, known)| known != topic);
    if listed.len() == RANKED_MAX {
        listed.remove(0);
    }
    listed.insert(listed.partition_point(|(known, _)| *known <= offset), (offset, topic.clone()));
}
