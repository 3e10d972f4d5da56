//! [`SessionEvent`]: what a connection is told about its session.

use multibeam_wire::ErrorCode;

/// The state that an earlier connection has left in the owned value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Resumed {
    pub(super) state: Vec<u8>,
    /// False if the client may have got packets that the state does not list, as after the failure of a node.
    pub(super) is_exact: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SessionEvent {
    /// The connection owns its session.
    Claimed {
        /// The same number for all connections of the session.
        first_claim: u64,
        /// A higher number for each later connection of the session.
        resumes: u64,
        /// `None` for a new session.
        resumed: Option<Resumed>,
    },
    /// The new session has replaced one with this state.
    Discarded(Vec<u8>),
    /// The client id of a transient session may have an owned value from an earlier connection, which has to
    /// be claimed.
    NeedsRecord,
    /// The state with this version is stored.
    Saved(u32),
    /// Another connection wants or has the session.
    TakenOver,
    /// The owned value has changed. Another connection has it, or the cluster has closed the session or has
    /// lost it.
    Lost,
    /// There is no capacity for the owned value.
    Refused(ErrorCode),
}
