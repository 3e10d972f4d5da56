//! Works out the partition sets after a change of the classes (G1).
//!
//! Each present set is intersected with each new class, and each intersection is a `Piece`. It stays in its
//! set if it is all that is left of that set and needs no other partitions. Otherwise it gets a set of
//! children.
//!
//! ```text
//!  before:  user.*.msg   >
//!                │       ├───────────────┐
//!  after:   user.*.msg   device.{id}.>   >          `>` stays, and is the parent of 16 children
//! ```
//!
//! Partitions never merge. A class that would need that gets one set which begins empty.

use super::{Class, ClassError, ClassId, Layout, PartitionSet, Scope, SetOrigin, Storage, WhenFull};
use std::ops::Range;

/// The topics that a present set and a new class have in common.
struct Piece<'a> {
    from: &'a PartitionSet,
    scope: Scope,
    /// The partitions of `from` that can have them.
    indexes: Range<u16>,
    /// Whether it has all topics of the class that earlier pieces do not have. Only such a piece gets the key
    /// and the number of partitions of its class, and all others are retired.
    is_main: bool,
}

/// Hands out the ids of new sets.
pub(super) struct Ids {
    pub(super) next: ClassId,
}

impl Ids {
    fn take(&mut self) -> Result<ClassId, ClassError> {
        let next = self.next.0.checked_add(1).ok_or(ClassError::IdsUsedUp)?;
        Ok(std::mem::replace(&mut self.next, ClassId(next)))
    }
}

/// The layout of a new cluster, in which each class has one set.
pub(super) fn first_layout(classes: &[Class], ids: &mut Ids) -> Result<Layout, ClassError> {
    let mut sets: Vec<PartitionSet> = Vec::new();
    for class in classes {
        let set = PartitionSet { has_predecessor: false, ..empty_set(class, ids.take()?) };
        // A class whose topics all belong to an earlier one needs no partitions.
        if !sets.iter().any(|earlier| earlier.scope.covers(&set.scope)) {
            sets.push(set);
        }
    }
    Ok(Layout { sets })
}

/// The layout for `classes` that follows `layout`, which is that of the classes `before`.
pub(super) fn next_layout(
    layout: &Layout,
    before: &[Class],
    classes: &[Class],
    ids: &mut Ids,
) -> Result<Layout, ClassError> {
    let mut sets = Vec::new();
    for (at, class) in classes.iter().enumerate() {
        let pieces = pieces_of(layout, class, &classes[..at]);
        let earlier = before.iter().find(|earlier| earlier.pattern.is_equivalent(&class.pattern));
        if needs_merge(class, earlier, &pieces) {
            sets.push(empty_set(class, ids.take()?));
            continue;
        }
        for piece in pieces {
            sets.push(set_for(class, piece, ids)?);
        }
    }
    Ok(Layout { sets })
}

/// The pieces of a class, in the order of their sets. `preceding` are the new classes before it.
fn pieces_of<'a>(layout: &'a Layout, class: &Class, preceding: &[Class]) -> Vec<Piece<'a>> {
    let mut pieces = Vec::new();
    for (at, from) in layout.sets.iter().enumerate() {
        let Some(scope) = from.scope.intersection(class.pattern.scope()) else { continue };
        let earlier_sets = layout.sets[..at].iter().map(|set| &set.scope);
        let mut earlier = earlier_sets.chain(preceding.iter().map(|class| class.pattern.scope()));
        if !earlier.any(|earlier| earlier.covers(&scope)) {
            let is_main = scope.covers_filter(class.pattern.as_filter());
            pieces.push(Piece { from, indexes: from.indexes_of_scope(&scope), is_main, scope });
        }
    }
    pieces
}

/// Whether a class promises one order for topics that are in several partitions now. `earlier` is the class
/// with the same pattern before the change.
fn needs_merge(class: &Class, earlier: Option<&Class>, pieces: &[Piece<'_>]) -> bool {
    // A second main piece has only topics such as `device.7`, which `device.*.>` has left to another class
    // and `device.{id}.>` takes. They must not keep an operator from adding that key.
    let Some(main) = pieces.iter().position(|piece| piece.is_main) else { return false };
    let has_several_parents = pieces[main].indexes.len() > 1;
    let has_several_sets = main > 0;
    if class.on_connect {
        // Retired sets are not delivered on connect, so they only matter if the setting is new.
        let is_new = earlier.is_none_or(|earlier| !earlier.on_connect);
        return has_several_parents || (has_several_sets && is_new);
    }
    let Some(key) = class.pattern.key_segment() else { return false };
    let has_other_key = pieces[main].from.key != Some(key);
    (has_several_parents && has_other_key) || (has_several_sets && earlier.is_none())
}

/// The set for a piece of a class: the one that has it now, or a new one.
fn set_for(class: &Class, piece: Piece<'_>, ids: &mut Ids) -> Result<PartitionSet, ClassError> {
    let Piece { from, scope, indexes, is_main } = piece;
    let parents = indexes.len() as u16;
    // The children of several parents have to use their hash. So do retired sets, to keep their order.
    let keeps_key = parents > 1 || !is_main || class.pattern.key_segment().is_none();
    let key = if keeps_key { from.key } else { class.pattern.key_segment() };
    let partitions = if is_main {
        // The setting is a minimum, because each parent needs the same number of children.
        class.partitions.next_multiple_of(parents)
    } else if scope == from.scope {
        // A removed class keeps its set, even if its topics are in only one of the partitions.
        from.settings.partitions
    } else {
        parents
    };
    // Removing a class must not take its messages off the disk.
    let storage =
        if is_main || class.storage == Storage::Disk { class.storage } else { from.settings.storage };
    // Nor must it lower their minimum retention.
    let keeps_floor = !is_main && from.settings.refuses_when_full();
    let when_full = if keeps_floor { WhenFull::Refuse } else { class.when_full };
    let on_connect = class.on_connect && is_main;
    let settings = Class { partitions, storage, when_full, on_connect, ..class.clone() };

    let is_unchanged = scope == from.scope
        && key == from.key
        && (partitions, storage) == (from.settings.partitions, from.settings.storage);
    if is_unchanged {
        return Ok(PartitionSet { settings, is_retired: !is_main, ..from.clone() });
    }
    let set = PartitionSet { scope, settings, is_retired: !is_main, ..empty_set(class, ids.take()?) };
    // What a disk holds may not fit into the memory, so it is not copied there.
    if (from.settings.storage, storage) == (Storage::Disk, Storage::Memory) {
        return Ok(PartitionSet { settings: class.clone(), ..set });
    }
    // The only parent leaves the choice of the key to the class, also if that has none.
    let key = if parents == 1 && is_main { class.pattern.key_segment() } else { key };
    let origin = SetOrigin::Split { parent: from.id, indexes };
    Ok(PartitionSet { key, origin, has_predecessor: from.has_predecessor, ..set })
}

/// A set for all topics of a class, which takes nothing over from other sets.
fn empty_set(class: &Class, id: ClassId) -> PartitionSet {
    PartitionSet {
        id,
        scope: class.pattern.scope().clone(),
        key: class.pattern.key_segment(),
        settings: class.clone(),
        is_retired: false,
        origin: SetOrigin::Empty,
        has_predecessor: true,
    }
}
