//! Rights: the topics that a client may publish and subscribe to, and what it may do with the node itself.

use multibeam_wire::{FilterError, TopicFilter};
use serde::de::IntoDeserializer;
use serde::de::value::Error as ValueError;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::str::FromStr;

/// Maximum number of filters of one right. Each request is compared with all of them.
const FILTERS_MAX: usize = 64;

/// Stands for the subject in the filters of a token.
const SUBJECT: &str = "${sub}";

/// What a client may do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Rights {
    pub publish: Filters,
    pub subscribe: Filters,
    /// A bit for each [`Manage`].
    manage: u8,
}

/// A right on the HTTP server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Manage {
    /// Reads metrics, the status of the cluster and the topic classes.
    Monitor,
    /// Revokes tokens and ends their connections.
    Revoke,
    /// All of these, and changes of the cluster.
    Admin,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RightsError {
    #[error("{filter:?} is not a filter: {error}")]
    Filter { filter: String, error: FilterError },
    #[error("a right has more than {FILTERS_MAX} filters; use wildcards")]
    TooMany,
    #[error(
        "a filter has {SUBJECT}, so sub must be one segment of a topic: no dot, white space, '*' or '>', and no '$' at its start"
    )]
    Subject,
    #[error(
        "{0:?} is not a right; expected \"all\", or rights such as \"subscribe news.> chat.*, publish chat.*, manage monitor\""
    )]
    Unknown(String),
}

impl Rights {
    /// All topics, all consumer groups and all presence, but no right on the node.
    #[must_use]
    pub const fn all_topics() -> Self {
        let subscribe = Filters(SmolStr::new_static("> $group.* $presence $presence.>"));
        Self { publish: Filters(SmolStr::new_static(">")), subscribe, manage: 0 }
    }

    #[must_use]
    pub const fn with(mut self, manage: Manage) -> Self {
        self.manage |= 1 << manage as u8;
        self
    }

    #[must_use]
    pub const fn may(&self, manage: Manage) -> bool {
        self.manage & (1 << manage as u8 | 1 << Manage::Admin as u8) != 0
    }
}

/// The form in the configuration: `all`, or rights with their values, separated by commas.
impl FromStr for Rights {
    type Err = RightsError;

    fn from_str(text: &str) -> Result<Self, RightsError> {
        let mut rights = Self::default();
        for right in text.split(", ") {
            let unknown = || RightsError::Unknown(right.to_owned());
            match right.split_whitespace().collect::<Vec<_>>()[..] {
                ["all"] => rights = Self { manage: rights.manage, ..Self::all_topics() },
                ["publish", ref filters @ ..] if rights.publish.0.is_empty() && !filters.is_empty() => {
                    rights.publish = Filters::new(filters.iter().copied(), None)?;
                }
                ["subscribe", ref filters @ ..] if rights.subscribe.0.is_empty() && !filters.is_empty() => {
                    rights.subscribe = Filters::new(filters.iter().copied(), None)?;
                }
                ["manage", ref words @ ..] if !words.is_empty() => {
                    for word in words {
                        rights = rights.with(word.parse().map_err(|_| unknown())?);
                    }
                }
                _ => return Err(unknown()),
            }
        }
        Ok(rights)
    }
}

impl FromStr for Manage {
    type Err = ValueError;

    fn from_str(word: &str) -> Result<Self, ValueError> {
        Self::deserialize(word.into_deserializer())
    }
}

/// Valid filters. They are stored in one string, separated by spaces, since each client has its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Filters(SmolStr);

impl Filters {
    /// Validates the filters, with `subject` in place of `${sub}`.
    pub(crate) fn new<'a>(
        filters: impl Iterator<Item = &'a str>,
        subject: Option<&str>,
    ) -> Result<Self, RightsError> {
        // Otherwise a user who can choose a name such as ">" or "$presence" would choose the rights too.
        let segment =
            subject.filter(|subject| !subject.contains(['.', '*', '>']) && !subject.starts_with('$'));
        let mut checked = Vec::new();
        for filter in filters {
            if checked.len() == FILTERS_MAX {
                return Err(RightsError::TooMany);
            }
            let filter = match segment {
                Some(segment) => filter.replace(SUBJECT, segment),
                None if filter.contains(SUBJECT) => return Err(RightsError::Subject),
                None => filter.to_owned(),
            };
            if let Err(error) = TopicFilter::check(&filter) {
                return Err(RightsError::Filter { filter, error });
            }
            checked.push(filter);
        }
        Ok(Self(checked.join(" ").into()))
    }

    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.split_terminator(' ')
    }

    /// Their total length, on which the time of [`Filters::allow`] depends.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Whether one of them matches all topics that `wanted`, a topic or filter, matches. Names that begin with `$` stand for other
    /// powers than reading, such as joining a group, so a wildcard in the first segment does not match them.
    #[must_use]
    #[inline]
    pub fn allow(&self, wanted: &str) -> bool {
        if wanted.starts_with('$') {
            return self.iter().any(|allowed| allowed.starts_with('$') && covers(allowed, wanted));
        }
        self.0 == ">" || self.iter().any(|allowed| covers(allowed, wanted))
    }
}

