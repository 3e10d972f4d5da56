//! [`Connection`]: what the SDKs do by themselves once they are connected. It matches replies to commands,
//! answers pings, renews the token, and keeps the time-outs.

use super::{CONNECT_ID, CentrifugeClient, Link, LinkEnd, REPLY_TIMEOUT, renewal_time};
use multibeam_wire::centrifuge::{ConnectResult, PING, Push, RefreshRequest, Reply, Request, Response};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How much later than its interval a ping may come.
const PING_DELAY_MAX: Duration = Duration::from_secs(10);

/// `C` tells its owner which of its calls a reply belongs to.
pub(super) struct Connection<C> {
    link: Link,
    last_id: u32,
    /// The commands without a reply, each with its deadline. `None` stands for a renewal of the token.
    pending: BTreeMap<u32, (Instant, Option<C>)>,
    ping_interval: Duration,
    sends_pongs: bool,
    /// Only a ping restarts this timer. Other records do so in the SDK for JavaScript, but in no other.
    pinged_at: Instant,
    renews_at: Option<Instant>,
}

/// The outcome of [`Connection::poll`].
pub(super) enum Incoming<C> {
    Reply(C, Response),
    /// The reply to this call has not come in time, and is ignored if it still comes.
    TimedOut(C),
    Push(Push),
    /// The time is over.
    Nothing,
    /// The connection has ended, and the SDKs would make a new one.
    Lost,
}

impl<C> Connection<C> {
    pub(super) fn new(link: Link, result: &ConnectResult) -> Self {
        Self {
            link,
            last_id: CONNECT_ID,
            pending: BTreeMap::new(),
            ping_interval: Duration::from_secs(result.ping.into()),
            sends_pongs: result.pong,
            pinged_at: Instant::now(),
            renews_at: renewal_time(result.expires, result.ttl),
        }
    }

    /// Queues a command, which is sent during [`Connection::poll`].
    pub(super) fn call(&mut self, call: C, request: Request) {
        self.send(Some(call), request);
    }

    /// Ends the connection, and returns the calls that have no reply.
    pub(super) fn into_unanswered(self) -> impl Iterator<Item = C> {
        self.pending.into_values().filter_map(|(_, call)| call)
    }

    /// Works until there is something for its owner, or until that time.
    pub(super) async fn poll(&mut self, client: &mut CentrifugeClient, until: Instant) -> Incoming<C> {
        loop {
            let now = Instant::now();
            let ping_deadline = self.pinged_at + self.ping_interval + PING_DELAY_MAX;
            if now >= ping_deadline {
                client.shared.count("centrifuge_timed_out");
                return Incoming::Lost;
            }
            if let Some(call) = self.take_overdue(client, now) {
                return Incoming::TimedOut(call);
            }
            if self.renews_at.take_if(|at| now >= *at).is_some() {
                client.token = client.issue(&client.rights);
                let token = client.token.as_ref().map(|token| token.text.clone()).unwrap_or_default();
                self.send(None, Request::Refresh(RefreshRequest { token }));
            }
            let reply_deadline = self.pending.values().next().map(|(at, _)| *at);
            let timers = [reply_deadline, self.renews_at].into_iter().flatten();
            match self.link.poll(timers.fold(until.min(ping_deadline), Instant::min)).await {
                Ok(Some(reply)) => {
                    if let Some(incoming) = self.handle_reply(client, reply) {
                        return incoming;
                    }
                }
                Ok(None) if Instant::now() >= until => return Incoming::Nothing,
                Ok(None) => {}
                Err(end) => {
                    client.handle_end(&end);
                    return Incoming::Lost;
                }
            }
        }
    }

    fn send(&mut self, call: Option<C>, request: Request) {
        self.last_id += 1;
        self.pending.insert(self.last_id, (Instant::now() + REPLY_TIMEOUT, call));
        self.link.send(self.last_id, request);
    }

    /// Gives up the commands whose time is over, until it finds a call of the owner among them.
    fn take_overdue(&mut self, client: &mut CentrifugeClient, now: Instant) -> Option<C> {
        while let Some(oldest) = self.pending.first_entry().filter(|oldest| now >= oldest.get().0) {
            client.shared.count("centrifuge_timed_out");
            match oldest.remove() {
                (_, Some(call)) => return Some(call),
                (_, None) => self.renews_at = Some(now + client.renewal_backoff()),
            }
        }
        None
    }

    /// Returns `None` if the record does not concern the owner.
    fn handle_reply(&mut self, client: &mut CentrifugeClient, reply: Reply) -> Option<Incoming<C>> {
        match reply {
            Reply { id: 0, response: None } => {
                self.pinged_at = Instant::now();
                if self.sends_pongs {
                    self.link.send_message(&PING);
                }
                None
            }
            Reply { id: 0, response: Some(Response::Push(push)) } => Some(Incoming::Push(push)),
            Reply { id, response: Some(response) } if CONNECT_ID < id && id <= self.last_id => {
                let (_, call) = self.pending.remove(&id)?;
                let Some(call) = call else {
                    self.handle_renewal(client, &response);
                    return None;
                };
                Some(Incoming::Reply(call, response))
            }
            other => {
                client.handle_end(&LinkEnd::Invalid(format!("{other:?}, which belongs to no command")));
                Some(Incoming::Lost)
            }
        }
    }

    fn handle_renewal(&mut self, client: &mut CentrifugeClient, response: &Response) {
        if let Response::Refresh(result) = response {
            client.shared.count("centrifuge_token_renewed");
            self.renews_at = renewal_time(result.expires, result.ttl);
        } else if let Response::Error(refusal) = response {
            client.check_temporary("connection", refusal);
            self.renews_at = Some(Instant::now() + client.renewal_backoff());
        } else {
            client.blame(&format!("{response:?} for a renewal"));
        }
    }
}
