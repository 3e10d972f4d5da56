//! Faults of a history, and the recovery after them.

use super::log::Disk;
use super::oracle::{Oracle, SETTLED_AFTER, STILL_FOR};
use super::wires::Message;
use super::world::{Event, MS, Reached, World, tell};
use multibeam_wire::link::{DiskId, NodeId, Voters};

/// Result of a history.
pub(crate) struct Run {
    pub reached: Reached,
    pub failure: Option<String>,
    pub story: Vec<String>,
}

/// Runs one history: start without faults, some seconds of faults, then recovery.
pub(crate) fn run(seed: u64, story: bool) -> Run {
    let mut world = World::new(seed, story);
    let failure = run_phases(&mut world).err();
    Run { reached: world.reached, failure, story: world.story.take().map(Into::into).unwrap_or_default() }
}

fn run_phases(world: &mut World) -> Result<(), String> {
    let begin = world.rng.between(500 * MS, 3000 * MS);
    world.faults_until = begin + world.rng.between(3000 * MS, 9000 * MS);
    world.at(begin, Event::Fault);
    world.run_until(world.faults_until)?;
    world.end_faults();
    world.run_until(world.faults_until + SETTLED_AFTER)?;
    Oracle::check_recovered(world)?;
    let epoch = world.newest_epoch();
    world.run_until(world.faults_until + SETTLED_AFTER + STILL_FOR)?;
    Oracle::check_recovered(world)?;
    if world.newest_epoch() != epoch {
        return Err(format!(
            "P10: epochs still grow after recovery, from {epoch} to {}",
            world.newest_epoch()
        ));
    }
    Ok(())
}

impl World {
    fn nodes(&self) -> usize {
        self.machines.len() - 1
    }

    fn random_node(&mut self) -> usize {
        let nodes = self.nodes() as u64;
        self.rng.below(nodes) as usize
    }

    /// Injects one fault and schedules the next one.
    pub(crate) fn fault(&mut self) -> Result<(), String> {
        if self.now >= self.faults_until {
            return Ok(());
        }
        let at = self.random_node();
        let other = (at + 1 + self.rng.index(self.nodes() - 1)) % self.nodes();
        let mut next = self.now + self.rng.between(20 * MS, 700 * MS);
        match self.rng.below(22) {
            0..=4 => self.cut_pair(at, other),
            5..=7 => {
                tell!(self, "{at} is cut off");
                let both = self.rng.one_in(2);
                let one_way = self.rng.one_in(2);
                let spared = self.rng.index(self.machines.len());
                let until = self.now + self.rng.between(100 * MS, 4000 * MS);
                for peer in (0..self.machines.len()).filter(|peer| *peer != at && *peer != spared) {
                    if both || one_way {
                        self.cut_until(at, peer, until);
                    }
                    if both || !one_way {
                        self.cut_until(peer, at, until);
                    }
                }
            }
            8..=11 => self.crash(at),
            12..=14 => {
                let pause = self.rng.between(50 * MS, 1500 * MS);
                tell!(self, "{at} is paused for {} ms", pause / MS);
                self.machines[at].paused_until = self.now + pause;
            }
            15 => {
                let slow = if self.rng.one_in(2) { 500 * MS } else { 5 * MS };
                self.machines[at].apply_us = slow;
                tell!(self, "{at} applies within {} ms", slow / MS);
            }
            16 => self.delay_us[at][other] = self.rng.between(2 * MS, 150 * MS),
            17 => self.sign_off(at),
            18 => self.start_duplicate_node(at),
            // The next fault comes only after the voters have changed.
            19 | 20 => next += self.isolate_with_one_voter(),
            _ => self.heal(),
        }
        self.at(next, Event::Fault);
        Ok(())
    }

