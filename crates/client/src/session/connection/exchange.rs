//! Frames of one connection: applies received frames to the session state, and decides what to send when.

use super::events::{Ending, Established, ReconnectHint, RedirectSignal};
use super::timers::{Expired, Timers};
use crate::config::Config;
use crate::error::{ConnectionError, RefusalError};
use crate::ids::PartitionId;
use crate::receipt::Receipt;
use crate::session::credentials::TokenNumber;
use crate::session::deliveries::Deliveries;
use crate::session::queued_event::{FrameId, ReceivedFrame};
use crate::session::requests::{Request, Requests};
use crate::session::rights::Refused;
use crate::session::state::SessionState;
use crate::session::subscriptions::Subscriptions;
use crate::session::user::Login;
use multibeam_random::Random;
use multibeam_wire::limits::{
    EARLY_CREDIT_BYTES, MESSAGE_BYTES_MAX, PARTS_MAX, PAYLOAD_BYTES_MAX, PIECE_BYTES, REQUESTS_IN_FLIGHT_MAX,
};
use multibeam_wire::{
    self as wire, Authorized, Bye, CloseCode, Cursors, Delivery, Encoder, ErrorCode, Features, Frame,
    GoAwayReason, Header, Hello, KeyResult, Offset, Outcome, Payload, Position, ProducerId, Receipts,
    Refusal, Reject, Rejection, Results, Seq, Subscribe, SubscriptionToken, SystemStart, Unsubscribed,
    Welcome, flow,
};

/// Size of the unwritten output above which no more requests are added.
const OUTPUT_BYTES_MAX: usize = 64 * 1024;

/// Longest accepted pause in a REJECT. At 3,000 clients per second, a node can admit ten million in an hour;
/// a longer pause is probably an error that would keep clients away for weeks.
const RETRY_AFTER_MS_MAX: u32 = 3_600_000;

#[derive(Debug)]
pub(super) struct Exchange {
    server: String,
    number: u64,
    encoder: Encoder,
    offered: Features,
    is_returning: bool,
    /// The user for whom HELLO was sent; `None` until then.
    login: Option<Login>,
    /// The user in WELCOME, until it is compared with that of the earlier connections.
    welcomed_user: Option<String>,
    /// The token in HELLO or in the last TOKEN.
    token_sent: TokenNumber,
    /// HELLO asked for new system messages only.
    begins_system: bool,
    /// Requests that were sent before WELCOME, with their headers.
    early_bytes: usize,
    /// Whether this is the session's current connection, which carries subscriptions and publishes.
    active: bool,
    /// Whether the node said that it is cut off from its cluster.
    node_is_isolated: bool,
    /// The newest redirect signal that the session has not taken yet.
    redirect_signal: Option<RedirectSignal>,
    established: Option<Established>,
    requests: Requests,
    deliveries: Deliveries,
    /// The pieces of the body of the next delivery.
    body: Vec<u8>,
    timers: Timers,
}

impl Exchange {
    pub(super) fn new(
        server: String,
        number: u64,
        now_ms: u64,
        carried_bytes: u64,
        is_returning: bool,
        config: &Config,
    ) -> Self {
        Self {
            server,
            number,
            encoder: Encoder::new(),
            offered: config.features(),
            is_returning,
            login: None,
            welcomed_user: None,
            token_sent: TokenNumber::default(),
            begins_system: false,
            early_bytes: 0,
            active: false,
            node_is_isolated: false,
            redirect_signal: None,
            established: None,
            requests: Requests::new(),
            deliveries: Deliveries::new(config.window_unit, config.window_bytes, carried_bytes),
            body: Vec::new(),
            timers: Timers::new(config, now_ms),
        }
    }

    pub(super) fn server(&self) -> &str {
        &self.server
    }

    pub(super) const fn login(&self) -> Option<Login> {
        self.login
    }

    pub(super) const fn begins_system(&self) -> bool {
        self.begins_system
    }

    pub(super) const fn established(&self) -> Option<Established> {
        self.established
    }

    pub(super) const fn number(&self) -> u64 {
        self.number
    }

