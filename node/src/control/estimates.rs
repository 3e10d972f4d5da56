//! [`Estimates`]: asks the members how much of their data a change of the classes would move or delete, and
//! whether they have the capacity for the copies.

use crate::control::base::Base;
use crate::control::queries::Queries;
use crate::control::requests;
use crate::peer::hex;
use crate::platform::Platform;
use multibeam_broker::commands::query::{Query, QueryResult};
use multibeam_broker::log::loan::loan_capacity;
use multibeam_broker::stats::Stat;
use multibeam_model::class::{Class, ClusterEstimate, NodeEstimate, Preview};
use multibeam_store::MessageStore;
use multibeam_store::replica::HeadScan;
use smol_str::SmolStr;
use std::rc::Rc;
use std::sync::Weak;
use std::time::Duration;

/// Time for a member to answer. Unlike other queries, this one visits each topic and last value.
pub(super) const ESTIMATE_MAX: Duration = Duration::from_secs(4);

pub(super) struct Estimates<P: Platform> {
    base: Rc<Base<P>>,
    queries: Rc<Queries<P>>,
    messages: Weak<MessageStore>,
}

impl<P: Platform> Estimates<P> {
    pub(super) fn new(base: &Rc<Base<P>>, queries: &Rc<Queries<P>>, messages: Weak<MessageStore>) -> Self {
        Self { base: Rc::clone(base), queries: Rc::clone(queries), messages }
    }

    /// The answers of all members. No node is asked if the change concerns nothing that is stored.
    pub(super) async fn of_members(&self, preview: &Preview) -> ClusterEstimate {
        if preview.estimate_request().is_none() {
            return ClusterEstimate::default();
        }
        let request = requests::encode(&preview.classes());
        let own = self.own(preview);
        let answers = self.queries.ask_members_within(ESTIMATE_MAX, requests::ESTIMATE, request, own);
        let (answers, groups) = tokio::join!(biased; answers, self.topics_of_groups(preview));
        let metadata = self.base.metadata();
        let mut cluster = ClusterEstimate { groups, ..ClusterEstimate::default() };
        for (node, answer) in answers {
            let name = match metadata.members().get(&node) {
                _ if !self.base.settings.is_configured() => "this node".to_owned(),
                Some(member) => format!("node {}", member.address),
                None => format!("node {}", hex(node.0)),
            };
            match answer {
                Some(estimate) => cluster.nodes.push((name, estimate)),
                None => cluster.silent.push(name),
            }
        }
        cluster
    }

    /// Answers another member. `None` if the classes cannot follow those that this node has.
    pub(super) async fn answer(&self, classes: Vec<Class>) -> Option<NodeEstimate> {
        let present = self.base.metadata().classes().cloned()?;
        self.own(&Preview::new(present, classes).ok()?).await
    }

    /// `None` if the shards or the store do not answer in time.
    async fn own(&self, preview: &Preview) -> Option<NodeEstimate> {
        let request = preview.estimate_request()?;
        let counted = async {
            let query = Query::Estimate(Box::new(request.clone()));
            let QueryResult::Estimate(mut estimate) = self.base.control.ask(query).await? else {
                return None;
            };
            for partition in request.partitions().filter(|id| preview.before().is_on_disk(id.class)) {
                let mut scan = HeadScan::new(partition);
                let of_replica = loop {
                    // This thread also sends the heartbeats.
                    tokio::task::yield_now().await;
                    if let Some(result) = self.messages.upgrade()?.estimate(&mut scan, &request) {
                        break result;
                    }
                };
                estimate.merge(of_replica);
            }
            Some(estimate)
        };
        let estimate = self.base.platform.timeout(ESTIMATE_MAX, counted).await??;
        let total = |stat| self.base.total(stat) as usize;
        Some(NodeEstimate {
            estimate,
            free_memory_bytes: loan_capacity(
                total(Stat::UsersBytesMax),
                total(Stat::UsersBytes),
                total(Stat::LoanBytes),
            ) as u64,
            free_disk_bytes: self.messages.upgrade()?.free_bytes(),
        })
    }

    /// The topic or filter of each consumer group, if the change may cost groups their messages.
    async fn topics_of_groups(&self, preview: &Preview) -> Vec<SmolStr> {
        if !preview.empties_topics() {
            return Vec::new();
        }
        match self.queries.query(&Query::Groups { name: None }).await.result {
            Some(QueryResult::Groups(list)) => list.groups.into_keys().map(|group| group.topic).collect(),
            Some(_) | None => Vec::new(),
        }
    }
}
