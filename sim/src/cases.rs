//! Test cases that run whole clusters: handwritten plans, and the plans of former bugs in `sim/plans`.
//!
//! They take minutes without optimisation, so the command `cases` runs them, and not `cargo test`. Like a test, a case is a
//! function that fails by a panic.

mod proxies;
mod rehearsals;
mod scenarios;
mod slow_nodes;

use std::path::PathBuf;

/// Directory with the plans of former bugs. It is read when the cases run, so a new plan needs no build.
const SAVED_PLANS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/plans");

#[derive(Clone, Copy, Debug)]
pub(crate) struct Case {
    pub(crate) name: &'static str,
    pub(crate) run: fn(),
}

/// Lists functions as cases. The compiler reports a function that is not listed as unused.
macro_rules! cases {
    ($($function:ident),* $(,)?) => {
        &[$(Case { name: concat!(module_path!(), "::", stringify!($function)), run: $function }),*]
    };
}
use cases;

pub(crate) fn handwritten() -> Vec<Case> {
    [proxies::CASES, rehearsals::CASES, scenarios::CASES, slow_nodes::CASES].concat()
}

/// Files with plans that once found a bug in a node, a client or an oracle, ordered by name.
pub(crate) fn saved_plans() -> Result<Vec<PathBuf>, String> {
    let describe = |error: std::io::Error| format!("{SAVED_PLANS}: {error}");
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(SAVED_PLANS).map_err(describe)? {
        let path = entry.map_err(describe)?.path();
        if path.extension().is_some_and(|extension| extension == "json") {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}
