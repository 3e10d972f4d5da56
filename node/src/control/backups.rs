//! [`Backups`]: reads the parts of a backup of the whole cluster. What this node does not store comes from
//! the other members.

use crate::control::base::Base;
use crate::control::logs::StoredLogs;
use crate::control::requests;
use crate::platform::Platform;
use multibeam_cluster::metadata::{ClusterMetadata, PartitionRecord};
use multibeam_model::Replica;
use multibeam_model::class::PartitionId;
use multibeam_model::store::DiskState;
use multibeam_store::backup::{Cursor, Manifest, Page, frame};
use multibeam_store::{ExportError, MessageStore, StorageError};
use multibeam_wire::link::NodeId;
use multibeam_wire::{Offset, Position};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Mutex, oneshot};

/// Time for another member to send a page. A command waits long enough for three replicas to be tried.
const PAGE_MAX: Duration = Duration::from_millis(4500);

/// A store learns of a commit with its next write. A tail that is still uncommitted after this time is taken
/// as never acknowledged.
const COMMITS_WAIT_MAX: Duration = Duration::from_secs(8);
const COMMITS_INTERVAL: Duration = Duration::from_millis(250);

/// The frame of a page.
pub(super) type PageResult = Result<Vec<u8>, UnreadablePage>;

/// None of the in-sync replicas of a partition has provided a page.
#[derive(Debug, thiserror::Error)]
#[error("can't read partition {}: {cause}", multibeam_wire::PartitionId(partition.number()))]
pub struct UnreadablePage {
    partition: PartitionId,
    /// That of the last replica that has answered.
    cause: PageError,
}

#[derive(Debug, thiserror::Error)]
enum PageError {
    #[error("no in-sync replica has answered")]
    NoAnswer,
    #[error("{}", describe(.0))]
    Own(ExportError),
    /// Another member has sent the text of its own error.
    #[error("{0}")]
    OfPeer(String),
}

/// What the stores of a partition's in-sync replicas have.
struct Extent {
    commit: Position,
    /// All of them have the entries up to here, so those may have been acknowledged.
    synced: Offset,
}

pub(super) struct Backups<P: Platform> {
    base: Rc<Base<P>>,
    logs: Rc<StoredLogs<P>>,
    messages: Weak<MessageStore>,
    /// It is locked while a page is read, which bounds the memory and the threads of backups.
    reading: Arc<Mutex<()>>,
}

impl<P: Platform> Backups<P> {
    pub(super) fn new(base: &Rc<Base<P>>, logs: &Rc<StoredLogs<P>>, messages: Weak<MessageStore>) -> Self {
        Self { base: Rc::clone(base), logs: Rc::clone(logs), messages, reading: Arc::default() }
    }

    /// Begins a backup. Returns `None` if this node has not joined a cluster yet. The manifest has the
    /// metadata, and the position up to which each partition on disk has to be read. It leaves out partitions
    /// of which no in-sync replica answers. Waiting for commits can take [`COMMITS_WAIT_MAX`].
    pub(super) async fn manifest(&self) -> Option<Manifest> {
        // A replica that becomes in sync later may still have been copying when it answered.
        let metadata = self.base.metadata();
        let at_start = self.extents(&metadata).await;
        let mut commits: BTreeMap<_, _> = at_start.iter().map(|(id, extent)| (*id, extent.commit)).collect();
        let deadline = self.base.now() + COMMITS_WAIT_MAX;
        // A message that all in-sync replicas have synced may have been acknowledged already, so the backup
        // has to wait until their stores know that it is committed.
        while commits.iter().any(|(id, commit)| commit.offset < at_start[id].synced)
            && self.base.now() < deadline
        {
            self.base.platform.sleep(COMMITS_INTERVAL).await;
            for (id, extent) in self.extents(&metadata).await {
                commits.entry(id).and_modify(|commit| *commit = extent.commit.max(*commit));
            }
        }
        let ancestors = commits.keys().map(|id| (*id, metadata.records()[id].ancestors.clone()));
        Some(Manifest {
            ancestors: ancestors.filter(|(_, ancestors)| ancestors.parent().is_some()).collect(),
            metadata: metadata.backup(self.base.own().cluster)?,
            classes: metadata.classes()?.without_plan(),
            partitions: commits.into_iter().collect(),
        })
    }

