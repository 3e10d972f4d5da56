//! Tests the epoll kernel with real sockets: behaviour that the event loop relies on.

use multibeam_broker::commands::command::Command;
use multibeam_node::linux::clock::Clock;
use multibeam_node::linux::epoll::{EpollIo, EpollKernel, ShardSockets, defer_accept, listen_shards};
use multibeam_node::shard::kernel::{self, Errno, Event, Io, Mailbox, Send, Token};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io::{ErrorKind, IoSlice, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::mpsc;
use std::time::Duration;

/// Timeout for events that must arrive.
const PATIENCE: Duration = Duration::from_secs(10);

struct NoMailbox;

impl Mailbox for NoMailbox {
    fn free_capacity(&mut self, _: usize) -> usize {
        0
    }
    fn want_capacity(&mut self, _: usize) -> bool {
        false
    }
    fn push(&mut self, _: usize, _: Command) {}
    fn flush(&mut self) {}
    fn pop(&mut self) -> Option<(usize, Command)> {
        None
    }
    fn drained(&mut self) {}
    fn is_empty(&mut self) -> bool {
        true
    }
    fn arm(&mut self) {}
    fn disarm(&mut self) {}
}

/// The token of [`Fixture::send`].
const SENDER: Token = Token::new(1, 0);

struct Fixture {
    kernel: EpollKernel<NoMailbox>,
    address: SocketAddr,
}

impl Fixture {
    fn new() -> Self {
        let (address, mut listeners) = listen_shards("127.0.0.1:0".parse().unwrap(), 1).unwrap();
        let sockets = ShardSockets::open(vec![listeners.pop().unwrap()], usize::MAX).unwrap();
        Self { kernel: EpollKernel::new(EpollIo::new(sockets), NoMailbox), address }
    }

    fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect_timeout(&self.address, PATIENCE).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream
    }

    /// An accepted and registered connection.
    fn pair(&mut self, token: Token) -> (OwnedFd, TcpStream) {
        let client = self.connect();
        let sock = self.accept();
        self.kernel.register(&sock, token).unwrap();
        (sock, client)
    }

    fn accept(&mut self) -> OwnedFd {
        match self.kernel.accept() {
            Ok((sock, _)) => sock,
            Err(Errno::Again) => {
                self.wait(PATIENCE);
                self.kernel.accept().unwrap().0
            }
            Err(error) => panic!("{error:?}"),
        }
    }

    fn wait(&mut self, timeout: Duration) -> Vec<Event> {
        self.kernel.wait(Some(timeout)).unwrap();
        self.events()
    }

    fn events(&mut self) -> Vec<Event> {
        let mut events = Vec::new();
        self.kernel.events(&mut events);
        events
    }

    /// Waits until events of `token` have reported all requested readiness.
    fn until(&mut self, token: Token, readable: bool, writable: bool) {
        let mut seen = (false, false);
        while (readable && !seen.0) || (writable && !seen.1) {
            let events = self.wait(PATIENCE);
            assert!(!events.is_empty(), "no event within the timeout; readable, writable = {seen:?}");
            for event in events {
                if let Event::Socket { token: of, readable, writable, .. } = event
                    && of == token
                {
                    seen = (seen.0 || readable, seen.1 || writable);
                }
            }
        }
    }

    /// Reads until the end of the stream or an error.
    fn read_until_error(&mut self, sock: &OwnedFd, token: Token) -> Result<usize, Errno> {
        loop {
            match self.kernel.read(sock, &mut [0; 64]) {
                Err(Errno::Again) => self.until(token, true, false),
                Ok(read) if read.bytes > 0 => {}
                end => return end.map(|read| read.bytes),
            }
        }
    }

    fn send(&mut self, sock: &OwnedFd, first: &[u8], rest: &[u8]) -> Result<usize, Errno> {
        let bufs = [IoSlice::new(first), IoSlice::new(rest)].into();
        let mut batch = [Send { token: SENDER, sock, bufs, done: None }];
        self.kernel.send(&mut batch);
        batch[0].done.expect("set by the kernel")
    }
}

