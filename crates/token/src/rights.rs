//! Rights: the topics that a client may publish and subscribe to, and what it may do with the node itself.

use multibeam_wire::mqtt::names::{NATIVE_SPELLING, has_mqtt_wildcard};
use multibeam_wire::{FilterError, TopicFilter, segment_chars, topic_segment};
use serde::de::IntoDeserializer;
use serde::de::value::Error as ValueError;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::str::FromStr;

/// Maximum number of filters of one right. Each request is compared with all of them.
const FILTERS_MAX: usize = 64;

/// Stands for the subject in the filters of a token.
const SUBJECT: &str = "${sub}";

/// The right to join a consumer group is that to subscribe to this prefix with the name of the group.
pub const GROUP_PREFIX: &str = "$group.";

/// What a client may do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Rights {
    pub publish: Filters,
    pub subscribe: Filters,
    /// A bit for each [`Manage`].
    manage: u8,
}

/// What a client wants to do with a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Publish,
    Subscribe,
}

impl Action {
    /// The name of the claim that allows it.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Publish => "publish",
            Self::Subscribe => "subscribe",
        }
    }
}

/// A right that does not concern single topics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Manage {
    /// Reads metrics, the status of the cluster and the topic classes.
    Monitor,
    /// Revokes tokens and ends their connections, and removes users from topics.
    Revoke,
    /// Publishes to the classes that are closed to clients, within its right to publish.
    Backend,
    /// All of these, and changes of the cluster.
    Admin,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RightsError {
    #[error("{filter:?} is not a filter: {error}")]
    Filter { filter: String, error: FilterError },
    #[error("{0:?} has a wildcard of MQTT; {NATIVE_SPELLING}")]
    MqttWildcard(String),
    #[error("a right has more than {FILTERS_MAX} filters; use wildcards")]
    TooMany,
    #[error(
        "{SUBJECT} stands for the subject of a token, so it cannot be used for anonymous clients; use it \
         in auth.authenticated"
    )]
    Subject,
    #[error(
        "{0:?} is not a right; expected \"all\", or rights such as \"subscribe news.> chat.*, publish \
         chat.*, manage monitor\""
    )]
    Unknown(String),
    #[error(
        "{0:?} looks like the beginning of another right; put a comma before that, or write this filter \
         last if it is a topic"
    )]
    MissingComma(String),
}

impl Rights {
    /// All topics, consumer groups, presence and connection events, but no right on the node.
    #[must_use]
    pub const fn all_topics() -> Self {
        let subscribe = Filters { text: SmolStr::new_static("> $group.* $presence.> $connections.>") };
        Self { publish: Filters { text: SmolStr::new_static(">") }, subscribe, manage: 0 }
    }

    /// The rights of a user with a password, on a node without an access list.
    pub(crate) const fn of_unlisted_user() -> Self {
        let subscribe = Filters { text: SmolStr::new_static("> $group.*") };
        Self { publish: Filters { text: SmolStr::new_static(">") }, subscribe, manage: 0 }
    }

    /// Only the right to publish to one valid topic.
    pub(crate) fn to_publish(topic: &str) -> Self {
        Self { publish: Filters { text: topic.into() }, ..Self::default() }
    }

    /// Whether they allow publishing or subscribing to any topic.
    pub(crate) fn has_topics(&self) -> bool {
        self.publish.iter().chain(self.subscribe.iter()).next().is_some()
    }

    #[must_use]
    pub const fn filters(&self, action: Action) -> &Filters {
        match action {
            Action::Publish => &self.publish,
            Action::Subscribe => &self.subscribe,
        }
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
        if text.contains(SUBJECT) { Err(RightsError::Subject) } else { Self::parse_with_subject(text) }
    }
}

