//! Compares the memory tables of `docs/internals/architecture.md` with the sizes of the types and with
//! measured allocations.

use crate::wires::Node;
use multibeam_broker::stats::Stat;
use multibeam_node::config::NodeConfig;
use multibeam_node::config::capacity::{BUDGET_BYTES, TLS_BYTES, TOKEN_BYTES, choose_sizes};
use multibeam_node::shard::event_loop;
use multibeam_shard::footprint;
use multibeam_testkit::{example_class_set, example_classes, shard_config};
use multibeam_wire::Features;
use multibeam_wire::limits::DEDUP_WINDOW;
use std::time::Duration;

/// A row: item, bytes, limit.
type Term = (&'static str, usize, &'static str);

fn rounded(bytes: usize) -> usize {
    bytes.next_multiple_of(8)
}

fn idle_connection() -> Vec<Term> {
    let shard = footprint();
    let event_loop = event_loop::footprint();
    vec![
        (
            "connection: flags, two pointers, generation of its slot",
            event_loop.connection,
            "`connections_max`",
        ),
        ("descriptor", event_loop.socket, "`connections_max`"),
        (
            "number of its socket in the kernel",
            size_of::<Option<multibeam_broker::commands::query::SocketId>>(),
            "`connections_max`",
        ),
        ("timer", 4, "`connections_max`"),
        (
            "entries in the queues of the event loop",
            event_loop.lists,
            "`connections_max`; allocated when all are queued at once",
        ),
        ("session, with two subscriptions", shard.session, "`connections_max`"),
        ("entry in the ledger", shard.link, "`connections_max`"),
        ("member of the topic log of `$notice.>`", shard.subscriber, "`connections_max`"),
        ("topic log of `user.{id}.msg`, with name and member", shard.topic_log, "`users_bytes_max`"),
        ("entry in the hash table of names", shard.name_slot, "`users_bytes_max`"),
    ]
}

/// Greatest unused capacity per connection of vectors and tables that have just grown.
fn reserve() -> usize {
    let shard = footprint();
    let event_loop = event_loop::footprint();
    // A table of names is between 7/16 and 7/8 full.
    let names = shard.name_slot * 16 / 7 - shard.name_slot + 1;
    4 + event_loop.lists + shard.subscriber + names
}

fn others() -> Vec<Term> {
    let shard = footprint();
    let event_loop = event_loop::footprint();
    vec![
        ("message: entry in its topic log", shard.entry, "retention of its class"),
        (
            "message: entry in the index of its partition",
            shard.block_entry,
            "one for a topic in 64 offsets, and as many outdated ones",
        ),
        ("message: frame without the body", frame_overhead(), "retention, `messages_bytes_max`"),
        (
            "topic or filter name of more than 23 bytes: header",
            shard.name_head,
            "`users_bytes_max`, `topics_bytes_max`",
        ),
        ("topic with messages: frame store", rounded(shard.log), "`messages_bytes_max`"),
        ("subscription beyond two", shard.subscription + shard.subscriber, "`users_bytes_max`"),
        ("account of a user", shard.account, "`users_bytes_max`"),
        ("slow reader: in-flight frames of equal size", shard.run, "64 per client, 1 KiB"),
        ("slow reader: half-written frame, without its bytes", event_loop.tail, "one per connection"),
        (
            "partial frame, without its buffer",
            event_loop.partial,
            "`users_bytes_max`, together with the buffers",
        ),
        ("WebSocket or TLS, without the state of rustls", event_loop.transport, "`connections_max`"),
        ("close in progress, or a send to be repeated", event_loop.rare, "one per connection"),
        ("publisher: tables of requests and receipts", shard.tables, "freed at the first heartbeat"),
        ("publisher: unanswered request", shard.request, "256"),
        ("publisher: unsent receipt", shard.receipt, "256"),
        ("producer of a partition", shard.producer, "`dedup_bytes_max`"),
        ("producer: deduplication window", shard.producer_numbers, "256 sequence numbers"),
        ("publish between shards, without topic and body", shard.publish_request, "256 are kept for reuse"),
        ("message between shards, without its body", shard.message, "1024 are kept for reuse"),
    ]
}

fn document() -> String {
    std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/internals/architecture.md"))
        .unwrap()
}

/// Compares the table with the header `head`; the failure message contains the expected table.
fn same_table(head: &str, rows: &[String]) {
    let document = document();
    let should = format!("the table should be\n{head}\n{}", rows.join("\n"));
    let (_, rest) = document.split_once(&format!("{head}\n")).unwrap_or_else(|| panic!("{should}"));
    let found: Vec<&str> = rest.lines().skip(1).take_while(|line| line.starts_with('|')).collect();
    assert!(found == rows, "{should}");
}

fn row((what, bytes, bound): &Term) -> String {
    format!("| {what} | {bytes} | {bound} |")
}

#[test]
fn idle_connection_is_within_its_memory_budget() {
    let terms = idle_connection();
    let sum: usize = terms.iter().map(|(_, bytes, _)| bytes).sum();
    let mut rows: Vec<String> = terms.iter().map(row).collect();
    rows.push(format!("| **sum** | **{sum}** | |"));
    rows.push(format!("| unused capacity of tables that grow by doubling, at most | {} | |", reserve()));
    same_table("| idle connection | bytes | bounded by |", &rows);
    assert!(sum <= BUDGET_BYTES, "{sum} bytes");
}

#[test]
fn other_sizes_match_the_document() {
    same_table("| other items | bytes | bounded by |", &others().iter().map(row).collect::<Vec<_>>());
    let shard = footprint();
    assert_eq!((shard.run * shard.runs_max, DEDUP_WINDOW), (1024, 256));
}

