//! Raw clients on real sockets, for tests that need to see what a node sends and when.

use multibeam_testkit::raw_client::{self, RawClient, publish, subscribe};
use multibeam_wire::{FrameType, Hello, Payload, Seq, Start, SystemStart, WindowUnit};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// Size of the window in KiB. The messages of the tests never fill it.
const WINDOW: u16 = 1000;

/// Time-out of a read, far longer than any wait of a test.
const PATIENCE: Duration = Duration::from_secs(30);

/// A HELLO with a window unit of 1 KiB, and a SUBSCRIBE to the next messages of `topic`.
fn opening(raw: &mut RawClient, producer: u128, topic: &str) -> [Vec<u8>; 2] {
    let window_unit_log2 = WindowUnit::DEFAULT.log2().into();
    let hello = Hello { window_unit_log2, system: SystemStart::None, ..raw_client::hello(producer) };
    [Payload::Hello(hello), subscribe(1, topic, Start::New)].map(|payload| raw.encode(&payload))
}

/// The first two frames of a subscriber with a window of so many KiB.
pub(crate) fn hello_and_subscribe(window: u16, producer: u128, topic: &str) -> [Vec<u8>; 2] {
    opening(&mut RawClient::new(window), producer, topic)
}

/// A session that follows one topic, and acknowledges nothing.
pub(crate) struct BlockingClient {
    stream: TcpStream,
    raw: RawClient,
    heard: Vec<FrameType>,
}

impl BlockingClient {
    /// Returns once it follows `topic`.
    pub(crate) fn start(server: SocketAddr, topic: &str) -> Self {
        let mut stream = TcpStream::connect(server).unwrap();
        let mut raw = RawClient::new(WINDOW);
        raw.ack = Some(Seq(0));
        stream.write_all(&opening(&mut raw, std::process::id().into(), topic).concat()).unwrap();
        let mut client = Self { stream, raw, heard: Vec::new() };
        client.wait_for(FrameType::Subscribed);
        client
    }

    /// Puts a message into the socket, whether or not the node reads it.
    pub(crate) fn publish(&mut self, number: u64, topic: &str) {
        self.stream.write_all(&self.raw.encode(&publish(number, topic, b"raw"))).unwrap();
    }

    /// The frames that have arrived since the last call.
    pub(crate) fn there(&mut self) -> Vec<FrameType> {
        self.stream.set_nonblocking(true).unwrap();
        while self.read() {}
        self.stream.set_nonblocking(false).unwrap();
        std::mem::take(&mut self.heard)
    }

    /// Waits for a frame of that type, and discards those before it.
    pub(crate) fn wait_for(&mut self, frame_type: FrameType) {
        self.stream.set_read_timeout(Some(PATIENCE)).unwrap();
        while !self.heard.contains(&frame_type) {
            assert!(self.read(), "waited in vain for {frame_type:?}, heard {:?}", self.heard);
        }
        self.heard.clear();
    }

    /// Reads the available input, and returns whether everything sent is acknowledged.
    pub(crate) fn hears_all(&mut self) -> bool {
        self.there();
        self.is_acknowledged()
    }

    /// Whether all that it sent is acknowledged, as far as it has read.
    pub(crate) fn is_acknowledged(&self) -> bool {
        self.raw.acked == self.raw.sent
    }

    fn read(&mut self) -> bool {
        let mut buffer = [0; 4096];
        match self.stream.read(&mut buffer) {
            Ok(0) => panic!("the node closed the connection after {:?}", self.heard),
            Ok(count) => self.raw.push(&buffer[..count]),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                return false;
            }
            Err(error) => panic!("{error}"),
        }
        while let Some(frame) = self.raw.next_frame().unwrap() {
            self.heard.push(frame.payload.frame_type());
        }
        true
    }
}
