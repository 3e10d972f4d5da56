//! Conversion of the errors of the Rust SDK to the exceptions in `multibeam/_errors.py`.

use multibeam_client::{self as sdk, CloseCode, ErrorCode, RefusalError};
use pyo3::{PyErr, import_exception};

import_exception!(multibeam._errors, ConnectError);
import_exception!(multibeam._errors, HistoryError);
import_exception!(multibeam._errors, PublishError);
import_exception!(multibeam._errors, SubscribeError);

/// The arguments of an exception: its text, the name of its code, and whether a retry may succeed.
pub(crate) type Details = (String, Option<&'static str>, bool);

fn code(refusal: &RefusalError) -> Option<&'static str> {
    refusal.code.map(ErrorCode::label)
}

pub(crate) fn connection_details(error: &sdk::ConnectionError) -> Details {
    let code = match error {
        sdk::ConnectionError::Bye { number, .. } | sdk::ConnectionError::Rejected { number, .. } => {
            CloseCode::from_number((*number).into()).map(CloseCode::label)
        }
        sdk::ConnectionError::Closed => Some("CLOSED"),
        _ => None,
    };
    (error.to_string(), code, error.is_retryable())
}

pub(crate) fn connection(error: sdk::ConnectionError) -> PyErr {
    ConnectError::new_err(connection_details(&error))
}

pub(crate) fn publish(error: sdk::PublishError) -> PyErr {
    let failed_keys: Vec<usize> = match &error {
        sdk::PublishError::Keys(keys) => {
            (0..keys.results.len()).filter(|at| keys.results[*at].is_err()).collect()
        }
        _ => Vec::new(),
    };
    let code = match &error {
        sdk::PublishError::Closed => Some("CLOSED"),
        sdk::PublishError::UserChanged { .. } => Some("USER_CHANGED"),
        other => other.code().map(ErrorCode::label),
    };
    let outcome = if error.is_not_stored() { "not_stored" } else { "unknown" };
    PublishError::new_err((error.to_string(), code, error.is_retryable(), outcome, failed_keys))
}

fn subscribe_code(error: &sdk::SubscribeError) -> Option<&'static str> {
    Some(match error {
        sdk::SubscribeError::Topic(_) => ErrorCode::TopicInvalid.label(),
        sdk::SubscribeError::Filter(_) => ErrorCode::FilterInvalid.label(),
        sdk::SubscribeError::CursorMismatch => ErrorCode::CursorMismatch.label(),
        sdk::SubscribeError::GroupInvalid => ErrorCode::GroupInvalid.label(),
        sdk::SubscribeError::TooManySubscriptions => ErrorCode::SubscriptionsMax.label(),
        sdk::SubscribeError::Closed => "CLOSED",
        _ => return None,
    })
}

pub(crate) fn subscribe(error: sdk::SubscribeError) -> PyErr {
    SubscribeError::new_err((error.to_string(), subscribe_code(&error), error.is_retryable()))
}

/// The node has refused or ended a subscription.
pub(crate) fn ended(refusal: &RefusalError) -> PyErr {
    SubscribeError::new_err((refusal.to_string(), code(refusal), refusal.is_retryable()))
}

pub(crate) fn history(error: sdk::HistoryError) -> PyErr {
    let code = match &error {
        sdk::HistoryError::Subscribe(error) => subscribe_code(error),
        sdk::HistoryError::Refused(refusal) => code(refusal),
        sdk::HistoryError::Unreachable => Some(ErrorCode::Offline.label()),
        sdk::HistoryError::Limit => None,
        sdk::HistoryError::Closed => Some("CLOSED"),
    };
    HistoryError::new_err((error.to_string(), code, error.is_retryable()))
}
