//! Groups: members of one group come and go at all nodes while messages of several devices are published.
//!
//! Each stored message is handled, the first time in the order of its device. Members that leave by
//! themselves cause no repeated message, and a killed node only few. In half of the runs the group is
//! unordered, and its members share a single topic.

use super::{Stage, eventually};
use multibeam_client::Event;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;

pub(crate) const PATTERN: &str = "work.{device}.x";
pub(crate) const PARTITIONS: u16 = 6;

const DEVICES: u64 = 12;
const MESSAGES: u64 = 1200;
const MEMBERS: usize = 4;

/// Numbers of messages in the order in which they were handled.
type Handled = Rc<RefCell<Vec<u64>>>;

pub(super) async fn run(stage: Rc<Stage>) -> Result<(), String> {
    let handled = Handled::default();
    let is_unordered = stage.draw(0..=1) == 1;
    let devices = if is_unordered { 1 } else { DEVICES };
    let last_change = Instant::now() + Duration::from_secs(4);
    for _ in 0..MEMBERS {
        tokio::task::spawn_local(members(Rc::clone(&stage), Rc::clone(&handled), is_unordered, last_change));
    }
    let publisher = stage.any_client();
    let mut publishes = Vec::new();
    for number in 0..MESSAGES {
        publishes.push(publisher.publish(format!("work.{}.x", number % devices), number.to_be_bytes()));
        if number % 10 == 0 {
            stage.pause(20..=80).await;
        }
    }
    let mut stored = BTreeSet::new();
    for (number, publish) in (0..).zip(publishes) {
        stored.extend(publish.await.is_ok().then_some(number));
    }
    eventually(async || {
        let handled: BTreeSet<u64> = handled.borrow().iter().copied().collect();
        let missing: Vec<_> = stored.difference(&handled).collect();
        missing
            .first()
            .map_or(Ok(()), |first| Err(format!("{} messages are not handled, first {first}", missing.len())))
    })
    .await?;
    let mut seen = BTreeSet::new();
    let mut newest = BTreeMap::new();
    let mut repeated = 0;
    for number in handled.borrow().iter().copied() {
        if !seen.insert(number) {
            repeated += 1;
        } else if !is_unordered
            && let Some(later) = newest.insert(number % DEVICES, number).filter(|later| *later > number)
        {
            return Err(format!("message {number} was first handled after {later} of its device"));
        }
    }
    // The members at a killed node repeat what they handled while its progress could not be stored.
    if repeated > if stage.is_rough { MESSAGES / 10 } else { 0 } || (stored.len() as u64) < MESSAGES / 2 {
        return Err(format!("{repeated} of {} stored messages were repeated", stored.len()));
    }
    Ok(())
}

/// One member after the other. They are slow enough to have unhandled messages when they leave or lose a
/// partition.
async fn members(stage: Rc<Stage>, handled: Handled, is_unordered: bool, last_change: Instant) {
    loop {
        stage.pause(0..=500).await;
        let client = stage.any_client();
        let member = if is_unordered {
            client.subscribe_unordered_group("work.0.x", "workers")
        } else {
            client.subscribe_group("work.*.x", "workers")
        };
        let Ok(mut member) = member else { return };
        let leaves_at = Instant::now() + Duration::from_millis(stage.draw(500..=2_000));
        let leaves_at =
            if leaves_at < last_change { leaves_at } else { leaves_at + Duration::from_secs(3600) };
        while Instant::now() < leaves_at
            && let Ok(Some(event)) = tokio::time::timeout_at(leaves_at, member.next()).await
        {
            if let Event::Message(message) = &event {
                handled.borrow_mut().extend(message.body.first_chunk().copied().map(u64::from_be_bytes));
                stage.pause(4..=12).await;
            } else if matches!(event, Event::Gap { .. } | Event::Ended(_)) {
                stage.shared.fail("groups", format!("a member got {event:?}"));
            }
        }
        client.close().await;
    }
}