    /// Makes this the current connection. `carried_bytes` are unacknowledged bytes from earlier connections.
    pub(super) fn activate(&mut self, carried_bytes: u64) {
        self.active = true;
        self.deliveries.set_carried_bytes(carried_bytes);
    }

    pub(super) const fn is_active(&self) -> bool {
        self.active
    }

    /// Since when the node has answered no request, if one is open.
    pub(super) fn waits_since_ms(&self) -> Option<u64> {
        self.requests.waits_since_ms().filter(|_| self.established.is_some())
    }

    pub(super) const fn node_is_isolated(&self) -> bool {
        self.node_is_isolated
    }

    pub(super) const fn take_redirect_signal(&mut self) -> Option<RedirectSignal> {
        self.redirect_signal.take()
    }

    pub(super) fn is_silent(&self) -> bool {
        self.timers.silent_since_ms().is_some()
    }

    pub(super) fn silence(&self, now_ms: u64) -> Option<ConnectionError> {
        let silent_ms = now_ms - self.timers.silent_since_ms()?;
        Some(ConnectionError::Silent { server: self.server.clone(), silent_ms })
    }

    pub(super) fn bytes_received(&mut self, now_ms: u64, state: &mut SessionState) {
        self.timers.bytes_received(&mut state.is_stream_steady, now_ms, &mut state.random);
    }

    pub(super) fn handle_frame(
        &mut self,
        frame: &Frame<'_>,
        now_ms: u64,
        state: &mut SessionState,
    ) -> Result<(), Ending> {
        if let Payload::Bye(Bye { code, detail }) = frame.payload {
            let error =
                ConnectionError::Bye { server: self.server.clone(), number: code, detail: detail.to_owned() };
            if error.is_token_refusal() {
                state.credentials.handle_refused(self.token_sent, &mut state.notices);
            }
            return Err(Ending::new(None, error));
        }
        match (&frame.payload, self.established.is_some()) {
            (Payload::Welcome(_), true) => return Err(self.violation(CloseCode::HelloTwice)),
            (Payload::Reject(reject), false) => return Err(self.handle_reject(reject)),
            (Payload::Welcome(_), false) | (_, true) => {}
            (_, false) => return Err(self.violation(CloseCode::HelloExpected)),
        }
        flow::in_order(self.deliveries.last(), &frame.header)
            .map_err(|error| self.invalid_frame(error.into()))?;
        if let Payload::Error(refusal) = &frame.payload {
            // Before the acknowledgement in the header, which may cover the refused request.
            self.handle_refusal(refusal, now_ms, state)?;
        }
        // Before the acknowledgement in the header, which completes the publishes.
        if let Payload::Receipts(receipts) = &frame.payload {
            self.handle_receipts(receipts, state)?;
        }
        if let Payload::Results(results) = &frame.payload {
            self.handle_results(results, state)?;
        }
        self.handle_ack(&frame.header, now_ms, state)?;
        if let Payload::Welcome(welcome) = &frame.payload {
            self.handle_welcome(welcome, now_ms, &mut state.random)?;
            state.others = welcome.addresses.iter().map(str::to_owned).collect();
        }
        self.requests.set_window(frame.header.window);
        self.handle_payload(frame, now_ms, state)
    }

