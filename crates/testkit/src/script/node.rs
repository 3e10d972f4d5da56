//! Node of a script: its threads with their sockets, the rings between them, and its lease.

use super::Outcome;
use crate::chooser::Chooser;
use crate::mailboxes::{Mailboxes, ModelMailbox};
use crate::sockets::{Caps, Sockets};
use crate::{ModelIo, ModelKernel};
use multibeam_broker::commands::command::{Redirect, ShardCommand};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_broker::turn::ShardSetup;
use multibeam_model::routes::Routes;
use multibeam_model::{ConnectionId, Replica, ShardId, Time};
use multibeam_node::config::LoopLimits;
use multibeam_node::shard::event_loop::{Loop, Next};
use multibeam_node::shard::kernel::Mailbox;
use multibeam_node::shard::lease::LeaseCell;
use multibeam_node::shard::metrics::ShardMetrics;
use multibeam_shard::Shard;
use multibeam_wire::Generation;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

/// Settings that stay the same when the node restarts.
pub(super) struct Setup {
    pub shards: usize,
    pub config: ShardConfig,
    pub limits: LoopLimits,
    pub caps: Caps,
    /// Slots in each ring for requests and for replies of one thread.
    pub quotas: (usize, usize),
}

pub(super) struct Thread {
    pub shard: Loop<ModelKernel>,
    pub sockets: Rc<RefCell<Sockets>>,
    pub next: Next,
}

pub(super) struct Node {
    pub setup: Setup,
    pub threads: Vec<Thread>,
    pub lease: LeaseCell,
    pub generation: u64,
    /// Mailbox of the runtime thread, which has no loop here.
    runtime: ModelMailbox,
    /// By shard: whether it was told that the node is isolated.
    isolated: Vec<bool>,
    chooser: Rc<RefCell<dyn Chooser>>,
}

impl Node {
    pub(super) fn start(setup: Setup, chooser: Rc<RefCell<dyn Chooser>>) -> Self {
        let mut node = Self {
            runtime: runtime(&setup, &chooser),
            setup,
            threads: Vec::new(),
            lease: LeaseCell::unlimited(),
            generation: 0,
            isolated: Vec::new(),
            chooser,
        };
        node.restart();
        node
    }

    /// Replaces the node with one of the next generation.
    pub(super) fn restart(&mut self) {
        self.generation += 1;
        self.runtime = runtime(&self.setup, &self.chooser);
        self.threads = (0..self.setup.shards).map(|id| self.thread(id)).collect();
        self.isolated = vec![false; self.setup.shards];
    }

    fn thread(&self, id: usize) -> Thread {
        let sockets = Rc::new(RefCell::new(Sockets::new(self.setup.caps, Rc::clone(&self.chooser))));
        let mailbox = ModelMailbox::new(Rc::clone(self.runtime.mailboxes()), id);
        let kernel = ModelKernel::new(ModelIo::new(Rc::clone(&sockets)), mailbox);
        let setup = ShardSetup {
            id: ShardId(id as u16),
            shards: self.setup.shards as u16,
            routes: Arc::new(Routes::alone(Replica::default(), Generation(self.generation))),
            seed: 7,
        };
        let shard = Shard::new(self.setup.config.clone(), setup);
        let limits = self.setup.limits.clone();
        let shard = Loop::new(kernel, shard, limits, ShardMetrics::new(), self.lease.clone());
        Thread { shard, sockets, next: Next::Again }
    }

    /// Whether a thread has a reason to run.
    pub(super) fn is_runnable(&self, at: usize, now: Time) -> bool {
        let thread = &self.threads[at];
        match thread.next {
            Next::Again => true,
            Next::Sleep(until) => {
                thread.sockets.borrow().has_edges()
                    || self.runtime.mailboxes().borrow().rung(at)
                    || until.is_some_and(|until| until <= now)
            }
            Next::Done => false,
        }
    }

