//! Revokes tokens over HTTP, as a whole or for one topic (P13).
//!
//! The node that has confirmed a revocation must refuse the token from then on. After the faults, all nodes
//! must.

use super::Operator;
use crate::history::Period;
use crate::oracles::Anomaly;
use crate::plan::tokens::{PRIVATE, token};
use serde_json::json;

/// A user whose token allows it to publish to a topic of its own.
#[derive(Clone)]
struct Guest {
    topic: String,
    token: String,
    /// When the operator asked for the revocation.
    revoked_us: u64,
}

impl Guest {
    fn may_be_forgotten(&self, operator: &Operator) -> bool {
        Anomaly::ClusterRebuilt { period: Period::since(self.revoked_us) }.applies(operator.shared().facts())
    }
}

pub(super) async fn run(operator: &Operator) {
    let mut revoked = Vec::new();
    while !operator.are_faults_over() {
        revoked.extend(revoke(operator).await);
        operator.stage.pause(500..=2_500).await;
    }

    revoked.push(operator.insist(async || revoke(operator).await).await);
    let refuses_all = async move |operator: &Operator, node| {
        for guest in &revoked {
            if is_accepted(operator, node, guest).await? && !guest.may_be_forgotten(operator) {
                return Err(format!("{} accepts a revoked token", operator.shared().name(node)));
            }
        }
        Ok(())
    };
    operator.insist_everywhere(refuses_all).await;
}

/// Returns a new user, once the revocation of its token is confirmed.
async fn revoke(operator: &Operator) -> Result<Guest, String> {
    let subject = format!("guest-{}", operator.shared().time_us());
    let revoked_us = operator.shared().time_us();
    let guest = Guest { revoked_us, topic: format!("{PRIVATE}.{subject}"), token: token(&subject, 3_600).0 };
    let node = operator.any_node();
    if !is_accepted(operator, node, &guest).await? {
        operator.fail(format!("the token of {subject} was refused before its revocation"));
    }
    let is_enforced = if operator.stage.draw(0..=1) == 0 {
        operator.call(node, "POST /v1/disconnect", json!({ "sub": subject })).await?;
        true
    } else {
        let removal = json!({ "sub": subject, "topic": guest.topic });
        operator.call(node, "POST /v1/unsubscribe", removal).await?.json()["confirmed"] == true
    };

    if is_enforced
        && is_accepted(operator, node, &guest).await == Ok(true)
        && !guest.may_be_forgotten(operator)
    {
        let name = operator.shared().name(node);
        operator.fail(format!("{name} accepts the token of {subject} after revoking it"));
    }
    Ok(guest)
}

/// Whether a guest may publish to its topic. Returns an error if the node can't tell.
async fn is_accepted(operator: &Operator, node: usize, guest: &Guest) -> Result<bool, String> {
    let target = format!("POST /v1/publish/{}", guest.topic);
    let answer = operator.send(node, &target, &guest.token, "hello".into()).await?;
    match answer.status {
        200 => Ok(true),
        401 | 403 => Ok(false),
        _ => Err(format!("{} answered with {}", operator.shared().name(node), answer.describe())),
    }
}
