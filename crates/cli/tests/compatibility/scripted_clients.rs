//! Clients of the protocols for which the command line has none, so that the recorder can record them.

use multibeam_testkit::raw_client::{self, RawClient};
use multibeam_transport::client::{REQUEST, frame};
use multibeam_wire::centrifuge::{
    self, Command, ConnectRequest, HistoryRequest, PublishRequest, Request, SubscribeRequest,
};
use multibeam_wire::mqtt::{
    Ack, AckKind, Connect, Filters, Options, Packet, Properties, Property, Publish, Qos, Value, Version,
};
use multibeam_wire::{Payload, Start};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// A node has answered completely once it has been quiet for this long.
const QUIET: Duration = Duration::from_millis(500);

/// Sends each step when the node has answered the one before.
fn talk(server: SocketAddr, steps: impl IntoIterator<Item = Vec<u8>>) {
    let mut stream = TcpStream::connect(server).unwrap();
    stream.set_read_timeout(Some(QUIET)).unwrap();
    for step in steps {
        stream.write_all(&step).unwrap();
        while let Ok(count) = stream.read(&mut [0; 4096]) {
            assert!(count > 0, "the node has closed the connection");
        }
    }
}

fn talk_over_websocket(server: SocketAddr, subprotocol: &str, messages: &[Vec<u8>]) {
    const FINAL_BINARY_FRAME: u8 = 0x82;
    let request = REQUEST.replace("mb.v1", subprotocol).into_bytes();
    let frames = messages.iter().map(|message| frame(FINAL_BINARY_FRAME, message, 0x1234_5678));
    talk(server, std::iter::once(request).chain(frames));
}

/// Receives a retained message, and publishes at QoS 2 with a user property.
pub(super) fn mqtt_5(server: SocketAddr) {
    let mut filters = Vec::new();
    let filters = Filters::encode(&[("price/oil", Some(Options(1)))], &mut filters);
    let mut properties = Vec::new();
    Property::User.put(Value::Pair("floor", "3"), &mut properties);
    let properties = Properties::from_encoded(&properties);
    let packets = [
        Packet::Connect(Connect {
            version: Version::V5,
            client_id: "bell",
            is_clean: true,
            ..Connect::default()
        }),
        Packet::Subscribe { id: 1, properties: Properties::NONE, filters },
        Packet::Publish(Publish {
            topic: "bell/front",
            payload: b"ring",
            qos: Qos::ExactlyOnce,
            id: 2,
            properties,
            ..Publish::default()
        }),
        Packet::Ack(Ack::new(AckKind::PubRel, 2)),
    ];
    let encode = |packet: &Packet<'_>| {
        let mut bytes = Vec::new();
        packet.encode(Version::V5, &mut bytes);
        bytes
    };
    talk(server, packets.iter().map(encode));
}

/// Reads a topic with the native protocol, as a browser does.
pub(super) fn websocket(server: SocketAddr) {
    let mut client = RawClient::new(256);
    let payloads = [Payload::Hello(raw_client::hello(1)), raw_client::subscribe(1, "order.1", Start::First)];
    talk_over_websocket(server, "mb.v1", &payloads.map(|payload| client.encode(&payload)));
}

/// Subscribes, reads history and publishes, as one of Centrifugo's SDKs does.
pub(super) fn centrifuge(server: SocketAddr) {
    let channel = || "user.1.msg".to_owned();
    let requests = [
        Request::Connect(ConnectRequest::default()),
        Request::Subscribe(SubscribeRequest { channel: channel(), ..SubscribeRequest::default() }),
        Request::History(HistoryRequest { channel: channel(), limit: -1, since: None, reverse: false }),
        Request::Publish(PublishRequest { channel: "chat.1".into(), data: b"from a phone".into(), kind: 0 }),
    ];
    let encode = |(id, request)| {
        let mut record = Vec::new();
        centrifuge::encode(&Command { id, request: Some(request) }, &mut record);
        record
    };
    talk_over_websocket(server, "centrifuge-protobuf", &(1..).zip(requests).map(encode).collect::<Vec<_>>());
}