impl Rights {
    /// Parses the form in the configuration, in which filters may have `${sub}`, which stands for the subject
    /// of a token.
    ///
    /// # Errors
    /// A right is unknown, or a filter is invalid.
    pub fn parse_with_subject(text: &str) -> Result<Self, RightsError> {
        let mut rights = Self::default();
        for right in text.split(',').map(str::trim) {
            let unknown = || RightsError::Unknown(right.to_owned());
            if right.split_whitespace().any(has_mqtt_wildcard) {
                return Err(RightsError::MqttWildcard(right.to_owned()));
            }
            let words: Vec<_> = right.split_whitespace().collect();
            if let Some(word) = find_next_right(&words) {
                return Err(RightsError::MissingComma(word.to_owned()));
            }
            match words[..] {
                ["all"] => rights = Self { manage: rights.manage, ..Self::all_topics() },
                ["publish", ref filters @ ..] if rights.publish.text.is_empty() && !filters.is_empty() => {
                    rights.publish = Filters::new(filters.iter().copied(), None)?;
                }
                ["subscribe", ref filters @ ..]
                    if rights.subscribe.text.is_empty() && !filters.is_empty() =>
                {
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

/// Finds the word at which a second right seems to begin among the words of one. Its filters would otherwise
/// get the first right, such as that to read what was only meant to be written.
fn find_next_right<'a>(words: &[&'a str]) -> Option<&'a str> {
    let begins_right = |word: &&str| {
        let word = word.trim_end_matches([':', '=']).to_ascii_lowercase();
        ["publish", "subscribe", "manage"].iter().any(|name| word.ends_with(name))
    };
    let [_, between @ .., _] = words else { return None };
    between.iter().copied().find(begins_right)
}

impl FromStr for Manage {
    type Err = ValueError;

    fn from_str(word: &str) -> Result<Self, ValueError> {
        Self::deserialize(word.into_deserializer())
    }
}

/// Valid filters. They are stored in one string, separated by spaces, since each client has its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Filters {
    text: SmolStr,
}

impl Filters {
    /// Validates the filters. With a subject, it replaces `${sub}`.
    pub(crate) fn new<'a>(
        filters: impl Iterator<Item = &'a str>,
        subject: Option<&str>,
    ) -> Result<Self, RightsError> {
        let mut checked = Vec::new();
        for filter in filters {
            if checked.len() == FILTERS_MAX {
                return Err(RightsError::TooMany);
            }
            let filter = match subject.filter(|_| filter.contains(SUBJECT)) {
                // Without escaping, a user who can choose a name such as ">" or "$presence" would choose the
                // rights too.
                Some(subject) => filter.replace(SUBJECT, &topic_segment(subject)),
                None => filter.to_owned(),
            };
            if let Err(error) = TopicFilter::check(&filter) {
                return Err(RightsError::Filter { filter, error });
            }
            checked.push(filter);
        }
        Ok(Self { text: checked.join(" ").into() })
    }

    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.text.split_terminator(' ')
    }

    /// Their total length, on which the time of [`Filters::allow`] depends.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.text.len()
    }

    /// Whether one of them matches all topics that `wanted`, a topic or filter, matches. Names that begin
    /// with `$` stand for other powers than reading, such as joining a group, so a wildcard in the first
    /// segment does not match them.
    #[must_use]
    #[inline]
    pub fn allow(&self, wanted: &str) -> bool {
        (self.text == ">" && !wanted.starts_with('$'))
            || self.any_covers(wanted, |allowed, wanted| allowed == wanted)
    }

    /// As [`Filters::allow`], with `subject` in place of `${sub}`.
    pub(crate) fn allow_subject(&self, wanted: &str, subject: &str) -> bool {
        self.any_covers(wanted, |allowed, wanted| {
            let expanded = allowed.split(SUBJECT).enumerate().flat_map(|(at, literal)| {
                segment_chars(if at > 0 { subject } else { "" }).chain(literal.chars())
            });
            expanded.eq(wanted.chars())
        })
    }

    fn any_covers(&self, wanted: &str, is_same: impl Fn(&str, &str) -> bool) -> bool {
        let is_special = wanted.starts_with('$');
        self.iter()
            .any(|allowed| (!is_special || allowed.starts_with('$')) && covers(allowed, wanted, &is_same))
    }
}

/// `is_same` compares two segments.
pub(crate) fn covers(allowed: &str, wanted: &str, is_same: impl Fn(&str, &str) -> bool) -> bool {
    let mut wanted = wanted.split('.');
    for segment in allowed.split('.') {
        match (segment, wanted.next()) {
            (">", Some(_)) => return true,
            (_, None | Some(">")) => return false,
            (_, Some(other)) if segment != "*" && !is_same(segment, other) => return false,
            (_, Some(_)) => {}
        }
    }
    wanted.next().is_none()
}

/// Whether some topic matches both filters.
pub(crate) fn overlap(one: &str, other: &str) -> bool {
    overlap_by(one, other, |one, other| one == other)
}

