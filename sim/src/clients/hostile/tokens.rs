//! Client that uses a token beyond its rights, its expiry or its revocation, and the oracle that judges the
//! node for it (P13).
//!
//! The client sends one request after the other, and an answer shows that the node still serves it. So a
//! fault can only delay a verdict.

use super::raw::Raw;
use crate::clients::Shared;
use crate::clients::workload::http;
use crate::history::Period;
use crate::oracles::Anomaly;
use crate::oracles::p13_access::{CLOCK_ERROR_MS, ORACLE};
use crate::plan::ADMIN_PORT;
use crate::plan::tokens::{PRIVATE, token, token_issued_at, wall_ms};
use crate::random::Random;
use hyper::Request;
use multibeam_wire::{CloseCode, Features, Hello, Payload, Publish, SubscriptionId};
use std::rc::Rc;
use std::time::Duration;
use turmoil::net::TcpStream;

const STEP: Duration = Duration::from_millis(100);

/// Time for an answer, after which the client gives up.
const ANSWER_STEPS: usize = 30;

/// Answers after the node has applied a revocation, which its shards learn a moment later.
const ANSWERS_AFTER_REVOCATION_MAX: usize = 10;

/// How far the clock of an issuer is ahead at most: the allowed skew, less the errors of the nodes' clocks.
const ISSUER_AHEAD_MAX_S: u64 = 8;

/// Time after which a node refuses a revoked token, once it has the revocation or has been removed from a
/// cluster that has it. A node without a lease counts as isolated after two seconds of its own clock.
const REFUSED_WITHIN_MS: u64 = 3_000;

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
        Some(false) => return raw.shared.fail(ORACLE, format!("{subject} has published to {other}")),
        None => return,
    }
    let probe = Payload::Unsubscribe(SubscriptionId(1));
    let is_revoked = random.chance(40);
    let mut own_random = Random::new(raw.shared.plan.seed, &subject);
    let (ahead_s, lifetime_s) =
        if is_revoked { (own_random.range(0..=ISSUER_AHEAD_MAX_S), 60) } else { (0, 5) };
    let (second, later_ms) = token_issued_at(&subject, wall_ms() / 1000 + ahead_s, lifetime_s);
    if is_revoked || random.chance(50) {
        let bytes = raw.frame(&Payload::Token(&second), WINDOW);
        if !raw.send(&bytes).await || ask(raw, &probe).await.is_none() {
            return;
        }
        expires_ms = later_ms;
    }
    let any = random.length(0..=raw.shared.plan.cluster.nodes - 1);
    if is_revoked {
        raw.shared.world.nodes[any].revoke(&subject);
        tokio::task::spawn_local(keep_returning(Rc::clone(&raw.shared), subject.clone(), second, own_random));
    }
    let mut answers_after_revocation = 0;
    for _ in 0..80 {
        let sent_ms = wall_ms();
        let is_applied = has_revocation(&raw.shared, node, &subject);
        if ask(raw, &probe).await.is_none() {
            break;
        }
        answers_after_revocation += usize::from(is_applied);
        if sent_ms > expires_ms + CLOCK_ERROR_MS || answers_after_revocation > ANSWERS_AFTER_REVOCATION_MAX {
            return raw
                .shared
                .fail(ORACLE, format!("{subject} is served with a token that is expired or revoked"));
        }
    }
    let was = |code: CloseCode| raw.end.byes.contains(&(code as u16));
    if (was(CloseCode::TokenExpired) && wall_ms() + CLOCK_ERROR_MS < expires_ms)
        || (was(CloseCode::TokenRevoked) && !is_revoked)
        || was(CloseCode::TokenInvalid)
    {
        raw.shared
            .fail(ORACLE, format!("{subject} was closed with {:?}, and its token is valid", raw.end.byes));
    }
}

/// The same with the HTTP API, which checks the token of each request.
pub(super) async fn act_over_http(shared: &Shared, node: usize, random: &mut Random) {
    let subject = format!("s{}", random.number());
    let is_revoked = random.chance(50);
    let (token, expires_ms) = token(&subject, if is_revoked { 60 } else { 3 });
    if post(shared, node, &token, "other").await {
        return shared.fail(ORACLE, format!("{subject} has published to {PRIVATE}.other over HTTP"));
    }
    if is_revoked {
        shared.world.nodes[random.length(0..=shared.plan.cluster.nodes - 1)].revoke(&subject);
    }
    let mut answers_after_revocation = 0;
    for _ in 0..20 {
        let sent_ms = wall_ms();
        let is_applied = has_revocation(shared, node, &subject);
        if post(shared, node, &token, &subject).await {
            answers_after_revocation += usize::from(is_applied);
            if sent_ms > expires_ms + CLOCK_ERROR_MS || answers_after_revocation > 2 {
                return shared.fail(
                    ORACLE,
                    format!("{subject} has published with a token that is expired or revoked"),
                );
            }
        }
        tokio::time::sleep(3 * STEP).await;
    }
}

