//! [`StoredLogs`]: asks the members how far their logs on disk go, to find the best copy of a partition or the progress of a drain.

use crate::control::queries::Queries;
use crate::control::requests;
use crate::platform::Platform;
use multibeam_proto::cluster::MemberLogs;
use multibeam_proto::store::LogExtents;
use multibeam_store::MessageStore;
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
}
