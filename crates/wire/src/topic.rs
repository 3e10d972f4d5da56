//! Topic names, filters and templates: dot-separated segments.

use crate::limits::{KEY_BYTES_MAX, TOPIC_BYTES_MAX, TOPIC_SEGMENTS_MAX};
use std::fmt;
use std::sync::Arc;

/// Why a string is not a valid topic name. The text is shown to users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TopicError {
    #[error("topic name is empty")]
    Empty,
    #[error("topic name is longer than {TOPIC_BYTES_MAX} bytes")]
    TooLong,
    #[error("topic name has more than {TOPIC_SEGMENTS_MAX} segments")]
    TooManySegments,
    #[error(
        "topic name has an empty segment: remove the dot at the start or end, or one of two dots in a row"
    )]
    EmptySegment,
    #[error("topic name contains white space, a control character, '*' or '>'")]
    BadCharacter,
}

/// A valid topic name, cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicName {
    text: Arc<str>,
}

impl TopicName {
    /// Validates `name`.
    ///
    /// # Errors
    /// The first rule that `name` breaks.
    pub fn new(name: &str) -> Result<Self, TopicError> {
        Self::check(name)?;
        Ok(Self { text: Arc::from(name) })
    }

    /// Validates `name` without allocating.
    ///
    /// # Errors
    /// The first rule that `name` breaks.
    pub fn check(name: &str) -> Result<(), TopicError> {
        check_with(name, |c| matches!(c, '*' | '>'))
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }
}

impl std::borrow::Borrow<str> for TopicName {
    fn borrow(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for TopicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for TopicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.text, f)
    }
}

fn check_with(name: &str, is_bad: impl Fn(char) -> bool) -> Result<(), TopicError> {
    if name.is_empty() {
        return Err(TopicError::Empty);
    }
    if name.len() > TOPIC_BYTES_MAX {
        return Err(TopicError::TooLong);
    }
    // Splitting a string at a character takes several times as long.
    let segments = name.as_bytes().split(|byte| *byte == b'.');
    if segments.clone().any(<[u8]>::is_empty) {
        return Err(TopicError::EmptySegment);
    }
    if segments.count() > TOPIC_SEGMENTS_MAX {
        return Err(TopicError::TooManySegments);
    }
    if name.chars().any(|c| c.is_whitespace() || c.is_control() || is_bad(c)) {
        return Err(TopicError::BadCharacter);
    }
    Ok(())
}

/// The users who subscribe to a topic are the last values of this prefix, the topic, and one more segment.
pub const PRESENCE_PREFIX: &str = "$presence.";

/// With this last segment, the value has the number of those users and a few of them.
pub const PRESENCE_SUMMARY_SUFFIX: &str = ".summary";

/// Turns any text, such as an e-mail address, into one segment of a topic name. Different texts give
/// different segments.
///
/// Dots, wildcards, white space, control characters, `~` and a leading `$` are replaced by `~` and two
/// uppercase hexadecimal digits for each of their bytes in UTF-8: `ann@example.org` becomes
/// `ann@example~2Eorg`. This is what `${sub}` stands for in a token.
#[must_use]
pub fn topic_segment(text: &str) -> String {
    segment_chars(text).collect()
}

/// The characters of [`topic_segment`], without an allocation.
pub fn segment_chars(text: &str) -> impl Iterator<Item = char> {
    text.char_indices().flat_map(|(at, char)| {
        let is_escaped = matches!(char, '.' | '*' | '>' | '~')
            || char.is_whitespace()
            || char.is_control()
            || (at == 0 && char == '$');
        let digit = |value: u8| char::from(b"0123456789ABCDEF"[usize::from(value)]);
        let escaped = text[at..].bytes().take(if is_escaped { char.len_utf8() } else { 0 });
        escaped
            .flat_map(move |byte| ['~', digit(byte / 16), digit(byte % 16)])
            .chain((!is_escaped).then_some(char))
    })
}

/// Why a string is not a valid filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    #[error("invalid wildcard: '*' must be a whole segment, '>' the last segment")]
    Wildcard,
    #[error("{0}")]
    Name(TopicError),
}

/// A valid filter: a topic name in which `*` matches any one segment and a final `>` one or more. A topic
/// name without wildcards is a filter that matches itself.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicFilter {
    text: Arc<str>,
}

impl TopicFilter {
    /// Validates `filter`.
    ///
    /// # Errors
    /// The first rule that it breaks.
    pub fn new(filter: &str) -> Result<Self, FilterError> {
        Self::check(filter)?;
        Ok(Self { text: Arc::from(filter) })
    }

    /// Validates `filter` without allocating.
    ///
    /// # Errors
    /// The first rule that it breaks.
    pub fn check(filter: &str) -> Result<(), FilterError> {
        let segments = filter.split('.').count();
        for (at, segment) in filter.split('.').enumerate() {
            let wildcard = segment == "*" || (segment == ">" && at + 1 == segments);
            if !wildcard && segment.contains(['*', '>']) {
                return Err(FilterError::Wildcard);
            }
        }
        check_with(filter, |_| false).map_err(FilterError::Name)
    }

    /// Whether `text` has a wildcard and so has to be a filter, not a topic name.
    #[must_use]
    pub fn has_wildcard(text: &str) -> bool {
        text.contains(['*', '>'])
    }

