//! Acts on what peers know about this node ([`Standing`]), and stores the numbers of durable writes that they report.
//!
//! Disk id and incarnation are fixed for the life of a process. To change them, the node notes that in its store and
//! starts again.

use super::identity::IdentityError;
use super::{Cluster, identity, requests};
use crate::peer::hex;
use crate::platform::Platform;
use multibeam_consensus::{Store, StoreError};
use multibeam_proto::cluster::{Agent, OwnState, Standing, Witness};
use multibeam_wire::link::{ClusterId, LinkWelcome};
use std::cell::{Cell, RefCell};
use std::time::Duration;

/// Interval in which a voter stores what others have reported, so that it also knows it after a restart.
const STORE_INTERVAL: Duration = Duration::from_secs(1);

/// After each such write, a voter pauses this many times as long as the write took, so that these writes do not delay
/// Raft on a slow disk.
const PAUSE_PER_WRITE: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// Why a node takes no part in its cluster any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Withdrawal {
    Restart,
    /// The cluster was recovered as this one.
    Superseded(ClusterId),
}

#[derive(Debug)]
pub(super) struct StandingState {
    pub(super) witness: RefCell<Witness>,
    pub(super) withdrawal: Cell<Option<Withdrawal>>,
}

impl StandingState {
    /// Signs `agent` off if an earlier process has learned that the cluster was recovered without this node.
    pub(super) fn load(store: &Store, agent: &mut Agent) -> Result<Self, IdentityError> {
        let stored = store.property(identity::WITNESS)?;
        let witness = stored.and_then(|bytes| requests::decode(&bytes)).unwrap_or_default();
        let successor = identity::superseded_by(store)?;
        if let Some(cluster) = successor {
            agent.sign_off();
            tracing::error!(node = %hex(agent.node_identity().node.0), "{}", superseded(cluster));
        }
        Ok(Self {
            witness: RefCell::new(witness),
            withdrawal: Cell::new(successor.map(Withdrawal::Superseded)),
        })
    }
}

impl<P: Platform> Cluster<P> {
    /// Runs as long as the node.
    pub(super) async fn store_witness(self) {
        let mut stored = self.inner.standing.witness.borrow().clone();
        loop {
            self.inner.platform.sleep(self.now().next_multiple(STORE_INTERVAL).since(self.now())).await;
            if !self.is_voter() || *self.inner.standing.witness.borrow() == stored {
                continue;
            }
            stored.clone_from(&self.inner.standing.witness.borrow());
            let bytes = requests::encode(&stored);
            let put = move |store: &Store| store.put_hint(identity::WITNESS, &bytes);
            let began = self.now();
            if let Err(error) = self.inner.store.in_background(put).await {
                return self.fail(error.to_string());
            }
            self.inner.platform.sleep((self.now().since(began) * PAUSE_PER_WRITE).min(PAUSE_MAX)).await;
        }
    }

    /// Whether this node is a voter according to its own log.
    pub(super) fn is_voter(&self) -> bool {
        let agent = self.inner.agent.borrow();
        agent.raft_state().voters.contains(agent.node_identity().disk)
    }

    /// Acts on the LINK_WELCOME of the node at `address`. Returns whether the connection may go on.
    pub(super) fn update_standing(&self, welcome: &LinkWelcome, address: &str) -> Result<bool, StoreError> {
        if self.inner.standing.withdrawal.get().is_some() {
            return Ok(false);
        }
        let (store, node, peer) = (&self.inner.store, self.id(), hex(welcome.identity.node.0));
        match self.standing(welcome, address) {
            Standing::Unchanged => return Ok(true),
            Standing::RolledBack => {
                tracing::warn!(
                    %node,
                    %peer,
                    writes = store.writes(),
                    reported_writes = welcome.dialler.disk_writes,
                    "the data directory was rolled back to an earlier state, for example by restoring a \
                     disk snapshot, so its votes can't be trusted; this node clears it, restarts and \
                     rejoins by itself"
                );
                self.restart(|| identity::give_up_disk(store, welcome.identity.cluster))?;
            }
            Standing::IncarnationTooLow(highest) => {
                tracing::warn!(
                    %node,
                    %peer,
                    highest = highest.0,
                    "the cluster remembers a later start of this node with another data directory, so this \
                     machine's clock is or was wrong; this node restarts with a higher incarnation number; \
                     check the clock"
                );
                self.restart(|| identity::skip_incarnations(store, highest))?;
            }
            Standing::Survivor(cluster) => {
                identity::store_recovered(store, cluster)?;
                self.joined(cluster);
                tracing::info!(%node, %peer, cluster = %format_args!("{:032x}", cluster.0), "joined the recovered cluster");
            }
            Standing::LeftOut(cluster) => {
                tracing::info!(
                    %node,
                    %peer,
                    "the cluster was recovered from a lost quorum; this node restarts to join it"
                );
                self.restart(|| identity::give_up_disk(store, cluster))?;
            }
            Standing::Superseded(cluster) => {
                self.withdraw(Withdrawal::Superseded(cluster));
                identity::store_superseded(store, cluster)?;
                tracing::error!(%node, %peer, "{}", superseded(cluster));
            }
        }
        Ok(false)
    }

    fn standing(&self, welcome: &LinkWelcome, address: &str) -> Standing {
        let agent = self.inner.agent.borrow();
        let metadata = agent.metadata();
        // Without TLS, any process can have itself dialled.
        let is_trusted = self.inner.links.tls().is_some()
            || self.inner.settings.names(address)
            || metadata.members().values().any(|member| member.address == address);
        let own = OwnState {
            identity: &agent.handshake_identity(),
            metadata,
            disk_writes: self.inner.store.writes(),
            is_voter: self.is_voter(),
            has_lease: self.lease_until() > self.now(),
        };
        if is_trusted { Standing::of(&own, welcome) } else { Standing::Unchanged }
    }

    /// Ends this process after `prepare` has noted in the store how the next one differs.
    fn restart(&self, prepare: impl FnOnce() -> Result<(), StoreError>) -> Result<(), StoreError> {
        self.withdraw(Withdrawal::Restart);
        if let Err(error) = prepare() {
            self.inner.standing.withdrawal.set(None);
            self.fail(error.to_string());
            return Err(error);
        }
        self.inner.failure.borrow_mut().get_or_insert_with(String::new);
        self.inner.failed.notify_one();
        Ok(())
    }

    fn withdraw(&self, withdrawal: Withdrawal) {
        self.inner.standing.withdrawal.set(Some(withdrawal));
        self.inner.agent.borrow_mut().sign_off();
        self.inner.links.table.borrow().close_all();
        self.process_outputs();
    }

    /// Whether the node has to start again once [`Cluster::failure`] has returned.
    #[must_use]
    pub fn wants_restart(&self) -> bool {
        self.inner.standing.withdrawal.get() == Some(Withdrawal::Restart)
    }

    /// Why the node waits for an operator, if its cluster was recovered without it.
    #[must_use]
    pub fn superseded(&self) -> Option<String> {
        match self.inner.standing.withdrawal.get()? {
            Withdrawal::Superseded(cluster) => Some(superseded(cluster)),
            Withdrawal::Restart => None,
        }
    }
}

fn superseded(cluster: ClusterId) -> String {
    format!(
        "The cluster was recovered without this node and now has the id {:032x}, so this node no longer \
         serves clients. To rejoin, stop it, empty its data directory, and start it again.",
        cluster.0
    )
}
