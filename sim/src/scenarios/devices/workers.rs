//! Workers: members of a shared subscription that come and go. The ledger counts them as one receiver.

use super::{GROUP, Run, SUBSCRIBE_ID, Session, View};
use crate::workload::mqtt::Link;
use multibeam_wire::mqtt::{Ack, AckKind, Options, Packet, Properties, Publish, Qos, Version, reason};
use std::time::Duration;
use tokio::time::Instant;

pub(super) const WORKERS: [Version; 2] = [Version::V3, Version::V5];

const FILTERS: [(&str, Options); 2] = [("$gap", Options(1)), ("$share/workers/plant/+/#", Options(1))];

impl Run {
    pub(super) async fn worker(self, index: usize) {
        let client_id = format!("w{index}");
        let mut is_subscribed = false;
        loop {
            let Some((mut link, is_present)) =
                self.connect(&client_id, WORKERS[index], Session::Persistent, None).await
            else {
                continue;
            };
            if !is_present || self.world().plan.has_disaster() {
                // The progress of the group is in the same partition as the sessions.
                let view = &mut self.ledger.borrow_mut().views[GROUP];
                *view = View { is_subscribed: false, doubts: view.doubts + 1 };
                is_subscribed = false;
            }
            if self.work(&mut link, &mut is_subscribed).await.is_some() && self.stage.draw(0..=1) == 0 {
                link.disconnect(reason::SUCCESS).await;
            }
        }
    }

    /// Uses a connection for a while. Returns `None` if it has failed.
    async fn work(&self, link: &mut Link, is_subscribed: &mut bool) -> Option<()> {
        if !*is_subscribed {
            link.subscribe(SUBSCRIBE_ID, &FILTERS, Properties::NONE).await?;
        }
        let ends_at = Instant::now() + Duration::from_millis(self.stage.draw(1_000..=6_000));
        while self.is_over() || Instant::now() < ends_at {
            let Some(bytes) = link.poll(Instant::now() + Duration::from_millis(500)).await? else { continue };
            let packet = link.decode(&bytes);
            if let Packet::SubAck { reasons, .. } = packet {
                *is_subscribed = reasons == [1, 1];
                self.ledger.borrow_mut().views[GROUP].is_subscribed |= *is_subscribed;
            } else if let Packet::Publish(publish) = packet {
                self.note_work(&publish);
                if publish.qos != Qos::AtMostOnce {
                    link.send(&Packet::Ack(Ack::new(AckKind::PubAck, publish.id))).await?;
                }
            }
        }
        Some(())
    }

    fn note_work(&self, publish: &Publish<'_>) {
        let mut ledger = self.ledger.borrow_mut();
        if publish.topic == "$gap" {
            ledger.views[GROUP].doubts += 1;
        } else if let Some(sent) = ledger.sent.get_mut(&*String::from_utf8_lossy(publish.payload)) {
            sent.received_by.insert(GROUP);
        }
    }
}
