//! Fills the budgets of a node with the messages and topics of others, as a week of service does.

use crate::processes::Server;
use anyhow::{Context as _, Result, bail};
use multibeam_client::{Client, Config, TcpConnector};

/// The budgets of a machine with 2 GiB, which fill within seconds.
const MESSAGES_BYTES: usize = 256 << 20;
const TOPICS_BYTES: usize = 32 << 20;

/// Topics that are used once. Each takes more than 256 bytes of its budget.
const ONE_TIME_TOPICS: usize = TOPICS_BYTES / 256;

const READING_BYTES: usize = 2000;
const READING_TOPICS: usize = 2000;
const READINGS: usize = MESSAGES_BYTES / READING_BYTES * 3 / 2;

/// Publishes that wait for their results at the same time.
const BATCH: usize = 256;

/// The section of the configuration with those budgets.
pub(crate) fn limits() -> String {
    format!("[limits]\nmessages_bytes_max = {MESSAGES_BYTES}\ntopics_bytes_max = {TOPICS_BYTES}\n")
}

/// Fills a node that has been started with [`limits`].
pub(crate) fn fill(server: &Server) -> Result<()> {
    crate::runtime()?.block_on(async {
        let client = Client::connect(Config::new(server.address().to_string()), TcpConnector);
        let replies = (0..ONE_TIME_TOPICS).map(|number| (format!("reply.{number}"), 100));
        let readings =
            (0..READINGS).map(|number| (format!("reading.{}", number % READING_TOPICS), READING_BYTES));
        let messages: Vec<_> = replies.chain(readings).collect();
        for batch in messages.chunks(BATCH) {
            let results: Vec<_> =
                batch.iter().map(|(topic, bytes)| client.publish(topic, vec![0; *bytes])).collect();
            for result in results {
                result.await.context("can't fill the node")?;
            }
        }
        anyhow::Ok(())
    })?;
    let [messages, topics] =
        server.metrics(["multibeam_evicted_by_budget_total", "multibeam_topics_evicted_total"])?;
    if messages == 0 || topics == 0 {
        bail!("the node is not full: it has evicted {messages} messages and {topics} topics");
    }
    Ok(())
}
