//! Command `cases`: runs the test cases that are too slow for `cargo test`.

use super::sweep::in_parallel;
use crate::cases;

/// Runs the cases whose names contain `filter`, and returns whether all passed.
pub(super) fn run_cases(filter: &str, jobs: usize) -> Result<bool, String> {
    let (mut passed, mut failed) = (0, 0);
    in_parallel(
        cases::all().into_iter().filter(|case| case.name.contains(filter)),
        jobs,
        |case| (case.name, std::panic::catch_unwind(case.run).is_ok()),
        |(name, is_ok)| {
            println!("{name} ... {}", if is_ok { "ok" } else { "FAILED" });
            *(if is_ok { &mut passed } else { &mut failed }) += 1;
        },
    );
    if passed + failed == 0 {
        return Err(format!("no case has {filter:?} in its name"));
    }
    println!("{passed} cases passed, {failed} failed");
    Ok(failed == 0)
}