    fn handle_payload(
        &mut self,
        frame: &Frame<'_>,
        now_ms: u64,
        state: &mut SessionState,
    ) -> Result<(), Ending> {
        let SessionState { subscriptions, stats, notices, .. } = state;
        let (seq, queued) = match &frame.payload {
            Payload::Delivery(delivery) => {
                let pieces = std::mem::take(&mut self.body);
                let credit = flow::credit(frame.header.len.into()) + pieces.len() as u32;
                let delivery = &match (&pieces[..], delivery.body) {
                    (body, []) | ([], body) => Delivery { body, ..*delivery },
                    _ => {
                        return Err(
                            self.protocol_error(CloseCode::BadPayload, "DATA has a body after BODY frames")
                        );
                    }
                };
                let of_group = subscriptions.is_group_channel(delivery.channel);
                let seq = self
                    .deliveries
                    .receive_data(credit, of_group, now_ms)
                    .map_err(|error| self.invalid_frame(error.into()))?;
                let received = self.frame(seq, credit);
                let queued = subscriptions.handle_delivery(delivery, received, stats, notices);
                (seq, queued.map_err(|code| self.violation(code))?)
            }
            Payload::Gap(gap) => {
                let of_group = subscriptions.is_group_channel(gap.channel);
                let seq =
                    self.deliveries.receive_gap(of_group, now_ms).map_err(|code| self.violation(code))?;
                let queued = subscriptions.handle_gap(gap, self.frame(seq, 0), stats, notices);
                (seq, queued.map_err(|code| self.violation(code))?)
            }
            Payload::Progress(progress) => {
                let of_group = subscriptions.is_group_channel(progress.channel);
                let seq =
                    self.deliveries.receive_gap(of_group, now_ms).map_err(|code| self.violation(code))?;
                subscriptions.handle_progress(progress, notices).map_err(|code| self.violation(code))?;
                (seq, false)
            }
            Payload::Body(piece) => return self.handle_piece(piece, now_ms),
            Payload::Heartbeat => {
                self.deliveries.handle_heartbeat(now_ms);
                if self.requests.is_first_large() {
                    // The node answers each piece of a body in this way.
                    self.requests.restart_wait(now_ms);
                }
                return Ok(());
            }
            Payload::Parts(parts) => {
                return subscriptions.handle_parts(parts).map_err(|code| self.violation(code));
            }
            Payload::Subscribed(subscribed) => {
                let epoch = self.established.map(|established| established.generation).unwrap_or_default();
                return subscriptions
                    .handle_subscribed(subscribed, epoch, self.has(Features::RANGES), notices)
                    .map_err(|code| self.violation(code));
            }
            Payload::GoAway(go_away) => {
                match GoAwayReason::from_number(go_away.reason) {
                    Some(GoAwayReason::Isolated) => self.node_is_isolated = true,
                    Some(GoAwayReason::Withdrawn) => self.node_is_isolated = false,
                    Some(GoAwayReason::Drain | GoAwayReason::Balance) | None => {}
                }
                self.redirect_signal = Some(RedirectSignal::new(go_away, &self.server));
                return Ok(());
            }
            Payload::Authorized(authorized) => return self.handle_authorized(authorized, now_ms, state),
            Payload::SubscriptionAuthorized(authorized) => {
                state.handle_subscription_authorized(*authorized, now_ms);
                return Ok(());
            }
            Payload::Unsubscribed(Unsubscribed { subscription, code, detail }) => {
                let error = RefusalError {
                    detail: (*detail).to_owned(),
                    ..RefusalError::new(*code, Outcome::NotStored)
                };
                state.handle_subscription_refusal(*subscription, Refused::Subscription, error, now_ms);
                return Ok(());
            }
            Payload::Reject(_) => return Err(self.violation(CloseCode::HelloTwice)),
            Payload::Welcome(_)
            | Payload::Error(_)
            | Payload::Bye(_)
            | Payload::Ack
            | Payload::WindowUpdate
            | Payload::Results(_)
            | Payload::Receipts(_) => return Ok(()),
            Payload::Publish(_)
            | Payload::Hello(_)
            | Payload::Subscribe(_)
            | Payload::Cursors(_)
            | Payload::Unsubscribe(_)
            | Payload::Ping
            | Payload::SubscriptionToken(_)
            | Payload::Token(_) => {
                return Err(self.violation(CloseCode::WrongDirection));
            }
        };
        if !queued {
            self.deliveries.ack(seq, now_ms);
        }
        Ok(())
    }

    fn handle_piece(&mut self, piece: &[u8], now_ms: u64) -> Result<(), Ending> {
        if self.body.len() + piece.len() > MESSAGE_BYTES_MAX {
            return Err(
                self.protocol_error(CloseCode::FrameTooLong, "BODY frames exceed the longest message")
            );
        }
        self.body.extend_from_slice(piece);
        self.requests.restart_wait(now_ms);
        Ok(())
    }

    fn frame(&self, seq: Seq, credit: u32) -> ReceivedFrame {
        ReceivedFrame { id: Some(FrameId { connection: self.number, seq }), credit }
    }

