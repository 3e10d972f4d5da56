//! MQTT on real nodes: listeners, password files, the operation of sessions, and large messages on disk.

use crate::command_line::{PROGRAM, client, multibeam, output, scratch, wait_until};
use crate::node_process::NodeProcess;
use crate::ports::free_addresses;
use crate::processes;
use multibeam_wire::mqtt::{
    Ack, AckKind, Connect, Filters, Options, Packet, Properties, Publish, Qos, Version, decode,
};
use multibeam_wire::{Direction, Step};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

/// `mosquitto_passwd` has written this line for the password `secret`.
pub(crate) const PASSWORDS: &str = "ann:$7$101$cIJb852mt7Jbd2ak$\
    8VUaRsB9hmMxq3zk7Am/myixIuik2CIJ6Y1oAlQBKPzFwKvgM2jOst+MEgvKPPtpuZla2MIL4zGsOdJdJDiXbw==";

/// A client of MQTT 3.1.1.
pub(crate) struct Device<S = TcpStream> {
    stream: S,
}

impl Device {
    /// Returns the device, the return code of CONNACK, and whether the session was present.
    pub(crate) fn connect(server: SocketAddr, connect: Connect<'_>) -> (Self, u8, bool) {
        Self::connect_through(server, |socket| socket, connect)
    }

    pub(crate) fn persistent(server: SocketAddr, client_id: &str) -> Self {
        Self::connect(server, Connect { client_id, ..Connect::default() }).0
    }
}

impl<S: Read + Write> Device<S> {
    /// As [`Device::connect`], with a transport around the socket.
    pub(crate) fn connect_through(
        server: SocketAddr,
        wrap: impl FnOnce(TcpStream) -> S,
        connect: Connect<'_>,
    ) -> (Self, u8, bool) {
        let socket = TcpStream::connect(server).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let mut device = Self { stream: wrap(socket) };
        device.send(&Packet::Connect(connect));
        let [0x20, 2, is_present, code] = device.receive()[..] else { panic!("no CONNACK") };
        (device, code, is_present == 1)
    }

    fn send(&mut self, packet: &Packet<'_>) {
        let mut bytes = Vec::new();
        packet.encode(Version::V3, &mut bytes);
        self.stream.write_all(&bytes).unwrap();
    }

    /// The bytes of the next packet, or none if the connection has ended.
    pub(crate) fn receive(&mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        while let Step::Partial(needed) =
            decode(&bytes, Version::V3, Direction::ToClient, usize::MAX).unwrap()
        {
            let missing = (needed - bytes.len()) as u64;
            if (&mut self.stream).take(missing).read_to_end(&mut bytes).unwrap() == 0 {
                return Vec::new();
            }
        }
        bytes
    }

    /// Returns the return code of SUBACK.
    pub(crate) fn subscribe(&mut self, filter: &str) -> u8 {
        let mut buffer = Vec::new();
        let filters = Filters::encode(&[(filter, Some(Options(1)))], &mut buffer);
        self.send(&Packet::Subscribe { id: 1, properties: Properties::NONE, filters });
        self.receive()[4]
    }

    pub(crate) fn publish_at_most_once(&mut self, topic: &str, payload: &[u8]) {
        self.send(&Packet::Publish(Publish { topic, payload, qos: Qos::AtMostOnce, ..Publish::default() }));
    }

    pub(crate) fn publish(&mut self, topic: &str, payload: &[u8]) {
        self.send(&Packet::Publish(Publish {
            topic,
            payload,
            qos: Qos::AtLeastOnce,
            id: 1,
            ..Publish::default()
        }));
        let mut stored = Vec::new();
        Ack::new(AckKind::PubAck, 1).encode(Version::V3, &mut stored);
        assert_eq!(self.receive(), stored);
    }
}

fn sessions(node: &NodeProcess, args: &[&str]) -> Command {
    multibeam(&[&["sessions"], args, &["--admin", &node.admin().to_string()]].concat())
}

fn listed(node: &NodeProcess, args: &[&str]) -> Value {
    output(sessions(node, &[args, &["--json"]].concat())).good().json()[0]["sessions"].take()
}

