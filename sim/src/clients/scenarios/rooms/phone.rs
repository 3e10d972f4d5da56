//! A phone of the first user, which follows the presence of the room with the protocol of Centrifugo's SDKs.
//!
//! It does what an application would: it subscribes with `join_leave`, asks for the list of users, and
//! applies the joins and leaves to that list. After any failure it begins again on a new connection.

use super::{ROOM, Run, claims_of};
use crate::clients::transport::Transports;
use crate::clients::workload::centrifuge::{Link, LinkEnd, REPLY_TIMEOUT};
use crate::oracles::p9_hostile_input;
use crate::plan::tokens::sign;
use crate::plan::{CLIENT_PORT, TransportKind};
use multibeam_token::Claims;
use multibeam_wire::centrifuge::{
    ChannelRequest, ClientInfo, ConnectRequest, Event, PING, Push, Reply, Request, Response, SubscribeRequest,
};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use turmoil::net::TcpStream;

/// The phone asks for the number of users this often, which also shows whether its connection works.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

/// What the phone shows.
#[derive(Debug, Default)]
pub(super) struct Screen {
    /// The users in the reply to `presence`, each with its `info`.
    listed: BTreeMap<String, Value>,
    /// The last join or leave of each user, which may be newer than the list although it has come first.
    changes: BTreeMap<String, Option<Value>>,
    pub(super) count: usize,
}

impl Screen {
    pub(super) fn users(&self) -> BTreeMap<String, Value> {
        let unchanged = self.listed.iter().filter(|(user, _)| !self.changes.contains_key(*user));
        let joined = self.changes.iter().filter_map(|(user, info)| Some((user, info.as_ref()?)));
        unchanged.chain(joined).map(|(user, info)| (user.clone(), info.clone())).collect()
    }
}

fn info_of(client: &ClientInfo) -> Value {
    serde_json::from_slice(&client.conn_info).unwrap_or_default()
}

struct Phone<'a> {
    run: &'a Run,
    link: Link,
    last_id: u32,
}

pub(super) async fn run(run: Run) {
    loop {
        if let Err(LinkEnd::Invalid(what)) = follow(&run).await {
            run.stage.shared.fail(p9_hostile_input::ORACLE, format!("the phone in the room got {what}"));
        }
        run.phone.take();
        run.stage.pause(200..=1_000).await;
    }
}

/// Follows the room on one connection, until that fails.
async fn follow(run: &Run) -> Result<(), LinkEnd> {
    let mut phone = Phone { run, link: open(run).await?, last_id: 0 };
    let claims =
        Claims { subscribe: vec![ROOM.to_owned(), format!("$presence.{ROOM}")], ..claims_of(0, 3600) };
    phone
        .call(Request::Connect(ConnectRequest { token: sign(&claims), ..ConnectRequest::default() }))
        .await?;
    let subscribe =
        SubscribeRequest { channel: ROOM.to_owned(), join_leave: true, ..SubscribeRequest::default() };
    phone.call(Request::Subscribe(subscribe)).await?;
    let room = || ChannelRequest { channel: ROOM.to_owned() };
    if let Response::Presence(result) = phone.call(Request::Presence(room())).await? {
        let users = result.presence.values().map(|client| (client.user.clone(), info_of(client)));
        run.phone.borrow_mut().listed = users.collect();
    }
    loop {
        if let Response::PresenceStats(stats) = phone.call(Request::PresenceStats(room())).await? {
            run.phone.borrow_mut().count = stats.num_users as usize;
        }
        if let Some(reply) = phone.next_reply(Instant::now() + COUNT_INTERVAL).await? {
            return Err(LinkEnd::Invalid(format!("{reply:?}, which belongs to no command")));
        }
    }
}

async fn open(run: &Run) -> Result<Link, LinkEnd> {
    let shared = &run.stage.shared;
    let kind = if shared.plan.node.tls.is_some() { TransportKind::Tls } else { TransportKind::Plain };
    let until = Instant::now() + REPLY_TIMEOUT;
    let opening = TcpStream::connect((shared.name(run.node()), CLIENT_PORT));
    let stream = timeout_at(until, opening).await.ok().and_then(Result::ok).ok_or(LinkEnd::Broken)?;
    let seed = run.stage.random.borrow_mut().number();
    Link::upgrade(Transports::new(kind).open(stream, seed), seed, until).await
}

impl Phone<'_> {
    /// Sends a command, and returns its response unless that is an error.
    async fn call(&mut self, request: Request) -> Result<Response, LinkEnd> {
        self.last_id += 1;
        self.link.send(self.last_id, request);
        let reply = self.next_reply(Instant::now() + REPLY_TIMEOUT).await?.ok_or(LinkEnd::Broken)?;
        match reply {
            Reply { response: Some(Response::Error(_)), .. } => Err(LinkEnd::Broken),
            Reply { id, response: Some(response) } if id == self.last_id => Ok(response),
            other => Err(LinkEnd::Invalid(format!("{other:?} for command {}", self.last_id))),
        }
    }

    /// Handles pings and pushes until a reply comes, or until that time.
    async fn next_reply(&mut self, until: Instant) -> Result<Option<Reply>, LinkEnd> {
        loop {
            match self.link.poll(until).await? {
                Some(Reply { id: 0, response: None }) => self.link.send_message(&PING),
                Some(Reply { id: 0, response: Some(Response::Push(push)) }) => self.handle_push(push)?,
                reply => return Ok(reply),
            }
        }
    }

    fn handle_push(&self, push: Push) -> Result<(), LinkEnd> {
        let changes = &mut self.run.phone.borrow_mut().changes;
        match push.event {
            Some(Event::Join(join)) => {
                changes.extend(join.info.map(|it| (it.user.clone(), Some(info_of(&it)))))
            }
            Some(Event::Leave(leave)) => changes.extend(leave.info.map(|it| (it.user, None))),
            // The moderator has removed the user, or the node has ended the subscription.
            Some(Event::Unsubscribe(_)) => return Err(LinkEnd::Broken),
            Some(Event::Publication(_) | Event::Subscribe(_)) | None => {}
        }
        Ok(())
    }
}
