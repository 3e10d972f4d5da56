//! Passes calls to the shards, and returns their results. This is the only way in which the admin server
//! publishes, for the HTTP API, for operators and for the console. On each HTTP thread, one task owns the
//! mailbox.
//!
//! Each shard has its own account for a user. All calls of a user therefore go to one shard if they read
//! history, or if that user has a limit. Other publishes are spread over the shards by their connections, so
//! that one back end can use them all.
//!
//! A call stays charged until its result has arrived, even if its caller has left, so the
//! budget for requests limits what is queued here and in the shards.

use super::super::caller::Caller;
use super::super::problem::Problem;
use super::super::shares::Charge;
use crate::platform::RuntimeMailbox;
use multibeam_broker::commands::call::{CALL_MAX, Call, CallMessage, CallRequest, CallResult, CallSender};
use multibeam_broker::commands::command::{AdminCommand, PublishRefusal, ShardCommand, Stored};
use multibeam_wire::{ErrorCode, Outcome};
use smol_str::SmolStr;
use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};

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
    /// It is dropped at the `deadline`, which tells the caller that no result will come.
    reply: Option<oneshot::Sender<(CallResult, Option<Charge>)>>,
    deadline: Instant,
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

    /// Creates a handle and a task for another thread, which has its own mailbox. [`Calls::close`] applies to
    /// both.
    pub(in crate::http) fn for_another_thread(&self) -> (Self, CallTask) {
        let (calls, task) = Self::new(self.shards);
        (Self { closed: Arc::clone(&self.closed), ..calls }, task)
    }

    /// Refuses all later calls, because no shard would answer them. The admin server of a drained node
    /// outlives its shards.
    pub fn close(&self) {
        self.closed.get_or_init(|| ());
    }

    /// Lets a shard carry out a request with the token and the address of `caller`. Returns the result, and
    /// `charge` again, which the caller needs for the response.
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
            Problem::refused(
                ErrorCode::Deadline,
                "this node did not finish the request in time and may be overloaded; try \
                 again, or check /healthz",
            )
        })?;
        Ok((result, charge.expect("the charge returns with the result")))
    }

    /// Publishes at most [`multibeam_wire::limits::DEDUP_WINDOW`] messages as the node itself, and returns
    /// the result of each. The caller has checked the right to that. Without a `charge`, it has to await the
    /// result before it publishes again.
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
        let call = Call { sender: CallSender::Node, token: SmolStr::default(), request };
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

    /// Queues a call for a shard, and returns its result with `charge`. `None` if the shard has not answered
    /// in time.
    async fn run(
        &self,
        shard: usize,
        call: Call,
        charge: Option<Charge>,
    ) -> Option<(CallResult, Option<Charge>)> {
        let (reply, result) = oneshot::channel();
        let pending = Pending { charge, reply: Some(reply), deadline: Instant::now() + RESULT_MAX };
        let _ = self.queue.send(Queued { shard, call: Box::new(call), pending });
        result.await.ok()
    }
}

impl CallTask {
    /// Sends the queued calls to the shards, and passes their results back. Runs until every [`Calls`] is
    /// dropped.
    pub async fn serve(mut self, mut mailbox: impl RuntimeMailbox) {
        // All calls share one timer. A timer for each would cost a system call, with which tokio wakes its
        // own thread.
        let mut timer = pin!(sleep(RESULT_MAX));
        // An idle thread needs no wake-up. A later call has a later deadline, so a running timer need not be
        // moved for it.
        let mut is_timer_running = false;
        loop {
            mailbox.disarm();
            while let Some((_, AdminCommand::CallResult(number, result))) = mailbox.receive() {
                if let Some(Pending { charge, reply: Some(reply), .. }) = self.pending.remove(&number) {
                    let _ = reply.send((*result, charge));
                }
            }
            mailbox.drained();
            while let Ok(queued) = self.queue.try_recv() {
                self.unsent[queued.shard].push_back(queued);
            }
            if !is_timer_running && let Some(deadline) = self.expire(Instant::now()) {
                timer.as_mut().reset(deadline);
                is_timer_running = true;
            }
            (0..self.unsent.len()).for_each(|shard| self.send(shard, &mut mailbox));
            mailbox.flush();
            mailbox.arm();
            if !mailbox.is_empty() {
                continue;
            }
            tokio::select! {
                biased;
                () = &mut timer, if is_timer_running => is_timer_running = false,
                () = mailbox.rung() => {}
                queued = self.queue.recv() => match queued {
                    Some(queued) => self.unsent[queued.shard].push_back(queued),
                    None => return,
                },
            }
        }
    }

    /// Ends the wait for the results that are overdue. Returns the first deadline of the others, if there are
    /// any.
    fn expire(&mut self, now: Instant) -> Option<Instant> {
        let unsent = self.unsent.iter_mut().flatten().map(|queued| &mut queued.pending);
        let mut first_deadline: Option<Instant> = None;
        for pending in self.pending.values_mut().chain(unsent) {
            if pending.deadline <= now {
                pending.reply = None;
            } else if first_deadline.is_none_or(|first| pending.deadline < first) {
                first_deadline = Some(pending.deadline);
            }
        }
        first_deadline
    }

    /// Sends calls while the ring has free slots. After that, the shard wakes this task when it has one
    /// again. A call whose caller has left or whose deadline has passed is dropped instead.
    fn send(&mut self, shard: usize, mailbox: &mut impl RuntimeMailbox) {
        while !self.unsent[shard].is_empty() {
            if mailbox.free_capacity(shard) == 0 {
                if mailbox.want_capacity(shard) {
                    continue;
                }
                return;
            }
            let is_awaited =
                |queued: &Queued| queued.pending.reply.as_ref().is_some_and(|reply| !reply.is_closed());
            let next = self.unsent[shard].pop_front().filter(is_awaited);
            if let Some(Queued { call, pending, .. }) = next {
                self.sent += 1;
                self.pending.insert(self.sent, pending);
                mailbox.send_to_shard(shard, ShardCommand::Call(self.sent, call));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::linux::epoll::Doorbell;
    use crate::linux::os::Mailboxes;

    #[tokio::test(start_paused = true)]
    async fn call_to_a_stalled_shard_ends_at_its_own_deadline() {
        // The ring has one slot, so the second call is never sent.
        let Mailboxes { admin, shards: _stalled, .. } = Mailboxes::new(vec![Doorbell::new().unwrap()], 1, 1);
        let (calls, task) = Calls::new(1);
        let call_after = async |seconds| {
            sleep(Duration::from_secs(seconds)).await;
            let began_at = Instant::now();
            let results = calls.publish_as_node(vec![CallMessage::default()], None).await;
            assert!(matches!(results[..], [Err(NotConfirmed::Unknown(_))]), "{results:?}");
            began_at.elapsed()
        };
        tokio::select! {
            () = task.serve(admin) => unreachable!("the handle exists"),
            () = sleep(10 * RESULT_MAX) => panic!("a call has not ended"),
            waited = async { tokio::join!(call_after(1), call_after(3)) } => {
                assert_eq!(waited, (RESULT_MAX, RESULT_MAX));
            }
        }
    }
}
