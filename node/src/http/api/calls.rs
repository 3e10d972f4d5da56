//! Passes the calls of the HTTP API to the shards, and returns their results. One task owns the mailbox of the admin thread.
//!
//! All calls of a user go to one shard, which keeps that user's account. A call stays charged until its result has arrived, even if its
//! caller has left, so the budget for requests limits what is queued here and in the shards.

use super::super::caller::Caller;
use super::super::problem::Problem;
use super::super::shares::Charge;
use crate::platform::RuntimeMailbox;
use multibeam_proto::{CALL_MAX, Call, CallRequest, CallResult, Command};
use multibeam_wire::ErrorCode;
use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Time for the result of a call, which only a shard that has stalled or stopped exceeds.
pub(super) const RESULT_MAX: Duration = CALL_MAX.saturating_add(Duration::from_millis(500));

/// Handle of the task.
#[derive(Clone, Debug)]
pub struct Calls {
    queue: mpsc::UnboundedSender<Queued>,
    shards: usize,
}

#[derive(Debug)]
struct Queued {
    shard: usize,
    call: Box<Call>,
    pending: Pending,
}

#[derive(Debug)]
struct Pending {
    charge: Charge,
    reply: oneshot::Sender<(CallResult, Charge)>,
}

/// The state of the task.
#[derive(Debug)]
pub struct CallTask {
    queue: mpsc::UnboundedReceiver<Queued>,
    /// For each shard, the calls that wait for a free slot in its ring.
    unsent: Vec<VecDeque<Queued>>,
    pending: BTreeMap<u64, Pending>,
    sent: u64,
}

impl Calls {
    #[must_use]
    pub fn new(shards: usize) -> (Self, CallTask) {
        let (sender, queue) = mpsc::unbounded_channel();
        let unsent = (0..shards).map(|_| VecDeque::new()).collect();
        (Self { queue: sender, shards }, CallTask { queue, unsent, pending: BTreeMap::new(), sent: 0 })
    }

    /// Returns the result, and the charge for the response.
    ///
    /// # Errors
    /// The shard has not answered, so it is unknown what it has done.
    pub(super) async fn call(
        &self,
        caller: &Caller,
        request: CallRequest,
        charge: Charge,
    ) -> Result<(CallResult, Charge), Problem> {
        let mut hasher = DefaultHasher::new();
        caller.user.hash(&mut hasher);
        let call = Box::new(Call {
            token: caller.token.as_ref().map(|(token, _)| token.clone()).unwrap_or_default(),
            subject: caller.authorization().map(|authorization| authorization.subject.clone()),
            address: caller.address.into(),
            request,
        });
        let (reply, result) = oneshot::channel();
        let shard = hasher.finish() as usize % self.shards;
        let _ = self.queue.send(Queued { shard, call, pending: Pending { charge, reply } });
        let result = tokio::time::timeout(RESULT_MAX, result).await.ok().and_then(Result::ok);
        result.ok_or_else(|| {
            Problem::refused(ErrorCode::Deadline, "this node did not finish the request in time and may be overloaded; try again, or check /healthz")
        })
    }
}

impl CallTask {
    /// Runs until every [`Calls`] is dropped.
    pub async fn serve(mut self, mut mailbox: impl RuntimeMailbox) {
        loop {
            mailbox.disarm();
            while let Some((from, command)) = mailbox.pop() {
                let Command::CallResult(number, result) = command else {
                    unreachable!("shard {from} has sent {command:?} to the admin thread")
                };
                if let Some(Pending { charge, reply }) = self.pending.remove(&number) {
                    let _ = reply.send((*result, charge));
                }
            }
            mailbox.drained();
            while let Ok(queued) = self.queue.try_recv() {
                self.unsent[queued.shard].push_back(queued);
            }
            (0..self.unsent.len()).for_each(|shard| self.send(shard, &mut mailbox));
            mailbox.flush();
            mailbox.arm();
            if !mailbox.is_empty() {
                continue;
            }
            tokio::select! {
                biased;
                () = mailbox.rung() => {}
                queued = self.queue.recv() => match queued {
                    Some(queued) => self.unsent[queued.shard].push_back(queued),
                    None => return,
                },
            }
        }
    }

    /// Sends calls while the ring has free slots. After that, the shard wakes this task when it has one again.
    fn send(&mut self, shard: usize, mailbox: &mut impl RuntimeMailbox) {
        while !self.unsent[shard].is_empty() {
            if mailbox.free_capacity(shard) == 0 {
                if mailbox.want_capacity(shard) {
                    continue;
                }
                return;
            }
            let next = self.unsent[shard].pop_front().filter(|queued| !queued.pending.reply.is_closed());
            if let Some(Queued { call, pending, .. }) = next {
                self.sent += 1;
                self.pending.insert(self.sent, pending);
                mailbox.push(shard, Command::Call(self.sent, call));
            }
        }
    }
}
