//! What a chat needs, on real nodes with the Rust SDK: tokens of subscriptions, removal, presence and
//! connection events.

use crate::command_line::{PROGRAM, client, output, wait_until};
use crate::http_api::{Events, ask, publish, refusal, secret, token};
use crate::node_process::NodeProcess;
use crate::ports::free_addresses;
use crate::processes::{self, http};
use multibeam_client::{
    Client, Config, ErrorCode, Event, Presence, PresenceEvent, Start, Subscription, TcpConnector, TokenSource,
};
use serde_json::{Value, json};
use std::assert_matches;
use std::future::ready;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Three nodes with these settings at the top of their files. Anybody may manage them.
fn three(top: &str, auth: &str) -> Vec<NodeProcess> {
    let voters = free_addresses(3);
    let sections = format!("{auth}anonymous = 'manage admin, publish >'\n");
    let config = |own| format!("{top}\n{}", processes::config(own, &voters, &sections));
    let nodes: Vec<_> =
        voters.iter().map(|own| NodeProcess::start(Command::new(PROGRAM), &config(*own))).collect();
    processes::begin(&nodes);
    nodes
}

fn connect(node: &NodeProcess, token: TokenSource) -> Client {
    Client::connect(Config { token: Some(token), ..Config::new(node.clients().to_string()) }, TcpConnector)
}

/// A source that returns whatever was last put into the cell.
fn replaceable(token: String) -> (Arc<Mutex<String>>, TokenSource) {
    let cell = Arc::new(Mutex::new(token));
    let read = Arc::clone(&cell);
    (cell, TokenSource::from_fn(move || ready(Ok::<_, String>(read.lock().unwrap().clone()))))
}

async fn soon<T>(future: impl Future<Output = Option<T>>) -> T {
    tokio::time::timeout(Duration::from_secs(60), future).await.expect("waited in vain").unwrap()
}

async fn subscribed(client: &Client, topic: &str) -> Subscription {
    let mut subscription = client.subscribe(topic, Start::New).unwrap();
    let first = soon(subscription.next()).await;
    assert_matches!(first, Event::Subscribed { .. });
    subscription
}

#[expect(clippy::wildcard_enum_match_arm, reason = "any other event fails the test")]
async fn text(subscription: &mut Subscription) -> String {
    loop {
        match soon(subscription.next()).await {
            Event::Message(message) => return String::from_utf8(message.body.to_vec()).unwrap(),
            Event::Subscribed { .. } => {}
            other => panic!("{other:?}"),
        }
    }
}