#[test]
fn user_of_a_password_file_gets_its_rights_on_a_further_listener() {
    let dir = scratch("mqtt-passwords");
    std::fs::write(dir.join("passwords"), PASSWORDS).unwrap();
    std::fs::write(dir.join("acl"), "pattern devices/%u/#\nuser ann\ntopic read $SYS/#").unwrap();
    let further = free_addresses(1)[0];
    let config = format!(
        "[[listener]]\naddress = '{further}'\n[auth]\npassword_file = '{0}/passwords'\nacl_file = '{0}/acl'",
        dir.display()
    );
    let node = NodeProcess::start(Command::new(PROGRAM), &config);
    let login = |username, password: Option<&'static [u8]>| {
        Device::connect(further, Connect { is_clean: true, username, password, ..Connect::default() })
    };
    assert_eq!(
        [login(Some("ann"), Some(b"wrong")).1, login(Some("eve"), Some(b"secret")).1, login(None, None).1],
        [4, 4, 5]
    );
    let (mut ann, code, _) = login(Some("ann"), Some(b"secret"));
    assert_eq!([code, ann.subscribe("devices/ann/+"), ann.subscribe("devices/bob/+")], [0, 1, 0x80]);
    let admin = node.admin().to_string();
    assert!(output(multibeam(&["connections", "--json", "--admin", &admin])).good().stdout.contains("ann"));
    ann.subscribe("$SYS/broker/uptime");
    assert!(ann.receive().ends_with(b" seconds"));

    std::fs::write(dir.join("acl"), "user ann\ntopic read $SYS/broker/uptime").unwrap();
    output(multibeam(&["reload", "--admin", &admin])).good();
    let (mut ann, ..) = login(Some("ann"), Some(b"secret"));
    assert_eq!([ann.subscribe("devices/ann/+"), ann.subscribe("$SYS/#")], [0x80, 1]);
    // With a right to all counters, the version would come first.
    assert!(ann.receive().ends_with(b" seconds"));
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn small_changes_of_a_large_session_cost_little_and_survive_a_kill() {
    let node = NodeProcess::start(Command::new(PROGRAM), "");
    let mut device = Device::persistent(node.clients(), "device");
    let topic = |number: usize| format!("{number}/{}", "x".repeat(200));
    (0..100).for_each(|number| assert_eq!(device.subscribe(&topic(number)), 1));
    let written = || node.metric("multibeam_disk_written_bytes_total", "");
    let before = written();
    (0..20).for_each(|number| assert_eq!(device.subscribe(&format!("short/{number}")), 1));
    assert!(written() - before < 20 * 10_000, "each save has more than half of the record");
    assert_eq!(listed(&node, &["device"])[0]["subscriptions"].as_array().unwrap().len(), 120);

    let node = NodeProcess::start_in(Command::new(PROGRAM), "", node.kill());
    output(client("pub", node.clients(), &["short.19", "kept"])).good();
    let mut device = Device::persistent(node.clients(), "device");
    assert!(device.receive().ends_with(b"kept"));
    drop(device);
    wait_until("only the record is left", || node.metric("multibeam_values", "") == 1);
}

