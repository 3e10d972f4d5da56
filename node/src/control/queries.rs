//! Sends a query about clients to all members of the cluster, and merges their results.

use crate::control::base::Base;
use crate::control::requests;
use crate::platform::Platform;
use multibeam_broker::commands::query::{Query, QueryResult};
use multibeam_wire::link::NodeId;
use serde::de::DeserializeOwned;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};

/// Time for a node to answer. Its search through a million sessions takes a tenth of a second.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// Requests to all members that a node runs at a time for one purpose; further ones wait. They share the
/// request slots of a link with the consensus.
const REQUESTS_MAX: usize = 4;

/// Limits the requests to all members. While a member hangs, each request takes [`ANSWER_MAX`]. Monitoring
/// has its own limit, so that open consoles do not delay presence lists and revocations then.
#[derive(Debug)]
struct Permits {
    queries: Semaphore,
    monitoring: Semaphore,
}

impl Permits {
    const fn new() -> Self {
        Self { queries: Semaphore::const_new(REQUESTS_MAX), monitoring: Semaphore::const_new(REQUESTS_MAX) }
    }

    const fn of(&self, kind: u16) -> &Semaphore {
        if matches!(kind, requests::QUERY | requests::LOGS) { &self.queries } else { &self.monitoring }
    }
}

#[derive(Debug, Default)]
pub struct ClusterAnswer {
    /// `None` if no node has answered.
    pub result: Option<QueryResult>,
    /// Members that did not answer. Their clients are missing from the result.
    pub silent: Vec<NodeId>,
}

/// Asks the shards of this node and the other members.
pub(super) struct Queries<P: Platform> {
    base: Rc<Base<P>>,
    permits: Permits,
}

impl<P: Platform> Queries<P> {
    pub(super) fn new(base: &Rc<Base<P>>) -> Self {
        Self { base: Rc::clone(base), permits: Permits::new() }
    }

    /// Asks the shards of all members, including this node, and merges their results.
    pub(super) async fn query(&self, query: &Query) -> ClusterAnswer {
        let mut answer = self.ask_all_shards(query).await;
        // A node that is silent would hold up the second query too.
        if let Some(QueryResult::Groups(list)) = &mut answer.result
            && answer.silent.is_empty()
            && let metadata = self.base.metadata()
            && metadata.feature_level() >= 2
            && let Some(classes) = metadata.classes()
            && let cursors = list.idle_cursors()
            && !cursors.is_empty()
            && let Some(QueryResult::Unread(lags)) =
                self.ask_all_shards(&Query::UnreadInLanes { cursors }).await.result
        {
            list.add_unread(&lags, classes);
        }
        answer
    }

    async fn ask_all_shards(&self, query: &Query) -> ClusterAnswer {
        let own = self.ask_shards(query.clone());
        let mut merged_answer = ClusterAnswer::default();
        for (node, result) in self.ask_members(requests::QUERY, requests::encode(query), own).await {
            match (result.map(QueryResult::unpacked), &mut merged_answer.result) {
                (None, _) => merged_answer.silent.push(node),
                (Some(result), Some(merged)) => merged.merge(result, query),
                (Some(result), None) => merged_answer.result = Some(result),
            }
        }
        merged_answer
    }

    /// Sends a request to the other members. Returns the answer of each, that of this node first.
    /// `own_answer` computes that one. An answer is `None` if it is late or can't be decoded.
    pub(super) async fn ask_members<T: DeserializeOwned>(
        &self,
        kind: u16,
        request: Vec<u8>,
        own_answer: impl Future<Output = Option<T>>,
    ) -> Vec<(NodeId, Option<T>)> {
        self.ask_members_within(ANSWER_MAX, kind, request, own_answer).await
    }

    /// As [`Queries::ask_members`], for a request that takes the members longer than most.
    pub(super) async fn ask_members_within<T: DeserializeOwned>(
        &self,
        within: Duration,
        kind: u16,
        request: Vec<u8>,
        own_answer: impl Future<Output = Option<T>>,
    ) -> Vec<(NodeId, Option<T>)> {
        let _permit = self.permits.of(kind).acquire().await;
        let metadata = self.base.metadata();
        let own = self.base.own().node;
        let (answer, mut answers) = mpsc::channel(metadata.members().len() + 1);
        for (&node, member) in metadata.members().iter().filter(|(node, _)| **node != own) {
            let base = Rc::clone(&self.base);
            let answer = answer.clone();
            let disk = member.disk;
            let bytes = request.clone();
            self.base.platform.spawn(async move {
                let bytes = base.request(disk, kind, bytes, within).await;
                let _ = answer.try_send((node, bytes));
            });
        }
        drop(answer);
        let mut all = vec![(own, own_answer.await)];
        while let Some((node, bytes)) = answers.recv().await {
            all.push((node, bytes.and_then(|bytes| requests::decode(&bytes))));
        }
        all
    }

    /// The merged result of this node's shards. Returns `None` if they are late, have too many queries, or
    /// stop.
    pub(super) async fn ask_shards(&self, query: Query) -> Option<QueryResult> {
        self.base.platform.timeout(ANSWER_MAX, self.base.control.ask(query)).await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn monitoring_does_not_use_up_the_permits_of_queries() {
        let permits = Permits::new();
        let _all = permits.of(requests::RECORDING).try_acquire_many(REQUESTS_MAX as u32).unwrap();
        assert_eq!(permits.of(requests::OVERVIEW).available_permits(), 0);
        assert_eq!(permits.of(requests::QUERY).available_permits(), REQUESTS_MAX);
    }
}
