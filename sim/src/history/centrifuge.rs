//! What a subscriber with one of Centrifugo's SDKs observes. It sees positions, but neither partitions nor
//! the reasons of most gaps. `oracles/centrifuge.rs` turns these events into those of any other subscriber.

use super::PublishId;
use multibeam_wire::Position;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChannelEvent {
    /// The first reply to a subscribe. Messages begin after this position.
    Began(Position),
    Received(Received),
    /// The application was told that a recovery has failed, and the SDK has moved from one position to the
    /// other.
    RecoveryFailed {
        from: Position,
        to: Position,
    },
    /// A reply has moved the position of the SDK, and the application was told of no loss.
    Moved(Position),
    /// A page of history, the oldest message first. `since` is the position after which it has to begin, if
    /// the client has named one.
    Page {
        since: Option<Position>,
        messages: Vec<Received>,
    },
    /// A request for history has got the error that its position is lost.
    PageLost,
}

/// A publication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Received {
    pub position: Position,
    /// `None` if no publisher of the plan sent this body.
    pub publish: Option<PublishId>,
    /// If it has the tag `$gap`: the position of the client before it.
    pub gap_from: Option<Position>,
}
