//! [`Logins`]: the ways to authenticate without a token. A client certificate names the subject. Other credentials, which are the user name
//! and password of MQTT or the cookies of a browser, go to the application's back end, which answers with the claims of a token.
//!
//! A client is stalled while it waits for that answer. Addresses are served round-robin, and each has a window of logins in progress. As in
//! the slow start of TCP, it grows with each success and is halved by each failure. So an address that guesses passwords keeps the back end
//! busy with one call at a time.

use super::client::Gate;
use super::{Clients, ClientsState, Phase, Stall};
use crate::broker::base::fair_queue::FairQueue;
use crate::broker::base::identity::UserId;
use crate::broker::base::stats::Stat;
use crate::broker::base::{ClientSlot, work};
use crate::broker::mail::command::RuntimeCommand;
use crate::broker::mail::login::{Login, LoginResult};
use crate::ids::ConnectionId;
use crate::time::Time;
use multibeam_token::{Authorization, Claims, TokenError};
use std::collections::{BTreeMap, VecDeque};

/// Unanswered logins of a shard.
const LOGINS_MAX: usize = 32;

#[derive(Debug, Default)]
pub(super) struct Logins {
    proofs: BTreeMap<ClientSlot, Proof>,
    /// A client that leaves stays in the queue.
    unsent: FairQueue<ConnectionId>,
    unanswered: usize,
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

/// What a client that is not admitted yet has besides a token.
#[derive(Debug)]
pub(super) enum Proof {
    Certificate {
        subject: String,
        expires_s: u64,
    },
    /// It is charged to the client.
    Offered(Box<Login>),
    Sent {
        is_cookie: bool,
    },
    Answered {
        result: LoginResult,
        is_cookie: bool,
    },
}

impl Logins {
    pub(super) fn release_memory(&mut self) {
        self.unsent.release_memory();
    }

    /// The clients whose logins wait to be sent. For checks.
    pub(super) fn unsent(&self) -> impl Iterator<Item = ConnectionId> {
        self.unsent.iter().chain(self.windows.values().flat_map(|window| &window.waiting)).copied()
    }

    /// Whether the login of a client was sent, and has no answer yet.
    pub(super) fn is_sent(&self, slot: ClientSlot) -> bool {
        matches!(self.proofs.get(&slot), Some(Proof::Sent { .. }))
    }
}

impl ClientsState {
    /// Whether logins wait for the back end.
    pub(crate) const fn awaits_backend(&self) -> bool {
        self.logins.unanswered > 0
    }

    /// The client has presented a valid certificate. It takes the place of all other credentials.
    pub(crate) fn set_certificate(&mut self, id: ConnectionId, subject: String, expires_s: u64) {
        if self.get(id).is_some_and(|client| client.phase == Phase::Connecting) {
            self.take_proof(id.slot);
            self.logins.proofs.insert(id.slot, Proof::Certificate { subject, expires_s });
        }
    }

    pub(crate) fn discard_certificate(&mut self, id: ConnectionId) {
        if matches!(self.logins.proofs.get(&id.slot), Some(Proof::Certificate { .. })) {
            self.take_proof(id.slot);
        }
    }

    pub(crate) fn handle_login_result(&mut self, id: ConnectionId, result: LoginResult) {
        self.logins.unanswered -= 1;
        self.release_login(id, Some(matches!(result, LoginResult::Accepted { .. })));
        if self.resume(id, Stall::Login)
            && let Some(Proof::Sent { is_cookie }) = self.take_proof(id.slot)
        {
            self.logins.proofs.insert(id.slot, Proof::Answered { result, is_cookie });
        }
    }

