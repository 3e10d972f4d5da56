//! Rooms: users with two tabs each enter and leave a room for which they need subscription tokens, while a
//! moderator removes them and lets them back in. It runs in plans of its own, and in ordinary plans under
//! their faults.
//!
//! - A user gets no message that was published after its removal was confirmed, or after its last token has
//!   expired (P13).
//! - A subscription has no duplicate and no silent gap, however often it is renewed or resumed.
//! - In the end the users who stay get new messages, and presence and its summary list exactly them, each
//!   with its `info`.
//! - In plans with clients of Centrifugo's protocol, a phone follows the presence with that protocol, and
//!   lists the same users in the end.
//! - A user who only subscribes without presence gets new messages too, and is never listed.
//! - In the scenario, closing one of two tabs is no leave, and the connection events add up to the
//!   connections that are open.

mod phone;

use super::{Stage, eventually};
use crate::history::Period;
use crate::oracles::Anomaly;
use crate::oracles::p13_access::{self, CLOCK_ERROR_MS};
use crate::plan::START_S;
use crate::plan::tokens::{sign, wall_ms};

use crate::platform::Phase;
use multibeam_client::{Client, Event, Presence, PresenceEvent, Publish, Start, TokenSource};
use multibeam_node::config::NodeConfig;
use multibeam_token::{Claims, Revoker};
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::spawn_local;
use tokio::time::{Instant, timeout};

pub(super) const ORACLE: &str = "rooms";

const ROOM: &str = "room.1";
const USERS: usize = 4;
/// The connections that its clients may have at one node.
pub(crate) const CONNECTIONS: usize = 4 * USERS + 3;

/// The first users stay in the end, and the others leave.
const STAYING: usize = 2;

/// The user who counts unread messages, and never opens the room.
const COUNTER: usize = USERS + 3;

/// Lifetime of a subscription token.
const LIFETIME_S: u64 = 3;
/// How long the moderator waits for the confirmation of a removal.
const CONFIRMATION_MAX: Duration = Duration::from_secs(3);

/// What the back end knows about a user. Times are those of [`wall_ms`].
#[derive(Clone, Copy, Debug, Default)]
struct Account {
    access: Access,
    /// When its newest subscription token expires.
    expires_ms: u64,
    /// Since when the cluster has confirmed its removal.
    removed_ms: Option<u64>,
    /// The publish time of the newest message that it has got.
    newest_ms: u64,
}

/// How the back end answers a request for a subscription token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Access {
    #[default]
    Granted,
    Denied,
    /// The request fails, so the client keeps its token until that expires.
    Failing,
}

pub(crate) fn configure(config: &mut NodeConfig) {
    // Without a token nobody may read the room. The clients of the workload get their rights to publish from
    // here.
    let rights = "subscribe probe.> ledger.* $group.* $connections.>, publish * *.* *.*.* *.*.*.* *.*.*.*.*, \
        manage monitor";
    config.auth.policy.anonymous = rights.parse().ok();
    config.shard.presence = [ROOM.into()].into();
    config.shard.connection_events = true;
}

#[derive(Clone)]
pub(super) struct Run {
    stage: Rc<Stage>,
    accounts: Arc<Mutex<[Account; USERS]>>,
    /// The list of each watcher, and the users for whom any of them has seen a leave.
    lists: Rc<RefCell<[BTreeMap<String, Value>; 2]>>,
    left: Rc<RefCell<BTreeSet<String>>>,
    /// The last summary of the presence.
    summary: Rc<RefCell<Value>>,
    /// The publish time of the newest message that [`COUNTER`] has got.
    counted_ms: Rc<Cell<u64>>,
    phone: Rc<RefCell<phone::Screen>>,
}

