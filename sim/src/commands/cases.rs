//! Command `cases`: runs handwritten plans, the plans of former bugs, and the known failures.
//!
//! They take minutes without optimisation, so `cargo test` does not run them. Like a test, a handwritten case
//! is a function that fails by a panic.

mod proxies;
mod rehearsals;
mod routine;
mod scenarios;
mod slow_nodes;
mod splits;

use super::sweep::in_parallel;
use super::{child, read_plan};
use crate::run::TESTS_TOO_LITTLE;
use anyhow::{Context as _, Result, anyhow, bail};
use std::path::{Path, PathBuf};

/// The folders are read when the cases run, so a new plan needs no build.
const PACKAGE: &str = env!("CARGO_MANIFEST_DIR");

#[derive(Clone, Copy, Debug)]
struct Case {
    name: &'static str,
    run: fn(),
}

/// Lists functions as cases. The compiler reports a function that is not listed as unused.
macro_rules! cases {
    ($($function:ident),* $(,)?) => {
        &[$(Case { name: concat!(module_path!(), "::", stringify!($function)), run: $function }),*]
    };
}
use cases;

enum Job {
    Handwritten(Case),
    /// A plan that once found a bug in a node, a client or an oracle.
    FormerBug(PathBuf),
    /// A plan that shows a bug which is not fixed yet.
    KnownFailure(PathBuf),
}

impl Job {
    fn name(&self) -> String {
        match self {
            Self::Handwritten(case) => case.name.to_owned(),
            Self::FormerBug(path) | Self::KnownFailure(path) => {
                Path::new("sim").join(path.strip_prefix(PACKAGE).unwrap_or(path)).display().to_string()
            }
        }
    }

    /// Returns the last words of its line in the report.
    fn run(&self) -> Result<String> {
        let path = match self {
            Self::Handwritten(case) => {
                return std::panic::catch_unwind(case.run)
                    .map(|()| "ok".to_owned())
                    .map_err(|_| anyhow!("see the panic above"));
            }
            Self::FormerBug(path) | Self::KnownFailure(path) => path,
        };
        let outcome = child::outcome(&read_plan(path)?, None);
        // A shrunken plan may have no fault left, which only a drawn plan needs.
        let failure = outcome.failures.iter().find(|failure| failure.oracle != TESTS_TOO_LITTLE);
        match (matches!(self, Self::KnownFailure(_)), failure) {
            (false, None) => Ok("ok".to_owned()),
            (false, Some(_)) => bail!(outcome.line()),
            (true, Some(failure)) => Ok(format!("still fails, {}: {}", failure.oracle, failure.detail)),
            // Any change of the code may let a plan take another course, so this does not show that the bug
            // is fixed.
            (true, None) => Ok("does not fail at present".to_owned()),
        }
    }
}

/// The plans in a folder of this package, ordered by name.
fn plans_in(folder: &str) -> Result<Vec<PathBuf>> {
    let folder = Path::new(PACKAGE).join(folder);
    let describe = || folder.display().to_string();
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(&folder).with_context(describe)? {
        let path = entry.with_context(describe)?.path();
        if path.extension().is_some_and(|extension| extension == "json") {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}

/// Runs the cases whose names contain `filter`, and returns whether all passed.
pub(super) fn run_cases(filter: &str, jobs: usize) -> Result<bool> {
    // A handwritten case has several runs, so these start first and the short plans fill the cores at the
    // end.
    let handwritten = [
        proxies::CASES,
        rehearsals::CASES,
        routine::CASES,
        scenarios::CASES,
        slow_nodes::CASES,
        splits::CASES,
    ]
    .concat();
    let all = handwritten
        .into_iter()
        .map(Job::Handwritten)
        .chain(plans_in("plans")?.into_iter().map(Job::FormerBug))
        .chain(plans_in("known-failures")?.into_iter().map(Job::KnownFailure));
    let mut passed = 0;
    let mut failed = 0;
    in_parallel(
        all.filter(|job| job.name().contains(filter)),
        jobs,
        |job| (job.name(), job.run()),
        |(name, result)| match result {
            Ok(remark) => {
                println!("{name} ... {remark}");
                passed += 1;
            }
            Err(error) => {
                println!("{name} ... FAILED: {error:#}");
                failed += 1;
            }
        },
    );
    if passed + failed == 0 {
        bail!("no case has {filter:?} in its name");
    }
    println!("{passed} cases passed, {failed} failed");
    Ok(failed == 0)
}
