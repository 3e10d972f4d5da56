//! [`Broker`]: the interface between a protocol and the rest of a shard.
//!
//! A protocol decodes what its clients send, calls these functions, and encodes what they have to get.
//! The protocols are in the crate `shard`, apart from [`crate::internal`]. Each has its own state in a
//! column by the slot of the client.
//!
//! * **Connect.** [`Broker::connect`] admits the client, refuses it, or stalls it until later. The input of a
//!   stalled client is not read until it is resumed.
//! * **Before each request,** [`Broker::check_share`] and [`Broker::check_request`] let the protocol go on,
//!   or stall the client.
//! * **Publish.** After [`Broker::publish`], the request is done or gets an answer later.
//! * **Subscribe.** [`Broker::subscribe`] and [`Broker::unsubscribe`] lead to an answer later.
//! * **Tokens.** [`Broker::renew`] and [`Broker::authorize_subscription`] queue an answer.
//! * **Answers.** [`Broker::outgoing`] and then [`Outgoing::take_answer`] return the next one.
//! * **Messages.** [`Outgoing::deliver`] passes messages and gaps to the protocol's sink, and moves the
//!   cursors. [`Broker::end_output`] follows it.
//! * **Acknowledgements.** [`Broker::acknowledge`] opens the window, and lets groups make progress.
//! * **Close.** [`Broker::close`] ends the subscriptions, and [`Broker::remove`] follows when the connection
//!   is gone.
//!
//! A protocol reads a client through a [`ClientView`]. One with sockets is run by the driver.
//!
//! The owners below this interface never call a protocol. When there may be output for a client, the shard
//! reports that with `touch`, and the event loop then asks the protocol. All functions but
//! [`Broker::find_client`] panic if the client is gone.

mod class_change;
mod client_scans;
mod large_messages;
mod publish;
mod publish_order;
mod rights;
mod services;

pub use crate::clients::ledger::KeptCharge;
pub use class_change::ClassChange;
pub use publish::Author;
pub use publish_order::{Ordered, PublishOrder, Retry};

use crate::clients::requests::Answer;
use crate::clients::{
    Abilities, Admitted, ClientView, CloseDetail, Credentials, Exceeded, RetrySchedule, Stall,
};
use crate::collections::fair_queue::UserKey;
use crate::console::topic_for_log;
use crate::groups::MemberKind;
use crate::numbers::RequestNumber;
use crate::presence::is_without_presence;
use crate::services::Services;
use crate::stats::Stat;
use crate::subscription::Part;
use crate::subscription::outgoing::Outgoing;
use crate::trace::history::Event;
use crate::trace::latency::Tracing;
use crate::turn::{Turn, work};
use multibeam_model::class::{CURSORS_GROWTH_MAX, GroupOrder, Lane, LaneId, PartitionId, is_internal};
use multibeam_model::identity::{ClientAddress, User};
use multibeam_model::{ConnectionId, Time};
use multibeam_token::TokenError;
use multibeam_wire::{
    CloseCode, Cursor, ErrorCode, Outcome, ProducerId, Start, Subscribe, SubscriptionId, SystemStart,
    TopicFilter,
};
use std::collections::BTreeSet;
use tracing::debug;

/// See the module's documentation.
pub struct Broker<'a> {
    /// The services, and through them all other owners of the shard's state.
    services: Services<'a>,
}

/// A request was not taken, because its client is stalled or closing now. If it is stalled, the protocol has
/// to pass the request again when the client is resumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Halted;

/// Whether the limit on the number of a client's subscriptions applies to one.
#[derive(Clone, Copy)]
pub enum Admission<'a> {
    New,
    /// It comes from a stored session, so it was admitted before. It may have gained partitions since (G9).
    Resumed,
    /// It is new, and reads one page of history, see [`Broker::subscribe_for_page`].
    Page(&'a dyn Fn(PartitionId) -> Option<u32>),
}

impl<'a> Broker<'a> {
    #[inline]
    pub const fn new(services: Services<'a>) -> Self {
        Self { services }
    }

    /// Settings, routes, statistics, and the work that was done in this turn.
    #[inline]
    pub const fn turn(&mut self) -> &mut Turn {
        self.services.turn
    }

