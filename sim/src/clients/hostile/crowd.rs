//! Attacks that need many connections, or use other ports than that of clients (P11). Only their effect on
//! others is checked: by all other oracles.

use super::raw::Raw;
use crate::clients::Shared;
use crate::plan::{ADMIN_PORT, CLIENT_PORT, Crowd};
use crate::random::Random;
use multibeam_wire::link::{Identity, Incarnation, LinkHello, LinkPayload, LinkPurpose};
use multibeam_wire::{Payload, Publish, Seq};
use std::rc::Rc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::time::{sleep, timeout};
use turmoil::net::TcpStream;

const WIDE: u16 = u16::MAX;

/// Time for which connections are held.
const HELD: Duration = Duration::from_millis(1_500);

const CONNECT_MAX: Duration = Duration::from_secs(1);

pub(super) async fn act(shared: &Rc<Shared>, node: usize, crowd: Crowd, random: &mut Random) {
    match crowd {
        Crowd::HalfFrames => hold(shared, node, CLIENT_PORT, 30, &half_frame(random)).await,
        Crowd::Sockets => hold(shared, node, CLIENT_PORT, 60, &[]).await,
        Crowd::AdminSilence => hold(shared, node, ADMIN_PORT, 40, b"GET /healthz HT").await,
        Crowd::HistoryFlood => publish(shared, node, random, 300, 900).await,
        Crowd::Producers => {
            for _ in 0..20 {
                publish(shared, node, random, 2, 10).await;
            }
        }
        Crowd::ForgedLink => forge_link(shared, node).await,
    }
}

/// Opens connections, sends the same bytes on each, and then nothing.
async fn hold(shared: &Rc<Shared>, node: usize, port: u16, count: usize, bytes: &[u8]) {
    let mut held = Vec::new();
    for _ in 0..count {
        if let Ok(Ok(mut stream)) = timeout(CONNECT_MAX, TcpStream::connect((shared.name(node), port))).await
        {
            let _ = timeout(CONNECT_MAX, stream.write_all(bytes)).await;
            held.push(stream);
        }
    }
    sleep(HELD).await;
}

/// HELLO, and a publish without its end.
fn half_frame(random: &mut Random) -> Vec<u8> {
    let mut bytes = Vec::new();
    Payload::Hello(Raw::hello_of(random.number())).encode(Seq(0), Seq(0), WIDE, &mut bytes);
    Payload::Publish(Publish::new(1, "hostile.half", &[b'x'; 700])).encode(Seq(1), Seq(0), WIDE, &mut bytes);
    bytes.truncate(bytes.len() - 1);
    bytes
}

/// Publishes under a new producer id.
async fn publish(shared: &Rc<Shared>, node: usize, random: &mut Random, count: u64, body_bytes: usize) {
    let Some(mut raw) = Raw::connect(shared, node, "crowd".to_owned()).await else { return };
    let mut bytes = raw.hello(random.number(), WIDE);
    let body = vec![b'x'; body_bytes];
    for number in 1..=count {
        let publish = Publish::new(number, "hostile.flood", &body);
        bytes.extend(raw.frame(&Payload::Publish(publish), WIDE));
    }
    raw.send(&bytes).await;
    raw.listen(Duration::from_millis(if count > 2 { 1_500 } else { 50 })).await;
}

/// Claims to be the next incarnation of another node.
async fn forge_link(shared: &Rc<Shared>, node: usize) {
    let nodes = shared.plan.cluster.nodes;
    for _ in 0..10 {
        let victim =
            shared.world.nodes[(node + 1) % nodes].cluster.borrow().as_ref().map(|cluster| cluster.own());
        if nodes > 1
            && let Some(victim) = victim
            && let Ok(Ok(mut stream)) =
                timeout(CONNECT_MAX, TcpStream::connect(shared.world.link_address(node))).await
        {
            let identity = Identity {
                feature_level: 1,
                cluster: victim.cluster,
                node: victim.node,
                disk: victim.disk,
                incarnation: Incarnation(victim.incarnation.0 + 1_000_000),
                epoch: Default::default(),
            };
            let address = "hostile:1";
            let purpose = LinkPurpose::Control;
            let hello = LinkHello {
                cluster_name: "",
                identity,
                purpose,
                address,
                clients: address,
                weight: 1,
                store: Default::default(),
                zone: "",
            };
            let mut bytes = Vec::new();
            LinkPayload::Hello(hello).encode(Seq(0), Seq(0), 0, &mut bytes);
            let _ = timeout(CONNECT_MAX, stream.write_all(&bytes)).await;
            sleep(Duration::from_millis(100)).await;
        }
    }
}
