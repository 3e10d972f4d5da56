//! Broadcast (P11): a crowd at the first node gets broadcasts as fast as the node can send, and a neighbour
//! there publishes to itself.
//!
//! The neighbour does not wait for the crowd, and each client of the crowd gets all broadcasts in order.

use super::neighbour::{round_trip, subscribed, within};
use super::{PATIENCE, Stage};

use multibeam_client::{Event, Start};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

const CROWD: usize = 320;
const NEWS: &str = "crowd.news";
const BROADCASTS: u8 = 12;
const OWN: &str = "neighbour.live";

/// From a publish to its delivery. One broadcast keeps each of the two shards busy for twice as long.
const LATENCY_MAX: Duration = Duration::from_millis(80);

pub(super) async fn run(stage: Rc<Stage>) -> Result<(), String> {
    let join = |topic| {
        let (client, _) = stage.client(0);
        tokio::task::spawn_local(async move {
            let subscription = subscribed(client.subscribe(topic, Start::New));
            let subscription = within(PATIENCE, "a subscription", subscription).await?;
            Ok::<_, String>((client, subscription))
        })
    };
    let mut crowd = Vec::new();
    for member in Vec::from_iter((0..CROWD).map(|_| join(NEWS))) {
        crowd.push(member.await.map_err(|error| error.to_string())??);
    }
    let (neighbour, mut own) = join(OWN).await.map_err(|error| error.to_string())??;
    within(PATIENCE, "its first message", round_trip(&neighbour, OWN, &mut own)).await?;
    let publisher = stage.client(1).0;
    let is_over = Cell::new(false);
    let publish = async {
        for number in 0..BROADCASTS {
            publisher.publish(NEWS, vec![number]).await.map_err(|error| error.to_string())?;
            stage.pause(100..=200).await;
        }
        is_over.set(true);
        Ok::<(), String>(())
    };
    let latency = async {
        while !is_over.get() {
            within(LATENCY_MAX, "a message", round_trip(&neighbour, OWN, &mut own)).await?;
            stage.pause(0..=20).await;
        }
        Ok(())
    };
    tokio::try_join!(publish, latency)?;
    for (_, subscription) in &mut crowd {
        for number in 0..BROADCASTS {
            match tokio::time::timeout(PATIENCE, subscription.next()).await {
                Ok(Some(Event::Message(message))) if message.body[..] == [number] => {}
                other => {
                    return Err(format!("a client of the crowd got {other:?} instead of broadcast {number}"));
                }
            }
        }
    }
    Ok(())
}
