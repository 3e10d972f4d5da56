//! Floods of the hostile user (P11): many connections that keep to the protocols, and take as much as they
//! can of one resource of the first node. Only their effect on other users and on the memory of the node is
//! checked.

use super::raw::Raw;
use super::{centrifuge, disk};
use crate::clients::Shared;
use crate::plan::{ADMIN_PORT, CLIENT_PORT, FLOOD_MS, Flood};
use crate::random::Random;
use multibeam_testkit::raw_client::{publish, subscribe};
use multibeam_wire::{Payload, Start};
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};
use turmoil::net::TcpStream;

const WIDE: u16 = u16::MAX;

/// Time between two connections, so that the simulated network's queue for them does not overflow.
const STAGGER: Duration = Duration::from_millis(10);

/// Until a connection that has ended is opened again.
const RETURN_AFTER: Duration = Duration::from_millis(500);

const BEAT: Duration = Duration::from_millis(200);

pub(super) async fn act(shared: &Rc<Shared>, flood: Flood, random: &mut Random) {
    let connections = match flood {
        Flood::Publishes
        | Flood::Filters
        | Flood::Topics
        | Flood::Groups
        | Flood::Inboxes
        | Flood::Sessions
        | Flood::Histories
        | Flood::CentrifugeCommands => 12,
        Flood::LargeMessages | Flood::SharedSubscriptions => 4,
        Flood::UnreadStreams => 24,
        Flood::SilentConnections | Flood::HeldBodies => 64,
    };
    for _ in 0..connections {
        let shared = Rc::clone(shared);
        let mut random = Random::new(random.number(), "flood");
        tokio::task::spawn_local(timeout(Duration::from_millis(FLOOD_MS), async move {
            loop {
                connect(&shared, flood, &mut random).await;
                sleep(RETURN_AFTER).await;
            }
        }));
        sleep(STAGGER).await;
    }
}

/// Runs one connection until it ends.
async fn connect(shared: &Rc<Shared>, flood: Flood, random: &mut Random) -> Option<()> {
    let authorization = super::token(shared).map(|token| format!("Authorization: Bearer {token}\r\n"));
    let head = |line: &str| {
        format!("{line} HTTP/1.1\r\nHost: localhost\r\n{}", authorization.as_deref().unwrap_or(""))
    };
    let (port, request) = match flood {
        Flood::Publishes | Flood::Filters | Flood::Topics | Flood::Groups => {
            return send(frames(shared, flood, random).await?).await;
        }
        Flood::Inboxes => return send(disk::fill_inboxes(shared, random).await?).await,
        Flood::Histories => return send(disk::read_histories(shared, random).await?).await,
        Flood::LargeMessages => return send(disk::send_large(shared, random).await?).await,
        Flood::SharedSubscriptions => return disk::leave_groups(shared, random).await,
        Flood::Sessions => return disk::leave_sessions(shared, random).await,
        Flood::CentrifugeCommands => return centrifuge::flood(shared, random).await,
        Flood::SilentConnections => (CLIENT_PORT, String::new()),
        Flood::UnreadStreams => (CLIENT_PORT, head("GET /v1/subscribe?topic=%3E&start=first") + "\r\n"),
        Flood::HeldBodies => {
            (ADMIN_PORT, head("POST /v1/publish") + "Content-Length: 500000\r\n\r\n{\"messages\": [")
        }
    };
    let mut stream = TcpStream::connect((shared.name(0), port)).await.ok()?;
    stream.write_all(request.as_bytes()).await.ok()?;
    if flood == Flood::UnreadStreams {
        std::future::pending::<()>().await;
    }
    stream.read_to_end(&mut Vec::new()).await.ok().map(drop)
}

/// Returns a connection, and the frames for it.
async fn frames(shared: &Rc<Shared>, flood: Flood, random: &mut Random) -> Option<(Raw, Vec<u8>)> {
    let mut raw = Raw::connect(shared, 0, format!("{flood:?}")).await?;
    let id = random.number() as u32;
    let mut bytes = raw.hello(id.into(), WIDE);
    let mut add = |payload: Payload<'_>| bytes.extend(raw.frame(&payload, WIDE));
    if flood == Flood::Filters {
        for number in 1..=200 {
            add(subscribe(number, &format!("flood.{id}.{number}{}", ".*.a".repeat(6)), Start::New));
        }
    } else if flood == Flood::Topics {
        for number in 1..=30_u32 {
            add(publish(number.into(), &format!("flood.{id}.{}", 2 * number - 1), b"x"));
            add(subscribe(2 * number, &format!("flood.{id}.{}", 2 * number), Start::New));
        }
    } else if flood == Flood::Groups {
        (1..=25).for_each(|number| {
            add(subscribe(number, "flood.jobs", Start::Group(&format!("g{id}-{number}"))))
        });
    } else {
        (1..=60).for_each(|number| add(publish(number, &format!("flood.{id}"), &[b'x'; 200])));
    }
    Some((raw, bytes))
}

/// Sends frames, and then keeps the connection alive.
async fn send((mut raw, mut bytes): (Raw, Vec<u8>)) -> Option<()> {
    while raw.send(&bytes).await && !raw.listen(BEAT).await {
        bytes = raw.frame(&Payload::Heartbeat, WIDE);
    }
    Some(())
}
