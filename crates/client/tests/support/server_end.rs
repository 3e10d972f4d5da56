//! A client over in-memory streams; the test holds the server end of each connection.

use super::{ClientFrame, Node};
use multibeam_client::{Client, Config, Connector};
use multibeam_wire::Header;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::mpsc;
use tokio::time::timeout;

const SECOND: Duration = Duration::from_secs(1);

/// Passes the server end of each connection to the test. Refuses connections when the test has dropped the
/// receiver.
pub struct DuplexConnector {
    server_ends: mpsc::UnboundedSender<DuplexStream>,
}

impl Connector for DuplexConnector {
    type Stream = DuplexStream;

    async fn connect(&self, _server: &str) -> io::Result<DuplexStream> {
        // A small buffer, so that frames are split.
        let (client, server) = duplex(1000);
        self.server_ends.send(server).map_err(|_| io::ErrorKind::ConnectionRefused)?;
        Ok(client)
    }
}

/// The server end of a connection, with a scripted node.
pub struct ServerEnd {
    stream: DuplexStream,
    pub node: Node,
    received: Vec<(Header, ClientFrame)>,
}

impl ServerEnd {
    pub async fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
    }

    /// The next frame; `None` at the end of the stream.
    pub async fn next(&mut self) -> Option<ClientFrame> {
        while self.received.is_empty() {
            let mut bytes = [0; 700];
            let read = timeout(60 * SECOND, self.stream.read(&mut bytes)).await.expect("a frame").unwrap();
            if read == 0 {
                return None;
            }
            self.received = self.node.receive(&bytes[..read]);
        }
        Some(self.received.remove(0).1)
    }

    pub async fn next_publish(&mut self) -> (u64, Option<u64>) {
        loop {
            match self.next().await {
                Some(ClientFrame::Publish { number, retry_of, .. }) => return (number, retry_of),
                Some(_) => {}
                None => panic!("the connection ended"),
            }
        }
    }
}

pub fn client(config: Config) -> (Client, mpsc::UnboundedReceiver<DuplexStream>) {
    let (server_ends, accepted) = mpsc::unbounded_channel();
    (Client::connect(config, DuplexConnector { server_ends }), accepted)
}

/// Accepts a connection and reads its HELLO.
pub async fn hello(accepted: &mut mpsc::UnboundedReceiver<DuplexStream>) -> ServerEnd {
    let mut server =
        ServerEnd { stream: accepted.recv().await.unwrap(), node: Node::new(), received: Vec::new() };
    assert!(matches!(server.next().await, Some(ClientFrame::Hello { .. })));
    server
}

pub async fn accept(accepted: &mut mpsc::UnboundedReceiver<DuplexStream>) -> ServerEnd {
    let mut server = hello(accepted).await;
    let bytes = server.node.welcome();
    server.send(&bytes).await;
    server
}
