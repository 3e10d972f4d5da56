//! The handshake, and the token of a connection. The topics in that token become server-side subscriptions,
//! whose positions are part of the reply to the connect.

use super::channels::Channel;
use super::connection::Step;
use super::opening::Opening;
use super::tasks::Task;
use super::{Centrifuge, codes};
use multibeam_broker::clients::Credentials;
use multibeam_broker::interface::Halted;
use multibeam_broker::stats::Stat;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::centrifuge::{
    ConnectRequest, ConnectResult, Error, RefreshResult, Response, SubscribeRequest, unsubscribe,
};
use multibeam_wire::{CloseCode, ProducerId, SystemStart};
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long the reply to a connect waits for server-side subscriptions. Admission may have taken 3 s of the
/// 5 s for which the SDKs wait.
const START_MAX: Duration = Duration::from_millis(1500);

/// The time between the error for a connect and the close frame, see [`Step::Refused`]. It is shorter than
/// the time for which the event loop lingers.
const REFUSAL_WAIT: Duration = Duration::from_millis(300);

impl Centrifuge<'_> {
    /// Admits a client. With [`Halted`], it waits for admission or is closing.
    pub(super) fn connect(
        &mut self,
        id: ConnectionId,
        command: u32,
        request: &ConnectRequest,
        now: Time,
    ) -> Result<(), Halted> {
        let random = &mut self.broker.turn().random;
        let credentials = Credentials {
            client_id: "",
            token: &request.token,
            producer: ProducerId(u128::from(random.next_u64()) << 64 | u128::from(random.next_u64())),
            is_returning: false,
            wants_receipts: true,
            wants_nodes: false,
            knows_ranges: false,
        };
        if let Err(Halted) = self.broker.connect(id, &credentials, SystemStart::None, now) {
            let refusal = self.close_reason(id, now);
            if let Some(error) = refusal.and_then(|(code, reason)| codes::connect_error(code, reason)) {
                self.refuse_connect(id, command, error, now);
            }
            return Err(Halted);
        }
        let connection = self.connection(id);
        connection.has_token = !request.token.is_empty();
        connection.step = Step::Starting { command };
        connection.timer = now + START_MAX;
        if let Err(error) = self.follow_token(id, &request.subs, now) {
            self.reject(id, CloseCode::BadPayload, &error.message);
            self.refuse_connect(id, command, error, now);
            return Err(Halted);
        }
        Ok(())
    }

    /// Sends the error for the connect of a client that is closing.
    fn refuse_connect(&mut self, id: ConnectionId, command: u32, error: Error, now: Time) {
        self.reply_error(id, command, error);
        let connection = self.connection(id);
        connection.step = Step::Refused;
        connection.timer = now + REFUSAL_WAIT;
    }

    /// Replaces the token of the connection. If that fails, the client is closed and connects again.
    pub(super) fn refresh(&mut self, id: ConnectionId, command: u32, token: &str, now: Time) {
        self.broker.renew(id, token, now);
        if !self.client(id).accepts_input() {
            return;
        }
        self.connection(id).has_token = true;
        let ttl_s = self.ttl_s(id, now);
        let client = self.client(id).public_id().to_string();
        let result = RefreshResult { client, expires: ttl_s.is_some(), ttl: ttl_s.unwrap_or(0) };
        self.reply(id, command, Response::Refresh(result));
        if let Err(error) = self.follow_token(id, &BTreeMap::new(), now) {
            self.reject(id, CloseCode::BadPayload, error.message);
        }
    }

    /// Makes the server-side subscriptions those that the token lists. New ones resume at their `positions`.
    /// Fails if the token lists a filter.
    fn follow_token(
        &mut self,
        id: ConnectionId,
        positions: &BTreeMap<String, SubscribeRequest>,
        now: Time,
    ) -> Result<(), Error> {
        let token = self.client(id).authorization();
        let topics: Vec<SmolStr> =
            token.iter().flat_map(|token| token.topics.iter()).map(SmolStr::new).collect();
        topics.iter().try_for_each(|topic| codes::check_channel(topic))?;
        for channel in self.server_side_channels(id) {
            if !topics.contains(&channel.name) {
                let reason = "the new token does not list this topic";
                self.end_running(id, channel.subscription, unsubscribe::BY_SERVER, reason);
            }
        }
        for topic in topics {
            if self.state[id.slot].channels.named(&topic).is_none() {
                let opening = Opening::new(None, positions.get(topic.as_str()));
                let Some(subscription) = self.next_id(id) else { break };
                let has_token = false;
                self.open_channel(id, subscription, topic, opening, has_token);
            }
        }
        self.answer_connect_if_settled(id, now);
        Ok(())
    }

    fn server_side_channels(&self, id: ConnectionId) -> Vec<Channel> {
        self.state[id.slot].channels.iter().filter(|channel| channel.is_server_side).cloned().collect()
    }

    /// Replies to the connect if that still waits, and all its subscriptions know where they start.
    pub(super) fn answer_connect_if_settled(&mut self, id: ConnectionId, now: Time) {
        let connection = &self.state[id.slot];
        let Step::Starting { command } = connection.step else { return };
        let is_unsettled = |channel: &Channel| {
            let task = connection.task(channel.subscription);
            matches!(task, Some(Task::Opening(opening)) if !opening.is_settled())
        };
        let is_waiting =
            connection.channels.iter().filter(|channel| channel.is_server_side).any(is_unsettled);
        if !is_waiting && self.client(id).accepts_input() {
            self.answer_connect(id, command, now);
        }
    }

    /// Replies to the connect. One offline partition must not keep a client from all other topics. So a
    /// subscription that has not settled counts as recovered so far, and a gap in it is found like any later
    /// one. One without a position is left out, and is announced by a push when it has started.
    pub(super) fn answer_connect(&mut self, id: ConnectionId, command: u32, now: Time) {
        let mut subs = BTreeMap::new();
        for channel in self.server_side_channels(id) {
            let Some(&Task::Opening(opening)) = self.state[id.slot].task(channel.subscription) else {
                continue;
            };
            let Some(result) = opening.result() else { continue };
            subs.insert(channel.name.to_string(), result);
            self.connection(id).take_task(channel.subscription);
            self.broker.turn().stats.add(Stat::CentrifugeFailedRecoveries, opening.has_failed().into());
            if opening.is_parked() {
                self.start_channel(id, channel.subscription, opening.start());
            }
        }
        let interval = self.broker.turn().config.heartbeat_interval;
        let ttl_s = self.ttl_s(id, now);
        let result = ConnectResult {
            client: self.client(id).public_id().to_string(),
            expires: ttl_s.is_some(),
            ttl: ttl_s.unwrap_or(0),
            subs,
            ping: u32::try_from(interval.as_millis().div_ceil(1000)).unwrap_or(u32::MAX),
            pong: true,
        };
        self.reply(id, command, Response::Connect(result));
        let connection = self.connection(id);
        connection.step = Step::Connected;
        connection.timer = now + interval;
    }

    /// When the client is to renew its token. A client with a cookie or a certificate has none, and connects
    /// again when its rights end.
    fn ttl_s(&self, id: ConnectionId, now: Time) -> Option<u32> {
        let expires_at = self.client(id).token_deadline().filter(|_| self.state[id.slot].has_token)?;
        Some(codes::ttl_s(expires_at.ms_since(now)))
    }
}
