//! The measures with their captions, and the tables of the page.

use crate::systems::{Product, System};

/// The number of servers in the published table.
pub const SERVERS: usize = 32;

/// A table that compares `phalanx` with one kind of peer.
pub struct Comparison {
    pub title: &'static str,
    pub ours: Product,
    /// Chooses the other columns.
    pub has_column: fn(System) -> bool,
    /// Chooses the page's rows by measure and size. The terminal and the CSV file get all of them.
    pub has_row: fn(&str, usize) -> bool,
}

pub const COMPARISONS: [Comparison; 5] = [
    Comparison {
        title: "Replicated stores with watches",
        ours: Product::PhalanxAgent,
        has_column: System::is_replicated_store,
        has_row: |measure, _| measure.starts_with("watch"),
    },
    Comparison {
        title: "Shared keys, beside a Redis primary with replicas and no Sentinel",
        ours: Product::PhalanxAgent,
        has_column: |system| matches!(system.product, Product::Phalanx | Product::Redis),
        has_row: |measure, _| measure.starts_with("store"),
    },
    Comparison {
        title: "Libraries that push at once",
        ours: Product::Phalanx,
        has_column: |system| {
            let is_store = system.is_replicated_store() || system.product == Product::Redis;
            !system.gossips_in_rounds() && !system.is_server() && !is_store
        },
        has_row: |measure, size| is_row_of_pushers(measure, size, 64),
    },
    Comparison {
        title: "Servers, from client to clients",
        ours: Product::PhalanxAgent,
        has_column: System::is_server,
        has_row: |measure, size| is_row_of_pushers(measure, size, SERVERS),
    },
    Comparison {
        title: "Gossip in rounds",
        ours: Product::Phalanx,
        has_column: System::gossips_in_rounds,
        has_row: |measure, size| ROWS_OF_ROUNDS.contains(&(measure, size)),
    },
];

/// The rows of Choosing: a measure, its size, the side of `phalanx` that does it, and a caption.
pub const SUMMARY: [(&str, usize, Product, &str); 16] = [
    (
        "store-read",
        5,
        Product::Phalanx,
        "A read on the request path, µs",
    ),
    (
        "store-far-write",
        5,
        Product::PhalanxAgent,
        "A write in a zone 25 ms from the first node, ms",
    ),
    (
        "watch-confirm",
        5,
        Product::PhalanxAgent,
        "A confirmed write, beside etcd and NATS KV, ms",
    ),
    (
        "watch-update",
        5,
        Product::PhalanxAgent,
        "… an update is at the watchers of five nodes, ms",
    ),
    (
        "watch-processor",
        5,
        Product::PhalanxAgent,
        "… processor time for each update of a stream, µs",
    ),
    (
        "store-confirm",
        5,
        Product::Phalanx,
        "A write that five nodes have confirmed, beside Redis, ms",
    ),
    (
        "store-confirm",
        5,
        Product::PhalanxAgent,
        "… through the agent, ms",
    ),
    (
        "store-pipeline",
        5,
        Product::PhalanxAgent,
        "200,000 pipelined writes are at five nodes, s",
    ),
    (
        "update-p50",
        64,
        Product::Phalanx,
        "An update is at 64 nodes, ms",
    ),
    (
        "zones-loss-p99",
        30,
        Product::Phalanx,
        "Zones with 2 % loss, 27 updates a second: 99th percentile, ms",
    ),
    (
        "rate",
        8,
        Product::PhalanxAgent,
        "Updates a second from a client to eight others",
    ),
    (
        "crash",
        32,
        Product::Phalanx,
        "All of 32 nodes know that one was killed, s",
    ),
    (
        "start",
        128,
        Product::Phalanx,
        "128 nodes that start at once see each other, ms",
    ),
    (
        "idle-memory",
        64,
        Product::Phalanx,
        "Memory of each of 64 idle nodes, MiB",
    ),
    (
        "idle-processor",
        64,
        Product::Phalanx,
        "… its processor time, ms/s",
    ),
    ("idle-bytes", 64, Product::Phalanx, "… its traffic, B/s"),
];

fn is_row_of_pushers(measure: &str, size: usize, nodes: usize) -> bool {
    measure == "rate"
        || measure.starts_with("zones")
        || size == nodes && ROWS_OF_PUSHERS.contains(&measure)
}

const ROWS_OF_PUSHERS: [&str; 7] = [
    "update-p50",
    "update-processor",
    "update-wakeups",
    "update-packets",
    "idle-processor",
    "idle-memory",
    "idle-bytes",
];

