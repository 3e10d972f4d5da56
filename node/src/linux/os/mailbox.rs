//! Mailboxes of a node's threads, made of a mesh of rings.

use crate::linux::epoll::Doorbell;
use crate::platform::RuntimeMailbox;
use crate::shard::kernel::Mailbox;
use multibeam_broker::commands::command::Command;
use multibeam_broker::turn::ShardSetup;
use multibeam_rings::{Endpoint, Lane, Quota, Wake, mesh};
use std::sync::Arc;
use tokio::sync::Notify;

/// Wakes a thread of the node.
#[derive(Debug)]
pub enum Bell {
    /// For a shard, which waits in epoll.
    Shard(Doorbell),
    /// For a task, on the runtime or on one of the threads for links, HTTP and the store.
    Task(Arc<Notify>),
}

impl Wake for Bell {
    fn wake(&self) {
        match self {
            Self::Shard(doorbell) => doorbell.ring(),
            Self::Task(notify) => notify.notify_one(),
        }
    }
}

/// The mailboxes of a node.
#[derive(Debug)]
pub struct Mailboxes {
    pub shards: Vec<RingMailbox>,
    pub runtime: RingMailbox,
    pub links: RingMailbox,
    pub admin: RingMailbox,
    pub store: RingMailbox,
    pub api: Vec<RingMailbox>,
}

impl Mailboxes {
    /// Creates one for each shard, in the order of `doorbells`, and those of the other threads.
    /// `commands` and `replies` are the ring quota of each producer.
    #[must_use]
    pub fn new(doorbells: Vec<Doorbell>, commands: usize, replies: usize) -> Self {
        let shards = doorbells.len();
        let tasks = (shards..ShardSetup::threads_for(shards)).map(|_| Bell::Task(Arc::new(Notify::new())));
        let bells = doorbells.into_iter().map(Bell::Shard).chain(tasks).collect();
        let quota = |_from, _to| Quota { commands, replies };
        let mut mailboxes = mesh(quota, bells).into_iter().map(|endpoint| RingMailbox { endpoint });
        let shards = mailboxes.by_ref().take(shards).collect();
        let [runtime, links, admin, store] =
            std::array::from_fn(|_| mailboxes.next().expect("the mesh has as many endpoints as bells"));
        Self { shards, runtime, links, admin, store, api: mailboxes.collect() }
    }
}

/// The mailbox of one thread.
#[derive(Debug)]
pub struct RingMailbox {
    endpoint: Endpoint<Command, Bell>,
}

/// The mesh has at most 2^16 threads, so every valid number fits.
fn index(to: usize) -> u16 {
    u16::try_from(to).unwrap_or(u16::MAX)
}

impl Mailbox for RingMailbox {
    fn free_capacity(&mut self, to: usize) -> usize {
        self.endpoint.free_capacity(index(to))
    }

    fn want_capacity(&mut self, to: usize) -> bool {
        self.endpoint.want_capacity(index(to))
    }

    #[inline]
    fn push(&mut self, to: usize, command: Command) {
        let lane = if command.is_reply() { Lane::Reply } else { Lane::Command };
        self.endpoint.push(index(to), lane, command);
    }

    fn flush(&mut self) {
        self.endpoint.flush();
    }

    #[inline]
    fn pop(&mut self) -> Option<(usize, Command)> {
        self.endpoint.pop().map(|(from, command)| (usize::from(from), command))
    }

    fn drained(&mut self) {
        self.endpoint.released();
    }

    fn is_empty(&mut self) -> bool {
        self.endpoint.is_empty()
    }

    fn arm(&mut self) {
        self.endpoint.arm();
    }

    /// Also clears notifications of free capacity, since an awake thread checks the free capacity itself.
    fn disarm(&mut self) {
        self.endpoint.disarm();
        while self.endpoint.granted().is_some() {}
    }
}

impl RuntimeMailbox for RingMailbox {
    async fn rung(&mut self) {
        match self.endpoint.wake() {
            Bell::Task(notify) => notify.notified().await,
            Bell::Shard(_) => unreachable!("shards wait in epoll"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_broker::commands::command::{RuntimeCommand, ShardCommand};

    #[test]
    fn notification_of_free_capacity_prevents_sleep_once() {
        let doorbells = vec![Doorbell::new().expect("a descriptor")];
        let Mailboxes { mut shards, mut runtime, .. } = Mailboxes::new(doorbells, 1, 1);
        let shard = &mut shards[0];
        assert_eq!(runtime.free_capacity(0), 1);
        runtime.push(0, Command::Shard(ShardCommand::Probe { id: 1 }));
        runtime.flush();
        assert_eq!(runtime.free_capacity(0), 0);
        assert!(!runtime.want_capacity(0));
        runtime.arm();
        assert!(runtime.is_empty());

        assert_eq!(shard.pop(), Some((1, Command::Shard(ShardCommand::Probe { id: 1 }))));
        shard.push(1, Command::Runtime(RuntimeCommand::Probed { id: 1, self_checks: Box::default() }));
        shard.drained();
        assert!(!runtime.is_empty());
        runtime.disarm();
        assert_eq!((runtime.free_capacity(0), runtime.pop()), (1, None));
        runtime.arm();
        assert!(runtime.is_empty(), "the notification was not cleared");
        runtime.disarm();

        shard.flush();
        assert_eq!(
            runtime.pop(),
            Some((0, Command::Runtime(RuntimeCommand::Probed { id: 1, self_checks: Box::default() })))
        );
    }
}
