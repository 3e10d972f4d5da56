//! Acts on what peers know about this node ([`RollbackCheck`]), and stores the numbers of durable writes that
//! they report.
//!
//! Disk id and incarnation are fixed for the life of a process. To change them, the node notes that in its
//! store and starts again.

use crate::control::base::Base;
use crate::control::identity::{self, IdentityError};
use crate::control::lease::Lease;
use crate::control::requests;
use crate::peer::hex;
use crate::platform::Platform;
use multibeam_cluster::{OwnState, RollbackCheck, WriteCounters};
use multibeam_consensus::{Store, StoreError};
use multibeam_wire::link::{ClusterId, Incarnation, LinkWelcome};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

/// Interval in which a voter stores what others have reported, so that it also knows it after a restart.
const STORE_INTERVAL: Duration = Duration::from_secs(1);

/// After each such write, a voter pauses this many times as long as the write took, so that these writes do
/// not delay Raft on a slow disk.
const PAUSE_PER_WRITE: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// Why a node takes no part in its cluster any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Withdrawal {
    Restart,
    /// The cluster was recovered as this one.
    Superseded(ClusterId),
}

/// Whether this node may still take part in its cluster, and what it knows about the disks of the others.
pub(super) struct OwnRollbackCheck<P: Platform> {
    base: Rc<Base<P>>,
    lease: Rc<Lease<P>>,
    write_counters: RefCell<WriteCounters>,
    withdrawal: Cell<Option<Withdrawal>>,
    /// The highest feature level that this node has seen in the metadata.
    feature_level: Cell<u16>,
}

impl<P: Platform> OwnRollbackCheck<P> {
    /// Reads what earlier processes have stored. If one has learned that the cluster was recovered without
    /// this node, the agent gives up its lease for good.
    pub(super) fn load(base: &Rc<Base<P>>, lease: &Rc<Lease<P>>) -> Result<Self, IdentityError> {
        let stored = base.store.property(identity::WRITE_COUNTERS)?;
        let write_counters = stored.and_then(|bytes| requests::decode(&bytes)).unwrap_or_default();
        let successor = identity::superseded_by(&base.store)?;
        if let Some(cluster) = successor {
            base.agent.borrow_mut().sign_off();
            tracing::error!(node = %base.id(), "{}", superseded(cluster));
        }
        Ok(Self {
            base: Rc::clone(base),
            lease: Rc::clone(lease),
            write_counters: RefCell::new(write_counters),
            withdrawal: Cell::new(successor.map(Withdrawal::Superseded)),
            feature_level: Cell::new(identity::stored_feature_level(&base.store)?),
        })
    }

    /// Saves the write counters whenever they have changed, if this node is a voter. They have the highest
    /// number of disk writes that each peer has reported. A peer that later has fewer was rolled back to an
    /// earlier state of its disk, and saving the numbers lets this node notice that even after its own
    /// restart.
    ///
    /// Runs as long as the node, and stops the node if a write fails.
    pub(super) async fn store_write_counters(self: Rc<Self>) {
        let mut stored = self.write_counters.borrow().clone();
        loop {
            self.base
                .platform
                .sleep(self.base.now().next_multiple(STORE_INTERVAL).since(self.base.now()))
                .await;
            if !self.is_voter() || *self.write_counters.borrow() == stored {
                continue;
            }
            stored.clone_from(&self.write_counters.borrow());
            let bytes = requests::encode(&stored);
            // A hint takes only one sync. Damage to the file can undo it without notice, so no guarantee may
            // depend on it.
            let put = move |store: &Store| store.put_hint(identity::WRITE_COUNTERS, &bytes);
            let began = self.base.now();
            if let Err(error) = self.base.store.in_background(put).await {
                return self.base.fail(error.to_string());
            }
            self.base.platform.sleep((self.base.now().since(began) * PAUSE_PER_WRITE).min(PAUSE_MAX)).await;
        }
    }

