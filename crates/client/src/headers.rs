//! Headers of a received message.

use multibeam_wire as wire;
use std::fmt;
use std::sync::Arc;

/// The headers of a [`Message`](crate::Message): names with text values. Cloning is cheap.
///
/// The publisher sets them with [`Publish::header`](crate::Publish::header). Names that begin with `$` come
/// from the server.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Headers {
    encoded: Option<Arc<[u8]>>,
}

impl Headers {
    pub(crate) fn new(headers: wire::Headers<'_>) -> Self {
        Self { encoded: (!headers.is_empty()).then(|| Arc::from(headers.as_bytes())) }
    }

    /// The value of the header `name`, which is case-sensitive.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.iter().find(|(it, _)| *it == name).map(|(_, value)| value)
    }

    /// Names and values, in the order in which they were published.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        wire::Headers::from_encoded(self.encoded.as_deref().unwrap_or_default()).iter()
    }

    /// Whether the message has no headers.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.encoded.is_none()
    }
}

impl fmt::Debug for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_is_found_by_its_exact_name() {
        let headers = Headers::new(wire::Headers::encode([("a", "b"), ("b", "")], &mut Vec::new()));
        assert_eq!(["a", "b", "A"].map(|name| headers.get(name)), [Some("b"), Some(""), None]);
        assert!(!headers.is_empty());
        assert!(Headers::new(wire::Headers::NONE).is_empty());
    }
}
