//! Pages of the history, from a scripted node.

use crate::support::{ClientFrame, ServerEnd, accept, after, after_each, at, client, config, filter_channel};
use multibeam_client::{Client, ErrorCode, Event, HistoryError, HistoryPage, HistoryRange, SubscribeError};
use multibeam_wire::{
    self as wire, Delivery, Gap, GapReason, Metadata, Offset, Outcome, Part, Payload, Position, Progress,
    Refusal, Replay, SubscriptionId,
};
use std::time::{Duration, UNIX_EPOCH};
use tokio::task::JoinHandle;
use tokio::time::timeout;

const FILTER: &str = "a.*";

/// Times of the messages in the partitions 0 to 3. Offsets count from 1.
const TIMES: [&[u64]; 4] = [&[10, 40, 41, 42, 90], &[20, 20, 50, 80], &[], &[5, 20, 95]];

/// Partitions and offsets of these messages, oldest first.
const MERGED: [&str; 12] =
    ["3/1", "0/1", "1/1", "1/2", "3/2", "0/2", "0/3", "0/4", "1/3", "1/4", "0/5", "3/3"];

type Reading = JoinHandle<Result<HistoryPage, HistoryError>>;

fn read(client: &Client, topic: &'static str, range: HistoryRange, limit: usize) -> Reading {
    let client = client.clone();
    tokio::spawn(async move {
        timeout(Duration::from_secs(2), client.history(topic, range, limit)).await.expect("a result")
    })
}

/// Waits for the next SUBSCRIBE and acknowledges it with the next frame. Other starts than a replay count as
/// one of everything.
async fn request(server: &mut ServerEnd) -> (SubscriptionId, Replay, Vec<wire::Cursor>) {
    loop {
        let frame = server.next().await.expect("a request");
        server.node.ack = server.node.last_received;
        match frame {
            ClientFrame::Replay(id, replay, cursors) => return (id, replay, cursors),
            ClientFrame::Subscribe { id, start: multibeam_client::Start::After(cursor), .. } => {
                let cursors = cursor.parts().map(|(partition, position)| wire::Cursor {
                    partition: partition.0,
                    position,
                    replay_to: None,
                });
                return (id, Replay::Since(0), cursors.collect());
            }
            ClientFrame::Subscribe { id, .. } => return (id, Replay::Since(0), Vec::new()),
            _ => {}
        }
    }
}

async fn send(server: &mut ServerEnd, payload: Payload<'_>) {
    let bytes = server.node.frame(&payload);
    server.send(&bytes).await;
}

/// Sends SUBSCRIBED with the partition, `from` and `head` of each part.
async fn subscribed(server: &mut ServerEnd, id: SubscriptionId, parts: &[(u32, u64, u64)]) {
    let parts: Vec<_> =
        parts.iter().map(|&(partition, from, head)| server.node.part(partition, from, head)).collect();
    let bytes = server.node.subscribed_to(id, &parts);
    server.send(&bytes).await;
}

/// A message that follows no other matching one.
fn message(partition: u32, offset: u64, time_ms: u64, body: &[u8]) -> Payload<'_> {
    Payload::Delivery(Delivery {
        channel: filter_channel(partition),
        position: at(offset),
        prev: Offset(0),
        skipped: false,
        topic: Some("a.b"),
        metadata: Metadata { time_ms, ..Metadata::default() },
        body,
    })
}

fn gap(partition: u32, from: Position, to: Position) -> Payload<'static> {
    Payload::Gap(Gap {
        channel: filter_channel(partition),
        from,
        to,
        reason: GapReason::Overflow,
        through: None,
    })
}

/// Answers one request from [`TIMES`], one partition after the other, each with a live message after its
/// head.
async fn serve(server: &mut ServerEnd) {
    let (id, replay, cursors) = request(server).await;
    let cursor = |partition| cursors.iter().find(|it| it.partition == partition);
    let from = |partition| cursor(partition).map_or(0, |it| it.position.offset.0);
    let parts: Vec<_> =
        (0..).zip(TIMES).map(|(partition, times)| (partition, from(partition), times.len() as u64)).collect();
    subscribed(server, id, &parts).await;
    for (partition, from, head) in parts {
        let end = cursor(partition).and_then(|it| it.replay_to).map_or(head, |to| to.0);
        let is_resumed = cursor(partition).is_some_and(|it| it.replay_to.is_none());
        let is_replayed = |offset: u64, time_ms| match replay {
            Replay::Recent(count) => is_resumed || offset + u64::from(count) > end,
            Replay::Since(since_ms) => time_ms >= since_ms,
            Replay::Values => unreachable!("history does not ask for values"),
        };
        for (offset, &time_ms) in (1..).zip(TIMES[partition as usize]) {
            if offset > from && is_replayed(offset, time_ms) {
                send(server, message(partition, offset, time_ms, b"")).await;
            }
        }
        send(server, Payload::Progress(Progress { channel: filter_channel(partition), to: at(head) })).await;
        send(server, message(partition, head + 1, 100, b"")).await;
    }
}

