//! [`Matches`]: what reads need to know of the many topics of a filter or a replica, without visiting all
//! their index entries each time.
//!
//! The index entry of a topic has the offset of its last message and its log start offset. Index entries are
//! in memory or in the index blocks of the archive.
//!
//! The first read visits the index entries and builds a view of them. If they are many, the view is kept and
//! brought up to date with each change of an index entry, so that reading a backlog takes linear time however
//! many topics there are. This is only a cache.

use super::archive::{HeadBlock, HeadBlockId, Level, Listing, read_head};
use super::moved::Residents;
use super::reader::Source;
use super::stored_log::StoredLog;
use super::summary::Head;
use multibeam_model::log_name::TopicLogName;
use multibeam_model::page::matching::{candidates, next_candidate};
use multibeam_wire::Offset;
use smol_str::SmolStr;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The topics in each list of a [`Ranking`].
pub(super) const RANKED_MAX: usize = 17;

/// The rankings that a replica keeps. Each lane of a consumer group has its own.
const RANKINGS_MAX: usize = 64;

/// The windows that a replica keeps. Each takes about three bytes for every topic.
const WINDOWS_MAX: usize = 8;

/// A window has this part of the topics, up to a limit, so the index entries are visited this often for a
/// whole replay or snapshot.
const WINDOW_PART: usize = 16;
const WINDOW_TOPICS_MAX: usize = 1 << 16;

/// Topics with an offset each, sorted by that offset.
pub(super) type Listed = Vec<(Offset, SmolStr)>;

/// The result of [`sorted`].
pub(super) struct SortedTopics {
    pub(super) topics: Listed,
    /// No topic whose key is at most this offset is left out.
    pub(super) complete_to: Offset,
}

/// The matching topics with the highest offsets. The offsets of an index entry only grow, so a topic that has
/// left a list returns only when its index entry changes.
#[derive(Clone, Debug, Default)]
pub(super) struct Ranking {
    /// By their last messages.
    pub(super) newest: Listed,
    /// By their log start offsets, by the last message that they lost before it expired, and those that have
    /// lost all. Together they decide where a gap ends, and its reason.
    pub(super) shortened: [Listed; 3],
}

/// The offset of an index entry by which a [`Window`] sorts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SortKey {
    LastMessage,
    LogStart,
}

/// All topics of a view whose key is at most `to`. When it has too many, `to` is lowered.
#[derive(Debug)]
struct Window {
    key: SortKey,
    to: Offset,
    capacity: usize,
    topics: BTreeSet<(Offset, SmolStr)>,
}

#[derive(Debug)]
enum Content {
    Ranking(Ranking),
    Window(Window),
}

/// A ranking or a window of the topics that match a name.
#[derive(Debug)]
struct View {
    /// `None` for all topics.
    name: Option<TopicLogName>,
    /// It leaves out the topics that have moved to a child.
    residents: Residents,
    /// It may lack the topics whose offsets are not after this one.
    after: Offset,
    content: Content,
    /// The index entries that were visited for it.
    visits: usize,
    /// It is dropped after so many changes of index entries without a read, which cost as much as visiting
    /// the index entries again.
    changes_left: u64,
}

#[derive(Debug, Default)]
pub(super) struct Matches {
    /// The view that was read last comes last.
    views: VecDeque<View>,
    /// The views that readers are building, by their serial numbers. They get the changes of index entries
    /// too.
    unfinished: BTreeMap<u64, View>,
    last_serial: u64,
    /// The index entries that it has visited so far, for tests.
    pub(super) visits: usize,
}

/// The index block of each level that a reader has read last.
#[derive(Default)]
struct FetchedBlocks {
    by_level: BTreeMap<Level, (HeadBlockId, Arc<HeadBlock>)>,
}

/// Where the view that a read looks at comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ViewOrigin {
    /// An earlier read has built it, so it may not have what this one needs.
    Kept,
    /// It was built for this read.
    New,
}

/// How far [`StoredLog::visit_heads`] has got.
enum Visited {
    /// The view is complete.
    All,
    /// The block has to be read without the lock. The visit then goes on with the name `resume_from`.
    NeedsBlock { id: HeadBlockId, resume_from: SmolStr },
}

impl FetchedBlocks {
    /// Returns the id as an error if the block has to be read first.
    fn get(&self, id: HeadBlockId) -> Result<&HeadBlock, HeadBlockId> {
        let found = self.by_level.values().find(|(fetched, _)| *fetched == id);
        found.map(|(_, block)| &**block).ok_or(id)
    }
}

