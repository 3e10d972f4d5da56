//! Model of Raft: real logs and terms, but the test chooses the leader.
//!
//! As in real Raft, a membership counts as soon as it is in the log, and is changed in two steps. A leader
//! reports that it is controller once it has applied all entries from before its term. A node that starts
//! applies its log from the beginning, and its agent sees the metadata on the way.

use super::log::{Disk, Entry, Log, Membership};
use super::wires::Message;
use super::world::{Event, MS, Machine, Process, World, tell};
use multibeam_cluster::metadata::{Batch, Op};
use multibeam_cluster::{Action, Contact, RaftState};
use multibeam_model::{Replica, Time};
use multibeam_wire::link::{DiskId, EntryId, NodeId, VoterSet, Voters};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// For this long after a majority has acknowledged it, a leader considers itself leader.
const ELECTION: Duration = Duration::from_millis(600);

/// Interval of append messages.
const APPEND_INTERVAL: u64 = 100 * MS;

/// Operation of the controller that has not ended, with its log index.
#[derive(Clone, Debug)]
enum Operation {
    Batch(usize),
    Learner(usize),
    /// First step of a change of voters; the second follows when it is committed.
    Joint(usize, VoterSet),
    Uniform(usize),
}

#[derive(Clone, Debug)]
pub(crate) struct Leader {
    pub term: u64,
    /// Index of the first entry of its term.
    first: usize,
    matched: BTreeMap<DiskId, usize>,
    /// When the last acknowledged message to each node was sent, by the leader's clock.
    acknowledged: BTreeMap<DiskId, Time>,
    operation: Option<(Operation, Time)>,
}

fn raft_state(process: &Process, disk: &Disk, now: Time) -> RaftState {
    let voters = disk.voters();
    let leading = process.leading.as_ref();
    let leads = leading.is_some_and(|leader| {
        let fresh = |disk_id: DiskId| {
            disk_id == disk.id
                || leader.acknowledged.get(&disk_id).is_some_and(|sent| now.since(*sent) < ELECTION)
        };
        voters.majority(fresh)
    });
    let matched = leading.map(|leader| {
        let others = voters.all().chain(disk.membership().learners.iter().copied());
        let others = others.filter(|disk_id| *disk_id != disk.id);
        others.map(|disk_id| (disk_id, leader.matched.get(&disk_id).map(|has| *has as u64))).collect()
    });
    RaftState {
        leads,
        is_controller: leads && leading.is_some_and(|leader| process.applied >= leader.first),
        last_entry: EntryId { term: disk.last().0, index: disk.log.len() as u64, ..EntryId::default() },
        write_ms: 0,
        term: disk.term,
        voters,
        voters_committed: process.commit >= disk.membership_index(),
        applied: process.applied as u64,
        last_log: disk.log.len() as u64,
        matched: matched.unwrap_or_default(),
    }
}

impl World {
    /// Passes the state of Raft to the agent if it has changed.
    pub(crate) fn update_raft_state(&mut self, at: usize) {
        let now = self.clock(at);
        let machine = &mut self.machines[at];
        let Some(process) = &mut machine.process else { return };
        let raft = raft_state(process, &machine.disk, now);
        if raft != *process.agent.raft_state() {
            process.agent.handle_raft_state(raft, now);
        }
    }

    /// Elects a voter that stands for election and gets the votes of a majority, if there is one. Now and
    /// then one stands without a reason.
    pub(crate) fn elect(&mut self) -> Result<(), String> {
        let impatient = self.now < self.faults_until && self.rng.one_in(60);
        let first = self.rng.index(self.machines.len());
        for step in 0..self.machines.len() {
            let at = (first + step) % self.machines.len();
            if self.try_elect(at, impatient)? {
                break;
            }
        }
        let when = self.now + self.rng.between(30 * MS, 90 * MS);
        self.at(when, Event::Elect);
        Ok(())
    }

