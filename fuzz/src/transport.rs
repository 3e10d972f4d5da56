//! Fuzz targets of the transports.

use multibeam_broker::config::ShardConfig;
use multibeam_broker::turn::ShardSetup;
use multibeam_model::routes::Routes;
use multibeam_model::{ConnectionId, Replica, ShardId, Time};
use multibeam_shard::{Shard, Staging, StreamRules};
use multibeam_transport::client::{self, Client, REQUEST};
use multibeam_transport::tls::{Resumption, Tickets, server_config};
use multibeam_transport::{HELD_BYTES_MAX, Kind, Output, Settings, Transport};
use multibeam_wire::{CloseCode, Generation};
use rustls::time_provider::DefaultTimeProvider;
use std::sync::Arc;
use std::time::Duration;

/// A transport with what the event loop keeps for it.
struct Server {
    settings: Settings,
    transport: Transport,
    has_event_request: bool,
    held: Vec<u8>,
    frames: Vec<u8>,
    output: Vec<u8>,
}

impl Server {
    fn new(kind: Kind, settings: Settings) -> Self {
        let transport = Transport::new(kind, &settings);
        Self {
            settings,
            transport,
            has_event_request: false,
            held: Vec::new(),
            frames: Vec::new(),
            output: Vec::new(),
        }
    }

    fn receive(&mut self, bytes: &[u8]) {
        let mut input = [&self.held, bytes].concat();
        let mut output = Output { bytes: &mut self.output, scratch: &mut Vec::new() };
        let decoded = self.transport.decode(&mut input, &self.settings, &mut output);
        assert!(decoded.held <= HELD_BYTES_MAX, "{decoded:?}");
        self.has_event_request |= decoded.event_request.is_some();
        self.frames.extend_from_slice(&input[..decoded.frames]);
        self.held = input[decoded.frames..][..decoded.held].to_vec();
    }

    fn send(&mut self, frames: &[u8]) {
        self.transport.encode(
            [frames, &[]],
            true,
            &mut Output { bytes: &mut self.output, scratch: &mut Vec::new() },
        );
    }

    fn close(&mut self) {
        let code = self.transport.end().unwrap_or(CloseCode::Shutdown);
        self.transport.close(code, &mut Output { bytes: &mut self.output, scratch: &mut Vec::new() });
    }
}

/// The first byte chooses the length of reads, and whether a valid request for WebSocket precedes the stream.
/// Otherwise the stream completes a request, which may ask for server-sent events.
///
/// # Panics
/// If the result depends on how the stream is cut, or the node's answer is not valid.
pub fn websocket(bytes: &[u8]) {
    let Some((first, rest)) = bytes.split_first() else { return };
    let stream = [if first & 1 == 0 { REQUEST.as_bytes() } else { b"GET " }, rest].concat();
    let [whole, cut] = [stream.len(), 1 + usize::from(first >> 1)].map(|piece| {
        let mut server = Server::new(Kind::Http, Settings::default());
        stream.chunks(piece).for_each(|bytes| server.receive(bytes));
        server.close();
        (server.frames, server.transport.end(), server.output, server.has_event_request)
    });
    assert_eq!(whole, cut);
    if whole.3 {
        return answer_event_request(&whole.0);
    }
    let mut client = Client::new(None, true);
    match client.receive(&whole.2, &mut Vec::new()) {
        // A request that is incomplete at the shutdown gets no response.
        Ok(()) if first & 1 == 1 && whole.2.is_empty() => {}
        Ok(()) => assert!(client.close_status.is_some(), "no close frame"),
        Err(response) => {
            assert_eq!(first & 1, 1, "{response}");
            assert!(response.to_string().starts_with("HTTP/1.1 "), "{response}");
        }
    }
}

/// Lets a shard answer a request for server-sent events, and then closes the stream.
fn answer_event_request(request: &[u8]) {
    let routes = Arc::new(Routes::alone(Replica::default(), Generation(1)));
    let mut shard =
        Shard::new(ShardConfig::default(), ShardSetup { id: ShardId(0), shards: 1, routes, seed: 1 });
    let id = ConnectionId { slot: 0, generation: 1 };
    let now = Time(1);
    let mut response = Vec::new();
    let mut write = |shard: &mut Shard| {
        let (bytes, splices) = (&mut response, &mut Vec::new());
        let staging = Staging { bytes, splices, bytes_max: 1 << 20, splice_bytes: 0, takes_range: false };
        shard.stage(id, staging, &mut Vec::new(), now);
    };
    shard.turn_started(now);
    shard.opened(id, now);
    shard.open_stream(id, StreamRules { takes_cookie: true, needs_token: false }, now);
    assert_eq!(shard.received(id, request, now).used, request.len());
    shard.commit_publishes(true, now);
    write(&mut shard);
    shard.close(id, CloseCode::Shutdown);
    write(&mut shard);
    let response = str::from_utf8(&response).expect("the response is text");
    let (head, body) = response.split_once("\r\n\r\n").expect("the response has a head");
    assert!(head.starts_with("HTTP/1.1 "), "{response}");
    assert!(shard.bye_sent(id), "{response}");
    if head.starts_with("HTTP/1.1 200 ") {
        let body =
            if head.contains("Transfer-Encoding: chunked") { join_chunks(body) } else { body.to_owned() };
        let is_field = |line: &str| {
            ["retry: ", "event: ", "data: {", "id: "].iter().any(|field| line.starts_with(field))
        };
        assert!(body.split(['\r', '\n']).all(|line| line.is_empty() || is_field(line)), "{body}");
    } else {
        assert!(head.ends_with(&format!("Content-Length: {}", body.len())), "{response}");
    }
    shard.check();
}

