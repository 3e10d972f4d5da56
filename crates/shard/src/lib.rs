//! One thread of the data plane: the protocols, the life of a connection, and the order of a turn.
//!
//! **Owns** the [`Shard`], which is the state machine that an event loop feeds with bytes, commands and the
//! time.
//! **May use** `model`, `replication` and `broker`. **Begin with** the contract in `shard.rs`.
//!
//! It does no I/O. Time and random seeds are arguments, and no result depends on the iteration order of a
//! hash map.
//!
//! | module | what it decides |
//! | --- | --- |
//! | `driver` | time-outs, the expiry of a token, when a client leaves, the order of output, closes for slowness |
//! | `protocols` | how each of `native`, `mqtt`, `sse`, `centrifuge` and `http` maps to the broker; MQTT's sessions and wills |
//! | `shard` | the steps of a turn, and which owner gets an input |
//! | `footprint` | nothing; the sizes of the state, for the figures in the documents |

#![forbid(unsafe_code)]

mod driver;
mod footprint;
mod protocols;
mod shard;

pub use driver::Needs;
pub use driver::protocol::{CloseFrame, Received};
pub use driver::writer::{Boundary, FrameRange, Output, Splice, Staging};
pub use footprint::{Footprint, footprint};
pub use protocols::mqtt::{SESSION_SAVE_DELAY, session_topic};
pub use protocols::native::Staged;
pub use protocols::sse::StreamRules;
pub use shard::{Memory, Shard};