const ROWS_OF_ROUNDS: [(&str, usize); 13] = [
    ("update-p50", 64),
    ("rate", 8),
    ("join", 1_000_000),
    ("join-processor", 1_000_000),
    ("join-memory", 1_000_000),
    ("repair", 100),
    ("crash", 32),
    ("freeze-3", 32),
    ("start", 128),
    ("start-update-p50", 128),
    ("idle-processor", 64),
    ("idle-memory", 64),
    ("idle-bytes", 64),
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Better {
    Less,
    More,
    /// Each is one too many: the worst round counts, and no ratio is made of it.
    None,
}

/// What the table says, in order: a row for each size (`{}`) at which it was measured.
pub const MEASURES: &[(&str, Better, &str)] = &[
    (
        "watch-confirm",
        Better::Less,
        "A confirmed write at one of {} nodes: median, ms",
    ),
    (
        "watch-update",
        Better::Less,
        "An update is at the watchers of all {} nodes: median, ms",
    ),
    (
        "watch-processor",
        Better::Less,
        "2,000 updates a second: processor time of all for each, µs",
    ),
    ("watch-memory", Better::Less, "… memory of each node, MiB"),
    (
        "store-confirm",
        Better::Less,
        "A write that {} nodes have confirmed: median, ms",
    ),
    (
        "store-far-confirm",
        Better::Less,
        "… in three zones, 25 ms one way, ms",
    ),
    (
        "store-pipeline",
        Better::Less,
        "200,000 pipelined writes are at {} nodes, s",
    ),
    (
        "store-processor",
        Better::Less,
        "… processor time of all, s",
    ),
    ("store-bytes", Better::Less, "… memory for each key, B"),
    ("store-join", Better::Less, "… a newcomer has them, s"),
    (
        "store-read",
        Better::Less,
        "A read at the own node: median, µs",
    ),
    (
        "store-far-write",
        Better::Less,
        "A write in a zone 25 ms from the first node: median, ms",
    ),
    (
        "store-refused",
        Better::None,
        "Of 100 writes while the first node is dead, refused",
    ),
    (
        "update-p50",
        Better::Less,
        "An update is at all {} nodes: median, ms",
    ),
    (
        "update-p90",
        Better::Less,
        "An update is at all {} nodes: 90 of 100, ms",
    ),
    (
        "update-max",
        Better::Less,
        "An update is at all {} nodes: slowest of 50, ms",
    ),
    (
        "update-late",
        Better::None,
        "Of 50 updates, not at all {} nodes within 5 s",
    ),
    (
        "update-processor",
        Better::Less,
        "… processor time at each of {} nodes, µs",
    ),
    (
        "update-wakeups",
        Better::Less,
        "… wake-ups of threads at each of {} nodes",
    ),
    (
        "update-packets",
        Better::Less,
        "… packets of each of {} nodes",
    ),
    (
        "zones-p50",
        Better::Less,
        "{} nodes in three zones, 25 ms one way: median, ms",
    ),
    ("zones-max", Better::Less, "… the slowest of 200, ms"),
    (
        "zones-lost",
        Better::None,
        "… of 200 updates, never at all nodes",
    ),
    (
        "zones-loss-p50",
        Better::Less,
        "The zones with 2 % loss between them: median, ms",
    ),
    (
        "zones-loss-p99",
        Better::Less,
        "… 99th percentile at 27 updates a second, ms",
    ),
    ("zones-loss-max", Better::Less, "… the slowest of 2,000, ms"),
    (
        "zones-loss-lost",
        Better::None,
        "… of 2,000 updates, never at all nodes",
    ),
    (
        "zones-death-p50",
        Better::Less,
        "The zones while a node is killed: median, ms",
    ),
    ("zones-death-max", Better::Less, "… the slowest of 200, ms"),
    (
        "zones-death-lost",
        Better::None,
        "… of 200 updates, never at all nodes",
    ),
    (
        "rate",
        Better::More,
        "Updates a second from one node to {} others, none lost",
    ),
    ("join", Better::Less, "A newcomer has {} keys, s"),
    ("join-bytes", Better::Less, "… sent for {} keys, MB"),
    (
        "join-processor",
        Better::Less,
        "… processor time of both for {} keys, s",
    ),
    (
        "join-memory",
        Better::Less,
        "… its memory with {} keys, MiB",
    ),
    (
        "join-peak",
        Better::Less,
        "… the most it had meanwhile, {} keys, MiB",
    ),
    (
        "repair",
        Better::Less,
        "Two nodes compare 100,000 keys of which {} differ, kB",
    ),
    (
        "crash",
        Better::Less,
        "One of {} nodes is killed: all others know, median, s",
    ),
    (
        "crash-max",
        Better::Less,
        "One of {} nodes is killed: all others know, slowest, s",
    ),
    (
        "freeze-1",
        Better::None,
        "One of {} nodes stands still for 1 s: taken for dead though alive",
    ),
    (
        "freeze-3",
        Better::None,
        "One of {} nodes stands still for 3 s: taken for dead though alive",
    ),
    (
        "overload",
        Better::None,
        "{} nodes, twice as many busy loops as processors: taken for dead though alive",
    ),
    (
        "start",
        Better::Less,
        "{} nodes start at once: all see all, ms",
    ),
    (
        "start-update-p50",
        Better::Less,
        "… an update of the next second is at all {}: median, ms",
    ),
    (
        "start-update-max",
        Better::Less,
        "… an update of the next second is at all {}: slowest of 10, ms",
    ),
    (
        "idle-processor",
        Better::Less,
        "Idle, {} nodes: processor time of each, ms/s",
    ),
    (
        "idle-memory",
        Better::Less,
        "Idle, {} nodes: memory of each, MiB",
    ),
    (
        "idle-bytes",
        Better::Less,
        "Idle, {} nodes: sent by each, B/s",
    ),
    (
        "idle-packets",
        Better::Less,
        "Idle, {} nodes: packets of each, 1/s",
    ),
];