    /// How far the partitions on disk go, if one of their in-sync replicas answers.
    async fn extents(&self, metadata: &ClusterMetadata) -> BTreeMap<PartitionId, Extent> {
        let logs = self.logs.of_members().await;
        let extent_of = |(id, record): (&PartitionId, &PartitionRecord)| {
            let log_at = |replica: &Replica| match logs.get(&replica.node)?.get(id) {
                // The node has answered and has no log for this partition, which counts as an empty one.
                None => Some((Offset(0), Offset(0))),
                Some(log) => (log.generation == record.generation).then_some((log.commit, log.end)),
            };
            let answers =
                || record.in_sync.iter().filter(|replica| metadata.is_current(replica)).filter_map(log_at);
            let offset = answers().map(|(commit, _)| commit).max()?;
            let synced = answers().map(|(_, end)| end).min()?;
            Some((*id, Extent { commit: Position { generation: record.generation, offset }, synced }))
        };
        metadata.records().iter().filter(|(id, _)| metadata.is_on_disk(**id)).filter_map(extent_of).collect()
    }

    /// Reads a page from the first in-sync replica that has it, beginning with this node.
    pub(super) async fn page(&self, cursor: &Cursor) -> PageResult {
        let metadata = self.base.metadata();
        // The partition may have ended with the switch, and then has no replica that could say so.
        if metadata.classes().is_some_and(|classes| classes.version() > cursor.classes_version) {
            return Ok(frame(&Page::after_switch()));
        }
        // The partition had no committed message when the backup began.
        if cursor.end == Offset(0) {
            return Ok(frame(&Page::default()));
        }
        let own = self.base.own().node;
        let in_sync =
            metadata.records().get(&cursor.partition).into_iter().flat_map(|record| &record.in_sync);
        let mut nodes: Vec<NodeId> = in_sync.map(|replica| replica.node).collect();
        let may_hang =
            |node| metadata.members().get(&node).is_none_or(|member| member.disk_state == DiskState::Hanging);
        // This node comes first, which saves the network, unless its disk hangs.
        nodes.sort_by_key(|node| (may_hang(*node), *node != own));
        let mut cause = PageError::NoAnswer;
        for node in nodes {
            let answer = if node == own {
                self.own_page(cursor.clone()).await
            } else {
                self.page_of(node, cursor).await
            };
            match answer {
                Some(Ok(frame)) => return Ok(frame),
                Some(Err(error)) => cause = error,
                None => {}
            }
        }
        Err(UnreadablePage { partition: cursor.partition, cause })
    }

    /// Reads a page from the store of this node, on another thread. Returns `None` if the node is stopping.
    async fn own_page(&self, cursor: Cursor) -> Option<Result<Vec<u8>, PageError>> {
        let reading = Arc::clone(&self.reading).lock_owned().await;
        let store = self.messages.upgrade()?;
        let (done, result) = oneshot::channel();
        self.base.platform.background().spawn(Box::new(move || {
            // The request may have timed out.
            let _ = done.send(store.export(&cursor).map(|page| frame(&page)).map_err(PageError::Own));
            drop(reading);
        }));
        result.await.ok()
    }

    /// Requests a page from another node. Returns `None` if that is not a member, does not answer in time, or
    /// is stopping. The last byte of its answer is 1 after a frame, and 0 after the text of an error.
    async fn page_of(&self, node: NodeId, cursor: &Cursor) -> Option<Result<Vec<u8>, PageError>> {
        let disk = self.base.metadata().members().get(&node)?.disk;
        let answer =
            self.base.request(disk, requests::BACKUP_PAGE, requests::encode(cursor), PAGE_MAX).await?;
        // The frame is not decoded here, because this thread also sends the heartbeats.
        match answer.split_last()? {
            (1, frame) => Some(Ok(frame.to_vec())),
            (_, reason) => Some(Err(PageError::OfPeer(String::from_utf8_lossy(reason).into_owned()))),
        }
    }

    /// Reads a page for another node's [`requests::BACKUP_PAGE`], and encodes it for [`Backups::page_of`].
    /// The answer is empty if this node is stopping.
    pub(super) async fn answer(&self, cursor: Cursor) -> Vec<u8> {
        match self.own_page(cursor).await {
            Some(Ok(frame)) => [&frame[..], &[1]].concat(),
            Some(Err(error)) => [error.to_string().as_bytes(), &[0]].concat(),
            None => Vec::new(),
        }
    }
}

fn describe(error: &ExportError) -> String {
    let is_damaged = matches!(error, ExportError::Failed(StorageError::Damaged(_)));
    let advice =
        if is_damaged { "; the node is about to stop, and then needs 'multibeam salvage'" } else { "" };
    format!("{error}{advice}")
}
