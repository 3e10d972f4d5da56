//! [`Suggestion`]: a class with a key that would spread the busy topics of a partition, worked out from a
//! sample of their names.

use super::{Class, ClassId, ClassSet, Pattern, SetOrigin, default_partitions, stable_hash};
use multibeam_wire::TopicName;
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::fmt;

/// A smaller sample says too little about the load.
const SAMPLE_MIN: usize = 32;

/// The topics with one first segment get a class of their own if they have at least this part of the load.
const FAMILY_PART: usize = 6;

/// A key is good if no partition gets more than this part of the load of its class. The first good segment is
/// chosen, because a longer prefix would end more of the order between topics.
const PEAK_PART: usize = 4;

/// Later segments are not tried as the key.
const KEY_SEGMENTS_MAX: usize = 8;

/// A class that an operator could add.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Suggestion {
    /// The class that has the topics now.
    pub busy_class: Pattern,
    pub pattern: Pattern,
    pub partitions: u16,
    /// The part of the busy partition's messages that it would take.
    pub percent: usize,
}

/// A pattern, with the number of sampled messages that its busiest partition would get.
struct Candidate {
    pattern: Pattern,
    peak: usize,
}

impl Suggestion {
    /// The classes that would spread the load of a set, the most useful first. `sample` has the topics of
    /// some of its recent messages. The result is empty if a few topics have most of them, which no key can
    /// divide.
    #[must_use]
    pub fn for_set(classes: &ClassSet, set: ClassId, sample: &[SmolStr]) -> Vec<Self> {
        // The names may come from another node.
        let is_of_set = |topic: &&str| TopicName::check(topic).is_ok() && classes.class_of(topic).0 == set;
        let topics: Vec<&str> = sample.iter().map(SmolStr::as_str).filter(is_of_set).collect();
        if topics.len() < SAMPLE_MIN {
            return Vec::new();
        }
        let mut families = BTreeMap::<&str, Vec<&str>>::new();
        for topic in &topics {
            families.entry(topic.split('.').next().unwrap_or(topic)).or_default().push(topic);
        }
        let busy_class = &classes.class(set).pattern;
        let suggest = |family: &Vec<&str>| {
            let pattern = narrowed(&best_pattern(family)?, busy_class)?;
            if !keeps_messages(classes, busy_class, &pattern) {
                return None;
            }
            let taken = topics.iter().filter(|topic| pattern.scope().matches(topic)).count();
            let percent = 100 * taken / topics.len();
            Some(Self {
                busy_class: busy_class.clone(),
                partitions: default_partitions(&pattern),
                pattern,
                percent,
            })
        };
        let large = families.values().filter(|family| family.len() >= topics.len() / FAMILY_PART);
        let mut suggestions: Vec<Self> = large.filter_map(suggest).collect();
        // The first segment may itself be what tells devices or tenants apart.
        if suggestions.is_empty() {
            suggestions.extend(suggest(&topics));
        }
        suggestions.sort_by_key(|suggestion| std::cmp::Reverse(suggestion.percent));
        suggestions
    }
}

/// A full sentence, with patterns and settings in backticks.
impl fmt::Display for Suggestion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { busy_class, pattern, partitions, percent } = self;
        let settings = format!("`pattern = \"{pattern}\"` and `partitions = {partitions}`");
        if replaces(pattern, busy_class) {
            write!(f, "Give the class `{busy_class}` the settings {settings}")?;
        } else if busy_class.is_everything() {
            write!(f, "Add a last `[[class]]` with {settings}")?;
        } else {
            write!(f, "Add a copy of the class `{busy_class}` just before it, with {settings}")?;
        }
        write!(f, ", which spreads {percent} % of the recent messages of `{busy_class}`.")
    }
}

/// Whether a pattern takes all topics of the busy class, so that its class has to replace that one.
fn replaces(pattern: &Pattern, busy_class: &Pattern) -> bool {
    !busy_class.is_everything() && pattern.scope().covers(busy_class.scope())
}

/// The pattern whose key spreads these topics best. `None` if none takes a quarter of the load off the
/// busiest partition.
fn best_pattern(topics: &[&str]) -> Option<Pattern> {
    let candidates: Vec<Candidate> = (0..KEY_SEGMENTS_MAX).filter_map(|key| candidate(topics, key)).collect();
    let part = topics.len() / PEAK_PART;
    // All good candidates count as equal here, and the first of equal ones is chosen.
    let best = candidates.into_iter().min_by_key(|candidate| candidate.peak.max(part))?;
    (best.peak <= topics.len() - part).then_some(best.pattern)
}

