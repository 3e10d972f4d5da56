//! The client API over in-memory streams, with paused time.

use crate::support::{ClientFrame, accept, after, client, config, stored, subscribed_event};
use multibeam_client::{
    Client, Config, ConnectionError, Connector, Event, PublishError, Start, State, SubscribeError,
    SubscriptionState, TopicError,
};
use multibeam_wire::{Payload, Seq};
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::io::DuplexStream;
use tokio::time::{Instant, timeout};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn publish_resolves_only_when_acknowledged() {
    let (client, mut accepted) = client(config());
    let mut server = accept(&mut accepted).await;
    client.wait_connected().await.unwrap();
    let mut publish = pin!(client.publish("a.b", "body"));
    assert_eq!(server.next_publish().await, (1, None), "queued before it is polled");
    assert!(timeout(SECOND, publish.as_mut()).await.is_err());
    let ack = server.node.acks(1);
    server.send(&ack).await;
    assert_eq!(publish.await, stored());
}

#[tokio::test(start_paused = true)]
async fn publishes_are_resent_in_order_after_reconnect() {
    let (client, mut accepted) = client(config());
    let mut server = accept(&mut accepted).await;
    let (first, second) = (client.publish("a.b", [1; 3000]), client.publish("a.c", [2; 10]));
    server.next_publish().await;
    server.next_publish().await;
    drop(server);
    let mut server = accept(&mut accepted).await;
    assert_eq!([server.next_publish().await, server.next_publish().await], [(1, Some(1)), (2, Some(1))]);
    let ack = server.node.acks(2);
    server.send(&ack).await;
    assert_eq!((first.await, second.await), (stored(), stored()));
    let lost = client.status().last_error.unwrap().to_string();
    assert_eq!(lost, "the connection to node:1 was lost: the node closed the connection");
    assert_eq!((client.stats().connects, client.stats().publishes_resent), (2, 2));
}