    fn try_elect(&mut self, at: usize, impatient: bool) -> Result<bool, String> {
        let wants = self.process(at).is_some_and(|process| std::mem::take(&mut process.stands));
        let machine = &self.machines[at];
        let disk = &machine.disk;
        let voters = disk.voters();
        let Some(process) = &machine.process else { return Ok(false) };
        let stands = (wants || impatient)
            && process.leading.is_none()
            && machine.paused_until <= self.now
            && voters.contains(disk.id);
        if !stands {
            return Ok(false);
        }
        let votes_for = |other: usize| {
            let there = &self.machines[other];
            let up = there.process.is_some() && there.paused_until <= self.now;
            let reached = !self.cut[at][other] && !self.cut[other][at];
            other == at || (up && reached && there.disk.last() <= disk.last())
        };
        let helpers: Vec<usize> = (0..self.machines.len()).filter(|other| votes_for(*other)).collect();
        let disks: Vec<DiskId> = helpers.iter().map(|other| self.machines[*other].disk.id).collect();
        if !voters.majority(|disk_id| disks.contains(&disk_id)) {
            return Ok(false);
        }
        let helpers: Vec<usize> =
            helpers.into_iter().filter(|other| voters.contains(self.machines[*other].disk.id)).collect();
        let term = helpers.iter().map(|other| self.machines[*other].disk.term).max().unwrap_or(0) + 1;
        tell!(self, "{at} is elected in term {term} by {helpers:?}");
        self.reached.elected += 1;
        let unaware = self.machines.iter().enumerate().any(|(other, machine)| {
            let is_controller = |process: &Process| process.agent.raft_state().is_controller;
            !helpers.contains(&other) && machine.process.as_ref().is_some_and(is_controller)
        });
        self.reached.deposed_unaware += u64::from(unaware);
        for other in helpers.iter().filter(|other| **other != at) {
            self.machines[*other].disk.term = term;
            self.step_down(*other);
        }
        self.lead(at, term)?;
        for other in helpers {
            self.drive(other)?;
        }
        Ok(true)
    }

    fn lead(&mut self, at: usize, term: u64) -> Result<(), String> {
        let machine = &mut self.machines[at];
        machine.disk.term = term;
        let first = machine.disk.append(term, Entry::Blank);
        let Some(process) = &mut machine.process else { return Ok(()) };
        let process_id = process.process_id;
        process.leading = Some(Leader {
            term,
            first,
            matched: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            operation: None,
        });
        self.commit(at);
        self.at(self.now, Event::Replicate(at, process_id, term));
        Ok(())
    }

    fn step_down(&mut self, at: usize) {
        let now = self.clock(at);
        let Some(process) = self.process(at) else { return };
        if let Some(leader) = process.leading.take() {
            if leader.operation.is_some() {
                process.agent.handle_action_done(None, now);
            }
            tell!(self, "{at} is no longer leader in term {}", leader.term);
        }
    }

    /// Sends the log to all voters and learners.
    pub(crate) fn replicate(&mut self, at: usize, term: u64, again: bool) -> Result<(), String> {
        let now = self.clock(at);
        let machine = &self.machines[at];
        let Some(process) = &machine.process else { return Ok(()) };
        if process.leading.as_ref().is_none_or(|leader| leader.term != term) {
            return Ok(());
        }
        let (process_id, commit, leader) = (process.process_id, process.commit, machine.disk.id);
        let others: Vec<DiskId> =
            machine.disk.voters().all().chain(machine.disk.membership().learners.iter().copied()).collect();
        let log = Rc::clone(&machine.disk.log);
        for disk_id in others.into_iter().filter(|disk_id| *disk_id != leader) {
            self.request(at, disk_id, Message::Append { term, log: Rc::clone(&log), commit, sent: now });
        }
        if again {
            self.at(self.now + APPEND_INTERVAL, Event::Replicate(at, process_id, term));
        }
        self.drive(at)
    }

    pub(crate) fn append(
        &mut self,
        at: usize,
        name: u64,
        term: u64,
        log: Log,
        commit: usize,
        sent: Time,
    ) -> Result<(), String> {
        let disk = &self.machines[at].disk;
        let (ours, same_term) = (disk.log.len(), disk.last().0 == term);
        if term < disk.term {
            let answer = Message::Appended { term: disk.term, accepted: false, has: ours, sent };
            self.answer(name, at, answer);
            return Ok(());
        }
        if term > disk.term {
            self.step_down(at);
        }
        let disk = &mut self.machines[at].disk;
        disk.term = term;
        if !(same_term && log.len() <= ours) {
            disk.replace(log);
        }
        let has = disk.log.len();
        if let Some(process) = self.process(at) {
            process.commit = process.commit.max(commit.min(has));
        }
        self.apply_soon(at);
        self.answer(name, at, Message::Appended { term, accepted: true, has, sent });
        Ok(())
    }

