//! Meters (P15): one user fills the budgets for messages and topics, with readings and with topics that it uses only once.
//!
//! Before that, it sends a command to a sleeping device, and abandons a logger that subscribes to all its topics. The command is then
//! the oldest message of the largest user, and only its mark keeps it (K2). The other clients of the plan must lose nothing either.

use super::Run;
use super::shifts::{join, wait_for};
use crate::clients::workload::mqtt::{KEEP_ALIVE_S, Link, SESSION_EXPIRY_S};
use crate::plan::TransportKind;
use crate::plan::tokens::token;
use multibeam_wire::mqtt::{Connect, Packet, Properties, Publish, Qos, Version, reason};

const SUBJECT: &str = "meters";
const COMMAND: &str = "meters/valve/command";

/// These make about 4,800 topics and 4 MB in 10 s, unless the faults end earlier.
const BATCHES: u32 = 30;
const BATCH_MESSAGES: u16 = 200;
const PAUSE_MS: u64 = 400;

impl Run {
    pub(super) async fn meters(self) {
        self.pending.borrow_mut().has_command = true;
        for (client_id, filter) in [("logger", "meters/#"), ("valve", "meters/valve/+")] {
            while self.subscribe_and_leave(client_id, filter).await.is_none() {}
        }
        while self.send_command().await.is_none() {}
        let mut batches = (0..BATCHES).take_while(|_| !self.is_over());
        while self.send_readings(&mut batches).await.is_none() {}
        while self.receive_command().await.is_none() {}
        self.pending.borrow_mut().has_command = false;
    }

    async fn subscribe_and_leave(&self, client_id: &str, filter: &str) -> Option<()> {
        let mut link = self.connect_meter(client_id).await?;
        join(&mut link, filter).await?;
        link.disconnect(reason::SUCCESS).await;
        Some(())
    }

    async fn send_command(&self) -> Option<()> {
        let mut link = self.connect_meter("gateway").await?;
        link.send(&message(COMMAND, 1, b"close")).await?;
        wait_for_ack(&mut link, 1).await
    }

    async fn send_readings(&self, batches: impl Iterator<Item = u32>) -> Option<()> {
        let mut link = self.connect_meter("gateway").await?;
        for batch in batches {
            let mut bytes = Vec::new();
            for id in 1..=BATCH_MESSAGES {
                if id % 5 == 0 {
                    message(&format!("meters/reading/{id}"), id, &[0; 2_000]).encode(Version::V3, &mut bytes);
                } else {
                    message(&format!("meters/reply/{batch:012}-{id}"), id, b"ok")
                        .encode(Version::V3, &mut bytes);
                }
            }
            link.send_bytes(&bytes).await?;
            wait_for_ack(&mut link, BATCH_MESSAGES).await?;
            self.stage.pause(0..=PAUSE_MS).await;
        }
        link.disconnect(reason::SUCCESS).await;
        Some(())
    }

    /// The device does not acknowledge the command, so each attempt has to get it.
    async fn receive_command(&self) -> Option<()> {
        let mut link = self.connect_meter("valve").await?;
        wait_for(&mut link, |packet| matches!(packet, Packet::Publish(_)).then_some(())).await
    }

    /// Connects to any node, with a persistent session.
    async fn connect_meter(&self, client_id: &str) -> Option<Link> {
        self.stage.pause(0..=300).await;
        let node = self.stage.draw(0..=self.shared().plan.cluster.nodes as u64 - 1) as usize;
        let permit = self.stage.permits.acquire().await.ok()?;
        let mut link = Link::open(self.shared(), node, TransportKind::Plain, Version::V3).await?;
        drop(permit);
        let (token, _) = token(SUBJECT, SESSION_EXPIRY_S.into());
        let connect = Connect {
            version: Version::V3,
            is_bridge: false,
            is_clean: false,
            keep_alive_s: KEEP_ALIVE_S,
            properties: Properties::NONE,
            client_id,
            will: None,
            username: Some("token"),
            password: Some(token.as_bytes()),
        };
        link.connect(connect).await?;
        Some(link)
    }
}

fn message<'a>(topic: &'a str, id: u16, payload: &'a [u8]) -> Packet<'a> {
    Packet::Publish(Publish { qos: Qos::AtLeastOnce, topic, id, payload, ..Publish::default() })
}

async fn wait_for_ack(link: &mut Link, id: u16) -> Option<()> {
    wait_for(link, |packet| matches!(packet, Packet::Ack(ack) if ack.id == id).then_some(())).await
}
