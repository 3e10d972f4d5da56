//! [`Floor`]: the minimum retention of a class on disk, which its topics keep however full the disk is (F4).
//!
//! A filling disk shortens the largest topics down to that minimum, and then refuses publishes.

use super::{ALL_MESSAGES, Class, RETAIN_BYTES_MAX, Retention, Storage};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// [`Floor::LastMessages`] keeps this many messages of a topic, within [`RETAIN_BYTES_MAX`].
pub const FLOOR_MESSAGES: u32 = 1000;

/// [`Floor::Newest`] keeps this many bytes of a topic, for this long.
pub const FLOOR_BYTES: u32 = 16 << 10;
pub const FLOOR_AGE: Duration = Duration::from_hours(24);

/// What a class on disk does when the disk fills.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WhenFull {
    /// It keeps what it has promised, and publishes are refused.
    #[default]
    Refuse,
    /// Its largest topics lose their oldest messages.
    Shorten,
}

impl WhenFull {
    /// Its name in the configuration file and in output.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Refuse => "refuse",
            Self::Shorten => "shorten",
        }
    }

    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// See the module's documentation. Bursts and last values are always kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Floor {
    /// All that the limits of the class allow.
    #[default]
    Limits,
    /// The last [`FLOOR_MESSAGES`] of each topic.
    LastMessages,
    /// The newest [`FLOOR_BYTES`] of each topic, for [`FLOOR_AGE`]. Such a class also frees messages with
    /// QoS 0 after their burst, as a class in memory does (F1).
    Newest,
}

impl Class {
    #[must_use]
    pub const fn floor(&self) -> Floor {
        match self.when_full {
            WhenFull::Shorten => Floor::Newest,
            WhenFull::Refuse if self.retain.messages == ALL_MESSAGES => Floor::LastMessages,
            WhenFull::Refuse => Floor::Limits,
        }
    }

    /// The limits that are left of its own on a full disk.
    pub(super) fn promised(&self) -> Retention {
        let Retention { bytes, age, .. } = self.retain;
        match self.floor() {
            Floor::Limits => self.retain,
            Floor::LastMessages => {
                Retention { messages: FLOOR_MESSAGES, bytes: bytes.min(RETAIN_BYTES_MAX), ..self.retain }
            }
            Floor::Newest => Retention {
                // No more messages fit into these bytes.
                messages: self.retain.messages.min(FLOOR_MESSAGES),
                bytes: bytes.min(FLOOR_BYTES),
                age: Some(age.map_or(FLOOR_AGE, |age| age.min(FLOOR_AGE))),
                ..self.retain
            },
        }
    }

    /// Whether it is on disk, and refuses publishes before it shortens what it has promised.
    #[must_use]
    pub fn refuses_when_full(&self) -> bool {
        self.storage == Storage::Disk && self.when_full == WhenFull::Refuse
    }
}
