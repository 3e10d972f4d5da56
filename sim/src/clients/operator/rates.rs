//! Publishes with tokens that allow one message per second (P11).
//!
//! A user that has not published yet must never be refused for its rate. After the faults, one of its two
//! simultaneous publishes has to be.

use super::{Answer, Operator};
use crate::plan::tokens::{sign, wall_ms};
use multibeam_token::{Claims, Limits};
use std::num::NonZeroU32;

const TOPIC: &str = "operator.limited";

pub(super) async fn run(operator: &Operator) {
    while !operator.are_faults_over() {
        _ = publish_twice(operator).await;
        operator.stage.pause(500..=2_000).await;
    }
    operator.insist(async || publish_twice(operator).await).await;
}

/// Publishes two messages at the same time as a new user. Succeeds if one is stored and the other one exceeds
/// the rate.
async fn publish_twice(operator: &Operator) -> Result<(), String> {
    let now_s = wall_ms() / 1000;
    let token = sign(&Claims {
        sub: format!("limited-{}", operator.shared().time_us()),
        iat: Some(now_s),
        exp: now_s + 3_600,
        publish: vec![TOPIC.to_owned()],
        limits: Limits { publishes_per_second: Some(NonZeroU32::MIN), ..Limits::default() },
        ..Claims::default()
    });
    let node = operator.any_node();
    let target = format!("POST /v1/publish/{TOPIC}");
    let publish = || operator.send(node, &target, &token, "limited".into());
    let (first, second) = tokio::join!(publish(), publish());
    let answers = [first?, second?];
    let limited = answers.iter().filter(|answer| answer.json()["code"] == "PUBLISH_RATE").count();
    if limited == answers.len() {
        operator.fail("the first publish of a user was refused for its rate");
    }
    if limited == 1 && answers.iter().any(|answer| answer.status == 200) {
        return Ok(());
    }
    Err(format!("two publishes at a rate of one got {:?}", answers.each_ref().map(Answer::describe)))
}