    fn handle_welcome(
        &mut self,
        welcome: &Welcome<'_>,
        now_ms: u64,
        random: &mut Random,
    ) -> Result<(), Ending> {
        // A cookie or a certificate may have taken the place of a token.
        if !self.offered.with(Features::TOKEN).has(welcome.features) {
            // The node would use a frame format that this client does not expect.
            let detail = "WELCOME has features that HELLO did not offer";
            return Err(self.protocol_error(CloseCode::FeatureMissing, detail));
        }
        self.welcomed_user = Some(welcome.user.to_owned());
        self.requests.handle_welcome(welcome.window_unit, welcome.requests_in_flight_max);
        self.deliveries.handle_welcome(welcome.window_unit);
        if welcome.features.has(Features::COMPACT) {
            self.encoder.agree_compact();
        }
        self.established = Some(Established {
            since_ms: now_ms,
            interval_ms: self.timers.established(welcome.heartbeat_interval_ms, now_ms, random),
            session: welcome.session,
            has_lease: welcome.has_lease,
            features: welcome.features,
            generation: welcome.generation,
        });
        Ok(())
    }

    fn handle_authorized(
        &self,
        authorized: &Authorized<'_>,
        now_ms: u64,
        state: &mut SessionState,
    ) -> Result<(), Ending> {
        if !self.has(Features::TOKEN) {
            return Err(
                self.protocol_error(CloseCode::FeatureMissing, "AUTHORIZED without the feature token")
            );
        }
        let SessionState { credentials, token_topics, subscriptions, notices, random, .. } = state;
        credentials.handle_authorized(self.token_sent, authorized.valid_ms.into(), now_ms, random);
        token_topics.handle_authorized(
            authorized.topics.iter().map(str::to_owned).collect(),
            subscriptions,
            notices,
        );
        Ok(())
    }

    fn handle_refusal(
        &mut self,
        refusal: &Refusal<'_>,
        now_ms: u64,
        state: &mut SessionState,
    ) -> Result<(), Ending> {
        let request =
            self.requests.get(refusal.ref_seq, "ERROR").map_err(|error| self.invalid_frame(error.into()))?;
        let error = RefusalError::from(refusal);
        match request {
            Some(Request::Publish(id)) => {
                // The message is not repeated, because later ones may have been stored. The next one gets the
                // new rights.
                if matches!(error.code, Some(ErrorCode::Forbidden | ErrorCode::TokenRevoked)) {
                    state.credentials.refresh_soon(now_ms);
                }
                state.publishes.handle_refusal(id, error, &mut state.notices);
            }
            Some(Request::Subscribe(id)) => {
                state.handle_subscription_refusal(id, Refused::Subscribe, error, now_ms)
            }
            Some(Request::SubscriptionToken(id)) => {
                state.handle_subscription_refusal(id, Refused::Token, error, now_ms)
            }
            Some(Request::Unsubscribe) => {}
            None => {
                if let Some(id) = state.subscriptions.requested_by(refusal.ref_seq) {
                    state.handle_subscription_refusal(id, Refused::Subscription, error, now_ms);
                }
            }
        }
        Ok(())
    }

    /// Stores the positions of publishes that this header or a later one acknowledges.
    fn handle_receipts(&self, receipts: &Receipts<'_>, state: &mut SessionState) -> Result<(), Ending> {
        if !self.has(Features::RECEIPTS) {
            return Ok(());
        }
        for wire::Receipt { seq, count, partition, position, replicas } in receipts.iter() {
            if count as usize > REQUESTS_IN_FLIGHT_MAX {
                return Err(self.violation(CloseCode::AckInvalid));
            }
            for step in 0..count {
                let request = self
                    .requests
                    .get(seq.plus(step), "RECEIPTS")
                    .map_err(|error| self.invalid_frame(error.into()))?;
                let Some(Request::Publish(id)) = request else { continue };
                let offset = Offset(position.offset.0.saturating_add(step.into()));
                let position = Position { offset, ..position };
                state
                    .publishes
                    .handle_receipt(id, Receipt { partition: PartitionId(partition), position, replicas });
            }
        }
        Ok(())
    }

