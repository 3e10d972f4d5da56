//! Determinism: a run depends on its seed only.

use multibeam_sim::commands::Summary;
use multibeam_sim::run::Outcome;
use std::process::Command;

fn output(arguments: &[&str]) -> String {
    let program = env!("CARGO_BIN_EXE_multibeam-sim");
    let output = Command::new(program).args(arguments).output().expect("the simulator starts");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn alone(seed: u64) -> Outcome {
    serde_json::from_str(&output(&["run", "--seed", &seed.to_string(), "--json"]))
        .expect("an outcome as JSON")
}

/// Plans of both kinds. `.ci/nightly` compares more seeds with the command `meta`.
#[test]
fn seed_takes_the_same_course_in_a_sweep_as_alone() {
    let mut expected = Summary::default();
    for seed in 33_650..33_652 {
        expected.add(&multibeam_sim::draw::plan(seed), &alone(seed));
    }
    let sweep = output(&["sweep", "--seeds", "33650..33652", "--json"]);
    let sweep: serde_json::Value = serde_json::from_str(&sweep).expect("a report as JSON");
    assert_eq!(sweep["summary"], serde_json::json!(expected));
}

#[test]
fn trace_and_log_do_not_change_run() {
    let plain = alone(3);
    assert!(output(&["run", "--seed", "3"]).trim_end().ends_with(&plain.line()));
    assert!(output(&["run", "--seed", "3", "--trace"]).trim_end().ends_with(&plain.line()));
}

/// A sweep passes each plan to its process in this form.
#[test]
fn plan_round_trips_through_json() {
    for plan in (0..300).map(multibeam_sim::draw::plan) {
        let text = serde_json::to_string(&plan).expect("a plan as JSON");
        assert_eq!(plan, serde_json::from_str(&text).expect("a plan"));
    }
}

#[test]
fn invalid_arguments_are_rejected_with_message() {
    let refused = |arguments: &[&str]| {
        let program = env!("CARGO_BIN_EXE_multibeam-sim");
        let output = Command::new(program).args(arguments).output().expect("the simulator starts");
        assert!(!output.status.success(), "{arguments:?}");
        assert!(!output.stderr.is_empty(), "{arguments:?}");
    };
    refused(&["sweep", "--seeds", "7"]);
    refused(&["run"]);
    refused(&["cases", "no-such-case"]);
    refused(&["mutations", "--only", "lease-from-answer"]);
    refused(&["run", "--seed", "1", "--mutation", "nothing"]);
    refused(&["run", "--plan", "/no/such/plan.json"]);
}
