//! A client of the workload that behaves as Centrifugo's SDKs for JavaScript and Java do, and what its
//! publishers and subscribers share.
//!
//! It has one connection at a time, on which the faults of its client act. After a failure it uses the next
//! node, as it would behind a load balancer. Where an SDK would give up for good, it fails the run: nothing
//! that happens to a cluster may end a well-behaved client (P10).

mod channel;
mod connection;
mod link;
mod publishing;
mod subscribing;

pub(crate) use link::{Link, LinkEnd};
pub(super) use publishing::CentrifugePublisher;
pub(super) use subscribing::subscribe;

use super::connector::SimConnector;
use crate::clients::Shared;
use crate::history::Fact;
use crate::oracles::{p9_hostile_input, p10_recovery, p16_growth};
use crate::plan::tokens::{sign, wall_ms};
use crate::plan::{CLIENT_PORT, ClientKnobs};
use crate::random::Random;
use connection::Connection;
use multibeam_token::Claims;
use multibeam_wire::centrifuge::{
    ConnectRequest, ConnectResult, Error, Reply, Request, Response, SubscribeRequest, close, error,
};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// How long the SDKs wait for a WebSocket, and for the reply to a command.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// States that a sweep must reach.
pub(crate) const RARE: &[&str] = &[
    "centrifuge_closed_by_node",
    "centrifuge_timed_out",
    "centrifuge_token_refused",
    "centrifuge_token_renewed",
    "centrifuge_resumed",
    "centrifuge_recovery_failed",
    "centrifuge_resubscribed",
    "centrifuge_conflated",
    "centrifuge_history_read",
    "centrifuge_history_lost",
    "centrifuge_publish_stored",
    "centrifuge_publish_unknown",
];

/// The id of the command `connect`. Later commands have higher ones.
const CONNECT_ID: u32 = 1;

pub(super) struct CentrifugeClient {
    shared: Rc<Shared>,
    connector: SimConnector,
    knobs: ClientKnobs,
    /// Index among all clients.
    index: usize,
    /// The node for the next connection.
    node: usize,
    /// The rights in the tokens of its connections.
    rights: Claims,
    /// The SDKs keep a token over reconnects, until a node says that it has expired.
    token: Option<Token>,
    random: Random,
}

#[derive(Clone, Debug)]
struct Token {
    text: String,
    /// In milliseconds since 1970.
    expires_ms: u64,
}

impl CentrifugeClient {
    pub(super) fn new(
        shared: &Rc<Shared>,
        connector: SimConnector,
        knobs: &ClientKnobs,
        index: usize,
        random: Random,
    ) -> Self {
        Self {
            shared: Rc::clone(shared),
            connector,
            knobs: knobs.clone(),
            index,
            node: knobs.server % shared.plan.cluster.nodes,
            rights: Claims::default(),
            token: None,
            random,
        }
    }

    /// Tries one node after the other. `subs` has the positions of its server-side subscriptions.
    async fn connect<C>(
        &mut self,
        subs: &BTreeMap<String, SubscribeRequest>,
    ) -> (Connection<C>, ConnectResult) {
        loop {
            let attempt = self.try_connect(subs).await;
            self.node = (self.node + 1) % self.shared.plan.cluster.nodes;
            match attempt {
                Ok((link, result)) => return (Connection::new(link, &result), result),
                Err(end) => self.handle_end(&end),
            }
            sleep(self.backoff()).await;
        }
    }

