//! State of a session that outlives its connections.

use super::credentials::Credentials;
use super::outputs::Notice;
use super::publishes::Publishes;
use super::rights::Rights;
use super::subscriptions::Subscriptions;
use super::token_topics::TokenTopics;
use super::user::User;
use crate::status::ClientStats;
use multibeam_random::Random;
use std::collections::VecDeque;

/// Borrowed by a connection during each call.
#[derive(Debug)]
pub(super) struct SessionState {
    pub(super) publishes: Publishes,
    pub(super) subscriptions: Subscriptions,
    pub(super) credentials: Credentials,
    pub(super) user: User,
    pub(super) rights: Rights,
    pub(super) token_topics: TokenTopics,
    pub(super) stats: ClientStats,
    /// Drained after each call into the session.
    pub(super) notices: VecDeque<Notice>,
    pub(super) random: Random,
    /// Servers that the last WELCOME has named.
    pub(super) others: Vec<String>,
    /// Whether the last input of any connection was part of a steady stream.
    pub(super) is_stream_steady: bool,
}
