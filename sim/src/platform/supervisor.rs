//! The service manager of a simulated node. It restarts nothing, because no fault may make a node report that
//! it is stuck.

use multibeam_node::platform::{Liveness, Supervisor};
use std::sync::OnceLock;
use std::time::Duration;

#[derive(Debug, Default)]
pub struct SimSupervisor {
    stuck: OnceLock<String>,
}

impl SimSupervisor {
    /// The reason, if the node has ever reported that it is stuck.
    pub fn stuck(&self) -> Option<&str> {
        self.stuck.get().map(String::as_str)
    }
}

impl Supervisor for SimSupervisor {
    fn timeout(&self) -> Option<Duration> {
        None
    }

    fn report(&self, liveness: Liveness<'_>) {
        if let Liveness::Stuck(reason) = liveness {
            self.stuck.get_or_init(|| reason.to_owned());
        }
    }
}
