//! [`StoredLogs`]: asks the members how far their logs on disk go, to find the best copy of a partition or
//! the progress of a drain.

use crate::control::queries::Queries;
use crate::control::requests;
use crate::platform::Platform;
use multibeam_broker::commands::query::{Query, QueryResult};
use multibeam_cluster::MemberLogs;
use multibeam_model::store::{LogExtent, LogExtents};
use multibeam_store::MessageStore;
use multibeam_wire::Position;
use std::rc::Rc;
use std::sync::Weak;

pub(super) struct StoredLogs<P: Platform> {
    queries: Rc<Queries<P>>,
    messages: Weak<MessageStore>,
}

impl<P: Platform> StoredLogs<P> {
    pub(super) fn new(queries: &Rc<Queries<P>>, messages: Weak<MessageStore>) -> Self {
        Self { queries: Rc::clone(queries), messages }
    }

    /// `None` once this node has closed its store.
    pub(super) fn own(&self) -> Option<LogExtents> {
        self.messages.upgrade().map(|store| store.extents())
    }

    /// The logs of the members that answer in time.
    pub(super) async fn of_members(&self) -> MemberLogs {
        let answers = self.queries.ask_members(requests::LOGS, Vec::new(), async { self.own() }).await;
        answers.into_iter().filter_map(|(node, logs)| Some((node, logs?))).collect()
    }

    /// The logs on disk and in memory of the members that answer in time. Of a log in memory, only the commit
    /// offset is known, which also counts as its end.
    pub(super) async fn with_memory(&self) -> MemberLogs {
        let own = self.queries.ask_shards(Query::Commits);
        let in_memory = self.queries.ask_members(requests::QUERY, requests::encode(&Query::Commits), own);
        let in_memory = in_memory.await;
        let mut all = self.of_members().await;
        for (node, answer) in in_memory {
            // A member counts only with both answers. Otherwise a log that it has would look empty.
            let (Some(logs), Some(QueryResult::Commits(commits))) = (all.get_mut(&node), answer) else {
                all.remove(&node);
                continue;
            };
            logs.extend(commits.into_iter().map(|(partition, Position { generation, offset })| {
                (partition, LogExtent { generation, commit: offset, end: offset, ..LogExtent::default() })
            }));
        }
        all
    }
}