#[test]
fn wait_ends_at_its_time_without_an_event() {
    let mut fixture = Fixture::new();
    let clock = Clock::start();
    // The first one is later than all others, and does not delay them.
    for wait in [10_000, 20, 5, 10, 1] {
        let until = clock.now() + Duration::from_millis(wait);
        if wait < 1000 {
            while clock.now() < until {
                fixture.kernel.wait_until(Some(until), &clock).unwrap();
                assert_eq!(fixture.events(), []);
            }
        } else {
            let _client = fixture.connect();
            fixture.kernel.wait_until(Some(until), &clock).unwrap();
            assert_eq!(fixture.events(), [Event::Accept]);
        }
        assert!(clock.now() < until + PATIENCE / 2, "it took too long");
    }
}

#[test]
fn readiness_is_reported_once_per_arrival() {
    let mut fixture = Fixture::new();
    let token = Token::new(7, 3);
    let (sock, mut client) = fixture.pair(token);
    client.write_all(b"ab").unwrap();
    fixture.until(token, true, false);
    // One byte stays unread, which causes no further event.
    assert_eq!(fixture.kernel.read(&sock, &mut [0; 1]), Ok(kernel::Read { bytes: 1, drained: false }));
    assert_eq!(fixture.wait(Duration::ZERO), []);
    client.write_all(b"c").unwrap();
    fixture.until(token, true, false);
    let mut rest = [0; 8];
    assert_eq!(fixture.kernel.read(&sock, &mut rest), Ok(kernel::Read { bytes: 2, drained: true }));
    assert_eq!(&rest[..2], b"bc");
    assert_eq!(fixture.kernel.read(&sock, &mut rest), Err(Errno::Again));
}

#[test]
fn data_received_before_registration_is_reported() {
    let mut fixture = Fixture::new();
    let mut client = fixture.connect();
    client.write_all(b"early").unwrap();
    let sock = fixture.accept();
    let token = Token::new(0, 0);
    fixture.kernel.register(&sock, token).unwrap();
    fixture.until(token, true, false);
    assert_eq!(fixture.kernel.read(&sock, &mut [0; 8]), Ok(kernel::Read { bytes: 5, drained: true }));
}

#[test]
fn new_connection_causes_no_event_once_it_is_read() {
    let mut fixture = Fixture::new();
    let (sock, mut client) = fixture.pair(Token::new(0, 0));
    client.write_all(b"MB").unwrap();
    while fixture.kernel.read(&sock, &mut [0; 8]) == Err(Errno::Again) {}
    assert_eq!(fixture.wait(Duration::ZERO), []);
}

#[test]
fn buffers_of_a_send_arrive_in_order() {
    let mut fixture = Fixture::new();
    let (sock, mut client) = fixture.pair(Token::new(1, 0));
    // Short ones are copied into one buffer.
    for length in [3, 256, 257, 2000] {
        let first = vec![b'a'; length];
        let rest = vec![b'b'; length];
        assert_eq!(fixture.send(&sock, &first, &rest), Ok(2 * length));
        let mut received = vec![0; 2 * length];
        client.read_exact(&mut received).unwrap();
        assert_eq!(received, [first, rest].concat());
    }
}

#[test]
fn half_closed_peer_receives_output() {
    let mut fixture = Fixture::new();
    let token = Token::new(1, 0);
    let (sock, mut client) = fixture.pair(token);
    client.write_all(b"last words").unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    fixture.until(token, true, false);
    assert_eq!(fixture.read_until_error(&sock, token), Ok(0));
    assert_eq!(fixture.send(&sock, b"ans", b"wer"), Ok(6));
    fixture.kernel.shutdown(&sock);
    let mut answer = String::new();
    client.read_to_string(&mut answer).unwrap();
    assert_eq!(answer, "answer");
    fixture.kernel.close(sock);
}

#[test]
fn closed_peer_causes_reset_then_broken_pipe() {
    let mut fixture = Fixture::new();
    let token = Token::new(1, 0);
    let (sock, client) = fixture.pair(token);
    // Unread input turns the peer's close into a reset.
    fixture.send(&sock, b"unread", b"").unwrap();
    client.peek(&mut [0; 1]).unwrap();
    drop(client);
    assert_eq!(fixture.read_until_error(&sock, token), Err(Errno::Reset));
    assert_eq!(fixture.send(&sock, b"x", b""), Err(Errno::Pipe));
}

#[test]
fn full_socket_reports_when_it_is_writable_again() {
    let mut fixture = Fixture::new();
    let (sock, mut client) = fixture.pair(SENDER);
    let megabyte = vec![1; 1 << 20];
    let mut sent = 0;
    loop {
        match fixture.send(&sock, &megabyte, &megabyte) {
            Ok(count) => sent += count,
            Err(error) => {
                assert_eq!(error, Errno::Again);
                break;
            }
        }
    }
    fixture.wait(Duration::ZERO);
    client.read_exact(&mut vec![0; sent]).unwrap();
    fixture.until(SENDER, false, true);
    assert_eq!(fixture.send(&sock, b"", b"more"), Ok(4));
}

