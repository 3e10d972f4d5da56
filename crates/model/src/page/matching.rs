//! Finds the topics that a filter matches in an ordered index of names, and seeks past those that can't
//! match.
//!
//! This is the skip scan of databases. It costs the matches of the filter, and about two steps for each
//! distinct segment under its wildcards.

use multibeam_wire::TopicFilter;
use smol_str::SmolStr;
use std::borrow::Cow;
use std::collections::btree_map::{BTreeMap, Range};
use std::ops::Bound;

/// Where a scan goes on after a name.
enum Next {
    /// At the next name of the index.
    Following,
    /// At the first name from this one on.
    From(String),
    /// No later name can match.
    End,
}

/// The result of [`list_matches`].
pub struct Listing<T> {
    /// `None` if the filter has so many matches that a scan by offset finds its messages sooner.
    pub matches: Option<Vec<T>>,
    /// The number of entries that were read in the index.
    pub examined: usize,
}

/// The entries of an index that have to be compared with a topic or filter, in order from the name `from` on.
/// They include all matches.
pub fn candidates<'a, T>(
    topics: &'a BTreeMap<SmolStr, T>,
    filter: &'a str,
    from: &str,
) -> impl Iterator<Item = (&'a SmolStr, &'a T)> + use<'a, T> {
    scan(seek_in(topics), filter, from)
}

/// Lets a scan seek in a map.
pub fn seek_in<'a, T>(topics: &'a BTreeMap<SmolStr, T>) -> impl Fn(&str) -> Range<'a, SmolStr, T> {
    move |name| topics.range::<str, _>((Bound::Included(name), Bound::Unbounded))
}

/// As [`candidates`], for any index. `seek` returns its entries in order, from the first whose name is not
/// before the given one.
fn scan<'a, Entries, Seek, Name, T>(
    seek: Seek,
    filter: &'a str,
    from: &str,
) -> impl Iterator<Item = (Name, T)> + use<'a, Entries, Seek, Name, T>
where
    Seek: Fn(&str) -> Entries,
    Entries: Iterator<Item = (Name, T)>,
    Name: AsRef<str>,
{
    // Each match begins with the first literal, so none comes before it.
    let mut range = Some(seek(from.max(literal_of(filter))));
    std::iter::from_fn(move || {
        let (name, value) = range.as_mut()?.next()?;
        match next_after(name.as_ref(), filter) {
            Next::Following => {}
            Next::From(start) => range = Some(seek(&start)),
            Next::End => range = None,
        }
        // A name after which the scan seeks is no match. It is returned all the same, so that the caller
        // counts its cost.
        range.is_some().then_some((name, value))
    })
}

/// A name that is not before `name`, and not after any match of the filter from there on. `None` if there can
/// be no such match.
pub fn next_candidate<'a>(name: &'a str, filter: &'a str) -> Option<Cow<'a, str>> {
    let name = name.max(literal_of(filter));
    match next_after(name, filter) {
        Next::Following => Some(name.into()),
        Next::From(start) => Some(start.into()),
        Next::End => None,
    }
}

/// Lists the values of the topics that a filter matches. It examines about `step` entries at most. `seek` is
/// as for `scan`.
///
/// The search gives up once a filter has a sixteenth of `step` more matches than it has skipped ranges.
pub fn list_matches<Name: AsRef<str>, T, Entries: Iterator<Item = (Name, T)>>(
    seek: impl Fn(&str) -> Entries,
    filter: &str,
    step: usize,
) -> Listing<T> {
    if !TopicFilter::has_wildcard(filter) {
        let found = seek(filter).next().filter(|(topic, _)| topic.as_ref() == filter);
        return Listing { matches: Some(Vec::from_iter(found.map(|(_, value)| value))), examined: 1 };
    }
    let mut matches = Vec::new();
    let mut skips = 0;
    for (topic, value) in scan(seek, filter, "") {
        if TopicFilter::selects(filter, topic.as_ref()) {
            matches.push(value);
        } else {
            skips += 1;
        }
        if matches.len() > step / 16 + skips || matches.len() + skips > step {
            return Listing { matches: None, examined: matches.len() + skips };
        }
    }
    let examined = matches.len() + skips;
    Listing { matches: Some(matches), examined }
}

/// The beginning of a filter up to its first wildcard.
fn literal_of(filter: &str) -> &str {
    filter.split(['*', '>']).next().unwrap_or_default()
}

/// Compares a name with the literals between the wildcards of a filter. The name must not be before the first
/// literal.
fn next_after(name: &str, mut filter: &str) -> Next {
    // The end of the segment that the last wildcard has matched.
    let mut matched = 0;
    loop {
        let (head, rest) = name.split_at(matched);
        let literal = literal_of(filter);
        let is_last = literal.len() == filter.len();
        if matched > 0 && rest.is_empty() {
            // Names with a longer segment may come before those that continue this one.
            return Next::Following;
        } else if rest < literal {
            // The first possible match with this beginning continues with the literal.
            return Next::From([head, literal].concat());
        } else if !rest.starts_with(literal) || (is_last && rest != literal) {
            // A slash is the character after the dot, so this passes all names that continue the segment.
            return if matched == 0 { Next::End } else { Next::From([head, "/"].concat()) };
        }
        // The filter ends here or with `>`, so the name is a match.
        let Some(after_wildcard) = filter[literal.len()..].strip_prefix('*') else { return Next::Following };
        let segment = &rest[literal.len()..];
        matched += literal.len() + segment.find('.').unwrap_or(segment.len());
        filter = after_wildcard;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn cost_depends_on_the_segments_under_the_wildcard_and_not_on_the_topics() {
        let examined = |devices: usize| {
            let names =
                (0..10).flat_map(|site| (0..devices).map(move |device| format!("site.{site}.{device}.cmd")));
            let topics: BTreeMap<SmolStr, ()> = names.map(|name| (name.into(), ())).collect();
            let Listing { matches, examined } = list_matches(seek_in(&topics), "site.*.7.cmd", 4096);
            (matches.map(|matches| matches.len()), examined)
        };
        assert_eq!([examined(10), examined(5_000)], [(Some(10), 30); 2]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1024))]
        #[test]
        fn candidates_include_all_matches(
            names in proptest::collection::btree_set("[a/é-]{1,2}(\\.[a/é-]{1,2}){0,2}", 0..120),
            filter in "(([a/é-]{1,2}|\\*)\\.){0,2}([a/é-]{1,2}|\\*|>)",
            from in "[a./-]{0,3}",
        ) {
            let topics: BTreeMap<SmolStr, ()> = names.iter().map(|name| (name.into(), ())).collect();
            let is_match = |name: &&SmolStr| TopicFilter::matches(&filter, name);
            let found = candidates(&topics, &filter, &from).map(|(name, ())| name).filter(is_match);
            prop_assert!(found.eq(topics.keys().filter(|name| ***name >= *from).filter(is_match)));
        }
    }
}
