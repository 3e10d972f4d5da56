//! Passes calls to the shards, and returns their results. This is the only way in which the admin server publishes, for the HTTP API,
//! for operators and for the console. On each HTTP thread, one task owns the mailbox.
//!
//! Each shard has its own account for a user. All calls of a user therefore go to one shard if they read history, or if that user has a
//! limit. Other publishes are spread over the shards by their connections, so that one back end can use them all.
//!
//! A call stays charged until its result has arrived, even if its caller has left, so the
//! budget for requests limits what is queued here and in the shards.

use super::super::caller::Caller;
use super::super::problem::Problem;
use super::super::shares::Charge;
use crate::platform::RuntimeMailbox;
use multibeam_proto::{
    AdminCommand, CALL_MAX, Call, CallMessage, CallRequest, CallResult, CallSender, PublishRefusal,
    ShardCommand, Stored,
};
use multibeam_wire::{ErrorCode, Outcome};
use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Time for the result of a call, which only a shard that has stalled or stopped exceeds.
pub(super) const RESULT_MAX: Duration = CALL_MAX.saturating_add(Duration::from_millis(500));

const CLOSED: &str = "this node is stopping or has left its cluster; send the request to another node";

/// Handle of the task.
#[derive(Clone, Debug)]
pub struct Calls {
    queue: mpsc::UnboundedSender<Queued>,
    shards: usize,
    /// It is set when the shards are about to stop.
    closed: Arc<OnceLock<()>>,
}

#[derive(Debug)]
struct Queued {
    shard: usize,
    call: Box<Call>,
    pending: Pending,
}

#[derive(Debug)]
struct Pending {
    charge: Option<Charge>,
    reply: oneshot::Sender<(CallResult, Option<Charge>)>,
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

/// Why a message of the node itself has no position.
#[derive(Clone, Debug, thiserror::Error)]
pub(in crate::http) enum NotConfirmed {
    #[error("not published: {0}")]
    NotStored(String),
    #[error("the message may or may not be published: {0}")]
    Unknown(String),
}

impl From<PublishRefusal> for NotConfirmed {
    fn from(refusal: PublishRefusal) -> Self {
        let reason = refusal.code.sentence().to_owned();
        match refusal.outcome {
            Outcome::NotStored => Self::NotStored(reason),
            Outcome::Unknown => Self::Unknown(reason),
        }
    }
}

impl Calls {
    #[must_use]
    pub fn new(shards: usize) -> (Self, CallTask) {
        let (sender, queue) = mpsc::unbounded_channel();
        let unsent = (0..shards).map(|_| VecDeque::new()).collect();
        (
            Self { queue: sender, shards, closed: Arc::default() },
            CallTask { queue, unsent, pending: BTreeMap::new(), sent: 0 },
        )
    }

    /// Creates a handle and a task for another thread, which has its own mailbox. [`Calls::close`] applies to both.
    pub(in crate::http) fn for_another_thread(&self) -> (Self, CallTask) {
        let (calls, task) = Self::new(self.shards);
        (Self { closed: Arc::clone(&self.closed), ..calls }, task)
    }

    /// Refuses all later calls, because no shard would answer them. The admin server of a drained node outlives its shards.
    pub fn close(&self) {
        self.closed.get_or_init(|| ());
    }

    /// Returns the result, and the charge for the response.
    ///
    /// # Errors
    /// The node is stopping. Or the shard has not answered, so it is unknown what it has done.
    pub(super) async fn call(
        &self,
        caller: &Caller,
        request: CallRequest,
        charge: Charge,
    ) -> Result<(CallResult, Charge), Problem> {
        if self.closed.get().is_some() {
            return Err(Problem::unavailable(CLOSED));
        }
        let call = Call {
            sender: CallSender::Caller {
                subject: caller.authorization().map(|authorization| authorization.subject.clone()),
                address: caller.address.into(),
            },
            token: caller.token.as_ref().map(|token| token.text.clone()).unwrap_or_default(),
            request,
        };
        let is_spread = !caller.is_limited && matches!(call.request, CallRequest::Publish { .. });
        let shard = if is_spread { self.shard_for(&caller.slot.id()) } else { self.shard_for(&caller.user) };
        let (result, charge) = self.run(shard, call, Some(charge)).await.ok_or_else(|| {
            Problem::refused(ErrorCode::Deadline, "this node did not finish the request in time and may be overloaded; try again, or check /healthz")
        })?;
        Ok((result, charge.expect("the charge returns with the result")))
    }

    /// Publishes at most [`multibeam_wire::limits::DEDUP_WINDOW`] messages as the node itself, and returns the result of each. The caller
    /// has checked the right to that. Without a `charge`, it has to await the result before it publishes again.
    pub(in crate::http) async fn publish_as_node(
        &self,
        messages: Vec<CallMessage>,
        charge: Option<Charge>,
    ) -> Vec<Result<Stored, NotConfirmed>> {
        let count = messages.len();
        if self.closed.get().is_some() {
            return vec![Err(NotConfirmed::NotStored(CLOSED.to_owned())); count];
        }
        let request = CallRequest::Publish { key: None, messages };
        let call = Call { sender: CallSender::Node, token: String::new(), request };
        let error = match self.run(self.shard_for(&call.sender.user()), call, charge).await {
            Some((CallResult::Published(results), _)) => {
                return results.into_iter().map(|result| result.map_err(NotConfirmed::from)).collect();
            }
            Some((CallResult::Closed { detail, .. }, _)) => NotConfirmed::NotStored(detail),
            Some((other, _)) => unreachable!("{other:?} is for another kind of call"),
            None => NotConfirmed::Unknown("this node did not answer in time; check /healthz".to_owned()),
        };
        vec![Err(error); count]
    }

    fn shard_for(&self, key: &impl Hash) -> usize {
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);
        hasher.finish() as usize % self.shards
    }

    /// `None` if the shard has not answered in time.
    async fn run(
        &self,
        shard: usize,
        call: Call,
        charge: Option<Charge>,
    ) -> Option<(CallResult, Option<Charge>)> {
        let (reply, result) = oneshot::channel();
        let _ = self.queue.send(Queued { shard, call: Box::new(call), pending: Pending { charge, reply } });
        tokio::time::timeout(RESULT_MAX, result).await.ok()?.ok()
    }
}

impl CallTask {
    /// Runs until every [`Calls`] is dropped.
    pub async fn serve(mut self, mut mailbox: impl RuntimeMailbox) {
        loop {
            mailbox.disarm();
            while let Some((_, AdminCommand::CallResult(number, result))) = mailbox.receive() {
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
                mailbox.send_to_shard(shard, ShardCommand::Call(self.sent, call));
            }
        }
    }
}
