//! A node whose process is stopped (SIGSTOP) for longer than its lease. When it continues, it answers the
//! requests in its sockets only after it has a new lease.

use crate::command_line::wait_until;
use crate::node_process::NodeProcess;
use crate::processes::{agree, all_ready, ready, three};
use crate::sdk::User;
use crate::wire_client::BlockingClient;
use multibeam_client::State;
use multibeam_wire::FrameType;
use rustix::process::Signal;
use std::time::Duration;

/// Longer than the lease (400 ms), and the times after which a node is silent (350 ms) and isolated (2 s).
const STANDSTILL: Duration = Duration::from_secs(3);

/// Frames that a node without a lease may send to clients that wait for publishes.
const FREE: [FrameType; 2] = [FrameType::Heartbeat, FrameType::GoAway];

/// Publishes of a stopped node wait as long as the test does, and its clients may leave it at once.
const LIMITS: &str = "[limits]\npublish_deadline_ms = 60000\ngoaway_spread_ms = 1";

/// Stops the process, and returns once none of its threads runs.
fn stand_still(node: &NodeProcess) {
    node.signal(Signal::STOP);
    wait_until("it stands still", || node.stands_still());
}

/// A stopped process sends no reset, like a machine that has vanished. Heartbeats alone would show that after
/// half an hour.
#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn subscriber_of_a_steady_stream_leaves_a_stopped_node() {
    let nodes = three("[limits]\nheartbeat_interval_ms = 600000");
    let subscriber =
        User::with_answer_timeout(&nodes[0].clients().to_string(), "sdk.news", Duration::from_secs(3));
    let publisher = User::start(&nodes[1].clients().to_string(), "sdk.news");
    for _ in 0..4 {
        std::thread::sleep(Duration::from_millis(700));
        publisher.publish("tick");
        assert_eq!(subscriber.message(), b"tick");
    }
    stand_still(&nodes[0]);
    agree(&[&nodes[1], &nodes[2]], 2);
    publisher.publish("elsewhere");
    assert_eq!(subscriber.message(), b"elsewhere");
    nodes[0].signal(Signal::CONT);
}

/// While the other nodes are stopped, no voter grants a lease.
#[test]
fn stopped_process_acknowledges_nothing_after_its_lease_expired() {
    let nodes = three(LIMITS);
    let (stopped, others) = nodes.split_first().unwrap();
    let mut raw = BlockingClient::start(stopped.clients(), "raw.news");
    raw.publish(1, "raw.news");
    raw.wait_for(FrameType::Data);
    let at_stopped = User::start(&stopped.clients().to_string(), "sdk.news");
    let elsewhere = User::start(&others[0].clients().to_string(), "sdk.news");
    at_stopped.publish("before");
    assert_eq!(at_stopped.message(), b"before");
    wait_until("all is acknowledged", || raw.hears_all());
    // A shard publishes its statistics some time after it sent a message.
    let stored = || stopped.metric("multibeam_stored_total", "");
    wait_until("both messages are counted", || stored() == 2);
    let lost = stopped.metric("multibeam_leases_lost_total", "");

    stand_still(stopped);
    assert!(raw.hears_all());
    raw.publish(2, "raw.news");
    let mut during = at_stopped.begin_publish("during");
    agree(&others.iter().collect::<Vec<_>>(), 2);
    elsewhere.publish("elsewhere");
    std::thread::sleep(STANDSTILL);
    others.iter().for_each(stand_still);
    assert_eq!(raw.there(), [], "the stopped node sent something");
    stopped.signal(Signal::CONT);

    wait_until("it knows where it is", || ready(stopped).1.starts_with("isolated: no lease for "));
    at_stopped.wait_for("the client is told", |status| status.state == State::Stale);
    // Everything that the node sent before it answered the request above is in the sockets by now.
    let said = raw.there();
    assert!(said.iter().all(|frame| FREE.contains(frame)), "{said:?}");
    assert!(!raw.is_acknowledged(), "{said:?}");
    assert!(at_stopped.is_pending(&mut during), "a publish has ended");
    assert!(at_stopped.has_no_news(), "something was delivered");
    assert_eq!(stored(), 2, "something was committed");
    assert_eq!(stopped.metric("multibeam_cluster_lease_seconds", ""), 0);
    assert_eq!(stopped.metric("multibeam_leases_lost_total", ""), lost + 1, "its shard has noticed");

    others.iter().for_each(|other| other.signal(Signal::CONT));
    raw.wait_for(FrameType::Data);
    wait_until("all is acknowledged", || raw.hears_all());
    agree(&nodes.iter().collect::<Vec<_>>(), 3);
    all_ready(&nodes);
    // The client may have found another node first, which does not know the message; it is told in any case.
    let _ = at_stopped.end(during);
    at_stopped.publish("after");
    assert_eq!(at_stopped.state(), State::Connected);
}
