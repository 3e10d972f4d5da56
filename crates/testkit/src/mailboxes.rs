//! Model of the mailboxes between the threads of a node.
//!
//! A thread may be preempted between claiming slots of a ring and publishing them. It may resume at any later
//! call of another thread. As in the real ring, claimed and unpublished slots hide everything after them.

use crate::chooser::{Chooser, Fault};
use multibeam_broker::commands::command::{Command, ShardCommand};
use multibeam_model::ConnectionId;
use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;

/// The ring and doorbell of one thread.
#[derive(Default)]
struct Inbox {
    published: VecDeque<(usize, Command)>,
    /// Claimed by preempted threads, in the order of claims.
    claimed: VecDeque<(usize, Command)>,
    sleeping: bool,
    rung: bool,
    /// By sender: commands that are not released.
    unreleased: Vec<usize>,
    /// By sender: commands popped since the last release.
    popped: Vec<usize>,
    /// By sender: replies in the ring.
    replies: Vec<usize>,
    /// By sender: whether it waits for capacity.
    waiting: Vec<bool>,
    wake: Option<Rc<dyn Fn()>>,
}

impl Inbox {
    fn ring(&mut self) {
        if self.sleeping {
            self.sleeping = false;
            self.rung = true;
            if let Some(wake) = &self.wake {
                wake();
            }
        }
    }

    /// Publishes claimed commands: all, or only as far as needed for those of `only`.
    fn publish(&mut self, only: Option<usize>) {
        let mut published_any = false;
        while let Some((from, _)) = self.claimed.front() {
            if only.is_some_and(|only| only != *from)
                && !self.claimed.iter().any(|(from, _)| Some(*from) == only)
            {
                break;
            }
            self.published.extend(self.claimed.pop_front());
            published_any = true;
        }
        if published_any {
            self.ring();
        }
    }
}

/// Counts of events in all mailboxes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Threads preempted between claim and publication.
    pub preempted: u64,
    /// Senders that were woken because there is free capacity.
    pub room_rung: u64,
    /// Commands and replies received.
    pub delivered: u64,
    /// Hash of all received commands in order, with sender and receiver.
    pub digest: u64,
}

/// All mailboxes of one node.
pub struct Mailboxes {
    chooser: Rc<RefCell<dyn Chooser>>,
    boxes: Vec<Inbox>,
    commands_max: usize,
    replies_max: usize,
    /// Publishes answered by their home shard: shard, connection and frame of the publisher.
    answered: BTreeSet<(usize, ConnectionId, u32)>,
    /// By thread: requests without a reply. A home shard may keep one while it waits for another node.
    unanswered: Vec<usize>,
    counts: Counts,
}

impl std::fmt::Debug for Mailboxes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mailboxes").field("boxes", &self.boxes.len()).field("counts", &self.counts).finish()
    }
}

impl Mailboxes {
    /// Mailboxes for `threads` threads, with the same ring quota for each pair.
    #[must_use]
    pub fn new(
        threads: usize,
        commands_max: usize,
        replies_max: usize,
        chooser: Rc<RefCell<dyn Chooser>>,
    ) -> Rc<RefCell<Self>> {
        assert!(commands_max > 0, "each pair needs free capacity for a command and a reply");
        assert!(replies_max > 0, "each pair needs free capacity for a command and a reply");
        let inbox = || Inbox {
            unreleased: vec![0; threads],
            popped: vec![0; threads],
            replies: vec![0; threads],
            waiting: vec![false; threads],
            ..Inbox::default()
        };
        let boxes = (0..threads).map(|_| inbox()).collect();
        Rc::new(RefCell::new(Self {
            chooser,
            boxes,
            commands_max,
            replies_max,
            answered: BTreeSet::new(),
            unanswered: vec![0; threads],
            counts: Counts::default(),
        }))
    }

    /// Calls `wake` whenever the doorbell of thread `of` is rung.
    pub fn on_ring(&mut self, of: usize, wake: impl Fn() + 'static) {
        self.boxes[of].wake = Some(Rc::new(wake));
    }

    /// Whether another thread has answered the publish in frame `seq` of `connection`, a connection of
    /// thread `of`.
    #[must_use]
    pub fn answered(&self, of: usize, connection: ConnectionId, seq: u32) -> bool {
        self.answered.contains(&(of, connection, seq))
    }

    #[must_use]
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Whether the doorbell of thread `of` was rung since it went to sleep.
    #[must_use]
    pub fn rung(&self, of: usize) -> bool {
        self.boxes[of].rung
    }

    /// Whether thread `of` has commands, but its doorbell was not rung.
    #[must_use]
    pub fn has_unannounced_commands(&self, of: usize) -> bool {
        let inbox = &self.boxes[of];
        !inbox.published.is_empty() && !inbox.rung
    }

    /// Whether thread `of` will be woken: by a command, by the answer to a request, or because it gets free
    /// capacity.
    #[must_use]
    pub fn will_wake(&self, of: usize) -> bool {
        let own = &self.boxes[of];
        own.rung
            || !own.claimed.is_empty()
            || !own.published.is_empty()
            || self.unanswered[of] > 0
            || self.boxes.iter().any(|inbox| inbox.waiting[of])
    }

    /// Whether thread `of` was woken, or will be when the ring of `at` has free capacity.
    #[must_use]
    pub fn will_wake_for_capacity(&self, of: usize, at: usize) -> bool {
        self.boxes[of].rung || self.boxes[at].waiting[of]
    }

