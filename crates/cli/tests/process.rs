//! A node in a process of its own: signals, descriptors, and what attackers leave behind.

use crate::node_process::NodeProcess;
use crate::wire_client::hello_and_subscribe;
use multibeam_wire::{Bye, CloseCode, Direction, Inbound, Payload, Reject};
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::Duration;

const PROGRAM: &str = env!("CARGO_BIN_EXE_multibeam");
const PATIENCE: Duration = Duration::from_secs(20);

fn greet(node: &NodeProcess) -> TcpStream {
    let mut stream = TcpStream::connect(node.clients()).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let [out, _] = hello_and_subscribe(64, 1, "unused");
    // A node that has no capacity for this connection may have closed it already.
    let _ = stream.write_all(&out);
    stream
}

/// The next frame other than SUBSCRIBED: `Ok` for WELCOME, the code of a BYE, or nothing.
fn first_frame(stream: &mut TcpStream) -> Result<(), Option<u16>> {
    let mut inbound = Inbound::new(Direction::ToClient);
    let mut buffer = [0; 1024];
    loop {
        let count = match stream.read(&mut buffer) {
            Ok(count) => count,
            // Every client gets a frame, or its connection is closed.
            Err(error) if error.kind() == ErrorKind::WouldBlock => panic!("left waiting without a word"),
            Err(_) => return Err(None),
        };
        if count == 0 {
            return Err(None);
        }
        inbound.push(&buffer[..count]);
        while let Some(frame) = inbound.next_frame().unwrap() {
            if let Payload::Bye(Bye { code, .. }) | Payload::Reject(Reject { code, .. }) = frame.payload {
                return Err(Some(code));
            }
            // The system subscription may begin at any time after WELCOME.
            if matches!(frame.payload, Payload::Subscribed(_)) {
                continue;
            }
            assert!(matches!(frame.payload, Payload::Welcome(_)), "{frame:?}");
            return Ok(());
        }
    }
}

/// Polls until the condition holds. The limit is far above the time that this needs.
fn eventually(what: &str, mut check: impl FnMut() -> bool) {
    for _ in 0..2000 {
        if check() {
            return;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    panic!("never: {what}");
}

#[test]
fn sigterm_closes_connections_and_exits_with_0() {
    let node = NodeProcess::start(Command::new(PROGRAM), "");
    let mut streams: Vec<TcpStream> = (0..4).map(|_| greet(&node)).collect();
    for stream in &mut streams {
        assert_eq!(first_frame(stream), Ok(()));
    }
    node.terminate();
    for mut stream in streams {
        assert_eq!(first_frame(&mut stream), Err(Some(CloseCode::Shutdown as u16)));
    }
    let (status, data_dir) = node.wait();
    assert!(status.success(), "{status}");
    std::fs::remove_dir_all(data_dir).unwrap();
}

#[test]
fn second_signal_stops_at_once() {
    let node = NodeProcess::start(Command::new(PROGRAM), "[limits]\nstop_deadline_ms = 600000\n");
    // This client gets BYE and does not close, so that the node has to wait for it.
    let mut stubborn = greet(&node);
    assert_eq!(first_frame(&mut stubborn), Ok(()));
    node.terminate();
    assert_eq!(first_frame(&mut stubborn), Err(Some(CloseCode::Shutdown as u16)));
    let (status, data_dir) = node.stop();
    assert_eq!(status.code(), Some(130), "{status}");
    std::fs::remove_dir_all(data_dir).unwrap();
}

#[test]
fn health_checks_are_answered_while_clients_use_all_connections() {
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -n 170; exec \"$0\" \"$@\"", PROGRAM]);
    let node = NodeProcess::start(command, "shards = 2\n");
    let mut served = Vec::new();
    let mut rejected = 0;
    for _ in 0..120 {
        let mut stream = greet(&node);
        match first_frame(&mut stream) {
            Ok(()) => served.push(stream),
            Err(code) => {
                assert_eq!(code, Some(CloseCode::ConnectionsMax as u16));
                rejected += 1;
            }
        }
    }
    // Of 170 files, 108 are reserved. Each shard has 31 sockets, 3 of them to reject others.
    assert_eq!((served.len(), rejected), (56, 64));
    node.get("/healthz");
    assert_eq!(node.metric("multibeam_out_of_descriptors_total", ""), 0);
    // Connected clients notice nothing, and a free slot is used again.
    served.drain(28..).for_each(leave);
    eventually("a new client is served", || first_frame(&mut greet(&node)) == Ok(()));
    assert_eq!(node.metric("multibeam_closed_by_reason_total", "PEER_RESET"), 0);
}

