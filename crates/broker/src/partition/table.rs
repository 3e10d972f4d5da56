//! Partitions of a shard by id. Each publish needs its partition many times, so no search is needed to find
//! one.

use crate::partition::state::Partition;
use multibeam_model::class::{ClassId, PartitionId};

#[derive(Debug, Default)]
pub(super) struct PartitionTable {
    /// By number of the class, and by index. Each class that the cluster ever had takes 24 bytes.
    classes: Vec<Vec<Option<Box<Partition>>>>,
}

impl PartitionTable {
    #[inline]
    pub(super) fn get(&self, id: PartitionId) -> Option<&Partition> {
        self.classes.get(usize::from(id.class.0))?.get(usize::from(id.index))?.as_deref()
    }

    #[inline]
    pub(super) fn get_mut(&mut self, id: PartitionId) -> Option<&mut Partition> {
        self.classes.get_mut(usize::from(id.class.0))?.get_mut(usize::from(id.index))?.as_deref_mut()
    }

    /// Adds a partition, or replaces the one with this id. The table grows as far as its class and index
    /// need.
    pub(super) fn insert(&mut self, id: PartitionId, partition: Partition) {
        let class = usize::from(id.class.0);
        let index = usize::from(id.index);
        if self.classes.len() <= class {
            self.classes.resize_with(class + 1, Vec::new);
        }
        let partitions = &mut self.classes[class];
        if partitions.len() <= index {
            partitions.resize_with(index + 1, || None);
        }
        partitions[index] = Some(Box::new(partition));
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(PartitionId) -> bool) {
        for (class, partitions) in (0..).map(ClassId).zip(&mut self.classes) {
            for (index, slot) in (0..).zip(partitions.iter_mut()) {
                slot.take_if(|_| !is_kept(PartitionId { class, index }));
            }
            // The numbers of classes are not used again, so the slots of a removed class are freed.
            if partitions.iter().all(Option::is_none) {
                *partitions = Vec::new();
            }
        }
    }

    /// Ids and partitions, ordered by id.
    pub(super) fn iter(&self) -> impl Iterator<Item = (PartitionId, &Partition)> {
        (0..).map(ClassId).zip(&self.classes).flat_map(|(class, partitions)| {
            let slots = (0..).zip(partitions);
            slots.filter_map(move |(index, slot)| Some((PartitionId { class, index }, slot.as_deref()?)))
        })
    }

    /// Ids and mutable partitions, ordered by id.
    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (PartitionId, &mut Partition)> {
        (0..).map(ClassId).zip(&mut self.classes).flat_map(|(class, partitions)| {
            let slots = (0..).zip(partitions);
            slots.filter_map(move |(index, slot)| Some((PartitionId { class, index }, slot.as_deref_mut()?)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::Replica;

    #[test]
    fn partitions_are_found_and_ordered_by_id() {
        let id = |class, index| PartitionId { class: ClassId(class), index };
        let mut partitions = PartitionTable::default();
        let ids = [id(7, 0), id(2, 5), id(2, 1), id(9, 3)];
        for id in ids {
            let mut partition = Partition::new(Replica::default());
            partition.leader = Some(multibeam_wire::link::NodeId(u64::from(id.index)));
            partitions.insert(id, partition);
        }
        for id in ids {
            let leader = partitions.get(id).and_then(|partition| partition.leader);
            assert_eq!(leader.map(|node| node.0), Some(u64::from(id.index)));
        }
        let all = |partitions: &PartitionTable| partitions.iter().map(|(id, _)| id).collect::<Vec<_>>();
        assert_eq!(all(&partitions), [id(2, 1), id(2, 5), id(7, 0), id(9, 3)]);
        assert!(partitions.get(id(2, 2)).is_none());
        assert!(partitions.get_mut(id(3, 1)).is_none());
        partitions.retain(|kept| kept != id(2, 5) && kept != id(7, 0));
        assert_eq!(all(&partitions), [id(2, 1), id(9, 3)]);
        assert_eq!(partitions.classes[7].capacity(), 0, "a class without partitions keeps memory");
        assert_eq!(partitions.iter_mut().count(), 2);
    }
}