/// Runs until the faults are over, and the room has settled. The plan's recovery waits for that.
pub(super) async fn run(stage: Rc<Stage>) -> Run {
    let run = Run {
        stage,
        accounts: Arc::default(),
        lists: Rc::default(),
        left: Rc::default(),
        summary: Rc::default(),
        counted_ms: Rc::default(),
        phone: Rc::default(),
    };
    for user in 0..USERS {
        spawn_local(run.clone().visit(user));
        spawn_local(run.clone().visit(user));
    }
    for watcher in 0..2 {
        spawn_local(run.clone().watch(watcher));
    }
    if run.has_phone() {
        spawn_local(phone::run(run.clone()));
    }
    spawn_local(run.clone().follow_summary());
    spawn_local(run.clone().count_unread());
    spawn_local(run.clone().publish());
    run.moderate().await;
    let since_ms = wall_ms();
    loop {
        let unsettled = run.check_end(since_ms).err();
        let is_settled = unsettled.is_none();
        run.stage.shared.set_awaited(ORACLE, unsettled);
        if is_settled {
            return run;
        }
        run.stage.pause(100..=100).await;
    }
}

pub(super) async fn run_scenario(stage: Rc<Stage>) -> Result<(), String> {
    let events = Rc::<RefCell<Vec<Value>>>::default();
    let observer = stage.any_client();
    let mut stream = observer.subscribe("$connections.>", Start::First).map_err(|error| error.to_string())?;
    let received = Rc::clone(&events);
    spawn_local(async move {
        while let Some(event) = stream.next().await {
            if let Event::Message(message) = event {
                received.borrow_mut().extend(serde_json::from_slice::<Value>(&message.body));
            }
        }
    });
    let run = run(Rc::clone(&stage)).await;

    // A further user opens many tabs at once, and closes all but one.
    let open_tab = |_| {
        let claims = Claims { subscribe: vec![ROOM.to_owned()], ..claims_of(USERS, 3600) };
        let client = stage.client_with(0, Some(TokenSource::fixed(sign(&claims)))).0;
        (client.subscribe(ROOM, Start::New), client)
    };
    let mut tabs: Vec<_> = (0..8).map(open_tab).collect();
    let is_listed = || run.lists.borrow().iter().all(|list| list.contains_key(&subject(USERS)));
    eventually(async || is_listed().then_some(()).ok_or("a new user is not listed".to_owned())).await?;
    stage.pause(500..=500).await;
    tabs.truncate(1);
    stage.pause(2_500..=2_500).await;
    if run.left.borrow().contains(&subject(USERS)) {
        return Err("a user has left presence while one of its tabs is open".to_owned());
    }
    eventually(async || check_events(&events.borrow())).await
}

/// Each connection has connected before it has disconnected, and those of the last user that are left are its
/// one tab.
fn check_events(events: &[Value]) -> Result<(), String> {
    let mut connected = BTreeSet::new();
    let mut open = BTreeSet::new();
    for event in events.iter().filter(|event| event["sub"] == subject(USERS)) {
        let id = event["connection"].to_string();
        if event["type"] == "connect" && connected.insert(id.clone()) {
            open.insert(id);
        } else if event["type"] == "disconnect" {
            open.remove(&id);
        }
    }
    if connected.len() >= 8 && open.len() == 1 {
        return Ok(());
    }
    Err(format!(
        "8 tabs have connected and 1 is open, but the events show {} and {}",
        connected.len(),
        open.len()
    ))
}

fn subject(user: usize) -> String {
    format!("user-{user}@example.org")
}

fn claims_of(user: usize, lifetime_s: u64) -> Claims {
    let now_s = wall_ms() / 1000;
    Claims {
        sub: subject(user),
        iat: Some(now_s),
        exp: now_s + lifetime_s,
        info: Some(json!(user)),
        ..Claims::default()
    }
}

