//! [`Logins`]: the queue of passwords and cookies for the runtime thread, which checks them against the
//! password file or asks the application's back end.
//!
//! A client is stalled while it waits for the answer. Addresses are served round-robin, and each has a window
//! of logins in progress. As in the slow start of TCP, it grows with each success and is halved by each
//! failure. So an address that guesses passwords keeps the back end busy with one call at a time.

use super::client::Gate;
use super::failed_logins::{Attempt, FailedLogins};
use super::presented::{LoginStep, Presented};
use super::{Clients, ClientsState, Stall};
use crate::collections::fair_queue::FairQueue;
use crate::commands::command::RuntimeCommand;
use crate::commands::login::{Login, LoginResult};
use crate::stats::Stat;
use crate::turn::work;
use multibeam_model::identity::UserId;
use multibeam_model::{ConnectionId, Time};
use multibeam_token::{AuthMethod, AuthMethods, Policy};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tracing::debug;

/// Unanswered logins of a shard.
const LOGINS_MAX: usize = 32;

#[derive(Debug, Default)]
pub(super) struct Logins {
    failed: FailedLogins,
    /// The logins that wait because of earlier failures, by the end of the wait. A client that leaves stays
    /// until then.
    delayed: BTreeSet<(Time, ConnectionId)>,
    /// A client that leaves stays in the queue.
    unsent: FairQueue<ConnectionId>,
    /// The logins that were sent.
    unanswered: BTreeMap<ConnectionId, Option<Attempt>>,
    /// The windows of the addresses that have logins in progress.
    windows: BTreeMap<UserId, Window>,
    /// The address of each login that is unsent or unanswered.
    addresses: BTreeMap<ConnectionId, UserId>,
}

#[derive(Debug, Default)]
struct Window {
    in_progress: usize,
    /// The logins that may be in progress beside the first.
    extra: usize,
    /// A client that leaves stays in the queue.
    waiting: VecDeque<ConnectionId>,
}

/// How a login that was in progress has ended.
#[derive(Clone, Copy, Debug)]
enum LoginEnd {
    Accepted,
    /// It was denied, or could not be checked.
    Failed,
    /// Its client has left or was closed before the login was sent, or the login has to wait again.
    NotSent,
}

impl Logins {
    pub(super) fn release_memory(&mut self) {
        self.unsent.release_memory();
    }

    /// The clients whose logins wait to be sent. For checks.
    pub(super) fn unsent(&self) -> impl Iterator<Item = ConnectionId> {
        let waiting = self.windows.values().flat_map(|window| &window.waiting);
        self.unsent.iter().chain(waiting).chain(self.delayed.iter().map(|(_, id)| id)).copied()
    }

    /// Whether the login of a client was sent, and has no answer yet.
    pub(super) fn is_sent(&self, id: ConnectionId) -> bool {
        self.unanswered.contains_key(&id)
    }

    /// Until when a login that is about to be sent has to wait for the other attempts with its name.
    fn blocked_until(&self, attempt: &Attempt, now: Time) -> Option<Time> {
        self.failed.blocked_until(attempt, self.unanswered.values().flatten(), now)
    }

    /// When the next delayed login may go on.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.delayed.first().map(|(until, _)| *until)
    }
}

impl ClientsState {
    /// Whether logins wait for their answer, or for the end of their delay.
    pub fn has_waiting_logins(&self) -> bool {
        !self.logins.unanswered.is_empty() || !self.logins.delayed.is_empty()
    }

    /// Handles the answer of the runtime thread to a login. It counts a wrong or right password, makes space
    /// for the next logins of the address, and resumes the client.
    pub fn handle_login_result(&mut self, id: ConnectionId, result: LoginResult, policy: &Policy, now: Time) {
        let is_accepted = matches!(result, LoginResult::Accepted { .. } | LoginResult::InPasswordFile(_));
        match self.logins.unanswered.remove(&id).expect("the login was sent") {
            Some(attempt) if is_accepted => {
                policy.users.known_clients().insert(attempt.client);
                self.logins.failed.handle_success(attempt);
            }
            Some(attempt) if result == LoginResult::Denied => self.logins.failed.handle_failure(attempt, now),
            // A failure of the back end says nothing about the password, and a cookie is no guess.
            Some(_) | None => {}
        }
        debug!(client = ?id, is_accepted, "login answered");
        self.release_login(id, if is_accepted { LoginEnd::Accepted } else { LoginEnd::Failed });
        // The result is kept for the handshake, which the client repeats. It may have left or timed out
        // meanwhile.
        if self.resume(id, Stall::Login)
            && let Some(LoginStep::Sent { name }) = self.take_login_step(id.slot)
        {
            self.set_login_step(id.slot, LoginStep::Answered { name, result });
        }
    }

    /// Queues a login in the window of its address, unless the client has left.
    fn queue_login(&mut self, id: ConnectionId) {
        let Some(client) = self.get(id) else { return };
        let address = client.user_id();
        self.logins.windows.entry(address).or_default().waiting.push_back(id);
        self.fill_window(address);
    }

    /// Ends a login in the window of its address, resizes the window, and queues the logins that fit now.
    fn release_login(&mut self, id: ConnectionId, end: LoginEnd) {
        let address = self.logins.addresses.remove(&id).expect("the login is in progress");
        let window = self.logins.windows.get_mut(&address).expect("the address has a login in progress");
        window.in_progress -= 1;
        window.extra = match end {
            LoginEnd::Accepted => LOGINS_MAX.min(window.extra + 1),
            LoginEnd::Failed => window.extra / 2,
            LoginEnd::NotSent => window.extra,
        };
        self.fill_window(address);
    }

