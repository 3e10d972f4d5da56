//! Pattern of a topic class.

use multibeam_wire::mqtt::names::{NATIVE_SPELLING, has_mqtt_wildcard};
use multibeam_wire::{FilterError, PRESENCE_PREFIX, TopicFilter};
use std::fmt;

/// A filter in which one segment may be `{name}`. It matches like `*`, and the matched segment is the key
/// that determines the partition. Without such a segment the whole topic name is the key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Pattern {
    text: String,
    /// `text` with `*` in place of the key.
    filter: String,
    /// Index of the key segment.
    key: Option<usize>,
}

/// Why a string is not a valid pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    #[error("pattern has more than one key such as {{id}}")]
    Keys,
    #[error("key must be a whole segment, such as {{id}}")]
    Braces,
    #[error("pattern has a wildcard of MQTT; {NATIVE_SPELLING}")]
    MqttWildcard,
    #[error("{0}")]
    Filter(#[from] FilterError),
}

impl Pattern {
    /// Validates `text`.
    ///
    /// # Errors
    /// The first rule that it breaks.
    pub fn new(text: &str) -> Result<Self, PatternError> {
        if has_mqtt_wildcard(text) {
            return Err(PatternError::MqttWildcard);
        }
        let mut key = None;
        let mut segments = Vec::new();
        for (at, segment) in text.split('.').enumerate() {
            let name = segment.strip_prefix('{').and_then(|rest| rest.strip_suffix('}'));
            match name {
                Some(name) if name.is_empty() || name.contains(['{', '}']) => {
                    return Err(PatternError::Braces);
                }
                Some(_) if key.is_some() => return Err(PatternError::Keys),
                Some(_) => {
                    key = Some(at);
                    segments.push("*");
                }
                None if segment.contains(['{', '}']) => return Err(PatternError::Braces),
                None => segments.push(segment),
            }
        }
        let filter = segments.join(".");
        TopicFilter::check(&filter)?;
        Ok(Self { text: text.to_owned(), filter, key })
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// The pattern with `*` in place of the key.
    #[must_use]
    pub fn as_filter(&self) -> &str {
        &self.filter
    }

    /// The index of the segment that is the key, if there is one.
    #[must_use]
    pub const fn key_segment(&self) -> Option<usize> {
        self.key
    }

    /// Whether it matches every topic.
    #[must_use]
    pub fn is_everything(&self) -> bool {
        self.filter == ">"
    }

    /// The key of `topic`; `None` if the pattern does not match.
    #[must_use]
    pub fn key<'t>(&self, topic: &'t str) -> Option<&'t str> {
        if !TopicFilter::matches(&self.filter, topic) {
            return None;
        }
        match self.key {
            // Faster for short segments than the pattern '.'.
            Some(at) => topic.split(['.']).nth(at),
            None => Some(default_key(topic)),
        }
    }

    /// The key of all topics that match both this pattern and `filter`, if the filter has no wildcard in its
    /// place.
    #[must_use]
    pub fn key_of_filter<'f>(&self, filter: &'f str) -> Option<&'f str> {
        self.key
            .map_or(Some(default_key(filter)), |at| filter.split('.').nth(at))
            .filter(|key| !TopicFilter::has_wildcard(key))
    }

    /// Whether every topic that matches `filter`, a valid filter, matches this pattern.
    #[must_use]
    pub fn covers(&self, filter: &str) -> bool {
        let mut own = self.filter.split('.');
        let mut others = filter.split('.');
        loop {
            match (own.next(), others.next()) {
                (None, None) | (Some(">"), Some(_)) => return true,
                (Some("*"), Some(b)) if b != ">" => {}
                (Some(a), Some(b)) if a == b => {}
                _ => return false,
            }
        }
    }

    /// Whether a topic can match both this pattern and `filter`, a valid filter.
    #[must_use]
    pub fn overlaps(&self, filter: &str) -> bool {
        let mut own = self.filter.split('.');
        let mut others = filter.split('.');
        loop {
            match (own.next(), others.next()) {
                (None, None) => return true,
                (Some(">"), Some(_)) | (Some(_), Some(">")) => return true,
                (Some(a), Some(b)) if a == b || a == "*" || b == "*" => {}
                _ => return false,
            }
        }
    }
}

/// The key of a topic or filter whose class names none. All users of one topic have their presence in the
/// same partition.
fn default_key(text: &str) -> &str {
    let is_presence = text.starts_with(PRESENCE_PREFIX) && !text.ends_with('>');
    is_presence.then(|| text.rsplit_once('.')).flatten().map_or(text, |(key, _)| key)
}

impl From<Pattern> for String {
    fn from(pattern: Pattern) -> Self {
        pattern.text
    }
}

impl TryFrom<String> for Pattern {
    type Error = PatternError;

    fn try_from(text: String) -> Result<Self, PatternError> {
        Self::new(&text)
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.text, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_must_be_one_whole_segment() {
        for (bad, error) in [
            ("a.{}", PatternError::Braces),
            ("a.x{id}", PatternError::Braces),
            ("a.{id", PatternError::Braces),
            ("{a}.{b}", PatternError::Keys),
            ("home/#", PatternError::MqttWildcard),
            ("a.>.b", PatternError::Filter(FilterError::Wildcard)),
        ] {
            assert_eq!(Pattern::new(bad), Err(error), "{bad}");
        }
        let pattern = Pattern::new("user.{id}.msg").unwrap();
        assert_eq!((pattern.as_filter(), pattern.key("user.7.msg")), ("user.*.msg", Some("7")));
        assert_eq!(pattern.key("user.7"), None);
    }

    #[test]
    fn pattern_covers_narrower_filters() {
        for (pattern, filter, covers) in [
            ("alarm.*", "alarm.*", true),
            ("alarm.*", "alarm.fire", true),
            ("alarm.*", "alarm.>", false),
            ("alarm.>", "alarm.*", true),
            ("alarm.fire", "alarm.*", false),
            (">", "a.b", true),
        ] {
            assert_eq!(Pattern::new(pattern).unwrap().covers(filter), covers, "{pattern} {filter}");
        }
    }

    #[test]
    fn pattern_overlaps_filter_with_common_topics() {
        for (pattern, filter, overlaps) in [
            ("alarm.*", "alarm.>", true),
            ("alarm.*", "alarm.*.x", false),
            ("alarm.*", "*.fire", true),
            ("alarm.*", "sys.*", false),
            ("alarm.*", "alarm", false),
            ("a.>", "*.b.c", true),
            ("a.>", "a", false),
            (">", "x", true),
        ] {
            assert_eq!(Pattern::new(pattern).unwrap().overlaps(filter), overlaps, "{pattern} {filter}");
        }
    }
}
