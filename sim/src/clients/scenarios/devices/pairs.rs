//! Pairs of clients with one client id and clean sessions. A client with a will has an owned value, and the
//! others are transient.

use super::{ORACLE, Run, Session};
use crate::clients::workload::mqtt::Link;
use crate::history::MessageKind;
use multibeam_wire::mqtt::{Packet, Version, reason};
use std::time::Duration;
use tokio::time::Instant;

/// The two connections of a pair are read in turn, each for this long.
const POLL: Duration = Duration::from_millis(20);

impl Run {
    pub(super) async fn pairs(self) {
        for number in (0..).take_while(|_| !self.is_over()) {
            let id = format!("p{number}");
            let has_wills = [(); 2].map(|()| self.stage.draw(0..=3) == 0);
            let Some(mut first) = self.connect_one(&id, has_wills[0]).await else { continue };
            let until = Instant::now() + Duration::from_millis(self.stage.draw(0..=1_000));
            while Instant::now() < until && first.poll(until).await.is_some() {}
            let Some(mut second) = self.connect_one(&id, has_wills[1]).await else { continue };
            // An owned value that was lost with its partition is reported as a takeover too.
            let must_stay = has_wills == [false; 2];
            self.pending.borrow_mut().shared_id = Some(id);
            while first.poll(Instant::now() + POLL).await.is_some()
                && self.is_open(&mut second, must_stay).await
            {}
            self.pending.borrow_mut().shared_id = None;
            let until = Instant::now() + Duration::from_millis(self.stage.draw(0..=500));
            while Instant::now() < until && self.is_open(&mut second, must_stay).await {}
        }
    }

    async fn connect_one(&self, id: &str, has_will: bool) -> Option<Link> {
        let will = has_will.then(|| format!("left {id} {}", self.shared().time_us()));
        if let Some(will) = &will {
            self.announce(id, "status", will, MessageKind::Will);
        }
        Some(self.connect(id, Version::V5, Session::Clean, will.as_deref()).await?.0)
    }

    async fn is_open(&self, second: &mut Link, must_stay: bool) -> bool {
        let Some(packet) = second.poll(Instant::now() + POLL).await else { return false };
        let is_taken_over = |bytes: &Vec<u8>| {
            matches!(second.decode(bytes), Packet::Disconnect { reason: reason::SESSION_TAKEN_OVER, .. })
        };
        if must_stay && packet.as_ref().is_some_and(is_taken_over) {
            self.shared().fail(ORACLE, "a session was taken over by an earlier connection");
        }
        true
    }
}