    /// Whether a subscription to `filter` gets the messages of `topic`. This is [`TopicFilter::matches`],
    /// except that a wildcard in the first segment does not select the topics that begin with `$`, such as
    /// those for presence.
    #[must_use]
    pub fn selects(filter: &str, topic: &str) -> bool {
        Self::matches(filter, topic) && !(topic.starts_with('$') && filter.starts_with(['*', '>']))
    }

    /// Whether `filter` matches `topic`; both must be valid.
    #[must_use]
    pub fn matches(filter: &str, topic: &str) -> bool {
        // A wildcard is a whole segment, and a topic has none, so there is no need to look for the segments.
        let mut filter = filter.as_bytes();
        let mut topic = topic.as_bytes();
        while let [byte, rest @ ..] = filter {
            match (byte, topic) {
                (b'>', _) => return !topic.is_empty(),
                (b'*', _) => {
                    let end = topic.iter().position(|byte| *byte == b'.');
                    topic = &topic[end.unwrap_or(topic.len())..];
                }
                (byte, [other, names @ ..]) if byte == other => topic = names,
                _ => return false,
            }
            filter = rest;
        }
        topic.is_empty()
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for TopicFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for TopicFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.text, f)
    }
}

/// Why a template and a key do not form a topic name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    #[error("the topic must have exactly one '*' segment, which each key replaces")]
    Wildcard,
    #[error("a key must be a single segment of a topic name, of at most {KEY_BYTES_MAX} bytes")]
    Key,
    #[error("{0}")]
    Name(TopicError),
}

/// Replaces the content of `topic` by `template` with `key` in place of its `*`.
///
/// # Errors
/// The first rule that is broken; the content of `topic` is unspecified then.
pub fn fill_template(template: &str, key: &str, topic: &mut String) -> Result<(), TemplateError> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX || key.contains('.') {
        return Err(TemplateError::Key);
    }
    topic.clear();
    let mut filled = 0;
    for (at, segment) in template.split('.').enumerate() {
        if at > 0 {
            topic.push('.');
        }
        let wildcard = segment == "*";
        filled += usize::from(wildcard);
        topic.push_str(if wildcard { key } else { segment });
    }
    if filled != 1 {
        return Err(TemplateError::Wildcard);
    }
    TopicName::check(topic).map_err(TemplateError::Name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_topic_names_are_rejected_by_rule() {
        for good in ["a", "alarm.fire", "user.42.msg", "a.b-c_d:e@f", "größe.x"] {
            assert_eq!(TopicName::check(good), Ok(()), "{good}");
        }
        let long = "x".repeat(TOPIC_BYTES_MAX + 1);
        let deep = ["a"; TOPIC_SEGMENTS_MAX + 1].join(".");
        for (bad, error) in [
            ("", TopicError::Empty),
            (long.as_str(), TopicError::TooLong),
            (deep.as_str(), TopicError::TooManySegments),
            (".a", TopicError::EmptySegment),
            ("a.", TopicError::EmptySegment),
            ("a..b", TopicError::EmptySegment),
            ("a b", TopicError::BadCharacter),
            ("a.*", TopicError::BadCharacter),
            ("a.>", TopicError::BadCharacter),
            ("a\u{7}", TopicError::BadCharacter),
        ] {
            assert_eq!(TopicName::check(bad), Err(error), "{bad:?}");
        }
    }

    #[test]
    fn filters_match_whole_segments() {
        for (filter, topic, matches) in [
            ("alarm.*", "alarm.fire", true),
            ("alarm.*", "alarm.fire.north", false),
            ("alarm.*", "alarm", false),
            ("alarm.>", "alarm.fire.north", true),
            ("alarm.>", "alarm", false),
            ("*.fire", "alarm.fire", true),
            ("*.fire", "alarm.water", false),
            (">", "a.b.c", true),
            ("a.b", "a.b", true),
            ("a.b", "a.b.c", false),
        ] {
            assert_eq!(TopicFilter::check(filter), Ok(()), "{filter}");
            assert_eq!(TopicFilter::matches(filter, topic), matches, "{filter} {topic}");
        }
        for bad in ["a.>.b", "a*", "a.b>", "*a.b"] {
            assert_eq!(TopicFilter::check(bad), Err(FilterError::Wildcard), "{bad}");
        }
        assert_eq!(TopicFilter::check("a..*"), Err(FilterError::Name(TopicError::EmptySegment)));
    }

    #[test]
    fn template_and_key_form_a_topic_name() {
        let mut topic = String::new();
        assert_eq!(fill_template("user.*.msg", "42", &mut topic), Ok(()));
        assert_eq!(topic, "user.42.msg");
        for (template, key, error) in [
            ("user.42.msg", "1", TemplateError::Wildcard),
            ("*.*", "1", TemplateError::Wildcard),
            ("user.*.msg", "", TemplateError::Key),
            ("user.*.msg", "1.2", TemplateError::Key),
            ("user.*.msg", "1 2", TemplateError::Name(TopicError::BadCharacter)),
            (".user.*", "1", TemplateError::Name(TopicError::EmptySegment)),
            ("user.*.>", "1", TemplateError::Name(TopicError::BadCharacter)),
        ] {
            assert_eq!(fill_template(template, key, &mut topic), Err(error), "{template} {key}");
        }
    }
}
