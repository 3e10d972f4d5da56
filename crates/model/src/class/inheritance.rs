//! Inheritance: where a cursor continues in a partition that a split has added since it was saved (G6).
//!
//! A child has the messages of its topics at the positions that they had in its parent. A reader that has
//! come to some position in the parent has therefore had all messages of the child up to there. That holds
//! only up to the seal, because both partitions use the later offsets for different messages.
//!
//! Inheritance is only right if the position in the parent has not moved on without the child. So while a
//! child without a position of its own is unreachable, its ancestors do not start either, and SUBSCRIBED
//! lists them as unreachable, even those that have ended. The SDKs drop a parent from a saved cursor only
//! when it has the children. The id of a server-sent event that is too long for all partitions has no
//! position that a child could inherit.

use super::{ClassSet, Parent, PartitionId};
use crate::mutations::{self, Mutation};
use multibeam_wire::Position;

impl ClassSet {
    /// The partition whose position a cursor inherits in a `child` for which it has none of its own.
    /// `position_in` looks up the positions of the cursor.
    ///
    /// That is the nearest ancestor for which the cursor has a position. If that position is past the seal,
    /// the cursor says nothing about the child, and the result is `None`.
    #[must_use]
    pub fn inherited(
        &self,
        child: PartitionId,
        position_in: impl Fn(PartitionId) -> Option<Position>,
    ) -> Option<Parent> {
        let (ancestor, position) =
            self.lineage(child).find_map(|ancestor| Some((ancestor, position_in(ancestor.partition)?)))?;
        (position <= ancestor.seal && !mutations::on(Mutation::CursorNotInherited)).then_some(ancestor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::class::{Class, Pattern, catch_all};

    /// Changes to classes with one partition each, and seals all parents at this offset of generation 5.
    fn split(before: &ClassSet, patterns: &[&str], seal: u64) -> ClassSet {
        let planned = before.replaced_by(classes(patterns), &[]).unwrap();
        let parents = planned.plan().unwrap().parents().iter();
        planned.switched(parents.map(|parent| (*parent, Position::new(5, seal))).collect())
    }

    fn classes(patterns: &[&str]) -> Vec<Class> {
        let class = |pattern| Class { pattern: Pattern::new(pattern).unwrap(), partitions: 1, ..catch_all() };
        patterns.iter().copied().map(class).collect()
    }

    #[test]
    fn cursor_inherits_from_its_nearest_ancestor_up_to_the_seal() {
        let first = ClassSet::complete(classes(&[">"])).unwrap();
        let second = split(&first, &["a.>", ">"], 10);
        let third = split(&second, &["a.b.*", "a.>", ">"], 20);
        let [root, child, grandchild] = ["x", "a.x", "a.b.x"].map(|topic| third.partition_of(topic));
        let source = |cursor: &[(PartitionId, u64, u64)]| {
            let position_in = |wanted| {
                let found = cursor.iter().find(|(partition, ..)| *partition == wanted);
                found.map(|(_, generation, offset)| Position::new(*generation, *offset))
            };
            third.inherited(grandchild, position_in).map(|parent| parent.partition)
        };
        assert_eq!(source(&[]), None);
        assert_eq!(source(&[(root, 5, 10)]), Some(root));
        assert_eq!(source(&[(root, 5, 11)]), None, "the root has gone on without the topic");
        assert_eq!(source(&[(root, 5, 3), (child, 5, 20)]), Some(child));
        assert_eq!(source(&[(root, 5, 3), (child, 5, 21)]), None, "an older position must not count");
        assert_eq!(source(&[(root, 4, 3)]), Some(root), "the child reports the gap for the generation");
        assert_eq!(source(&[(root, 6, 3)]), None);
    }

    #[test]
    fn filter_gains_no_partition_whose_topics_are_all_in_earlier_sets() {
        let first = ClassSet::complete(classes(&["a.>", ">"])).unwrap();
        let second = split(&first, &["*.x", "a.>", ">"], 10);
        let partitions: Vec<_> = second.partitions_of_filter("a.>").collect();
        assert_eq!(partitions, ["a.x", "a.y"].map(|topic| second.partition_of(topic)));
    }
}
