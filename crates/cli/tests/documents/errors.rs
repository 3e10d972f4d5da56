//! Generates the tables of `docs/reference/errors.md`. The column "Retry" is what the Rust SDK says of each
//! code.

use super::markdown::{escape, table, yes_or_no};
use multibeam_broker::http::status_of_refusal;
use multibeam_client::{ConnectionError, RefusalError};
use multibeam_node::shard::close::CloseReason;
use multibeam_wire::{CloseCode, ErrorCode, GapReason, Outcome};

pub(super) fn error_codes() -> String {
    let row = |&code: &ErrorCode| {
        let number = code as u16;
        let error =
            RefusalError { code: Some(code), number, outcome: Outcome::Unknown, detail: String::new() };
        [
            number.to_string(),
            format!("`{}`", code.label()),
            status_of_refusal(code).to_string(),
            yes_or_no(error.is_retryable()),
            escape(code.sentence()),
        ]
    };
    table(["Number", "Error code", "HTTP", "Retry", "Meaning"], ErrorCode::ALL.iter().map(row))
}

pub(super) fn close_codes() -> String {
    let row = |&code: &CloseCode| {
        let number = code as u16;
        let error = ConnectionError::Bye { server: String::new(), number, detail: String::new() };
        let retry = if error.is_token_refusal() {
            "with a new token".to_owned()
        } else {
            yes_or_no(error.is_retryable())
        };
        [number.to_string(), format!("`{}`", code.label()), retry, escape(code.sentence())]
    };
    table(["Number", "Close code", "Retry", "Meaning"], CloseCode::ALL.iter().map(row))
}

/// The reasons that have no close code.
pub(super) fn close_reasons() -> String {
    let row = |reason: &CloseReason| {
        let meaning = match reason {
            CloseReason::Numbered(_) => return None,
            CloseReason::PeerEnded => "The client closed its socket without sending a close code.",
            CloseReason::PeerReset => {
                "The connection was reset or timed out, usually because a network failed."
            }
            CloseReason::RegisterFailed => {
                "The kernel refused to watch the socket. Check free memory and `fs.epoll.max_user_watches`."
            }
        };
        Some([format!("`{}`", reason.label()), meaning.to_owned()])
    };
    table(["Reason", "Meaning"], CloseReason::ALL.iter().filter_map(row))
}

pub(super) fn gap_reasons() -> String {
    let row = |reason: &GapReason| {
        let (meaning, remedy) = match reason {
            GapReason::Overflow => (
                "The messages were evicted before the subscriber read them.",
                "Read faster, or raise the retention of the class.",
            ),
            GapReason::Generation => (
                "The partition may have lost messages, for example because all its replicas restarted.",
                "Keep the class on disk, or run a cluster and restart one node at a time.",
            ),
            GapReason::Uncertain => (
                "The whole topic was evicted or a disk was damaged, so the node cannot tell whether \
                 messages were lost.",
                "Raise `topics_bytes_max`.",
            ),
            GapReason::Conflated => {
                ("A newer message of the topic replaced them.", "Set `overflow = \"gap\"` in the class.")
            }
            GapReason::Expired => (
                "Their time to live ended, or they had MQTT's QoS 0 and were older than `burst_seconds`.",
                "Publish with a longer time to live, or at QoS 1.",
            ),
        };
        [reason.number().to_string(), format!("`{}`", reason.label()), meaning.to_owned(), remedy.to_owned()]
    };
    table(["Number", "Gap reason", "Meaning", "To avoid it"], GapReason::ALL.iter().map(row))
}