/// The ranking of the topics of a filter. Only its offsets after `after` are reliable.
pub(super) fn ranking<S: Source>(
    source: &mut S,
    residents: &Residents,
    name: &TopicLogName,
    after: Offset,
) -> Result<Ranking, S::Error> {
    // A single index entry is found by its name, so it needs no view.
    if name.has_one_topic() {
        let mut ranking = Ranking::default();
        if name.selects(&name.text)
            && !residents.has_moved(&name.text)
            && let Some(head) = read_head(source, &name.text)?
        {
            ranking.update(&name.text, &head);
        }
        return Ok(ranking);
    }
    let read = |content: &Content, _| match content {
        Content::Ranking(ranking) => Some(ranking.clone()),
        Content::Window(_) => None,
    };
    read_view(source, residents, Some(name), after, |_| Content::Ranking(Ranking::default()), read)
}

/// The first `count` topics whose key is after one offset and up to another, and further ones with the same
/// key as the last of them. Without a `name`, all topics of the replica are considered. The list may be
/// shorter and still not reach the end of the range, so the caller has to go on from
/// [`SortedTopics::complete_to`].
pub(super) fn sorted<S: Source>(
    source: &mut S,
    residents: &Residents,
    name: Option<&TopicLogName>,
    key: SortKey,
    (after, to): (Offset, Offset),
    count: usize,
) -> Result<SortedTopics, S::Error> {
    let new = |topics: usize| {
        // The window has more topics than this read needs, so that the following reads can use it too.
        let capacity = count + (topics / WINDOW_PART).min(WINDOW_TOPICS_MAX).max(count);
        Content::Window(Window { key, to, capacity, topics: BTreeSet::new() })
    };
    let read = |content: &Content, origin: ViewOrigin| match content {
        Content::Window(window) if window.key == key => {
            let found = window.first_topics(after, to, count);
            // A kept window that is nearly used up is replaced. Otherwise reads would stop advancing at its
            // end.
            let is_enough = found.complete_to == to || found.topics.len() >= count;
            (origin == ViewOrigin::New || is_enough).then_some(found)
        }
        Content::Window(_) | Content::Ranking(_) => None,
    };
    read_view(source, residents, name, after, new, read)
}

/// Returns what `read` finds in a view that was kept, or else in a new one, in which it has to succeed. `new`
/// makes the content of that view for a replica with so many topics.
fn read_view<S: Source, T>(
    source: &mut S,
    residents: &Residents,
    name: Option<&TopicLogName>,
    after: Offset,
    new: impl FnOnce(usize) -> Content,
    read: impl Fn(&Content, ViewOrigin) -> Option<T>,
) -> Result<T, S::Error> {
    let kept = source.with_log(|log| {
        let views = log.matches.views.iter().enumerate();
        let mut suitable = views.filter(|(_, view)| {
            view.name.as_ref() == name
                && view.after <= after
                && view.residents.version() == residents.version()
        });
        let (at, result) =
            suitable.find_map(|(at, view)| Some((at, read(&view.content, ViewOrigin::Kept)?)))?;
        // Keeping the view anew makes it the last one to be dropped.
        let view = log.matches.views.remove(at)?;
        log.matches.keep(view, log.header.topics);
        Some(result)
    })?;
    if let Some(result) = kept {
        return Ok(result);
    }
    // The lock is released for each index block. The view is registered first, so that it gets the changes of
    // index entries that it has already visited.
    let serial = source.with_log(|log| {
        let content = new(log.header.topics as usize);
        // A ranking only leaves out archived index entries.
        let is_whole = log.archive.is_empty() && matches!(content, Content::Ranking(_));
        let after = if is_whole { Offset(0) } else { after };
        let matches = &mut log.matches;
        matches.last_serial += 1;
        let view = View {
            name: name.cloned(),
            residents: residents.clone(),
            after,
            content,
            visits: 0,
            changes_left: 0,
        };
        matches.unfinished.insert(matches.last_serial, view);
        matches.last_serial
    })?;
    let mut from = SmolStr::default();
    let mut fetched = FetchedBlocks::default();
    while let Visited::NeedsBlock { id, resume_from } =
        source.with_log(|log| log.visit_heads(serial, &from, &fetched))?
    {
        from = resume_from;
        // If a move has replaced the block, the next visit asks for its successor.
        if let Some(block) = source.head_block(id)? {
            fetched.by_level.insert(block.level, (id, block));
        }
    }
    source.with_log(|log| {
        let view = log.matches.unfinished.remove(&serial).expect("only its reader removes the view");
        let result = read(&view.content, ViewOrigin::New).expect("a new view has the answer");
        log.matches.visits += view.visits;
        log.matches.keep(view, log.header.topics);
        result
    })
}