    /// Whether this node is a voter according to its own log.
    fn is_voter(&self) -> bool {
        let agent = self.base.agent.borrow();
        agent.raft_state().voters.contains(agent.node_identity().disk)
    }

    /// Acts on the LINK_WELCOME of the node at `address`. Returns whether the connection may go on. If the
    /// node withdraws, this calls `process_outputs`, so that it gives up its lease before it writes to its
    /// store.
    pub(super) fn handle_welcome(
        &self,
        welcome: &LinkWelcome,
        address: &str,
        process_outputs: impl FnOnce(),
    ) -> Result<bool, StoreError> {
        if self.is_withdrawn() {
            return Ok(false);
        }
        let store = &self.base.store;
        let node = self.base.id();
        let peer = hex(welcome.identity.node.0);
        match self.rollback_check(welcome, address) {
            RollbackCheck::Unchanged => return Ok(true),
            RollbackCheck::RolledBack => {
                tracing::warn!(
                    %node,
                    %peer,
                    writes = store.writes(),
                    reported_writes = welcome.dialler.disk_writes,
                    "the data directory was rolled back to an earlier state, for example by restoring a \
                     disk snapshot, so its votes can't be trusted; this node clears it, restarts and \
                     rejoins by itself"
                );
                self.restart(process_outputs, || identity::give_up_disk(store, welcome.identity.cluster))?;
            }
            // The cluster remembers this node with another disk, and with an incarnation that is at least as
            // high as the present one.
            RollbackCheck::IncarnationTooLow(highest) => self.restart_above(highest, process_outputs)?,
            // The cluster was recovered with this node, which keeps its messages. The connection still ends,
            // because its handshake has named the old cluster id.
            RollbackCheck::Survivor(cluster) => {
                identity::store_recovered(store, cluster)?;
                self.base.enter_cluster(cluster);
                let cluster = format!("{:032x}", cluster.0);
                tracing::info!(%node, %peer, %cluster, "joined the recovered cluster");
            }
            // The cluster was recovered without this node, which has no vote. It restarts with an empty
            // consensus store and a new disk id.
            RollbackCheck::LeftOut(cluster) => {
                tracing::info!(
                    %node,
                    %peer,
                    "the cluster was recovered from a lost quorum; this node restarts to join it"
                );
                self.restart(process_outputs, || identity::give_up_disk(store, cluster))?;
            }
            // The cluster was recovered without this voter. Its disk may have changes that the recovered
            // cluster lacks, so only an operator may give it up.
            RollbackCheck::Superseded(cluster) => {
                self.withdraw(Withdrawal::Superseded(cluster), process_outputs);
                identity::store_superseded(store, cluster)?;
                tracing::error!(%node, %peer, "{}", superseded(cluster));
            }
        }
        Ok(false)
    }

    /// What the LINK_WELCOME from `address` means for this node. One from an untrusted peer changes nothing.
    fn rollback_check(&self, welcome: &LinkWelcome, address: &str) -> RollbackCheck {
        let agent = self.base.agent.borrow();
        let metadata = agent.metadata();
        // Without TLS, any process can have itself dialled.
        let is_trusted = self.base.links.tls().is_some()
            || self.base.settings.names(address)
            || metadata.members().values().any(|member| member.address == address);
        let own = OwnState {
            identity: &agent.handshake_identity(),
            metadata,
            disk_writes: self.base.store.writes(),
            is_voter: self.is_voter(),
            has_lease: self.lease.until() > self.base.now(),
        };
        if is_trusted { RollbackCheck::of(&own, welcome) } else { RollbackCheck::Unchanged }
    }

