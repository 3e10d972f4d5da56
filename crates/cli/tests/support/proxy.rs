//! A proxy in front of a node.

use multibeam_fixtures::{Conversation, Side};
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

type Recording = Arc<Mutex<Conversation>>;

/// Forwards connections to a node, and can cut or record them.
pub(crate) struct Proxy {
    pub(crate) address: SocketAddr,
    streams: Arc<Mutex<Vec<TcpStream>>>,
    recordings: Arc<Mutex<Vec<Recording>>>,
}

impl Proxy {
    pub(crate) fn to(node: SocketAddr) -> Self {
        Self::start(node, false)
    }

    pub(crate) fn recording(node: SocketAddr) -> Self {
        Self::start(node, true)
    }

    fn start(node: SocketAddr, records: bool) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let proxy = Self { address, streams: Arc::default(), recordings: Arc::default() };
        let streams = Arc::clone(&proxy.streams);
        let recordings = Arc::clone(&proxy.recordings);
        std::thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let Ok(server) = TcpStream::connect(node) else { continue };
                let recording = records.then(Recording::default);
                recordings.lock().unwrap().extend(recording.clone());
                for (side, from, to) in
                    [(Side::Dialler, &client, &server), (Side::Acceptor, &server, &client)]
                {
                    let from = from.try_clone().unwrap();
                    let to = to.try_clone().unwrap();
                    let recording = recording.clone();
                    std::thread::spawn(move || forward(side, from, to, recording));
                }
                streams.lock().unwrap().extend([client, server]);
            }
        });
        proxy
    }

    pub(crate) fn cut(&self) {
        for stream in self.streams.lock().unwrap().drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    /// What was recorded so far, in the order in which the connections were opened.
    pub(crate) fn conversations(&self) -> Vec<Conversation> {
        self.recordings.lock().unwrap().iter().map(|recording| recording.lock().unwrap().clone()).collect()
    }
}

fn forward(side: Side, mut from: TcpStream, mut to: TcpStream, recording: Option<Recording>) {
    let mut buffer = [0; 16 << 10];
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        if let Some(recording) = &recording {
            recording.lock().unwrap().chunks.push((side, buffer[..count].to_vec()));
        }
        if to.write_all(&buffer[..count]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Write);
}
