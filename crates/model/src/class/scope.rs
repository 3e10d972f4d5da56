//! [`Scope`]: the topics that a pattern or a partition set matches.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::fmt;

/// The topics whose names begin with certain segments.
///
/// Unlike a filter, it can match both `device.7` and `device.7.state`. The topics that two scopes have in
/// common are a scope again.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Scope {
    /// The first segments of the topics, in which `*` stands for any one.
    prefix: SmolStr,
    /// Whether further segments may follow.
    is_open: bool,
}

/// A scope that borrows its segments, so that a filter can be compared without an allocation. A final `>`
/// among them counts as `*`.
#[derive(Clone, Copy)]
struct Segments<'a> {
    text: &'a str,
    is_open: bool,
}

impl<'a> Segments<'a> {
    fn of_filter(filter: &'a str) -> Self {
        Self { text: filter, is_open: filter.ends_with('>') }
    }

    fn iter(self) -> impl Iterator<Item = &'a str> {
        self.text.split('.').map(|segment| if segment == ">" { "*" } else { segment })
    }

    fn covers(self, other: Self) -> bool {
        let mut own = self.iter();
        let mut others = other.iter();
        loop {
            match (own.next(), others.next()) {
                (None, None) => return self.is_open || !other.is_open,
                (None, Some(_)) => return self.is_open,
                (Some(a), Some(b)) if a == "*" || a == b => {}
                (Some(_), _) => return false,
            }
        }
    }

    fn overlaps(self, other: Self) -> bool {
        let mut own = self.iter();
        let mut others = other.iter();
        loop {
            match (own.next(), others.next()) {
                (None, None) => return true,
                (None, Some(_)) => return self.is_open,
                (Some(_), None) => return other.is_open,
                (Some(a), Some(b)) if a == "*" || b == "*" || a == b => {}
                (Some(_), Some(_)) => return false,
            }
        }
    }
}

impl Scope {
    /// The topics that match a valid filter.
    #[must_use]
    pub fn of_filter(filter: &str) -> Self {
        Self { prefix: filter.replace('>', "*").into(), is_open: filter.ends_with('>') }
    }

    /// The topics that match a valid filter if its final `>` may also stand for no segment at all.
    pub(super) fn of_filter_with_empty_tail(filter: &str) -> Self {
        match filter.strip_suffix(".>") {
            Some(prefix) => Self { prefix: prefix.into(), is_open: true },
            None => Self::of_filter(filter),
        }
    }

    fn segments(&self) -> Segments<'_> {
        Segments { text: &self.prefix, is_open: self.is_open }
    }

    /// Whether it has a topic, whose name must be valid.
    #[must_use]
    pub fn matches(&self, topic: &str) -> bool {
        // A wildcard is a whole segment, and a topic has none, so there is no need to look for the segments.
        let mut topic = topic.as_bytes();
        for byte in self.prefix.as_bytes() {
            match (byte, topic) {
                (b'*', _) => {
                    let end = topic.iter().position(|byte| *byte == b'.');
                    topic = &topic[end.unwrap_or(topic.len())..];
                }
                (byte, [other, rest @ ..]) if byte == other => topic = rest,
                _ => return false,
            }
        }
        topic.first().is_none_or(|next| self.is_open && *next == b'.')
    }

    /// Whether it has all topics of another scope.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        self.segments().covers(other.segments())
    }

    /// Whether it has every topic that matches a valid filter.
    #[must_use]
    pub fn covers_filter(&self, filter: &str) -> bool {
        self.segments().covers(Segments::of_filter(filter))
    }

    /// Whether it has any topic that matches a valid filter.
    #[must_use]
    pub fn overlaps_filter(&self, filter: &str) -> bool {
        self.segments().overlaps(Segments::of_filter(filter))
    }

    /// The topics that both scopes have, or `None` if there are none.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Option<Self> {
        if !self.segments().overlaps(other.segments()) {
            return None;
        }
        let mut own = self.prefix.split('.');
        let mut others = other.prefix.split('.');
        let narrower = std::iter::from_fn(|| match (own.next(), others.next()) {
            (Some("*") | None, Some(segment)) | (Some(segment), _) => Some(segment),
            (None, None) => None,
        });
        let prefix = narrower.collect::<Vec<_>>().join(".").into();
        Some(Self { prefix, is_open: self.is_open && other.is_open })
    }

    /// The segment that all its topics have at an index, if they agree in it.
    pub(super) fn fixed_segment(&self, index: usize) -> Option<&str> {
        self.prefix.split('.').nth(index).filter(|segment| *segment != "*")
    }

    /// Whether all its topics begin with `$`.
    pub(super) fn is_reserved(&self) -> bool {
        self.prefix.starts_with('$')
    }

    /// One or two filters that together match exactly its topics. Unlike a scope, a filter that begins with a
    /// wildcard does not select topics that begin with `$`.
    #[must_use]
    pub fn filters(&self) -> Vec<String> {
        let prefix = &self.prefix;
        match prefix.strip_suffix('*') {
            _ if !self.is_open => vec![prefix.to_string()],
            Some(start) => vec![format!("{start}>")],
            None => vec![prefix.to_string(), format!("{prefix}.>")],
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.filters().join(" and "))
    }
}

impl fmt::Debug for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_wire::TopicFilter;
    use proptest::prelude::*;

    /// All names of up to four segments. The letter `c` stands for those that no filter mentions.
    fn topics() -> Vec<String> {
        let mut topics: Vec<String> = ["a", "b", "c"].map(String::from).into();
        for index in 0..3 + 9 + 27 {
            let longer = ["a", "b", "c"].map(|segment| format!("{}.{segment}", topics[index]));
            topics.extend(longer);
        }
        topics
    }

    fn scopes() -> impl Strategy<Value = Scope> {
        ("[ab*](\\.[ab*])?(\\.>)?", any::<bool>()).prop_map(|(filter, has_empty_tail)| {
            if has_empty_tail { Scope::of_filter_with_empty_tail(&filter) } else { Scope::of_filter(&filter) }
        })
    }

    proptest! {
        #[test]
        fn operations_agree_with_the_topics_that_match(one in scopes(), other in scopes()) {
            let topics = topics();
            let common = one.intersection(&other);
            for topic in &topics {
                let by_filters = one.filters().iter().any(|filter| TopicFilter::matches(filter, topic));
                prop_assert_eq!(one.matches(topic), by_filters, "{}", topic);
                let is_common = common.as_ref().is_some_and(|common| common.matches(topic));
                prop_assert_eq!(is_common, one.matches(topic) && other.matches(topic), "{}", topic);
            }
            let has_all = topics.iter().all(|topic| one.matches(topic) || !other.matches(topic));
            prop_assert_eq!(one.covers(&other), has_all);
            prop_assert_eq!(other.filters().iter().all(|filter| one.covers_filter(filter)), has_all);
            prop_assert_eq!(other.filters().iter().any(|filter| one.overlaps_filter(filter)), common.is_some());
        }
    }
}
