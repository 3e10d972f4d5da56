//! Client that uses a token beyond its rights, its expiry or its revocation, and the oracle that judges the node for it.
//!
//! The client sends one request after the other, and an answer shows that the node still serves it. So a fault can only
//! delay a verdict.

use super::raw::Raw;
use crate::plan::tokens::{PRIVATE, token, wall_ms};
use crate::random::Random;
use multibeam_token::Revocation;
use multibeam_wire::{CloseCode, Features, Hello, Payload, Publish, SubscriptionId};
use std::time::Duration;

const ORACLE: &str = "access";

/// How wrong the wall clock of a shard may be: the monotonic clock of a node is up to a tenth off, and corrected every two
/// seconds unless the process is stopped.
const CLOCK_ERROR_MS: u64 = 1_000;

const STEP: Duration = Duration::from_millis(100);

/// Time for an answer, after which the client gives up.
const ANSWER_STEPS: usize = 30;

/// Answers after the node has applied a revocation, which its shards learn a moment later.
const ANSWERS_AFTER_REVOCATION_MAX: usize = 10;

const WINDOW: u16 = 64;

pub(super) async fn act(raw: &mut Raw, node: usize, random: &mut Random) {
    let subject = format!("s{}", random.number());
    let (first, mut expires_ms) = token(&subject, 3);
    let hello = Raw::hello_of(random.number());
    let hello = Payload::Hello(Hello { features: Features::TOKEN, token: &first, ..hello });
    let bytes = raw.frame(&hello, WINDOW);
    let other = format!("{PRIVATE}.other");
    if !raw.send(&bytes).await {
        return;
    }
    match ask(raw, &Payload::Publish(Publish::new(1, &other, b""))).await {
        Some(true) => {}
        Some(false) => return raw.world.fail(ORACLE, format!("{subject} has published to {other}")),
        None => return,
    }
    let probe = Payload::Unsubscribe(SubscriptionId(1));
    let is_revoked = random.chance(40);
    if is_revoked || random.chance(50) {
        let (second, later_ms) = token(&subject, if is_revoked { 60 } else { 5 });
        let bytes = raw.frame(&Payload::Token(&second), WINDOW);
        if !raw.send(&bytes).await || ask(raw, &probe).await.is_none() {
            return;
        }
        expires_ms = later_ms;
    }
    // The node that revokes takes a later time, which includes this one.
    let revocation = Revocation::new(&subject, wall_ms(), Duration::ZERO);
    let any = random.length(0..=raw.world.plan.cluster.nodes - 1);
    if is_revoked {
        raw.world.nodes[any].revoke(&subject);
    }
    let mut answers_after_revocation = 0;
    for _ in 0..80 {
        let sent_ms = wall_ms();
        let cluster = raw.world.nodes[node].cluster.borrow().clone();
        let is_applied = cluster.is_some_and(|cluster| cluster.metadata().revoked().has(&revocation));
        if ask(raw, &probe).await.is_none() {
            break;
        }
        answers_after_revocation += usize::from(is_applied);
        if sent_ms > expires_ms + CLOCK_ERROR_MS || answers_after_revocation > ANSWERS_AFTER_REVOCATION_MAX {
            return raw
                .world
                .fail(ORACLE, format!("{subject} is served with a token that is expired or revoked"));
        }
    }
    let was = |code: CloseCode| raw.end.byes.contains(&(code as u16));
    if (was(CloseCode::TokenExpired) && wall_ms() + CLOCK_ERROR_MS < expires_ms)
        || (was(CloseCode::TokenRevoked) && !is_revoked)
        || was(CloseCode::TokenInvalid)
    {
        raw.world
            .fail(ORACLE, format!("{subject} was closed with {:?}, and its token is valid", raw.end.byes));
    }
}

/// Sends a request, and returns whether it was refused; `None` without an answer.
async fn ask(raw: &mut Raw, request: &Payload<'_>) -> Option<bool> {
    let bytes = raw.frame(request, WINDOW);
    let seq = raw.client.sent;
    raw.send(&bytes).await;
    for _ in 0..ANSWER_STEPS {
        let has_ended = raw.listen(STEP).await;
        let is_refused = raw.refused.contains(&seq);
        if has_ended || !raw.end.byes.is_empty() {
            return None;
        }
        if is_refused || raw.client.acked == seq {
            return Some(is_refused);
        }
    }
    None
}
