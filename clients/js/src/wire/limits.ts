// Limits of the protocol, from docs/reference/protocol.md. Lengths of strings are in bytes of UTF-8.

export const PAYLOAD_BYTES_MAX = 65_535;
export const BODY_BYTES_MAX = 65_024;
export const MESSAGE_BYTES_MAX = 16 << 20;
export const PIECE_BYTES = 16 << 10;
export const HEADERS_BYTES_MAX = 4096;
export const HEADERS_MAX = 32;
export const HEADER_NAME_BYTES_MAX = 64;
export const SENDER_BYTES_MAX = 128;
export const RECENT_MAX = 1000;
export const TOPIC_BYTES_MAX = 255;
export const TOPIC_SEGMENTS_MAX = 16;
export const KEY_BYTES_MAX = 128;
export const IDEMPOTENCY_KEY_BYTES_MAX = 255;
export const KEYS_MAX = 64;
export const GROUP_BYTES_MAX = 64;
export const PARTITIONS_MAX = 16_384;
export const PARTS_MAX = 256;
export const AGENT_BYTES_MAX = 64;
export const DETAIL_BYTES_MAX = 200;
export const ADDRESS_BYTES_MAX = 128;
export const ADDRESSES_MAX = 8;
export const RECEIPTS_MAX = 256;
export const TOKEN_BYTES_MAX = 16384;
export const TOKEN_TOPICS_MAX = 16;
export const TOKEN_TOPIC_BYTES_MAX = 128;

/** Requests that a client sends before WELCOME, with their headers. */
export const EARLY_CREDIT_BYTES = 4096;

/** Sequence numbers that a partition remembers for each producer. */
export const DEDUP_WINDOW = 256;

/** Unanswered requests of a connection. Equal to the above, so that a node recognises every retry. */
export const REQUESTS_IN_FLIGHT_MAX = DEDUP_WINDOW;
