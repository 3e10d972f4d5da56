//! Leases (R7): permission to act as leader, given by a majority of the voters for a short time.

mod basis;
mod grantor;
mod holder;

pub(crate) use basis::GrantBasis;
pub use grantor::{DamagedFences, FenceRequest, FenceTarget, FenceVote, Grantor};
pub use holder::LeaseHolder;
