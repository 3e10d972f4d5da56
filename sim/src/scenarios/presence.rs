//! Presence: clients subscribe to a topic at all nodes, for a moment or for longer, and some of them stay.
//!
//! In the end the joins and leaves in the stream, without those at nodes that are gone, give the list that the HTTP API has:
//! the clients that stayed.

use super::{Stage, eventually};
use crate::workload::get;
use multibeam_client::{Event, Start};
use serde_json::Value;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

pub(super) const TOPIC: &str = "room.1";

const VISITORS: usize = 12;

pub(super) async fn run(stage: Rc<Stage>) -> Result<(), String> {
    let (watcher, events) = (stage.any_client(), Rc::new(RefCell::new(Vec::<Value>::new())));
    for topic in [format!("$presence.{TOPIC}"), "$presence".to_owned()] {
        let mut stream = watcher.subscribe(&topic, Start::First).map_err(|error| error.to_string())?;
        let events = Rc::clone(&events);
        tokio::task::spawn_local(async move {
            while let Some(event) = stream.next().await {
                if let Event::Message(message) = event {
                    events.borrow_mut().extend(serde_json::from_slice::<Value>(&message.body));
                }
            }
        });
    }
    let visit = async |stage: Rc<Stage>| {
        let client = stage.any_client();
        for _ in 0..10 {
            let subscription = client.subscribe(TOPIC, Start::New);
            stage.pause(10..=600).await;
            drop(subscription);
            stage.pause(0..=200).await;
        }
        (client.subscribe(TOPIC, Start::New), client)
    };
    let mut staying = Vec::new();
    for visitor in [(); VISITORS].map(|()| tokio::task::spawn_local(visit(Rc::clone(&stage)))) {
        staying.push(visitor.await);
    }
    eventually(async || {
        let answer =
            get(stage.world.name(0), &format!("/v1/presence?topic={TOPIC}")).await.unwrap_or_default();
        let body = answer.split_once("\r\n\r\n").and_then(|(_, body)| serde_json::from_str(body).ok());
        let body: Value = body.unwrap_or_default();
        let (listed, streamed) =
            (ids(&body["subscribers"]).collect::<BTreeSet<_>>(), present(&events.borrow()));
        if body["count"] == VISITORS && listed.len() == VISITORS && listed == streamed {
            return Ok(());
        }
        Err(format!("{VISITORS} stay; the stream has {streamed:?}, and the HTTP API {body}"))
    })
    .await
}

fn ids(subscribers: &Value) -> impl Iterator<Item = String> {
    subscribers.as_array().into_iter().flatten().map(|subscriber| subscriber["id"].to_string())
}

fn present(events: &[Value]) -> BTreeSet<String> {
    let gone: Vec<&Value> = events.iter().filter_map(|event| event["gone"].as_array()).flatten().collect();
    let mut present = BTreeSet::new();
    for event in events.iter().filter(|event| !gone.contains(&&event["node"])) {
        present.extend(ids(&event["joined"]));
        ids(&event["left"]).for_each(|id| drop(present.take(&id)));
    }
    present
}