#[test]
fn sends_of_a_batch_are_independent() {
    let mut fixture = Fixture::new();
    let (one, gone) = fixture.pair(Token::new(1, 0));
    let (two, mut client) = fixture.pair(Token::new(2, 0));
    fixture.kernel.shutdown(&one);
    let entry =
        |token, sock| Send { token, sock, bufs: [IoSlice::new(b"a"), IoSlice::new(b"b")].into(), done: None };
    let mut batch = [entry(Token::new(1, 0), &one), entry(Token::new(2, 0), &two)];
    fixture.kernel.send(&mut batch);
    assert_eq!(batch.map(|entry| entry.done), [Some(Err(Errno::Pipe)), Some(Ok(2))]);
    client.read_exact(&mut [0; 2]).unwrap();
    drop(gone);
}

#[test]
fn doorbell_wakes_before_and_during_a_wait() {
    let (address, mut listeners) = listen_shards("127.0.0.1:0".parse().unwrap(), 1).unwrap();
    let sockets = ShardSockets::open(vec![listeners.pop().unwrap()], usize::MAX).unwrap();
    let doorbell = sockets.doorbell();
    let mut fixture = Fixture { kernel: EpollKernel::new(EpollIo::new(sockets), NoMailbox), address };
    // Before the wait, repeatedly, although the counter is never read.
    for _ in 0..3 {
        doorbell.ring();
        assert_eq!(fixture.wait(PATIENCE), [Event::Doorbell]);
        assert_eq!(fixture.wait(Duration::ZERO), []);
    }
    // During a wait without a timeout.
    let (woken_in, woken) = mpsc::channel();
    let (ready_in, ready) = mpsc::channel();
    let ringer = doorbell.clone();
    let sleeper = std::thread::spawn(move || {
        let (_, mut listeners) = listen_shards("127.0.0.1:0".parse().unwrap(), 1).unwrap();
        let sockets = ShardSockets::open(vec![listeners.pop().unwrap()], usize::MAX).unwrap();
        ready_in.send(sockets.doorbell()).unwrap();
        let mut kernel = EpollKernel::new(EpollIo::new(sockets), NoMailbox);
        kernel.wait(None).unwrap();
        let mut events = Vec::new();
        kernel.events(&mut events);
        woken_in.send(events).unwrap();
    });
    let theirs = ready.recv_timeout(PATIENCE).unwrap();
    // Another shard's doorbell does not wake it.
    ringer.ring();
    assert_eq!(woken.recv_timeout(Duration::from_millis(50)), Err(mpsc::RecvTimeoutError::Timeout));
    theirs.ring();
    assert_eq!(woken.recv_timeout(PATIENCE).unwrap(), [Event::Doorbell]);
    sleeper.join().unwrap();
}

#[test]
fn accepted_sockets_inherit_options() {
    let mut fixture = Fixture::new();
    let (sock, _client) = fixture.pair(Token::new(0, 0));
    let options = socket2::SockRef::from(&sock);
    assert!(options.tcp_nodelay().unwrap());
    assert_eq!(options.tcp_user_timeout().unwrap(), Some(Duration::from_secs(30)));
    assert_eq!(options.tcp_notsent_lowat().unwrap(), 32 << 10);
    assert!(!options.keepalive().unwrap());
    assert!(options.nonblocking().unwrap());
    let flags = rustix::io::fcntl_getfd(&sock).unwrap();
    assert!(flags.contains(rustix::io::FdFlags::CLOEXEC));
}

#[test]
fn time_for_acknowledgements_only_grows() {
    let mut fixture = Fixture::new();
    let (sock, _client) = fixture.pair(Token::new(0, 0));
    for (asked_s, expected_s) in [(3, 30), (900, 900)] {
        fixture.kernel.extend_ack_timeout(&sock, Duration::from_secs(asked_s));
        let timeout = socket2::SockRef::from(&sock).tcp_user_timeout().unwrap();
        assert_eq!(timeout, Some(Duration::from_secs(expected_s)));
    }
}

