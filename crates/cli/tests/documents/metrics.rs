//! Generates the tables of `docs/reference/metrics.md` from the `/metrics` of a running node.

use super::markdown::{sentence, table};
use crate::command_line::{PROGRAM, wait_until};
use crate::node_process::NodeProcess;
use std::collections::BTreeSet;
use std::process::Command;
use std::sync::LazyLock;

/// Labels of the families that have no series on a single idle node, or without eBPF.
const UNSEEN_LABELS: [(&str, &[&str]); 5] = [
    ("multibeam_latency_seconds", &["class", "stage"]),
    ("multibeam_group_members", &["group", "topic", "unordered"]),
    ("multibeam_group_lag", &["group", "topic", "unordered"]),
    ("multibeam_cluster_round_trip_seconds", &["peer"]),
    ("multibeam_tcp_state_changes_total", &["state"]),
];

static EXPOSITION: LazyLock<String> = LazyLock::new(|| {
    let mut command = Command::new(PROGRAM);
    command.arg("--tls-self-signed");
    let node = NodeProcess::start(command, "");
    // A node leaves out the families of threads that did not answer in time.
    let late = ["multibeam_latency_seconds", "multibeam_group_lag", "multibeam_tls_certificate_left"];
    let mut text = String::new();
    wait_until("all families are present", || {
        text = node.get("/metrics");
        late.iter().all(|name| text.contains(name))
    });
    text
});

struct Family<'a> {
    name: &'a str,
    kind: &'a str,
    labels: BTreeSet<&'a str>,
    help: &'a str,
}

impl<'a> Family<'a> {
    /// `text` is what follows `# HELP `: name and help, the line `# TYPE`, and the series.
    fn parse(text: &'a str) -> Self {
        let mut lines = text.lines();
        let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
        let kind = lines.next().unwrap().rsplit(' ').next().unwrap();
        let pairs = lines.filter_map(|series| series.split_once('{')).flat_map(|(_, rest)| rest.split("\","));
        let seen = pairs.filter_map(|pair| Some(pair.split_once('=')?.0)).filter(|label| *label != "le");
        let unseen = UNSEEN_LABELS.iter().filter(|(family, _)| *family == name);
        let labels = seen.chain(unseen.flat_map(|(_, labels)| labels.iter().copied())).collect();
        Self { name, kind, labels, help }
    }

    fn group(&self) -> &'static str {
        if self.name.starts_with("multibeam_cluster_") {
            "cluster"
        } else if self.labels.contains("shard") {
            "shard"
        } else {
            "node"
        }
    }
}

/// `name` is `shard`, `node` or `cluster`.
pub(super) fn group(name: &str) -> String {
    let families = EXPOSITION.split("# HELP ").skip(1).map(Family::parse);
    let rows = families.filter(|family| family.group() == name).map(|family| {
        let labels: Vec<String> = family.labels.iter().map(|label| format!("`{label}`")).collect();
        [format!("`{}`", family.name), family.kind.to_owned(), labels.join(", "), sentence(family.help)]
    });
    table(["Metric", "Type", "Labels", "Description"], rows)
}
