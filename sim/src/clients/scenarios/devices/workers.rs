//! Workers: members of a shared subscription that come and go. The oracle counts them as one receiver.

use super::{GROUP, Run, SUBSCRIBE_ID, Session};
use crate::clients::workload::mqtt::Link;
use multibeam_wire::mqtt::{Ack, AckKind, Options, Packet, Properties, Qos, Version, reason};
use std::time::Duration;
use tokio::time::Instant;

pub(super) const WORKERS: [Version; 2] = [Version::V3, Version::V5];

const FILTERS: [(&str, Options); 2] = [("$gap", Options(1)), ("$share/workers/plant/+/#", Options(1))];

impl Run {
    pub(super) async fn worker(self, index: usize) {
        let client_id = format!("w{index}");
        let mut is_subscribed = false;
        loop {
            let attempt_us = self.shared().time_us();
            let Some((mut link, is_present)) =
                self.connect(&client_id, WORKERS[index], Session::Persistent, None).await
            else {
                continue;
            };
            if !is_present {
                // The shared subscription ends with its last session, so the workers begin anew together.
                self.begin_session(GROUP, &client_id, attempt_us);
                is_subscribed = false;
            }
            if self.work(&client_id, &mut link, &mut is_subscribed).await.is_some()
                && self.stage.draw(0..=1) == 0
            {
                link.disconnect(reason::SUCCESS).await;
            }
        }
    }

    /// Uses a connection for a while. Returns `None` if it has failed.
    async fn work(&self, client_id: &str, link: &mut Link, is_subscribed: &mut bool) -> Option<()> {
        if !*is_subscribed {
            link.subscribe(SUBSCRIBE_ID, &FILTERS, Properties::NONE).await?;
        }
        let ends_at = Instant::now() + Duration::from_millis(self.stage.draw(1_000..=6_000));
        while self.is_over() || Instant::now() < ends_at {
            let Some(bytes) = link.poll(Instant::now() + Duration::from_millis(500)).await? else { continue };
            let packet = link.decode(&bytes);
            if let Packet::SubAck { reasons, .. } = packet {
                *is_subscribed = reasons == [1, 1];
                if *is_subscribed {
                    self.confirm_subscription(GROUP, client_id);
                }
            } else if let Packet::Publish(publish) = packet {
                self.receive(GROUP, &publish);
                if publish.qos != Qos::AtMostOnce {
                    link.send(&Packet::Ack(Ack::new(AckKind::PubAck, publish.id))).await?;
                }
            }
        }
        Some(())
    }
}
