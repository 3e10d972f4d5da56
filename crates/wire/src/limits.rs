//! Limits of the protocol. Changing one changes the contract with clients.

/// Payload of a frame in bytes: the range of the 16-bit length field.
pub const PAYLOAD_BYTES_MAX: usize = 65_535;

/// Body and headers together in one DATA frame, in bytes. Leaves space in the frame for the longest topic
/// name and all fields before the body. A longer body is sent in BODY frames.
pub const BODY_BYTES_MAX: usize = 65_024;

/// Body of a message in bytes. A node has a lower limit for publishes unless it is configured otherwise.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// The length of the pieces into which the nodes and the SDKs cut a large body. Each shows the other side
/// that a slow connection is alive.
pub const PIECE_BYTES: usize = 16 << 10;

/// Encoded headers of a message in bytes: names and values, each with one or two bytes for its length.
pub const HEADERS_BYTES_MAX: usize = 4096;

/// Headers of a message.
pub const HEADERS_MAX: usize = 32;

/// Name of a header in bytes.
pub const HEADER_NAME_BYTES_MAX: usize = 64;

/// Sender of a message in bytes, which is the subject of a token.
pub const SENDER_BYTES_MAX: usize = 128;

/// Time to live of a message in milliseconds. It is the longest expiry interval of MQTT, which is about 136
/// years.
pub const TTL_MS_MAX: u64 = u32::MAX as u64 * 1000;

/// Messages of one partition that a subscription can begin with by [`crate::Replay::Recent`].
pub const RECENT_MAX: u32 = 1000;

/// Topic name in bytes. Bounds the memory of a topic.
pub const TOPIC_BYTES_MAX: usize = 255;

/// Segments of a topic name (`a.b.c` has three). Bounds the cost of matching a filter.
pub const TOPIC_SEGMENTS_MAX: usize = 16;

/// Keys of one publish. Each takes a producer sequence number, so four such publishes fill the deduplication
/// window.
pub const KEYS_MAX: usize = 64;

/// Key in bytes. The maximum number of longest keys leaves four fifths of a payload for the body.
pub const KEY_BYTES_MAX: usize = LISTED_TEXT_BYTES_MAX;

/// Bytes of the name of a consumer group.
pub const GROUP_BYTES_MAX: usize = 64;

/// Partitions of a cluster, and so of one filter. Each has a part in the subscription, and a position in its
/// cursor.
pub const PARTITIONS_MAX: usize = 16_384;

/// Parts or cursors in one frame. A filter with more partitions takes several frames.
pub const PARTS_MAX: usize = 256;

/// Name of the client in HELLO, in bytes; only used for logs.
pub const AGENT_BYTES_MAX: usize = 64;

/// Detail text of ERROR, REJECT and BYE, in bytes: one or two lines on a screen.
pub const DETAIL_BYTES_MAX: usize = 200;

/// Token in bytes. One of Entra ID with its most groups, 200, has about 12 KB.
pub const TOKEN_BYTES_MAX: usize = 16 << 10;

/// Topics that a token subscribes its client to. Each client with such a token has a copy of them.
pub const TOKEN_TOPICS_MAX: usize = 16;

/// One of these topics, in bytes.
pub const TOKEN_TOPIC_BYTES_MAX: usize = LISTED_TEXT_BYTES_MAX;

/// Payload in bytes before HELLO. Bounds what a node buffers for a peer that is not yet accepted. The longest
/// HELLO and BYE fit.
pub const HELLO_BYTES_MAX: usize = 512 + TOKEN_BYTES_MAX;

/// Requests that a client sends before WELCOME, in bytes with their headers. Enough for the
/// subscriptions of most clients, and less than a node reads at once.
pub const EARLY_CREDIT_BYTES: usize = 4096;

/// Unanswered requests of one session. Equals [`DEDUP_WINDOW`], so that every publish that a client may have
/// to retry is still recognised. A client that publishes with keys has to limit the sum of its producer
/// sequence numbers.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 256;

/// Sequence numbers that a partition remembers per producer. See [`REQUESTS_IN_FLIGHT_MAX`].
pub const DEDUP_WINDOW: usize = 256;

/// Receipts in one RECEIPTS frame; each covers at least one unanswered request.
pub const RECEIPT_RANGES_MAX: usize = REQUESTS_IN_FLIGHT_MAX;

/// Addresses in a GOAWAY or REJECT. If none of them answers, the client uses its own list.
pub const ADDRESSES_MAX: usize = 8;

/// Address (`host:port`) in bytes. Long enough for host names in use, though DNS allows 253 bytes.
pub const ADDRESS_BYTES_MAX: usize = LISTED_TEXT_BYTES_MAX;

/// String in a list, in bytes.
pub(crate) const LISTED_TEXT_BYTES_MAX: usize = 128;

/// Payload in bytes on a link during its handshake. The longest LINK_HELLO fits.
pub const LINK_HELLO_BYTES_MAX: usize = 576;

/// Voters of a cluster. More would slow down consensus and hardly improve availability.
pub const VOTERS_MAX: usize = 7;

/// Part of a consensus message or of cluster metadata in one frame of a link, in bytes. Longer ones are
/// split.
pub const LINK_PART_BYTES_MAX: usize = 65_024;

/// Longest idempotency key of a publish.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;

/// Longest encoding of the fields before the body of a publish without keys of either kind: flags, number,
/// topic with its length, generation, time to live, length of the headers.
const PUBLISH_OVERHEAD_MAX: usize = 1 + 10 + 2 + TOPIC_BYTES_MAX + 10 + 5 + 2;

