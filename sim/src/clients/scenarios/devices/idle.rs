//! Idle devices: a small crowd with wills that only connects again when a fault has closed its connections,
//! often all at once.

use super::{Run, Session};
use crate::history::{DeviceEvent, MessageKind};
use multibeam_wire::mqtt::Version;
use std::time::Duration;

impl Run {
    pub(super) async fn idle_device(self, index: usize) {
        let version = if index.is_multiple_of(2) { Version::V3 } else { Version::V5 };
        let mut client_id = format!("i{index}");
        let mut is_missing = true;
        // A node may handle an abandoned CONNECT much later. That counts as a return of the client, and
        // cancels its will.
        let mut has_abandoned_connect = false;
        self.pending.borrow_mut().missing += 1;
        for number in 0..=u64::MAX {
            // A will is due only to the devices that are subscribed when it is set.
            while !self.pending.borrow().is_subscribed.contains(&true) {
                self.stage.pause(100..=100).await;
            }
            let will = format!("idle {index} {number}");
            self.announce(&client_id, "status", &will, MessageKind::Will);
            let Some((mut link, _)) = self.connect(&client_id, version, Session::Clean, Some(&will)).await
            else {
                has_abandoned_connect = true;
                continue;
            };
            while link.idle(Duration::from_millis(500)).await.is_some() {
                // It is back for good once its connection has worked after the faults.
                if self.is_over() && std::mem::take(&mut is_missing) {
                    self.pending.borrow_mut().missing -= 1;
                }
            }
            // A client that returns in time cancels its will. So half of them come back under another client
            // id.
            if is_missing && self.stage.draw(0..=1) == 0 {
                if !std::mem::take(&mut has_abandoned_connect) {
                    self.record(DeviceEvent::Due { payload: will });
                }
                client_id = format!("i{index}-{number}");
            }
        }
    }
}
