//! Link threads of two nodes with real mailboxes between them and their shards. The connections are in
//! memory.

use multibeam_broker::commands::command::{Command, LinksCommand, PeerMessages, ShardCommand};
use multibeam_model::{Replica, Time};
use multibeam_node::linux::clock::Clock;
use multibeam_node::linux::epoll::Doorbell;
use multibeam_node::linux::os::{Mailboxes, RingMailbox};
use multibeam_node::peer::link_thread::{DataLinks, LinkEnd, LinkSetup, data_links, serve};
use multibeam_node::peer::link_tls::MaybeTls;
use multibeam_node::platform::LinkThread;
use multibeam_node::shard::kernel::Mailbox;
use multibeam_wire::link::{Incarnation, NodeId};
use std::sync::Arc;
use std::time::Duration;
use std::{assert_matches, io};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::{sleep, timeout};

const HEARTBEAT: Duration = Duration::from_millis(20);

#[derive(Clone)]
struct InMemory(Clock);

impl LinkThread for InMemory {
    type Stream = DuplexStream;

    fn now(&self) -> Time {
        self.0.now()
    }

    async fn sleep(&self, duration: Duration) {
        sleep(duration).await;
    }

    fn adopt(&self, _: &mut DuplexStream) -> io::Result<()> {
        Ok(())
    }
}

/// A node with one shard, whose part the test takes.
struct Node {
    replica: Replica,
    shard: RingMailbox,
    links: Arc<DataLinks<DuplexStream>>,
    _runtime: RingMailbox,
}

const LINK_THREAD: usize = 2;

impl Node {
    fn start(id: u64) -> Self {
        let Mailboxes { mut shards, runtime, links: mailbox, .. } =
            Mailboxes::new(vec![Doorbell::new().unwrap()], 16, 16);
        let setup = LinkSetup {
            node: id.to_string(),
            shards: 1,
            ring_replies: 16,
            heartbeat: HEARTBEAT,
            silent_after: HEARTBEAT * 5,
        };
        let (links, new_links) = data_links();
        spawn_local(serve(InMemory(Clock::start()), mailbox, setup, new_links));
        let replica = Replica { node: NodeId(id), incarnation: Incarnation(1) };
        Self { replica, shard: shards.pop().unwrap(), links: Arc::new(links), _runtime: runtime }
    }

    fn link(&self, peer: Replica, stream: DuplexStream) -> JoinHandle<LinkEnd> {
        let links = Arc::clone(&self.links);
        spawn_local(async move {
            links.run(peer, MaybeTls::Plain(stream), Vec::new(), std::future::pending()).await
        })
    }

    fn push(&mut self, command: LinksCommand) {
        self.shard.push(LINK_THREAD, Command::Links(command));
        self.shard.flush();
    }

    async fn next(&mut self) -> ShardCommand {
        let command = async {
            loop {
                if let Some((_, command)) = self.shard.receive() {
                    self.shard.drained();
                    return command;
                }
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(Duration::from_secs(10), command).await.expect("no command for the shard")
    }

    async fn has_event(&mut self) -> bool {
        sleep(HEARTBEAT).await;
        !self.shard.is_empty()
    }

    /// The number of the link that is announced to the shard.
    async fn next_link(&mut self) -> Option<u64> {
        let command = self.next().await;
        let ShardCommand::PeerLink { link, .. } = command else { panic!("{command:?}") };
        link
    }

    async fn received(&mut self) -> Box<PeerMessages> {
        let command = self.next().await;
        let ShardCommand::FromPeer(messages) = command else { panic!("{command:?}") };
        messages
    }

    async fn sent(&mut self) -> Box<PeerMessages> {
        let command = self.next().await;
        let ShardCommand::SentToPeer(messages) = command else { panic!("{command:?}") };
        messages
    }
}

/// A message for partition 0 of class 0.
fn message(body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32).to_be_bytes()[..], &[0; 4], body].concat()
}

fn messages(peer: Replica, link: u64, body: &[u8]) -> LinksCommand {
    LinksCommand::SendToPeer(Box::new(PeerMessages { peer, link, bytes: message(body) }))
}

fn connect(a: &Node, b: &Node) -> [JoinHandle<LinkEnd>; 2] {
    let (to_a, to_b) = duplex(1 << 16);
    [a.link(b.replica, to_b), b.link(a.replica, to_a)]
}

async fn linked() -> (Node, Node, u64) {
    let mut a = Node::start(1);
    let mut b = Node::start(2);
    let _ = connect(&a, &b);
    let link = a.next_link().await.unwrap();
    b.next_link().await.unwrap();
    (a, b, link)
}

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    LocalSet::new().block_on(&runtime, test);
}

#[test]
fn messages_arrive_in_order_and_their_buffers_return() {
    run(async {
        let (mut a, mut b, link) = linked().await;
        let bodies = [b"first", &[7; 1 << 20][..], b"last"];
        for body in bodies {
            a.push(messages(b.replica, link, body));
        }
        let expected = bodies.map(message).concat();
        let mut received = Vec::new();
        while received.len() < expected.len() {
            let messages = b.received().await;
            assert_eq!(messages.peer, a.replica);
            received.extend_from_slice(&messages.bytes);
            b.push(LinksCommand::HandledFromPeer(messages));
        }
        assert!(received == expected);
        for body in bodies {
            assert_eq!(a.sent().await.bytes, message(body));
        }
        assert_eq!(a.links.traffic().messages_sent, 3);
        assert_eq!(b.links.traffic().messages_received, 3);
    });
}

