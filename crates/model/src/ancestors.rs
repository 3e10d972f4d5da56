//! [`Ancestors`]: what the log of a partition has in common with its earlier generations (D21).
//!
//! A partition begins a new generation when it may have lost messages. If that continues with the log of a
//! replica, a cursor from an earlier generation stays valid as far as the two logs agree.
//!
//! Without ancestors, groups would repeat all retained messages after a restore, and the other replicas would
//! discard their logs and leave a single copy. The controller writes the common offset together with the new
//! generation. If the leader reported it, cursors and replicas would wait for a second change of the
//! metadata, and a restore that rewrote stored positions would not reach the cursors of clients. The gap
//! comes before the messages that were kept, because a subscription cannot return to the former generation.

use multibeam_wire::{Generation, Offset, Position};

/// The earlier generations that are remembered. A cursor from before them resumes with the oldest retained
/// message.
const ANCESTORS_MAX: usize = 8;

/// The generations whose log a partition has continued, the latest first. Each comes with the offset up to
/// which it had the same committed messages as the present generation. After that offset, the two have used
/// the same offsets for different messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
#[serde(transparent)]
pub struct Ancestors {
    common: Vec<Position>,
}

impl Ancestors {
    /// The ancestors of a generation that begins with a copy which is committed up to `kept`. `self` holds
    /// the ancestors of the generation `ended`, which it replaces. The copy may be from an earlier generation
    /// than that.
    #[must_use]
    pub fn continued(&self, ended: Generation, kept: Position) -> Self {
        // The generation that has ended agrees with itself at all offsets.
        let ended = Position { generation: ended, offset: Offset(u64::MAX) };
        let earlier = || std::iter::once(ended).chain(self.common.iter().copied());
        // The copy agrees with another generation as far as both agree with the one that has ended.
        let of_copy = earlier().find(|common| common.generation == kept.generation);
        let offset_max = of_copy.map_or(Offset(0), |common| common.offset.min(kept.offset));
        let others = earlier()
            .map(|common| Position { offset: common.offset.min(offset_max), ..common })
            .filter(|common| common.generation != kept.generation && common.offset > Offset(0));
        Self { common: std::iter::once(kept).chain(others).take(ANCESTORS_MAX).collect() }
    }

    /// The generation and the commit offset of the copy with which the present generation began. `None` if it
    /// began empty.
    #[must_use]
    pub fn parent(&self) -> Option<Position> {
        self.common.first().copied()
    }

    /// The offset up to which a generation had the same messages as the present one, which may be 0.
    #[must_use]
    pub fn common_offset(&self, generation: Generation) -> Offset {
        self.common
            .iter()
            .find(|common| common.generation == generation)
            .map_or(Offset(0), |common| common.offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn common_offsets(ancestors: &Ancestors) -> [u64; 3] {
        [1, 2, 3].map(|generation| ancestors.common_offset(Generation(generation)).0)
    }

    #[test]
    fn generations_agree_only_as_far_as_each_step_between_them_does() {
        let of_second = Ancestors::default().continued(Generation(1), Position::new(1, 50));
        let continued = |kept| common_offsets(&of_second.continued(Generation(2), kept));
        assert_eq!(continued(Position::new(2, 80)), [50, 80, 0]);
        assert_eq!(continued(Position::new(2, 30)), [30, 30, 0]);
        assert_eq!(continued(Position::new(1, 70)), [70, 50, 0], "a better copy of the first has returned");
        assert_eq!(continued(Position::new(3, 70)), [0, 0, 70], "the metadata has never known that copy");
    }

    #[test]
    fn oldest_generations_are_forgotten() {
        let ancestors = (1..=20).fold(Ancestors::default(), |ancestors, ended| {
            ancestors.continued(Generation(ended), Position::new(ended, 5))
        });
        assert_eq!([12, 13].map(|generation| ancestors.common_offset(Generation(generation)).0), [0, 5]);
    }
}
