//! Listener of the admin server on the simulated network.

use std::io;
use std::net::SocketAddr;
use turmoil::net::{TcpListener, TcpStream};

pub struct SimAdminListener {
    listener: TcpListener,
    address: SocketAddr,
    has_tokens: bool,
}

impl SimAdminListener {
    pub(super) async fn bind(address: SocketAddr, has_tokens: bool) -> io::Result<Self> {
        let listener = TcpListener::bind(address).await?;
        let address = listener.local_addr()?;
        Ok(Self { listener, address, has_tokens })
    }
}

impl axum::serve::Listener for SimAdminListener {
    type Io = TcpStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TcpStream, SocketAddr) {
        loop {
            if let Ok((stream, peer)) = self.listener.accept().await {
                return (stream, super::proxy::apparent_address(self.has_tokens, peer));
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

impl multibeam_node::platform::HttpListener for SimAdminListener {
    fn adopt(self) -> io::Result<Self> {
        Ok(self)
    }

    fn adopt_stream(stream: TcpStream) -> io::Result<TcpStream> {
        Ok(stream)
    }

    async fn peek(stream: &mut TcpStream, bytes: &mut [u8]) -> io::Result<usize> {
        stream.peek(bytes).await
    }
}