fn names(page: &HistoryPage) -> Vec<String> {
    let name = |event: &Event| match event {
        Event::Message(message) => format!("{}/{}", message.partition.0, message.position.offset.0),
        Event::Gap { partition, from, to, .. } => format!("gap {} {from} {to}", partition.0),
        other => panic!("{other:?} in a page"),
    };
    page.events.iter().map(name).collect()
}

/// Reads all pages of [`TIMES`] that follow from `range`.
async fn pages(mut range: HistoryRange, limit: usize) -> Vec<Vec<String>> {
    let (client, mut accepted) = client(config());
    let mut server = accept(&mut accepted).await;
    let next = if range == HistoryRange::Newest { HistoryRange::Before } else { HistoryRange::After };
    let mut pages = Vec::new();
    loop {
        let reading = read(&client, FILTER, range, limit);
        serve(&mut server).await;
        let page = reading.await.unwrap().unwrap();
        pages.push(names(&page));
        assert!(pages.len() <= MERGED.len(), "the pages don't end: {pages:?}");
        if !page.more {
            return pages;
        }
        range = next(page.cursor.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn paging_backwards_over_several_partitions_returns_each_message_once_in_order_of_time() {
    for limit in 1..=13 {
        assert_eq!(pages(HistoryRange::Newest, limit).await, MERGED.rchunks(limit).collect::<Vec<_>>());
    }
}

#[tokio::test(start_paused = true)]
async fn paging_forwards_over_several_partitions_returns_each_message_once_in_order_of_time() {
    for limit in 1..=13 {
        assert_eq!(pages(HistoryRange::Oldest, limit).await, MERGED.chunks(limit).collect::<Vec<_>>());
    }
}

#[tokio::test(start_paused = true)]
async fn later_pages_since_a_time_have_no_earlier_message() {
    for limit in 1..=7 {
        let since = HistoryRange::Since(UNIX_EPOCH + Duration::from_millis(41));
        assert_eq!(pages(since, limit).await, MERGED[6..].chunks(limit).collect::<Vec<_>>());
    }
}

#[tokio::test(start_paused = true)]
async fn reconnect_continues_a_page_up_to_its_bound_and_the_end_unsubscribes() {
    let (client, mut accepted) = client(config());
    let mut server = accept(&mut accepted).await;
    let reading = read(&client, "a.b", HistoryRange::Before(after(7)), 2);
    let cursors =
        |offset| vec![wire::Cursor { partition: 0, position: at(offset), replay_to: Some(Offset(7)) }];
    let (id, replay, first) = request(&mut server).await;
    assert_eq!((replay, first), (Replay::Recent(3), cursors(0)));
    subscribed(&mut server, id, &[(4, 0, 20)]).await;
    send(&mut server, message(4, 3, 30, b"")).await;
    drop(server);
    let mut server = accept(&mut accepted).await;
    assert_eq!(request(&mut server).await, (id, Replay::Recent(3), cursors(3)));
    subscribed(&mut server, id, &[(4, 3, 21)]).await;
    for offset in [5, 6, 8] {
        send(&mut server, message(4, offset, 10 * offset, b"")).await;
    }
    let page = reading.await.unwrap().unwrap();
    assert_eq!(names(&page), ["4/5", "4/6"]);
    assert_eq!((page.cursor, page.more), (Some(after(4)), true));
    assert_eq!(server.next().await, Some(ClientFrame::Unsubscribe(id)));
}

#[tokio::test(start_paused = true)]
async fn gap_is_in_the_page_whose_cursor_passes_it() {
    let (client, mut accepted) = client(config());
    let mut server = accept(&mut accepted).await;
    for (range, limit, expected, cursor) in [
        (HistoryRange::Newest, 1, &["0/6", "gap 0 1:6 1:7"][..], 5),
        (HistoryRange::Newest, 2, &["gap 0 1:0 1:2", "0/3", "gap 0 1:3 1:5", "0/6", "gap 0 1:6 1:7"], 2),
        (HistoryRange::Oldest, 1, &["gap 0 1:0 1:2", "0/3", "gap 0 1:3 1:5"], 5),
    ] {
        let reading = read(&client, FILTER, range, limit);
        let (id, ..) = request(&mut server).await;
        subscribed(&mut server, id, &[(0, 0, 7)]).await;
        for payload in [
            gap(0, at(0), at(2)),
            message(0, 3, 30, b""),
            gap(0, at(3), at(5)),
            message(0, 6, 60, b""),
            gap(0, at(6), at(9)),
        ] {
            send(&mut server, payload).await;
        }
        let page = reading.await.unwrap().unwrap();
        assert_eq!(names(&page), expected);
        assert_eq!(page.cursor, Some(after_each(&[(0, cursor)])));
    }
}

#[tokio::test(start_paused = true)]
async fn page_ends_once_its_bodies_exceed_a_mebibyte() {
    let (client, mut accepted) = client(config());
    let mut server = accept(&mut accepted).await;
    for (range, cursor) in [(HistoryRange::Newest, 2), (HistoryRange::Oldest, 18)] {
        let reading = read(&client, "a.b", range, 100);
        let (id, ..) = request(&mut server).await;
        subscribed(&mut server, id, &[(0, 0, 20)]).await;
        for offset in 1..=20 {
            send(&mut server, message(0, offset, offset, &vec![0; 60_000])).await;
            // Lets the client acknowledge the message, which keeps its window open.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let page = reading.await.unwrap().unwrap();
        assert_eq!((page.events.len(), page.cursor, page.more), (18, Some(after(cursor)), true));
    }
}

#[tokio::test(start_paused = true)]
async fn full_page_of_the_largest_size_has_more() {
    let (client, mut accepted) = client(config());
    let mut server = accept(&mut accepted).await;
    let reading = read(&client, "a.b", HistoryRange::Newest, 1000);
    let (id, replay, _) = request(&mut server).await;
    assert_eq!(replay, Replay::Recent(1000));
    subscribed(&mut server, id, &[(0, 0, 1500)]).await;
    for offset in 501..=1500 {
        send(&mut server, message(0, offset, offset, b"")).await;
    }
    let page = reading.await.unwrap().unwrap();
    assert_eq!((page.events.len(), page.cursor, page.more), (1000, Some(after(500)), true));
}

#[tokio::test(start_paused = true)]
async fn unreachable_or_removed_partition_is_an_error() {
    let (client, mut accepted) = client(config());
    let mut server = accept(&mut accepted).await;
    let reading = read(&client, FILTER, HistoryRange::Newest, 5);
    let (id, ..) = request(&mut server).await;
    let parts = [server.node.part(0, 0, 0), Part { waits: true, ..server.node.part(1, 0, 0) }];
    let bytes = server.node.subscribed_to(id, &parts);
    server.send(&bytes).await;
    assert_eq!(reading.await.unwrap(), Err(HistoryError::Unreachable));

    let reading = read(&client, FILTER, HistoryRange::Newest, 5);
    let (id, ..) = request(&mut server).await;
    subscribed(&mut server, id, &[(0, 0, 0), (1, 0, 9)]).await;
    drop(server);
    let mut server = accept(&mut accepted).await;
    request(&mut server).await;
    subscribed(&mut server, id, &[(0, 0, 0)]).await;
    let started = tokio::time::Instant::now();
    assert_eq!(reading.await.unwrap(), Err(HistoryError::Unreachable));
    assert_eq!(started.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn history_fails_if_it_is_invalid_refused_or_closed() {
    let (client, mut accepted) = client(config());
    let mut server = accept(&mut accepted).await;
    for limit in [0, 1001] {
        assert_eq!(client.history("a.b", HistoryRange::Newest, limit).await, Err(HistoryError::Limit));
    }
    let mismatch = client.history(FILTER, HistoryRange::Before(after(1)), 1).await;
    assert_eq!(mismatch, Err(HistoryError::Subscribe(SubscribeError::CursorMismatch)));

    let reading = read(&client, "a.b", HistoryRange::Oldest, 1);
    request(&mut server).await;
    let (ref_seq, code) = (server.node.ack, ErrorCode::Forbidden as u16);
    send(&mut server, Payload::Error(Refusal { ref_seq, code, outcome: Outcome::NotStored, detail: "" }))
        .await;
    assert!(matches!(reading.await.unwrap(), Err(HistoryError::Refused(refusal)) if refusal.number == code));

    let reading = read(&client, "a.b", HistoryRange::Oldest, 1);
    request(&mut server).await;
    client.close().await;
    assert_eq!(reading.await.unwrap(), Err(HistoryError::Closed));
    assert_eq!(client.history("a.b", HistoryRange::Oldest, 1).await, Err(HistoryError::Closed));
}

#[tokio::test(start_paused = true)]
async fn page_before_a_cursor_waits_for_a_lagging_node() {
    let (client, mut accepted) = client(config());
    let mut server = accept(&mut accepted).await;
    let reading = read(&client, "a.b", HistoryRange::Before(after(7)), 2);
    let (id, ..) = request(&mut server).await;
    subscribed(&mut server, id, &[(4, 0, 3)]).await;
    for offset in [3, 5, 7] {
        send(&mut server, message(4, offset, 10 * offset, b"")).await;
    }
    assert_eq!(names(&reading.await.unwrap().unwrap()), ["4/5", "4/7"]);
}
