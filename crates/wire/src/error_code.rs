//! Error codes: reasons why one request was refused, sent in ERROR. The session continues.

/// Whether a refused request may have had an effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// The request had no effect: a message is certainly not stored.
    NotStored,
    /// The request may have had an effect.
    Unknown,
}

macro_rules! error_codes {
    ($($(#[doc = $doc:literal])* $name:ident = $number:literal $label:literal,)*) => {
        /// Why a request was refused.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u16)]
        pub enum ErrorCode { $($(#[doc = $doc])* $name = $number,)* }

        impl ErrorCode {
            /// All codes, in the order of their numbers.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            #[must_use]
            pub const fn from_number(number: u64) -> Option<Self> {
                match number { $($number => Some(Self::$name),)* _ => None }
            }

            /// Name in documents, logs and metrics.
            #[must_use]
            pub const fn label(self) -> &'static str {
                match self { $(Self::$name => $label,)* }
            }

            /// Description sent in ERROR.
            #[must_use]
            pub const fn sentence(self) -> &'static str {
                match self { $(Self::$name => concat!($($doc),*).trim_ascii(),)* }
            }
        }
    };
}

error_codes! {
    /// The topic name is malformed.
    TopicInvalid = 1 "TOPIC_INVALID",
    /// The body is longer than a message may be.
    BodyTooLong = 2 "BODY_TOO_LONG",
    /// The node can't tell any more whether this number was stored; it was not stored again.
    DedupExpired = 3 "DEDUP_EXPIRED",
    /// The node with this topic keeps as many topics for other nodes as topics_bytes_max allows, and refuses large users first.
    TopicsMax = 4 "TOPICS_MAX",
    /// The session has 4096 subscriptions, or filters with too many partitions; use another connection.
    SubscriptionsMax = 5 "SUBSCRIPTIONS_MAX",
    /// The session already has a subscription of this number.
    SubscriptionTaken = 6 "SUBSCRIPTION_TAKEN",
    /// The session has no subscription of this number.
    SubscriptionUnknown = 7 "SUBSCRIPTION_UNKNOWN",
    /// The cursor lies ahead of everything this node has ever stored for the topic.
    CursorAhead = 8 "CURSOR_AHEAD",
    /// The publish did not end within its deadline.
    Deadline = 9 "DEADLINE",
    /// The filter is malformed.
    FilterInvalid = 10 "FILTER_INVALID",
    /// A publish to many keys needs a topic in which one segment is '*', and keys that fit there.
    KeysInvalid = 13 "KEYS_INVALID",
    /// A cursor with one position belongs to a topic, one with a position a partition to a filter.
    CursorMismatch = 14 "CURSOR_MISMATCH",
    /// The producer used this number for another message; this one was not stored.
    NumberReused = 15 "NUMBER_REUSED",
    /// A later number was stored first, so this message was not and will not be stored; it needs a new number.
    NumberPassed = 16 "NUMBER_PASSED",
    /// Only back ends may publish to this class, and only nodes to topics that begin with '$'. Filters must not begin with '$.'.
    TopicReserved = 17 "TOPIC_RESERVED",
    /// No node can store messages of this partition now; try again later.
    Offline = 18 "OFFLINE",
    /// The rights of the client do not include this topic or filter, or the '$group.NAME' of its group.
    Forbidden = 19 "FORBIDDEN",
    /// The name of a group is one segment of a topic name.
    GroupInvalid = 20 "GROUP_INVALID",
    /// The session has 16 groups, the group 256 members on this shard, or the user its share of the groups of this shard.
    GroupsMax = 21 "GROUPS_MAX",
    /// The cluster has no groups before all its nodes are updated, or without a class for the topics that begin with '$.'.
    GroupsUnavailable = 22 "GROUPS_UNAVAILABLE",
    /// A message has at most 32 headers, with different names of 1 to 64 printable ASCII characters that do not begin with '$'.
    HeadersInvalid = 23 "HEADERS_INVALID",
    /// The node has no capacity for more last values of this user; delete some, or raise values_bytes_max or the partitions of the class.
    ValuesFull = 24 "VALUES_FULL",
    /// The memory for users (users_bytes_max) is full, or what is left is kept for users that have less; end some subscriptions or connections.
    UsersBytesMax = 25 "USERS_BYTES_MAX",
    /// The user has reached limits.bytes of its token; end some subscriptions or connections.
    TokenLimit = 26 "TOKEN_LIMIT",
    /// The user publishes more messages per second than publishes_per_second allows, in its token or on the node; slow down.
    PublishRate = 27 "PUBLISH_RATE",
    /// The token of the subscription is invalid, or is for another subject than that of the connection; the log of the node says why.
    TokenInvalid = 28 "TOKEN_INVALID",
    /// The token of the subscription has expired.
    TokenExpired = 29 "TOKEN_EXPIRED",
    /// The user was removed from this topic after the token was issued, or the token of the subscription was revoked.
    TokenRevoked = 30 "TOKEN_REVOKED",
    /// Presence is read with the filter '$presence.TOPIC.*', and only for topics that match the setting presence of the node.
    PresenceUnavailable = 31 "PRESENCE_UNAVAILABLE",
}