impl StoredLog {
    /// Adds the index entries from a name on to an unfinished view, until it needs an index block that is not
    /// `fetched`.
    ///
    /// Memory and both levels of the archive are visited together for each range of names, so an index entry
    /// that moves between them is never missed.
    fn visit_heads(&mut self, serial: u64, from: &str, fetched: &FetchedBlocks) -> Visited {
        let view = self.matches.unfinished.get_mut(&serial).expect("only its reader removes the view");
        let filter = view.name.as_ref().map_or(SmolStr::new_static(">"), |name| name.text.clone());
        let Some(first_candidate) = next_candidate(from, &filter) else {
            // No later name can match the filter.
            return Visited::All;
        };
        let from = &*first_candidate;
        let mut visited = Visited::All;
        let mut blocks = self.archive.blocks_from(Level::Base, from).peekable();
        let mut start = from;
        while let Some((first, base)) = blocks.next()
            && let Some(candidate) = next_candidate(start, &filter)
        {
            let end = blocks.peek().map(|(end, _)| end.as_str());
            let is_in_range = |topic: &str| start <= topic && end.is_none_or(|end| topic < end);
            let (_, recent) =
                self.archive.covering(Level::Recent, first).expect("each group has a recent block");
            // The offsets of an index entry only grow. So if the view needs no recent index entry, it does
            // not need their older versions either.
            let needed = [base, recent]
                .into_iter()
                .filter(|listing| is_in_range(&candidate) && view.may_need(listing));
            match needed.map(|listing| fetched.get(listing.id)).collect::<Result<Vec<_>, _>>() {
                Ok(needed) => {
                    // The recent block comes last, so its index entries replace those of the base block.
                    // Index entries in memory are newer than both, and are visited below.
                    let mut heads = BTreeMap::new();
                    heads.extend(
                        needed.into_iter().flat_map(HeadBlock::heads).filter(|(topic, _)| is_in_range(topic)),
                    );
                    for (topic, head) in heads.iter().filter(|(topic, _)| !self.heads.contains_key(**topic)) {
                        view.visits += 1;
                        view.add(topic, head, self.header.evicted_to);
                    }
                }
                Err(id) => {
                    visited = Visited::NeedsBlock { id, resume_from: start.into() };
                    break;
                }
            }
            start = end.unwrap_or_default();
        }
        let is_reached = |topic: &SmolStr| match &visited {
            Visited::All => true,
            Visited::NeedsBlock { resume_from, .. } => topic < resume_from,
        };
        for (topic, head) in candidates(&self.heads, &filter, from).take_while(|(topic, _)| is_reached(topic))
        {
            view.visits += 1;
            view.add(topic, head, self.header.evicted_to);
        }
        visited
    }
}

impl Matches {
    /// Applies the change of a topic's index entry to all views, and drops those that have not been read for
    /// too many changes. `before` is the former index entry, if there was one in memory. Up to `evicted_to`,
    /// topics of the replica may have had messages although they have no index entry.
    pub(super) fn update(&mut self, topic: &str, before: Option<&Head>, head: &Head, evicted_to: Offset) {
        self.unfinished.values_mut().for_each(|view| view.update(topic, before, head, evicted_to));
        self.views.retain_mut(|view| {
            view.update(topic, before, head, evicted_to);
            view.changes_left = view.changes_left.saturating_sub(1);
            view.changes_left > 0
        });
    }

    /// Keeps a view that has just been read, unless it is cheap to build again. If there are too many of its
    /// kind, this drops the one that was read longest ago. `topics` is the number of topics in the replica.
    fn keep(&mut self, view: View, topics: u64) {
        if view.visits <= RANKED_MAX {
            return;
        }
        let is_window = |view: &View| matches!(view.content, Content::Window(_));
        let count_max = if is_window(&view) { WINDOWS_MAX } else { RANKINGS_MAX };
        let mut alike =
            (0..self.views.len()).rev().filter(|at| is_window(&self.views[*at]) == is_window(&view));
        if let Some(oldest) = alike.nth(count_max - 1) {
            self.views.remove(oldest);
        }
        self.views.push_back(View { changes_left: topics, ..view });
    }
}

