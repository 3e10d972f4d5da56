//! Names of consumer groups.

use crate::error::SubscribeError;
use multibeam_wire::TopicName;
use multibeam_wire::limits::GROUP_BYTES_MAX;

/// The consumer group that a subscription is a member of.
#[derive(Clone, Debug)]
pub(crate) struct Group {
    pub(crate) name: String,
    pub(crate) is_unordered: bool,
}

/// Checks a name for [`crate::Client::subscribe_group`].
///
/// # Errors
/// [`SubscribeError::GroupInvalid`].
pub fn check_group_name(name: &str) -> Result<(), SubscribeError> {
    let is_valid = name.len() <= GROUP_BYTES_MAX && !name.contains('.') && TopicName::check(name).is_ok();
    if is_valid { Ok(()) } else { Err(SubscribeError::GroupInvalid) }
}