    /// Ends a publish with keys.
    fn handle_results(&self, results: &Results<'_>, state: &mut SessionState) -> Result<(), Ending> {
        let request = self
            .requests
            .get(results.ref_seq, "RESULTS")
            .map_err(|error| self.invalid_frame(error.into()))?;
        if let Some(Request::Publish(id)) = request {
            let results = results.iter().map(|result| match result {
                KeyResult::Stored { partition, position, replicas } => {
                    Ok(Receipt { partition: PartitionId(partition), position, replicas })
                }
                KeyResult::Refused { code, outcome } => Err(RefusalError::new(code, outcome)),
            });
            if state.publishes.handle_results(id, results.collect(), &mut state.notices) {
                state.stats.publishes_stored += 1;
            }
        }
        Ok(())
    }

    fn handle_ack(&mut self, header: &Header, now_ms: u64, state: &mut SessionState) -> Result<(), Ending> {
        for request in
            self.requests.handle_ack(header, now_ms).map_err(|error| self.invalid_frame(error.into()))?
        {
            match request {
                Request::Publish(id) => {
                    if state.publishes.handle_stored(id, &mut state.notices) {
                        state.stats.publishes_stored += 1;
                    }
                }
                Request::Subscribe(_) | Request::SubscriptionToken(_) | Request::Unsubscribe => {}
            }
        }
        Ok(())
    }

    /// Appends everything to send, HELLO first.
    pub(super) fn put_all(
        &mut self,
        now_ms: u64,
        out: &mut Vec<u8>,
        state: &mut SessionState,
        config: &Config,
        producer: ProducerId,
    ) {
        if self.login.is_none() {
            self.login = Some(state.user.login());
            let hello = Hello {
                features: self.offered.with(if self.is_returning {
                    Features::RETURNING
                } else {
                    Features::NONE
                }),
                window_unit_log2: config.window_unit.log2().into(),
                producer,
                agent: &config.agent,
                token: state.credentials.token(),
                system: match state.subscriptions.system_after() {
                    _ if !config.system_messages => SystemStart::None,
                    None => SystemStart::New,
                    Some(position) => SystemStart::After(position),
                },
            };
            self.token_sent = state.credentials.number();
            self.begins_system = hello.system == SystemStart::New;
            self.put(&Payload::Hello(hello), now_ms, out, &mut state.random);
        }
        if !self.active {
            return;
        }
        if self.welcomed_user.take().is_some_and(|user| state.user.handle_welcome(&user)) {
            let current = state.credentials.token_refresh();
            state.publishes.end_of_former_user(|made_in| made_in <= current, &mut state.notices);
        }
        if self.has(Features::TOKEN) && self.token_sent != state.credentials.number() {
            self.token_sent = state.credentials.number();
            self.put(&Payload::Token(state.credentials.token()), now_ms, out, &mut state.random);
        }
        state.rights.remove_ended(&mut state.subscriptions);
        self.put_subscriptions(now_ms, out, state);
        self.put_subscription_tokens(now_ms, out, state);
        if !state.rights.expect_token() {
            self.put_publishes(now_ms, out, state);
        }
        self.deliveries.ack_overdue(now_ms);
        self.put_due(now_ms, out, &mut state.random);
    }