    /// Queues the waiting logins of an address that fit into its window.
    fn fill_window(&mut self, address: UserId) {
        let mut window = self.logins.windows.remove(&address).unwrap_or_default();
        while window.in_progress <= window.extra
            && let Some(id) = window.waiting.pop_front()
        {
            if self.get(id).is_some() {
                window.in_progress += 1;
                self.logins.addresses.insert(id, address);
                self.logins.unsent.push(self.ledger.user_key(id.slot), id);
            }
        }
        if window.in_progress > 0 {
            self.logins.windows.insert(address, window);
        }
    }
}

impl Clients<'_> {
    /// Queues the login of a client without a token, if it has offered one. Returns whether the client has to
    /// wait for the answer.
    ///
    /// `token` is the one in the handshake, and is empty if there is none. The result is also false if the
    /// login has its answer already, or is denied at once because the client lacks a required certificate.
    pub(super) fn begin_login(&mut self, id: ConnectionId, token: &str, now: Time) -> bool {
        let presented = self.state.presented.get(&id.slot).filter(|_| token.is_empty());
        let Some(Presented { required, certificate, login: Some(LoginStep::Offered(login)), .. }) = presented
        else {
            return false;
        };
        let name = login.name();
        let auth_methods = AuthMethods::NONE
            .with(AuthMethod::Password)
            .with_if(AuthMethod::Certificate, certificate.is_some());
        if self.turn.config.access.policy.check_auth_methods(*required, auth_methods).is_err() {
            // A client without the certificate must not be able to try out passwords.
            self.state.take_login_step(id.slot);
            self.state.set_login_step(id.slot, LoginStep::Answered { name, result: LoginResult::Denied });
            return false;
        }
        let attempt = self.attempt(id, login);
        let delay = attempt.map(|it| self.state.logins.failed.delay(it.source, now)).unwrap_or_default();
        if delay.is_zero() {
            self.state.queue_login(id);
        } else {
            debug!(client = ?id, ?delay, "delaying a login after wrong passwords");
            self.state.logins.delayed.insert((now + delay, id));
            self.turn.stats.add(Stat::LoginsDelayed, 1);
        }
        // The client has passed the surge control, and need not pass it again when it repeats its handshake.
        // One beyond the limit of connections still has to find a slot then.
        let gate = &mut self.state[id.slot].gate;
        if *gate != Gate::Full {
            *gate = Gate::Admitted;
        }
        true
    }

    fn attempt(&self, id: ConnectionId, login: &Login) -> Option<Attempt> {
        Attempt::of(
            login,
            self.state[id.slot].user_id(),
            self.turn.config.access.policy.users.known_clients(),
            &self.state.logins.failed,
        )
    }

    /// Passes queued logins to the runtime thread.
    ///
    /// It first queues the logins whose delay is over. It stops at `LOGINS_MAX` unanswered ones, or when
    /// the ring to that thread is full.
    pub fn send_logins(&mut self) {
        let work_max = self.turn.end_of_share();
        while let Some(&(until, id)) = self.state.logins.delayed.first()
            && until <= self.turn.now
            && self.turn.work < work_max
        {
            self.turn.work += work::FRAME;
            self.state.logins.delayed.pop_first();
            self.state.queue_login(id);
        }
        let runtime = self.turn.setup.runtime_thread();
        // Sending has its own work limit, so that many expired delays cannot starve it.
        let work_max = self.turn.end_of_share();
        while !self.state.logins.unsent.is_empty()
            && self.state.logins.unanswered.len() < LOGINS_MAX
            && self.outbox.quotas_mut().take(runtime)
            && let Some((id, mut login)) = self.next_login(work_max)
        {
            let name = login.name();
            let attempt = self.attempt(id, &login);
            login.address = Some(self.state[id.slot].address);
            self.state.set_login_step(id.slot, LoginStep::Sent { name });
            self.state.logins.unanswered.insert(id, attempt);
            self.turn.stats.add(Stat::Logins, 1);
            self.outbox.send_to_runtime(RuntimeCommand::Login(Box::new((id, login))));
        }
    }

    /// Takes the next unsent login whose client still waits for it, and ends or delays those before it. If
    /// the work of the turn reaches `work_max` first, it asks for another turn.
    fn next_login(&mut self, work_max: u64) -> Option<(ConnectionId, Login)> {
        loop {
            let (_, id) = self.state.logins.unsent.pop_and_postpone()?;
            if self.state.get(id).is_some_and(|client| client.stalled == Some(Stall::Login))
                && let Some(LoginStep::Offered(login)) = self.state.take_login_step(id.slot)
            {
                // Another connection may have failed with this name while the login waited.
                let attempt = self.attempt(id, &login);
                let Some(until) = attempt.and_then(|it| self.state.logins.blocked_until(&it, self.turn.now))
                else {
                    return Some((id, *login));
                };
                self.state.set_login_step(id.slot, LoginStep::Offered(login));
                self.state.logins.delayed.insert((until, id));
            }
            self.state.release_login(id, LoginEnd::NotSent);
            self.turn.work += work::FRAME;
            if self.turn.work >= work_max {
                self.outbox.quotas_mut().postpone(self.turn.setup.runtime_thread());
                return None;
            }
        }
    }
}
