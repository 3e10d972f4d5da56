//! Asks all shards of this node a question, and merges their answers.

use super::{Control, MailboxTask, Request};
use crate::shard::kernel::Mailbox;
use multibeam_proto::{Command, Finding, Question};
use std::sync::Arc;
use tokio::sync::oneshot;

/// Open questions besides the probe of readiness, of which the admin server has one at a time.
const INQUIRIES_MAX: usize = 16;

#[derive(Debug)]
pub(crate) struct Inquiry {
    question: Arc<Question>,
    finding: Option<Finding>,
    answers: usize,
    reply: oneshot::Sender<Finding>,
}

impl Control {
    /// The answer of all shards; `None` if too many questions are open or the node stops. The caller needs a deadline.
    pub fn ask(&self, question: Question) -> impl Future<Output = Option<Finding>> + use<> {
        let (reply, replied) = oneshot::channel();
        let inquiry = Inquiry { question: Arc::new(question), finding: None, answers: 0, reply };
        let requests = self.requests.clone();
        async move {
            requests.try_send(Request::Inquiry(inquiry)).ok()?;
            replied.await.ok()
        }
    }
}

impl<M: Mailbox> MailboxTask<M> {
    pub(super) fn begin_inquiry(&mut self, inquiry: Inquiry) {
        self.inquiries.retain(|_, inquiry| !inquiry.reply.is_closed());
        if self.stopping || (self.inquiries.len() >= INQUIRIES_MAX && *inquiry.question != Question::Probe) {
            return;
        }
        self.inquiries_begun += 1;
        for shard in &mut self.shards {
            shard
                .unsent
                .retain(|unsent| !matches!(unsent, Command::Ask(id, _) if !self.inquiries.contains_key(id)));
            shard.unsent.push_back(Command::Ask(self.inquiries_begun, Arc::clone(&inquiry.question)));
        }
        self.inquiries.insert(self.inquiries_begun, inquiry);
    }

    pub(super) fn handle_answer(&mut self, id: u64, finding: Finding) {
        let Some(inquiry) = self.inquiries.get_mut(&id) else { return };
        match &mut inquiry.finding {
            Some(merged) => merged.merge(finding, &inquiry.question),
            None => inquiry.finding = Some(finding),
        }
        inquiry.answers += 1;
        if inquiry.answers == self.shards.len()
            && let Some(Inquiry { finding: Some(finding), reply, .. }) = self.inquiries.remove(&id)
        {
            let _ = reply.send(finding);
        }
    }
}
