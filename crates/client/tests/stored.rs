//! Subscriptions with a stored cursor, manual acks and back-pressure, through the client API.

use crate::support::{ClientFrame, ServerEnd, accept, after, client, config};
use multibeam_client::{
    Client, Config, Cursor, CursorStore, CursorStoreError, Event, MemoryCursorStore, Message, Publish,
    SavedCursor, Start, StoredSubscription, SubscribeError, Subscription,
};
use multibeam_wire::SubscriptionId;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

/// Records saves, and fails on request.
#[derive(Clone, Default)]
struct RecordingStore {
    store: MemoryCursorStore,
    saves: Arc<Mutex<Vec<(Instant, Cursor)>>>,
    broken: Arc<Mutex<bool>>,
}

impl RecordingStore {
    fn saves(&self) -> Vec<String> {
        self.saves.lock().unwrap().iter().map(|(_, cursor)| cursor.to_string()).collect()
    }

    fn set_broken(&self, broken: bool) {
        *self.broken.lock().unwrap() = broken;
    }
}

impl CursorStore for RecordingStore {
    async fn load(&self, name: &str) -> Result<Option<SavedCursor>, CursorStoreError> {
        self.store.load(name).await
    }

    async fn save(&self, name: &str, saved: &SavedCursor) -> Result<(), CursorStoreError> {
        if *self.broken.lock().unwrap() {
            return Err(CursorStoreError::Unavailable { detail: "the disk is full".to_owned() });
        }
        self.saves.lock().unwrap().push((Instant::now(), saved.cursor.clone()));
        self.store.save(name, saved).await
    }
}

async fn subscription_of(server: &mut ServerEnd) -> (SubscriptionId, Start) {
    match server.next().await {
        Some(ClientFrame::Subscribe { id, start, .. }) => (id, start),
        other => panic!("expected SUBSCRIBE, got {other:?}"),
    }
}

async fn deliver(server: &mut ServerEnd, id: SubscriptionId, offsets: std::ops::RangeInclusive<u64>) {
    for offset in offsets {
        let bytes = server.node.delivery(id, offset, offset - 1, b"body");
        server.send(&bytes).await;
    }
}

/// A client with a stored subscription that begins at offset 0.
async fn follow(store: &RecordingStore) -> (Client, ServerEnd, StoredSubscription, SubscriptionId) {
    let (client, mut accepted) = client(config());
    let mut server = accept(&mut accepted).await;
    let mut stored = client.subscribe_stored("me", "a.b", Start::New, store.clone()).await.unwrap();
    let (id, start) = subscription_of(&mut server).await;
    assert_eq!(start, Start::New);
    let bytes = server.node.subscribed(id, 0, 0);
    server.send(&bytes).await;
    assert!(matches!(stored.next().await, Ok(Some(Event::Subscribed { .. }))));
    // Keep the connector working, but without a second node.
    tokio::spawn(async move { accepted.recv().await });
    (client, server, stored, id)
}

