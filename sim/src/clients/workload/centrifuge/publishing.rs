//! Publishes as Centrifugo's SDKs do. A node cannot recognise a retry, so no message is sent twice: without a
//! reply, its outcome stays unknown.

use super::CentrifugeClient;
use super::connection::{Connection, Incoming};
use crate::clients::workload::publisher::Draft;
use crate::history::{End, PublishId, What};
use multibeam_wire::centrifuge::{PublishRequest, Request, Response};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub(in crate::clients::workload) struct CentrifugePublisher {
    client: CentrifugeClient,
    connection: Option<Connection<PublishId>>,
}

impl CentrifugePublisher {
    pub(in crate::clients::workload) const fn new(client: CentrifugeClient) -> Self {
        Self { client, connection: None }
    }

    /// Queues new messages. They are sent, and their results come, during [`CentrifugePublisher::wait`].
    pub(in crate::clients::workload) fn publish(&mut self, drafts: Vec<Draft>) {
        let connection = self.connection.as_mut().expect("each wait ends with a connection");
        for Draft { publish, name, body, .. } in drafts {
            connection.call(publish, Request::Publish(PublishRequest { channel: name, data: body, kind: 0 }));
        }
    }

    /// Handles the replies of the node for at least this long, and until the client is connected.
    pub(in crate::clients::workload) async fn wait(&mut self, duration: Duration) {
        let until = Instant::now() + duration;
        loop {
            let Some(connection) = &mut self.connection else {
                sleep(self.client.backoff()).await;
                self.connection = Some(self.client.connect(&BTreeMap::new()).await.0);
                continue;
            };
            match connection.poll(&mut self.client, until).await {
                Incoming::Reply(publish, Response::Publish(_)) => self.end(publish, End::Stored),
                // An error does not say whether the message may still be stored.
                Incoming::Reply(publish, Response::Error(refusal)) if refusal.temporary => {
                    self.end(publish, End::Unknown);
                }
                Incoming::Reply(publish, other) => self.client.blame(&format!("{other:?} for {publish:?}")),
                Incoming::TimedOut(publish) => self.end(publish, End::Unknown),
                Incoming::Push(push) => self.client.blame(&format!("{push:?} without a subscription")),
                Incoming::Nothing => return,
                Incoming::Lost => {
                    for publish in self.connection.take().into_iter().flat_map(Connection::into_unanswered) {
                        self.end(publish, End::Unknown);
                    }
                }
            }
        }
    }

    fn end(&self, publish: PublishId, end: End) {
        let shared = &self.client.shared;
        let is_stored = end == End::Stored;
        shared.count(if is_stored { "centrifuge_publish_stored" } else { "centrifuge_publish_unknown" });
        shared.record(What::Ended { publish, end, receipts: Vec::new() });
    }
}
