//! Close reasons of client connections: their metric labels, and whether unsent output may be dropped.

use multibeam_wire::CloseCode;

/// Why a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// The node closed it and sent the code in BYE.
    Numbered(CloseCode),
    /// The peer closed its sending half, and all its requests were answered.
    PeerEnded,
    /// The connection was reset or timed out.
    PeerReset,
    /// The socket could not be registered with epoll.
    RegisterFailed,
}

const UNNUMBERED: [CloseReason; 3] =
    [CloseReason::PeerEnded, CloseReason::PeerReset, CloseReason::RegisterFailed];
const COUNT: usize = CloseCode::ALL.len() + UNNUMBERED.len();

const fn all() -> [CloseReason; COUNT] {
    let mut all = [CloseReason::PeerEnded; COUNT];
    let mut at = 0;
    while at < COUNT {
        all[at] = if at < CloseCode::ALL.len() {
            CloseReason::Numbered(CloseCode::ALL[at])
        } else {
            UNNUMBERED[at - CloseCode::ALL.len()]
        };
        at += 1;
    }
    all
}

impl CloseReason {
    /// All reasons, in the order of [`CloseReason::index`].
    pub const ALL: &[Self] = &all();

    /// The value of the metric label `reason`.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Numbered(code) => code.label(),
            Self::PeerEnded => "PEER_ENDED",
            Self::PeerReset => "PEER_RESET",
            Self::RegisterFailed => "REGISTER_FAILED",
        }
    }

    /// Index in [`CloseReason::ALL`].
    #[must_use]
    pub const fn index(self) -> usize {
        let unnumbered = CloseCode::ALL.len();
        match self {
            Self::Numbered(code) => code.index(),
            Self::PeerEnded => unnumbered,
            Self::PeerReset => unnumbered + 1,
            Self::RegisterFailed => unnumbered + 2,
        }
    }

    /// Whether the connection may be closed with unsent output before the linger time is over. True where the
    /// socket can't send any more.
    #[must_use]
    pub const fn may_lose_output(self) -> bool {
        match self {
            Self::Numbered(_) | Self::PeerEnded => false,
            Self::PeerReset | Self::RegisterFailed => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indexes_match_the_order_of_all() {
        for (at, reason) in CloseReason::ALL.iter().enumerate() {
            assert_eq!(reason.index(), at, "{reason:?}");
        }
    }
}
