//! Consumer groups: the handles, and the bound of the queue. The conformance scripts have the rest.

use crate::support::{ClientFrame, Rig, TOPIC, accept, client, config, subscribed_event};
use multibeam_client::{Client, Event, Subscription};

/// A member gets three messages, takes two and leaves. Returns the `ack_seq` of its UNSUBSCRIBE or BYE.
async fn acked_when_leaving(leave: impl AsyncFnOnce(&Client, Subscription)) -> u32 {
    let (client, mut accepted) = client(config());
    let mut server = accept(&mut accepted).await;
    let mut member = client.subscribe_group(TOPIC, "g").unwrap();
    let Some(ClientFrame::Join(id)) = server.next().await else { panic!("no SUBSCRIBE") };
    let mut bytes = server.node.subscribed(id, 0, 3);
    bytes.extend((1..=3).flat_map(|offset| server.node.delivery(id, offset, offset - 1, b"x")));
    server.send(&bytes).await;
    assert_eq!(member.next().await, Some(subscribed_event(0, 3)));
    for _ in 0..2 {
        assert!(matches!(member.next().await, Some(Event::Message(_))));
    }
    leave(&client, member).await;
    assert!(matches!(server.next().await, Some(ClientFrame::Unsubscribe(_) | ClientFrame::Bye(0))));
    server.node.acked_by_client.0
}

#[tokio::test(start_paused = true)]
async fn last_event_of_a_member_is_acknowledged_by_close_but_not_by_drop() {
    assert_eq!(acked_when_leaving(async |_, member| drop(member)).await, 1);
    assert_eq!(acked_when_leaving(async |_, member| member.close()).await, 2);
    assert_eq!(acked_when_leaving(async |client, _member| client.close().await).await, 2);
}

#[test]
fn unread_assignment_is_replaced_by_the_next() {
    let mut rig = Rig::connected(config());
    let id = rig.session.subscribe_group(TOPIC, "g").unwrap();
    rig.pump();
    for from in 1..=3 {
        let bytes = rig.node.subscribed(id, from, from);
        rig.input(&bytes);
    }
    assert_eq!([rig.next(id), rig.next(id)], [Some(subscribed_event(3, 3)), None]);
}