fn covers(allowed: &str, wanted: &str) -> bool {
    let mut wanted = wanted.split('.');
    for segment in allowed.split('.') {
        match (segment, wanted.next()) {
            (">", Some(_)) => return true,
            (_, None | Some(">")) => return false,
            (_, Some(other)) if segment != "*" && segment != other => return false,
            (_, Some(_)) => {}
        }
    }
    wanted.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All names of up to four segments out of `segments`.
    fn names(segments: &[&str]) -> Vec<String> {
        let mut last: Vec<String> = segments.iter().map(ToString::to_string).collect();
        let mut all = last.clone();
        for _ in 1..4 {
            last = last
                .iter()
                .flat_map(|name| segments.iter().map(move |next| format!("{name}.{next}")))
                .collect();
            all.extend(last.clone());
        }
        all
    }

    #[test]
    fn filter_is_allowed_exactly_if_all_its_topics_are() {
        let topics = names(&["a", "b", "c"]);
        let mut filters = names(&["a", "b", "*", ">"]);
        filters.retain(|filter| TopicFilter::check(filter).is_ok() && filter.split('.').count() < 4);
        for (allowed, wanted) in filters.iter().flat_map(|one| filters.iter().map(move |other| (one, other)))
        {
            let mut matched = topics.iter().filter(|topic| TopicFilter::matches(wanted, topic));
            let expected = matched.all(|topic| TopicFilter::matches(allowed, topic));
            let filters = Filters::new(["x", allowed].into_iter(), None).unwrap();
            assert_eq!(filters.allow(wanted), expected, "{allowed} and {wanted}");
        }
        assert!(!Filters::default().allow("a") && !Filters::default().allow(""));
    }

    #[test]
    fn names_with_a_dollar_sign_need_a_right_that_spells_it() {
        let filters = |list: &str| Filters::new(list.split(' '), None).unwrap();
        for wanted in ["$group.a", "$presence", "$presence.a", "$presence.>"] {
            assert!(!filters(">").allow(wanted) && !filters("* *.* *.>").allow(wanted), "{wanted}");
            assert!(Rights::all_topics().subscribe.allow(wanted), "{wanted}");
        }
        assert!(filters("$group.*").allow("$group.a") && !filters("$group.*").allow("$presence.a"));
        assert!(!Rights::all_topics().subscribe.allow("$.a-1.cursor.2") && filters("a.*").allow("a.$b"));
    }

    #[test]
    fn subject_can_not_widen_a_filter() {
        let filters = |subject| Filters::new(["user.${sub}.>"].into_iter(), Some(subject));
        assert!(filters("42").unwrap().iter().eq(["user.42.>"]));
        for subject in ["*", ">", "42.msg", "x >", "x admin", "$presence"] {
            assert!(filters(subject).is_err(), "{subject}");
        }
        assert!(Filters::new(["news.>"].into_iter(), Some("a@example.org")).is_ok());
    }

    #[test]
    fn rights_are_read_from_the_configuration() {
        let rights: Rights = "subscribe news.> chat.*, publish chat.*, manage monitor".parse().unwrap();
        assert!(rights.subscribe.iter().eq(["news.>", "chat.*"]) && rights.publish.iter().eq(["chat.*"]));
        assert!(rights.may(Manage::Monitor) && !rights.may(Manage::Revoke) && !rights.may(Manage::Admin));
        assert_eq!("all".parse(), Ok(Rights::all_topics()));
        assert!("manage admin".parse::<Rights>().unwrap().may(Manage::Revoke));
        for wrong in
            ["", "publish", "read a", "manage all", "publish a..b", "publish ${sub}", "publish a, publish b"]
        {
            assert!(wrong.parse::<Rights>().is_err(), "{wrong}");
        }
    }
}