#[test]
fn slow_shard_holds_back_its_peer_and_no_other() {
    run(async {
        let (mut a, mut b, link) = linked().await;
        for number in 0..8 {
            a.push(messages(b.replica, link, &[number; 100]));
            a.sent().await;
        }
        let waiting = [b.received().await, b.received().await];
        assert!(!b.has_event().await, "the shard has answered none of two");
        let mut c = Node::start(3);
        let _ = connect(&c, &b);
        let link = c.next_link().await.unwrap();
        assert!(b.next_link().await.is_some());
        c.push(messages(b.replica, link, b"of another node"));
        assert_eq!(b.received().await.peer, c.replica);
        for messages in waiting {
            b.push(LinksCommand::HandledFromPeer(messages));
        }
        assert_eq!(b.received().await.peer, a.replica);
    });
}

#[test]
fn malformed_message_ends_the_link() {
    run(async {
        let mut a = Node::start(1);
        let mut b = Node::start(2);
        let [_, end_at_b] = connect(&a, &b);
        let link = a.next_link().await.unwrap();
        b.next_link().await.unwrap();
        a.push(messages(b.replica, link, b"malformed"));
        let received = b.received().await;
        b.push(LinksCommand::MalformedFromPeer(received));
        assert_eq!(b.next_link().await, None);
        let end = end_at_b.await.unwrap();
        assert!(matches!(end, LinkEnd::MalformedMessage), "{end}");
    });
}

#[test]
fn newer_connection_replaces_the_earlier_one() {
    run(async {
        let mut a = Node::start(1);
        let mut b = Node::start(2);
        let earlier = connect(&a, &b);
        let first = a.next_link().await.unwrap();
        b.next_link().await.unwrap();
        let _ = connect(&a, &b);
        let second = a.next_link().await.unwrap();
        assert!(second > first);
        assert!(b.next_link().await.is_some());
        for end in earlier {
            assert!(matches!(end.await.unwrap(), LinkEnd::Replaced));
        }
        // What was meant for the earlier connection is not sent.
        a.push(messages(b.replica, first, b"old"));
        a.push(messages(b.replica, second, b"new"));
        assert_eq!([a.sent().await.link, a.sent().await.link], [first, second]);
        assert_eq!(b.received().await.bytes, message(b"new"));
        // A connection of an earlier incarnation is refused.
        let before = Replica { incarnation: Incarnation(0), ..b.replica };
        let (_other_end, stream) = duplex(64);
        assert!(matches!(a.link(before, stream).await.unwrap(), LinkEnd::Replaced));
    });
}

#[test]
fn silent_peer_is_disconnected_and_idle_one_is_not() {
    run(async {
        let (mut a, mut b, _) = linked().await;
        let (mut other_end, stream) = duplex(1 << 10);
        let silent = Replica { node: NodeId(9), incarnation: Incarnation(1) };
        let end = a.link(silent, stream);
        assert!(a.next_link().await.is_some());
        assert!(matches!(end.await.unwrap(), LinkEnd::Silent(_)));
        assert_eq!(a.next_link().await, None);
        // The peer has received keep-alives, each of which is a whole prefix.
        let mut received = Vec::new();
        other_end.read_to_end(&mut received).await.unwrap();
        assert!(received.len() >= 16, "{received:?}");
        assert!(received.len().is_multiple_of(8), "{received:?}");
        assert!(!a.has_event().await, "the idle connection has ended");
        assert!(!b.has_event().await, "the idle connection has ended");
    });
}

#[test]
fn node_with_many_connections_sends_fewer_keep_alives_and_waits_for_a_slower_peer() {
    run(async {
        let a = Node::start(1);
        let mut peers = Vec::new();
        for id in 2..42 {
            let (mut other_end, stream) = duplex(1 << 10);
            other_end.write_all(&[0, 0, 0, 0, 255, 255, 255, 4]).await.unwrap();
            peers
                .push((other_end, a.link(Replica { node: NodeId(id), incarnation: Incarnation(1) }, stream)));
        }
        let (other_end, end) = peers.swap_remove(0);
        let end = end.await.unwrap();
        assert_matches!(end, LinkEnd::Silent(time) if time == HEARTBEAT * 8);
        let mut received = Vec::new();
        { other_end }.read_to_end(&mut received).await.unwrap();
        // Nine intervals have begun. With few connections, the node would have sent four keep-alives.
        let paces: Vec<u8> = received.chunks(8).map(|keep_alive| keep_alive[7]).collect();
        assert_eq!(paces, [5, 5]);
    });
}

/// Two peers fall silent after their connections became quiet. Only one of them is sent a message.
#[test]
fn quiet_connection_notices_a_silent_peer_by_the_next_message() {
    run(async {
        let mut a = Node::start(1);
        let peers = [8, 9].map(|id| Replica { node: NodeId(id), incarnation: Incarnation(1) });
        let mut ends = Vec::new();
        let mut streams = Vec::new();
        let mut links = Vec::new();
        for peer in peers {
            let (other_end, stream) = duplex(1 << 10);
            ends.push(a.link(peer, stream));
            streams.push(other_end);
            links.push(a.next_link().await.unwrap());
        }
        for _ in 0..15 {
            sleep(HEARTBEAT).await;
            for stream in &mut streams {
                stream.write_all(&[0, 0, 0, 0, 255, 255, 255, 1]).await.unwrap();
            }
        }
        a.push(messages(peers[1], links[1], b"unanswered"));
        assert!(matches!(ends.pop().unwrap().await.unwrap(), LinkEnd::Silent(_)));
        assert!(!ends[0].is_finished(), "the quiet connection has ended");
    });
}