/// As [`overlap`], with a function that compares two segments.
pub(crate) fn overlap_by(one: &str, other: &str, is_same: impl Fn(&str, &str) -> bool) -> bool {
    let mut one = one.split('.');
    let mut other = other.split('.');
    loop {
        match (one.next(), other.next()) {
            (None, None) | (Some(">"), Some(_)) | (Some(_), Some(">")) => return true,
            (Some(one), Some(other)) if is_same(one, other) || one == "*" || other == "*" => {}
            _ => return false,
        }
    }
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
            let is_shared =
                |topic: &String| [allowed, wanted].iter().all(|it| TopicFilter::matches(it, topic));
            assert_eq!(overlap(allowed, wanted), topics.iter().any(is_shared), "{allowed} and {wanted}");
        }
        assert!(!Filters::default().allow("a"));
        assert!(!Filters::default().allow(""));
    }

    #[test]
    fn names_with_a_dollar_sign_need_a_right_that_spells_it() {
        let filters = |list: &str| Filters::new(list.split(' '), None).unwrap();
        for wanted in ["$group.a", "$connections.>", "$presence.a", "$presence.>"] {
            assert!(!filters(">").allow(wanted), "{wanted}");
            assert!(!filters("* *.* *.>").allow(wanted), "{wanted}");
            assert!(Rights::all_topics().subscribe.allow(wanted), "{wanted}");
        }
        assert!(filters("$group.*").allow("$group.a"));
        assert!(!filters("$group.*").allow("$presence.a"));
        assert!(!Rights::all_topics().subscribe.allow("$.a-1.cursor.2"));
        assert!(filters("a.*").allow("a.$b"));
    }

    #[test]
    fn subject_can_not_widen_a_filter() {
        let text = "subscribe user.${sub}.> ${sub}.x";
        let configured = Rights::parse_with_subject(text).unwrap().subscribe;
        for (subject, segment) in [
            ("42", "42"),
            ("a@example.org", "a@example~2Eorg"),
            ("a@example~2Eorg", "a@example~7E2Eorg"),
            ("*", "~2A"),
            ("x >", "x~20~3E"),
            ("$presence", "~24presence"),
            ("ä\u{a0}$", "ä~C2~A0$"),
        ] {
            let of_token = Filters::new(text.split(' ').skip(1), Some(subject)).unwrap();
            assert_eq!(of_token.iter().next().unwrap(), format!("user.{segment}.>"));
            for (topic, is_allowed) in [
                (format!("user.{segment}.a"), true),
                (format!("{segment}.x"), true),
                (format!("user.{segment}x.a"), false),
                (format!("user.{subject}.a"), subject == segment),
                ("$presence.x".to_owned(), false),
                ("user.*.a".to_owned(), false),
            ] {
                let allowed = [of_token.allow(&topic), configured.allow_subject(&topic, subject)];
                assert_eq!(allowed, [is_allowed; 2], "{subject} and {topic}");
            }
        }
    }

    proptest::proptest! {
        #[test]
        fn any_separator_gives_the_intended_rights_or_a_refusal(separator in "[ ,;.|&\t\r\n]{0,3}| and ") {
            let parse = |separator: &str| format!("subscribe news.today{separator}publish feedback.*").parse::<Rights>();
            if let Ok(rights) = parse(&separator) {
                proptest::prop_assert!(rights.publish.allow("feedback.a") && !rights.subscribe.allow("feedback.a"));
            }
            proptest::prop_assert_eq!(parse(",\n"), parse(", "));
        }
    }

    #[test]
    fn rights_are_read_from_the_configuration() {
        let rights: Rights = "subscribe news.> chat.*, publish chat.*, manage monitor".parse().unwrap();
        assert!(rights.subscribe.iter().eq(["news.>", "chat.*"]));
        assert!(rights.publish.iter().eq(["chat.*"]));
        assert!(rights.may(Manage::Monitor));
        assert!(!rights.may(Manage::Revoke));
        assert!(!rights.may(Manage::Admin));
        assert_eq!("all".parse(), Ok(Rights::all_topics()));
        assert!("manage admin".parse::<Rights>().unwrap().may(Manage::Revoke));
        for wrong in
            ["", "publish", "read a", "manage all", "publish a..b", "publish ${sub}", "publish a, publish b"]
        {
            assert!(wrong.parse::<Rights>().is_err(), "{wrong}");
        }
    }
}
