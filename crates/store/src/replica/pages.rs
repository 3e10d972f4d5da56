//! Pages from the disk: the same answers that the broker's `log::pages` gives from memory.
//!
//! If only a few matching topics have messages after the cursor, their records are followed backwards from
//! their index entries, or from [seek points](super::seek_index). If none has, no block is read. If they are
//! many, or have much of the partition, the blocks are scanned forwards from the cursor.
//!
//! A page also states its losses: up to where matching messages are gone, which the subscriber gets as a gap.
//! Compactions and writes go on during a read, so the order in which it looks at index entries and blocks
//! matters. A `Baseline` says what was retained when a replay began.

use super::archive::{read_head, with_heads};
use super::block::{Block, Record};
use super::matches::{self, Listed, RANKED_MAX, SortKey, SortedTopics};
use super::reader::{BLOCK_OVERHEAD, ChainEnd, ChainPart, Reader, Scanned, Source};
use super::rule::Rule;
use super::summary::Head;
use multibeam_model::entry::Entry;
use multibeam_model::log_name::TopicLogName;
use multibeam_model::page::losses::{Baseline, Losses};
use multibeam_model::page::{PAGE_BYTES_PER_STEP, Page, PageRequest, Replay, ReplayKind, Seek};
use multibeam_model::trim::Trim;
use multibeam_wire::{Offset, Position};
use smol_str::SmolStr;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;
use tracing::debug;

/// A filter is read by following the records of each topic if at most this many have messages for it.
const FOLLOWED_TOPICS_MAX: usize = RANKED_MAX - 1;

/// The most topics with messages removed by compactions that a page compares with what a group has done. With
/// more, all of those messages count as lost.
const SHORTENED_MAX: usize = 4096;

/// A scan reads this many records for about the cost of one step along a chain.
const SCANNED_PER_STEP: f64 = 2.5;

/// Chains with fewer steps in all are always followed.
const FOLLOWED_STEPS_MIN: f64 = 32.0;

/// So are those of topics with a smaller share of their partition, which may have no message for a long way.
const SCANNED_SHARE_MIN: f64 = 1.0 / 16.0;

/// The result of an attempt to answer a read topic by topic.
enum Followed<T> {
    Found(T),
    /// There are too many topics or records, or a chain is broken, so the blocks have to be scanned.
    NeedsScan,
}

/// The messages that a page should have.
struct Selection {
    /// Their offsets, in any order.
    offsets: Vec<Offset>,
    /// No message up to here is left out. This may be before the end of the requested range.
    to: Offset,
}

/// What was found by following the records of a topic back from an offset.
struct Walk {
    from: Offset,
    /// The offset and the size in a page of each retained message, oldest first.
    records: Vec<(Offset, usize)>,
    end: ChainEnd,
}

/// The moment at which a replay has begun. What was not retained even then does not count as lost.
struct ReplayStart {
    /// The commit offset.
    end: Offset,
    time_ms: u64,
    rule: Rule,
}

impl ReplayStart {
    /// Returns `None` for a baseline from memory. `rule` is the present one.
    fn new(end: Offset, baseline: Baseline, rule: &Rule) -> Option<Self> {
        let Baseline::Disk { time_ms, aged_to, burst_to } = baseline else { return None };
        let mut rule = rule.up_to(end);
        rule.trims.present.aged_to = aged_to;
        rule.trims.present.burst_to = burst_to;
        Some(Self { end, time_ms, rule })
    }

    /// Whether a record may have been retained when the replay began. The totals of that moment are not
    /// stored, so this errs towards yes, which can only add a gap.
    fn may_have_retained(&self, head: &Head, record: &Record<'_>) -> bool {
        // Each offset after the end of the replay may be a message that has displaced this one.
        let later = head.last.0.saturating_sub(self.end.0);
        let mut earlier = head.clone();
        earlier.totals.messages = head.totals.messages.saturating_sub(later);
        earlier.totals.bytes = if later > 0 { 0 } else { head.totals.bytes };
        earlier.start = Offset(0);
        self.rule.retains(&earlier, record)
    }
}

