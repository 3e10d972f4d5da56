//! Generates the alert rules for Prometheus from those of the node.

use super::markdown::root;
use multibeam_node::monitoring::{RULES, Rule};

const PATH: &str = "deploy/monitoring/alerts.yml";

/// The beginning of the file, with the only rule that a node can't evaluate itself.
const HEAD: &str = r#"# Prometheus alert rules for Multibeam. They expect the nodes to be scraped under the job name "multibeam".
# docs/operations/runbook.md explains what to do about each alert.
# `just docs` generates this file from node/src/monitoring/alerts/rules.rs.
groups:
  - name: multibeam
    rules:
      - alert: MultibeamNodeDown
        expr: up{job="multibeam"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape node {{ $labels.instance }}"
          description: "Check that the process is running and that Prometheus can reach its admin address."
          runbook: docs/operations/runbook.md#multibeamnodedown
"#;

fn yaml(rule: &Rule) -> String {
    let Rule { name, severity, pending_for, remedy, prometheus, .. } = rule;
    let pending_for = match pending_for.as_secs() {
        0 => String::new(),
        seconds if seconds % 60 == 0 => format!("        for: {}m\n", seconds / 60),
        seconds => format!("        for: {seconds}s\n"),
    };
    format!(
        r#"      - alert: {name}
        expr: {expression}
{pending_for}        labels: {{severity: {severity}}}
        annotations:
          summary: "{summary}"
          description: "{remedy}"
          runbook: docs/operations/runbook.md#{anchor}
"#,
        expression = prometheus.expression,
        severity = severity.label(),
        summary = prometheus.summary,
        anchor = name.to_lowercase(),
    )
}

#[test]
fn rules_for_prometheus_match_those_of_the_node() {
    let expected = HEAD.to_owned() + &RULES.iter().map(yaml).collect::<String>();
    let path = root().join(PATH);
    if std::env::var_os("UPDATE_DOCUMENTS").is_some() {
        std::fs::write(&path, &expected).unwrap();
    }
    let found = std::fs::read_to_string(path).unwrap();
    assert!(found == expected, "{PATH} differs from its source; run `just docs`");
}
