//! Publishes: cancelling, closing, invalid acknowledgements. The conformance scripts have the rest.

use crate::support::{ClientFrame, Rig, config, stored};
use multibeam_client::session::{Dial, Session};
use multibeam_client::{Config, PublishError};

#[test]
fn clients_with_the_same_settings_have_different_producer_ids() {
    let hello = |config: &Config| {
        let (mut session, mut bytes) = (Session::new(config.clone()), Vec::new());
        assert!(matches!(session.poll_dial(0), Dial::Now(_)));
        session.handle_connected(0);
        let _ = session.poll_output(0, &mut bytes);
        bytes
    };
    let (ordinary, simulated) = (Config::new("node:1"), config());
    assert_ne!(hello(&ordinary), hello(&ordinary));
    assert_eq!(hello(&simulated), hello(&simulated));
}

#[test]
fn only_publish_not_yet_accepted_can_be_cancelled() {
    let mut rig = Rig::new(Config { publish_queue_messages_max: 1, ..config() });
    let (accepted, waiting, last) = (rig.publish(b"1"), rig.publish(b"2"), rig.publish(b"3"));
    rig.session.cancel_publish(accepted);
    rig.session.cancel_publish(waiting);
    rig.open();
    rig.welcome();
    for seq in [1, 2] {
        let ack = rig.node.acks(seq);
        rig.input(&ack);
    }
    assert_eq!(rig.outcomes, [(accepted, stored()), (last, stored())]);
    let bodies: Vec<_> = rig.received.iter().filter_map(|(_, _, received)| body(received)).collect();
    assert_eq!(bodies, [b"1", b"3"]);
}

fn body(received: &ClientFrame) -> Option<&[u8]> {
    if let ClientFrame::Publish { body, .. } = received { Some(body) } else { None }
}

#[test]
fn acknowledgement_of_unsent_frame_ends_connection() {
    for acks in [[2, 2], [1, 0]] {
        let mut rig = Rig::connected(config());
        rig.publish(b"x");
        for ack in acks {
            let bytes = rig.node.acks(ack);
            rig.input(&bytes);
        }
        assert!(rig.closing);
        assert_eq!(rig.last_frame(), Some(ClientFrame::Bye(304)));
        rig.lose();
        let error = rig.session.status().last_error.clone().unwrap().to_string();
        assert!(error.starts_with("node:1 violated the protocol: "), "{error}");
        assert!(error.contains("is outside of"), "{error}");
    }
}

#[test]
fn close_ends_sent_publishes_as_unknown_and_others_as_closed() {
    let mut rig = Rig::connected(Config { publish_queue_messages_max: 1, ..config() });
    let (sent, waiting) = (rig.publish(b"1"), rig.publish(b"2"));
    rig.session.close();
    rig.pump();
    assert_eq!(rig.outcomes, [(sent, Err(PublishError::Unknown)), (waiting, Err(PublishError::Closed))]);
    assert_eq!(rig.last_frame(), Some(ClientFrame::Bye(0)));
    let after = rig.publish(b"3");
    assert_eq!(rig.outcome(after), Some(Err(PublishError::Closed)));
}
