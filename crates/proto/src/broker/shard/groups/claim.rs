//! Claim of a shard on one partition of a group: its progress, and the member that reads it.

use super::super::own_client::{Watched, Watcher};
use super::super::{Shard, session_mut};
use super::{GroupKey, HAND_OVER_EACH, Member, SAVE_EACH};
use crate::broker::work;
use crate::class::PartitionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{Position, Seq, SubscriptionId};
use smol_str::{SmolStr, format_smolstr};
use std::collections::VecDeque;
use std::time::Duration;

/// Time for a member to acknowledge what it got of a partition that it has lost. Then the next member gets that again.
const REVOKED_MAX: Duration = Duration::from_secs(5);

/// Unacknowledged frames that are told apart: more than fit the window of a member. Gaps use no credit, so later ones are merged.
const SENDS_MAX: usize = 4096;

#[derive(Debug)]
pub(super) struct Claim {
    /// Topic of the progress.
    topic: SmolStr,
    /// Version of the first record with this claim.
    version: u64,
    watch: Option<SubscriptionId>,
    /// The stored progress was read.
    is_loaded: bool,
    /// The most that any member is known to have acknowledged.
    progress: Option<Position>,
    /// The most that was read from the topic, or put there.
    stored: Option<Position>,
    reader: Option<Reader>,
}

#[derive(Debug)]
struct Reader {
    member: Member,
    /// Last position that it was sent.
    cursor: Option<Position>,
    /// Positions that it was sent, each with the frame whose acknowledgement covers it.
    sends: VecDeque<(Seq, Position)>,
    /// Set once it gets nothing more: the end of the wait for its acknowledgements.
    revoked_until: Option<Time>,
}

impl Claim {
    pub(super) fn new(key: &GroupKey, partition: PartitionId, version: u64) -> Self {
        let topic = format_smolstr!("{key}.cursor.{}", partition.number());
        Self { topic, version, watch: None, is_loaded: false, progress: None, stored: None, reader: None }
    }

    pub(super) fn note_sent(&mut self, seq: Seq, cursor: Position) {
        if let Some(reader) = &mut self.reader {
            reader.cursor = Some(cursor);
            reader.sends.truncate(SENDS_MAX - 1);
            reader.sends.push_back((seq, cursor));
        }
    }

    fn handle_ack(&mut self, acked: Seq) {
        let is_done = |(seq, _): &mut (Seq, Position)| seq.distance(acked) >= 0;
        while let Some((_, position)) =
            self.reader.as_mut().and_then(|reader| reader.sends.pop_front_if(is_done))
        {
            self.progress = self.progress.max(Some(position));
        }
        if let Some(reader) = self.reader.as_mut().filter(|reader| reader.sends.is_empty()) {
            reader.sends.shrink_to(16);
        }
    }

    /// Ends the reader if its member has left. `acked` is its last acknowledgement.
    pub(super) fn end_reader_if(&mut self, is_gone: impl Fn(&Member) -> bool, acked: Seq) {
        if self.reader.as_ref().is_some_and(|reader| is_gone(&reader.member)) {
            self.handle_ack(acked);
            self.reader = None;
        }
    }

    /// Returns whether the claim has to be checked.
    pub(super) fn handle_watched(&mut self, watched: Watched<'_>) -> bool {
        match watched {
            Watched::Current => self.is_loaded = true,
            Watched::Skipped => return false,
            Watched::Lost => self.stored = None,
            Watched::Message(body) => {
                let read =
                    postcard::from_bytes(body).ok().filter(|_| !mutations::on(Mutation::ProgressNotRead));
                let is_news = read > self.progress;
                (self.progress, self.stored) = (self.progress.max(read), self.stored.max(read));
                return is_news;
            }
        }
        true
    }
}

impl Shard {
    /// Takes the next steps for a partition. Returns when it has to be checked again.
    pub(super) fn advance_claim(
        &mut self,
        key: &GroupKey,
        partition: PartitionId,
        work_max: u64,
        now: Time,
    ) -> Option<Duration> {
        let group = self.groups.all.get_mut(key)?;
        let assigned = group.assigned.as_ref()?.get(&partition);
        let next = assigned.and_then(|member| group.members.get(member)).copied();
        let claim = group.claims.get_mut(&partition)?;
        let session =
            claim.reader.as_ref().and_then(|it| session_mut(&mut self.sessions, it.member.connection));
        if let Some(session) = session {
            claim.handle_ack(session.credit.acked());
        }
        let is_done = |reader: &mut Reader| {
            let is_awaited = !reader.sends.is_empty() && !mutations::on(Mutation::AcksNotAwaited);
            reader.revoked_until.is_some_and(|until| !is_awaited || until <= now)
        };
        claim.reader.take_if(is_done);
        if self.work >= work_max {
            return Some(Duration::ZERO);
        }
        if let Some(progress) = claim.progress.filter(|_| claim.progress > claim.stored) {
            self.work += work::MATCH;
            claim.stored = claim.progress;
            self.own.put(&claim.topic, postcard::to_extend(&progress, Vec::new()).unwrap_or_default());
        }
        match (&mut claim.reader, next) {
            (Some(Reader { revoked_until: Some(_), .. }), _) => Some(HAND_OVER_EACH),
            // The progress is ahead of it if another member has had the partition meanwhile.
            (Some(reader), _) if Some(reader.member) == next && reader.cursor >= claim.progress => {
                (!reader.sends.is_empty()).then_some(SAVE_EACH)
            }
            (Some(reader), _) => {
                reader.revoked_until = Some(now + REVOKED_MAX);
                let Member { connection, subscription, .. } = reader.member;
                if !mutations::on(Mutation::RevokedPartKept) {
                    self.leave_part(connection, subscription, partition);
                }
                Some(Duration::ZERO)
            }
            (None, Some(member)) => self.begin_reader(key, partition, member),
            (None, None) if self.own.is_stored(&claim.topic) => {
                claim.watch.into_iter().for_each(|watch| self.own.unwatch(watch));
                group.claims.remove(&partition);
                None
            }
            (None, None) => Some(HAND_OVER_EACH),
        }
    }

    /// Gives the partition to a member once no other shard claims it, and its progress is known.
    fn begin_reader(&mut self, key: &GroupKey, partition: PartitionId, member: Member) -> Option<Duration> {
        let group = self.groups.all.get(key)?;
        self.work += work::of_members(group.records.len());
        let is_alone = group.read_back >= Some(group.claims.get(&partition)?.version)
            && !self.live_records(group).any(|record| record.claims.binary_search(&partition).is_ok());
        if !is_alone && !mutations::on(Mutation::ClaimsIgnored) {
            return None;
        }
        let group = self.groups.all.get_mut(key)?;
        let (text, claim) = (group.text.clone(), group.claims.get_mut(&partition)?);
        let watcher = || Watcher::Progress(key.clone(), partition);
        claim.watch.get_or_insert_with(|| self.own.watch(claim.topic.clone(), watcher()));
        if claim.is_loaded {
            let cursor = claim.progress;
            claim.reader = Some(Reader { member, cursor, sends: VecDeque::new(), revoked_until: None });
            self.follow_part(
                (member.connection, member.subscription, member.request),
                text,
                partition,
                cursor,
            );
        }
        None
    }
}
