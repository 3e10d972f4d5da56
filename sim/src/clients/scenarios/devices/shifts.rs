//! Shifts: a shared subscription whose only member leaves before the next one comes. A command from the time
//! in between is for nobody.
//!
//! A fault can keep a session alive after its client has left. So only the rounds after the faults count, and
//! one of them has to succeed.

use super::{Run, Session};
use multibeam_wire::mqtt::{Packet, Publish, Qos, Version, reason};

/// Time for the node to store the end of a session.
const BREAK_MS: u64 = 500;

impl Run {
    pub(super) async fn shifts(self) {
        self.pending.borrow_mut().failed_shift = Some("no change of shifts has ended".to_owned());
        for round in 0.. {
            let counts = self.is_over();
            let failure = match self.change_shifts(round).await {
                Some(command) if command == b"new" && counts => break,
                Some(command) => {
                    format!("the first command of a new shift was {:?}", String::from_utf8_lossy(&command))
                }
                None => "a change of shifts has got no answer".to_owned(),
            };
            self.pending.borrow_mut().failed_shift = Some(failure);
            if !self.is_over() {
                self.stage.pause(500..=2_000).await;
            }
        }
        self.pending.borrow_mut().failed_shift = None;
    }

    /// Returns the first command that the second member gets, or `None` if a connection has failed.
    async fn change_shifts(&self, round: u32) -> Option<Vec<u8>> {
        let topic = format!("commands/{}", round % 8);
        let filter = format!("$share/shift-{}/{topic}", round % 8);
        let command = |id, payload| {
            Packet::Publish(Publish {
                qos: Qos::AtLeastOnce,
                topic: &topic,
                id,
                payload,
                ..Publish::default()
            })
        };

        let (mut early, _) = self.connect("early", Version::V5, Session::Clean, None).await?;
        early.join(&filter, Qos::AtLeastOnce).await?;
        early.disconnect(reason::SUCCESS).await;
        self.stage.pause(BREAK_MS..=BREAK_MS).await;

        let (mut late, _) = self.connect("late", Version::V3, Session::Clean, None).await?;
        late.send(&command(1, b"old")).await?;
        late.wait_for(|packet| matches!(packet, Packet::Ack(_)).then_some(())).await?;
        late.join(&filter, Qos::AtLeastOnce).await?;
        late.send(&command(2, b"new")).await?;
        let payload_of = |packet: Packet<'_>| {
            if let Packet::Publish(publish) = packet { Some(publish.payload.to_vec()) } else { None }
        };
        let first = late.wait_for(payload_of).await?;
        late.disconnect(reason::SUCCESS).await;
        Some(first)
    }
}
