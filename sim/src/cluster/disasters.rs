//! The operator who recovers a lost quorum, and what users expect of the metadata whatever happens to clocks and disks:
//! revocations hold and cover the right tokens, a survivor keeps its messages, no epoch lies in the future, and a disk
//! that went back does not return.

use crate::platform::SimPlatform;
use crate::world::World;
use multibeam_node::control::{Cluster, RecoverError, RecoverOptions};
use multibeam_testkit::core::NotRecoverable;
use multibeam_testkit::core::Replica;
use multibeam_testkit::core::metadata::ClusterMetadata;
use multibeam_token::Policy;
use multibeam_wire::link::{DiskId, Incarnation};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

/// The true wall clock at the start of a run, in seconds since 1970.
pub(crate) const START_S: u64 = 1_700_000_000;

/// How far the agreed time may be off: clocks that count as equal, and those of nodes that are down, which drift.
const TIME_ERROR_MS: u64 = 6_000;

/// A batch that was proposed this long after the backup is certainly not in it.
const DECIDED_MS: u64 = 50;

/// Interval of the operator's attempts.
const RETRY: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub struct Disasters {
    /// The files of each node; empty without a backup.
    pub(crate) backup: RefCell<Vec<[Vec<u8>; 3]>>,
    pub(crate) backup_ms: Cell<u64>,
    /// The disk of a voter that has forgotten something, and the last process that had it whole.
    rolled_back: Cell<Option<(DiskId, Incarnation)>>,
    /// The metadata has gone back to that of the backup, and the oracles have not noticed yet.
    pub(crate) is_rewound: Cell<bool>,
    /// An operator has restored all volumes, and marked them.
    pub(crate) has_restored_all: Cell<bool>,
    /// An operator has asked for a recovery from a lost quorum.
    pub(super) is_recovery_requested: Cell<bool>,
    /// When the operator asked for each revocation.
    revoked_ms: RefCell<Vec<u64>>,
}

fn subject(number: usize) -> String {
    format!("thief-{number}")
}

impl Disasters {
    /// The disk of this voter is about to go back to the backup.
    pub(crate) fn note_rollback(&self, cluster: &Cluster<SimPlatform>) {
        let has_forgotten = cluster.metadata().epoch() > START_S * 1000 + self.backup_ms.get() + DECIDED_MS;
        if has_forgotten && !self.backup.borrow().is_empty() {
            self.rolled_back.set(Some((cluster.own().disk, cluster.own().incarnation)));
        }
    }

    /// Returns a new subject to revoke.
    pub(crate) fn next_revocation(&self, now_ms: u64) -> String {
        let mut revoked_ms = self.revoked_ms.borrow_mut();
        revoked_ms.push(now_ms);
        subject(revoked_ms.len())
    }
}

impl World {
    /// Checks the next metadata of the cluster.
    pub(super) fn check_disasters(&self, before: &ClusterMetadata, metadata: &ClusterMetadata, now_ms: u64) {
        let latest_ms = START_S * 1000 + now_ms + TIME_ERROR_MS;
        if metadata.epoch() > latest_ms {
            let ahead_s = (metadata.epoch() - latest_ms) / 1000;
            self.fail(
                "R13",
                format!("the epoch is {ahead_s} s in the future, so a restore would repeat generations"),
            );
        }
        if let Some((disk, last)) = self.disasters.rolled_back.get()
            && let Some(member) =
                metadata.members().values().find(|it| it.disk == disk && it.incarnation > last)
        {
            self.fail(
                "rollback",
                format!("{} has joined with a disk that has forgotten entries", member.address),
            );
        }
        // No run lasts as long as a token may.
        if before.revoked().iter().any(|revocation| !metadata.revoked().has(&revocation)) {
            self.fail("revocations", format!("epoch {} has forgotten a revocation", metadata.epoch()));
        }
        for (number, asked_ms) in (1..).zip(self.disasters.revoked_ms.borrow().iter()) {
            let subject = subject(number);
            // The clock of the issuer may be ahead.
            let refuses = |issued_ms| {
                metadata.revoked().issued_up_to_s(&subject)
                    >= Some(Policy::default().issued_up_to_s(issued_ms))
            };
            if refuses(0) && !refuses(START_S * 1000 + asked_ms - TIME_ERROR_MS) {
                self.fail(
                    "revocations",
                    format!("tokens that {subject} got before its revocation are still accepted"),
                );
            }
            if refuses(latest_ms + 1000) {
                self.fail(
                    "revocations",
                    format!("tokens that {subject} gets after its revocation are refused"),
                );
            }
        }
    }
}

/// Waits until the node is asked to recover the cluster, and does what the command says.
pub(crate) async fn recover(world: Rc<World>, node: usize, cluster: Cluster<SimPlatform>) {
    world.nodes[node].recovery.notified().await;
    world.disasters.is_recovery_requested.set(true);
    let before = loop {
        let before = cluster.metadata();
        match cluster.operator().recover(RecoverOptions::default()).await {
            Ok(_) => break before,
            Err(RecoverError::NotRecoverable(NotRecoverable::QuorumReachable)) => {
                tokio::time::sleep(RETRY).await
            }
            Err(RecoverError::NotRecoverable(NotRecoverable::BetterSurvivor(address))) => {
                let better = (0..world.nodes.len()).find(|other| world.link_address(*other) == address);
                if let Some(other) = better {
                    world.nodes[other].recovery.notify_one();
                }
                return;
            }
            Err(error) => return world.fail_command("recovery", error.to_string()),
        }
    };
    world.log(world.time_us() / 1000, &format!("{} has recovered the cluster", world.name(node)));
    while cluster.metadata().records().values().any(|record| record.leader.is_none()) {
        tokio::time::sleep(RETRY).await;
    }
    let own = cluster.own();
    let after = cluster.metadata();
    let own = Replica { node: own.node, incarnation: own.incarnation };
    for (id, record) in before.records().iter().filter(|(_, record)| record.in_sync.contains(&own)) {
        let Some(now) = after.records().get(id) else { continue };
        if now.generation == record.generation {
            world.fail("recovery", format!("{id:?} may use offsets of the lost nodes again"));
        }
        // An empty log on disk is not kept as a copy.
        let must_be_kept =
            !after.is_on_disk(*id) || world.replicas.borrow().has_messages(*id, record.generation);
        if must_be_kept && now.first_generation != record.first_generation {
            world.fail(
                "recovery",
                format!("{} had the messages of {id:?}, and they are lost", world.name(node)),
            );
        }
    }
}
