//! Aging (P15): users that fill each budget of the nodes before the first fault, and keep it full during the
//! faults.
//!
//! Each of them checks what a full node still promises to its largest user. The other clients of the plan are
//! small users, and the usual oracles check that they lose nothing at all.

mod invoices;
mod meters;
mod visitors;

use super::Stage;
use crate::clients::workload::mqtt::{KEEP_ALIVE_S, Link, SESSION_EXPIRY_S, encode_numbers};
use crate::clients::{Awaited, Shared};
use crate::plan::TransportKind;
use crate::plan::tokens::token;
use crate::platform::Phase;
use multibeam_wire::mqtt::{Connect, Properties, Property, Version};
use std::rc::Rc;
use tokio::task::spawn_local;

const ORACLE: &str = "P15";

/// Starts the users. The plan's recovery waits for each of them.
pub(super) fn spawn(stage: &Rc<Stage>) {
    let user = |subject| User { stage: Rc::clone(stage), subject };
    user("meters").spawn("the sleeping device lacks its command", meters::run);
    user("visitors").spawn("expired sessions have not made room", visitors::leave_sessions);
    user("beacons").spawn("expired values have not made room", visitors::leave_values);
    user("billing").spawn("old idempotency keys have not made room", invoices::run);
}

#[derive(Clone)]
struct User {
    stage: Rc<Stage>,
    subject: &'static str,
}

impl User {
    /// `unfinished` says what is wrong if `run` does not return after the faults.
    fn spawn(self, unfinished: &str, run: impl AsyncFnOnce(&Self) + 'static) {
        let name = format!("{ORACLE} for the user {}", self.subject);
        self.shared().set_awaited(&name, Some(Awaited::from(unfinished.to_owned())));
        spawn_local(async move {
            run(&self).await;
            self.shared().set_awaited(&name, None::<Awaited>);
        });
    }

    fn shared(&self) -> &Shared {
        &self.stage.shared
    }

    fn is_filling(&self) -> bool {
        self.shared().controls.is_filling.get()
    }

    fn are_faults_over(&self) -> bool {
        self.shared().phase() >= Phase::Healing
    }

    fn any_node(&self) -> usize {
        self.stage.draw(0..=self.shared().plan.cluster.nodes as u64 - 1) as usize
    }

    fn token(&self) -> String {
        token(self.subject, SESSION_EXPIRY_S.into()).0
    }

    /// Connects to any node with MQTT 5.0. The session outlives the connection by `expiry_s`.
    async fn connect(&self, client_id: &str, expiry_s: u32) -> Option<Link> {
        self.stage.pause(0..=300).await;
        let permit = self.stage.permits.acquire().await.ok()?;
        let mut link = Link::open(self.shared(), self.any_node(), TransportKind::Plain, Version::V5).await?;
        drop(permit);
        let token = self.token();
        let properties = encode_numbers(&[(Property::SessionExpiry, expiry_s)]);
        let connect = Connect {
            version: Version::V5,
            is_bridge: false,
            is_clean: expiry_s == 0,
            keep_alive_s: KEEP_ALIVE_S,
            properties: Properties::from_encoded(&properties),
            client_id,
            will: None,
            username: Some("token"),
            password: Some(token.as_bytes()),
        };
        link.connect(connect).await?;
        Some(link)
    }
}
