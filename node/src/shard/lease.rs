//! Lease cell: until when this node may act as leader. The cluster task writes it, every shard reads it.
//!
//! A shard reads it once per turn, before it commits ([`crate::shard::event_loop::Loop::release`]); a change
//! wakes no shard. [`multibeam_cluster::Agent`] decides about leases.

use multibeam_model::Time;
use multibeam_rings::Counter;
use std::sync::Arc;

/// End of the lease: microseconds of this node's monotonic clock.
///
/// One clone writes, and the others read. A reader may see an old value for a moment, and the value is not
/// ordered with other memory. After an extension, an old value only delays commits. If the lease is revoked
/// early, as at a sign-off or when newer voters are known, other nodes must still wait until its original
/// end, because a shard may not have seen the change.
#[derive(Clone, Debug)]
pub struct LeaseCell {
    ends: Arc<Ends>,
}

#[derive(Debug)]
struct Ends {
    lease: Counter,
    metadata: Counter,
}

impl LeaseCell {
    /// A lease that never ends, for a node without a cluster.
    #[must_use]
    pub fn unlimited() -> Self {
        Self::until_time(Time(u64::MAX))
    }

    #[must_use]
    pub fn none() -> Self {
        Self::until_time(Time(0))
    }

    fn until_time(until: Time) -> Self {
        let cell = Self { ends: Arc::new(Ends { lease: Counter::new(), metadata: Counter::new() }) };
        cell.set(until);
        cell.set_metadata_current_until(until);
        cell
    }

    /// Only one thread may call this.
    pub fn set(&self, until: Time) {
        self.ends.lease.set(until.0);
    }

    /// The first moment at which the lease does not hold.
    #[must_use]
    pub fn until(&self) -> Time {
        Time(self.ends.lease.load())
    }

    /// Only the thread that sets the lease may call this.
    pub fn set_metadata_current_until(&self, until: Time) {
        self.ends.metadata.set(until.0);
    }

    /// Until when the node accepts tokens (P13). A lease proves that the shards have the metadata of a
    /// majority of the voters, and so their revocations. The node relies on that until it counts as isolated,
    /// so that clients do not notice a short interruption.
    #[must_use]
    pub fn metadata_current_until(&self) -> Time {
        Time(self.ends.metadata.load())
    }

    #[must_use]
    pub fn holds(&self, now: Time) -> bool {
        now < self.until()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_ends_at_the_same_time_for_all_clones() {
        let (writer, reader) = {
            let cell = LeaseCell::none();
            (cell.clone(), cell)
        };
        assert!(!reader.holds(Time(0)));
        writer.set(Time(10));
        assert!(reader.holds(Time(9)));
        assert!(!reader.holds(Time(10)));
        writer.set(Time(0));
        assert!(!reader.holds(Time(0)));
        assert!(LeaseCell::unlimited().holds(Time(u64::MAX - 1)));
    }
}
