//! Error of a publish with keys that is not stored for all of them.

use super::RefusalError;
use crate::receipt::Receipt;
use std::fmt;

/// The message of a publish with keys is not stored for every key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeysError {
    /// The result for each key, in the order of the keys.
    pub results: Vec<Result<Receipt, RefusalError>>,
}

impl KeysError {
    fn refusals(&self) -> impl Iterator<Item = &RefusalError> {
        self.results.iter().filter_map(|result| result.as_ref().err())
    }

    /// Whether the message is certainly not stored for any key.
    #[must_use]
    pub fn is_not_stored(&self) -> bool {
        self.results.iter().all(|result| result.as_ref().is_err_and(RefusalError::is_not_stored))
    }

    /// Whether the message may be stored for all keys if it is published again. The application should do so
    /// only for the keys that failed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        self.refusals().all(RefusalError::is_retryable)
    }
}

impl fmt::Display for KeysError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let refused = self.refusals().count();
        let all = self.results.len();
        write!(f, "the message was not stored for {refused} of {all} keys")?;
        self.refusals().next().map_or(Ok(()), |first| write!(f, "; first error: {first}"))
    }
}

impl std::error::Error for KeysError {}