    pub(crate) fn appended(
        &mut self,
        at: usize,
        from: DiskId,
        term: u64,
        accepted: bool,
        has: usize,
        sent: Time,
    ) -> Result<(), String> {
        if term > self.machines[at].disk.term {
            self.machines[at].disk.term = term;
            self.step_down(at);
            return Ok(());
        }
        let Some(process) = self.process(at) else { return Ok(()) };
        let Some(leader) = process.leading.as_mut().filter(|leader| accepted && leader.term == term) else {
            return Ok(());
        };
        let matched = leader.matched.entry(from).or_default();
        *matched = has.max(*matched);
        let acknowledged = leader.acknowledged.entry(from).or_default();
        *acknowledged = sent.max(*acknowledged);
        self.commit(at);
        Ok(())
    }

    /// Commits the entries of this term that a majority of the newest voters has.
    fn commit(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        let disk = &machine.disk;
        let Some(process) = &mut machine.process else { return };
        let Some(leader) = &process.leading else { return };
        let has = |disk_id: DiskId| {
            if disk_id == disk.id {
                disk.log.len()
            } else {
                leader.matched.get(&disk_id).copied().unwrap_or(0)
            }
        };
        let voters = disk.voters();
        let committed = (leader.first..=disk.log.len())
            .rev()
            .find(|index| voters.majority(|disk_id| has(disk_id) >= *index));
        let Some(committed) = committed.filter(|committed| *committed > process.commit) else { return };
        process.commit = committed;
        let (process_id, term) = (process.process_id, leader.term);
        self.apply_soon(at);
        // Most of the time, the others hear of it before the next interval.
        if !self.rng.one_in(4) {
            self.replicate_now(at, process_id, term);
        }
    }

    fn replicate_now(&mut self, at: usize, _run: u64, term: u64) {
        let now = self.clock(at);
        let machine = &self.machines[at];
        let Some(process) = &machine.process else { return };
        let (commit, leader) = (process.commit, machine.disk.id);
        let membership = machine.disk.membership().clone();
        let log = Rc::clone(&machine.disk.log);
        let voters: Vec<DiskId> = machine.disk.voters().all().chain(membership.learners).collect();
        for disk_id in voters.into_iter().filter(|disk_id| *disk_id != leader) {
            self.request(at, disk_id, Message::Append { term, log: Rc::clone(&log), commit, sent: now });
        }
    }

    pub(crate) fn apply_soon(&mut self, at: usize) {
        let most = self.machines[at].apply_us;
        let when = self.now + self.rng.below(most);
        let Some(process) = self.process(at) else { return };
        if process.applying || process.applied >= process.commit {
            return;
        }
        process.applying = true;
        let process_id = process.process_id;
        self.at(when, Event::Apply(at, process_id));
    }

    /// Applies one or all of the committed entries. The agent may see only the last of several epochs.
    pub(crate) fn apply(&mut self, at: usize) -> Result<(), String> {
        let all = !self.rng.one_in(3);
        let now = self.clock(at);
        let noted = self.rng.one_in(3);
        let Machine { disk, process: Some(process), .. } = &mut self.machines[at] else { return Ok(()) };
        if noted {
            disk.committed = process.commit;
        }
        let log = Rc::clone(&disk.log);
        process.applying = false;
        let mut shown = false;
        while process.applied < process.commit {
            process.applied += 1;
            let entry = &log[process.applied - 1];
            self.oracle.committed(process.applied, entry)?;
            if let Entry::Batch(batch) = &entry.entry {
                let before = process.metadata.clone();
                let outcome = process.metadata.apply(batch);
                self.oracle.applied(
                    &before,
                    batch,
                    &outcome,
                    &process.metadata,
                    process.applied,
                    &mut self.reached,
                )?;
                process.outcomes.insert(process.applied, outcome);
            }
            let newer = process.metadata.epoch() > process.agent.metadata().epoch();
            let seen = process.applied == process.commit || self.rng.one_in(2);
            if newer && !seen {
                self.reached.epochs_skipped += 1;
            } else if newer {
                process.agent.handle_metadata(Arc::new(process.metadata.clone()), now);
                shown = true;
            }
            // The driver handles the agent's outputs before it applies more.
            if !all || shown {
                break;
            }
        }
        // Fencing votes that are decided are deleted on disk later.
        if shown && self.rng.one_in(2) {
            let (bytes, process_id) = (process.agent.fences(), process.process_id);
            let when = self.now + self.rng.between(200, self.machines[at].durable_us);
            self.at(when, Event::Durable { at, process_id, bytes, answer: None });
        }
        self.apply_soon(at);
        self.drive(at)
    }