    /// Ends a login in the window of its address. `is_accepted` is `None` if it was never sent.
    fn release_login(&mut self, id: ConnectionId, is_accepted: Option<bool>) {
        let address = self.logins.addresses.remove(&id).expect("the login is in progress");
        let window = self.logins.windows.get_mut(&address).expect("the address has a login in progress");
        window.in_progress -= 1;
        window.extra = match is_accepted {
            Some(true) => LOGINS_MAX.min(window.extra + 1),
            Some(false) => window.extra / 2,
            None => window.extra,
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

    pub(super) fn take_proof(&mut self, slot: ClientSlot) -> Option<Proof> {
        let proof = self.logins.proofs.remove(&slot)?;
        if let Proof::Offered(login) = &proof {
            self.ledger.release(slot, login.bytes());
        }
        Some(proof)
    }
}

impl Clients<'_> {
    /// Keeps credentials for the back end, if there is one. A cookie that was offered before stays.
    pub(crate) fn offer_login(&mut self, id: ConnectionId, mut login: Login) {
        let client = self.state.get(id).filter(|client| client.phase == Phase::Connecting);
        if client.is_none() || !self.turn.config.access.policy.asks_backend {
            return;
        }
        match self.state.take_proof(id.slot) {
            None => {}
            Some(Proof::Offered(earlier)) => login.cookie = earlier.cookie,
            Some(other) => return drop(self.state.logins.proofs.insert(id.slot, other)),
        }
        self.state.ledger.adjust(id.slot, 0, login.bytes());
        self.state.logins.proofs.insert(id.slot, Proof::Offered(Box::new(login)));
    }

    /// Queues the login of a client without a token, if it has offered one. Returns whether the client has to wait for the answer.
    pub(super) fn begin_login(&mut self, id: ConnectionId, token: &str) -> bool {
        let is_needed =
            token.is_empty() && matches!(self.state.logins.proofs.get(&id.slot), Some(Proof::Offered(_)));
        if is_needed {
            let address = self.state[id.slot].user_id();
            self.state.logins.windows.entry(address).or_default().waiting.push_back(id);
            self.state.fill_window(address);
            let gate = &mut self.state[id.slot].gate;
            *gate = if *gate == Gate::Full { Gate::Full } else { Gate::Admitted };
        }
        is_needed
    }

    /// Passes queued logins to the runtime thread.
    pub(crate) fn send_logins(&mut self) {
        let runtime = self.turn.setup.runtime_thread();
        while !self.state.logins.unsent.is_empty()
            && self.state.logins.unanswered < LOGINS_MAX
            && self.outbox.quotas_mut().take(runtime)
            && let Some((id, mut login)) = self.next_login()
        {
            let is_cookie = login.username.is_none() && login.password.is_none();
            login.address = Some(self.state[id.slot].address);
            self.state.logins.proofs.insert(id.slot, Proof::Sent { is_cookie });
            self.state.logins.unanswered += 1;
            self.turn.stats.add(Stat::Logins, 1);
            self.outbox.send_to_runtime(RuntimeCommand::Login(Box::new((id, login))));
        }
    }

    fn next_login(&mut self) -> Option<(ConnectionId, Login)> {
        loop {
            let (_, id) = self.state.logins.unsent.pop_and_postpone()?;
            if self.state.get(id).is_some_and(|client| client.stalled == Some(Stall::Login))
                && let Some(Proof::Offered(login)) = self.state.take_proof(id.slot)
            {
                return Some((id, *login));
            }
            self.state.release_login(id, None);
        }
    }

    /// The authorization that a certificate or the back end gives to a client. `None` if it has to be judged by its token.
    pub(super) fn end_login(
        &mut self,
        id: ConnectionId,
        now: Time,
    ) -> Result<Option<Authorization>, TokenError> {
        let Some(proof) = self.state.take_proof(id.slot) else { return Ok(None) };
        let policy = &self.turn.config.access.policy;
        let wall_ms = self.turn.config.access.wall_ms(now);
        let (claims, issued_s) = match proof {
            Proof::Offered(_) | Proof::Sent { .. } => return Ok(None),
            Proof::Certificate { subject, expires_s } => {
                (Claims { sub: subject, exp: expires_s, ..Claims::default() }, wall_ms / 1000)
            }
            // A browser sends its cookies whether or not its user is logged in.
            Proof::Answered { result: LoginResult::Denied, is_cookie: true } if policy.admits_anonymous() => {
                return Ok(None);
            }
            Proof::Answered { result: LoginResult::Denied, .. } => return Err(TokenError::Denied),
            Proof::Answered { result: LoginResult::Failed(why), .. } => {
                return Err(TokenError::Unchecked(why));
            }
            Proof::Answered { result: LoginResult::Accepted { claims, issued_s }, .. } => {
                self.turn.work += work::of_parsed(claims.len());
                let invalid =
                    |error| TokenError::Unchecked(format!("its answer has invalid claims: {error}"));
                (serde_json::from_str(&claims).map_err(invalid)?, issued_s)
            }
        };
        self.state.check_revocations_known(now)?;
        policy.grant(claims, issued_s, &self.turn.routes().revoked, wall_ms).map(Some)
    }
}
