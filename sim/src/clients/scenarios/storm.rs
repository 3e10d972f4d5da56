//! Storm: many clients connect at once, to all nodes, or with `is_rough` to one. Further ones keep coming.
//!
//! No node admits more than its rate, no client is refused twice, and all are served in about the ideal time.

use super::{Stage, connected};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;

/// Admissions of each node per second.
pub(super) const RATE: u32 = 20;

const CLIENTS: u64 = 420;

/// Later clients, at the rate of all nodes together: without a queue of their own, those that return would be
/// displaced.
const LATER: u64 = 240;

pub(super) async fn run(stage: Rc<Stage>) -> Result<(), String> {
    let began = Instant::now();
    let admitted = Rc::new(RefCell::new(Vec::new()));
    let (clients, later, nodes) = if stage.is_rough { (CLIENTS / 2, 0, 1) } else { (CLIENTS, LATER, 3) };
    let mut tasks = Vec::new();
    for number in 0..clients + later {
        let stage = Rc::clone(&stage);
        let admitted = Rc::clone(&admitted);
        let wait = Duration::from_secs(number.saturating_sub(clients)) / (3 * RATE);
        tasks.push(tokio::task::spawn_local(async move {
            tokio::time::sleep(wait + Duration::from_millis(stage.draw(0..=100))).await;
            let (client, attempts) = stage.client((number % nodes) as usize);
            connected(&client).await;
            admitted.borrow_mut().push(began.elapsed());
            attempts.count()
        }));
    }
    let ideal = Duration::from_secs((clients + later) / nodes) / RATE;
    for task in tasks {
        // A shard may get more than its share of these few clients.
        let attempts = tokio::time::timeout_at(began + ideal * 13 / 10 + Duration::from_secs(3), task).await;
        match attempts
            .map_err(|_| format!("a client is not served after {:?}; ideal is {ideal:?}", began.elapsed()))?
        {
            Ok(1 | 2) => {}
            other => return Err(format!("a client needed {other:?} attempts")),
        }
    }
    for (count, at) in admitted.borrow().iter().enumerate() {
        // The buckets begin with the tokens of a second.
        if count as f64 > f64::from(3 * RATE) * (at.as_secs_f64() + 1.0) {
            return Err(format!("{count} clients were admitted within {at:?}"));
        }
    }
    Ok(())
}