#[test]
fn garbage_and_aborted_connections_leak_nothing() {
    const THREADS: u64 = 4;
    const ATTACKS: u64 = 1000;
    let node = NodeProcess::start(Command::new(PROGRAM), "");
    let mut witness = greet(&node);
    assert_eq!(first_frame(&mut witness), Ok(()));
    let quiet = node.descriptors();
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let node = &node;
            scope.spawn(move || {
                for number in 0..ATTACKS / THREADS {
                    attack(node, thread * 1000 + number);
                }
            });
        }
    });
    // The kernel may drop a connection that is reset before its first byte. The witness is the one more.
    let numbers =
        (0..THREADS).flat_map(|thread| (0..ATTACKS / THREADS).map(move |number| thread * 1000 + number));
    let certain = numbers.filter(|number| (number % 5, number % 3) != (0, 2)).count() as u64;
    let accepted = || node.metric("multibeam_accepted_total", "");
    eventually("all were accepted", || accepted() > certain);
    eventually("all are closed", || node.metric("multibeam_closed_total", "") + 1 == accepted());
    eventually("all descriptors are free again", || node.descriptors() <= quiet);
    assert_eq!(node.metric("multibeam_connections{", ""), 1);
    assert_eq!(node.metric("multibeam_partial_frame_bytes{", ""), 0);
    read_all(&mut witness);
}

/// Closes without a reset: nothing is left unread.
fn leave(mut stream: TcpStream) {
    read_all(&mut stream);
}

/// Reads the available input, and checks that the connection is still open.
fn read_all(stream: &mut TcpStream) {
    stream.set_nonblocking(true).unwrap();
    loop {
        match stream.read(&mut [0; 512]) {
            Ok(0) => panic!("the node has ended this connection"),
            Ok(_) => {}
            Err(error) => return assert_eq!(error.kind(), ErrorKind::WouldBlock),
        }
    }
}

/// Connects, sends a frame or a part of one, and disconnects in one of several ways.
fn attack(node: &NodeProcess, number: u64) {
    let Ok(mut stream) = TcpStream::connect(node.clients()) else { return };
    let [hello, subscribe] = hello_and_subscribe(64, 2, "storm.news");
    let out = match number % 5 {
        0 => Vec::new(),
        1 => number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes().to_vec(),
        2 => hello,
        3 => [&hello, &subscribe[..subscribe.len() - 1 - number as usize % 20]].concat(),
        _ => [hello, subscribe, b"and now something else".to_vec()].concat(),
    };
    // Any of these may meet a connection that the node has ended already.
    let _ = stream.write_all(&out);
    match number % 3 {
        0 => {}
        1 => drop(stream.shutdown(std::net::Shutdown::Write)),
        _ => drop(socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))),
    }
}

#[test]
fn systemd_is_told_of_the_start_and_then_served_by_the_watchdog() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(PATIENCE)).unwrap();
    // The shell keeps its process id when it executes the node.
    let mut command = Command::new("sh");
    command.args(["-c", r#"WATCHDOG_PID=$$ exec "$@""#, "sh", PROGRAM]);
    command.env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", "400000");
    let _node = NodeProcess::start(command, "");
    let receive = |_| {
        let mut buffer = [0; 64];
        let length = systemd.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).trim_end().to_owned()
    };
    let received: Vec<String> = (0..3).map(receive).collect();
    assert_eq!(received, ["READY=1", "WATCHDOG=1", "WATCHDOG=1"]);
}
