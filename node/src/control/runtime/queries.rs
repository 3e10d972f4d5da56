//! Sends a query to all shards of this node, and merges their results.

use super::{Control, MailboxTask, Request};
use crate::shard::kernel::Mailbox;
use multibeam_broker::commands::command::ShardCommand;
use multibeam_broker::commands::query::{Query, QueryResult};
use std::sync::Arc;
use tokio::sync::oneshot;

/// The limit of pending queries. It does not apply to the readiness probe, of which the admin server has one
/// at a time.
const QUERIES_MAX: usize = 16;

#[derive(Debug)]
pub(crate) struct PendingQuery {
    query: Arc<Query>,
    result: Option<QueryResult>,
    answers: usize,
    reply: oneshot::Sender<QueryResult>,
}

impl Control {
    /// The merged result of all shards; `None` if too many queries are pending or the node stops. The caller
    /// needs a deadline.
    pub fn ask(&self, query: Query) -> impl Future<Output = Option<QueryResult>> + use<> {
        let (reply, replied) = oneshot::channel();
        let pending = PendingQuery { query: Arc::new(query), result: None, answers: 0, reply };
        let requests = self.requests.clone();
        async move {
            requests.try_send(Request::Query(pending)).ok()?;
            replied.await.ok()
        }
    }
}

impl<M: Mailbox> MailboxTask<M> {
    /// Queues a query for all shards, unless the node is stopping or too many are pending.
    pub(super) fn begin_query(&mut self, pending: PendingQuery) {
        self.queries.retain(|_, pending| !pending.reply.is_closed());
        if self.stopping || (self.queries.len() >= QUERIES_MAX && *pending.query != Query::Probe) {
            // Dropping the reply channel tells the caller.
            tracing::debug!(stopping = self.stopping, pending = self.queries.len(), "refusing a query");
            return;
        }
        self.queries_begun += 1;
        for shard in &mut self.shards {
            // Queries whose callers have given up must not pile up for a shard that does not run.
            shard.unsent.retain(
                |unsent| !matches!(unsent, ShardCommand::Query(id, _) if !self.queries.contains_key(id)),
            );
            shard.unsent.push_back(ShardCommand::Query(self.queries_begun, Arc::clone(&pending.query)));
        }
        self.queries.insert(self.queries_begun, pending);
    }

    /// Merges one shard's result into the query `id`, and replies to its caller after the last shard.
    pub(super) fn handle_answer(&mut self, id: u64, result: QueryResult) {
        // The query is gone if its caller has given up.
        let Some(pending) = self.queries.get_mut(&id) else { return };
        match &mut pending.result {
            Some(merged) => merged.merge(result, &pending.query),
            None => pending.result = Some(result),
        }
        pending.answers += 1;
        if pending.answers == self.shards.len()
            && let Some(PendingQuery { result: Some(result), reply, .. }) = self.queries.remove(&id)
        {
            let _ = reply.send(result);
        }
    }
}
