//! [`ClientView`]: what a protocol may read of a client. It changes the client only through the broker's
//! interface.

use super::requests::{Answer, Receipt};
use super::{Client, ClientsState, Phase, Redirects, Stall};
use crate::commands::command::PublishResult;
use crate::config::ShardConfig;
use crate::numbers::{DeliveryNumber, RequestNumber};
use multibeam_model::identity::{ClientId, UserId};
use multibeam_model::ids::SubIndex;
use multibeam_model::{ConnectionId, Time};
use multibeam_token::Authorization;
use multibeam_wire::{ChannelId, CloseCode, ProducerId, SubscriptionId};
use std::time::Duration;

/// See the module's documentation.
#[derive(Clone, Copy)]
pub struct ClientView<'a> {
    row: &'a Client,
    redirects: &'a Redirects,
    config: &'a ShardConfig,
}

impl ClientsState {
    /// `None` if the connection is gone.
    #[inline]
    pub fn view<'a>(&'a self, id: ConnectionId, config: &'a ShardConfig) -> Option<ClientView<'a>> {
        let row = self.rows.at(id.slot)?;
        let is_current = row.generation == id.generation;
        is_current.then_some(ClientView::new(row, &self.redirects, config))
    }
}

/// The connection.
impl<'a> ClientView<'a> {
    #[inline]
    pub(crate) const fn new(row: &'a Client, redirects: &'a Redirects, config: &'a ShardConfig) -> Self {
        Self { row, redirects, config }
    }

    /// The settings that apply to the client.
    pub const fn config(self) -> &'a ShardConfig {
        self.config
    }

    pub const fn knows_ranges(self) -> bool {
        self.row.knows_ranges
    }

    pub const fn phase(self) -> Phase {
        self.row.phase()
    }

    /// Whether its input is still handled.
    pub const fn accepts_input(self) -> bool {
        self.row.accepts_input()
    }

    pub const fn stalled(self) -> Option<Stall> {
        self.row.stalled()
    }

    /// Whether its input waits for the results of requests, which may depend on a disk or on another node.
    pub fn is_held_up(self) -> bool {
        matches!(self.stalled(), Some(Stall::Requests | Stall::UserWindow(_) | Stall::RingFull(_)))
    }

    pub const fn close_code(self) -> Option<CloseCode> {
        self.row.close_code()
    }

    /// Whether it has lost its subscriptions, and will be closed soon.
    pub const fn is_dismissed(self) -> bool {
        self.row.dismissal().is_some()
    }

    /// Whether it has to be told about a redirect, or that one was withdrawn.
    #[inline]
    pub fn is_redirect_owed(self) -> bool {
        self.redirects.is_owed(self.row)
    }

    /// Whether the node has been without a lease for so long that its clients should leave.
    pub const fn is_node_isolated(self) -> bool {
        self.redirects.is_isolated()
    }
}

/// Its identity.
impl<'a> ClientView<'a> {
    /// `None` for a client without a token.
    pub fn authorization(self) -> Option<&'a Authorization> {
        self.row.authorization()
    }

    pub fn subject(self) -> Option<&'a str> {
        self.row.subject()
    }

    pub fn user_id(self) -> UserId {
        self.row.user_id()
    }

    pub const fn producer(self) -> ProducerId {
        self.row.producer()
    }

    /// The id by which operators name it.
    pub fn public_id(self) -> ClientId {
        self.row.public_id()
    }
}

/// Its deadlines. The protocol has to call the broker when one has passed.
impl ClientView<'_> {
    /// How long after the connection was accepted the handshake has to be complete, and the close code if it
    /// is not.
    pub fn handshake_timeout(self) -> (Duration, CloseCode) {
        self.row.handshake_timeout(self.config)
    }

    /// When the client is closed unless it acknowledges a delivery.
    #[inline]
    pub fn ack_deadline(self) -> Option<Time> {
        self.row.ack_deadline(self.config)
    }

    /// When its token expires, unless it is dismissed already.
    #[inline]
    pub fn token_deadline(self) -> Option<Time> {
        self.row.token_deadline(self.config)
    }

    /// When its oldest publish without a result times out.
    #[inline]
    pub fn request_deadline(self) -> Option<Time> {
        self.row.requests.next_deadline()
    }
}

/// Its requests.
impl<'a> ClientView<'a> {
    #[inline]
    pub fn last_request(self) -> RequestNumber {
        self.row.requests.last()
    }

    /// The request up to which all are done.
    #[inline]
    pub fn done_up_to(self) -> RequestNumber {
        self.row.requests.done()
    }

    /// How far requests would be done beyond `done` if the answer to one of them were sent.
    pub fn done_with(self, done: RequestNumber, answered: RequestNumber) -> RequestNumber {
        self.row.requests.done_with(done, answered)
    }

    pub fn is_done(self, request: RequestNumber) -> bool {
        self.row.requests.is_done(request)
    }

    pub fn are_requests_done(self) -> bool {
        self.row.requests.is_empty()
    }

    /// Whether it has answers or receipts that are not sent yet.
    #[inline]
    pub fn has_answers(self) -> bool {
        self.row.requests.has_answers()
    }

    pub fn answers(self) -> impl Iterator<Item = Answer> + 'a {
        self.row.requests.answers()
    }

    pub fn first_answer(self) -> Option<Answer> {
        self.answers().next()
    }

    /// The result of each key of a request whose answer is [`Answer::Results`], until that answer is sent.
    pub fn results(self, request: RequestNumber) -> &'a [PublishResult] {
        self.row.requests.results(request)
    }

    pub const fn wants_receipts(self) -> bool {
        self.row.requests.wants_receipts
    }

    pub fn receipts(self) -> impl Iterator<Item = &'a Receipt> {
        self.row.requests.receipts()
    }
}

/// Its subscriptions and deliveries.
impl<'a> ClientView<'a> {
    /// The number of the last delivery that was sent.
    #[inline]
    pub fn sent(self) -> DeliveryNumber {
        self.row.window.sent()
    }

    /// The number of the last delivery that it has acknowledged.
    #[inline]
    pub fn acked(self) -> DeliveryNumber {
        self.row.window.acked()
    }

    #[inline]
    pub fn bytes_in_flight(self) -> u32 {
        self.row.window.bytes()
    }

    /// The bytes in flight that it allows.
    pub const fn window_bytes(self) -> u32 {
        self.row.window.size()
    }

    /// Whether the next delivery does not fit into its window. The next acknowledgement clears this.
    pub const fn is_blocked(self) -> bool {
        self.row.is_blocked
    }

    pub const fn is_in_group(self) -> bool {
        self.row.is_in_group
    }

    /// The first of the cursors that may have something to deliver.
    pub const fn first_pending(self) -> Option<SubIndex> {
        self.row.cursors.first_pending()
    }

    pub const fn last_pending(self) -> Option<SubIndex> {
        self.row.cursors.last_pending()
    }

    #[inline]
    pub fn pending_after(self, sub: SubIndex) -> Option<SubIndex> {
        self.row.cursors.pending_after(sub)
    }

    #[inline]
    pub fn channel(self, sub: SubIndex) -> ChannelId {
        self.row.cursors.channel(sub)
    }

    /// The size of its table of cursors, which determines the work of a search in it.
    pub fn cursor_slots(self) -> usize {
        self.row.cursors.end() as usize
    }

    /// The subscription of each cursor that waits for its partition.
    pub fn waiting_subscriptions(self) -> impl Iterator<Item = SubscriptionId> + 'a {
        self.row.cursors.waiting().map(|sub| sub.id)
    }
}