#[test]
fn default_sizes_match_the_document() {
    let row = |(mib, cores): (usize, usize)| {
        let mut config = NodeConfig { shards: cores, ..NodeConfig::with_data_dir("x".into()) };
        choose_sizes(&mut config, mib << 20);
        let shards = config.shards;
        let messages_mib = config.messages_bytes_max >> 20;
        let [connections, topics] =
            [config.limits.connections_max * shards, config.topics_bytes_max / footprint().idle_topic]
                .map(|count| count / 1000);
        format!("| {mib} | {cores} | {shards} | {connections} | {topics} | {messages_mib} |")
    };
    let machines = [(512, 2), (2048, 64), (8192, 2), (65_536, 16), (524_288, 128)];
    same_table(
        "| MiB | cores | shards | thousand connections | thousand topics | MiB of messages |",
        &machines.map(row),
    );
    let tls_kb = TLS_BYTES as f64 / 1e3;
    for text in [format!("**A token** adds {TOKEN_BYTES} bytes"), format!("**TLS** another {tls_kb} KB")] {
        assert!(document().contains(&text), "{text}");
    }
}

/// Stores `messages` with bodies of `body` bytes in one topic; returns the reserved bytes and those of the
/// bodies.
fn reserved(messages: u64, body: usize) -> (u64, u64) {
    let mut config = shard_config();
    let mut classes = example_classes();
    classes.last_mut().unwrap().retain = multibeam_model::class::Retention {
        messages: messages as u32,
        bytes: 64 << 20,
        age: None,
        burst: Duration::ZERO,
    };
    config.classes = example_class_set(classes).into();
    let mut node = Node::new(1, &config);
    let mut publisher = node.client(0, Features::COMPACT, 1 << 17);
    let body = vec![7; body];
    for number in 1..=4 * messages {
        publisher.publish(&mut node, number, "chat.room", &body);
        node.run();
        publisher.receive(&mut node);
    }
    assert_eq!(node.stat(Stat::Messages), messages);
    (node.stat(Stat::MessageBytes), messages * body.len() as u64)
}

#[test]
fn message_memory_matches_the_document() {
    let row = |(messages, body): (u64, usize)| {
        let (bytes, bodies) = reserved(messages, body);
        format!("| {messages} | {body} | {bytes} | {:.1} |", bytes as f64 / bodies as f64)
    };
    let rows = [(1, 100), (64, 100), (256, 200), (256, 1000), (1024, 1000), (1024, 10_000)].map(row);
    same_table("| messages of a topic | body | bytes reserved | relative to bodies |", &rows);
}

/// Bytes of a stored frame besides its body, with numbers of typical length.
fn frame_overhead() -> usize {
    let mut node = Node::new(1, &shard_config());
    let mut reader = node.client(0, Features::COMPACT, 1 << 12);
    reader.subscribe(&mut node, 1, "chat.room");
    let mut publisher = node.client(0, Features::COMPACT, 1 << 12);
    let body = [7; 200];
    let mut bytes = 0;
    for number in 1..=1000 {
        publisher.publish(&mut node, number, "chat.room", &body);
        node.run();
        bytes = reader.unread(&node);
        reader.receive(&mut node);
        reader.acknowledge(&mut node);
    }
    bytes - body.len()
}

/// Shows that the table of an idle connection is complete.
#[test]
fn measured_memory_of_connections_matches_the_sum() {
    let live = |connections: usize| {
        let mut node = Node::new(1, &shard_config());
        for number in 0..connections {
            let mut client = node.client(0, Features::COMPACT, 128);
            client.subscribe(&mut node, 1, &format!("user.{:08}.msg", number));
        }
        // Until the buffers of the handshakes are freed.
        (0..5).for_each(|_| {
            node.advance(Duration::from_secs(3));
            node.run();
        });
        node.check();
        assert_eq!(node.stat(Stat::Sessions) as usize, connections);
        node.live_bytes
    };
    let few = 1 << 11;
    let many = 10 << 10;
    let each = ((live(many) - live(few)) / (many - few) as i64) as usize;
    let sum: usize = idle_connection().iter().map(|(_, bytes, _)| bytes).sum();
    println!("{each} bytes per connection; expected {sum} and up to {} unused", reserve());
    let lists = event_loop::footprint().lists;
    assert!((sum - lists..=sum + reserve()).contains(&each), "{each} bytes, not {sum}");
}

/// Shows that the ledger charges at least what subscriptions take, including their logs on other shards and
/// the index of filters.
#[test]
fn measured_memory_of_subscriptions_is_charged() {
    for tail in [String::new(), ".a".repeat(12) + ".*", format!(".{}.*", "a".repeat(200))] {
        let mut node = Node::new(2, &shard_config());
        let mut clients: Vec<_> = (0..32).map(|_| node.client(0, Features::COMPACT, 1 << 12)).collect();
        let live = node.live_bytes;
        let charged = node.stat(Stat::UsersBytes);
        let count = if tail.is_empty() { 512 } else { 32 };
        for (number, client) in clients.iter_mut().enumerate() {
            (1..=count).for_each(|id| client.subscribe(&mut node, id, &format!("news.{number}-{id}{tail}")));
        }
        let live = (node.live_bytes - live) as u64;
        let charged = node.stat(Stat::UsersBytes) - charged;
        assert!((live..3 * live).contains(&charged), "{live} bytes are charged as {charged} for {tail:?}");
    }
}
