//! `multibeam bench` against nodes: what it counts, prints and rejects.

use crate::command_line::{Ended, fails, multibeam, node, output};
use crate::ports;
use crate::processes::three;
use serde_json::Value;

fn bench(servers: &str, args: &[&str]) -> Ended {
    output(multibeam(&[&["bench"], args, &["--server", servers]].concat()))
}

/// Runs the benchmark and returns its JSON report.
#[track_caller]
fn report(servers: &str, args: &[&str]) -> Value {
    bench(servers, &[args, &["--json"]].concat()).good().json().remove(0)
}

#[track_caller]
fn assert_delivered(report: &Value, published: u64, delivered: u64) {
    assert_eq!((&report["published"], &report["delivered"]), (&published.into(), &delivered.into()));
    for fault in ["lost", "lost_silently", "repeated", "damaged", "gaps"] {
        assert_eq!(report[fault], 0, "{fault}: {report}");
    }
    let latency = |key| report["latency"][key].as_f64().unwrap();
    let latencies = ["p50_ms", "p90_ms", "p99_ms", "p999_ms", "max_ms"].map(latency);
    assert!(0.0 < latencies[0], "{report}");
    assert!(latencies.is_sorted(), "{report}");
}

#[test]
fn fanout_delivers_each_message_to_each_subscriber() {
    let node = node();
    let server = node.clients().to_string();
    let report = report(&server, &["fanout", "--subscribers", "20", "--messages", "100", "--size", "1000"]);
    assert_delivered(&report, 100, 2000);
    assert_eq!((&report["bench"], &report["servers"][0]), (&"fanout".into(), &server.clone().into()));
    let text = bench(&server, &["fanout", "--subscribers", "3", "--messages", "10"]).good().stdout;
    for part in ["10 messages of 128 bytes", "30 to 3 subscribers", "0 lost", "p99.9"] {
        assert!(text.contains(part), "{part:?} is not in {text}");
    }
}

#[test]
fn unicast_delivers_each_message_once_at_the_given_rate() {
    let node = node();
    let server = node.clients().to_string();
    let args = ["unicast", "--subscribers", "20", "--duration", "500ms", "--rate", "1000", "--size", "32"];
    let report = report(&server, &args);
    let published = report["published"].as_u64().unwrap();
    assert!((1..=501).contains(&published), "{report}");
    assert_delivered(&report, published, published);
}

/// The node has all clients, and once per second asks the surplus to leave.
#[test]
fn load_stays_at_a_node_that_has_more_than_its_share() {
    let nodes = three("");
    let server = nodes[0].clients().to_string();
    let args = ["unicast", "--subscribers", "20", "--duration", "4s", "--rate", "100"];
    let report = report(&server, &args);
    let published = report["published"].as_u64().unwrap();
    assert_delivered(&report, published, published);
}

/// Nodes that do not form a cluster do not forward messages, so subscribers of the second one get nothing.
#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn lost_deliveries_are_reported_and_fail_the_command() {
    let first = node();
    let second = node();
    let servers = format!("{},{}", first.clients(), second.clients());
    let ended = bench(&servers, &["fanout", "--subscribers", "4", "--messages", "5", "--json"]);
    let report = &ended.json()[0];
    assert_eq!(ended.code, Some(1), "{ended:?}");
    assert_eq!((&report["delivered"], &report["lost"]), (&10.into(), &10.into()), "{report}");
    let error = ended.stderr.lines().last().unwrap();
    assert!(error.starts_with("multibeam: 10 deliveries were lost (10 without a reported gap)"), "{error}");
}

#[test]
fn errors_are_one_line_with_a_remedy() {
    let free = ports::free_addresses(1)[0].to_string();
    fails(&["bench", "fanout", "--server", &free], 1, &[&free, "refused", "--server HOST:PORT"]);
    fails(
        &["bench", "unicast", "--subscribers", "1000000"],
        1,
        &["1000002 clients", "file descriptors", "ulimit"],
    );
    fails(&["bench", "fanout", "--size", "31"], 2, &["--size", "32"]);
}
