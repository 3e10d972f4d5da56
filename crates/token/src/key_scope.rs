//! [`KeyScope`]: the limits of the tokens of one key, which let several applications share a cluster.

use crate::rights::{GROUP_PREFIX, Manage, Rights};
use multibeam_wire::mqtt::names::NATIVE_SPELLING;
use multibeam_wire::{PRESENCE_PREFIX, TopicName};

/// Maximum number of topic prefixes of a key. Each request is compared with all of them.
const PREFIXES_MAX: usize = 16;

/// What the tokens of a key may claim. The default allows all topics and subjects, but no management right.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct KeyScope {
    /// Each topic and filter has to begin with one of these. `None` allows all.
    pub topic_prefixes: Option<Vec<String>>,
    /// Each subject has to begin with this. `None` allows all.
    pub subject_prefix: Option<String>,
    /// The values that the claim `manage` may have.
    pub manage: Vec<Manage>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScopeError {
    #[error("the prefix {0:?} also matches longer names; end it with a separator, such as '.' or '-'")]
    OpenPrefix(String),
    #[error(
        "{0:?} is not the beginning of a topic name, such as \"shop.\"; leave out wildcards, and \
         {NATIVE_SPELLING}"
    )]
    TopicPrefix(String),
    #[error("a key may have at most {PREFIXES_MAX} topic prefixes")]
    TooManyPrefixes,
    #[error("the right admin gives access to all topics and users; use a key without prefixes for it")]
    AdminWithPrefix,
}

impl KeyScope {
    /// # Errors
    /// The scope would not limit the key in the way that its author expects.
    pub fn validate(&self) -> Result<(), ScopeError> {
        let topic_prefixes = self.topic_prefixes.as_deref().unwrap_or_default();
        if topic_prefixes.len() > PREFIXES_MAX {
            return Err(ScopeError::TooManyPrefixes);
        }
        let is_invalid =
            |prefix: &&String| prefix.contains('/') || TopicName::check(&format!("{prefix}x")).is_err();
        if let Some(prefix) = topic_prefixes.iter().find(is_invalid) {
            return Err(ScopeError::TopicPrefix(prefix.clone()));
        }
        let is_open = |prefix: &&String| !prefix.ends_with(|last: char| last.is_ascii_punctuation());
        if let Some(prefix) = topic_prefixes.iter().chain(&self.subject_prefix).find(is_open) {
            return Err(ScopeError::OpenPrefix(prefix.clone()));
        }
        let has_prefix = self.topic_prefixes.is_some() || self.subject_prefix.is_some();
        if has_prefix && self.manage.contains(&Manage::Admin) {
            return Err(ScopeError::AdminWithPrefix);
        }
        Ok(())
    }

    /// Whether all topics of a topic or filter are within the scope.
    pub(crate) fn has_topics(&self, text: &str) -> bool {
        // A group is identified by its filter as well as by its name, and the filter is checked by itself.
        if text.starts_with(GROUP_PREFIX) {
            return true;
        }
        let text = text.strip_prefix(PRESENCE_PREFIX).unwrap_or(text);
        self.topic_prefixes.as_ref().is_none_or(|all| all.iter().any(|prefix| text.starts_with(prefix)))
    }

    pub(crate) fn has_subject(&self, subject: &str) -> bool {
        self.subject_prefix.as_ref().is_none_or(|prefix| subject.starts_with(prefix))
    }

    /// A management right in `claimed` that the key may not give.
    pub(crate) fn excess_right(&self, claimed: &Rights) -> Option<Manage> {
        let allowed = self.manage.iter().copied().fold(Rights::default(), Rights::with);
        let all = [Manage::Admin, Manage::Monitor, Manage::Revoke, Manage::Backend];
        all.into_iter().find(|right| claimed.may(*right) && !allowed.may(*right))
    }
}