#[test]
fn socket_holds_little_for_a_peer_that_does_not_read_and_nothing_after_a_reset() {
    let mut fixture = Fixture::new();
    let (sock, mut client) = fixture.pair(SENDER);
    assert_eq!(fixture.kernel.buffered_bytes(&sock), 0);
    while fixture.send(&sock, &[7; 8192], b"").is_ok() {}
    // Bytes in flight count too, up to the window of the peer.
    let held = fixture.kernel.buffered_bytes(&sock);
    assert!((16 << 10..512 << 10).contains(&held), "{held} bytes");
    fixture.kernel.reset(sock);
    assert_eq!(client.read_to_end(&mut Vec::new()).unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[test]
fn port_is_shared_by_shards_only() {
    let (address, listeners) = listen_shards("127.0.0.1:0".parse().unwrap(), 3).unwrap();
    for listener in &listeners {
        let bound = socket2::SockRef::from(listener).local_addr().unwrap();
        assert_eq!(bound.as_socket(), Some(address));
    }
    let error = listen_shards(address, 2).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AddrInUse);
    assert!(error.to_string().contains(&address.to_string()), "{error}");
    drop(listeners);
    // May take a moment: a process that another test is starting can briefly hold copies of the descriptors.
    let again = (0..1000).any(|_| {
        std::thread::sleep(Duration::from_millis(5));
        listen_shards(address, 2).is_ok()
    });
    assert!(again, "the port is still in use");
}

#[test]
fn connections_are_refused_after_stop_listening() {
    let mut fixture = Fixture::new();
    fixture.kernel.stop_listening();
    assert_eq!(TcpStream::connect(fixture.address).unwrap_err().kind(), ErrorKind::ConnectionRefused);
    assert_eq!(fixture.kernel.accept().map(drop), Err(Errno::Again));
}

/// The limit on descriptors applies to the process, so this test starts one of its own.
#[test]
fn connections_wait_while_there_is_no_descriptor() {
    const CHILD: &str = "MULTIBEAM_TEST_CHILD";
    const NAME: &str = "epoll_kernel::connections_wait_while_there_is_no_descriptor";
    if std::env::var_os(CHILD).is_none() {
        let this = std::env::current_exe().unwrap();
        let child =
            std::process::Command::new(this).args(["--exact", NAME, "--nocapture"]).env(CHILD, "1").output();
        let child = child.unwrap();
        assert!(child.status.success(), "{}", String::from_utf8_lossy(&child.stderr));
        assert!(String::from_utf8_lossy(&child.stdout).contains("1 passed"));
        return;
    }
    let mut fixture = Fixture::new();
    let mut clients: Vec<TcpStream> = (0..4).map(|_| fixture.connect()).collect();
    // Two of four fit. The system assigns the lowest free descriptor, so all below are in use.
    let held = [fixture.accept(), fixture.accept()];
    let next = held[1].as_raw_fd() + 1;
    let limit = Rlimit { current: Some(u64::try_from(next).unwrap()), ..getrlimit(Resource::Nofile) };
    setrlimit(Resource::Nofile, limit).unwrap();
    assert_eq!(fixture.kernel.accept().map(drop), Err(Errno::OutOfDescriptors));
    // The others cause no further event, but can be accepted once descriptors are free.
    assert_eq!(fixture.wait(Duration::ZERO), [Event::Accept]);
    assert_eq!(fixture.wait(Duration::ZERO), []);
    for sock in held {
        fixture.kernel.close(sock);
    }
    let served = [fixture.kernel.accept().unwrap(), fixture.kernel.accept().unwrap()];
    fixture.send(&served[1].0, b"served", b"").unwrap();
    let mut answer = [0; 6];
    clients[3].read_exact(&mut answer).unwrap();
    assert_eq!(&answer, b"served");
}

#[test]
fn deferred_connection_is_accepted_with_its_first_bytes() {
    let (address, mut listeners) = listen_shards("127.0.0.1:0".parse().unwrap(), 1).unwrap();
    defer_accept(&listeners[0]).unwrap();
    let sockets = ShardSockets::open(vec![listeners.pop().unwrap()], usize::MAX).unwrap();
    let mut fixture = Fixture { kernel: EpollKernel::new(EpollIo::new(sockets), NoMailbox), address };
    let _silent = TcpStream::connect(address).unwrap();
    let mut speaking = TcpStream::connect(address).unwrap();
    speaking.write_all(b"MB").unwrap();
    let first = socket2::Socket::from(fixture.accept());
    assert_eq!(first.peer_addr().unwrap().as_socket(), Some(speaking.local_addr().unwrap()));
}
