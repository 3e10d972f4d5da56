//! Runs all models on the unchanged source. `--nocapture` prints the number of executions.

use std::sync::atomic::Ordering::Relaxed;

use multibeam_loom_snapshot::models::{FREED_IN_TIME, MODELS};

#[test]
fn models_pass_on_unchanged_source() {
    let mut executions_of_freed = 0;
    for model in MODELS {
        let executions = model.check();
        if model.name == "freed" {
            executions_of_freed = executions;
        }
        eprintln!("{}: {executions} executions, preemptions {:?}", model.name, model.preemptions_max);
        assert!(executions > 1, "{} explores nothing", model.name);
    }
    assert!(
        (1..executions_of_freed).contains(&FREED_IN_TIME.load(Relaxed)),
        "the old value must be dropped early in some executions, not in all"
    );
}