async fn end(subscription: &mut Subscription) -> Option<ErrorCode> {
    let event = soon(subscription.next()).await;
    let Event::Ended(error) = event else { panic!("{event:?}") };
    error.code
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_user_loses_one_room_at_all_nodes_and_keeps_the_rest() {
    let (key, auth) = secret("removal");
    let nodes = three("", &auth);
    let ann = token(&key, &["ann@example.org", "--subscribe", "user.${sub}.msg"]);
    let old = token(&key, &["ann@example.org", "--subscription", "room.7"]);
    let (of_room, source) = replaceable(old.clone());
    let tabs = [0, 1].map(|at| connect(&nodes[at], TokenSource::fixed(&ann)));
    let mut inbox = subscribed(&tabs[0], "user.ann@example~2Eorg.msg").await;
    let mut asking = subscribed(&tabs[0].with_subscription_token(source), "room.7").await;
    let mut fixed = subscribed(&tabs[1].with_subscription_token(TokenSource::fixed(&old)), "room.7").await;
    let wide = token(&key, &["ann@example.org", "--subscribe", "room.*"]);
    let mut stream = Events::open(&nodes[1], "topic=room.7", &wide, &[]);
    stream.next("subscribed");
    publish(&nodes[2], "room.7", "", "before");
    assert_eq!([text(&mut asking).await, text(&mut fixed).await], ["before"; 2]);
    stream.next("message");

    of_room.lock().unwrap().clear();
    let removal = json!({"sub": "ann@example.org", "topic": "room.7"}).to_string();
    wait_until("all nodes confirm", || {
        ask(&nodes[2], "/v1/unsubscribe", "", &["-d", &removal]).1["confirmed"] == true
    });
    publish(&nodes[2], "room.7", "", "after");
    assert_eq!(
        [end(&mut asking).await, end(&mut fixed).await],
        [ErrorCode::Forbidden, ErrorCode::TokenRevoked].map(Some)
    );
    assert_eq!(stream.next("end")["code"], "RIGHTS_REDUCED");
    assert_eq!(refusal(ask(&nodes[0], "/v1/history?topic=room.7", &wide, &[])), (403, 30));
    assert_eq!(ask(&nodes[0], "/v1/history?topic=room.8", &wide, &[]).0, 200);
    let again = tabs[0].with_subscription_token(TokenSource::fixed(&old)).subscribe("room.7", Start::First);
    assert_eq!(end(&mut again.unwrap()).await, Some(ErrorCode::TokenRevoked));

    publish(&nodes[2], "user.ann@example~2Eorg.msg", "", "still online");
    assert_eq!(text(&mut inbox).await, "still online");
    assert!(tabs.iter().all(|tab| tab.stats().connects == 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_subscription_is_repeated_once_with_a_new_token() {
    let (key, auth) = secret("new-room");
    let node = NodeProcess::start(Command::new(PROGRAM), &auth);
    let (cell, source) = replaceable(token(&key, &["42", "--subscribe", "room.1"]));
    let client = connect(&node, source);
    let mut first = subscribed(&client, "room.1").await;
    assert_eq!(end(&mut client.subscribe("room.2", Start::New).unwrap()).await, Some(ErrorCode::Forbidden));

    *cell.lock().unwrap() = token(&key, &["42", "--subscribe", "room.*"]);
    let _second = subscribed(&client, "room.2").await;
    *cell.lock().unwrap() = token(&key, &["42", "--subscribe", "room.2"]);
    client.refresh_token().await.unwrap();
    assert_eq!((end(&mut first).await, client.stats().connects), (Some(ErrorCode::Forbidden), 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_handler_keeps_its_connection() {
    let node = NodeProcess::start(Command::new(PROGRAM), "[limits]\nack_timeout_ms = 3000\n");
    let client = Client::connect(Config::new(node.clients().to_string()), TcpConnector);
    let mut slow = subscribed(&client, "slow").await;
    ["1", "2"].iter().for_each(|text| publish(&node, "slow", "", text));
    assert_eq!(text(&mut slow).await, "1");
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!((text(&mut slow).await.as_str(), client.stats().connects), ("2", 1));
}

#[expect(clippy::wildcard_enum_match_arm, reason = "any other event fails the test")]
async fn next_change(presence: &mut Presence) -> String {
    match soon(presence.next()).await {
        PresenceEvent::Joined(member) => format!("+{}", member.info["name"].as_str().unwrap()),
        PresenceEvent::Left(member) => format!("-{}", member.info["name"].as_str().unwrap()),
        other => format!("{other:?}"),
    }
}

/// A connection of the user that stays with its node, and subscribes to `room.7`.
async fn tab(node: &NodeProcess, key: &Path, name: &str) -> (Client, Subscription) {
    let info = json!({ "name": name }).to_string();
    let client =
        connect(node, TokenSource::fixed(token(key, &[name, "--subscribe", "room.7", "--info", &info])));
    let subscription = subscribed(&client, "room.7").await;
    (client, subscription)
}

#[tokio::test(flavor = "multi_thread")]
async fn presence_lists_each_user_once_until_the_last_tab_is_closed() {
    let (key, auth) = secret("presence");
    let mut nodes = three("presence = ['room.*']", &auth);
    let watcher =
        connect(&nodes[0], TokenSource::fixed(token(&key, &["w", "--subscribe", "$presence.room.7"])));
    let mut presence = watcher.presence("room.7").unwrap();
    assert_eq!(next_change(&mut presence).await, "Ready");
    let first = tab(&nodes[1], &key, "Ann").await;
    assert_eq!(next_change(&mut presence).await, "+Ann");
    let second = tab(&nodes[2], &key, "Ann").await;
    let bob = tab(&nodes[1], &key, "Bob").await;
    assert_eq!(next_change(&mut presence).await, "+Bob");
    let listed = ask(&nodes[0], "/v1/presence?topic=room.7", "", &[]).1;
    assert_eq!((&listed["count"], listed["users"].as_array().unwrap().len()), (&json!(3), 2), "{listed}");

    // If the first tab were a leave, it would come before that of Bob at the same node.
    first.0.close().await;
    bob.0.close().await;
    assert_eq!(next_change(&mut presence).await, "-Bob");
    assert_eq!(presence.members().count(), 1);

    // Ann moves to another node without leaving.
    assert!(nodes.pop().unwrap().stop().0.success());
    let _cy = tab(&nodes[0], &key, "Cy").await;
    assert_eq!(next_change(&mut presence).await, "+Cy");
    drop(second.1);
    assert_eq!(next_change(&mut presence).await, "-Ann");
}

#[test]
fn group_reads_connects_and_disconnects_with_subject_address_and_reason() {
    let (key, auth) = secret("connection-events");
    let node = NodeProcess::start(Command::new(PROGRAM), &format!("connection_events = true\n{auth}"));
    let run = |command, args: &[&str], claims: &[&str]| {
        let mut command = client(command, node.clients(), args);
        command.env("MULTIBEAM_TOKEN", token(&key, claims));
        output(command)
    };
    run("pub", &["a", "x"], &["42", "--publish", "a"]).good();
    let refused = run("sub", &["$connections.>"], &["43", "--subscribe", ">"]);
    assert!(refused.stderr.contains("FORBIDDEN"), "{refused:?}");

    let backend = ["backend", "--subscribe", "$connections.>", "--subscribe", "$group.audit"];
    let args = ["$connections.user.42", "--group", "audit", "--json", "--count", "2"];
    let events = run("sub", &args, &backend).good().bodies();
    let events: Vec<Value> = events.iter().map(|event| serde_json::from_str(event).unwrap()).collect();
    let fields = |at: usize| json!(["type", "sub", "address", "reason"].map(|key| &events[at][key]));
    assert_eq!(fields(0), json!(["connect", "42", "127.0.0.1", null]));
    assert_eq!(fields(1), json!(["disconnect", "42", "127.0.0.1", "NORMAL"]));
    assert_eq!(events[0]["connection"], events[1]["connection"]);
}

#[test]
fn api_address_serves_no_admin_endpoints() {
    let api = free_addresses(1)[0];
    let node = NodeProcess::start(Command::new(PROGRAM), &format!("api = '{api}'\n"));
    let status = |server, path: &str| {
        http(server, &format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")).0
    };
    for path in ["/v1/history?topic=a", "/healthz", "/readyz", "/multibeam.min.js"] {
        assert_eq!(status(api, path), 200, "{path}");
    }
    for path in ["/", "/metrics", "/groups", "/classes"] {
        assert_eq!([status(api, path), status(node.admin(), path)], [404, 200], "{path}");
    }
    assert_eq!(status(api, "/v1/../metrics"), 404);
}