    /// Starts an operation of the controller.
    pub(crate) fn operate(&mut self, at: usize, action: Action) -> Result<(), String> {
        if matches!(action, Action::ChangeVoters(_)) {
            self.before_voter_change(at);
        }
        let now = self.clock(at);
        let deadline = now + self.config.consensus_timeout;
        let machine = &mut self.machines[at];
        let Some(process) = &mut machine.process else { return Ok(()) };
        let Some(leader) = &mut process.leading else {
            process.agent.handle_action_done(None, now);
            return Ok(());
        };
        let term = leader.term;
        let changeable = process.commit >= machine.disk.membership_index();
        let before = machine.disk.membership().clone();
        let operation = match action {
            Action::Propose(batch) => {
                Some(Operation::Batch(machine.disk.append(term, Entry::Batch(Rc::new(batch)))))
            }
            Action::AddLearner(disk_id) if changeable => {
                let mut membership = before;
                membership.learners.push(disk_id);
                let index = machine.disk.append(term, Entry::Membership(Rc::new(membership)));
                Some(Operation::Learner(index))
            }
            Action::ChangeVoters(disks) if changeable => {
                let goal = VoterSet::new(disks).unwrap();
                change_voters(&mut machine.disk, term, goal)
            }
            Action::RemoveLearners(disks) if changeable => {
                let mut membership = before;
                membership.learners.retain(|disk_id| !disks.contains(disk_id));
                let index = machine.disk.append(term, Entry::Membership(Rc::new(membership)));
                Some(Operation::Learner(index))
            }
            Action::AddLearner(_) | Action::RemoveLearners(_) | Action::ChangeVoters(_) => None,
            Action::RequestFences { .. } | Action::RequestLogs => unreachable!(),
        };
        let Some(operation) = operation else {
            process.agent.handle_action_done(None, now);
            return Ok(());
        };
        leader.operation = Some((operation, deadline));
        let process_id = process.process_id;
        self.commit(at);
        self.replicate_now(at, process_id, term);
        Ok(())
    }

    pub(crate) fn operation_timed_out(&mut self, at: usize, now: Time) {
        let Some(process) = self.process(at) else { return };
        let Some(leader) = &mut process.leading else { return };
        if leader.operation.as_ref().is_some_and(|(_, deadline)| *deadline <= now) {
            leader.operation = None;
            process.agent.handle_action_done(None, now);
            tell!(self, "the operation of {at} has timed out");
        }
    }

    /// Ends the operation if it is done, or begins the second step of a change of voters.
    pub(crate) fn advance_operation(&mut self, at: usize) {
        let now = self.clock(at);
        let machine = &mut self.machines[at];
        let Some(process) = &mut machine.process else { return };
        let Some(leader) = &mut process.leading else { return };
        let Some((operation, deadline)) = leader.operation.clone() else { return };
        match operation {
            Operation::Batch(index) => {
                if process.applied >= index
                    && process.agent.metadata().epoch() >= process.outcomes[&index].epoch
                {
                    leader.operation = None;
                    let outcome = process.outcomes[&index].clone();
                    process.agent.handle_action_done(Some(&outcome), now);
                }
            }
            Operation::Learner(index) | Operation::Uniform(index) => {
                if process.commit >= index {
                    leader.operation = None;
                    process.agent.handle_action_done(None, now);
                }
            }
            Operation::Joint(index, goal) => {
                if process.commit >= index && machine.disk.membership_index() == index {
                    let term = leader.term;
                    let next = change_voters(&mut machine.disk, term, goal);
                    leader.operation = next.map(|operation| (operation, deadline));
                    let process_id = process.process_id;
                    self.reached.voters_changed += 1;
                    self.commit(at);
                    self.replicate_now(at, process_id, term);
                }
            }
        }
    }