    /// `None` if the connection is gone.
    #[inline]
    pub fn find_client(&self, id: ConnectionId) -> Option<ClientView<'_>> {
        self.services.clients.view(id, &self.services.turn.config)
    }

    #[inline]
    #[track_caller]
    pub fn client(&self, id: ConnectionId) -> ClientView<'_> {
        self.find_client(id).expect("the client exists")
    }

    /// The key of a user that may have no account yet, for a queue that has no keys of accounts.
    pub fn key_of_user(&self, user: &User) -> UserKey {
        self.services.clients.ledger.hashed_key(user)
    }

    /// Lets the event loop check the output, deadline and stall of a client.
    #[inline]
    pub fn touch(&mut self, id: ConnectionId) {
        self.services.clients.touch(id.slot);
    }

    /// Handles the handshake of a client. Once it is admitted, it gets [`Answer::Connected`] and its system
    /// subscription. `system` says whether and where that subscription starts. With [`Halted`], the client is
    /// closing, or it is stalled and the handshake has to be repeated when it is resumed.
    pub fn connect(
        &mut self,
        id: ConnectionId,
        credentials: &Credentials<'_>,
        system: SystemStart,
        now: Time,
    ) -> Result<(), Halted> {
        match self.services.clients().connect(id, credentials, now) {
            Admitted::Yes => {
                self.services.subscriptions().add_system(id, system);
                // This publishes the event for the connect, if `connection_events` is set.
                self.services.note_connection(id, true);
                self.touch(id);
                // The new client may have taken memory or a slot that a larger user has to give up.
                self.displace();
                // It may have been displaced itself, and must not subscribe then.
                if self.services.clients[id.slot].accepts_input() { Ok(()) } else { Err(Halted) }
            }
            Admitted::Later(stall) => Err(self.stall(id, stall)),
            Admitted::No => Err(Halted),
        }
    }

    /// Adds a client without a socket, which has to connect like any other.
    pub fn open(&mut self, id: ConnectionId, address: ClientAddress, now: Time) {
        self.services.clients().open(id, now);
        self.services.clients.set_address(id, address);
        self.services.turn.stats.add(Stat::Accepted, 1);
    }

    /// Admits a client without a socket that publishes for the node itself. It needs no token, and has all
    /// rights.
    pub fn connect_node(&mut self, id: ConnectionId) {
        self.services.clients().admit_trusted(id);
    }

    /// Adds the internal client, which needs no handshake.
    pub(crate) fn connect_internal(&mut self, id: ConnectionId, producer: ProducerId, now: Time) {
        self.services.clients.open_internal(id, producer, now);
    }

    /// Called before each piece of input is handled. Stalls the client if it has used up its share of this
    /// turn and `has_more` input.
    #[inline]
    pub fn check_share(&mut self, id: ConnectionId, has_more: bool) -> Result<(), Halted> {
        match self.services.clients().check_share(id) {
            Err(stall) if has_more => Err(self.stall(id, stall)),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// As [`Broker::check_share`], for a caller that certainly has more to do.
    #[inline]
    pub fn require_share(&mut self, id: ConnectionId) -> Result<(), Halted> {
        let has_more = true;
        self.check_share(id, has_more)
    }

    /// Called before a publish, subscribe or unsubscribe. Stalls the client if it has too many unanswered
    /// requests, and closes it if its token has expired, or if it has lost its subscriptions and only waits
    /// to be closed (see `Dismissals`).
    #[inline(always)]
    pub fn check_request(&mut self, id: ConnectionId, now: Time) -> Result<(), Halted> {
        let client = &self.services.clients[id.slot];
        let config = &self.services.turn.config;
        if let Some(code) = client.dismissal() {
            self.close_dismissed(id, code);
        } else if client.requests.are_full(config) {
            self.stall(id, Stall::Requests);
        } else if let Err(error) = client.check_expiry(config, now) {
            // Its timer may be late, as after the process was stopped.
            self.deny(id, &error);
        } else {
            return Ok(());
        }
        Err(Halted)
    }

    /// Closes the client if its token has expired.
    #[inline]
    pub fn check_expiry(&mut self, id: ConnectionId, now: Time) -> Result<(), Halted> {
        self.services.clients[id.slot].check_expiry(&self.services.turn.config, now).map_err(|error| {
            self.deny(id, &error);
            Halted
        })
    }

    /// Answers the publishes of a client whose deadlines have passed. Their outcome is unknown, because they
    /// may still be stored.
    pub fn expire_requests(&mut self, id: ConnectionId, now: Time) {
        // The node itself is not reading the client, so it must not blame the client for an acknowledgement
        // that may be waiting in the socket.
        if self.client(id).is_held_up() && self.services.clients[id.slot].may_have_unread_ack() {
            self.restart_ack_timeout(id, now);
        }
        let expired = self.services.clients[id.slot].requests.expire(now);
        if expired > 0 {
            debug!(
                client = ?id,
                publishes = expired,
                code = ErrorCode::Deadline.label(),
                "publishes have passed their deadline"
            );
        }
        self.services.turn.stats.add(Stat::DeadlinePassed, if id.is_internal() { 0 } else { expired });
    }

    /// Frees the memory that a client only needs while it publishes.
    pub fn handle_idle(&mut self, id: ConnectionId) {
        let client = &mut self.services.clients[id.slot];
        client.requests.release_memory(client.window.acked());
    }

    /// Takes the next request of a client, which is answered with [`Answer::Subscribed`] or
    /// [`Answer::Refused`]. `cursors` are further cursors of a filter, in addition to those in `subscribe`.
    pub fn subscribe(
        &mut self,
        id: ConnectionId,
        subscribe: &Subscribe<'_>,
        cursors: &[Cursor],
    ) -> RequestNumber {
        self.subscribe_as(id, subscribe, cursors, MemberKind::Native, Admission::New)
    }

    /// Subscribes for one page of history. `needed` says for a partition how many of its messages the page is
    /// likely to need. With `None`, the partition is left out.
    pub fn subscribe_for_page(
        &mut self,
        id: ConnectionId,
        subscribe: &Subscribe<'_>,
        cursors: &[Cursor],
        needed: &dyn Fn(PartitionId) -> Option<u32>,
    ) {
        self.subscribe_as(id, subscribe, cursors, MemberKind::Native, Admission::Page(needed));
    }

    /// Ends a subscription in one of its partitions.
    pub fn leave_partition(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        partition: PartitionId,
    ) {
        self.services.subscriptions().end_lane(id, subscription, LaneId { partition, lane: Lane::WHOLE });
    }

    /// Does the work of [`Broker::subscribe`]: checks the request, and adds the subscription or joins the
    /// group. A refusal is queued as an answer. `kind` only matters for a member of a group. The client may
    /// be closed instead of answered, and other clients may be closed to free memory.
    pub fn subscribe_as(
        &mut self,
        id: ConnectionId,
        subscribe: &Subscribe<'_>,
        cursors: &[Cursor],
        kind: MemberKind,
        admission: Admission<'_>,
    ) -> RequestNumber {
        let Subscribe { subscription, topic, start, .. } = *subscribe;
        let request = self.services.clients[id.slot].requests.open_without_deadline();
        debug!(
            client = ?id,
            request = request.0,
            subscription = subscription.0,
            topic = topic_for_log(topic),
            "subscription requested"
        );
        // Several steps search the cursors of the client.
        self.services.turn.work += work::of_subscribers(self.services.clients[id.slot].cursors.searched());
        let result = if subscription == SubscriptionId::SYSTEM || self.has_subscription(id, subscription) {
            Err(ErrorCode::SubscriptionTaken)
        } else if is_internal(topic) && TopicFilter::has_wildcard(topic) && !id.is_internal() {
            // It would match the owned values of groups, and the secret topic of the console.
            Err(ErrorCode::TopicReserved)
        } else if is_without_presence(&self.services.turn.config.presence, topic) {
            // It is a topic of presence that would never get a value with the present settings. The right is
            // checked first, so that a client without it learns nothing about the settings.
            self.services
                .clients()
                .check_subscribe(id, subscription, topic)
                .and(Err(ErrorCode::PresenceUnavailable))
        } else if let Start::Group(name) = start {
            self.services.join_group(id, subscription, request, name, topic, (GroupOrder::ByKey, kind))
        } else if let Start::UnorderedGroup(name) = start {
            self.services.join_group(id, subscription, request, name, topic, (GroupOrder::Unordered, kind))
        } else {
            // There is one part for each partition that the subscription reads.
            let parts = self.services.subscriptions().parts(id, subscribe, cursors);
            if matches!(parts, Err(ErrorCode::Offline)) && id.has_socket() {
                // The client has seen later classes than this node. It would give up a subscription that is
                // refused, but resumes it after a reconnect.
                let detail = "This node has not applied the latest topic classes yet. Reconnect.";
                self.close_with(id, CloseCode::TopicsMoved, detail.to_owned());
                return request;
            }
            parts.and_then(|mut parts| {
                if let Admission::Page(needed) = admission {
                    let limit = |part: Part| needed(part.partition()).map(|count| part.limited_to(count));
                    parts = parts.into_iter().filter_map(limit).collect();
                }
                self.services.clients().check_subscribe(id, subscription, topic)?;
                let is_counted = !matches!(admission, Admission::Resumed) && !id.is_internal();
                if is_counted && !self.may_add_subscription(id, &parts) {
                    return Err(ErrorCode::SubscriptionsMax);
                }
                self.services.subscriptions().add(id, subscription, Some(request), parts)
            })
        };
        if let Err(code) = result {
            self.services.trace.record_event(
                id,
                self.services.turn.now,
                Event::Refused { text: topic.into(), code },
            );
            self.services
                .clients
                .answer(id.slot, Answer::Refused { request, code, outcome: Outcome::NotStored });
        }
        // The subscription may have taken memory that a larger user has to give up.
        self.displace();
        request
    }

    /// Takes the next request of a client, which is done at once unless it is refused. It ends a subscription
    /// and its token, and is refused if the client has neither.
    pub fn unsubscribe(&mut self, id: ConnectionId, subscription: SubscriptionId) {
        let request = self.services.clients[id.slot].requests.open_without_deadline();
        // The token of a subscription comes before its SUBSCRIBE, so it can exist alone.
        let had_token = self.services.clients.remove_subscription_token(id.slot, subscription);
        if !had_token && !self.has_subscription(id, subscription) {
            let code = ErrorCode::SubscriptionUnknown;
            let outcome = Outcome::NotStored;
            return self.services.clients.answer(id.slot, Answer::Refused { request, code, outcome });
        }
        self.end_subscription(id, subscription);
        self.services.clients[id.slot].requests.finish(request);
        // The client may have been stalled by too many open requests.
        self.services.clients().resume_for_requests(id);
    }

    /// Ends a subscription and its token, as far as they exist. Unlike [`Broker::unsubscribe`], this is no
    /// request.
    pub fn discard_subscription(&mut self, id: ConnectionId, subscription: SubscriptionId) {
        self.services.clients.remove_subscription_token(id.slot, subscription);
        if self.has_subscription(id, subscription) {
            self.end_subscription(id, subscription);
            self.services.clients().resume_for_requests(id);
        }
    }

    /// Ends a subscription. Also completes its request if that has no answer yet, which would otherwise hold
    /// up all later ones.
    fn end_subscription(&mut self, id: ConnectionId, subscription: SubscriptionId) {
        let unanswered = self.services.clients[id.slot]
            .cursors
            .with_id(subscription)
            .next()
            .and_then(|(_, sub)| sub.request());
        self.services.subscriptions().end(id, subscription);
        if let Some(request) = unanswered {
            self.services.clients[id.slot].requests.finish(request);
        }
        self.touch(id);
    }

    /// Whether a client may have another subscription with these parts.
    fn may_add_subscription(&mut self, id: ConnectionId, parts: &[Part]) -> bool {
        let config = &self.services.turn.config;
        let cursors = &self.services.clients[id.slot].cursors;
        // The subscription of each cursor. The system subscription does not count against the limit.
        let subscriptions =
            || cursors.iter().map(|(_, sub)| sub.id).filter(|id| *id != SubscriptionId::SYSTEM);
        let cursor_count = cursors.len() - cursors.with_id(SubscriptionId::SYSTEM).count() + parts.len();
        if cursor_count <= config.subscriptions_max {
            return true;
        }
        self.services.turn.work += work::of_subscribers(cursors.end() as usize);
        // A filter has a cursor in each of its partitions. There is an allowance for one filter over all
        // partitions, which might otherwise never fit.
        let cursors_max = config.subscriptions_max + config.classes.partition_count();
        // The cursors in children do not count, so that a client gets all its subscriptions again when it
        // reconnects after a split (G9).
        let own = cursors.iter().filter(|(_, sub)| sub.id != SubscriptionId::SYSTEM);
        let partitions = own.map(|(_, sub)| self.services.logs[sub.log].partition);
        let partitions = partitions.chain(parts.iter().map(Part::partition));
        cursor_count <= CURSORS_GROWTH_MAX * cursors_max
            && partitions.filter(|partition| !config.classes.is_child(*partition)).count() <= cursors_max
            && subscriptions().collect::<BTreeSet<_>>().len() < config.subscriptions_max
    }

    /// Whether a client has this subscription. A member of a group has it even while it has no cursor.
    pub fn has_subscription(&self, id: ConnectionId, subscription: SubscriptionId) -> bool {
        self.services.clients[id.slot].cursors.with_id(subscription).next().is_some()
            || self.services.state.is_member(id.slot, subscription)
    }

    /// What a client has to get, and the means to report what it was sent.
    #[inline]
    pub fn outgoing(&mut self, id: ConnectionId, now: Time) -> Outgoing<'_> {
        self.services.subscriptions().outgoing(id, now)
    }

    /// Called after all that was sent to a client has been reported to [`Outgoing`]. It frees what finished
    /// requests have held, and resumes a client that was stalled by too many open requests.
    #[inline(always)]
    pub fn end_output(&mut self, id: ConnectionId, now: Time) {
        let client = &mut self.services.clients[id.slot];
        client.requests.release_memory_unless_publishing(client.window.acked());
        let are_requests_done = client.requests.is_empty();
        let is_stalled = client.stalled().is_some();
        // The group has to know which acknowledgement will cover each position that was just sent.
        if client.is_in_group {
            self.services.note_sent_to_member(id.slot, now);
        }
        // A large body stays charged to its publisher until its publish has a result.
        if are_requests_done {
            let clients = &mut *self.services.clients;
            clients.large_bodies.release_published(id.slot, &mut clients.ledger);
        }
        if is_stalled {
            self.services.clients().resume_for_requests(id);
        }
    }

    /// The client has acknowledged `count` more of the deliveries in flight, and has granted a window of this
    /// many bytes.
    #[inline(always)]
    pub fn acknowledge(&mut self, id: ConnectionId, count: u32, window: u32, now: Time) {
        let client = self.services.clients.acknowledge(id.slot, count, window, now);
        // The acknowledgement may complete the latency sample of this client.
        if client.tracing == Tracing::Ack
            && self.services.trace.latencies().handle_ack(id, client.window.acked(), now)
        {
            client.tracing = Tracing::None;
        }
    }

    /// Acknowledges all deliveries in flight, for a protocol without acknowledgements.
    pub fn acknowledge_all(&mut self, id: ConnectionId, now: Time) {
        let client = self.client(id);
        let in_flight = client.acked().distance(client.sent());
        // These protocols never look at the window.
        let window = 0;
        self.acknowledge(id, in_flight.cast_unsigned(), window, now);
    }

    /// Says what the protocol of a client with a socket can do, if that is less than the native one can.
    pub fn set_abilities(&mut self, id: ConnectionId, abilities: Abilities) {
        self.services.clients[id.slot].abilities = abilities;
    }

    /// Gives the client the full time again to acknowledge the deliveries in flight.
    pub fn restart_ack_timeout(&mut self, id: ConnectionId, now: Time) {
        self.services.clients[id.slot].window.restart_wait(now);
    }

    /// The client will send nothing more. Its subscriptions end, and its other requests are still answered.
    pub fn end_input(&mut self, id: ConnectionId) {
        debug!(client = ?id, "client has ended its input");
        self.services.clients[id.slot].end_input();
        self.services.subscriptions().end_all(id);
    }

    /// Closes a client, unless it is closing already. The protocol sends its queued answers, and then the
    /// code.
    pub fn close(&mut self, id: ConnectionId, code: CloseCode) {
        self.services.subscriptions().close(id, code);
    }

    /// As [`Broker::close`], with a text that says what the client has done wrong.
    pub fn close_with(&mut self, id: ConnectionId, code: CloseCode, detail: String) {
        self.close(id, code);
        self.services.clients.set_close_detail(id.slot, CloseDetail::Text(detail));
    }

    /// Closes connections of the largest user while smaller users need what they hold.
    pub fn displace(&mut self) {
        while let Some((slot, limit)) = self.services.clients.poll_displaced(&self.services.turn.config) {
            self.close_at_limit(self.services.clients.id(slot), limit);
        }
    }

    /// Attributes work to the user of a client: the amount by which [`Turn::work`] has grown since it was
    /// `before`.
    pub fn record_work(&mut self, id: ConnectionId, before: u64) {
        self.services.clients.record_work(id.slot, self.services.turn.work - before, self.services.turn.now);
    }

    /// Changes the charge for the buffers that the protocol, the event loop and the kernel hold for a client.
    /// Closes the client if they have grown beyond what its user may have.
    pub fn charge_buffers(&mut self, id: ConnectionId, released: usize, charged: usize) {
        self.services.clients.ledger.adjust(id.slot, released, charged);
        if charged > released {
            self.check_buffers(id);
        }
    }

    /// As [`Broker::charge_buffers`], for a growth that the client has not caused. No limit closes it (G9).
    pub fn force_buffers(&mut self, id: ConnectionId, released: usize, charged: usize) {
        self.services.clients.ledger.adjust(id.slot, released, charged);
    }

    /// Releases a part of what [`Broker::charge_buffers`] has charged.
    pub fn release_buffers(&mut self, id: ConnectionId, bytes: usize) {
        self.services.clients.ledger.release(id.slot, bytes);
    }

    /// Closes a client whose buffers have grown beyond what its user may have, or closes larger users to make
    /// space for it.
    fn check_buffers(&mut self, id: ConnectionId) {
        // A closing client frees its buffers anyway.
        if self.services.clients[id.slot].close_code().is_some() {
            return;
        }
        match self.services.clients.check_buffers(id.slot, &self.services.turn.config) {
            Ok(()) => self.displace(),
            Err(limit) => self.close_at_limit(id, limit),
        }
        // The connections that have given way may still hold their memory, and the budget as a whole must not
        // stay exceeded.
        if self.services.clients.ledger.is_exceeded(&self.services.turn.config)
            && self.services.clients[id.slot].close_code().is_none()
        {
            self.close_at_limit(id, Exceeded::Bytes);
        }
    }

    /// Notes that a closed client keeps its memory for a while. Other clients are closed if that memory is
    /// needed.
    pub fn linger(&mut self, id: ConnectionId) {
        self.services.clients.ledger.begin_linger(id.slot);
        self.displace();
    }

    /// Closes a client because of a limit on memory or connections, and counts and logs that.
    fn close_at_limit(&mut self, id: ConnectionId, limit: Exceeded) {
        self.services.turn.work += work::FRAME;
        self.services.turn.stats.add(Stat::Displaced, 1);
        self.close(id, limit.close_code());
        self.services.clients.report_close(id, limit.close_code());
    }

    /// Removes a client whose connection is gone.
    pub fn remove(&mut self, id: ConnectionId) {
        // This publishes the event for the disconnect, if `connection_events` is set.
        self.services.note_connection(id, false);
        self.services.subscriptions().remove_client(id);
    }

    /// Closes a client because of a timeout. One that has waited too long for admission is told when to
    /// return.
    pub fn time_out(&mut self, id: ConnectionId, code: CloseCode, now: Time) {
        if code == CloseCode::Surge {
            self.services.clients().refuse_in_surge(id, RetrySchedule::Common, now);
        }
        self.close(id, code);
    }

    /// Closes a client because of its token, and tells the client and the log what is wrong with it.
    #[cold]
    fn deny(&mut self, id: ConnectionId, error: &TokenError) {
        self.close(id, error.close_code());
        self.services.clients.report_denial(id, error);
    }

    /// Stops the input of a client until its protocol calls [`Broker::resume`].
    pub fn pause(&mut self, id: ConnectionId) -> Halted {
        self.stall(id, Stall::Protocol)
    }

    pub fn resume(&mut self, id: ConnectionId) {
        self.services.clients.resume(id, Stall::Protocol);
    }

    /// As [`Broker::close_with`], and tells the log.
    pub fn close_and_report(&mut self, id: ConnectionId, code: CloseCode, detail: String) {
        self.services.clients.report_close_with(id, code, detail.clone());
        self.close_with(id, code, detail);
    }

    /// Tells the log that a request was refused, unless that has happened to this client before.
    pub fn report_refusal(&mut self, id: ConnectionId, code: ErrorCode) {
        self.report_refusal_with(id, code, || code.sentence().to_owned());
    }

    /// As [`Self::report_refusal`], for a cause that the sentence of the code does not name. It takes the
    /// place of any later report.
    pub fn report_refusal_with(
        &mut self,
        id: ConnectionId,
        code: ErrorCode,
        detail: impl FnOnce() -> String,
    ) {
        self.services.clients().report_once(id, code, detail);
    }

    fn stall(&mut self, id: ConnectionId, stall: Stall) -> Halted {
        self.services.clients().stall(id, stall);
        Halted
    }
}
