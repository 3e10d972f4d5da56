//! Begins and ends the subscriptions to channels, and renews their tokens.

use super::channels::{Channel, channel_of, watch_of};
use super::codes::{self, final_error, temporary_error};
use super::connection::Step;
use super::opening::{Opening, SubscribeCommand};
use super::presence::Watch;
use super::tasks::Task;
use super::{Centrifuge, REPLY_MAX};
use multibeam_broker::clients::requests::Answer;
use multibeam_broker::console::topic_for_log;
use multibeam_broker::stats::Stat;
use multibeam_broker::turn::work;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::centrifuge::{
    Empty, Error, Event, Response, SubRefreshRequest, SubRefreshResult, SubscribePush, SubscribeRequest,
    UnsubscribePush, error, unsubscribe,
};
use multibeam_wire::{CloseCode, ErrorCode, PRESENCE_PREFIX, Start, Subscribe, SubscriptionId};
use smol_str::SmolStr;
use tracing::debug;

impl Centrifuge<'_> {
    /// Handles the command `subscribe`. After `Ok`, the reply follows when the subscription has settled.
    pub(super) fn subscribe(
        &mut self,
        id: ConnectionId,
        command: u32,
        request: &SubscribeRequest,
        now: Time,
    ) -> Result<(), Error> {
        codes::check_channel(&request.channel)?;
        if request.kind != 0 || request.tags_filter.is_some() {
            let message = "tags filters and subscription types other than stream are not supported; \
                           publish each kind of message to a channel of its own";
            return Err(final_error(error::NOT_AVAILABLE, message));
        }
        if let Some(present) = self.state[id.slot].channels.named(&request.channel) {
            if present.is_server_side {
                let message =
                    "the token lists this channel under 'topics', so the client is subscribed already";
                return Err(final_error(error::ALREADY_SUBSCRIBED, message));
            }
            // An error would be final, and the SDKs do not always keep their commands in order.
            self.cancel_channel(id, present.subscription);
        }
        let Some(subscription) = self.next_id(id) else { return Ok(()) };
        let has_token = !request.token.is_empty();
        let ttl_s = if has_token { self.authorize(id, subscription, &request.token, now)? } else { None };
        let rejects_unrecovered = request.flags & SubscribeRequest::REJECT_UNRECOVERED != 0;
        let command = SubscribeCommand { id: command, deadline: now + REPLY_MAX, ttl_s, rejects_unrecovered };
        let name = SmolStr::new(&request.channel);
        // The watch comes first, so that its refusal is handled before the channel has its reply.
        if request.join_leave
            && let Err(code) = self.start_watch(id, subscription, Watch::new(name.clone()), now)
        {
            self.broker.discard_subscription(id, subscription);
            return Err(codes::refusal(code));
        }
        self.open_channel(id, subscription, name, Opening::new(Some(command), Some(request)), has_token);
        Ok(())
    }

    /// Handles the command `unsubscribe`, which succeeds even if there is no such subscription.
    pub(super) fn unsubscribe(&mut self, id: ConnectionId, command: u32, name: &str, now: Time) {
        if let Some(channel) = self.state[id.slot].channels.named(name) {
            self.cancel_channel(id, channel.subscription);
            self.answer_connect_if_settled(id, now);
        }
        self.reply(id, command, Response::Unsubscribe(Empty {}));
    }

    /// Handles the command `sub_refresh`. Its errors are temporary, because the SDK would otherwise give up a
    /// subscription whose former token is still valid.
    pub(super) fn refresh_subscription(
        &mut self,
        id: ConnectionId,
        command: u32,
        request: &SubRefreshRequest,
        now: Time,
    ) -> Result<(), Error> {
        let channel = self.state[id.slot].channels.named(&request.channel);
        let Some(subscription) = channel.filter(|it| it.has_token).map(|it| it.subscription) else {
            return Err(temporary_error(
                error::UNKNOWN_CHANNEL,
                "no subscription to this channel has a token",
            ));
        };
        let as_temporary = |error| Error { temporary: true, ..error };
        let ttl_s = self.authorize(id, subscription, &request.token, now).map_err(as_temporary)?;
        let watch = watch_of(subscription);
        if self.broker.has_subscription(id, watch) {
            let shared = self.broker.share_subscription_token(id, subscription, watch, now);
            shared.map_err(|code| as_temporary(codes::refusal(code)))?;
        }
        let result = SubRefreshResult { expires: ttl_s.is_some(), ttl: ttl_s.unwrap_or(0) };
        self.reply(id, command, Response::SubRefresh(result));
        Ok(())
    }

    /// Sets the token of a subscription, and returns when it is to be renewed.
    fn authorize(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        token: &str,
        now: Time,
    ) -> Result<Option<u32>, Error> {
        match self.broker.authorize_subscription(id, subscription, token, now) {
            // A node without keys ignores tokens. One that is valid for more than 49 days is replaced only
            // when it has expired.
            Some(Answer::SubscriptionAuthorized { valid_ms: u32::MAX, .. }) => Ok(None),
            Some(Answer::SubscriptionAuthorized { valid_ms, .. }) => Ok(Some(codes::ttl_s(valid_ms.into()))),
            Some(Answer::Refused { code, .. }) => Err(codes::refusal_with_token(code)),
            Some(_) | None => Err(temporary_error(error::INTERNAL, CloseCode::NotReady.sentence())),
        }
    }

    /// An id for a new subscription. `None` if the client has used them all, and is closing now.
    pub(super) fn next_id(&mut self, id: ConnectionId) -> Option<SubscriptionId> {
        let subscription = self.connection(id).channels.next_id();
        if subscription.is_none() {
            self.reject(id, CloseCode::RequestFailed, "the connection has had too many subscriptions");
        }
        subscription
    }

    pub(super) fn open_channel(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        name: SmolStr,
        opening: Opening,
        has_token: bool,
    ) {
        let is_server_side = opening.command.is_none();
        let connection = self.connection(id);
        connection.channels.add(Channel { name, subscription, request: None, is_server_side, has_token });
        connection.put_task(subscription, Task::Opening(opening));
        self.start_channel(id, subscription, opening.start());
    }

    /// Asks the broker for the subscription of a channel.
    pub(super) fn start_channel(&mut self, id: ConnectionId, subscription: SubscriptionId, start: Start<'_>) {
        let name = self.state[id.slot].channels.get(subscription).expect("the channel exists").name.clone();
        let request = self.request(id, &Subscribe { subscription, topic: &name, start, presence: true }, &[]);
        self.connection(id).channels.set_request(subscription, request);
    }

    /// Tells the client where an opening channel starts, if that is known by now.
    pub(super) fn settle(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        mut opening: Opening,
        now: Time,
    ) {
        let Some(result) = opening.result().filter(|_| opening.is_settled()) else { return };
        if opening.command.is_none() && self.state[id.slot].step != Step::Connected {
            self.answer_connect_if_settled(id, now);
            if self.state[id.slot].step != Step::Connected && opening.park_if_at_message() {
                self.replace_opening(id, subscription, opening);
                self.broker.discard_subscription(id, subscription);
            }
            return;
        }
        self.broker.turn().stats.add(Stat::CentrifugeFailedRecoveries, opening.has_failed().into());
        match opening.command {
            Some(command) if command.rejects_unrecovered && opening.has_failed() => {
                self.remove_channel(id, subscription);
                let message = "messages after this position are missing; load the state again";
                self.reply_error(id, command.id, final_error(error::UNRECOVERABLE_POSITION, message));
            }
            Some(command) => {
                self.connection(id).take_task(subscription);
                self.reply(id, command.id, Response::Subscribe(result));
            }
            None => {
                self.connection(id).take_task(subscription);
                let channel = self.state[id.slot].channels.get(subscription).expect("a task has a channel");
                let name = channel.name.clone();
                let push = SubscribePush {
                    recoverable: true,
                    positioned: true,
                    epoch: result.epoch,
                    offset: result.offset,
                };
                self.push(id, &name, Event::Subscribe(push));
            }
        }
    }

    /// Tells a client that is too slow about the gaps that an opening channel has passed. It would otherwise
    /// return with the same position, and be closed at the same place.
    pub(super) fn settle_before_close(&mut self, id: ConnectionId, subscription: SubscriptionId, now: Time) {
        let Some(&Task::Opening(mut opening)) = self.state[id.slot].task(subscription) else { return };
        opening.handle_message();
        self.replace_opening(id, subscription, opening);
        self.settle(id, subscription, opening, now);
    }

    fn replace_opening(&mut self, id: ConnectionId, subscription: SubscriptionId, opening: Opening) {
        let connection = self.connection(id);
        connection.take_task(subscription);
        connection.put_task(subscription, Task::Opening(opening));
    }

    /// The broker has refused or withdrawn the subscription of a channel or its watch, or it has not settled
    /// in time.
    pub(super) fn fail_channel(
        &mut self,
        id: ConnectionId,
        failed: SubscriptionId,
        code: ErrorCode,
        now: Time,
    ) {
        let subscription = channel_of(failed);
        let connection = &self.state[id.slot];
        // The channel and its watch may both have lost their rights.
        let Some(channel) = connection.channels.get(subscription) else { return };
        let mut error =
            if channel.has_token { codes::refusal_with_token(code) } else { codes::refusal(code) };
        if failed != subscription {
            error.message += &format!(" (join_leave reads {PRESENCE_PREFIX}{})", channel.name);
        }
        match connection.task(subscription) {
            Some(&Task::Opening(mut opening)) if code == ErrorCode::CursorAhead => {
                opening.discard_position();
                self.replace_opening(id, subscription, opening);
                self.start_channel(id, subscription, opening.start());
            }
            Some(&Task::Opening(Opening { command: Some(command), .. })) => {
                self.remove_channel(id, subscription);
                self.reply_error(id, command.id, error);
            }
            _ if error.code == error::TOKEN_EXPIRED => {
                self.end_running(id, subscription, unsubscribe::TOKEN_EXPIRED, &error.message);
            }
            _ if error.temporary || code == ErrorCode::CursorAhead => {
                self.end_running(id, subscription, unsubscribe::INSUFFICIENT_STATE, &error.message);
            }
            Some(_) | None => {
                self.broker.report_refusal(id, code);
                self.end_running(id, subscription, unsubscribe::BY_SERVER, &error.message);
                self.answer_connect_if_settled(id, now);
            }
        }
    }

    /// Ends a running channel before a gap. Its client subscribes again, and gets a failed recovery.
    pub(super) fn end_at_gap(&mut self, id: ConnectionId, subscription: SubscriptionId, cause: &str) {
        let reason = format!("messages are missing ({cause})");
        self.end_running(id, subscription, unsubscribe::INSUFFICIENT_STATE, &reason);
    }

    /// Ends a channel for which no command waits, and tells its client with one of the codes in
    /// [`unsubscribe`].
    pub(super) fn end_running(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        code: u32,
        reason: &str,
    ) {
        let Channel { name, is_server_side, .. } = self.remove_channel(id, subscription);
        debug!(client = ?id, topic = topic_for_log(&name), code, reason, "ending a channel");
        if is_server_side && !unsubscribe::is_final(code) {
            self.reject(id, CloseCode::RequestFailed, format!("{name}: {reason}"));
        } else if self.state[id.slot].step == Step::Connected || !is_server_side {
            self.push(id, &name, Event::Unsubscribe(UnsubscribePush { code, reason: reason.to_owned() }));
        }
    }

    /// Ends a channel because of a later command. If its own command still waits, that gets an error, which
    /// must not keep the SDK from using the later one.
    fn cancel_channel(&mut self, id: ConnectionId, subscription: SubscriptionId) {
        let task = self.state[id.slot].task(subscription);
        if let Some(&Task::Opening(Opening { command: Some(command), .. })) = task {
            let message = "a later command for this channel has replaced this one";
            self.reply_error(id, command.id, temporary_error(error::INTERNAL, message));
        }
        self.remove_channel(id, subscription);
    }

    /// Removes a channel with its watch, their tasks, subscriptions and tokens.
    fn remove_channel(&mut self, id: ConnectionId, subscription: SubscriptionId) -> Channel {
        self.broker.turn().work += work::of_subscribers(self.state[id.slot].channels.len());
        for subscription in [subscription, watch_of(subscription)] {
            self.connection(id).take_task(subscription);
            self.broker.discard_subscription(id, subscription);
        }
        self.connection(id).channels.remove(subscription).expect("the channel exists")
    }
}
