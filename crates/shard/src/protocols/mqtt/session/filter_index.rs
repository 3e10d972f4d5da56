//! [`FilterIndex`]: finds the subscriptions of a large session by their filters.

use multibeam_broker::turn::work;
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::ops::Bound;

/// The memory of an entry. A long filter is shared with its subscription.
pub(super) const ENTRY_BYTES: usize = 48;

/// The numbers of subscriptions, in the order of their filters.
#[derive(Debug, Default)]
pub(super) struct FilterIndex {
    pub(super) numbers: BTreeMap<SmolStr, u32>,
}

impl FilterIndex {
    fn starting_with(&self, prefix: &str) -> impl Iterator<Item = u32> {
        let later = self.numbers.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        later.map_while(move |(filter, number)| filter.starts_with(prefix).then_some(*number))
    }

    /// All subscriptions that can overlap with a filter, and some that can't. It follows the levels of the
    /// filter up to its first wildcard, and takes all that lie below. Its cost is added to `work`.
    pub(super) fn candidates(&self, filter: &str, work: &mut u64) -> Vec<u32> {
        let exactly = |filter: &str| self.numbers.get(filter).copied();
        let mut found = Vec::new();
        // The beginnings of filters that match the levels so far, each with a slash after its last level.
        let mut paths = vec![String::new()];
        for level in filter.split('/') {
            *work += work::MESSAGE * paths.len() as u64;
            if matches!(level, "+" | "#") {
                for path in &paths {
                    found.extend(self.starting_with(path).chain(path.strip_suffix('/').and_then(exactly)));
                }
                return found;
            }
            found.extend(paths.iter().filter_map(|path| exactly(&format!("{path}#"))));
            let longer = paths.iter().flat_map(|path| [level, "+"].map(|level| format!("{path}{level}")));
            let used = longer.filter(|path| self.starting_with(path).next().is_some());
            paths = used.map(|path| path + "/").collect();
        }
        for path in paths {
            found.extend(
                path.strip_suffix('/').and_then(exactly).into_iter().chain(exactly(&format!("{path}#"))),
            );
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::super::can_overlap;
    use super::*;
    use proptest::prelude::*;

    const FILTER: &str = "((a|b|ab|\\+|)/){0,3}(a|b|ab|\\+|#|)";

    proptest! {
        #[test]
        fn candidates_include_all_that_overlap(
            filters in proptest::collection::btree_set(FILTER, 0..60),
            new in FILTER,
        ) {
            let index = FilterIndex { numbers: filters.iter().map(SmolStr::from).zip(0..).collect() };
            let candidates = index.candidates(&new, &mut 0);
            for (filter, number) in &index.numbers {
                prop_assert!(!can_overlap(filter, &new) || candidates.contains(number), "{}", filter);
            }
        }
    }

    #[test]
    fn work_grows_with_the_branches_that_match() {
        let filter =
            |bits: u32| (0..8).map(|bit| ["a/", "+/"][(bits >> bit) as usize & 1]).collect::<String>() + "z";
        let index = FilterIndex { numbers: (0..256).map(|bits| (filter(bits).into(), bits)).collect() };
        let mut work = 0;
        assert_eq!(index.candidates("a/a/a/a/a/a/a/a/y", &mut work), [0; 0]);
        assert!(work >= 256 * work::MESSAGE, "{work}");
    }

    #[test]
    fn other_branches_are_no_candidates() {
        let filters = (0..1000).map(|number| (format!("room/{number}/+").into(), number));
        assert_eq!(FilterIndex { numbers: filters.collect() }.candidates("room/1/#", &mut 0), [1]);
    }
}