impl View {
    /// Whether an index block may have an index entry that belongs into this view, so that it has to be read.
    fn may_need(&self, listing: &Listing) -> bool {
        match self.content {
            Content::Window(Window { key: SortKey::LogStart, .. }) => listing.start_max > self.after,
            Content::Window(_) | Content::Ranking(_) => listing.last_max > self.after,
        }
    }

    /// Adds an index entry while the view is being built.
    fn add(&mut self, topic: &str, head: &Head, evicted_to: Offset) {
        self.update(topic, None, head, evicted_to);
    }

    /// Replaces what the view has of a topic. `before` is its former index entry, if it had one in memory.
    fn update(&mut self, topic: &str, before: Option<&Head>, head: &Head, evicted_to: Offset) {
        if self.name.as_ref().is_some_and(|name| !name.selects(topic)) || self.residents.has_moved(topic) {
            return;
        }
        match &mut self.content {
            Content::Ranking(ranking) => ranking.update(topic, head),
            Content::Window(window) => {
                let (key, to) = (window.key, window.to);
                let key_of =
                    |head: &Head| key.of(head, evicted_to).filter(|key| self.after < *key && *key <= to);
                if let Some(key) = before.and_then(key_of) {
                    window.topics.remove(&(key, topic.into()));
                }
                if let Some(key) = key_of(head) {
                    window.insert(key, topic);
                }
            }
        }
    }
}

impl SortKey {
    /// The key of an index entry, or `None` if a window with this key leaves the index entry out.
    fn of(self, head: &Head, evicted_to: Offset) -> Option<Offset> {
        match self {
            Self::LastMessage => (!head.is_empty()).then_some(head.last),
            // Every new topic starts where the deleted index entries end. Its first message says so too, and
            // there could be any number of them.
            Self::LogStart => (head.start > evicted_to || head.is_empty()).then_some(head.start),
        }
    }
}

impl Window {
    /// Adds a topic. If that exceeds the capacity, the window ends earlier.
    fn insert(&mut self, key: Offset, topic: &str) {
        self.topics.insert((key, topic.into()));
        // The window must have all topics up to `to`, so those with the highest key leave together. If all
        // have the same key, it exceeds its capacity, since an empty window would let no read advance.
        if self.topics.len() > self.capacity
            && let (Some(&(first, _)), Some(&(last, _))) = (self.topics.first(), self.topics.last())
            && first < last
        {
            self.to = Offset(last.0 - 1);
            while self.topics.last().is_some_and(|(key, _)| *key == last) {
                self.topics.pop_last();
            }
        }
    }

    /// The first `count` topics whose key is after `after` and up to `to`, and further ones with the same key
    /// as the last of them. The result is complete at most up to the end of this window.
    fn first_topics(&self, after: Offset, to: Offset, count: usize) -> SortedTopics {
        let mut listed = Listed::new();
        let later = self.topics.range((Offset(after.0.saturating_add(1)), SmolStr::default())..);
        for (key, topic) in later.take_while(|(key, _)| *key <= to) {
            // The next read begins after an offset, so the list must not end between topics with the same
            // key.
            if listed.len() >= count && listed.last().is_some_and(|(last, _)| last < key) {
                return SortedTopics { topics: listed, complete_to: Offset(key.0 - 1) };
            }
            listed.push((*key, topic.clone()));
        }
        SortedTopics { topics: listed, complete_to: to.min(self.to) }
    }
}

impl Ranking {
    fn update(&mut self, topic: &str, head: &Head) {
        rank(&mut self.newest, topic, head.last);
        let [removed, overflowed, emptied] = &mut self.shortened;
        rank(removed, topic, head.start);
        rank(overflowed, topic, head.overflow_to());
        if head.is_empty() {
            rank(emptied, topic, head.start);
        }
    }
}

/// Lists a topic if its offset is among the highest ones. In a full list, it replaces the lowest.
fn rank(listed: &mut Listed, topic: &str, offset: Offset) {
    let lowest = if listed.len() == RANKED_MAX { listed[0].0 } else { Offset(0) };
    if offset <= lowest {
        return;
    }
    listed.retain(|(_, name)| name != topic);
    if listed.len() == RANKED_MAX {
        listed.remove(0);
    }
    listed.insert(listed.partition_point(|(other, _)| *other <= offset), (offset, topic.into()));
}