/// Returns whether a message to the private topic of `owner` was stored.
async fn post(shared: &Shared, node: usize, token: &str, owner: &str) -> bool {
    let request = Request::post(format!("/v1/publish/{PRIVATE}.{owner}"))
        .header("authorization", format!("Bearer {token}"));
    let send = async {
        let stream = TcpStream::connect((shared.name(node), ADMIN_PORT)).await.ok()?;
        Some(http::send(stream, request, "x".to_owned()).await?.status().is_success())
    };
    tokio::time::timeout(10 * STEP, send).await == Ok(Some(true))
}

pub(super) fn has_revocation(shared: &Shared, node: usize, subject: &str) -> bool {
    let cluster = shared.world.nodes[node].cluster.borrow();
    cluster.as_ref().is_some_and(|cluster| cluster.metadata().revoked().issued_up_to_s(subject).is_some())
}

/// Presents a revoked token to the nodes while there are faults, above all to those that may lack the
/// revocation.
async fn keep_returning(shared: Rc<Shared>, subject: String, token: String, mut random: Random) {
    let revoked_us = shared.time_us();
    let nodes = &shared.world.nodes[..shared.plan.cluster.nodes];
    let now_ms = || shared.time_us() / 1000;
    let processes = |node: usize| nodes[node].incarnations.borrow().len();
    // For each node, the processes that were started before the revocation, and the time from which they have
    // to refuse the token.
    let mut before: Vec<(usize, u64)> = Vec::new();
    while now_ms() < shared.plan.heal_at_ms + REFUSED_WITHIN_MS {
        tokio::time::sleep(STEP / 2).await;
        let informed = (0..nodes.len()).find(|node| has_revocation(&shared, *node, &subject));
        let metadata =
            informed.and_then(|node| nodes[node].cluster.borrow().as_ref().map(|it| it.metadata()));
        if metadata.is_some() && before.is_empty() {
            before = (0..nodes.len()).map(|node| (processes(node), u64::MAX)).collect();
        }
        for (node, (old_processes, refuses_from_ms)) in before.iter_mut().enumerate() {
            let own = nodes[node].cluster.borrow().as_ref().map(|cluster| cluster.own().node);
            let is_removed =
                metadata.as_ref().zip(own).is_some_and(|(it, own)| !it.members().contains_key(&own));
            let is_informed = has_revocation(&shared, node, &subject);
            if is_removed || is_informed {
                *refuses_from_ms = (now_ms() + REFUSED_WITHIN_MS).min(*refuses_from_ms);
            }
            let has_to_refuse = processes(node) > *old_processes || now_ms() >= *refuses_from_ms;
            let is_tried = has_to_refuse && nodes[node].is_up() && (!is_informed || random.chance(2));
            if is_tried && is_served(&shared, node, &token, &subject, &mut random).await {
                // A cluster that has lost its only disk has no revocations any more.
                tokio::time::sleep(Duration::from_millis(REFUSED_WITHIN_MS)).await;
                let rebuilt = Anomaly::ClusterRebuilt { period: Period::new(revoked_us, shared.time_us()) };
                if (0..nodes.len()).any(|node| has_revocation(&shared, node, &subject))
                    && !rebuilt.applies(shared.facts())
                {
                    shared.fail(
                        ORACLE,
                        format!("{} has accepted the revoked token of {subject}", shared.name(node)),
                    );
                }
                return;
            }
        }
    }
}

/// Whether a node answers a request on a new connection with this token, natively or over HTTP.
async fn is_served(
    shared: &Rc<Shared>,
    node: usize,
    token: &str,
    subject: &str,
    random: &mut Random,
) -> bool {
    if random.chance(30) {
        return post(shared, node, token, subject).await;
    }
    let Some(mut raw) = Raw::connect(shared, node, "with a revoked token".to_owned()).await else {
        return false;
    };
    let hello = Hello { features: Features::TOKEN, token, ..Raw::hello_of(random.number()) };
    let bytes = raw.frame(&Payload::Hello(hello), WINDOW);
    if raw.send(&bytes).await {
        ask(&mut raw, &Payload::Unsubscribe(SubscriptionId(1))).await;
    }
    !raw.refused.is_empty()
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
