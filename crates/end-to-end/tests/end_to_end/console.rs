//! An open console for each node. Like the page, it repeats `GET /console` and subscribes to the topic in the
//! response.

use crate::admin::Admin;
use crate::native;
use crate::world::World;
use multibeam_client::{Event, Start, Subscription};
use serde_json::Value;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::{JoinSet, spawn_local};

const REQUEST_EACH: Duration = Duration::from_millis(500);

pub(crate) struct Consoles {
    world: Rc<World>,
    admin: Admin,
    /// For the console of each node, how many nodes its latest summary shows.
    shown: RefCell<Vec<usize>>,
}

impl Consoles {
    pub(crate) fn open(world: &Rc<World>, admin: &Admin) -> Rc<Self> {
        let nodes = admin.layout.places.len();
        let shown = RefCell::new(vec![0; nodes]);
        let consoles = Rc::new(Self { world: Rc::clone(world), admin: admin.clone(), shown });
        for node in 0..nodes {
            spawn_local(Rc::clone(&consoles).keep_open(node));
        }
        consoles
    }

    /// From now on, only new summaries count.
    pub(crate) fn forget_summaries(&self) {
        self.shown.borrow_mut().fill(0);
    }

    /// Names a console that does not show all nodes.
    pub(crate) fn missing(&self) -> Option<String> {
        let shown = self.shown.borrow();
        let node = shown.iter().position(|count| *count < shown.len())?;
        Some(format!("the console of {} shows {} nodes", self.admin.layout.places[node].name, shown[node]))
    }

    async fn keep_open(self: Rc<Self>, node: usize) {
        let client = native::connect();
        let mut subscribed = None;
        let mut reading = JoinSet::new();
        loop {
            let answer = self.admin.get(node, "/console").await;
            // Each process of a node has another topic.
            if let Some(topic) = answer.ok().and_then(|answer| answer.word("topic"))
                && subscribed.as_ref() != Some(&topic)
            {
                reading.shutdown().await;
                reading
                    .spawn_local(Rc::clone(&self).read(node, client.subscribe(&topic, Start::Last).unwrap()));
                subscribed = Some(topic);
            }
            tokio::time::sleep(REQUEST_EACH).await;
        }
    }

    /// Gaps are no failure here, because the topic retains only the latest summary.
    async fn read(self: Rc<Self>, node: usize, mut events: Subscription) {
        while let Some(event) = events.next().await {
            if let Event::Message(message) = &event {
                let summary: Value = serde_json::from_slice(&message.body).unwrap();
                self.shown.borrow_mut()[node] = summary["nodes"].as_object().unwrap().len();
            } else if let Event::Ended(error) = event {
                self.world.fail(format!("the subscription of a console has ended: {error}"));
            }
        }
    }
}
