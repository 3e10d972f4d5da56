//! Asks all members of the cluster a question about their clients, and merges their answers.

use super::{Cluster, requests};
use crate::platform::Platform;
use multibeam_proto::{Finding, NodeId, Question};
use serde::de::DeserializeOwned;
use std::time::Duration;
use tokio::sync::mpsc;

/// Time for a node to answer. Its search through a million sessions takes a tenth of a second.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// Surveys that a node makes at a time; further ones wait. They share the requests of a link with the consensus.
pub(super) const SURVEYS_MAX: usize = 4;

#[derive(Debug, Default)]
pub struct Survey {
    /// `None` if no node has answered.
    pub finding: Option<Finding>,
    /// Members whose clients are missing from it.
    pub silent: Vec<NodeId>,
}

impl<P: Platform> Cluster<P> {
    pub async fn survey(&self, question: &Question) -> Survey {
        let own = self.ask_shards(question.clone());
        let mut survey = Survey::default();
        for (node, finding) in self.ask_members(requests::QUESTION, requests::encode(question), own).await {
            match (finding, &mut survey.finding) {
                (None, _) => survey.silent.push(node),
                (Some(finding), Some(merged)) => merged.merge(finding, question),
                (Some(finding), None) => survey.finding = Some(finding),
            }
        }
        survey
    }

    /// Sends a request to the other members. Returns the answer of each, that of this node first.
    pub(super) async fn ask_members<T: DeserializeOwned>(
        &self,
        kind: u16,
        request: Vec<u8>,
        own_answer: impl Future<Output = Option<T>>,
    ) -> Vec<(NodeId, Option<T>)> {
        let _turn = self.inner.surveys.acquire().await;
        let (metadata, own) = (self.metadata(), self.own().node);
        let (answer, mut answers) = mpsc::channel(metadata.members().len() + 1);
        for (&node, member) in metadata.members().iter().filter(|(node, _)| **node != own) {
            let (cluster, answer, disk, bytes) = (self.clone(), answer.clone(), member.disk, request.clone());
            self.inner.platform.spawn(async move {
                let bytes = cluster.request(disk, kind, bytes, ANSWER_MAX).await;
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

    pub(super) async fn ask_shards(&self, question: Question) -> Option<Finding> {
        self.inner.platform.timeout(ANSWER_MAX, self.inner.control.ask(question)).await?
    }
}