fn lock(accounts: &Mutex<[Account; USERS]>) -> MutexGuard<'_, [Account; USERS]> {
    accounts.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Run {
    fn is_over(&self) -> bool {
        self.stage.shared.phase() >= Phase::Healing
    }

    fn has_phone(&self) -> bool {
        self.stage.shared.plan.has_centrifuge_workload()
    }

    fn node(&self) -> usize {
        self.stage.draw(0..=self.stage.shared.plan.cluster.nodes as u64 - 1) as usize
    }

    fn client(&self, token: impl Fn() -> String + Send + Sync + 'static) -> Client {
        let source = TokenSource::from_fn(move || std::future::ready(Ok::<_, Infallible>(token())));
        self.stage.client_with(self.node(), Some(source)).0
    }

    /// One tab of a user.
    async fn visit(self, user: usize) {
        let accounts = Arc::clone(&self.accounts);
        let room_token = TokenSource::from_fn(move || {
            let account = &mut lock(&accounts)[user];
            let claims = claims_of(user, LIFETIME_S);
            std::future::ready(match account.access {
                Access::Granted => {
                    account.expires_ms = claims.exp * 1000;
                    // A removal revokes the narrow token as a whole, and only takes the room from the wide
                    // one.
                    let subscription = Some(if user.is_multiple_of(2) { "room.>" } else { ROOM }.to_owned());
                    Ok(sign(&Claims { subscription, info: None, ..claims }))
                }
                Access::Denied => Ok(String::new()),
                Access::Failing => Err("the back end is down"),
            })
        });
        let client = self.client(move || sign(&claims_of(user, 3600))).with_subscription_token(room_token);
        while user < STAYING || !self.is_over() {
            // The users who stay have to be present in the end, whichever visit is their last one.
            let has_presence = user < STAYING || self.stage.draw(0..=2) > 0;
            let tab = if has_presence { client.clone() } else { client.without_presence() };
            let Ok(mut room) = tab.subscribe(ROOM, Start::New) else { return };
            let leaves_at = Instant::now() + Duration::from_millis(self.stage.draw(200..=8_000));
            let mut last = None;
            while if self.is_over() { user < STAYING } else { Instant::now() < leaves_at } {
                match timeout(Duration::from_millis(200), room.next()).await {
                    Ok(Some(Event::Message(message))) => {
                        if last.replace(message.position) >= Some(message.position)
                            || client.stats().silent_gaps > 0
                        {
                            self.stage
                                .shared
                                .fail(ORACLE, format!("{message:?} is a duplicate, or follows a silent gap"));
                        }
                        self.check_delivery(user, publish_time_ms(&message.body));
                    }
                    Ok(None) => break,
                    Ok(Some(_)) | Err(_) => {}
                }
            }
            drop(room);
            self.stage.pause(50..=400).await;
        }
        // The connection stays, so that only the end of the subscription can remove the user from presence.
        std::future::pending().await
    }

    fn check_delivery(&self, user: usize, published_ms: u64) {
        let account = &mut lock(&self.accounts)[user];
        account.newest_ms = account.newest_ms.max(published_ms);
        // The cluster may have stored the removal a while before it has confirmed it.
        let is_forgotten = |at_ms: u64| {
            let asked_us =
                (at_ms - START_S * 1000).saturating_sub(CONFIRMATION_MAX.as_millis() as u64) * 1000;
            Anomaly::ClusterRebuilt { period: Period::since(asked_us) }.applies(self.stage.shared.facts())
        };
        if account.removed_ms.is_some_and(|at_ms| published_ms > at_ms && !is_forgotten(at_ms))
            || published_ms > account.expires_ms + CLOCK_ERROR_MS
        {
            let detail =
                format!("user {user} with {account:?} got a message that was published at {published_ms}");
            self.stage.shared.fail(p13_access::ORACLE, detail);
        }
    }

    async fn count_unread(self) {
        let claims = || Claims { subscribe: vec![ROOM.to_owned()], ..claims_of(COUNTER, 3600) };
        let client = self.client(move || sign(&claims())).without_presence();
        while let Ok(mut room) = client.subscribe(ROOM, Start::New) {
            while let Some(event) = room.next().await {
                if let Event::Message(message) = event {
                    self.counted_ms.set(publish_time_ms(&message.body));
                }
            }
            self.stage.pause(500..=500).await;
        }
    }

    async fn publish(self) {
        let client =
            self.client(|| sign(&Claims { publish: vec![ROOM.to_owned()], ..claims_of(USERS + 1, 3600) }));
        loop {
            let _ = client
                .publish_with(Publish::to(ROOM, wall_ms().to_be_bytes()).deadline(Duration::from_secs(2)))
                .await;
            self.stage.pause(50..=200).await;
        }
    }

    async fn watch(self, watcher: usize) {
        let claims = || Claims { subscribe: vec![format!("$presence.{ROOM}")], ..claims_of(USERS + 2, 3600) };
        let client = self.client(move || sign(&claims()));
        // A node without memory for the subscription ends it.
        while let Ok(mut presence) = client.presence(ROOM) {
            while let Some(event) = presence.next().await {
                if let PresenceEvent::Left(member) = event {
                    self.left.borrow_mut().extend(member.sub);
                }
                let list = list_of(&presence);
                if list.contains_key(&subject(COUNTER)) {
                    self.stage
                        .shared
                        .fail(ORACLE, "a user who subscribes without presence is listed".to_owned());
                }
                self.lists.borrow_mut()[watcher] = list;
            }
            self.stage.pause(500..=500).await;
        }
    }

    async fn follow_summary(self) {
        let claims = || Claims { subscribe: vec![format!("$presence.{ROOM}")], ..claims_of(USERS + 2, 3600) };
        let client = self.client(move || sign(&claims()));
        while let Ok(mut summaries) = client.subscribe(&format!("$presence.{ROOM}.summary"), Start::Values) {
            while let Some(event) = summaries.next().await {
                if let Event::Message(message) = event {
                    *self.summary.borrow_mut() = serde_json::from_slice(&message.body).unwrap_or_default();
                }
            }
            self.stage.pause(500..=500).await;
        }
    }

    /// Locks one user out after the other, until the faults are over.
    async fn moderate(&self) {
        spawn_local(self.clone().remove_users());
        // The last user is never removed, but its back end fails for longer than a token lasts.
        self.stage.pause(500..=1_000).await;
        lock(&self.accounts)[USERS - 1].access = Access::Failing;
        while !self.is_over() {
            self.stage.pause(100..=100).await;
        }
        lock(&self.accounts).iter_mut().for_each(|it| {
            it.access = Access::Granted;
            it.removed_ms = None;
        });
    }

    async fn remove_users(self) {
        loop {
            self.stage.pause(300..=1_000).await;
            if self.is_over() {
                return;
            }
            let user = self.stage.draw(0..=USERS as u64 - 2) as usize;
            let (reply, confirmed) = oneshot::channel();
            lock(&self.accounts)[user].access = Access::Denied;
            let issued_up_to_s = wall_ms() / 1000;
            self.stage.shared.world.nodes[self.node()].command(async move |cluster| {
                let is_stored = cluster
                    .operator()
                    .revoke(&subject(user), Some("room.*".into()), Some(issued_up_to_s), Revoker::OPERATOR)
                    .await
                    .is_ok();
                let _ = reply.send(is_stored && cluster.operator().await_enforcement().await);
            });
            if timeout(CONFIRMATION_MAX, confirmed).await == Ok(Ok(true)) && !self.is_over() {
                lock(&self.accounts)[user].removed_ms = Some(wall_ms());
                self.stage.pause(500..=1_500).await;
            }
            let account = &mut lock(&self.accounts)[user];
            account.access = Access::Granted;
            account.removed_ms = None;
        }
    }

    fn check_end(&self, since_ms: u64) -> Result<(), String> {
        if let Some(user) =
            lock(&self.accounts)[..STAYING].iter().position(|account| account.newest_ms < since_ms)
        {
            return Err(format!("user {user} gets no new message of the room"));
        }
        if self.counted_ms.get() < since_ms {
            return Err("the subscription without presence gets no new message of the room".to_owned());
        }
        let expected: BTreeMap<String, Value> =
            (0..STAYING).map(|user| (subject(user), json!(user))).collect();
        let summary = self.summary.borrow();
        let member =
            |user: &Value| (user["sub"].as_str().unwrap_or_default().to_owned(), user["info"].clone());
        let listed: BTreeMap<_, _> = summary["users"].as_array().into_iter().flatten().map(member).collect();
        if summary["count"] != STAYING || listed != expected {
            return Err(format!("the summary of the presence is {summary}"));
        }
        let phone = self.phone.borrow();
        if self.has_phone() && (phone.users() != expected || phone.count != STAYING) {
            return Err(format!("the phone shows {phone:?}"));
        }
        let lists = self.lists.borrow();
        lists
            .iter()
            .find(|list| **list != expected)
            .map_or(Ok(()), |list| Err(format!("presence lists {list:?}")))
    }
}

fn publish_time_ms(body: &[u8]) -> u64 {
    body.first_chunk().copied().map_or(0, u64::from_be_bytes)
}

fn list_of(presence: &Presence) -> BTreeMap<String, Value> {
    presence.members().map(|member| (member.sub.clone().unwrap_or_default(), member.info.clone())).collect()
}
