//! Test cases that run whole clusters with handwritten plans or chosen seeds.
//!
//! They take minutes without optimisation, so the command `cases` runs them, and not `cargo test`. Like a test, a case is a
//! function that fails by a panic.

mod proxies;
mod scenarios;
mod slow_nodes;

use crate::run::{Options, run_seed};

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

pub(crate) fn all() -> Vec<Case> {
    [cases![seeds_of_former_bugs_pass], proxies::CASES, scenarios::CASES, slow_nodes::CASES].concat()
}

/// Seeds that once found a bug in a node or an oracle. Useful as long as plans are drawn in the same way.
const FOUND: &[u64] = &[
    39, 40, 126, 142, 182, 209, 333, 388, 415, 490, 626, 644, 647, 679, 694, 770, 838, 904, 1053, 1056, 1067,
    1075, 1131, 1271, 1315, 1332, 1337, 1379, 1411, 1423, 1453, 1496, 1579, 1603, 1669, 1696, 1747, 1873,
    1932, 2042, 2094, 2215, 2285, 2348, 2355, 2449, 2461, 2474, 2583, 2589, 2793, 2813, 2824, 2908, 3047,
    3698, 4177, 4679, 4954,
];

fn seeds_of_former_bugs_pass() {
    for &seed in FOUND {
        let outcome = run_seed(seed, Options::default());
        assert!(outcome.failures.is_empty(), "{}", outcome.line());
    }
}