#[tokio::test(start_paused = true)]
async fn publish_waits_for_capacity_in_queue_and_ends_at_deadline() {
    let (client, mut accepted) = client(Config { publish_queue_messages_max: 1, ..config() });
    let mut server = accept(&mut accepted).await;
    let started = Instant::now();
    let (first, mut second) = (client.publish("a.b", "1"), client.publish("a.b", "2"));
    server.next_publish().await;
    assert!(timeout(SECOND, second.accepted()).await.is_err());
    let ack = server.node.acks(1);
    server.send(&ack).await;
    timeout(SECOND, second.accepted()).await.expect("room in the queue");
    assert_eq!(first.await, stored());
    assert_eq!(server.next_publish().await, (2, None));
    assert_eq!(second.await, Err(PublishError::Unknown));
    assert_eq!(started.elapsed(), 5 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn publish_ends_at_its_deadline_while_the_connection_is_closing() {
    let (client, mut accepted) = client(config());
    let mut server = accept(&mut accepted).await;
    let started = Instant::now();
    let publish = client.publish("a.b", "1");
    server.next_publish().await;
    tokio::time::sleep(SECOND * 9 / 2).await;
    // The client closes the connection after this protocol error, and waits in vain for the node to do the
    // same.
    let ack = server.node.acks(100);
    server.send(&ack).await;
    assert_eq!(publish.await, Err(PublishError::Unknown));
    assert_eq!(started.elapsed(), 5 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn message_is_acknowledged_when_next_event_is_requested() {
    let (client, mut accepted) = client(config());
    let mut subscription = client.subscribe("a.b", Start::New).unwrap();
    let mut server = accept(&mut accepted).await;
    let Some(ClientFrame::Subscribe { id, .. }) = server.next().await else {
        panic!("SUBSCRIBE after HELLO")
    };
    server.node.ack = Seq(1);
    let bytes = [server.node.subscribed(id, 0, 0), server.node.delivery(id, 1, 0, b"1")].concat();
    server.send(&bytes).await;
    assert_eq!(subscription.next().await, Some(subscribed_event(0, 0)));
    assert!(matches!(subscription.next().await, Some(Event::Message(_))));
    assert_eq!(subscription.cursor(), Some(after(1)));
    // It would be overdue after 750 ms.
    let early = timeout(SECOND * 7 / 10, server.next()).await;
    assert!(early.is_err(), "the application still processes the message");
    let started = Instant::now();
    assert!(timeout(2 * SECOND, subscription.next()).await.is_err());
    assert_eq!(server.next().await, Some(ClientFrame::Ack));
    assert_eq!(server.node.acked_by_client, Seq(1));
    assert!(started.elapsed() <= 2 * SECOND);
    drop(subscription);
    assert_eq!(server.next().await, Some(ClientFrame::Unsubscribe(id)));
}

#[tokio::test(start_paused = true)]
async fn task_that_waits_for_the_state_of_a_subscription_is_woken_by_each_change() {
    let (client, mut accepted) = client(config());
    let subscription = client.subscribe("a.b", Start::New).unwrap();
    // Only a wake-up lets a spawned task continue.
    let change = |known| timeout(SECOND, tokio::spawn(subscription.state_after(known)));
    let mut server = accept(&mut accepted).await;
    let Some(ClientFrame::Subscribe { id, .. }) = server.next().await else {
        panic!("SUBSCRIBE after HELLO")
    };

    let live = change(SubscriptionState::Loading);
    tokio::task::yield_now().await;
    server.node.ack = Seq(1);
    let bytes = server.node.subscribed(id, 0, 0);
    server.send(&bytes).await;
    assert_eq!(live.await.unwrap().unwrap(), SubscriptionState::Live);

    let interrupted = change(SubscriptionState::Live);
    tokio::task::yield_now().await;
    drop(server);
    assert_eq!(interrupted.await.unwrap().unwrap(), SubscriptionState::Interrupted);

    let closed = change(SubscriptionState::Interrupted);
    tokio::task::yield_now().await;
    drop(subscription);
    assert_eq!(closed.await.unwrap().unwrap(), SubscriptionState::Closed);
}

#[tokio::test(start_paused = true)]
async fn close_sends_bye_and_ends_publishes_and_subscriptions() {
    let (client, mut accepted) = client(config());
    let mut subscription = client.subscribe("a.b", Start::New).unwrap();
    let mut server = accept(&mut accepted).await;
    client.wait_connected().await.unwrap();
    let publish = client.publish("a.b", "x");
    server.next_publish().await;
    let clone = client.clone();
    let closing = tokio::spawn(async move { clone.close().await });
    assert_eq!(server.next().await, Some(ClientFrame::Bye(0)));
    assert_eq!(server.next().await, None);
    for _ in 0..3 {
        let bytes = server.node.frame(&Payload::Heartbeat);
        server.send(&bytes).await;
        tokio::time::sleep(SECOND / 10).await;
        assert!(!closing.is_finished(), "the client reads until the node closes its side");
    }
    drop(server);
    closing.await.unwrap();
    assert_eq!(publish.await, Err(PublishError::Unknown));
    assert_eq!(subscription.next().await, None);
    assert_eq!(client.state(), State::Closed);
    assert_eq!(client.publish("a.b", "x").await, Err(PublishError::Closed));
    assert_eq!(client.subscribe("a.b", Start::New).unwrap_err(), SubscribeError::Closed);
    assert!(accepted.recv().await.is_none(), "the driver has dropped the connector");
}

#[tokio::test(start_paused = true)]
async fn connection_is_closed_when_last_clone_is_dropped() {
    let (client, mut accepted) = client(config());
    let clone = client.clone();
    let mut server = accept(&mut accepted).await;
    clone.wait_connected().await.unwrap();
    drop(client);
    assert!(timeout(SECOND, server.next()).await.is_err());
    drop(clone);
    assert_eq!(server.next().await, Some(ClientFrame::Bye(0)));
    drop(server);
    assert!(accepted.recv().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn wait_connected_fails_after_each_server_was_tried() {
    let (client, accepted) = client(Config { servers: vec!["a:1".to_owned(), "b:1".to_owned()], ..config() });
    drop(accepted);
    let error = client.wait_connected().await.unwrap_err();
    assert_eq!(error.to_string(), "can't reach b:1: connection refused");
    assert_eq!(client.status().failures_in_row, 2);
    client.close().await;
    let nowhere = Client::connect(Config { servers: Vec::new(), ..config() }, multibeam_client::TcpConnector);
    assert_eq!(nowhere.wait_connected().await, Err(ConnectionError::NoServer));
}

#[tokio::test(start_paused = true)]
async fn hanging_connector_times_out_and_client_can_be_closed() {
    struct Hangs;
    impl Connector for Hangs {
        type Stream = DuplexStream;
        async fn connect(&self, _server: &str) -> io::Result<DuplexStream> {
            std::future::pending().await
        }
    }
    let client = Client::connect(config(), Hangs);
    let started = Instant::now();
    assert!(matches!(client.wait_connected().await, Err(ConnectionError::ConnectTimeout { .. })));
    assert_eq!(started.elapsed(), 5 * SECOND);
    client.close().await;
}

#[tokio::test(start_paused = true)]
async fn driver_sleeps_while_socket_is_blocked() {
    let (client, mut accepted) = client(config());
    let server = accept(&mut accepted).await;
    client.wait_connected().await.unwrap();
    let publish = client.publish("a.b", vec![0; 60_000]);
    // Nothing reads from the socket, so the connection times out after three heartbeat intervals. Paused time
    // advances only while the driver sleeps.
    assert_eq!(publish.await, Err(PublishError::Unknown));
    let mut status = client.status();
    while status.state == State::Connected {
        status = client.status_after(status.version).await;
    }
    assert!(matches!(status.last_error, Some(ConnectionError::Silent { .. })), "{status:?}");
    drop(server);
}

#[tokio::test(start_paused = true)]
async fn invalid_arguments_are_rejected_at_once() {
    let (client, _accepted) = client(config());
    assert_eq!(client.publish("a..b", "x").await, Err(TopicError::EmptySegment.into()));
    let long = client.publish("a", vec![0; 17 << 20]).await.unwrap_err();
    assert_eq!(long, PublishError::BodyTooLong { len: 17 << 20, len_max: 16 << 20 });
    assert!(long.is_not_stored());
    assert_eq!(client.subscribe("", Start::New).unwrap_err(), SubscribeError::Topic(TopicError::Empty));
}

#[tokio::test]
async fn refused_tcp_connection_is_reported_with_address() {
    // A port that is bound but not listening refuses connections, and no other process can take it.
    let taken = tokio::net::TcpSocket::new_v4().unwrap();
    taken.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let server = taken.local_addr().unwrap().to_string();
    let client = Client::connect(Config::new(server.clone()), multibeam_client::TcpConnector);
    let error = client.wait_connected().await.unwrap_err().to_string();
    assert!(error.starts_with(&format!("can't reach {server}: Connection refused")), "{error}");
}