async fn message(stored: &mut StoredSubscription) -> Message {
    match stored.next().await {
        Ok(Some(Event::Message(message))) => message,
        other => panic!("expected a message, got {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn next_process_resumes_after_last_acked_message() {
    let store = RecordingStore::default();
    let (client_1, mut server, mut stored, id) = follow(&store).await;
    deliver(&mut server, id, 1..=3).await;
    message(&mut stored).await;
    message(&mut stored).await;
    sleep(SECOND).await;
    assert_eq!(store.saves().last().unwrap(), "1:1", "the second is not yet acked");
    // Simulates a crash: neither drop nor close runs.
    std::mem::forget((stored, client_1));
    let (client_2, mut accepted) = client(config());
    let mut server = accept(&mut accepted).await;
    let _stored = client_2.subscribe_stored("me", "a.b", Start::New, store).await.unwrap();
    assert_eq!(subscription_of(&mut server).await.1, Start::After(after(1)));
}

#[tokio::test(start_paused = true)]
async fn cursor_is_saved_at_most_once_per_interval() {
    let store = RecordingStore::default();
    let (_client, mut server, mut stored, id) = follow(&store).await;
    let began = Instant::now();
    for offset in 1..=100 {
        deliver(&mut server, id, offset..=offset).await;
        message(&mut stored).await;
        sleep(SECOND / 100).await;
    }
    assert!(timeout(SECOND, stored.next()).await.is_err());
    let took = began.elapsed();
    let saves = store.saves.lock().unwrap().clone();
    assert!(saves.windows(2).all(|pair| pair[1].0 - pair[0].0 >= SECOND / 5), "{saves:?}");
    assert!(saves.len() >= 4, "{saves:?}");
    assert!(saves.len() as u128 <= took.as_millis() / 200 + 1, "{saves:?}");
    assert_eq!(saves.last().unwrap().1, after(100));
}

#[tokio::test(start_paused = true)]
async fn close_acks_last_message_and_saves_at_once() {
    let store = RecordingStore::default();
    let (_client, mut server, mut stored, id) = follow(&store).await;
    deliver(&mut server, id, 1..=2).await;
    message(&mut stored).await;
    message(&mut stored).await;
    let began = Instant::now();
    stored.close().await.unwrap();
    assert_eq!(began.elapsed(), Duration::ZERO);
    assert_eq!(store.saves().last().unwrap(), "1:2");
    assert_eq!(server.next().await, Some(ClientFrame::Unsubscribe(id)));
}

#[tokio::test(start_paused = true)]
async fn drop_saves_cursor_without_last_message() {
    let store = RecordingStore::default();
    let (client, mut server, mut stored, id) = follow(&store).await;
    deliver(&mut server, id, 1..=2).await;
    message(&mut stored).await;
    message(&mut stored).await;
    // This works even after the client was closed.
    client.close().await;
    drop(stored);
    sleep(SECOND / 1000).await;
    assert_eq!(store.saves().last().unwrap(), "1:1");
}

#[tokio::test(start_paused = true)]
async fn failed_save_is_reported_and_retried() {
    let store = RecordingStore::default();
    let (_client, mut server, mut stored, id) = follow(&store).await;
    store.set_broken(true);
    deliver(&mut server, id, 1..=2).await;
    message(&mut stored).await;
    message(&mut stored).await;
    // The error is reported while no events arrive, and while events are queued.
    let error = timeout(SECOND, stored.next()).await.unwrap().unwrap_err();
    assert!(error.is_retryable());
    assert_eq!(error.to_string(), "the disk is full");
    deliver(&mut server, id, 3..=9).await;
    sleep(SECOND).await;
    assert!(stored.next().await.is_err());
    assert_eq!(message(&mut stored).await.position.offset.0, 3, "no event is lost");
    store.set_broken(false);
    sleep(SECOND).await;
    // An error from before the repair may still be pending.
    while stored.next().await.is_err() {}
    sleep(SECOND).await;
    assert_eq!(store.saves().last().unwrap(), "1:3");
    store.set_broken(true);
    assert!(stored.close().await.is_err(), "close reports that the last save failed");
}

#[tokio::test(start_paused = true)]
async fn subscribe_fails_if_stored_cursor_is_unusable() {
    struct Broken;
    impl CursorStore for Broken {
        async fn load(&self, _name: &str) -> Result<Option<SavedCursor>, CursorStoreError> {
            Err(CursorStoreError::Damaged { path: "here".to_owned() })
        }
        async fn save(&self, _name: &str, _saved: &SavedCursor) -> Result<(), CursorStoreError> {
            Ok(())
        }
    }
    let (client, _accepted) = client(config());
    let error = client.subscribe_stored("me", "a.b", Start::New, Broken).await.unwrap_err();
    assert!(matches!(error, SubscribeError::Store(CursorStoreError::Damaged { .. })));
    // The cursor of another topic.
    let store = MemoryCursorStore::new();
    let saved = SavedCursor { topic: "a.c".to_owned(), cursor: after(7) };
    store.save("me", &saved).await.unwrap();
    let error = client.subscribe_stored("me", "a.b", Start::New, store.clone()).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "the cursor me belongs to a.c, not to a.b; use a separate cursor for each topic or filter"
    );
    // A cursor of the wrong kind.
    let saved = SavedCursor { topic: "a.>".to_owned(), cursor: after(7) };
    store.save("me", &saved).await.unwrap();
    let error = client.subscribe_stored("me", "a.>", Start::New, store).await.unwrap_err();
    assert_eq!(error, SubscribeError::CursorMismatch);
}

#[tokio::test(start_paused = true)]
async fn acks_from_other_tasks_advance_saved_cursor() {
    let store = RecordingStore::default();
    let (_client, mut server, stored, id) = follow(&store).await;
    let mut stored = stored.with_manual_acks();
    deliver(&mut server, id, 1..=3).await;
    let (first, second, third) =
        (message(&mut stored).await, message(&mut stored).await, message(&mut stored).await);
    tokio::spawn(async move { second.ack() });
    sleep(SECOND).await;
    assert_eq!(store.saves().last().unwrap(), "1:0");
    tokio::spawn(async move {
        sleep(SECOND).await;
        first.ack();
    });
    sleep(2 * SECOND).await;
    assert_eq!(store.saves().last().unwrap(), "1:2", "saved without another call of next");
    drop(third);
    let again = message(&mut stored).await;
    assert_eq!((again.position.offset.0, again.attempt), (3, 2));
    stored.close().await.unwrap();
    assert_eq!(store.saves().last().unwrap(), "1:2");
    again.ack();
}

async fn next_message(subscription: &mut Subscription) -> Message {
    match subscription.next().await {
        Some(Event::Message(message)) => message,
        other => panic!("expected a message, got {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn message_of_panicked_task_is_redelivered_at_once() {
    let (client, mut accepted) = client(config());
    let mut server = accept(&mut accepted).await;
    let mut subscription = client.subscribe("a.b", Start::New).unwrap().with_manual_acks();
    let (id, _) = subscription_of(&mut server).await;
    let bytes = server.node.subscribed(id, 0, 0);
    server.send(&bytes).await;
    deliver(&mut server, id, 1..=1).await;
    assert!(matches!(subscription.next().await, Some(Event::Subscribed { .. })));
    let message = next_message(&mut subscription).await;
    let copy = message.clone();
    tokio::spawn(async move {
        sleep(SECOND).await;
        let _unacked = message;
        panic!("expected by this test");
    });
    let began = Instant::now();
    let again = timeout(2 * SECOND, next_message(&mut subscription)).await.expect("a redelivery");
    assert_eq!(began.elapsed(), SECOND, "at once");
    assert_eq!((again.position, again.attempt), (copy.position, 2));
    copy.ack();
    assert_eq!(subscription.acked_cursor(), Some(after(0)), "a clone can't acknowledge");
    let body = Arc::clone(&again.body);
    again.ack();
    assert_eq!((&*body, subscription.acked_cursor()), (&b"body"[..], Some(after(1))));
}

#[tokio::test(start_paused = true)]
async fn only_one_system_subscription_at_a_time() {
    let (client, mut accepted) = client(config());
    let system = client.subscribe_system().unwrap();
    assert_eq!(client.subscribe_system().unwrap_err(), SubscribeError::SystemSubscribed);
    drop(system);
    let mut system = client.subscribe_system().unwrap();
    let mut server = accept(&mut accepted).await;
    let part = server.node.part(1, 4, 4);
    let bytes = server.node.subscribed_to(SubscriptionId::SYSTEM, &[part]);
    server.send(&bytes).await;
    let bytes = server.node.delivery_of(part.channel, "sys.news", 5, 4);
    server.send(&bytes).await;
    assert!(matches!(system.next().await, Some(Event::Subscribed { .. })));
    assert_eq!(next_message(&mut system).await.topic.as_str(), "sys.news");
}

#[tokio::test(start_paused = true)]
async fn accepted_delays_fast_publisher_and_try_publish_returns_message() {
    let (client, mut accepted) = client(Config { publish_queue_messages_max: 4, ..config() });
    let mut server = accept(&mut accepted).await;
    let publisher = {
        let client = client.clone();
        tokio::spawn(async move {
            let mut publishing = Vec::new();
            for number in 0..20 {
                let mut publish = client.publish("a.b", number.to_string());
                publish.accepted().await;
                publishing.push(publish);
            }
            for publish in publishing {
                publish.await.unwrap();
            }
        })
    };
    let mut received = 0;
    while received < 20 {
        sleep(SECOND / 10).await;
        let full = client.try_publish(Publish::to("a.b", "now"));
        assert!(received >= 16 || full.is_err(), "after {received}");
        drop(full);
        while let Ok((number, _)) = timeout(SECOND / 100, server.next_publish()).await {
            received = number;
        }
        assert!(received <= 20);
        assert!(!publisher.is_finished());
        let ack = server.node.acks(u32::try_from(received).unwrap());
        server.send(&ack).await;
    }
    publisher.await.unwrap();
    let last = client.try_publish(Publish::to("a.b", "now")).unwrap();
    assert_eq!(server.next_publish().await.0, 21);
    let ack = server.node.acks(21);
    server.send(&ack).await;
    last.await.unwrap();
}
