//! Each benchmark in a small size: what it counts and prints. Measured times are not checked.

#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

#[path = "../../cli/tests/support/ports.rs"]
#[expect(dead_code, reason = "shared with other tests, each of which uses a part")]
mod ports;

use serde_json::Value;
use std::process::{Command, Output};

const PAIRS: u64 = 2;

/// Of all pairs.
const TURNS: u64 = 2 * PAIRS;

fn bench(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_multibeam-bench")).args(args).output().unwrap()
}

/// Runs a benchmark with `--json` and returns its only case.
#[track_caller]
fn case(args: &[&str]) -> Value {
    let pairs = PAIRS.to_string();
    let Output { status, stdout, stderr } =
        bench(&[args, &["--json", "--pairs", &pairs, "--turns", "2"]].concat());
    assert!(status.success(), "{args:?}: {}", String::from_utf8_lossy(&stderr));
    let stderr = String::from_utf8(stderr).unwrap();
    assert!(stderr.contains(": about "), "no estimate: {stderr}");
    let mut report: Value = serde_json::from_slice(&stdout).unwrap();
    assert_eq!(report["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!((&report["body_bytes"], &report["pairs"]), (&128.into(), &PAIRS.into()));
    assert!(report["machine"]["kernel"].as_str().is_some_and(|kernel| !kernel.is_empty()));
    let cases = report["cases"].as_array_mut().unwrap();
    assert_eq!(cases.len(), 1);
    cases.remove(0)
}

fn names(case: &Value) -> Vec<&str> {
    case["contenders"].as_array().unwrap().iter().map(|it| it["name"].as_str().unwrap()).collect()
}

/// Quantity, server and other server of each comparison.
fn comparisons(case: &Value) -> Vec<(&str, &str, &str)> {
    let text = |it: &'_ Value| it.as_str().unwrap_or_default().to_owned().leak() as &str;
    let rows = case["comparisons"].as_array().unwrap();
    for row in rows {
        let low = &row["result"]["low"];
        let median = &row["result"]["median"];
        let high = &row["result"]["high"];
        let [low, median, high] = [low, median, high].map(|number| number.as_f64().unwrap());
        assert!(low <= median, "{row}");
        assert!(median <= high, "{row}");
    }
    rows.iter().map(|row| (text(&row["what"]), text(&row["of"]), text(&row["to"]))).collect()
}

/// Checks that all clients of each server got all messages, and that CPU time was measured.
#[track_caller]
fn all_counted(case: &Value, publishes: u64, deliveries: u64) {
    for it in case["contenders"].as_array().unwrap() {
        assert_eq!((&it["publishes"], &it["deliveries"]), (&publishes.into(), &deliveries.into()), "{it}");
        assert!(it["cpu_ns_per_delivery"]["median"].as_f64().unwrap() > 0.0, "{it}");
        let receives = it["receives"].as_u64().unwrap();
        assert!((1..=deliveries).contains(&receives), "{it}");
    }
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn fanout_compares_numbers_of_shards() {
    let case =
        case(&["fanout", "--subscribers", "20", "--outstanding", "3", "--rounds", "5", "--shards", "1", "2"]);
    assert_eq!(names(&case), ["1 shard", "2 shards"]);
    let what = "CPU per delivery";
    assert_eq!(comparisons(&case), [(what, "1 shard", ""), (what, "2 shards", "1 shard")]);
    all_counted(&case, TURNS * 5 * 3, TURNS * 5 * 3 * 20);
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn report_names_the_options_of_the_load() {
    let sizes = ["fanout", "--subscribers", "20", "--outstanding", "3", "--rounds", "5"];
    let case = case(&[&sizes[..], &["--unmonitored", "--spread", "7", "--quick-acks"]].concat());
    assert_eq!(names(&case), ["1 shard", "unmonitored"]);
    assert_eq!(case["name"], "fanout: 20 subscribers, 3 outstanding, bodies up to 7 B longer, TCP_QUICKACK");
    all_counted(&case, TURNS * 5 * 3, TURNS * 5 * 3 * 20);
}

/// 300 outstanding messages need two publishers.
#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn unicast_measures_inboxes_on_disk() {
    let case = case(&[
        "unicast",
        "--subscribers",
        "20",
        "--outstanding",
        "300",
        "--rounds",
        "4",
        "--shards",
        "2",
        "--disk",
    ]);
    assert_eq!(names(&case), ["2 shards"]);
    all_counted(&case, TURNS * 4 * 300, TURNS * 4 * 300);
    assert_eq!(comparisons(&case), [("CPU per delivery", "2 shards", "")]);
}

#[test]
fn web_path_delivers_what_is_published_over_http() {
    let sizes = ["--web", "--subscribers", "20", "--rounds", "4"];
    all_counted(&case(&[&["fanout"], &sizes[..]].concat()), TURNS * 4, TURNS * 4 * 20);
    all_counted(
        &case(&[&["unicast", "--outstanding", "8"], &sizes[..]].concat()),
        TURNS * 4 * 8,
        TURNS * 4 * 8,
    );
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn commands_between_shards_are_counted() {
    let case =
        case(&["fanout", "--subscribers", "64", "--outstanding", "1", "--rounds", "5", "--shards", "1", "2"]);
    let commands = |at: usize| case["contenders"][at]["shared_per_publish"]["commands"].as_f64().unwrap();
    // Each message goes to the other shard; there and back too, if that is its home shard.
    assert!(commands(0) < commands(1), "{case}");
    assert!(commands(1) >= 1.0, "{case}");
    assert!(case["contenders"][1]["shared_per_publish"]["cache_lines"].as_f64().unwrap() >= 8.0, "{case}");
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn connect_is_measured_alone_or_beside_a_node_without_monitoring() {
    for (flags, other) in
        [(&[][..], ""), (&["--outstanding", "1", "--reset"], ""), (&["--unmonitored"], "unmonitored")]
    {
        let case = case(&[&["connect", "--rounds", "20"], flags].concat());
        assert_eq!(comparisons(&case), [("CPU per connection", "1 shard", other)]);
        assert!(case["comparisons"][0]["of_value"].as_f64().unwrap() > 0.0, "{case}");
    }
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn million_serves_each_client_in_each_phase() {
    let base = ports::free_base().to_string();
    let sizes =
        ["--connections", "402", "--rate", "300", "--seconds", "1", "--heartbeat-interval-ms", "1000"];
    let Output { status, stdout, stderr } =
        bench(&[&["million", "--json", "--patience", "3", "--base-port", &base], &sizes[..]].concat());
    assert!(status.success(), "{}", String::from_utf8_lossy(&stderr));
    let report: Value = serde_json::from_slice(&stdout).unwrap();
    let count = |name: &str| {
        let phase = report["phases"].as_array().unwrap().iter().find(|phase| phase["name"] == name);
        phase.unwrap()["count"].as_u64().unwrap()
    };
    assert_eq!(["connect", "broadcast", "unicast", "failover"].map(count), [402, 402, 300, 102], "{report}");
    assert!(count("idle") > 0, "{report}");
    assert_eq!(report["nodes"], 4, "{report}");
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn million_at_one_node_serves_the_probe_in_each_phase() {
    let Output { status, stdout, stderr } =
        bench(&["million", "--one-node", "--connections", "400", "--seconds", "1", "--json"]);
    assert!(status.success(), "{}", String::from_utf8_lossy(&stderr));
    let report: Value = serde_json::from_slice(&stdout).unwrap();
    let phase =
        |name: &str| report["phases"].as_array().unwrap().iter().find(|it| it["name"] == name).unwrap();
    let clients = ["connect", "clients stop reading", "half of the clients reset", "class change"];
    assert_eq!(clients.map(|name| &phase(name)["clients"]), [400, 340, 140, 140], "{report}");
    assert_eq!(phase("one broadcast")["deliveries"], 400, "{report}");
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn million_devices_get_large_messages_and_leave_wills() {
    let Output { status, stdout, stderr } =
        bench(&["million", "--one-node", "--mqtt", "--connections", "100", "--seconds", "1", "--json"]);
    assert!(status.success(), "{}", String::from_utf8_lossy(&stderr));
    let report: Value = serde_json::from_slice(&stdout).unwrap();
    let phase =
        |name: &str| report["phases"].as_array().unwrap().iter().find(|it| it["name"] == name).unwrap();
    assert_eq!(phase("messages of 1 MiB")["deliveries"], 500, "{report}");
    assert_eq!(phase("half of the clients reset")["clients"], 50, "{report}");
}

#[test]
fn pingpong_measures_round_trips() {
    let case = case(&["pingpong", "--rounds", "20"]);
    all_counted(&case, TURNS * 20, TURNS * 20);
    for it in case["contenders"].as_array().unwrap() {
        let [p50, p99, p999] =
            ["p50_ns", "p99_ns", "p999_ns"].map(|key| it["latency"][key].as_u64().unwrap());
        assert!(0 < p50, "{it}");
        assert!(p50 <= p99, "{it}");
        assert!(p99 <= p999, "{it}");
        assert_eq!(it["latency"]["count"], TURNS * 20);
    }
    assert_eq!(comparisons(&case)[0], ("round trip, p50", "1 shard", ""));
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn idle_measures_memory_and_heartbeats() {
    let case = case(&["idle", "--subscribers", "70", "--seconds", "4"]);
    let memory = case["memory"].as_array().unwrap();
    assert!(!memory.is_empty());
    for it in memory {
        assert_eq!((&it["few"], &it["many"]), (&20.into(), &70.into()));
        assert!(it["rest_bytes"].as_u64().unwrap() > 0, "{it}");
        assert!(it["left_bytes"].as_u64().unwrap() > 0, "{it}");
    }
    let what: Vec<&str> = comparisons(&case).iter().map(|(what, _, _)| *what).collect();
    assert_eq!(what, ["memory per connection", "memory after clients left", "CPU per heartbeat"]);
    assert!(case["comparisons"][2]["of_value"].as_f64().unwrap() > 0.0);
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn failover_measures_how_long_clients_wait() {
    let args = ["failover", "--runs", "1", "--victim", "leader", "--fault", "kill", "--json"];
    let Output { status, stdout, stderr } = bench(&args);
    let stderr = String::from_utf8(stderr).unwrap();
    if stderr.contains("run this command as root") {
        println!("*** SKIPPED: no network namespaces here: {stderr}");
        return;
    }
    assert!(status.success(), "{stderr}");
    assert!(stderr.contains("partition leader, killed: about "), "{stderr}");
    let report: Value = serde_json::from_slice(&stdout).unwrap();
    let [case] = &report["cases"].as_array().unwrap()[..] else { panic!("{report}") };
    assert_eq!((&case["runs"], &case["lost"]), (&1.into(), &0.into()), "{report}");
    assert!(case["acknowledged"].as_u64().unwrap() > 0, "{report}");
    for times in ["surviving_publish", "surviving_delivery", "failed_publish", "failed_delivery"] {
        let [p50, max] = ["p50_ms", "max_ms"].map(|key| case[times][key].as_f64().unwrap());
        assert!(0.0 < p50, "{times}: {report}");
        assert!(p50 <= max, "{times}: {report}");
    }
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn table_has_the_worst_ratio_first() {
    let Output { status, stdout, stderr } = bench(&["table", "durable", "--rounds", "1", "--json"]);
    assert!(status.success(), "{}", String::from_utf8_lossy(&stderr));
    let report: Value = serde_json::from_slice(&stdout).unwrap();
    let ratio = |row: &Value| row["own"].as_f64().unwrap() / row["control"].as_f64().unwrap();
    let ratios: Vec<f64> = report["rows"].as_array().unwrap().iter().map(ratio).collect();
    assert_eq!(ratios.len(), 6, "{report}");
    assert!(ratios.iter().all(|ratio| ratio.is_normal()), "{report}");
    assert!(ratios.iter().rev().is_sorted(), "{report}");
}

#[test]
fn output_without_json_is_a_table() {
    let Output { status, stdout, .. } =
        bench(&["fanout", "--subscribers", "5", "--outstanding", "2", "--rounds", "3", "--pairs", "1"]);
    assert!(status.success());
    let text = String::from_utf8(stdout).unwrap();
    for part in ["fanout: 5 subscribers, 2 outstanding", "CPU per delivery", "interval", "1 shard: "] {
        assert!(text.contains(part), "{part:?} is not in {text}");
    }
}

#[test]
fn too_many_clients_are_an_error() {
    let Output { status, stdout, stderr } = bench(&["fanout", "--subscribers", "1000000"]);
    assert_eq!((status.code(), stdout.is_empty()), (Some(1), true));
    let stderr = String::from_utf8(stderr).unwrap();
    assert!(stderr.starts_with("multibeam-bench: 1000001 clients need"), "{stderr}");
    assert!(stderr.contains("file descriptors"), "{stderr}");
}
