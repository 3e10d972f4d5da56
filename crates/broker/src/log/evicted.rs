//! [`EvictedTopics`]: roughly which topics a partition has evicted as a whole.
//!
//! Their names can't be kept, but most come from a few families, such as `reply.*`. A topic or filter that
//! matches none of those has lost nothing, and needs no gap.

use multibeam_model::mutations::{self, Mutation};
use multibeam_wire::{Generation, Offset, Position};

/// Beyond this number, a family is widened, or else counts as any topic.
const FAMILIES_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct EvictedTopics {
    /// The highest end offset of all evicted topics.
    to: Position,
    /// The same for the topics of which nothing is known.
    unnamed_to: Offset,
    /// Filters without `>`, each with the highest end offset of its evicted topics.
    families: Vec<(String, Offset)>,
}

impl EvictedTopics {
    /// Any topic may have had messages up to `start`.
    pub(super) const fn before(start: Position) -> Self {
        Self { to: start, unnamed_to: start.offset, families: Vec::new() }
    }

    pub(super) const fn relabel(&mut self, generation: Generation) {
        self.to.generation = generation;
    }

    /// Records that a topic with this end offset has no log any more. `topic` is `None` if its name is not
    /// known.
    pub(super) fn add(&mut self, topic: Option<&str>, head: Position) {
        if head.generation > self.to.generation {
            *self = Self::before(Position { offset: Offset(0), ..head });
        } else if head.generation < self.to.generation {
            return;
        }
        self.to = self.to.max(head);
        let to = match topic.and_then(|topic| self.family_for(topic)) {
            Some(at) => &mut self.families[at].1,
            None => &mut self.unnamed_to,
        };
        *to = head.offset.max(*to);
    }

    /// The index of a family that has the topic from now on.
    fn family_for(&mut self, topic: &str) -> Option<usize> {
        if let Some(at) = self.families.iter().position(|(family, _)| overlaps(family, topic)) {
            return Some(at);
        }
        let has_length = |family: &str| family.split('.').count() == topic.split('.').count();
        let is_akin =
            |family: &str| has_length(family) && family.split('.').next() == topic.split('.').next();
        let at = match self.families.iter().position(|(family, _)| is_akin(family)) {
            Some(at) => at,
            None if self.families.len() < FAMILIES_MAX => {
                self.families.push((topic.to_owned(), Offset(0)));
                return Some(self.families.len() - 1);
            }
            None => self.families.iter().rposition(|(family, _)| has_length(family))?,
        };
        let (family, _) = &mut self.families[at];
        let segments = family.split('.').zip(topic.split('.'));
        *family = segments.map(|(own, new)| if own == new { own } else { "*" }).collect::<Vec<_>>().join(".");
        Some(at)
    }

    /// The highest end offset of all evicted topics.
    pub(super) fn to(&self, generation: Generation) -> Offset {
        if self.to.generation == generation { self.to.offset } else { Offset(0) }
    }

    /// Up to this offset, the history of those topics of a filter that have no log is uncertain. A topic
    /// counts as a filter.
    pub(super) fn to_for(&self, filter: &str, generation: Generation) -> Offset {
        let is_blind = mutations::on(Mutation::GapsForAnyEvictedTopic);
        let matching = self.families.iter().filter(|(family, _)| is_blind || overlaps(family, filter));
        matching.map(|(_, to)| *to).fold(self.unnamed_to, Offset::max).min(self.to(generation))
    }
}

/// Whether a family has any topic that matches a filter.
fn overlaps(family: &str, filter: &str) -> bool {
    let mut own = family.split('.');
    for wanted in filter.split('.') {
        match own.next() {
            Some(_) if wanted == ">" => return true,
            Some(segment) if segment == wanted || segment == "*" || wanted == "*" => {}
            Some(_) | None => return false,
        }
    }
    own.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_wire::TopicFilter;
    use proptest::prelude::*;

    #[test]
    fn filter_is_uncertain_only_about_the_families_that_it_matches() {
        let mut evicted = EvictedTopics::default();
        evicted.add(None, Position::new(1, 5));
        (10..1000).for_each(|at| evicted.add(Some(&format!("reply.{at}")), Position::new(1, at)));
        let filters = ["chat.*.>", "*.7.>", "reply.*", "*.7", ">"];
        assert_eq!(filters.map(|filter| evicted.to_for(filter, Generation(1)).0), [5, 5, 999, 999, 999]);
        assert_eq!(evicted.to_for(">", Generation(2)), Offset(0));
    }

    proptest! {
        #[test]
        fn no_evicted_topic_of_a_filter_is_forgotten(
            topics in proptest::collection::vec("[a-f](\\.[a-c]){0,4}", 0..60),
            filter in "[a-f*](\\.[a-c*]){0,3}(\\.>)?",
        ) {
            let mut evicted = EvictedTopics::default();
            for (offset, topic) in (1..).zip(&topics) {
                evicted.add(Some(topic), Position::new(1, offset));
            }
            let last = topics.iter().rposition(|topic| TopicFilter::matches(&filter, topic));
            prop_assert!(evicted.to_for(&filter, Generation(1)).0 >= last.map_or(0, |at| at as u64 + 1));
            prop_assert!(evicted.families.len() <= FAMILIES_MAX);
        }
    }
}