    /// As leader, drops silent replicas from the in-sync sets and adds connected ones.
    pub(crate) fn update_in_sync(&mut self, at: usize) {
        let now = self.clock(at);
        let Some(process) = self.machines[at].process.as_mut() else { return };
        let process_id = process.process_id;
        let has_lease = process.agent.lease_until(now).is_some();
        let metadata = Arc::clone(process.agent.metadata());
        let own = process.agent.node_identity().clone();
        let alive: Vec<NodeId> = process
            .agent
            .peers(now)
            .filter(|peer| peer.peer.is_linked() && peer.contact != Contact::Silent)
            .map(|peer| peer.peer.node)
            .collect();
        let mut ops = Vec::new();
        for (id, record) in metadata.records() {
            let mine = record.leader == Some(own.node)
                && metadata
                    .members()
                    .get(&own.node)
                    .is_some_and(|member| member.incarnation == own.incarnation);
            if !has_lease || !mine {
                continue;
            }
            let current = |node: NodeId| {
                let member = metadata.members().get(&node)?;
                Some(Replica { node, incarnation: member.incarnation })
            };
            let stays = |replica: &&Replica| {
                metadata.is_current(replica) && (replica.node == own.node || alive.contains(&replica.node))
            };
            let mut in_sync: Vec<Replica> = record.in_sync.iter().filter(stays).copied().collect();
            let others = metadata.members().keys().filter(|node| alive.contains(node));
            let more = others.filter(|node| in_sync.iter().all(|replica| replica.node != **node));
            let more: Vec<NodeId> = more.copied().collect();
            if in_sync.len() < usize::from(self.config.classes.classes[0].replicas)
                && let Some(more) = self.rng.pick(&more)
            {
                in_sync.extend(current(more));
            }
            in_sync.sort_unstable();
            if in_sync != record.in_sync {
                let if_epoch = record.partition_epoch;
                let (partition, leader) = (*id, own.node);
                ops.push(Op::Change {
                    partition,
                    if_epoch,
                    proposer: leader,
                    leader,
                    in_sync,
                    split: Default::default(),
                });
            }
        }
        let leader = process.agent.leader(now);
        if let Some(to) = leader.and_then(|disk_id| self.machine_with_disk(disk_id))
            && !ops.is_empty()
            && !self.cut[at][to]
        {
            let late = if self.rng.one_in(8) { 900 * MS } else { 15 * MS };
            let when = self.now + self.rng.below(late);
            self.at(when, Event::Proposal(to, Rc::new(Batch { if_epoch: None, ops })));
        }
        let when = self.now + self.rng.between(100 * MS, 300 * MS);
        self.at(when, Event::UpdateInSync(at, process_id));
    }

    /// A proposal of another node arrives at the node that was the Raft leader.
    pub(crate) fn forwarded(&mut self, at: usize, batch: &Rc<Batch>) -> Result<(), String> {
        let machine = &mut self.machines[at];
        let Some(process) = &mut machine.process else { return Ok(()) };
        let Some(leader) = &process.leading else { return Ok(()) };
        let (process_id, term) = (process.process_id, leader.term);
        machine.disk.append(term, Entry::Batch(Rc::clone(batch)));
        self.commit(at);
        self.replicate_now(at, process_id, term);
        self.drive(at)
    }
}

/// One step towards `goal`: a joint configuration first, then `goal` alone.
fn change_voters(disk: &mut Disk, term: u64, goal: VoterSet) -> Option<Operation> {
    let Membership { present, before, learners } = disk.membership().clone();
    let uniform = before.is_empty() && present == goal;
    if uniform {
        return None;
    }
    let is_second_step = !before.is_empty() && (present == goal || before == goal);
    let was = if is_second_step { VoterSet::default() } else { present };
    let votes = |disk_id: DiskId| Voters { index: 0, present: goal, before: was }.contains(disk_id);
    let learners = learners.into_iter().filter(|disk_id| !votes(*disk_id)).collect();
    let next = Membership { present: goal, before: was, learners };
    let index = disk.append(term, Entry::Membership(Rc::new(next)));
    Some(if is_second_step { Operation::Uniform(index) } else { Operation::Joint(index, goal) })
}