/// The narrowest pattern for these topics that has its key at this index.
fn candidate(topics: &[&str], key: usize) -> Option<Candidate> {
    let split = topics.iter().map(|topic| topic.split('.').collect::<Vec<_>>());
    let long: Vec<Vec<&str>> = split.filter(|segments| segments.len() > key).collect();
    let first = long.first()?;
    // Clients choose the names, and an operator pastes the pattern into a file, so only plain words are kept.
    let is_plain = |segment: &str| segment.chars().all(|c| c.is_alphanumeric() || matches!(c, '-' | '_'));
    let is_common = |at: usize| is_plain(first[at]) && long.iter().all(|segments| segments[at] == first[at]);
    let prefix = (0..key).map(|at| if is_common(at) { first[at] } else { "*" });
    let pattern = Pattern::new(&prefix.chain(["{id}", ">"]).collect::<Vec<_>>().join(".")).ok()?;

    let mut loads = vec![0; default_partitions(&pattern).into()];
    for segments in &long {
        let index = stable_hash(segments[key].as_bytes()) % loads.len() as u64;
        loads[index as usize] += 1;
    }
    // The topics that are too short for the key stay where they are.
    let peak = loads.into_iter().fold(topics.len() - long.len(), usize::max);
    Some(Candidate { pattern, peak })
}

/// The pattern with the same key for only those of its topics that the busy class matches. Other topics must
/// not get the settings of that class.
fn narrowed(pattern: &Pattern, busy_class: &Pattern) -> Option<Pattern> {
    let filter = pattern.scope().intersection(busy_class.scope())?.filters().pop()?;
    let mut segments: Vec<&str> = filter.split('.').collect();
    let key = segments.get_mut(usize::from(pattern.key_segment()?))?;
    *key = if *key == ">" { "{id}.>" } else { "{id}" };
    Pattern::new(&segments.join(".")).ok()
}

/// Whether the cluster would accept the class, and would copy all its topics.
fn keeps_messages(present: &ClassSet, busy_class: &Pattern, pattern: &Pattern) -> bool {
    let mut classes = present.configured().to_vec();
    let Some(at) = classes.iter().position(|class| class.pattern == *busy_class) else { return false };
    let added =
        Class { pattern: pattern.clone(), partitions: default_partitions(pattern), ..classes[at].clone() };
    if replaces(pattern, busy_class) {
        classes[at] = added;
    } else {
        classes.insert(at, added);
    }
    let Ok(changed) = present.replaced_by(classes, &[]) else { return false };
    changed.plan().is_some_and(|plan| plan.new_sets().all(|set| set.origin != SetOrigin::Empty))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::class::catch_all;

    /// The suggestions for the class that has the topics of 240 messages.
    fn suggestions(patterns: &[&str], topic: impl Fn(usize) -> String) -> Vec<Suggestion> {
        let class = |pattern: &&str| Class { pattern: Pattern::new(pattern).unwrap(), ..catch_all() };
        let classes = ClassSet::complete(patterns.iter().chain(&[">"]).map(class).collect()).unwrap();
        let sample: Vec<SmolStr> = (0..240).map(|index| topic(index).into()).collect();
        Suggestion::for_set(&classes, classes.class_of(&sample[0]).0, &sample)
    }

    fn patterns(topic: impl Fn(usize) -> String) -> Vec<String> {
        suggestions(&[], topic).iter().map(|it| format!("{} {}", it.pattern, it.percent)).collect()
    }

    #[test]
    fn key_is_the_first_segment_that_spreads_the_load() {
        assert_eq!(patterns(|n| format!("device.{n}.state")), ["device.{id}.> 100"]);
        assert_eq!(patterns(|n| format!("room.{}.user.{n}", n % 80)), ["room.{id}.> 100"]);
        assert_eq!(patterns(|n| format!("site.{}.meter.{n}", n % 2)), ["site.*.meter.{id}.> 100"]);
        assert_eq!(patterns(|n| format!("{n}.state")), ["{id}.> 100"]);
    }

    #[test]
    fn each_busy_family_of_topics_gets_a_class() {
        let topic = |n| format!("{}.{n}", if n % 4 == 0 { "chat" } else { "device" });
        assert_eq!(patterns(topic), ["device.{id}.> 75", "chat.{id}.> 25"]);
    }

    #[test]
    fn single_busy_topic_gets_no_suggestion() {
        assert_eq!(
            patterns(|n| if n % 10 == 0 { format!("price.{n}") } else { "price.btc".into() }),
            [""; 0]
        );
    }

    #[test]
    fn segment_that_is_no_plain_word_is_not_quoted() {
        assert_eq!(patterns(|n| format!("a.\"b`.{n}")), ["a.*.{id}.> 100"]);
    }

    #[test]
    fn suggestion_takes_no_topics_of_other_classes() {
        let suggested = suggestions(&["device.*.telemetry"], |n| format!("device.{n}.telemetry"));
        assert_eq!(suggested[0].pattern.as_str(), "device.{id}.telemetry");
    }

    #[test]
    fn class_without_a_key_is_replaced() {
        assert_eq!(
            suggestions(&["device.>"], |n| format!("device.{n}"))[0].to_string(),
            "Give the class `device.>` the settings `pattern = \"device.{id}.>\"` and `partitions = 16`, \
             which spreads 100 % of the recent messages of `device.>`."
        );
    }
}