    /// Cuts off a voter that leads partitions from all but one other voter. The two of them keep its lease
    /// alive until it is replaced as a voter. Returns how long that takes.
    fn isolate_with_one_voter(&mut self) -> u64 {
        let Some(controller) = (0..self.nodes()).find(|at| {
            self.machines[*at]
                .process
                .as_ref()
                .is_some_and(|process| process.agent.raft_state().is_controller)
        }) else {
            return 0;
        };
        let voters = self.machines[controller].disk.voters();
        let votes = |at: &usize| *at != controller && voters.contains(self.machines[*at].disk.id);
        let others: Vec<usize> = (0..self.nodes()).filter(votes).collect();
        let leading: Vec<usize> = others.iter().copied().filter(|at| self.oracle.is_leader(*at)).collect();
        let Some(at) = self.rng.pick(&leading) else { return 0 };
        let others: Vec<usize> = others.into_iter().filter(|other| *other != at).collect();
        let Some(spared) = self.rng.pick(&others) else { return 0 };
        let patience = u64::try_from(self.config.voter_patience.as_micros()).unwrap();
        let until = self.now + patience + 1500 * MS;
        tell!(self, "leader {at} is cut off from all but {spared}");
        for peer in (0..self.machines.len()).filter(|peer| *peer != at && *peer != spared) {
            self.cut_until(at, peer, until);
            self.cut_until(peer, at, until);
        }
        until - self.now
    }

    fn cut_pair(&mut self, at: usize, other: usize) {
        let until = self.now + self.rng.between(50 * MS, 3000 * MS);
        self.cut_until(at, other, until);
        if !self.rng.one_in(3) {
            self.cut_until(other, at, until);
        }
        tell!(self, "{at} and {other} are cut: {} {}", self.cut[at][other], self.cut[other][at]);
    }

    fn cut_until(&mut self, from: usize, to: usize, until: u64) {
        self.cut[from][to] = true;
        self.at(until, Event::Heal(from, to));
    }

    fn heal(&mut self) {
        tell!(self, "all is healed");
        for row in &mut self.cut {
            row.fill(false);
        }
    }

    /// Kills the process and starts it again later, on the same disk or an empty one.
    fn crash(&mut self, at: usize) {
        if self.machines[at].process.is_none() {
            return;
        }
        let told = !self.rng.one_in(3);
        self.stop(at, told);
        if self.rng.one_in(5) && self.can_lose(at) {
            self.wipe(at);
        }
        let soon = self.rng.one_in(2);
        let when = self.now
            + if soon { self.rng.between(5 * MS, 200 * MS) } else { self.rng.between(200 * MS, 3000 * MS) };
        self.at(when, Event::Start(at));
    }

    /// Right after a voter has cast a fencing vote, restarts it and reconnects the fenced node: it must not
    /// forget the vote.
    pub(crate) fn after_fence_vote(&mut self, at: usize, node: NodeId) {
        if self.now >= self.faults_until || !self.rng.one_in(3) {
            return;
        }
        let Some(other) = self.machines.iter().position(|machine| machine.node == node) else { return };
        self.cut[at][other] = false;
        self.cut[other][at] = false;
        tell!(self, "{at} crashes after its fencing vote, and {other} reaches it again");
        self.stop(at, true);
        let when = self.now + self.rng.between(2 * MS, 30 * MS);
        self.at(when, Event::Start(at));
    }

    /// Cuts off a leader while the voters change: its lease was counted in the old set.
    pub(crate) fn before_voter_change(&mut self, at: usize) {
        if self.now >= self.faults_until || self.rng.one_in(3) {
            return;
        }
        let leaders: Vec<usize> =
            (0..self.nodes()).filter(|other| *other != at && self.oracle.is_leader(*other)).collect();
        let Some(leader) = self.rng.pick(&leaders) else { return };
        tell!(self, "{leader} is cut off while the voters change");
        let until = self.now + self.rng.between(300 * MS, 1500 * MS);
        for peer in (0..self.machines.len()).filter(|peer| *peer != leader) {
            self.cut_until(leader, peer, until);
            self.cut_until(peer, leader, until);
        }
    }

    fn wipe(&mut self, at: usize) {
        tell!(self, "{at} loses its disk");
        self.reached.wiped += 1;
        let disk_id = DiskId(1000 + self.unique());
        self.machines[at].disk = Disk::empty(disk_id);
    }

    /// Whether a majority of voters would keep its disks, by any log that may be in force. Raft survives no
    /// more losses.
    fn can_lose(&self, at: usize) -> bool {
        let lost = self.machines[at].disk.id;
        let exists = |disk_id: DiskId| {
            let here = |at: usize| self.machines[at].disk.id == disk_id && !self.dead_for_good.contains(&at);
            disk_id != lost && (0..self.machines.len()).any(here)
        };
        let newest =
            self.machines.iter().map(|machine| machine.disk.voters()).max_by_key(|voters| voters.index);
        let all: Vec<Voters> = self.machines.iter().map(|machine| machine.disk.voters()).collect();
        let newest = newest.map_or(0, |voters| voters.index);
        // Sets of voters that may be in force on some node.
        let known = all.iter().filter(|voters| !voters.present.is_empty() && voters.index + 12 >= newest);
        let mut any = false;
        for voters in known {
            any = true;
            if !voters.majority(exists) {
                return false;
            }
        }
        any
    }