    /// Sends UNSUBSCRIBE and SUBSCRIBE frames. UNSUBSCRIBE goes first; their number is bounded by the
    /// subscriptions that were requested before.
    fn put_subscriptions(&mut self, now_ms: u64, out: &mut Vec<u8>, state: &mut SessionState) {
        let SessionState { subscriptions, random, .. } = state;
        while out.len() < OUTPUT_BYTES_MAX && self.requests.has_capacity_for_request() {
            if let Some(id) = subscriptions.next_unsubscribe() {
                self.requests.send(Request::Unsubscribe, 0, now_ms);
                self.put(&Payload::Unsubscribe(id), now_ms, out, random);
                subscriptions.unsubscribe_sent(id);
                self.handle_acks(subscriptions, now_ms);
                continue;
            }
            let Some((id, subscription)) = subscriptions.next_subscribe() else { return };
            let mut parts = Vec::new();
            let topic = subscription.selector.as_str();
            let (earlier, start) = subscription.resume_start(&mut parts);
            let presence = subscription.has_presence;
            let payload = Payload::Subscribe(Subscribe { subscription: id, topic, start, presence });
            let is_early = self.established.is_none();
            let used = self.early_bytes;
            if is_early && !earlier.is_empty() {
                return;
            }
            for cursors in earlier.chunks(PARTS_MAX) {
                self.put(&Payload::Cursors(Cursors::new(cursors)), now_ms, out, random);
            }
            let fits = |_: &Requests, bytes: u32| {
                !is_early || used == 0 || used + bytes as usize <= EARLY_CREDIT_BYTES
            };
            let Ok(bytes) = self.try_put(&payload, out, fits) else { return };
            if is_early {
                self.early_bytes += bytes as usize;
            }
            let seq = self.requests.send(Request::Subscribe(id), 0, now_ms);
            subscriptions.subscribe_sent(id, seq);
            self.timers.frame_sent(now_ms, random);
        }
    }

    fn put_subscription_tokens(&mut self, now_ms: u64, out: &mut Vec<u8>, state: &mut SessionState) {
        while self.established.is_some()
            && out.len() < OUTPUT_BYTES_MAX
            && self.requests.has_capacity_for_request()
            && let Some((subscription, token)) = state.rights.take_unsent()
        {
            self.requests.send(Request::SubscriptionToken(subscription), 0, now_ms);
            self.put(
                &Payload::SubscriptionToken(SubscriptionToken { subscription, token }),
                now_ms,
                out,
                &mut state.random,
            );
        }
    }

    fn put_publishes(&mut self, now_ms: u64, out: &mut Vec<u8>, state: &mut SessionState) {
        let Some(established) = self.established else { return };
        while out.len() < OUTPUT_BYTES_MAX && self.requests.has_capacity_for_request() {
            let Some(front) = state.publishes.front(state.credentials.token_refresh()) else { return };
            let keys = front.keys();
            let publish = front.frame(&keys, now_ms);
            let credit = flow::credit(publish.payload_bytes() as u32);
            if !self.requests.has_capacity_for_data(credit) {
                return;
            }
            self.put_publish(publish, now_ms, out, &mut state.random);
            let Some((id, was_sent_before)) = state.publishes.front_sent(established.generation) else {
                return;
            };
            self.requests.send(Request::Publish(id), credit, now_ms);
            state.stats.publishes_resent += u64::from(was_sent_before);
            self.timers.frame_sent(now_ms, &mut state.random);
        }
    }

    /// Appends a publish with the next number, and before it the pieces of a body that does not fit into its
    /// frame.
    fn put_publish(
        &mut self,
        mut publish: wire::Publish<'_>,
        now_ms: u64,
        out: &mut Vec<u8>,
        random: &mut Random,
    ) {
        if publish.payload_bytes() > PAYLOAD_BYTES_MAX {
            for piece in std::mem::take(&mut publish.body).chunks(PIECE_BYTES) {
                self.put(&Payload::Body(piece), now_ms, out, random);
            }
        }
        let (ack_seq, window) = self.deliveries.header_fields();
        self.encoder.encode(&Payload::Publish(publish), self.requests.last().next(), ack_seq, window, out);
        self.deliveries.header_sent();
    }

    /// Appends a request with the next number if `fits` accepts its payload size. Returns that size in either
    /// case. The caller then assigns the number with [`Requests::send`].
    fn try_put(
        &mut self,
        payload: &Payload<'_>,
        out: &mut Vec<u8>,
        fits: impl FnOnce(&Requests, u32) -> bool,
    ) -> Result<u32, u32> {
        let (ack_seq, window) = self.deliveries.header_fields();
        let start = out.len();
        let seq = self.requests.last().next();
        let mut encoder = self.encoder;
        let credit = flow::credit(encoder.encode(payload, seq, ack_seq, window, out) as u32);
        if !fits(&self.requests, credit) {
            out.truncate(start);
            return Err(credit);
        }
        self.encoder = encoder;
        self.deliveries.header_sent();
        Ok(credit)
    }