    async fn try_connect(
        &mut self,
        subs: &BTreeMap<String, SubscribeRequest>,
    ) -> Result<(Link, ConnectResult), LinkEnd> {
        let until = Instant::now() + REPLY_TIMEOUT;
        let opening = self.connector.connect_http(self.shared.name(self.node), CLIENT_PORT);
        let stream = timeout_at(until, opening).await.ok().and_then(Result::ok).ok_or(LinkEnd::Broken)?;
        let mut link = Link::upgrade(stream, self.random.number(), until).await?;
        if self.token.is_none() {
            self.token = self.issue(&self.rights);
        }
        let token = self.token.as_ref().map(|token| token.text.clone()).unwrap_or_default();
        let request = ConnectRequest { token, subs: subs.clone() };
        link.send(CONNECT_ID, Request::Connect(request));
        let until = Instant::now() + REPLY_TIMEOUT;
        match link.poll(until).await? {
            Some(Reply { id: CONNECT_ID, response: Some(Response::Connect(result)) }) => Ok((link, result)),
            Some(Reply { id: CONNECT_ID, response: Some(Response::Error(error)) }) => {
                if self.handle_refusal("connection", &error) == Retry::WithNewToken {
                    self.token = None;
                }
                Err(LinkEnd::Broken)
            }
            Some(other) => Err(LinkEnd::Invalid(format!("{other:?} in place of the reply to its connect"))),
            None => {
                self.shared.count("centrifuge_timed_out");
                Err(LinkEnd::Broken)
            }
        }
    }

    /// A new token with these rights, if the plan has tokens.
    fn issue(&self, rights: &Claims) -> Option<Token> {
        let lifetime_s = self.shared.plan.node.tokens.as_ref()?.lifetime_s;
        let now_s = wall_ms() / 1000;
        let sub = format!("client-{}", self.index);
        let claims = Claims { sub, iat: Some(now_s), exp: now_s + lifetime_s, ..rights.clone() };
        Some(Token { text: sign(&claims), expires_ms: claims.exp * 1000 })
    }

    /// The pause before the next attempt.
    fn backoff(&mut self) -> Duration {
        Duration::from_millis(self.random.range(self.knobs.backoff_ms_min..=self.knobs.backoff_ms_max / 2))
    }

    /// The pause before a renewal that has failed is tried again.
    fn renewal_backoff(&mut self) -> Duration {
        Duration::from_millis(self.random.range(5_000..=10_000))
    }

    /// Checks that the SDKs would reconnect after a connection has ended like this.
    fn handle_end(&self, end: &LinkEnd) {
        tracing::debug!("client {} lost its connection: {end:?}", self.index);
        match end {
            LinkEnd::Broken => {}
            LinkEnd::Invalid(what) => self.blame(what),
            LinkEnd::Closed { status, .. } if close::is_final(*status) => self.give_up("connection", end),
            LinkEnd::Closed { reason, .. } => {
                self.shared.count("centrifuge_closed_by_node");
                if p16_growth::is_dismissal(reason) {
                    self.shared.world.history.note(Fact::ClosedByClassChange);
                }
            }
        }
    }

    /// Checks that the SDKs would repeat a connect or a subscribe after this error.
    fn handle_refusal(&self, what: &str, refusal: &Error) -> Retry {
        if refusal.code == error::TOKEN_EXPIRED {
            self.shared.count("centrifuge_token_refused");
            return Retry::WithNewToken;
        }
        self.check_temporary(what, refusal);
        Retry::Unchanged
    }

    /// After any other error to a renewal, the SDKs end the connection or the subscription.
    fn check_temporary(&self, what: &str, refusal: &Error) {
        if !refusal.temporary {
            self.give_up(what, refusal);
        }
    }

    fn give_up(&self, what: &str, cause: &impl std::fmt::Debug) {
        let detail = format!("the {what} of client {} has ended for good: {cause:?}", self.index);
        self.shared.fail(p10_recovery::ORACLE, detail);
    }

    /// Fails the run, because the node has sent something that it must not send to a well-behaved client.
    fn blame(&self, what: &str) {
        self.shared.fail(p9_hostile_input::ORACLE, format!("client {} got {what}", self.index));
    }
}

/// How a refused connect or subscribe is repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Retry {
    Unchanged,
    WithNewToken,
}

/// When a token has to be renewed, according to a result.
fn renewal_time(expires: bool, ttl_s: u32) -> Option<Instant> {
    expires.then(|| Instant::now() + Duration::from_secs(ttl_s.into()))
}
