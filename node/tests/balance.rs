//! Compares the balance of partition placement with the tables of `docs/internals/cluster.md`.

use multibeam_cluster::Placement;
use multibeam_model::class::{ClassId, PartitionId};
use multibeam_random::mix;
use multibeam_testkit::example_classes;
use multibeam_wire::link::NodeId;
use std::collections::BTreeMap;

const REPLICAS: usize = 3;
/// Each row is the mean of this many clusters with different node ids.
const CLUSTERS: u64 = 4;

/// Ids as evenly spread as real ones, which are random.
fn id(n: u64) -> NodeId {
    NodeId(mix(n.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15)))
}

fn partitions(count: u32) -> impl Iterator<Item = PartitionId> {
    (0..count).map(|n| PartitionId { class: ClassId((n >> 8) as u16), index: (n & 0xff) as u16 })
}

type Placements = Vec<Vec<NodeId>>;

fn placements(nodes: &[NodeId], count: u32) -> Placements {
    placements_by_weight(&nodes.iter().map(|node| (*node, 1)).collect::<Vec<_>>(), count)
}

fn placements_by_weight(members: &[(NodeId, u8)], count: u32) -> Placements {
    let placement = Placement::among(members).unwrap();
    partitions(count).map(|partition| placement.preferred_nodes(partition).take(REPLICAS).collect()).collect()
}

/// Standard deviation and maximum of the number that each node holds, relative to the mean.
fn spread<'a>(nodes: &[NodeId], held: impl Iterator<Item = &'a NodeId>) -> (f64, f64) {
    let mut by_node: BTreeMap<NodeId, f64> = nodes.iter().map(|node| (*node, 0.0)).collect();
    for node in held {
        *by_node.get_mut(node).unwrap() += 1.0;
    }
    let mean = by_node.values().sum::<f64>() / nodes.len() as f64;
    let variance = by_node.values().map(|held| (held - mean).powi(2)).sum::<f64>() / nodes.len() as f64;
    (variance.sqrt() / mean, by_node.values().copied().fold(0.0, f64::max) / mean)
}

/// Share of the replicas in `after` that are not in `before`.
fn moved(before: &Placements, after: &Placements) -> f64 {
    let new = before
        .iter()
        .zip(after)
        .map(|(before, after)| after.iter().filter(|node| !before.contains(node)).count());
    new.sum::<usize>() as f64 / after.iter().map(Vec::len).sum::<usize>() as f64
}

fn row(nodes: u64, count: u32) -> String {
    let mut sums = [0.0; 6];
    for cluster in 0..CLUSTERS {
        let all: Vec<NodeId> = (0..=nodes).map(|n| id(cluster * 1000 + n)).collect();
        let members = &all[..nodes as usize];
        let before = placements(members, count);
        let leaders = spread(members, before.iter().map(|nodes| &nodes[0]));
        let replicas = spread(members, before.iter().flatten());
        let joined = if nodes < 100 { moved(&before, &placements(&all, count)) } else { f64::NAN };
        let left = if nodes > 3 { moved(&before, &placements(&members[1..], count)) } else { f64::NAN };
        let values = [leaders.0, leaders.1, replicas.0, replicas.1, joined, left];
        sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += value / CLUSTERS as f64);
    }
    let [dev, most, replicas_dev, replicas_most, joined, left] = sums;
    let percent =
        |share: f64| if share.is_nan() { "–".to_owned() } else { format!("{:.1} %", share * 100.0) };
    format!(
        "| {count} | {nodes} | {} | {most:.2} | {} | {replicas_most:.2} | {} | {} |",
        percent(dev),
        percent(replicas_dev),
        percent(joined),
        percent(left),
    )
}

/// A cluster with nodes of weight 1 and heavier ones: how many partitions each leads, relative to its weight.
fn row_by_weight(nodes: u64, heavy: u64, weight: u8, count: u32) -> String {
    let mut shares = [0.0; 2];
    let mut worst = [1.0_f64; 2];
    for cluster in 0..CLUSTERS {
        let weight_of = |n: u64| if n < heavy { weight } else { 1 };
        let members: Vec<_> = (0..nodes).map(|n| (id(cluster * 1000 + n), weight_of(n))).collect();
        let units: f64 = members.iter().map(|(_, weight)| f64::from(*weight)).sum();
        let placements = placements_by_weight(&members, count);
        for (at, (node, weight)) in members.iter().enumerate() {
            let leads = placements.iter().filter(|nodes| nodes[0] == *node).count() as f64;
            let share = leads / (f64::from(count) * f64::from(*weight) / units);
            let kind = usize::from((at as u64) < heavy);
            let many = if kind == 1 { heavy } else { nodes - heavy };
            shares[kind] += share / (many * CLUSTERS) as f64;
            worst[kind] = worst[kind].max(share);
        }
    }
    let [light, heavy_share] = shares;
    format!(
        "| {count} | {nodes} | {heavy} of {weight} | {light:.2} | {:.2} | {heavy_share:.2} | {:.2} |",
        worst[0], worst[1]
    )
}

/// Rows of the table of docs/internals/cluster.md whose header starts with `head`.
fn document(head: &str) -> Vec<String> {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/internals/cluster.md");
    let document = std::fs::read_to_string(path).unwrap();
    let rows = document.lines().skip_while(|line| !line.starts_with(head)).skip(2);
    rows.take_while(|line| line.starts_with('|')).map(str::to_owned).collect()
}

#[test]
fn balance_and_moves_match_the_document() {
    let own: u32 = example_classes().iter().map(|class| u32::from(class.partitions)).sum();
    let rows: Vec<String> = [own, 4096]
        .into_iter()
        .flat_map(|count| [3, 5, 10, 30, 100].map(|nodes| row(nodes, count)))
        .collect();
    assert!(document("| partitions | nodes | leaders") == rows, "the table should be\n{}", rows.join("\n"));
}

#[test]
fn balance_by_weight_matches_the_document() {
    let rows = [(3, 1, 2), (5, 2, 4), (10, 3, 8), (30, 10, 2), (100, 10, 2), (100, 50, 8)]
        .map(|(nodes, heavy, weight)| row_by_weight(nodes, heavy, weight, 4096));
    assert!(
        document("| partitions | nodes | heavy nodes") == rows,
        "the table should be\n{}",
        rows.join("\n")
    );
}