    /// Sends a PING, acknowledgement or window update if one is due.
    fn put_due(&mut self, now_ms: u64, out: &mut Vec<u8>, random: &mut Random) {
        if self.established.is_none() {
            return;
        }
        if self.timers.ping_at_ms(self.waits_since_ms()) <= now_ms {
            self.put(&Payload::Ping, now_ms, out, random);
            self.timers.ping_sent(now_ms);
        } else if self.deliveries.ack_due_ms().is_some_and(|due| due <= now_ms) {
            self.put(&Payload::Ack, now_ms, out, random);
        } else if self.deliveries.window_update_due() {
            self.put(&Payload::WindowUpdate, now_ms, out, random);
        }
    }

    /// Appends a frame. A numbered frame must already have its number.
    pub(super) fn put(&mut self, payload: &Payload<'_>, now_ms: u64, out: &mut Vec<u8>, random: &mut Random) {
        let (ack_seq, window) = self.deliveries.header_fields();
        self.encoder.encode(payload, self.requests.last(), ack_seq, window, out);
        self.deliveries.header_sent();
        self.timers.frame_sent(now_ms, random);
    }

    pub(super) fn check_timeout(&mut self, now_ms: u64) -> Option<Ending> {
        let server = self.server.clone();
        Some(match self.timers.handle_timeout(now_ms)? {
            Expired::Handshake { timeout_ms } => {
                Ending::new(None, ConnectionError::HandshakeTimeout { server, timeout_ms })
            }
            Expired::Silent { silent_ms } => {
                Ending::new(Some(CloseCode::HeartbeatTimeout), ConnectionError::Silent { server, silent_ms })
            }
        })
    }

    /// Whether the feature was negotiated.
    pub(super) fn has(&self, feature: Features) -> bool {
        self.established.is_some_and(|established| established.features.has(feature))
    }

    pub(super) fn next_deadline_ms(&self) -> u64 {
        let due = self.timers.next_ms(self.waits_since_ms());
        self.deliveries.ack_due_ms().into_iter().chain(self.deliveries.overdue_at_ms()).fold(due, u64::min)
    }

    /// Takes over acknowledgements of the application. Returns whether there is something to send, or a new
    /// deadline.
    pub(super) fn handle_acks(&mut self, subscriptions: &mut Subscriptions, now_ms: u64) -> bool {
        let due_before = self.deliveries.ack_due_ms();
        let number = self.number;
        let deliveries = &mut self.deliveries;
        subscriptions.drain_acked_frames(|frame| {
            if frame.connection == number {
                deliveries.ack(frame.seq, now_ms);
            }
        });
        deliveries.set_carried_bytes(subscriptions.carried_bytes());
        deliveries.ack_due_ms() != due_before || deliveries.window_update_due()
    }

    fn handle_reject(&self, reject: &Reject<'_>) -> Ending {
        let retry_after_ms = reject.retry_after_ms.min(RETRY_AFTER_MS_MAX);
        let delay_ms = u64::from(retry_after_ms);
        let error = ConnectionError::Rejected {
            server: self.server.clone(),
            number: reject.code,
            detail: reject.detail.to_owned(),
            retry_after_ms,
        };
        let addresses = reject.addresses.iter().map(str::to_owned).collect();
        let mut hint = ReconnectHint { addresses, retry_after_ms: None, others_after_ms: Some(delay_ms) };
        if hint.addresses.is_empty() && delay_ms > 0 {
            // The retry-after time is a reservation at this node.
            hint.addresses = vec![self.server.clone()];
            hint.retry_after_ms = Some(delay_ms);
        }
        Ending { hint: Some(hint), ..Ending::new(None, error) }
    }

    pub(super) fn invalid_frame(&self, rejection: Rejection) -> Ending {
        self.protocol_error(rejection.close_code(), &rejection.to_string())
    }

    fn violation(&self, code: CloseCode) -> Ending {
        self.protocol_error(code, code.sentence())
    }

    fn protocol_error(&self, code: CloseCode, detail: &str) -> Ending {
        let error =
            ConnectionError::Protocol { server: self.server.clone(), code, detail: detail.to_owned() };
        Ending::new(Some(code), error)
    }
}
