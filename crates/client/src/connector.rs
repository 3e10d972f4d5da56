//! Opening of connections: plain TCP, and a trait for other transports such as TLS.

use std::future::Future;
use std::io;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// Opens connections for a client. The feature `tls` adds one for TLS; tests implement it for a transport in
/// memory.
pub trait Connector: Send + Sync + 'static {
    /// The byte stream of a connection.
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    /// Opens a connection to `server`, one of [`crate::Config::servers`] or an address named by the cluster.
    /// The client drops the future after [`crate::Config::connect_timeout`].
    ///
    /// # Errors
    /// Any I/O error. The client reports it in its [status](crate::Client::status) and tries again later.
    fn connect(&self, server: &str) -> impl Future<Output = io::Result<Self::Stream>> + Send;
}

/// Connects over TCP with Nagle's algorithm disabled; `server` is `host:port`.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpConnector;

impl Connector for TcpConnector {
    type Stream = TcpStream;

    async fn connect(&self, server: &str) -> io::Result<TcpStream> {
        let stream = TcpStream::connect(server).await?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}