    /// Time at which the first of the sleeping threads wakes.
    pub(super) fn wakes_at(&self) -> Option<Time> {
        let wake = self.threads.iter().filter_map(|thread| match thread.next {
            Next::Sleep(until) => until,
            Next::Again | Next::Done => None,
        });
        wake.min()
    }

    /// Lets threads go on that were preempted while they wrote to a ring.
    pub(super) fn resume_preempted(&self) {
        self.runtime.mailboxes().borrow_mut().resume_preempted();
    }

    /// Whether the home shard of a topic has answered the publish with this sequence number.
    pub(super) fn is_stored(&self, topic: &str, at: usize, connection: ConnectionId, seq: u32) -> bool {
        let classes = &self.setup.config.classes;
        let home = usize::from(classes.partition_of(topic).home(self.threads.len() as u16).0);
        home == at || self.runtime.mailboxes().borrow().answered(at, connection, seq)
    }

    pub(super) fn is_isolated(&self, at: usize) -> bool {
        self.isolated[at]
    }

    /// Tells all shards whose ring has free capacity whether the node is isolated.
    pub(super) fn isolate(&mut self, isolated: bool) {
        for at in 0..self.threads.len() {
            if self.runtime.free_capacity(at) > 0 {
                self.isolated[at] = isolated;
                self.runtime.send_to_shard(
                    at,
                    ShardCommand::Redirect(if isolated { Redirect::Isolated } else { Redirect::None }),
                );
            }
        }
        self.runtime.flush();
    }

    /// Probes a shard unless a probe is pending; the real runtime has at most one open request too.
    pub(super) fn probe(&mut self, to: usize) {
        let pending = self.runtime.mailboxes().borrow().will_wake(self.threads.len());
        if self.runtime.free_capacity(to) > 0 && !pending {
            self.runtime.send_to_shard(to, ShardCommand::Probe { id: 1 });
            self.runtime.flush();
        }
        self.take_runtime_commands();
    }

    pub(super) fn take_runtime_commands(&mut self) {
        while self.runtime.pop().is_some() {}
        self.runtime.drained();
    }

    /// Tells all shards to stop.
    pub(super) fn stop(&mut self) -> Result<(), String> {
        self.take_runtime_commands();
        for at in 0..self.threads.len() {
            if self.runtime.free_capacity(at) == 0 {
                return Err(format!("shard {at} did not release the slots of its ring"));
            }
            self.runtime.send_to_shard(at, ShardCommand::Stop);
            self.runtime.flush();
        }
        self.runtime.arm();
        Ok(())
    }

    /// Checks that a stopped node holds no sockets.
    pub(super) fn check_stopped(&self) -> Result<(), String> {
        for (at, thread) in self.threads.iter().enumerate() {
            let sockets = thread.sockets.borrow();
            if thread.next != Next::Done || sockets.held() > 0 || sockets.leaks() > 0 {
                let held = sockets.held();
                let leaks = sockets.leaks();
                return Err(format!(
                    "shard {at} is in state {:?} after the stop, with {held} sockets and {leaks} leaks",
                    thread.next
                ));
            }
        }
        Ok(())
    }

    /// Adds the counts since the last start to `outcome`.
    pub(super) fn collect(&mut self, outcome: &mut Outcome) {
        for thread in &mut self.threads {
            for stat in Stat::ALL {
                let count = thread.shard.stats().load(*stat);
                outcome.stats.add(*stat, count);
            }
            outcome.calls += thread.sockets.borrow().counts().calls;
        }
        outcome.preempted += self.runtime.mailboxes().borrow().counts().preempted;
    }
}

fn runtime(setup: &Setup, chooser: &Rc<RefCell<dyn Chooser>>) -> ModelMailbox {
    let (requests, replies) = setup.quotas;
    ModelMailbox::new(
        Mailboxes::new(ShardSetup::threads_for(setup.shards), requests, replies, Rc::clone(chooser)),
        setup.shards,
    )
}
