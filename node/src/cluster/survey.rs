//! Asks all members of the cluster a question about their clients, and merges their answers.

use super::{Cluster, requests};
use crate::platform::Platform;
use multibeam_proto::{Finding, NodeId, Question};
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
        let _turn = self.inner.surveys.acquire().await;
        let (metadata, own) = (self.metadata(), self.own().node);
        let (answer, mut answers) = mpsc::channel(metadata.members().len() + 1);
        for (&node, member) in metadata.members().iter().filter(|(node, _)| **node != own) {
            let (cluster, answer, disk, bytes) =
                (self.clone(), answer.clone(), member.disk, requests::encode(question));
            self.inner.platform.spawn(async move {
                let bytes = cluster.request(disk, requests::QUESTION, bytes, ANSWER_MAX).await;
                let _ = answer.try_send((node, bytes));
            });
        }
        drop(answer);
        let mut survey = Survey::default();
        let mut add = |node, finding: Option<Finding>| match (finding, &mut survey.finding) {
            (None, _) => survey.silent.push(node),
            (Some(finding), Some(merged)) => merged.merge(finding, question),
            (Some(finding), None) => survey.finding = Some(finding),
        };
        add(own, self.ask_shards(question.clone()).await);
        while let Some((node, bytes)) = answers.recv().await {
            add(node, bytes.and_then(|bytes| requests::decode(&bytes)));
        }
        survey
    }

    pub(super) async fn ask_shards(&self, question: Question) -> Option<Finding> {
        tokio::select! {
            biased;
            finding = self.inner.control.ask(question) => finding,
            () = self.inner.platform.sleep(ANSWER_MAX) => None,
        }
    }
}
