//! Input: decodes the frames of a client, and passes them to the broker.
//!
//! A frame that has to wait is left in the input, and is decoded again when the client is resumed.

use super::Native;
use crate::driver::protocol::Received;
use multibeam_broker::clients::large_bodies::Upload;
use multibeam_broker::clients::{ClientView, Credentials, Phase};
use multibeam_broker::interface::Halted;
use multibeam_broker::stats::Stat;
use multibeam_broker::turn::work;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::limits::PARTITIONS_MAX;
use multibeam_wire::{
    CloseCode, Cursor, Cursors, Features, Frame, Header, Hello, Incompatible, Payload, Publish, Rejection,
    Seq, Step, WindowUnit, flow,
};

/// Checks the sequence number and the acknowledgement of a frame. Returns how many deliveries it acknowledges
/// for the first time.
#[inline]
fn check_header(client: ClientView<'_>, header: &Header) -> Result<u32, Rejection> {
    flow::in_order(Seq(client.last_request().0), header)?;
    Ok(flow::newly_acked(Seq(client.acked().0), header, Seq(client.sent().0))?)
}

/// The charge for cursors that wait for their SUBSCRIBE.
fn charged_bytes(cursors: &Vec<Cursor>) -> usize {
    cursors.capacity() * size_of::<Cursor>()
}