/// The content of a complete body in chunks.
fn join_chunks(mut body: &str) -> String {
    let mut content = String::new();
    while body != "0\r\n\r\n" {
        let (size, rest) = body.split_once("\r\n").expect("a chunk begins with its size");
        let (chunk, rest) = rest.split_at(usize::from_str_radix(size, 16).expect("the size is hexadecimal"));
        assert!(!chunk.is_empty(), "the body continues after its last chunk");
        content += chunk;
        body = rest.strip_prefix("\r\n").expect("a chunk ends with a line break");
    }
    content
}

/// A script for a TLS client, the node, and an attacker between them. The first byte chooses WebSocket, early
/// data and short records; each further pair of bytes is a step.
///
/// # Panics
/// If one side gets bytes that the other has not sent, or without an attack not all of them.
pub fn tls_records(bytes: &[u8]) {
    let Some((first, mut script)) = bytes.split_first() else { return };
    let (mut client, mut server) = connect(*first);
    let mut sent = b"MB".to_vec();
    let mut answered = Vec::new();
    let mut received = Vec::new();
    let mut is_attacked = false;
    client.send(&sent, 0);
    while let [step, size, rest @ ..] = script {
        let amount = usize::from(*size) << (step >> 5);
        let text = |from: usize| (from..).map(|at| (at % 251) as u8);
        script = rest;
        match step % 8 {
            0 => {
                let more: Vec<u8> = text(sent.len()).take(amount).collect();
                client.send(&more, u32::from(*size).wrapping_mul(0x0101_0105));
                sent.extend(more);
            }
            1 if !server.frames.is_empty() => {
                let more: Vec<u8> = text(answered.len()).take(amount).collect();
                server.send(&more);
                answered.extend(more);
            }
            1 | 2 => server.receive(client.output.drain(..amount.min(client.output.len())).as_slice()),
            3 => {
                let result = client.receive(server.output.drain(..).as_slice(), &mut received);
                assert!(is_attacked || result.is_ok(), "{result:?}");
                // A client can't send after an alert.
                if result.is_err() {
                    break;
                }
            }
            4 => {
                let _ = client.tls.as_mut().map(|tls| tls.refresh_traffic_keys());
                client.send_plain(&[]);
            }
            5 => {
                if let Some(byte) = client.output.get_mut(amount) {
                    *byte ^= 1 << (size % 8);
                    is_attacked = true;
                }
            }
            _ => {
                let (injected, later) = rest.split_at(amount.min(rest.len()));
                script = later;
                is_attacked |= !injected.is_empty();
                server.receive(injected);
            }
        }
    }
    finish(&mut client, &mut server, &mut received);
    assert!(sent.starts_with(&server.frames), "bytes were changed");
    assert!(answered.starts_with(&received), "bytes were changed");
    // rustls limits key updates in a row.
    if !is_attacked && server.transport.end().is_none() {
        assert_eq!((server.frames.len(), received.len()), (sent.len(), answered.len()));
    }
    server.close();
}

/// Connects a client that has had a session with the node.
fn connect(choices: u8) -> (Client, Server) {
    let tickets = Tickets::new(Duration::from_secs(60), [(1, &[7; 32])]);
    let resumption =
        if choices & 2 == 0 { Resumption::Tickets(Arc::new(tickets)) } else { Resumption::EarlyData };
    let tls = Some(server_config(client::certificate(), resumption, Arc::new(DefaultTimeProvider)));
    let mut config = client::config(Arc::new(DefaultTimeProvider));
    config.max_fragment_size = (choices & 4 != 0).then_some(100);
    let config = Arc::new(config);
    let settings = Settings { tls, ..Settings::default() };
    let pair = || {
        (Client::new(Some(Arc::clone(&config)), choices & 1 != 0), Server::new(Kind::Tls, settings.clone()))
    };
    if choices & 8 != 0 {
        let (mut client, mut server) = pair();
        finish(&mut client, &mut server, &mut Vec::new());
    }
    pair()
}

/// Moves all bytes.
fn finish(client: &mut Client, server: &mut Server, received: &mut Vec<u8>) {
    while !client.output.is_empty() || !server.output.is_empty() {
        server.receive(client.output.drain(..).as_slice());
        if client.receive(server.output.drain(..).as_slice(), received).is_err() {
            return;
        }
    }
}