    /// Acts on a new epoch of the metadata: notes its feature level, and restarts the node if the metadata
    /// has an incarnation that keeps this process from joining. A LINK_WELCOME does not always show that,
    /// because the join of an earlier process may be committed later. `process_outputs` is called only before
    /// a restart.
    pub(super) fn handle_metadata(&self, process_outputs: impl FnOnce()) {
        self.handle_feature_level(self.base.metadata().feature_level());
        let own = self.base.agent.borrow().handshake_identity();
        let highest = RollbackCheck::blocking_incarnation(&own, &self.base.metadata());
        if let Some(highest) = highest.filter(|_| !self.is_withdrawn()) {
            // An error has stopped the node already.
            _ = self.restart_above(highest, process_outputs);
        }
    }

    /// Notes a higher feature level in the store, so that older versions refuse the data directory. A level
    /// that this version does not support is only logged.
    fn handle_feature_level(&self, level: u16) {
        if level <= self.feature_level.get() {
            return;
        }
        self.feature_level.set(level);
        let node = self.base.id();
        if level > self.base.settings.times.feature_level {
            return tracing::error!(
                %node,
                feature_level = level,
                "the cluster uses a higher feature level than this version supports, so this node can't \
                 join; upgrade it"
            );
        }
        tracing::info!(%node, feature_level = level, "the feature level has risen");
        let base = Rc::clone(&self.base);
        self.base.platform.spawn(async move {
            let put = move |store: &Store| store.put_hint(identity::USED_LEVEL, &level.to_be_bytes());
            if let Err(error) = base.store.in_background(put).await {
                base.fail(error.to_string());
            }
        });
    }

    /// Restarts the node with an incarnation above `highest`.
    fn restart_above(&self, highest: Incarnation, process_outputs: impl FnOnce()) -> Result<(), StoreError> {
        tracing::warn!(
            node = %self.base.id(),
            highest = highest.0,
            "the cluster remembers a later start of this node with another data directory, so this \
             machine's clock is or was wrong; this node restarts with a higher incarnation number; \
             check the clock"
        );
        self.restart(process_outputs, || identity::skip_incarnations(&self.base.store, highest))
    }

    /// Ends this process after `prepare` has noted in the store how the next one differs.
    fn restart(
        &self,
        process_outputs: impl FnOnce(),
        prepare: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        self.withdraw(Withdrawal::Restart, process_outputs);
        if let Err(error) = prepare() {
            // A restart without the note would only repeat this, so the node stops with the error instead.
            self.withdrawal.set(None);
            self.base.fail(error.to_string());
            return Err(error);
        }
        // This stops the node without an error in the log. `wants_restart` then makes it start again.
        self.base.failure.set_with(String::new);
        Ok(())
    }

    /// Takes this process out of its cluster: it gives up its lease for good, and closes its control
    /// connections. `process_outputs` passes the end of the lease on to the shards.
    fn withdraw(&self, withdrawal: Withdrawal, process_outputs: impl FnOnce()) {
        self.withdrawal.set(Some(withdrawal));
        self.base.agent.borrow_mut().sign_off();
        self.base.links.table.borrow().close_all();
        process_outputs();
    }

    /// Whether the node has to start again once it has stopped.
    pub(super) fn wants_restart(&self) -> bool {
        self.withdrawal.get() == Some(Withdrawal::Restart)
    }

    /// Why the node waits for an operator, if its cluster was recovered without it.
    pub(super) fn superseded(&self) -> Option<String> {
        match self.withdrawal.get()? {
            Withdrawal::Superseded(cluster) => Some(superseded(cluster)),
            Withdrawal::Restart => None,
        }
    }

    /// Whether this node has given up its lease and accepts no more links.
    pub(super) fn is_withdrawn(&self) -> bool {
        self.withdrawal.get().is_some()
    }

    /// The numbers of durable writes that other nodes have reported. The links keep them current.
    pub(super) const fn write_counters(&self) -> &RefCell<WriteCounters> {
        &self.write_counters
    }
}

fn superseded(cluster: ClusterId) -> String {
    format!(
        "The cluster was recovered without this node and now has the id {:032x}, so this node no longer \
         serves clients. To rejoin, stop it, empty its data directory, and start it again.",
        cluster.0
    )
}
