//! Handshake of a baseline: WELCOME and SUBSCRIBED, before anything is measured.

use super::frames::{ACK, WINDOW, channel};
use multibeam::load::PUBLISHER_AGENT;
use multibeam_wire::{
    Addresses, Direction, Encoder, Features, Generation, Inbound, Part, Parts, Payload, Position, Seq,
    Subscribed, Welcome, WindowUnit,
};
use std::io;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Publisher,
    /// `user` is the number in its topic `user.{user}.msg`.
    Subscriber {
        user: Option<usize>,
    },
}

pub(super) struct Handshake {
    inbound: Inbound,
    encoder: Encoder,
    heartbeat_interval_ms: u32,
}

impl Handshake {
    pub(super) fn new(heartbeat_interval_ms: u32) -> Self {
        Self { inbound: Inbound::new(Direction::ToNode), encoder: Encoder::new(), heartbeat_interval_ms }
    }

    /// Handles bytes of a client and appends the answer. A role ends the handshake.
    ///
    /// # Errors
    /// The client is none of the load generator.
    pub(super) fn handle(&mut self, bytes: &[u8], answer: &mut Vec<u8>) -> io::Result<Option<Role>> {
        self.inbound.push(bytes);
        let mut role = None;
        while let Some(frame) = self.inbound.next_frame().map_err(io::Error::other)? {
            match frame.payload {
                Payload::Hello(hello) => {
                    let welcome = Welcome {
                        features: Features::COMPACT,
                        window_unit: WindowUnit::DEFAULT,
                        heartbeat_interval_ms: self.heartbeat_interval_ms,
                        generation: Generation(1),
                        session: 1,
                        requests_in_flight_max: u32::MAX,
                        has_lease: true,
                        addresses: Addresses::NONE,
                        user: "",
                    };
                    self.encoder.encode(&Payload::Welcome(welcome), Seq(0), Seq(0), WINDOW, answer);
                    self.encoder.agree_compact();
                    if hello.agent == PUBLISHER_AGENT {
                        role = Some(Role::Publisher);
                    }
                }
                Payload::Subscribe(subscribe) => {
                    let user = subscribe.topic.split('.').nth(1).and_then(|user| user.parse().ok());
                    let from = Position::new(1, 0);
                    let channel = channel(user.unwrap_or(0) as u64);
                    let parts = [Part {
                        channel,
                        partition: 0,
                        from,
                        head: from,
                        count: 0,
                        gap: false,
                        waits: false,
                    }];
                    let subscribed =
                        Subscribed { subscription: subscribe.subscription, parts: Parts::new(&parts) };
                    self.encoder.encode(&Payload::Subscribed(subscribed), Seq(0), ACK, WINDOW, answer);
                    role = Some(Role::Subscriber { user });
                }
                Payload::Ack | Payload::Heartbeat => {}
                Payload::Publish(_)
                | Payload::Delivery(_)
                | Payload::WindowUpdate
                | Payload::Welcome(_)
                | Payload::Subscribed(_)
                | Payload::Unsubscribe(_)
                | Payload::Gap(_)
                | Payload::Error(_)
                | Payload::GoAway(_)
                | Payload::Reject(_)
                | Payload::Bye(_)
                | Payload::Results(_)
                | Payload::Receipts(_)
                | Payload::Progress(_)
                | Payload::Cursors(_)
                | Payload::Parts(_)
                | Payload::SubscriptionToken(_)
                | Payload::SubscriptionAuthorized(_)
                | Payload::Unsubscribed(_)
                | Payload::Body(_)
                | Payload::Ping
                | Payload::Token(_)
                | Payload::Authorized(_) => {
                    return Err(io::Error::other("a baseline accepts only HELLO and SUBSCRIBE"));
                }
            }
        }
        Ok(role)
    }
}