    fn sign_off(&mut self, at: usize) {
        let Some(process) = self.process(at) else { return };
        if process.signed_off {
            return;
        }
        process.signed_off = true;
        process.agent.sign_off();
        let process_id = process.process_id;
        self.reached.signed_off += 1;
        tell!(self, "{at} signs off");
        let peers: Vec<DiskId> = self.machines.iter().map(|machine| machine.disk.id).collect();
        for disk_id in peers {
            self.request(at, disk_id, Message::SignedOff);
        }
        let exit = self.now + self.rng.between(20 * MS, 600 * MS);
        let pause = self.rng.between(10 * MS, 1500 * MS);
        self.at(exit, Event::Exit(at, process_id, pause));
    }

    /// Starts a second process with the node id of another one, on another machine and disk, while the first
    /// is cut off from most nodes.
    fn start_duplicate_node(&mut self, at: usize) {
        let spare = self.nodes();
        if self.machines[spare].process.is_some() || self.machines[at].process.is_none() {
            return;
        }
        self.reached.duplicate_nodes += 1;
        let until = self.now + self.rng.between(500 * MS, 3000 * MS);
        let spared = self.random_node();
        for peer in (0..self.nodes()).filter(|peer| *peer != at && *peer != spared) {
            self.cut_until(at, peer, until);
            self.cut_until(peer, at, until);
        }
        let disk_id = DiskId(1000 + self.unique());
        let name = self.machines[spare].node;
        self.replaced.extend((0..spare).find(|at| self.machines[*at].node == name));
        self.machines[spare].node = self.machines[at].node;
        self.machines[spare].disk = Disk::empty(disk_id);
        tell!(self, "{spare} is started under the name of {at}, which is cut off from all but {spared}");
        self.at(self.now, Event::Start(spare));
    }

    /// Ends all faults and starts all nodes, except for one that may stay dead.
    fn end_faults(&mut self) {
        self.heal();
        tell!(self, "end of faults");
        for row in &mut self.delay_us {
            row.fill(3 * MS);
        }
        for machine in &mut self.machines {
            machine.paused_until = 0;
            machine.apply_us = 8 * MS;
        }
        for at in std::mem::take(&mut self.replaced) {
            self.stop(at, false);
        }
        let spare = self.nodes();
        self.rename_duplicate_node(spare);
        let doomed = self.random_node();
        if self.rng.one_in(3) && self.nodes() > 3 && self.can_lose(doomed) && self.dead_for_good.is_empty() {
            tell!(self, "{doomed} is dead for good");
            self.stop(doomed, false);
            self.dead_for_good.push(doomed);
        }
        for at in 0..self.nodes() {
            let when = self.now + self.rng.below(1000 * MS);
            self.at(when, Event::Start(at));
        }
    }

    /// Of two processes with one node id, gives another id to the one that is not a member.
    fn rename_duplicate_node(&mut self, spare: usize) {
        let name = self.machines[spare].node;
        let first = (0..spare).find(|at| self.machines[*at].node == name);
        if self.machines[spare].process.is_none() {
            self.dead_for_good.push(spare);
            // If the cluster knows the duplicate's incarnation, the original has to restart with a later one.
            if let Some(first) = first {
                self.stop(first, false);
            }
            return;
        }
        let Some(first) = first else { return };
        let disk_id = self.machines[spare].disk.id;
        let newest =
            self.machines.iter().filter_map(|machine| Some(machine.process.as_ref()?.agent.metadata()));
        let newest = newest.max_by_key(|metadata| metadata.epoch());
        let joined = newest
            .and_then(|metadata| metadata.members().get(&name))
            .is_some_and(|member| member.disk == disk_id);
        let (renamed, stays) = if joined { (first, spare) } else { (spare, first) };
        tell!(self, "of {first} and {spare}, {renamed} gets another name");
        self.stop(renamed, false);
        self.machines[renamed].node = NodeId(90);
        self.stop(stays, false);
        for at in [renamed, stays] {
            let when = self.now + self.rng.below(1000 * MS);
            self.at(when, Event::Start(at));
        }
    }
}
