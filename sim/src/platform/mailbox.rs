//! Mailbox of the node's runtime, link thread or admin thread: the model's mailbox with a doorbell that a
//! task can await.

use multibeam_broker::commands::command::Command;
use multibeam_node::platform::RuntimeMailbox;
use multibeam_node::shard::kernel::Mailbox;
use multibeam_testkit::mailboxes::{Mailboxes, ModelMailbox};
use std::cell::RefCell;
use std::rc::Rc;
use tokio::sync::Notify;

#[derive(Debug)]
pub struct SimMailbox {
    mailbox: ModelMailbox,
    bell: Rc<Notify>,
}

impl SimMailbox {
    pub(super) fn new(mailboxes: &Rc<RefCell<Mailboxes>>, own: usize) -> Self {
        let bell = Rc::new(Notify::new());
        let ring = Rc::clone(&bell);
        mailboxes.borrow_mut().on_ring(own, move || ring.notify_one());
        Self { mailbox: ModelMailbox::new(Rc::clone(mailboxes), own), bell }
    }
}

impl RuntimeMailbox for SimMailbox {
    async fn rung(&mut self) {
        self.bell.notified().await;
    }
}

impl Mailbox for SimMailbox {
    fn free_capacity(&mut self, to: usize) -> usize {
        self.mailbox.free_capacity(to)
    }

    fn want_capacity(&mut self, to: usize) -> bool {
        self.mailbox.want_capacity(to)
    }

    fn push(&mut self, to: usize, command: Command) {
        self.mailbox.push(to, command);
    }

    fn flush(&mut self) {
        self.mailbox.flush();
    }

    fn pop(&mut self) -> Option<(usize, Command)> {
        self.mailbox.pop()
    }

    fn drained(&mut self) {
        self.mailbox.drained();
    }

    fn is_empty(&mut self) -> bool {
        self.mailbox.is_empty()
    }

    fn arm(&mut self) {
        self.mailbox.arm();
    }

    fn disarm(&mut self) {
        self.mailbox.disarm();
    }
}
