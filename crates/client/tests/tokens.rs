//! Tokens through the client API, with paused time. The conformance scripts cover the decisions of the
//! session.

use crate::support::{ClientFrame, ServerEnd, accept, client, config};
use multibeam_client::{
    Config, ConnectionError, Position, Session, Start, State, SubscribeError, TokenSource,
};
use multibeam_wire::{Authorized, CloseCode, Payload, Topics};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

fn with_token(token: TokenSource) -> Config {
    Config { token: Some(token), ..config() }
}

/// Calls `function` with the number of the call, from 1.
fn counted<F>(function: impl Fn(u32) -> F + Send + Sync + 'static) -> Config
where
    F: Future<Output = Result<String, &'static str>> + Send + 'static,
{
    let calls = AtomicU32::new(0);
    with_token(TokenSource::from_fn(move || function(calls.fetch_add(1, Ordering::Relaxed) + 1)))
}

async fn send(server: &mut ServerEnd, payload: Payload<'_>) {
    let bytes = server.node.frame(&payload);
    server.send(&bytes).await;
}

fn authorized<'a>(valid_ms: u32, topics: &'a [&'a str]) -> Payload<'a> {
    Payload::Authorized(Authorized { valid_ms, topics: Topics::new(topics) })
}

#[tokio::test(start_paused = true)]
async fn function_supplies_first_renewed_and_replaced_token() {
    let (_client, mut accepted) = client(counted(|call| async move {
        sleep(SECOND).await;
        Ok(format!("token-{call}"))
    }));
    let mut server = accept(&mut accepted).await;
    assert_eq!(server.node.token, "token-1");
    send(&mut server, authorized(5000, &[])).await;
    assert_eq!(server.next().await, Some(ClientFrame::Token("token-2".to_owned())));
    send(&mut server, Payload::bye(CloseCode::TokenRevoked)).await;
    let next = timeout(60 * SECOND, accept(&mut accepted)).await.expect("a reconnect");
    assert_eq!(next.node.token, "token-3");
}

#[tokio::test(start_paused = true)]
async fn failed_and_hanging_calls_are_reported_and_retried() {
    let (client, mut accepted) = client(counted(|call| async move {
        match call {
            1 => Err("backend is down"),
            2 => std::future::pending().await,
            _ => Ok("late".to_owned()),
        }
    }));
    let error = client.wait_connected().await.unwrap_err();
    assert_eq!(error.to_string(), "the token function failed: backend is down");
    let server = timeout(60 * SECOND, accept(&mut accepted)).await.expect("a connection");
    assert_eq!(server.node.token, "late");
    let error = client.status().last_error.unwrap();
    assert_eq!(error.to_string(), "the token function failed: no result within 10000 ms");
}

#[tokio::test(start_paused = true)]
async fn close_drops_a_hanging_call() {
    let held = Arc::new(());
    let shared = Arc::downgrade(&held);
    let (client, _accepted) = client(counted(move |_| {
        let held = shared.upgrade();
        async move {
            let _held = held;
            std::future::pending().await
        }
    }));
    sleep(SECOND).await;
    assert_eq!(Arc::strong_count(&held), 2);
    client.close().await;
    assert_eq!(Arc::strong_count(&held), 1);
}

#[tokio::test(start_paused = true)]
async fn too_long_fixed_token_closes_the_client() {
    let (client, mut accepted) = client(with_token(TokenSource::fixed("x".repeat(16_385))));
    assert_eq!(client.wait_connected().await, Err(ConnectionError::TokenTooLong { len: 16_385 }));
    assert_eq!(client.state(), State::Closed);
    assert!(accepted.recv().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn handle_receives_subscriptions_until_the_client_is_closed() {
    let (client, mut accepted) = client(with_token(TokenSource::fixed("one")));
    let mut handle = client.token_subscriptions([], Start::New).unwrap();
    let reader = tokio::spawn(async move {
        let mut subscriptions = Vec::new();
        while let Some(subscription) = handle.next().await {
            subscriptions.push(subscription.topic().to_owned());
        }
        subscriptions
    });
    let mut server = accept(&mut accepted).await;
    send(&mut server, authorized(60_000, &["user.42", "news.>"])).await;
    sleep(SECOND).await;
    send(&mut server, authorized(60_000, &[])).await;
    send(&mut server, Payload::bye(CloseCode::TokenRevoked)).await;
    assert_eq!(timeout(60 * SECOND, reader).await.unwrap().unwrap(), ["user.42", "news.>"]);
    assert!(client.wait_connected().await.unwrap_err().is_token_refusal());
}

#[tokio::test(start_paused = true)]
async fn saved_cursor_of_the_other_kind_is_refused() {
    let (client, _accepted) = client(with_token(TokenSource::fixed("one")));
    let saved = [("news.>".to_owned(), Position::new(1, 7).into())];
    assert!(matches!(client.token_subscriptions(saved, Start::New), Err(SubscribeError::CursorMismatch)));
}

#[tokio::test(start_paused = true)]
async fn subscriptions_that_were_never_taken_are_removed() {
    let (client, mut accepted) = client(with_token(TokenSource::fixed("one")));
    let handle = client.token_subscriptions([], Start::New).unwrap();
    let mut server = accept(&mut accepted).await;
    send(&mut server, authorized(60_000, &["room.1"])).await;
    let Some(ClientFrame::Subscribe { id: first, .. }) = server.next().await else { panic!("SUBSCRIBE") };
    let bytes = [server.node.subscribed(first, 0, 0), server.node.delivery(first, 1, 0, b"1")].concat();
    server.send(&bytes).await;
    send(&mut server, authorized(60_000, &["room.2"])).await;
    assert_eq!(server.next().await, Some(ClientFrame::Unsubscribe(first)));
    assert_eq!(server.node.acked_by_client.0, 1, "the unread message leaves the window");
    let Some(ClientFrame::Subscribe { id: second, .. }) = server.next().await else { panic!("SUBSCRIBE") };
    drop(handle);
    assert_eq!(server.next().await, Some(ClientFrame::Unsubscribe(second)));
}

#[test]
fn debug_output_does_not_contain_the_token() {
    let session = Session::new(with_token(TokenSource::fixed("top-secret")));
    assert!(!format!("{session:?}").contains("top-secret"));
}