/// Collects the losses of a page.
struct LossCounter<'a> {
    rule: &'a Rule,
    replay: Option<ReplayStart>,
    losses: Losses,
    /// Also includes what was gone before the replay began.
    gone: Losses,
    /// Up to here, it is not known whether a topic had messages that it has no record of.
    evicted_to: Offset,
    /// The messages up to here were too old when the replay began, so damage to them is no loss for it.
    aged_before_replay: Offset,
    /// The last selected message that is missing from an incomplete block, or 0.
    damaged_to: Offset,
}

impl<'a> LossCounter<'a> {
    fn new(rule: &'a Rule, evicted_to: Offset) -> Self {
        Self {
            rule,
            evicted_to,
            replay: None,
            losses: Losses::default(),
            gone: Losses::default(),
            aged_before_replay: Offset(0),
            damaged_to: Offset(0),
        }
    }

    /// A topic does not retain its messages up to an offset. They were removed at `removed_ms` or before.
    fn add(&mut self, head: &Head, to: Offset, removed_ms: u64) {
        // In a replay, only what was removed after its start is a loss. That is possible if the topic has got
        // a message since, if a compaction has removed something since, or if a trim has passed the offset.
        let has_changed = |start: &ReplayStart| {
            let is_trimmed = to > head.start && self.rule.may_have_removed_since(&start.rule, to);
            head.last > start.end || removed_ms >= start.time_ms || is_trimmed
        };
        let mut losses = Losses::known(to, !self.rule.is_empty(head));
        // A compaction has already removed these messages, and the index entry knows which of them had
        // expired.
        if to <= head.start {
            losses.overflow_to = to.min(head.overflow_to());
        } else if head.run.first <= head.start && to <= self.rule.spent_to() {
            // All later ones have QoS 0 and are past their burst, which is no loss either.
            losses.overflow_to = head.overflow_to();
        }
        // The index entry of a topic that was evicted as a whole begins again where the evicted topics end.
        if to > self.evicted_to {
            self.gone = self.gone.including(losses);
        }
        if self.replay.as_ref().is_none_or(has_changed) {
            self.losses = self.losses.including(losses);
        }
    }

    /// Counts a record that is still in its block, but is no longer retained. In a replay, it is a loss only
    /// if it may have been retained when that began.
    fn add_record(&mut self, head: &Head, record: &Record<'_>) {
        self.gone = self.gone.including(Losses::known(record.offset, !self.rule.is_empty(head)));
        if self.replay.as_ref().is_none_or(|start| start.may_have_retained(head, record)) {
            // No compaction has removed the record yet, so the time of its removal is after any start.
            let removed_ms = u64::MAX;
            self.add(head, record.offset, removed_ms);
        }
    }

    /// Messages up to an offset may be lost, but it is not known whether they existed and matched.
    fn add_uncertain(&mut self, to: Offset) {
        self.losses = self.losses.including(Losses::uncertain(to));
    }
}

