use super::*;
use crate::groups::lane_key::LaneKey;
use multibeam_model::class::{Class, Pattern, catch_all};
use multibeam_random::Random;
use multibeam_wire::Offset;

const FILTER: &str = "*.*";

fn classes(patterns: &[(&str, u16)]) -> Vec<Class> {
    let class = |&(pattern, partitions): &(&str, u16)| Class {
        pattern: Pattern::new(pattern).unwrap(),
        partitions,
        ..catch_all()
    };
    patterns.iter().map(class).collect()
}

fn at(offset: u64) -> Position {
    Position::new(1, offset)
}

fn split(before: &ClassSet, patterns: &[(&str, u16)], seal: u64) -> ClassSet {
    let pending = before.replaced_by(classes(patterns), &[]).unwrap();
    let parents = pending.plan().unwrap().parents();
    pending.switched(parents.iter().map(|parent| (*parent, at(seal))).collect())
}

fn record(lane: LaneKey, position: u64) -> LaneProgress {
    LaneProgress { lane, position: Some(at(position)), text: FILTER.into(), ..LaneProgress::default() }
}

fn inherit(lane: LaneKey, former: &BTreeMap<LaneKey, LaneProgress>, classes: &ClassSet) -> Inheritance {
    Inheritance::new(lane.id.lane, &lane.predecessors(former, classes).collect::<Vec<_>>(), classes)
}

fn has(lane: Lane, topic: &str, offset: u64) -> bool {
    lane.has_topic(topic) && lane.has_offset(Offset(offset))
}

/// One message is published for each offset, so all partitions have the same seals.
#[test]
fn group_gets_each_message_once_across_splits() {
    let layouts: [&[(&str, u16)]; 3] =
        [&[("a.{id}", 4), (">", 1)], &[("a.{id}", 32), (">", 1)], &[("a.{id}", 32), ("b.{id}", 2), (">", 1)]];
    for seed in 0..20 {
        let mut random = Random::new(seed);
        let order = [GroupOrder::ByKey, GroupOrder::Unordered][seed as usize % 2];
        let topics: Vec<_> = (0..400)
            .map(|_| format!("{}.{}", ["a", "b", "c"][random.below(3) as usize], random.below(40)))
            .collect();
        let mut deliveries = vec![0; topics.len()];
        let mut classes = ClassSet::complete(self::classes(&[(">", 1)])).unwrap();
        let mut records = BTreeMap::new();
        for (end, next) in (1..=4).map(|step| 100 * step).zip(layouts.map(Some).into_iter().chain([None])) {
            let lanes = LaneKey::present(&classes, FILTER, order);
            let mut former = records.clone();
            former.retain(|lane, _| !lanes.contains(lane));
            for lane in lanes.iter().copied() {
                // Between two splits, some lanes get no member.
                if !former.is_empty() && next.is_some() && random.below(4) == 0 {
                    continue;
                }
                let stored = records.entry(lane).or_insert_with(|| {
                    let Inheritance { start, done } = inherit(lane, &former, &classes);
                    assert!(start.is_some() || former.is_empty());
                    LaneProgress { done, ..record(lane, start.map_or(0, |start| start.offset.0)) }
                });
                let from = stored.position.unwrap().offset.0;
                let to = if next.is_some() { from + random.below(end - from + 1) } else { end };
                for (offset, topic) in
                    (1..).zip(&topics).filter(|(offset, _)| from < *offset && *offset <= to)
                {
                    let is_own =
                        classes.partition_of(topic) == lane.id.partition && has(lane.id.lane, topic, offset);
                    let is_done = |done: &Done| at(offset) <= done.to && has(done.lane, topic, offset);
                    deliveries[offset as usize - 1] +=
                        usize::from(is_own && !stored.done.iter().any(is_done));
                }
                stored.position = Some(at(to));
                stored.done.retain(|done| done.to > at(to));
            }
            // The leader deletes the former owned values once each present lane has its own.
            if lanes.iter().all(|lane| records.contains_key(lane)) {
                records.retain(|lane, _| lanes.contains(lane));
            }
            if let Some(next) = next {
                classes = split(&classes, next, end);
            }
        }
        assert!(deliveries.iter().all(|count| *count == 1), "seed {seed}: {deliveries:?}");
    }
}

#[test]
fn child_does_not_inherit_what_its_parent_has_passed_since() {
    let before = ClassSet::complete(classes(&[(">", 1)])).unwrap();
    let after = split(&before, &[("a.*", 1), (">", 1)], 50);
    let lanes = |classes| LaneKey::present(classes, FILTER, GroupOrder::ByKey).into_iter();
    let child = after.partition_of("a.1");
    let of_parent = lanes(&after).filter(|lane| lane.id.partition != child).map(|lane| record(lane, 90));
    let records = lanes(&before).map(|lane| record(lane, 20)).chain(of_parent).collect();
    let progress = present_progress(records, FILTER, GroupOrder::ByKey, &after);
    assert_eq!(progress.len(), lanes(&after).len());
    for (lane, position) in progress {
        assert_eq!(position, at(if lane.partition == child { 20 } else { 90 }));
    }
}

#[test]
fn lane_has_no_start_if_a_former_one_has_never_begun() {
    let before = ClassSet::complete(classes(&[(">", 1)])).unwrap();
    let after = split(&before, &[("{id}.*", 32), (">", 1)], 50);
    let begun = LaneKey::present(&before, FILTER, GroupOrder::ByKey).into_iter().skip(1);
    let former = begun.map(|lane| (lane, record(lane, 20))).collect();
    let lane = LaneKey::present(&after, FILTER, GroupOrder::ByKey).pop_last().unwrap();
    let Inheritance { start, done } = inherit(lane, &former, &after);
    assert_eq!((start, done.len()), (None, 23));
}

#[test]
fn fallback_counts_only_without_earlier_progress() {
    let first = ClassSet::complete(classes(&[(">", 1)])).unwrap();
    let second = split(&first, &[("a.*", 1), (">", 1)], 50);
    let third = split(&second, &[("a.*", 2), (">", 1)], 90);
    let lane = |classes| LaneKey::present(classes, "a.1", GroupOrder::ByKey).pop_first().unwrap();
    let undecided = LaneProgress { position: None, fallback: Some(at(70)), ..record(lane(&second), 0) };
    let mut former = BTreeMap::from([(undecided.lane, undecided)]);
    assert_eq!(inherit(lane(&third), &former, &third).start, Some(at(70)));
    former.insert(lane(&first), record(lane(&first), 20));
    assert_eq!(inherit(lane(&third), &former, &third).start, Some(at(20)));
}
