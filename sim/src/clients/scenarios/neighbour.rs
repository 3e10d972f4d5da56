//! Neighbour (P11): the hostile user floods the first node in several ways at once, and another user works
//! there meanwhile. With `is_rough` users have tokens, and the hostile one has many addresses.
//!
//! - Latency: the neighbour keeps its connection, and its messages arrive in time. Each turn of a busy shard
//!   takes a millisecond.
//! - Access: it can connect again, use new topics, filters and groups, publish over HTTP, and open an event
//!   stream.
//! - History: its inbox, which is in the class that is flooded and has no subscriber, keeps its messages.
//!
//! In half of the seeds the classes are on disk, and the floods aim at that. The neighbour then also stores a
//! last value, and with a token an MQTT session. Without one, it would share the budget for sessions with the
//! hostile user.

use super::{Attempts, BEGIN_MS, Stage};
use crate::clients::workload::http;
use crate::clients::workload::mqtt::Link;
use crate::plan::tokens::token;
use crate::plan::{ADMIN_PORT, CLIENT_PORT, FLOOD_MS, TransportKind};
use hyper::Request;
use hyper::http::request::Builder;
use multibeam_client::{Client, Config, Event, HistoryRange, Publish, Start, Subscription, TokenSource};
use multibeam_node::config::NodeConfig;

use multibeam_wire::mqtt::{Connect, Version, reason};
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use turmoil::net::TcpStream;

const SUBJECT: &str = "neighbour";
const INBOX: &str = "neighbour.inbox";
const INBOX_MESSAGES: usize = 5;
const LIVE: &str = "neighbour.live";

/// The neighbour has its connection and its inbox by then.
pub(crate) const FLOODS_AT_MS: u64 = BEGIN_MS + 1_500;

/// From a publish to its delivery. Without a flood it takes up to 100 ms on the slow link of the plan.
const LATENCY_MAX: Duration = Duration::from_millis(500);

/// For anything that needs a new connection.
const ACCESS_MAX: Duration = Duration::from_millis(2_000);

/// The hostile user's sessions fill a budget of this size, and leave less than [`VALUE_BYTES`] of it.
const VALUES_BYTES_MAX: usize = 100_000;
const VALUE_BYTES: usize = 8_000;

/// The budget is far below the lowest setting, and has no reserve for a group. So it is only for the seeds
/// that flood sessions.
pub(super) fn configure(config: &mut NodeConfig) {
    if config.shard.classes.iter().any(|(id, _)| config.shard.classes.is_on_disk(id)) {
        config.shard.values_bytes_max = VALUES_BYTES_MAX;
    }
}

pub(super) async fn run(stage: Rc<Stage>) -> Result<(), String> {
    let (client, attempts) = connect(&stage);
    let prepare = async {
        for _ in 0..INBOX_MESSAGES {
            while client.publish(INBOX, "letter").await.is_err() {}
        }
        subscribed(client.subscribe(LIVE, Start::New)).await
    };
    let mut live = within(super::PATIENCE, "its first subscription", prepare).await?;
    let connections = attempts.count();
    let is_over = || stage.shared.time_us() / 1000 > FLOODS_AT_MS + FLOOD_MS;
    let latency = async {
        while !is_over() {
            within(LATENCY_MAX, "a message", round_trip(&client, LIVE, &mut live)).await?;
            stage.pause(20..=100).await;
        }
        Ok::<(), String>(())
    };
    let access = async {
        for round in (0..).take_while(|_| !is_over()) {
            use_new_connection(&stage, round).await?;
            if stage.shared.plan.node.store.is_some() {
                store_state(&stage, &client).await?;
            }
            within(
                ACCESS_MAX,
                "an HTTP publish",
                ask(&stage, ADMIN_PORT, Request::post("/v1/publish/neighbour.http")),
            )
            .await?;
            let stream = http::get("/v1/subscribe", &[("topic", LIVE)]);
            within(ACCESS_MAX, "an event stream", ask(&stage, CLIENT_PORT, stream)).await?;
            sleep(Duration::from_millis(200)).await;
        }
        Ok::<(), String>(())
    };
    tokio::try_join!(latency, access)?;
    if attempts.count() > connections {
        return Err(format!("the neighbour has lost its connection: {:?}", client.status().last_error));
    }
    let read =
        async { client.history(INBOX, HistoryRange::Oldest, 100).await.map_err(|error| error.to_string()) };
    let events = within(ACCESS_MAX, "its history", read).await?.events;
    if events.iter().filter(|event| matches!(event, Event::Message(_))).count() < INBOX_MESSAGES {
        return Err(format!("of {INBOX_MESSAGES} messages, the neighbour's inbox has only {events:?}"));
    }
    Ok(())
}

