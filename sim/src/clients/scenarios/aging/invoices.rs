//! Invoices (K5): a back end fills the budget for idempotency keys, and repeats earlier requests at any node.
//!
//! Within the window of its key, a repeated request gets its first receipts under all faults. New keys fit
//! again once older ones are past their window.

use super::{ORACLE, User};
use crate::clients::workload::http::{place, read_json, send};
use crate::plan::ADMIN_PORT;
use crate::plan::aged::KEY_WINDOW_MS;
use hyper::Request;
use multibeam_wire::Position;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{Instant, timeout};
use turmoil::net::TcpStream;

const MESSAGES: usize = 100;
const ANSWER_MAX: Duration = Duration::from_secs(3);

/// The clock of a node may run 5 % fast.
const WINDOW: Duration = Duration::from_millis(KEY_WINDOW_MS / 100 * 95);

/// A request whose messages were all stored.
struct Invoice {
    key: u32,
    sent_at: Instant,
    receipts: Vec<(u32, Position)>,
}

pub(super) async fn run(user: &User) {
    let mut stored = Vec::new();
    for key in 0.. {
        let sent_at = Instant::now();
        let results = post(user, key).await;
        let receipts = results.and_then(|results| results.iter().map(place).collect::<Option<Vec<_>>>());
        if receipts.is_some() && user.are_faults_over() {
            return;
        }
        let is_filling = receipts.is_some() && user.is_filling();
        stored.extend(receipts.map(|receipts| Invoice { key, sent_at, receipts }));
        if !is_filling {
            user.stage.pause(500..=2_000).await;
        }
        // The oldest key is the first that a node would evict.
        if let Some(oldest) = stored.iter().find(|invoice| invoice.sent_at.elapsed() + ANSWER_MAX < WINDOW) {
            repeat(user, oldest).await;
        }
    }
}

async fn repeat(user: &User, invoice: &Invoice) {
    let results = post(user, invoice.key).await.unwrap_or_default();
    let is_forgotten = |(result, first): &(&Value, &(u32, Position))| {
        place(result).is_some_and(|again| again != **first)
            || ["DEDUP_FULL", "DEDUP_EXPIRED"].iter().any(|code| result["code"] == *code)
    };
    if let Some((result, (_, first))) = results.iter().zip(&invoice.receipts).find(is_forgotten) {
        let age = invoice.sent_at.elapsed();
        user.shared().fail(ORACLE, format!("a retry after {age:?} got {result} for the message at {first}"));
    }
}

/// Returns the result for each message, or `None` if the request has failed as a whole.
async fn post(user: &User, key: u32) -> Option<Vec<Value>> {
    let message = json!({ "topic": "meters.inbox.invoices", "text": key.to_string() });
    let body = json!({ "messages": vec![message; MESSAGES] }).to_string();
    let request = Request::post("/v1/publish")
        .header("authorization", format!("Bearer {}", user.token()))
        .header("content-type", "application/json")
        .header("idempotency-key", key);
    let exchange = async {
        let stream = TcpStream::connect((user.shared().name(user.any_node()), ADMIN_PORT)).await.ok()?;
        read_json(send(stream, request, body).await?).await
    };
    let (_, answer) = timeout(ANSWER_MAX, exchange).await.ok()??;
    answer["results"].as_array().cloned()
}
