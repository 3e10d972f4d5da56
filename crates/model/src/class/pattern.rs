//! Pattern of a topic class.

use super::Scope;
use multibeam_wire::mqtt::names::{NATIVE_SPELLING, has_mqtt_wildcard};
use multibeam_wire::{FilterError, PRESENCE_PREFIX, TopicFilter};
use std::fmt;

/// A filter in which one segment may be `{name}`. It matches like `*`, and the matched segment is the key
/// that determines the partition. Without such a segment the whole topic name is the key.
///
/// In a pattern with a key, a final `>` also matches no segment. `device.{id}.>` thus has `device.7` too, as
/// the MQTT filter `device/7/#` does, so that this filter needs only one partition.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Pattern {
    text: String,
    /// `text` with `*` in place of the key.
    filter: String,
    /// Index of the key segment.
    key: Option<u8>,
    scope: Scope,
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
        let scope = match key {
            Some(_) => Scope::of_filter_with_empty_tail(&filter),
            None => Scope::of_filter(&filter),
        };
        // A valid filter has fewer segments than a byte can count.
        Ok(Self { text: text.to_owned(), filter, key: key.map(|at| at as u8), scope })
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
    pub const fn key_segment(&self) -> Option<u8> {
        self.key
    }

    /// Whether it matches every topic.
    #[must_use]
    pub fn is_everything(&self) -> bool {
        self.filter == ">"
    }

    /// The topics that it matches.
    #[must_use]
    pub const fn scope(&self) -> &Scope {
        &self.scope
    }

    /// Whether two patterns differ at most in the name of their key.
    #[must_use]
    pub fn is_equivalent(&self, other: &Self) -> bool {
        self.filter == other.filter && self.key == other.key
    }
}

/// The key of a topic or filter whose class names none. All users of one topic have their presence in the
/// same partition.
pub(super) fn default_key(text: &str) -> &str {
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
        assert_eq!((pattern.as_filter(), pattern.key_segment()), ("user.*.msg", Some(1)));
    }

    #[test]
    fn final_wildcard_matches_no_segment_only_in_a_pattern_with_a_key() {
        let matches = |pattern| Pattern::new(pattern).unwrap().scope().matches("device.7");
        assert_eq!(["device.{id}.>", "device.*.>", "{kind}.7.>"].map(matches), [true, false, true]);
    }
}
