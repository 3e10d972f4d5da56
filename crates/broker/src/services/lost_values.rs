//! [`LostValues`]: the last values that a service has to store again after a change of the routes.
//!
//! A split loses nothing, and a new generation concerns only its own partition. So neither lets a service
//! write all its values again, which may be one for each client.

use multibeam_model::class::{ClassSet, PartitionId};
use multibeam_model::routes::Routes;
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub(crate) struct LostValues {
    has_all: bool,
    partitions: BTreeSet<PartitionId>,
}

impl LostValues {
    /// Adds what the topics of a filter lose when the routes change from `before` to `after`.
    pub(crate) fn add(&mut self, before: &Routes, after: &Routes, filter: &str) {
        // The values may name a membership that has ended, so that another node would clean up after them.
        self.has_all |= after.own_membership() != before.own_membership();
        let classes = after.classes.as_deref();
        for (id, record) in after.iter() {
            // A child continues the generation of its parent.
            let mut ancestors = classes.into_iter().flat_map(|classes| classes.lineage(id));
            let earlier =
                before.record(id).or_else(|| ancestors.find_map(|parent| before.record(parent.partition)));
            if earlier.is_none_or(|earlier| earlier.generation != record.generation)
                && classes.is_none_or(|classes| classes.filter_covers(filter, id))
            {
                self.partitions.insert(id);
            }
        }
    }

    pub(crate) const fn add_all(&mut self) {
        self.has_all = true;
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.has_all && self.partitions.is_empty()
    }

    /// Whether the value of a topic may be lost. Its partition may have been split since.
    pub(crate) fn includes(&self, topic: &str, classes: &ClassSet) -> bool {
        let mut sources = classes.sources_of(classes.partition_of(topic));
        self.has_all || sources.any(|(partition, _)| self.partitions.contains(&partition))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::Replica;
    use multibeam_model::class::OWN_PATTERN;
    use multibeam_model::routes::PartitionInfo;
    use multibeam_wire::{Generation, Position};
    use std::sync::Arc;

    const RECORDS: &str = "$.*.>";

    /// All partitions are in the first generation, except for `renewed`.
    fn routes(classes: &ClassSet, renewed: Option<PartitionId>) -> Routes {
        let record = |id| {
            let generation = Generation(1 + u64::from(Some(id) == renewed));
            (id, PartitionInfo { generation, ..PartitionInfo::default() })
        };
        let records = classes.partitions().map(record).collect();
        Routes::new(Replica::default(), 1, Some(Arc::new(classes.clone())), records)
    }

    fn lost(before: &Routes, after: &Routes) -> LostValues {
        let mut lost = LostValues::default();
        lost.add(before, after, RECORDS);
        lost
    }

    fn with_more_partitions_for_records(classes: &ClassSet) -> ClassSet {
        let mut configured = classes.configured().to_vec();
        configured.iter_mut().find(|class| class.pattern.as_str() == OWN_PATTERN).unwrap().partitions *= 2;
        let pending = classes.replaced_by(configured, &[]).unwrap();
        let parents = pending.plan().unwrap().parents();
        pending.switched(parents.iter().map(|parent| (*parent, Position::new(1, 9))).collect())
    }

    #[test]
    fn split_loses_no_value() {
        let before = ClassSet::default();
        let after = with_more_partitions_for_records(&before);
        assert!(lost(&routes(&before, None), &routes(&after, None)).is_empty());
    }

    #[test]
    fn new_generation_loses_only_the_values_of_its_partition() {
        let classes = ClassSet::default();
        let renew =
            |topic| lost(&routes(&classes, None), &routes(&classes, Some(classes.partition_of(topic))));
        assert!(renew("orders.7").is_empty());
        let lost = renew("$.1.session");
        let mut others = (2..).map(|key| format!("$.{key}.session"));
        let other = others.find(|topic| classes.partition_of(topic) != classes.partition_of("$.1.session"));
        for classes in [&classes, &with_more_partitions_for_records(&classes)] {
            assert!(lost.includes("$.1.session", classes));
            assert!(!lost.includes(other.as_ref().unwrap(), classes));
        }
    }
}