impl Native<'_> {
    /// Handles the complete frames at the start of `bytes`, until the client stalls or closes. Returns how
    /// many bytes were used, and how many the next frame needs from there on. The latter is 0 if the client
    /// is stalled or closing.
    #[inline]
    pub(super) fn handle_frames(&mut self, id: ConnectionId, bytes: &[u8], now: Time) -> Received {
        let mut used = 0;
        loop {
            let (session, client) = self.session(id);
            if !client.accepts_input() {
                // The input of a closing client is discarded.
                return Received { used: bytes.len(), needed: 0 };
            }
            if client.stalled().is_some() {
                // A PING of the client may be among the input that waits, so the node may have to send its
                // heartbeat earlier.
                session.hasten_heartbeat(client, now);
                return Received { used, needed: 0 };
            }
            let (decoder, phase) = (session.decoder, client.phase());
            let has_more = used < bytes.len();
            if self.broker.check_share(id, has_more).is_err() {
                // The client is stalled now, which the next iteration reports.
                continue;
            }
            // The frame is borrowed, because a copy would wait until the stores for the previous frame are
            // done.
            match decoder.step(&bytes[used..]) {
                Ok(Step::Partial(needed)) => {
                    self.broker.touch(id);
                    return Received { used, needed };
                }
                Ok(Step::Frame(ref frame, length)) => {
                    // After `Halted`, the decoder must stay before the frame, because a stalled client passes
                    // it again.
                    if self.handle_frame(id, phase, frame, now).is_ok() {
                        self.state.sessions[id.slot].decoder.advance(&frame.header);
                        used += length;
                    }
                }
                Err(rejection) => {
                    // The client is closing now, which the next iteration reports.
                    self.reject(id, &rejection);
                }
            }
        }
    }

    /// Closes the session because of an invalid frame. BYE says what is wrong with it.
    #[cold]
    fn reject(&mut self, id: ConnectionId, rejection: &Rejection) -> Halted {
        self.broker.close_with(id, rejection.close_code(), rejection.to_string());
        Halted
    }

    /// Handles one frame of a client in this phase. With [`Halted`], the client is stalled and passes the
    /// frame again later, or it is closing.
    fn handle_frame(
        &mut self,
        id: ConnectionId,
        phase: Phase,
        frame: &Frame<'_>,
        now: Time,
    ) -> Result<(), Halted> {
        self.broker.turn().work += work::FRAME;
        if phase == Phase::Connecting {
            return self.handle_first_frame(id, frame, now);
        }
        // Only requests have sequence numbers, and only they count against the limit on open requests.
        if frame.header.frame_type.sequenced() {
            self.broker.check_request(id, now)?;
        }
        let acked = check_header(self.broker.client(id), &frame.header)
            .map_err(|rejection| self.reject(id, &rejection))?;
        // If the request stalls below, the header is applied again later. That is harmless, because
        // acknowledgements are cumulative.
        self.apply_header(id, &frame.header, acked, now);
        match &frame.payload {
            // If BODY frames have come before this frame, they have its body. The credit is what the frame
            // uses of the client's window for publishes.
            Payload::Publish(publish) => {
                let credit = flow::credit(frame.header.len.into());
                match self.broker.take_upload(id) {
                    None => _ = self.broker.publish(id, publish, credit, now)?,
                    Some(upload) => self.publish_upload(id, publish, upload, credit, now)?,
                }
            }
            Payload::Body(piece) => {
                let bytes_max = self.broker.turn().config.message_bytes_max;
                self.broker.add_to_upload(id, piece, bytes_max, now);
                // A PING of the client would have to wait for the remaining pieces.
                self.state.sessions[id.slot].is_heartbeat_owed = true;
            }
            Payload::Subscribe(subscribe) => {
                let cursors = self.state.cursors.remove(&id.slot).unwrap_or_default();
                self.broker.release_buffers(id, charged_bytes(&cursors));
                self.broker.subscribe(id, subscribe, &cursors);
            }
            Payload::Cursors(cursors) => self.handle_cursors(id, cursors),
            Payload::Unsubscribe(subscription) => self.broker.unsubscribe(id, *subscription),
            Payload::Token(token) => self.broker.renew(id, token, now),
            Payload::SubscriptionToken(token) => {
                self.broker.authorize_subscription(id, token.subscription, token.token, now);
            }
            // These frames have nothing but their header.
            Payload::Ack | Payload::WindowUpdate => {}
            Payload::Heartbeat => self.answer_heartbeat(id, now),
            Payload::Ping => {
                self.broker.turn().stats.add(Stat::Pings, 1);
                self.answer_heartbeat(id, now);
                // This is a flag and not a queue, so the next frame answers any number of them.
                self.state.sessions[id.slot].is_heartbeat_owed = true;
            }
            Payload::Bye(_) => self.broker.close(id, CloseCode::Normal),
            Payload::Hello(_) => self.broker.close(id, CloseCode::HelloTwice),
            // The decoder rejects these in this direction.
            Payload::Delivery(_)
            | Payload::Welcome(_)
            | Payload::Subscribed(_)
            | Payload::Parts(_)
            | Payload::Gap(_)
            | Payload::Progress(_)
            | Payload::Error(_)
            | Payload::GoAway(_)
            | Payload::Reject(_)
            | Payload::Results(_)
            | Payload::Receipts(_)
            | Payload::SubscriptionAuthorized(_)
            | Payload::Unsubscribed(_)
            | Payload::Authorized(_) => self.broker.close(id, CloseCode::WrongDirection),
        }
        Ok(())
    }

    /// Handles a publish whose body has come in BODY frames. `credit` is that of its DATA frame alone. An
    /// upload that has exceeded the limit for messages was discarded, and is refused now. With [`Halted`],
    /// the client is stalled and keeps its upload.
    fn publish_upload(
        &mut self,
        id: ConnectionId,
        publish: &Publish<'_>,
        upload: Upload,
        credit: u32,
        now: Time,
    ) -> Result<(), Halted> {
        if !publish.body.is_empty() {
            let detail = "DATA must have no body after BODY frames".to_owned();
            self.broker.close_with(id, CloseCode::BadPayload, detail);
        } else if upload.is_discarded() {
            self.broker.refuse_too_large(id, publish.topic, upload.length, now);
        } else {
            let whole = Publish { body: &upload.bytes, ..*publish };
            if self.broker.publish(id, &whole, credit + upload.length as u32, now).is_err() {
                // The DATA frame is handled again when the client is resumed, and needs its body then.
                self.broker.put_upload_back(id, upload);
                return Err(Halted);
            }
        }
        self.broker.finish_upload(id, &upload);
        Ok(())
    }

    /// Keeps cursors for the next SUBSCRIBE. That includes those of partitions that do not exist any
    /// more, because others may inherit them (G6).
    fn handle_cursors(&mut self, id: ConnectionId, cursors: &Cursors<'_>) {
        let kept = self.state.cursors.entry(id.slot).or_default();
        let turn = self.broker.turn();
        let first_and_previous = cursors.iter().next().zip(kept.last());
        if first_and_previous.is_some_and(|(first, previous)| first.partition <= previous.partition) {
            let detail = "CURSORS must be sorted by partition, each partition once".to_owned();
            return self.broker.close_with(id, CloseCode::BadPayload, detail);
        }
        let count = cursors.iter().count();
        if kept.len() + count > PARTITIONS_MAX {
            let detail = format!("CURSORS may have at most {PARTITIONS_MAX} partitions");
            return self.broker.close_with(id, CloseCode::BadPayload, detail);
        }
        turn.work += count as u64;
        let before = charged_bytes(kept);
        kept.extend(cursors.iter());
        let after = charged_bytes(kept);
        self.broker.charge_buffers(id, before, after);
    }

    /// Applies the acknowledgement and the window of a frame. Any frame shows that the client is alive.
    #[inline(always)]
    fn apply_header(&mut self, id: ConnectionId, header: &Header, acked: u32, now: Time) {
        let session = &mut self.state.sessions[id.slot];
        session.received_at = now;
        self.broker.acknowledge(id, acked, session.unit.bytes(header.window), now);
    }

    /// Handles a frame of a client that is not admitted yet. Anything but HELLO closes it.
    fn handle_first_frame(&mut self, id: ConnectionId, frame: &Frame<'_>, now: Time) -> Result<(), Halted> {
        if let Payload::Hello(hello) = &frame.payload {
            return self.handle_hello(id, &frame.header, hello, now);
        }
        if let Payload::Bye(_) = frame.payload {
            self.broker.close(id, CloseCode::Normal);
        } else {
            let detail = format!("{} came before HELLO", frame.header.frame_type.label());
            self.broker.close_with(id, CloseCode::HelloExpected, detail);
        }
        Err(Halted)
    }

    /// Admits the client, and applies the window unit and the features that it has asked for. WELCOME is
    /// queued as an answer. With [`Halted`], the client waits for admission or is closing.
    fn handle_hello(
        &mut self,
        id: ConnectionId,
        header: &Header,
        hello: &Hello<'_>,
        now: Time,
    ) -> Result<(), Halted> {
        let Some(unit) = WindowUnit::from_number(hello.window_unit_log2) else {
            return Err(self.reject(id, &Incompatible::WindowUnit(hello.window_unit_log2).into()));
        };
        check_header(self.broker.client(id), header).map_err(|rejection| self.reject(id, &rejection))?;
        let credentials = Credentials {
            client_id: "",
            token: hello.token,
            producer: hello.producer,
            is_returning: hello.features.has(Features::RETURNING),
            wants_receipts: hello.features.has(Features::RECEIPTS),
            wants_nodes: hello.features.has(Features::NODES),
            knows_ranges: hello.features.has(Features::RANGES),
        };
        // The session is changed only after this, because a HELLO that has to wait for admission is decoded
        // again.
        self.broker.connect(id, &credentials, hello.system, now)?;
        self.state.sessions[id.slot].unit = unit;
        let newly_acked = 0;
        self.apply_header(id, header, newly_acked, now);
        let heartbeat_at = now + self.jittered_heartbeat();
        let session = &mut self.state.sessions[id.slot];
        session.heartbeat_at = heartbeat_at;
        if hello.features.has(Features::COMPACT) {
            session.decoder.agree_compact();
        }
        // Frames may have their full length from now on.
        session.decoder.established();
        Ok(())
    }

    /// Answers a HEARTBEAT if the node's next one is due soon, so that the client's radio wakes up only once
    /// for both directions.
    fn answer_heartbeat(&mut self, id: ConnectionId, now: Time) {
        if now + self.broker.turn().config.heartbeat_interval / 2 >= self.state.sessions[id.slot].heartbeat_at
        {
            self.owe_heartbeat(id);
        }
    }
}