pub(super) async fn within<T>(
    limit: Duration,
    what: &str,
    work: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    match timeout(limit, work).await {
        Ok(result) => result.map_err(|error| format!("the neighbour was refused {what}: {error}")),
        Err(_) => Err(format!("the neighbour has waited {limit:?} for {what}")),
    }
}

/// A client that knows only the flooded node.
fn connect(stage: &Stage) -> (Client, Attempts) {
    let mut config = Config::new(stage.shared.name(0));
    config.simulation_seed = Some(stage.random.borrow_mut().number());
    config.backoff_max = Duration::from_millis(500);
    config.system_messages = false;
    let source = || TokenSource::from_fn(|| async { Ok::<_, Infallible>(token(SUBJECT, 3600).0) });
    config.token = stage.is_rough.then(source);
    let attempts = Attempts { count: Arc::default(), permits: Arc::clone(&stage.permits) };
    (Client::connect(config, attempts.clone()), attempts)
}

pub(super) async fn subscribed(
    subscription: Result<Subscription, impl ToString>,
) -> Result<Subscription, String> {
    let mut subscription = subscription.map_err(|error| error.to_string())?;
    match subscription.next().await {
        Some(Event::Subscribed { .. }) => Ok(subscription),
        other => Err(format!("{other:?}")),
    }
}

pub(super) async fn round_trip(
    client: &Client,
    topic: &str,
    subscription: &mut Subscription,
) -> Result<(), String> {
    client.publish(topic, "hello").await.map_err(|error| error.to_string())?;
    match subscription.next().await {
        Some(Event::Message(_)) => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

async fn use_new_connection(stage: &Stage, round: usize) -> Result<(), String> {
    let (client, _) = connect(stage);
    let filter = subscribed(client.subscribe(&format!("neighbour.{round}.*"), Start::New));
    let filter = within(ACCESS_MAX, "a new connection and filter", filter).await;
    let mut filter = filter.map_err(|detail| format!("{detail}; {:?}", client.status().last_error))?;
    within(ACCESS_MAX, "a new topic", round_trip(&client, &format!("neighbour.{round}.new"), &mut filter))
        .await?;
    let member = subscribed(client.subscribe_group("neighbour.jobs", &format!("neighbours-{round}")));
    within(ACCESS_MAX, "a new group", member).await?;
    client.close().await;
    Ok(())
}

/// Stores and deletes a last value, and opens a persistent MQTT session.
async fn store_state(stage: &Stage, client: &Client) -> Result<(), String> {
    for bytes in [VALUE_BYTES, 0] {
        let publishing = client.publish_with(Publish::to("neighbour.value", vec![0; bytes]).last_value());
        within(ACCESS_MAX, "a last value", async { publishing.await.map_err(|error| error.to_string()) })
            .await?;
    }
    let session = async {
        let mut link = Link::open(&stage.shared, 0, TransportKind::Plain, Version::V3).await?;
        let token = token(SUBJECT, 3600).0;
        let credentials =
            Connect { username: Some("token"), password: Some(token.as_bytes()), ..Connect::default() };
        link.connect(Connect { version: Version::V3, client_id: SUBJECT, ..credentials }).await?;
        link.disconnect(reason::SUCCESS).await;
        Some(())
    };
    if stage.is_rough {
        within(ACCESS_MAX, "an MQTT session", async { session.await.ok_or("no CONNACK".to_owned()) }).await?;
    }
    Ok(())
}

/// Sends a request that has to succeed.
async fn ask(stage: &Stage, port: u16, mut request: Builder) -> Result<(), String> {
    if stage.is_rough {
        request = request.header("authorization", format!("Bearer {}", token(SUBJECT, 3600).0));
    }
    let stream = TcpStream::connect((stage.shared.name(0), port)).await.map_err(|error| error.to_string())?;
    let mut response =
        http::send(stream, request, String::new()).await.ok_or("the node closed the connection")?;
    // A stream that is refused for now has the status 200 too.
    let expected = if port == CLIENT_PORT { "event: subscribed" } else { "position" };
    let mut body = String::new();
    while !body.contains(expected) {
        let chunk = http::next_chunk(response.body_mut()).await.flatten();
        body += &String::from_utf8_lossy(&chunk.ok_or_else(|| format!("{}, {body}", response.status()))?);
    }
    Ok(())
}
