//! Shifts: a shared subscription whose only member leaves before the next one comes. A command from the time in between is for nobody.
//!
//! A fault can keep a session alive after its client has left. So only the rounds after the faults count, and one of them has to succeed.

use super::{Run, SUBSCRIBE_ID, Session};
use crate::clients::workload::mqtt::Link;
use multibeam_wire::mqtt::{Options, Packet, Properties, Publish, Qos, Version, reason};
use std::time::Duration;
use tokio::time::Instant;

const ANSWER_MAX: Duration = Duration::from_secs(5);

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
        join(&mut early, &filter).await?;
        early.disconnect(reason::SUCCESS).await;
        self.stage.pause(BREAK_MS..=BREAK_MS).await;

        let (mut late, _) = self.connect("late", Version::V3, Session::Clean, None).await?;
        late.send(&command(1, b"old")).await?;
        wait_for(&mut late, |packet| matches!(packet, Packet::Ack(_)).then_some(())).await?;
        join(&mut late, &filter).await?;
        late.send(&command(2, b"new")).await?;
        let payload_of = |packet: Packet<'_>| {
            if let Packet::Publish(publish) = packet { Some(publish.payload.to_vec()) } else { None }
        };
        let first = wait_for(&mut late, payload_of).await?;
        late.disconnect(reason::SUCCESS).await;
        Some(first)
    }
}

pub(super) async fn join(link: &mut Link, filter: &str) -> Option<()> {
    link.subscribe(SUBSCRIBE_ID, &[(filter, Options(1))], Properties::NONE).await?;
    wait_for(link, |packet| matches!(packet, Packet::SubAck { .. }).then_some(())).await
}

/// Reads packets until `select` returns something for one.
pub(super) async fn wait_for<T>(link: &mut Link, select: impl Fn(Packet<'_>) -> Option<T>) -> Option<T> {
    let until = Instant::now() + ANSWER_MAX;
    loop {
        let bytes = link.poll(until).await??;
        if let Some(selected) = select(link.decode(&bytes)) {
            return Some(selected);
        }
    }
}