#[test]
fn sessions_are_listed_with_their_unread_messages_and_deleted() {
    let nodes = processes::three("[[class]]\npattern = '>'\nstorage = 'memory'\n");
    let mut away = Device::persistent(nodes[0].clients(), "away");
    away.subscribe("bell");
    away.subscribe("rooms/+/light");
    drop(away);
    let mut present = Device::persistent(nodes[1].clients(), "present");
    for topic in ["bell", "other", "bell", "rooms/1/light", "rooms/1/heat"] {
        present.publish(topic, b"x");
    }
    wait_until("the session is offline", || listed(&nodes[2], &["away"])[0]["node"].is_null());

    let all = listed(&nodes[2], &[]);
    let summary =
        |session: &Value| json!([session["name"], session["unread"], session["unread_is_upper_bound"]]);
    assert_eq!(
        [summary(&all[0]), summary(&all[1])],
        [json!(["away", 3, false]), json!(["present", 0, false])]
    );
    assert_eq!(listed(&nodes[0], &["--after", "away"])[0]["name"], "present");
    assert!(output(sessions(&nodes[0], &["away"])).good().stdout.contains("rooms/+/light"));

    assert_eq!(output(sessions(&nodes[0], &["delete", "awa"])).code, Some(1));
    output(sessions(&nodes[0], &["delete", all[0]["id"].as_str().unwrap()])).good();
    output(sessions(&nodes[0], &["delete", "present"])).good();
    assert!(present.receive().is_empty());
    assert_eq!(listed(&nodes[1], &[]), json!([]));
    assert!(!Device::connect(nodes[0].clients(), Connect { client_id: "away", ..Connect::default() }).2);
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn restored_session_repeats_nothing_that_it_had_acknowledged_before_the_backup() {
    let config = "storage = 'disk'";
    let node = NodeProcess::start(Command::new(PROGRAM), config);
    let mut device = Device::persistent(node.clients(), "device");
    device.subscribe("cmd");
    output(client("pub", node.clients(), &["cmd", "done"])).good();
    let received = device.receive();
    let [.., high, low, b'd', b'o', b'n', b'e'] = received[..] else { panic!("{received:?}") };
    device.send(&Packet::Ack(Ack::new(AckKind::PubAck, u16::from_be_bytes([high, low]))));
    device.publish("status", b"the node has read the acknowledgement");

    let folder = scratch("mqtt-backup");
    let [file, data_dir] = ["backup", "data"].map(|name| folder.join(name));
    let file = file.to_str().unwrap();
    output(multibeam(&["backup", file, "--admin", &node.admin().to_string()])).good();
    drop((node, device));
    output(multibeam(&["restore", file, "--data-dir", data_dir.to_str().unwrap()])).good();
    let node = NodeProcess::start_in(Command::new(PROGRAM), config, data_dir);
    output(client("pub", node.clients(), &["cmd", "next"])).good();
    assert!(Device::persistent(node.clients(), "device").receive().ends_with(b"next"));
    drop(node);
    std::fs::remove_dir_all(folder).unwrap();
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn will_does_not_follow_the_birth_message_of_a_client_that_is_back_with_another_id() {
    let announce = |node: &NodeProcess, client_id, name: &str| {
        let payload = format!("{name} is offline");
        let will = Publish { topic: "status", payload: payload.as_bytes(), ..Publish::default() };
        let connect = Connect { client_id, is_clean: true, will: Some(will), ..Connect::default() };
        let mut device = Device::connect(node.clients(), connect).0;
        device.publish("status", format!("{name} is online").as_bytes());
        device
    };
    let node = NodeProcess::start(Command::new(PROGRAM), "");
    let _before = [announce(&node, "1", "lamp"), announce(&node, "2", "door")];

    let node = NodeProcess::start_in(Command::new(PROGRAM), "", node.kill());
    let _back = announce(&node, "3", "lamp");
    wait_until("only the new session has a record", || node.metric("multibeam_values", "") == 1);
    let history = crate::disk::history(&node, "status");
    assert_eq!(history.iter().rfind(|text| text.starts_with("lamp")).unwrap(), "lamp is online");
    assert!(history.iter().any(|text| text == "door is offline"), "{history:?}");
}

#[test]
fn listener_without_tls_serves_beside_one_that_requires_it() {
    let folder = scratch("mqtt-listeners");
    let [plain, secure] = free_addresses(2)[..] else { unreachable!() };
    let tls = crate::tls::issue(&folder, 90);
    let config = format!(
        "{tls}[[listener]]\naddress = '{plain}'\ntls = false\n[[listener]]\naddress = '{secure}'\ntls = true"
    );
    let _node = NodeProcess::start(Command::new(PROGRAM), &config);
    let is_accepted =
        |address| Device::connect(address, Connect { is_clean: true, ..Connect::default() }).1 == 0;
    assert_eq!([plain, secure].map(is_accepted), [true, false]);
    output(client("pub", secure, &["a", "x", "--tls-ca", folder.join("tls.pem").to_str().unwrap()])).good();
    std::fs::remove_dir_all(&folder).unwrap();
}

#[test]
fn longest_message_survives_a_crash_on_disk() {
    let config = "storage = 'disk'\n[limits]\nmessage_bytes_max = 16777216\nmessages_bytes_max = 1073741824";
    let node = NodeProcess::start(Command::new(PROGRAM), config);
    let payload: Vec<u8> = (0..16u32 << 20).map(|at| (at % 251) as u8).collect();
    Device::persistent(node.clients(), "reader").subscribe("firmware");
    Device::persistent(node.clients(), "writer").publish("firmware", &payload);

    let node = NodeProcess::start_in(Command::new(PROGRAM), config, node.kill());
    assert!(Device::persistent(node.clients(), "reader").receive().ends_with(&payload));
}

#[test]
fn large_message_reaches_the_subscribers_and_the_history_of_all_nodes() {
    let nodes = processes::three("");
    let mut readers: Vec<_> =
        nodes.iter().map(|node| Device::persistent(node.clients(), &node.clients().to_string())).collect();
    readers.iter_mut().for_each(|reader| _ = reader.subscribe("pictures/+"));
    let payload = "0123456789abcde\n".repeat(1 << 16);
    Device::persistent(nodes[0].clients(), "camera").publish("pictures/door", payload.as_bytes());
    for (node, reader) in nodes.iter().zip(&mut readers) {
        assert!(reader.receive().ends_with(payload.as_bytes()));
        let page: Value = serde_json::from_str(&node.get("/v1/history?topic=pictures.door")).unwrap();
        assert!(page["events"][0]["text"] == payload);
    }
}
