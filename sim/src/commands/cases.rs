//! Command `cases`: runs the test cases that are too slow for `cargo test`.

use super::read_plan;
use super::sweep::in_parallel;
use crate::cases::{self, Case};
use crate::run::{Options, TESTS_TOO_LITTLE, run_plan};
use std::path::PathBuf;

enum Job {
    Handwritten(Case),
    SavedPlan(PathBuf),
}

impl Job {
    fn name(&self) -> String {
        match self {
            Self::Handwritten(case) => case.name.to_owned(),
            Self::SavedPlan(path) => format!("sim/plans/{}", path.file_name().unwrap_or_default().display()),
        }
    }

    fn run(&self) -> Result<(), String> {
        match self {
            Self::Handwritten(case) => {
                std::panic::catch_unwind(case.run).map_err(|_| "see the panic above".to_owned())
            }
            Self::SavedPlan(path) => {
                let outcome = run_plan(&read_plan(path)?, Options::default());
                // A shrunken plan may have no fault left, which only a drawn plan needs.
                let passes = outcome.failures.iter().all(|failure| failure.oracle == TESTS_TOO_LITTLE);
                if passes { Ok(()) } else { Err(outcome.line()) }
            }
        }
    }
}

/// Runs the cases whose names contain `filter`, and returns whether all passed.
pub(super) fn run_cases(filter: &str, jobs: usize) -> Result<bool, String> {
    // A handwritten case has several runs, so these start first and the short plans fill the cores at the end.
    let handwritten = cases::handwritten().into_iter().map(Job::Handwritten);
    let saved = cases::saved_plans()?.into_iter().map(Job::SavedPlan);
    let mut passed = 0;
    let mut failed = 0;
    in_parallel(
        handwritten.chain(saved).filter(|job| job.name().contains(filter)),
        jobs,
        |job| job.run().map(|()| job.name()).map_err(|error| format!("{} ... FAILED: {error}", job.name())),
        |result| match result {
            Ok(name) => {
                println!("{name} ... ok");
                passed += 1;
            }
            Err(report) => {
                println!("{report}");
                failed += 1;
            }
        },
    );
    if passed + failed == 0 {
        return Err(format!("no case has {filter:?} in its name"));
    }
    println!("{passed} cases passed, {failed} failed");
    Ok(failed == 0)
}
