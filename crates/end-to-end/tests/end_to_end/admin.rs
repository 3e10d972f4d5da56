//! Requests to the admin servers of the nodes.

use anyhow::{Result, anyhow, bail};
use multibeam::admin_client::{Answer, Question};
use multibeam::local_cluster::Layout;
use std::sync::Arc;
use tokio::runtime::Handle;

#[derive(Clone)]
pub(crate) struct Admin {
    pub(crate) layout: Arc<Layout>,
}

impl Admin {
    pub(crate) fn new(layout: &Arc<Layout>) -> Self {
        Self { layout: Arc::clone(layout) }
    }

    pub(crate) async fn get(&self, node: usize, path: &'static str) -> Result<Answer> {
        let layout = Arc::clone(&self.layout);
        // A request to another host blocks its thread, and a suspended node must not stop the proxy and the
        // clients.
        let ask = move || Handle::current().block_on(layout.ask(&layout.places[node], &Question::Look(path)));
        tokio::task::spawn_blocking(ask).await?
    }

    /// Fails with the reason that the node gives, unless it is ready.
    pub(crate) async fn check_ready(&self, node: usize) -> Result<()> {
        let answer = self.get(node, "/readyz").await?;
        if answer.is_good() { Ok(()) } else { Err(anyhow!(answer.word("why").unwrap_or_default())) }
    }

    /// Checks that all nodes are healthy, and that none of their processes has panicked.
    pub(crate) async fn check_health(&self) -> Result<()> {
        for (node, place) in self.layout.places.iter().enumerate() {
            if !self.get(node, "/healthz").await?.is_good() {
                bail!("P10: {} is not healthy", place.name);
            }
            let log = std::fs::read_to_string(&place.log).unwrap();
            if let Some(line) = log.lines().find(|line| line.contains("panicked")) {
                bail!("{} has logged: {line}", place.name);
            }
        }
        Ok(())
    }
}
