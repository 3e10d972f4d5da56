//! Checks the credentials that clients present in place of a token, by the password file or by asking the
//! application's back end. Positive answers of the back end are cached.

use crate::config::{Backend, BackendError};
use crate::control::base::Base;
use crate::control::reload::Reloader;
use crate::control::runtime::ShardLogin;
use crate::platform::Platform;
use multibeam_broker::commands::login::{Login, LoginResult};
use multibeam_model::Time;
use multibeam_token::{Passwords, Users, digest};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc};

/// Calls in progress. Each has a thread.
const CALLS_MAX: usize = 64;

/// Passwords that are hashed at the same time, unless half of the shards are more. Each has a thread, and
/// takes a core from the shards.
const HASHES_MIN: usize = 2;

/// Memory of the cache. The oldest answers are dropped first.
const CACHE_BYTES_MAX: usize = 16 << 20;

/// Memory of a cached answer without its claims.
const ENTRY_BYTES: usize = 160;

/// The back end of one version of the settings.
struct Checker<P: Platform> {
    backend: Backend,
    client: P::BackendClient,
    cache: RefCell<Cache>,
}

/// Positive answers, by a cryptographic hash of their request.
#[derive(Default)]
struct Cache {
    answers: BTreeMap<u128, LoginResult>,
    /// The key of each answer with its end and its size, oldest first.
    order: VecDeque<(u128, Time, usize)>,
    bytes: usize,
}

impl Cache {
    fn get(&mut self, key: u128, now: Time) -> Option<LoginResult> {
        self.trim(now);
        self.answers.get(&key).cloned()
    }

    fn insert(&mut self, key: u128, result: &LoginResult, until: Time) {
        if let LoginResult::Accepted { claims, .. } = result
            && self.answers.insert(key, result.clone()).is_none()
        {
            self.order.push_back((key, until, ENTRY_BYTES + claims.len()));
            self.bytes += ENTRY_BYTES + claims.len();
        }
    }

    fn trim(&mut self, now: Time) {
        while let Some((key, _, bytes)) =
            self.order.pop_front_if(|(_, until, _)| *until <= now || self.bytes > CACHE_BYTES_MAX)
        {
            self.answers.remove(&key);
            self.bytes -= bytes;
        }
    }
}

/// Answers the logins of the shards.
pub(super) struct Logins<P: Platform> {
    base: Rc<Base<P>>,
    reloader: Rc<Reloader<P>>,
}

impl<P: Platform> Logins<P> {
    pub(super) fn new(base: &Rc<Base<P>>, reloader: &Rc<Reloader<P>>) -> Self {
        Self { base: Rc::clone(base), reloader: Rc::clone(reloader) }
    }

    /// Checks each login in a task of its own, and sends the result to its shard. The password file decides
    /// if it lists the name or if there is no back end. Runs as long as the node.
    pub(super) async fn serve(self: Rc<Self>, mut logins: mpsc::UnboundedReceiver<ShardLogin>) {
        let mut checker = None;
        let calls = Rc::new(Semaphore::new(CALLS_MAX));
        let hashes = Rc::new(Semaphore::new(HASHES_MIN.max(self.reloader.current().config.shards / 2)));
        while let Some((shard, login)) = logins.recv().await {
            let (connection, login) = *login;
            let policy = Arc::clone(self.reloader.current().policy());
            policy.users.known_clients().prepare();
            let is_listed =
                |passwords: &Passwords| login.username.as_ref().is_some_and(|name| passwords.has_user(name));
            if !policy.asks_backend || policy.users.passwords().is_some_and(is_listed) {
                let users = Arc::clone(&policy.users);
                let (owner, hashes) = (Rc::clone(&self), Rc::clone(&hashes));
                self.base.platform.spawn(async move {
                    let result = owner.check_password(users, &hashes, login).await;
                    owner.base.control.end_login(shard, connection, result);
                });
                continue;
            }
            let checker = self.update_checker(&mut checker).await;
            let owner = Rc::clone(&self);
            let calls = Rc::clone(&calls);
            self.base.platform.spawn(async move {
                let result = match checker {
                    Ok(checker) => owner.check_login(&checker, &calls, &login).await,
                    Err(error) => LoginResult::Failed(error.to_string()),
                };
                owner.base.control.end_login(shard, connection, result);
            });
        }
    }

    /// Checks a login against the password file, on another thread. It is also denied if there is no such
    /// file, or if the name or the password is missing.
    async fn check_password(&self, users: Arc<Users>, hashes: &Semaphore, login: Login) -> LoginResult {
        let recognize = || users.passwords()?.recognize(login.username.as_ref()?, login.password.as_ref()?);
        if let Some(version) = recognize() {
            return LoginResult::InPasswordFile(version);
        }
        let _hash = hashes.acquire().await;
        let verify = move || users.passwords()?.verify(&login.username?, &login.password?);
        match self.base.platform.run_blocking("passwords", verify).await {
            Ok(Some(version)) => LoginResult::InPasswordFile(version),
            Ok(None) => LoginResult::Denied,
            Err(error) => LoginResult::Failed(error.to_string()),
        }
    }

    /// Returns the checker for the present settings. A change of them replaces `last_checker`, and so empties
    /// the cache.
    async fn update_checker(
        &self,
        last_checker: &mut Option<Rc<Checker<P>>>,
    ) -> Result<Rc<Checker<P>>, BackendError> {
        let backend = self.reloader.current().config.auth.backend.clone().ok_or(BackendError::Removed)?;
        if let Some(checker) = last_checker.as_ref().filter(|checker| checker.backend == backend) {
            return Ok(Rc::clone(checker));
        }
        let client = self.base.platform.backend_client(&backend).await?;
        Ok(Rc::clone(last_checker.insert(Rc::new(Checker { backend, client, cache: RefCell::default() }))))
    }

    /// Returns the cached answer for the same request, or else asks the back end. `calls` limits the calls in
    /// progress.
    async fn check_login(&self, checker: &Checker<P>, calls: &Semaphore, login: &Login) -> LoginResult {
        let request = Backend::request(login);
        let key = digest(&[request.as_bytes()]);
        if let Some(result) = checker.cache.borrow_mut().get(key, self.base.now()) {
            return result;
        }
        let _call = calls.acquire().await;
        let issued_s = self.base.platform.wall_ms() / 1000;
        let response = self.base.platform.post_to_backend(&checker.client, request).await;
        let result = Backend::result(response, issued_s);
        if checker.backend.may_cache(&result) {
            checker.cache.borrow_mut().insert(key, &result, self.base.now() + checker.backend.cache);
        }
        result
    }
}