    /// All preempted threads publish what they have claimed.
    pub fn resume_preempted(&mut self) {
        for inbox in &mut self.boxes {
            inbox.publish(None);
        }
    }

    fn maybe_resume_preempted(&mut self, of: usize) {
        if !self.boxes[of].claimed.is_empty() && self.chooser.borrow_mut().below(2) == 1 {
            self.boxes[of].publish(None);
        }
    }

    fn free_capacity(&self, from: usize, to: usize) -> usize {
        self.commands_max - self.boxes[to].unreleased[from]
    }
}

/// The mailbox of one thread.
#[derive(Debug)]
pub struct ModelMailbox {
    mailboxes: Rc<RefCell<Mailboxes>>,
    own: usize,
    batch: Vec<(usize, Command)>,
}

impl ModelMailbox {
    #[must_use]
    pub fn new(mailboxes: Rc<RefCell<Mailboxes>>, own: usize) -> Self {
        Self { mailboxes, own, batch: Vec::new() }
    }

    #[must_use]
    pub fn mailboxes(&self) -> &Rc<RefCell<Mailboxes>> {
        &self.mailboxes
    }
}

impl multibeam_node::shard::kernel::Mailbox for ModelMailbox {
    fn free_capacity(&mut self, to: usize) -> usize {
        let mailboxes = self.mailboxes.borrow();
        let batched = self.batch.iter().filter(|(at, command)| *at == to && !command.is_reply()).count();
        let free = mailboxes.free_capacity(self.own, to) - batched;
        if free > 0 && mailboxes.chooser.borrow_mut().injects(Fault::LessCapacity) { free - 1 } else { free }
    }

    fn want_capacity(&mut self, to: usize) -> bool {
        if self.batch.iter().any(|(at, _)| *at == to) {
            self.flush();
        }
        let mut mailboxes = self.mailboxes.borrow_mut();
        let free = mailboxes.free_capacity(self.own, to) > 0;
        mailboxes.boxes[to].waiting[self.own] = !free;
        free
    }

    fn push(&mut self, to: usize, command: Command) {
        self.batch.push((to, command));
    }

    fn flush(&mut self) {
        let mut mailboxes = self.mailboxes.borrow_mut();
        let mailboxes = &mut *mailboxes;
        for (to, command) in self.batch.drain(..) {
            if command.is_request() {
                mailboxes.unanswered[self.own] += 1;
            } else if command.is_reply() {
                mailboxes.unanswered[to] -= 1;
            }
            let inbox = &mut mailboxes.boxes[to];
            let (count, max) = if command.is_reply() {
                (&mut inbox.replies[self.own], mailboxes.replies_max)
            } else {
                (&mut inbox.unreleased[self.own], mailboxes.commands_max)
            };
            *count += 1;
            assert!(*count <= max, "thread {} exceeded its quota in the ring of {to}: {command:?}", self.own);
            inbox.claimed.push_back((self.own, command));
        }
        for inbox in &mut mailboxes.boxes {
            if inbox.claimed.is_empty() {
                continue;
            }
            if mailboxes.chooser.borrow_mut().injects(Fault::Preempted) {
                mailboxes.counts.preempted += 1;
            } else {
                inbox.publish(Some(self.own));
            }
        }
    }

    fn pop(&mut self) -> Option<(usize, Command)> {
        let mut mailboxes = self.mailboxes.borrow_mut();
        mailboxes.maybe_resume_preempted(self.own);
        let mailboxes = &mut *mailboxes;
        let inbox = &mut mailboxes.boxes[self.own];
        let (from, command) = inbox.published.pop_front()?;
        mailboxes.counts.delivered += 1;
        let mut digest = DefaultHasher::new();
        (mailboxes.counts.digest, from, self.own, &command).hash(&mut digest);
        mailboxes.counts.digest = digest.finish();
        if let Command::Shard(command) = &command
            && let ShardCommand::Published(request) | ShardCommand::PublishedLate(request) =
                command.without_marker()
        {
            mailboxes.answered.insert((self.own, request.connection, request.request.0));
        }
        if command.is_reply() {
            inbox.replies[from] -= 1;
        } else {
            inbox.popped[from] += 1;
        }
        Some((from, command))
    }

    fn drained(&mut self) {
        let mut mailboxes = self.mailboxes.borrow_mut();
        for from in 0..mailboxes.boxes.len() {
            let inbox = &mut mailboxes.boxes[self.own];
            let popped = std::mem::take(&mut inbox.popped[from]);
            inbox.unreleased[from] -= popped;
            if popped > 0 && std::mem::take(&mut inbox.waiting[from]) {
                mailboxes.counts.room_rung += 1;
                mailboxes.boxes[from].ring();
            }
        }
    }

    fn is_empty(&mut self) -> bool {
        let mut mailboxes = self.mailboxes.borrow_mut();
        mailboxes.maybe_resume_preempted(self.own);
        mailboxes.boxes[self.own].published.is_empty()
    }

    fn arm(&mut self) {
        let mut mailboxes = self.mailboxes.borrow_mut();
        // A thread that goes to sleep has published everything.
        let own = self.own;
        for inbox in &mut mailboxes.boxes {
            if inbox.claimed.iter().any(|(from, _)| *from == own) {
                inbox.publish(Some(own));
            }
        }
        mailboxes.maybe_resume_preempted(own);
        mailboxes.boxes[own].sleeping = true;
    }

    fn disarm(&mut self) {
        let mut mailboxes = self.mailboxes.borrow_mut();
        let inbox = &mut mailboxes.boxes[self.own];
        inbox.sleeping = false;
        inbox.rung = false;
    }
}
