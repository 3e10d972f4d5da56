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

        // Each sentence must fit the detail field of a frame.
        $(const _: () = assert!(ErrorCode::$name.sentence().len() <= crate::limits::DETAIL_BYTES_MAX);)*
    };
}

error_codes! {
    /// The topic name is invalid. A name consists of segments separated by dots, such as 'chat.lobby',
    /// without spaces or wildcards.
    TopicInvalid = 1 "TOPIC_INVALID",
    /// The message body exceeds the size limit. Send a smaller message, or raise the setting
    /// message_bytes_max.
    BodyTooLong = 2 "BODY_TOO_LONG",
    /// The node no longer knows whether an earlier attempt of this publish was stored, so it did not store
    /// this one. Publish it as a new message if a duplicate is acceptable.
    DedupExpired = 3 "DEDUP_EXPIRED",
    /// The node that stores this topic has no memory left to serve more topics to other nodes. Subscribe to
    /// fewer topics, or raise topics_bytes_max.
    TopicsMax = 4 "TOPICS_MAX",
    /// The connection already has 4096 subscriptions, or its filters cover too many partitions. Use another
    /// connection.
    SubscriptionsMax = 5 "SUBSCRIPTIONS_MAX",
    /// The connection already has a subscription with this id.
    SubscriptionTaken = 6 "SUBSCRIPTION_TAKEN",
    /// The connection has no subscription with this id.
    SubscriptionUnknown = 7 "SUBSCRIPTION_UNKNOWN",
    /// The cursor is past the newest message of the topic; it may come from another cluster. Subscribe
    /// without the cursor.
    CursorAhead = 8 "CURSOR_AHEAD",
    /// The request did not complete within its deadline. Retry it.
    Deadline = 9 "DEADLINE",
    /// The filter is invalid. The wildcard '*' must be a whole segment, and '>' must be the last segment, as
    /// in 'chat.*' or 'chat.>'.
    FilterInvalid = 10 "FILTER_INVALID",
    /// A publish to many keys needs a topic with exactly one '*' segment, such as 'user.*'. Each key must be
    /// a valid segment of a topic name.
    KeysInvalid = 13 "KEYS_INVALID",
    /// The cursor of a topic was used for a filter, or the reverse. Use a cursor from a subscription to the
    /// same topic or filter.
    CursorMismatch = 14 "CURSOR_MISMATCH",
    /// This idempotency key or sequence number was already used for a different message, so this message was
    /// not stored.
    NumberReused = 15 "NUMBER_REUSED",
    /// The message was not stored, because a later sequence number of its producer was stored first. Publish
    /// it again with a new sequence number.
    NumberPassed = 16 "NUMBER_PASSED",
    /// The topic is reserved. Only back ends may publish to its class, or its name begins with '$' and only
    /// nodes may publish to it. Filters must not begin with '$.'.
    TopicReserved = 17 "TOPIC_RESERVED",
    /// The partition of this topic is offline, because it has no leader or too few replicas. Retry later;
    /// 'multibeam cluster status' shows the cause.
    Offline = 18 "OFFLINE",
    /// The client has no right to make this request. Check the rights in its token.
    Forbidden = 19 "FORBIDDEN",
    /// The group name is invalid. It must be a single segment of a topic name, without dots, spaces or
    /// wildcards.
    GroupInvalid = 20 "GROUP_INVALID",
    /// A limit on consumer groups was reached: 16 groups per connection, 256 members of a group per shard, or
    /// the user's share of the memory for groups.
    GroupsMax = 21 "GROUPS_MAX",
    /// Consumer groups are unavailable. They need a topic class that matches the topics that begin with '$.',
    /// and all nodes must be upgraded.
    GroupsUnavailable = 22 "GROUPS_UNAVAILABLE",
    /// The headers are invalid. A message may have up to 32 headers. Their names must be unique, have 1 to 64
    /// printable ASCII characters, and not begin with '$'.
    HeadersInvalid = 23 "HEADERS_INVALID",
    /// The node has no memory left for this user's last values or MQTT sessions. Delete some, raise
    /// values_bytes_max, or give the class more partitions.
    ValuesFull = 24 "VALUES_FULL",
    /// The node's memory for clients (users_bytes_max) is nearly full, so the users that use most are
    /// refused. Close some subscriptions or connections.
    UsersBytesMax = 25 "USERS_BYTES_MAX",
    /// The user has reached the memory limit in its token (limits.bytes). Close some subscriptions or
    /// connections.
    TokenLimit = 26 "TOKEN_LIMIT",
    /// The user is publishing faster than publishes_per_second allows, which is set in its token or on the
    /// node. Slow down.
    PublishRate = 27 "PUBLISH_RATE",
    /// The subscription token is invalid, or its subject differs from that of the connection. The node's log
    /// has the details.
    TokenInvalid = 28 "TOKEN_INVALID",
    /// The subscription token has expired. Subscribe with a new token.
    TokenExpired = 29 "TOKEN_EXPIRED",
    /// The subscription token was revoked, or the user was removed from this topic after the token was
    /// issued. A new token is needed.
    TokenRevoked = 30 "TOKEN_REVOKED",
    /// Presence is not enabled for this topic, or the subscription is neither to '$presence.TOPIC.*' nor to
    /// '$presence.TOPIC.summary'. Add the topic to the node's setting presence.
    PresenceUnavailable = 31 "PRESENCE_UNAVAILABLE",
    /// A disk that this partition needs is almost full, or this user has filled most of it. Free some space
    /// or enlarge the volume.
    DiskFull = 32 "DISK_FULL",
    /// The memory for idempotency keys is full of keys that are still within their window, or this user has
    /// filled most of it. Retry later, or raise dedup_bytes_per_shard_max.
    DedupFull = 33 "DEDUP_FULL",
    /// A last value was not replaced, because another writer changed it first. Only the nodes' own writes can
    /// get this error.
    ValueChanged = 34 "VALUE_CHANGED",
    /// An earlier message of this HTTP request failed in the same partition, and this one must not overtake
    /// it. Handle that error, and retry with the same Idempotency-Key.
    PredecessorFailed = 35 "PREDECESSOR_FAILED",
    /// A disk that this partition needs does not complete its writes. Retry later; the log of that node
    /// reports the stall.
    DiskStalled = 36 "DISK_STALLED",
}
