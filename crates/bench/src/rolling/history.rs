//! Messages that are stored before the restarts, and read at each node afterwards.

use crate::sdk_load::{connect, servers_of, subscribe};
use multibeam::Failure;
use multibeam::local_cluster::{Layout, Place};
use multibeam_client::{Event, Start};
use std::time::Duration;

/// Topics of the history, and size of its messages.
const TOPICS: usize = 64;
const BODY_BYTES: usize = 4096;

/// Time for the next message while the history is read.
const READ_MAX: Duration = Duration::from_secs(30);

/// [`TOPICS`] topics with the same number of messages.
pub(super) struct History {
    each: usize,
}

/// What a node has of the history.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Read {
    pub(super) expected: usize,
    /// Read in order.
    pub(super) found: usize,
}

impl History {
    pub(super) async fn store(layout: &Layout, mebibytes: u32) -> Result<Self, Failure> {
        let each = ((mebibytes as usize) << 20) / (TOPICS * BODY_BYTES);
        let client = connect(servers_of(&layout.places));
        for number in 0..each {
            let text = format!("{number}.{}", ".".repeat(BODY_BYTES));
            let body = &text.as_bytes()[..BODY_BYTES];
            let publishes: Vec<_> =
                (0..TOPICS).map(|topic| client.publish(format!("history.{topic}"), body)).collect();
            for publish in publishes {
                publish.await.map_err(|error| format!("the history can't be stored: {error}"))?;
            }
        }
        client.close().await;
        Ok(Self { each })
    }

    /// Reads all of it at one node.
    pub(super) async fn read(&self, place: &Place) -> Result<Read, Failure> {
        let client = connect(vec![place.clients.to_string()]);
        let mut read = Read { expected: TOPICS * self.each, found: 0 };
        for topic in 0..TOPICS {
            let mut subscription = subscribe(&client, &format!("history.{topic}"), Start::First).await?;
            let mut next = 0;
            while next < self.each {
                let Ok(Some(event)) = tokio::time::timeout(READ_MAX, subscription.next()).await else {
                    break;
                };
                let Event::Message(message) = event else { continue };
                if message.body.starts_with(format!("{next}.").as_bytes()) {
                    read.found += 1;
                }
                next += 1;
            }
        }
        client.close().await;
        Ok(read)
    }
}