/// Longest encoding of keys: count, then each key with its length.
const KEYS_BYTES_MAX: usize = 1 + KEYS_MAX * (2 + KEY_BYTES_MAX);

/// Longest encoding of the fields before the body of a delivery: channel, flags, generation, offset, distance
/// to the previous offset, time, topic and sender with their lengths, length of the headers.
const DELIVERY_OVERHEAD_MAX: usize =
    5 + 1 + 10 + 10 + 10 + 10 + 2 + TOPIC_BYTES_MAX + 2 + SENDER_BYTES_MAX + 2;

const _: () = assert!(PAYLOAD_BYTES_MAX == u16::MAX as usize);
const _: () = assert!(BODY_BYTES_MAX + PUBLISH_OVERHEAD_MAX <= PAYLOAD_BYTES_MAX);
const _: () = assert!(BODY_BYTES_MAX / 5 * 4 + PUBLISH_OVERHEAD_MAX + KEYS_BYTES_MAX <= PAYLOAD_BYTES_MAX);
const _: () = assert!(BODY_BYTES_MAX + DELIVERY_OVERHEAD_MAX <= PAYLOAD_BYTES_MAX);
const _: () = assert!(KEY_BYTES_MAX <= TOPIC_BYTES_MAX);
const _: () = assert!(4 * KEYS_MAX <= DEDUP_WINDOW);
const _: () = assert!(REQUESTS_IN_FLIGHT_MAX <= DEDUP_WINDOW);

/// Longest receipt: number, count, partition, generation, offset, replicas.
const RECEIPT_BYTES_MAX: usize = 5 + 5 + 5 + 10 + 10 + 5;
const _: () = assert!(3 + RECEIPT_RANGES_MAX * RECEIPT_BYTES_MAX <= PAYLOAD_BYTES_MAX);

/// Longest result of a key: outcome, partition, position, replicas.
const KEY_RESULT_BYTES_MAX: usize = 1 + 5 + 20 + 5;
const _: () = assert!(5 + 1 + KEYS_MAX * KEY_RESULT_BYTES_MAX <= PAYLOAD_BYTES_MAX);

/// Longest part of a SUBSCRIBED: channel, partition, flags, two positions, count.
const PART_BYTES_MAX: usize = 5 + 5 + 1 + 20 + 20 + 10;
const _: () = assert!(5 + 2 + PARTS_MAX * PART_BYTES_MAX <= PAYLOAD_BYTES_MAX);

/// Longest SUBSCRIBE: subscription, topic with its length, start with its replay, count, cursors of
/// partition, position and end of the replay.
const SUBSCRIBE_MAX: usize = 5 + 2 + TOPIC_BYTES_MAX + 12 + 2 + PARTS_MAX * (5 + 20 + 10);
const _: () = assert!(SUBSCRIBE_MAX <= PAYLOAD_BYTES_MAX);

/// Longest HELLO: features, unit, producer, agent with its length, system, position, token with its length.
const HELLO_MAX: usize = 10 + 10 + 16 + 1 + AGENT_BYTES_MAX + 1 + 20 + 2 + TOKEN_BYTES_MAX;
const _: () = assert!(HELLO_MAX <= HELLO_BYTES_MAX);

/// Longest WELCOME: features, unit, interval, generation, session, requests, flags, addresses, user with its
/// length.
const WELCOME_MAX: usize =
    10 + 1 + 5 + 10 + 10 + 5 + 1 + 1 + ADDRESSES_MAX * (2 + ADDRESS_BYTES_MAX) + 2 + SENDER_BYTES_MAX;
const _: () = assert!(WELCOME_MAX <= PAYLOAD_BYTES_MAX);

/// Longest GOAWAY or REJECT: reason or code, two times, addresses, detail with its length.
const GOAWAY_MAX: usize = 3 + 5 + 5 + 1 + ADDRESSES_MAX * (2 + ADDRESS_BYTES_MAX) + 2 + DETAIL_BYTES_MAX;
const _: () = assert!(GOAWAY_MAX <= PAYLOAD_BYTES_MAX);

/// Longest BYE: code, detail with its length. Allowed before HELLO.
const BYE_MAX: usize = 3 + 2 + DETAIL_BYTES_MAX;
const _: () = assert!(BYE_MAX <= HELLO_BYTES_MAX);
const _: () = assert!(BYE_MAX <= LINK_HELLO_BYTES_MAX);

/// Longest name of a zone, which is that of a label's value in Kubernetes.
pub const ZONE_BYTES_MAX: usize = 63;

/// Longest name of a cluster.
pub const CLUSTER_NAME_BYTES_MAX: usize = 63;

/// Longest LINK_HELLO: feature level, cluster, disk id, node, incarnation, epoch, purpose, two addresses,
/// weight, zone, store id, cluster name.
const LINK_HELLO_MAX: usize = 3
    + 16
    + 8
    + 10
    + 10
    + 10
    + 1
    + 2 * (2 + ADDRESS_BYTES_MAX)
    + 3
    + 1
    + ZONE_BYTES_MAX
    + 10
    + 1
    + CLUSTER_NAME_BYTES_MAX;
const _: () = assert!(LINK_HELLO_MAX <= LINK_HELLO_BYTES_MAX);
const _: () = assert!(LINK_PART_BYTES_MAX + 5 * 10 <= PAYLOAD_BYTES_MAX);

/// In the number of a partition, the bits from this one up to the class are 0. For a member of a group they
/// have the lane.
pub const LANE_SHIFT: u32 = 10;
