//! `Loan`: the memory of the children of a split, which counts against no budget until their parents have
//! dropped what has moved (G10).
//!
//! Full budgets are normal, so a copy that counted against them would evict messages and refuse values. It
//! uses the part of `users_bytes_max` that the clients of the node leave free instead. If that runs short,
//! the plan is dropped.
//!
//! After the switch, the logs and values of the children move to their usual budgets. A parent is often on
//! another shard, and drops its topics within a fraction of `REPAID_AFTER`, so that time stands in for a
//! message from there. A temporary limit covers what those budgets can't hold, so
//! this repayment evicts nothing.

use super::Logs;
use super::budgets::StoredBytes;
use super::memory::PoolKind;
use super::topic_log::TopicLog;
use crate::turn::wake::Wake;
use multibeam_model::Time;
use multibeam_model::ids::LogSlot;
use std::time::Duration;
use tracing::debug;

/// The time from a switch to the repayment. A shard drops a million topics in about two seconds.
pub(super) const REPAID_AFTER: Duration = Duration::from_secs(5);

/// One part in this many of `users_bytes_max` is never lent. Clients are refused when only half of that is
/// free, so a plan is dropped before any client is.
const UNLENT_PART: usize = 8;

/// The slots that a repayment visits in one turn, and the bytes of logs that it may have to compact.
const REPAID_MAX: LogSlot = 512;
const REPAID_BYTES_MAX: usize = 1 << 20;

/// How much more the children of a split may take on a node, in bytes. The arguments are the sums over its
/// shards.
#[must_use]
pub const fn loan_capacity(users_bytes_max: usize, users_bytes: usize, loan_bytes: usize) -> usize {
    (users_bytes_max - users_bytes_max / UNLENT_PART).saturating_sub(users_bytes + loan_bytes)
}

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Loan {
    bytes_max: usize,
    repayment: Repayment,
}

#[derive(Clone, Copy, Debug)]
enum Repayment {
    /// Only pending children can be on loan.
    NotDue,
    /// There has been a switch, and the parents have until this time to drop their topics.
    DueAt(Time),
    /// The slots below this one have not been visited yet. The values follow after the logs.
    Running(LogSlot),
}

impl Loan {
    pub(super) const fn new(users_bytes_max: usize) -> Self {
        Self { bytes_max: loan_capacity(users_bytes_max, 0, 0), repayment: Repayment::NotDue }
    }

    pub(super) fn handle_switch(&mut self, now: Time) {
        self.repayment = Repayment::DueAt(now + REPAID_AFTER);
    }

    /// Whether the children of all switches count against the usual budgets.
    pub(super) const fn is_repaid(&self) -> bool {
        matches!(self.repayment, Repayment::NotDue)
    }

    pub(super) const fn wake(&self) -> Wake {
        match self.repayment {
            Repayment::NotDue => Wake::Idle,
            Repayment::DueAt(at) => Wake::At(at),
            Repayment::Running(_) => Wake::Now,
        }
    }
}

impl Logs {
    /// The memory of the messages, topics and last values that are on loan, including what is stored under
    /// the temporary limit.
    pub fn loan_bytes(&self) -> usize {
        let overdrawn = self.overdrawn();
        self.unbudgeted_bytes() + overdrawn.messages + overdrawn.topics + overdrawn.values
    }

    /// The part of the loan that no budget counts yet.
    pub fn unbudgeted_bytes(&self) -> usize {
        self.pools.loan_bytes() + self.idle.loan_bytes() + self.values.loan_bytes()
    }

    /// Sets how large the loan of this shard may be, including what it has now.
    pub const fn set_loan_bytes_max(&mut self, bytes_max: usize) {
        self.loan.bytes_max = bytes_max;
    }

    /// Whether the node lacks the memory for the logs and values of the children on this shard.
    pub(crate) fn is_loan_short(&self) -> bool {
        self.is_loan_short_with(0)
    }

    /// The same if they have borrowed `other_bytes` too. A pending plan then has to be dropped.
    pub(crate) fn is_loan_short_with(&self, other_bytes: usize) -> bool {
        self.loan_bytes() + other_bytes > self.loan.bytes_max
    }

    /// What the budgets will have to hold once the loan is repaid. From the switch on, the shard asks the
    /// node for that much, so that it gets the memory that the parents give back.
    pub fn needed(&self) -> StoredBytes {
        let used = self.used();
        if self.loan.is_repaid() {
            return used;
        }
        let [values, sessions, groups] = self.values.budgets_needed();
        StoredBytes {
            messages: used.messages + self.pools.loan_bytes(),
            topics: used.topics + self.idle.loan_bytes(),
            values,
            sessions: sessions.max(groups),
        }
    }

    /// Does the next step of a repayment, if one is due. A loan that runs short is repaid early, because the
    /// children get new messages after the switch, and nothing on loan is ever evicted.
    pub(super) fn repay_loan(&mut self, now: Time) {
        let end = match self.loan.repayment {
            Repayment::NotDue => return,
            Repayment::DueAt(at) if now < at && !self.is_loan_short() => return,
            Repayment::DueAt(_) => {
                debug!(bytes = self.loan_bytes(), "moving the children of a split to the usual budgets");
                self.table.end()
            }
            Repayment::Running(end) => end,
        };
        let mut unvisited = end;
        let mut bytes = 0;
        while unvisited > end.saturating_sub(REPAID_MAX) && bytes < REPAID_BYTES_MAX {
            unvisited -= 1;
            // The children of a later plan stay on loan.
            let is_due = |log: &&TopicLog| log.pool == PoolKind::Loan && self.classes.contains(log.partition);
            if let Some(log) = self.at(unvisited).filter(is_due) {
                bytes += log.memory();
                self.repay_log(unvisited);
            }
        }
        let is_done = unvisited == 0 && self.values.repay_some() == 0;
        self.loan.repayment = if is_done { Repayment::NotDue } else { Repayment::Running(unvisited) };
        self.cover_repayment();
    }

    fn repay_log(&mut self, slot: LogSlot) {
        // A full budget has taken the unused memory from the parent's logs. If the copies kept theirs, the
        // same messages would no longer fit.
        if self[slot].has_slack() {
            self.shrink(slot);
        }
        let before = Self::messages_of(&self[slot]);
        self[slot].pool = PoolKind::Young;
        let after = Self::messages_of(&self[slot]);
        self.pools.update(slot, before, after);
        // This finds the right pool for a pinned log, and moves the charge of an idle topic too.
        self.change(slot, |_, _| {});
    }
}
