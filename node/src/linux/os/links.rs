//! The Linux implementation of the link thread's platform.

use crate::linux::clock::Clock;
use crate::platform::LinkThread;
use multibeam_model::Time;
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;
use tokio::net::TcpStream;

#[derive(Clone, Copy, Debug)]
pub struct OsLinkThread {
    pub(super) clock: Clock,
}

impl LinkThread for OsLinkThread {
    type Stream = TcpStream;

    fn now(&self) -> Time {
        self.clock.now()
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    /// A socket of tokio belongs to the runtime in which it was created, so this creates another one for the
    /// same connection.
    fn adopt(&self, stream: &mut TcpStream) -> io::Result<()> {
        let descriptor = stream.as_fd().try_clone_to_owned()?;
        *stream = TcpStream::from_std(descriptor.into())?;
        // Messages are written in batches already.
        stream.set_nodelay(true)
    }
}
