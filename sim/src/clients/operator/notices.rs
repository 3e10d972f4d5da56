//! Sends notices at all nodes, and compares the answers with what a subscriber gets.
//!
//! A notice is delivered at the position of its receipt and at no other, and one that was "not published" is
//! never delivered. After the faults, a notice at each node has to reach the subscriber.

use super::{Operator, Place, receipt};

use multibeam_client::{Event, Start};
use serde_json::json;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// What is known of one notice.
#[derive(Debug, Default)]
struct Notice {
    /// From its receipt or its delivery, whichever came first.
    place: Option<Place>,
    sent_us: u64,
    is_refused: bool,
    is_delivered: bool,
    /// The subscriber has got a gap since the notice was sent.
    has_gap: bool,
}

impl Notice {
    /// With little memory for messages, a notice may be evicted as soon as it is stored.
    fn has_arrived(&self, operator: &Operator) -> bool {
        self.is_delivered
            || (self.has_gap
                && self.place.is_some_and(|(partition, _)| operator.may_be_evicted(partition, self.sent_us)))
    }
}

/// The notices by their texts.
#[derive(Clone, Default)]
struct Notices(Rc<RefCell<BTreeMap<String, Notice>>>);

pub(super) async fn run(operator: &Operator) {
    let notices = Notices::default();
    tokio::task::spawn_local(notices.clone().subscribe(operator.clone()));
    while !operator.are_faults_over() {
        // A notice that waits for a failover must not keep the next one from being sent meanwhile.
        let operator_of_task = operator.clone();
        let notices = notices.clone();
        tokio::task::spawn_local(async move {
            notices.send(&operator_of_task, operator_of_task.any_node()).await
        });
        operator.stage.pause(200..=1_000).await;
    }
    for node in operator.nodes() {
        let send_and_receive = async || {
            let text = notices.send(operator, node).await?;
            for _ in 0..20 {
                if notices.0.borrow()[&text].has_arrived(operator) {
                    return Ok(());
                }
                operator.stage.pause(50..=50).await;
            }
            Err(format!("{text} was not delivered"))
        };
        operator.insist(send_and_receive).await;
    }
}

/// A topic in the class for notices, whose pattern ends with `>`.
fn topic(operator: &Operator) -> String {
    let class = operator.shared().plan.node.classes.iter().find(|class| class.on_connect);
    class.map_or("sys.>", |class| &class.pattern).replace('>', "operator")
}

impl Notices {
    /// Returns the text of the notice if it is stored.
    async fn send(&self, operator: &Operator, node: usize) -> Result<String, String> {
        let text = format!("notice {}", self.0.borrow().len());
        self.0
            .borrow_mut()
            .insert(text.clone(), Notice { sent_us: operator.shared().time_us(), ..Notice::default() });
        let result =
            operator.call(node, "POST /publish", json!({ "topic": topic(operator), "text": text })).await;
        match &result {
            Ok(answer) => self.update(operator, &text, Some(receipt(answer)), |_| {}),
            Err(error) => {
                self.update(operator, &text, None, |it| it.is_refused = error.contains("not published"))
            }
        }
        result.map(|_| text)
    }

    async fn subscribe(self, operator: Operator) {
        let client = operator.client(operator.any_node());
        loop {
            let Ok(mut subscription) = client.subscribe(&topic(&operator), Start::New) else { return };
            while let Some(event) = subscription.next().await {
                if matches!(event, Event::Gap { .. }) {
                    self.0.borrow_mut().values_mut().for_each(|notice| notice.has_gap = true);
                }
                if let Event::Message(message) = event {
                    let place = (message.partition.0, message.position);
                    let text = String::from_utf8_lossy(&message.body);
                    self.update(&operator, &text, Some(place), |notice| notice.is_delivered = true);
                }
            }
            operator.stage.pause(200..=200).await;
        }
    }

    /// Adds what has become known of a notice, and fails the run if that contradicts the rest.
    fn update(
        &self,
        operator: &Operator,
        text: &str,
        place: Option<Place>,
        change: impl FnOnce(&mut Notice),
    ) {
        let mut notices = self.0.borrow_mut();
        let Some(notice) = notices.get_mut(text) else {
            return operator.fail(format!("{text:?} was delivered, but never sent"));
        };
        change(notice);
        if let Some(place) = place
            && let first = *notice.place.get_or_insert(place)
            && (first.0 != place.0 || !operator.is_same_message(place.0, first.1, place.1))
        {
            operator.fail(format!("{text} is at {place:?}, and also at {:?}", notice.place));
        }
        if notice.is_refused && notice.is_delivered {
            operator.fail(format!("{text} was delivered although it was not published"));
        }
    }
}
