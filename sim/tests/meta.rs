//! Determinism: a run depends on its seed only.

use multibeam_sim::commands::run_seed;
use multibeam_sim::run::Options;
use multibeam_sim::run::Outcome;
use std::process::Command;

fn fresh(seed: u64) -> Outcome {
    let seed = seed.to_string();
    let output = Command::new(env!("CARGO_BIN_EXE_multibeam-sim"))
        .args(["run", "--seed", seed.as_str(), "--json"])
        .output()
        .expect("the simulator starts");
    serde_json::from_slice(&output.stdout).expect("an outcome as JSON")
}

/// A plan of each kind. `.ci/nightly` compares more seeds with the command `meta`.
#[test]
fn run_is_equal_in_every_process() {
    for seed in [0, 1] {
        assert_eq!(fresh(seed), run_seed(seed, Options::default()), "seed {seed}");
    }
}

#[test]
fn plan_round_trips_through_json() {
    let plan = multibeam_sim::draw::plan(9);
    let text = serde_json::to_string(&plan).expect("a plan as JSON");
    assert_eq!(plan, serde_json::from_str(&text).expect("a plan"));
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