impl<S: Source> Reader<'_, S> {
    /// Reads the page after the cursor of a request. The page also has the state of the replay for the next
    /// request.
    pub(super) fn page(&mut self, request: &PageRequest) -> Result<Page, S::Error> {
        let name = &request.name;
        let after = request.after.offset;
        let to = request.replay.map_or(self.end, |replay| replay.to.min(self.end)).max(after);
        let mut page = Page { to, messages: Vec::new(), losses: Losses::default(), replay: request.replay };
        let mut counter = LossCounter::new(self.rule, self.source.with_log(|log| log.header.unknown_to())?);
        // Messages that are gone before a replay begins are no loss, so its first page reports none.
        let mut is_first_page = false;
        match page.replay.as_mut().map(|replay| (replay.to, &mut replay.kind)) {
            None => {}
            Some((_, ReplayKind::Values | ReplayKind::AllValues)) => {
                unreachable!("values are read from memory")
            }
            // The subscriber wants none of the messages in the range, so an empty page moves its cursor past
            // them.
            Some((_, ReplayKind::Skip)) => return Ok(page),
            Some((_, ReplayKind::Seek(seek))) => {
                // A search returns no messages. The cursor moves only once the start is found.
                let next = self.seek(name, *seek, after, to)?;
                if let Some(page) = self.page_after_seek(request, next)? {
                    return Ok(page);
                }
                let to = if next.kind == ReplayKind::Skip { next.to.max(after) } else { after };
                return Ok(Page { to, replay: Some(next), ..page });
            }
            // The subscriber wants only the last message of each topic.
            Some((_, ReplayKind::Last)) => return self.read_last_messages(name, after, page),
            Some((_, ReplayKind::All(baseline @ None))) => {
                // The replay begins now. Later requests bring this baseline back, possibly to another
                // replica.
                let Trim { aged_to, burst_to, .. } = self.rule.trims.present;
                *baseline = Some(Baseline::Disk { time_ms: self.retention_clock_ms, aged_to, burst_to });
                counter.aged_before_replay = aged_to;
                is_first_page = true;
            }
            Some((end, ReplayKind::All(Some(baseline)))) => {
                counter.replay = ReplayStart::new(end, *baseline, self.rule);
                if let Some(start) = &counter.replay {
                    counter.aged_before_replay = start.rule.trims.present.aged_to;
                }
            }
        }
        let inherited_to = self.inherited_to(name, after)?;
        let mut page = self.read_messages(request, page, &mut counter)?;
        // This comes after the index entries were read, so that it covers those that were evicted meanwhile.
        let (evicted_to, removed_ms) =
            self.source.with_log(|log| (log.header.evicted_to, log.header.compactions.removed_ms()))?;
        // Topics without an index entry may have had matching messages up to `evicted_to`. That is no loss
        // for a replay if nothing was removed since it began.
        if !is_first_page && counter.replay.as_ref().is_none_or(|start| start.time_ms <= removed_ms) {
            counter.add_uncertain(evicted_to.max(inherited_to));
        }
        // Damage is reported even to a subscription that has just begun.
        page.losses =
            if is_first_page { Losses::uncertain(counter.losses.uncertain_to) } else { counter.losses };
        // If the replay has asked for it, this tells the subscriber with a gap that earlier messages existed
        // and are gone.
        page.end_with_opening_gap(after, counter.gone);
        Ok(page)
    }

    /// Answers the requests that would follow a search too, for a short page whose reads cost more than its
    /// messages. Returns `None` if there is a loss to report, which needs a page of its own.
    fn page_after_seek(&mut self, request: &PageRequest, next: Replay) -> Result<Option<Page>, S::Error> {
        let start = next.to.max(request.after.offset);
        let is_passed = match next.kind {
            _ if request.enough.is_none() => false,
            ReplayKind::Skip => true,
            // It only finds out whether earlier messages are gone.
            ReplayKind::All(None) => {
                let page = self.page(&PageRequest { replay: Some(next), ..request.clone() })?;
                page.to == start && page.messages.is_empty() && page.losses.to <= request.after.offset
            }
            ReplayKind::Seek(_)
            | ReplayKind::All(Some(_))
            | ReplayKind::Last
            | ReplayKind::Values
            | ReplayKind::AllValues => false,
        };
        if !is_passed {
            return Ok(None);
        }
        let after = Position { offset: start, ..request.after };
        let page = self.page(&PageRequest { after, replay: None, ..request.clone() })?;
        let replay = Some(Replay::new(ReplayKind::Skip, start));
        Ok((page.losses.to <= start).then(|| Page { losses: Losses::default(), replay, ..page }))
    }

    /// Fills a page with the retained messages after the cursor, and counts its losses. The page may end
    /// earlier.
    fn read_messages(
        &mut self,
        request: &PageRequest,
        mut page: Page,
        counter: &mut LossCounter<'_>,
    ) -> Result<Page, S::Error> {
        let after = request.after.offset;
        // If no record points into an incomplete range, following topics passes it without a gap. The page
        // therefore ends before such a range, and the next one scans it.
        let relevant_after = after.max(counter.aged_before_replay);
        if let Some(range) = self.source.with_log(|log| log.header.incomplete.first_after(relevant_after))? {
            if range.from <= after {
                return self.scan_page(request, Page { to: page.to.min(range.to), ..page }, counter);
            }
            page.to = page.to.min(range.from);
        }
        match self.follow_topics(request, page.to, counter)? {
            Followed::Found(Selection { offsets, to }) => {
                self.fill(Page { to, ..page }, offsets, request.messages_max(), counter)
            }
            Followed::NeedsScan => self.scan_page(request, page, counter),
        }
    }

    /// Up to where the topics of a name may have had messages that a parent in memory has evicted. It has to
    /// come before the other index entries are read, because the topic may get its index entry meanwhile.
    fn inherited_to(&mut self, name: &TopicLogName, after: Offset) -> Result<Offset, S::Error> {
        let inherited_to = self.source.with_log(|log| log.header.inherited_to)?;
        // An index entry that was copied from the parent has its exact losses. A later one begins at that
        // offset.
        let is_exact = inherited_to > after
            && name.has_one_topic()
            && read_head(self.source, &name.text)?.is_some_and(|head| head.start != inherited_to);
        Ok(if is_exact { Offset(0) } else { inherited_to })
    }

    /// The index entries of the matching topics that have had messages after an offset, unless there are
    /// many.
    fn few_heads(
        &mut self,
        name: &TopicLogName,
        after: Offset,
    ) -> Result<Followed<Vec<(SmolStr, Head)>>, S::Error> {
        let mut newest = matches::ranking(self.source, self.residents, name, after)?.newest;
        newest.retain(|(last, _)| *last > after);
        // The ranking has one topic more than may be followed. If it is full, it may lack others.
        if newest.len() > FOLLOWED_TOPICS_MAX {
            return Ok(Followed::NeedsScan);
        }
        Ok(Followed::Found(self.heads_of(&newest)?))
    }

    /// Whether so many messages of these topics are found sooner by a scan that begins with the block of an
    /// offset than by following the topics back from their index entries. It assumes that their messages are
    /// spread evenly. If that is wrong, one request scans in vain, and the next one decides anew.
    fn is_scan_cheaper(
        &mut self,
        heads: &[(SmolStr, Head)],
        at: Offset,
        count: usize,
    ) -> Result<bool, S::Error> {
        let messages = |head: &Head| head.totals.messages as f64;
        let later =
            |head: &Head| messages(head) * head.last.0.saturating_sub(at.0) as f64 / head.last.0 as f64;
        let steps: f64 = heads.iter().map(|(_, head)| later(head)).sum();
        let share = heads.iter().map(|(_, head)| messages(head)).sum::<f64>() / self.end.0 as f64;
        // Only the index entries tell that nothing follows, so a scan would read on in vain.
        let has_fallen_silent = heads.iter().all(|(_, head)| head.last.0 < at.0.midpoint(self.end.0));
        let seems_cheaper = !has_fallen_silent
            && steps >= FOLLOWED_STEPS_MIN
            && share >= SCANNED_SHARE_MIN
            && steps.min(count as f64) / share < steps * SCANNED_PER_STEP;
        if !seems_cheaper || at > self.end {
            return Ok(false);
        }
        // The totals also count the messages that are gone, and say nothing of when a topic began.
        let is_wanted = |record: Record<'_>| {
            heads.iter().any(|(topic, head)| topic == record.topic && self.rule.retains(head, &record))
        };
        Ok(self.source.block(at)?.records().any(is_wanted))
    }

    /// The present index entries of the listed topics, without those that have been deleted.
    fn heads_of(&mut self, listed: &Listed) -> Result<Vec<(SmolStr, Head)>, S::Error> {
        with_heads(self.source, listed.iter().map(|(_, topic)| topic.as_str()), |log, fetched| {
            listed.iter().filter_map(|(_, topic)| Some((topic.clone(), log.head(topic, fetched)?))).collect()
        })
    }

    /// Finds the retained messages in a range, or in a first part of it, by following each matching topic. It
    /// counts their losses, and leaves seek points for the next pages.
    fn follow_topics(
        &mut self,
        request: &PageRequest,
        mut to: Offset,
        counter: &mut LossCounter<'_>,
    ) -> Result<Followed<Selection>, S::Error> {
        let name = &request.name;
        let after = request.after.offset;
        let Followed::Found(heads) = self.few_heads(name, after)? else { return Ok(Followed::NeedsScan) };
        if self.is_scan_cheaper(&heads, Offset(after.0 + 1), request.messages_max())? {
            return Ok(Followed::NeedsScan);
        }
        let mut offsets = Vec::new();
        for (topic, head) in heads {
            if self.residents.is_discarded(&topic) {
                counter.add_uncertain(head.last);
                continue;
            }
            let seek_point = self.source.with_log(|log| log.seek_index.next(&topic, after))?;
            let mut walk = self.follow_topic(&topic, &head, after, seek_point.unwrap_or(head.last))?;
            if seek_point.is_some() && walk.records.is_empty() {
                // The seek point is not retained any more, and only the index entry leads to the end of what
                // is lost.
                walk = self.follow_topic(&topic, &head, after, head.last)?;
            }
            // An abandoned walk leaves seek points too, so that the next one gets further back.
            let page_bytes = self.page_bytes_max();
            self.source.with_log(|log| log.seek_index.record(&topic, &walk.records, page_bytes))?;
            match walk.end {
                ChainEnd::Done => {}
                ChainEnd::Removed(to) if request.has_done(&topic, to) => {}
                ChainEnd::Removed(to) => {
                    let removed_ms = self.source.with_log(|log| log.header.compactions.removed_ms())?;
                    counter.add(&head, to, removed_ms);
                }
                ChainEnd::Abandoned => return Ok(Followed::NeedsScan),
            }
            // The walk began at a seek point and has not seen the later messages of this topic, so the page
            // must end there for all topics.
            if walk.from < head.last {
                to = to.min(walk.from);
            }
            offsets.extend(walk.records.into_iter().map(|(offset, _)| offset));
        }
        // A lane of a consumer group gets only some offsets of its partition.
        offsets.retain(|offset| *offset <= to && name.lane.has_offset(*offset));
        Ok(Followed::Found(Selection { offsets, to }))
    }

    /// Follows a topic back from its record at `from` to an offset.
    fn follow_topic(
        &mut self,
        topic: &str,
        head: &Head,
        after: Offset,
        from: Offset,
    ) -> Result<Walk, S::Error> {
        let mut records = Vec::new();
        let end = self.follow(topic, head, after, from, ChainPart::Whole, |record| {
            records.push((record.offset, size_of::<Entry>() + record.bytes() as usize));
            Continue(())
        })?;
        records.reverse();
        Ok(Walk { from, records, end })
    }

    /// Fills a page with the last message of each matching topic after an offset. The page may end earlier.
    /// It has a gap where damage may have cost such a message.
    fn read_last_messages(
        &mut self,
        name: &TopicLogName,
        after: Offset,
        mut page: Page,
    ) -> Result<Page, S::Error> {
        // An incomplete range may hide the last message of any topic that has no later one. The range gets
        // pages of its own, so that it puts no gaps between other messages.
        let head = if name.has_one_topic() { read_head(self.source, &name.text)? } else { None };
        let relevant_after =
            head.map_or(after, |head| head.last.max(after)).max(self.rule.trims.present.aged_to);
        let range = self.source.with_log(|log| log.header.incomplete.first_after(relevant_after))?;
        let is_in_range = range.is_some_and(|range| range.from <= after);
        if let Some(range) = range {
            page.to = page.to.min(if is_in_range { range.to } else { range.from });
        }

        let Selection { offsets, to } = self.last_offsets(name, after, page.to)?;
        let mut counter = LossCounter::new(self.rule, Offset(0));
        let page = self.fill(Page { to, ..page }, offsets, usize::MAX, &mut counter)?;
        // A last message that retention has just removed is no loss.
        let lost_to = if is_in_range { page.to } else { counter.damaged_to };
        Ok(Page { losses: Losses::uncertain(lost_to), ..page })
    }

    /// Finds the last messages of the matching topics in a range, or in a first part of it. A topic whose
    /// last message is after the range is left out.
    fn last_offsets(
        &mut self,
        name: &TopicLogName,
        after: Offset,
        to: Offset,
    ) -> Result<Selection, S::Error> {
        let rule = self.rule;
        // No page holds more, even of empty messages.
        let count = self.page_bytes_max() / size_of::<Entry>() + 1;
        let SortedTopics { topics: listed, complete_to: to } = matches::sorted(
            self.source,
            self.residents,
            Some(name),
            SortKey::LastMessage,
            (after, to),
            count,
        )?;
        let heads = self.heads_of(&listed)?.into_iter().map(|(_, head)| head);
        // A topic may have got a later message since it was listed.
        let in_range = heads.filter(|head| head.last <= to && !rule.is_empty(head));
        Ok(Selection { offsets: in_range.map(|head| head.last).collect(), to })
    }

    /// Adds the messages at these offsets to a page, until it is full. A full page ends before the first
    /// message that it leaves out. A message that is gone by now counts as an uncertain loss.
    fn fill(
        &mut self,
        mut page: Page,
        mut offsets: Vec<Offset>,
        messages_max: usize,
        counter: &mut LossCounter<'_>,
    ) -> Result<Page, S::Error> {
        offsets.sort_unstable();
        let mut block = Arc::new(Block::default());
        let mut bytes = 0;
        for offset in offsets {
            if bytes >= self.page_bytes_max() || page.messages.len() >= messages_max {
                page.to = Offset(offset.0 - 1);
                break;
            }
            if offset > block.to {
                block = self.source.block(offset)?;
            }
            match block.record(offset) {
                Some(record) if !self.residents.is_discarded(record.topic) => {
                    let entry = record.to_entry(self.read.context.clock);
                    bytes += entry.bytes();
                    page.messages.push((offset, entry));
                }
                // The loss begins a page of its own, so that it puts no gaps between earlier messages.
                None if block.is_incomplete && bytes > 0 => {
                    page.to = Offset(offset.0 - 1);
                    break;
                }
                None if block.is_incomplete => {
                    let partition = self.read.partition;
                    debug!(%partition, to = offset.0, "reporting a gap for an incomplete block");
                    counter.add_uncertain(offset);
                    counter.damaged_to = offset;
                }
                // A compaction has just removed the record, or its topic has begun anew in another partition.
                Some(_) | None => {
                    debug!(
                        partition = %self.read.partition,
                        offset = offset.0,
                        "leaving a message out of a page, because it was swept or discarded"
                    );
                    counter.add_uncertain(offset);
                }
            }
        }
        Ok(page)
    }

    const fn page_bytes_max(&self) -> usize {
        PAGE_BYTES_PER_STEP * self.read.step as usize
    }

    /// Fills a page by reading the blocks after the cursor in order. The page ends earlier if it is full, or
    /// if the scan has used its budget.
    fn scan_page(
        &mut self,
        request: &PageRequest,
        mut page: Page,
        counter: &mut LossCounter<'_>,
    ) -> Result<Page, S::Error> {
        let name = &request.name;
        let after = request.after.offset;
        let read = self.read;
        let partition = self.read.partition;
        let rule = self.rule;
        let residents = self.residents;
        let bytes_max = self.page_bytes_max();
        let mut bytes = 0;
        // A topic has nothing before its log start offset.
        let start = read_head(self.source, &name.text)?.map_or(after, |head| head.start);
        page.to = self.scan(
            start.clamp(after, page.to),
            page.to,
            |topic| name.selects(topic),
            |scanned| {
                match scanned {
                    Scanned::Incomplete(to) if to <= counter.aged_before_replay => {}
                    // The loss begins a page of its own, so that it puts no gaps between earlier messages.
                    Scanned::Incomplete(_) if bytes > 0 => return Break(()),
                    Scanned::Incomplete(to) => {
                        debug!(%partition, to = to.0, "reporting a gap for an incomplete block");
                        counter.add_uncertain(to);
                    }
                    Scanned::Record(..)
                        if bytes >= bytes_max || page.messages.len() >= request.messages_max() =>
                    {
                        return Break(());
                    }
                    // The message belongs to another lane of the consumer group.
                    Scanned::Record(record, _) if !name.lane.has_offset(record.offset) => {}
                    // A former lane has delivered it, so it is neither needed nor lost.
                    Scanned::Record(record, _) if request.has_done(record.topic, record.offset) => {}
                    Scanned::Record(record, _) if residents.is_discarded(record.topic) => {
                        // The topic has begun anew in another partition, so its messages here count as lost.
                        counter.add_uncertain(record.offset);
                    }
                    Scanned::Record(record, head) if rule.retains(head, &record) => {
                        let entry = record.to_entry(read.context.clock);
                        bytes += entry.bytes();
                        page.messages.push((record.offset, entry));
                    }
                    // The record is no longer retained, and only waits for a compaction.
                    Scanned::Record(record, head) => counter.add_record(head, &record),
                }
                Continue(())
            },
        )?;
        // This comes after the scan, so that it covers what a compaction has removed meanwhile.
        if self.source.with_log(|log| log.header.compactions.removed_to())? > after {
            let heads = self.shortened_heads(request)?;
            let removed_ms = self.source.with_log(|log| log.header.compactions.removed_ms())?;
            for (_, head) in heads {
                counter.add(&head, head.start, removed_ms);
            }
        }
        Ok(page)
    }

    /// The index entries of the topics that decide up to where a request has lost messages by compactions.
    fn shortened_heads(&mut self, request: &PageRequest) -> Result<Vec<(SmolStr, Head)>, S::Error> {
        let name = &request.name;
        let after = request.after.offset;
        let mut lists = matches::ranking(self.source, self.residents, name, after)?.shortened;
        lists.iter_mut().for_each(|list| list.retain(|(start, _)| *start > after));
        let mut listed = lists.concat();
        let mut is_complete = lists.iter().all(|list| list.len() < RANKED_MAX);
        // The topics in a full list may be done, while one that did not fit is not.
        if !is_complete && !request.done.is_empty() {
            let range = (after, Offset(u64::MAX));
            let key = SortKey::LogStart;
            let all = matches::sorted(self.source, self.residents, Some(name), key, range, SHORTENED_MAX)?;
            is_complete = all.complete_to == range.1;
            if is_complete {
                listed = all.topics;
            }
        }
        let mut heads = self.heads_of(&listed)?;
        heads.retain(|(topic, head)| !(is_complete && request.has_done(topic, head.start)));
        Ok(heads)
    }

    /// Continues the search for the start of a subscription, and returns how its replay goes on. A
    /// subscription starts either with its last `count` messages, or at a time. A replay of the kind `Skip`
    /// passes over everything up to its offset, and one of the kind `Seek` needs a further request.
    fn seek(
        &mut self,
        name: &TopicLogName,
        seek: Seek,
        after: Offset,
        to: Offset,
    ) -> Result<Replay, S::Error> {
        let skip = |to| Replay::new(ReplayKind::Skip, to);
        match seek {
            // A resuming client has already passed the start.
            Seek::Recent { .. } if after > Offset(0) => Ok(skip(after)),
            Seek::Recent { count, start } => match self.follow_recent(name, count, to)? {
                Followed::Found(found) => {
                    let start = found.first().map_or(start, |oldest| Offset(oldest.0 - 1));
                    Ok(Replay::after_recent(count - found.len() as u32, start))
                }
                Followed::NeedsScan => self.scan_recent(name, count, start, to),
            },
            Seek::Since(time_ms) => {
                // If the index entries show that all matching messages are older, no block has to be read.
                let has_only_older = match self.few_heads(name, after)? {
                    Followed::Found(heads) => heads.iter().all(|(_, head)| head.time_ms < time_ms),
                    Followed::NeedsScan => false,
                };
                // This comes after the index entries were read. An evicted topic has no index entry, but may
                // have had later messages. The index entries do not cover an incomplete range either.
                let untracked_to =
                    self.source.with_log(|log| log.header.unknown_to().max(log.header.incomplete.end()))?;
                let has_nothing = has_only_older && untracked_to <= after;
                Ok(skip(if has_nothing { to } else { self.last_before(time_ms, after, to)? }))
            }
        }
    }

    /// The offsets of the last `count` messages up to an offset, oldest first. Expired messages and moved
    /// last values do not count, because a subscription would not get them.
    fn follow_recent(
        &mut self,
        name: &TopicLogName,
        count: u32,
        to: Offset,
    ) -> Result<Followed<Vec<Offset>>, S::Error> {
        let Followed::Found(heads) = self.few_heads(name, Offset(0))? else { return Ok(Followed::NeedsScan) };
        if to > Offset(0) && self.is_scan_cheaper(&heads, to, count as usize)? {
            return Ok(Followed::NeedsScan);
        }
        let mut offsets = Vec::new();
        let wall_ms = self.retention_clock_ms;
        for (topic, head) in heads {
            // All of the last messages may be from this topic, so each one contributes up to `count`.
            let enough = offsets.len() + count as usize;
            let end = self.follow(&topic, &head, Offset(0), head.last, ChainPart::Newest, |record| {
                if record.offset <= to && !record.has_expired(wall_ms) {
                    offsets.push(record.offset);
                }
                if offsets.len() < enough { Continue(()) } else { Break(()) }
            })?;
            if matches!(end, ChainEnd::Abandoned) {
                return Ok(Followed::NeedsScan);
            }
        }
        offsets.sort_unstable();
        Ok(Followed::Found(offsets.split_off(offsets.len().saturating_sub(count as usize))))
    }

    /// Scans blocks backwards from an offset for `count` more messages. The oldest one that was found so far
    /// comes after `start`. Returns how the replay goes on: with a further search if the budget of this read
    /// is used up, and otherwise from the oldest message that was found.
    fn scan_recent(
        &mut self,
        name: &TopicLogName,
        mut count: u32,
        mut start: Offset,
        mut to: Offset,
    ) -> Result<Replay, S::Error> {
        let mut bytes = 0;
        while to > Offset(0) && count > 0 {
            if bytes >= self.scan_bytes_max() {
                // The next request continues the search, so that no read occupies its thread for long.
                return Ok(Replay::new(ReplayKind::Seek(Seek::Recent { count, start }), to));
            }
            let block = self.source.block(to)?;
            let rule = self.rule;
            let records = self.select(&block, block.from, to, &mut bytes, |topic| name.selects(topic))?;
            let counts = |(record, head): &&(Record<'_>, Head)| {
                rule.retains(head, record) && !record.has_expired(self.retention_clock_ms)
            };
            for (record, _) in records.iter().rev().filter(counts).take(count as usize) {
                count -= 1;
                start = Offset(record.offset.0 - 1);
            }
            to = block.from;
            bytes += BLOCK_OVERHEAD + block.bytes();
        }
        Ok(Replay::after_recent(count, start))
    }
}
