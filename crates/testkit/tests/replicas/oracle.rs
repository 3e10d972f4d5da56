//! What was committed and acknowledged, by any replica.

use multibeam_model::ancestors::Ancestors;
use multibeam_model::entry::Entry;
use multibeam_model::trim::Trim;
use multibeam_wire::{Generation, Offset, Position};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Default)]
pub(crate) struct Oracle {
    /// The one history of each generation, by offset from 1.
    committed: BTreeMap<Generation, Vec<Arc<Entry>>>,
    /// Generation and offset of each acknowledged publish.
    acked: BTreeMap<u64, (Generation, Offset)>,
}

impl Oracle {
    /// A replica has committed an entry.
    pub(crate) fn committed(
        &mut self,
        generation: Generation,
        offset: Offset,
        entry: &Arc<Entry>,
    ) -> Result<(), String> {
        let history = self.committed.entry(generation).or_default();
        let at = usize::try_from(offset.0).unwrap() - 1;
        match history.get(at) {
            Some(known) if (known.number, &known.trim) == (entry.number, &entry.trim) => Ok(()),
            Some(known) => Err(format!(
                "P3: at {}:{} are messages {} and {}",
                generation.0, offset.0, known.number, entry.number
            )),
            None if at == history.len() => {
                history.push(Arc::clone(entry));
                Ok(())
            }
            None => Err(format!("P3: {}:{} follows on {}", generation.0, offset.0, history.len())),
        }
    }

    /// A publisher gets an acknowledgement.
    pub(crate) fn acked(
        &mut self,
        number: u64,
        generation: Generation,
        offset: Offset,
    ) -> Result<(), String> {
        self.acked.insert(number, (generation, offset));
        let at = usize::try_from(offset.0).unwrap() - 1;
        let stored = self.committed.get(&generation).and_then(|history| history.get(at));
        match stored {
            Some(entry) if entry.number == number => Ok(()),
            _ => Err(format!("P1: {number} is acknowledged at {}:{}, but not there", generation.0, offset.0)),
        }
    }

    pub(crate) fn last(&self, generation: Generation) -> Offset {
        Offset(self.committed.get(&generation).map_or(0, Vec::len) as u64)
    }

    /// The numbers of the messages that were committed after a position, in its generation.
    pub(crate) fn numbers_after(&self, after: Position) -> impl Iterator<Item = u64> {
        let history = self.committed.get(&after.generation).into_iter().flatten();
        history.skip(after.offset.0 as usize).map(|entry| entry.number)
    }

    /// D22: checks that a replica of a generation removes messages only by a trim that is committed in that
    /// generation.
    pub(crate) fn check_trim(&self, generation: Generation, trim: &Trim) -> Result<(), String> {
        let mut history = self.committed.get(&generation).into_iter().flatten();
        if history.any(|entry| entry.trim.as_ref().is_some_and(|it| it.time_ms == trim.time_ms)) {
            return Ok(());
        }
        Err(format!("D22: the trim {} is applied in {}, but not committed there", trim.time_ms, generation.0))
    }

    /// D21: checks that each earlier generation has the same messages as this one, as far as its ancestors
    /// say.
    pub(crate) fn check_ancestors(
        &self,
        generation: Generation,
        ancestors: &Ancestors,
    ) -> Result<(), String> {
        for (earlier, history) in self.committed.range(..generation) {
            let common = ancestors.common_offset(*earlier).0 as usize;
            let same = history.iter().zip(&self.committed[&generation]);
            if same.take_while(|(a, b)| a.number == b.number).count() < common {
                return Err(format!("D21: {} and {} differ before offset {common}", earlier.0, generation.0));
            }
        }
        Ok(())
    }

    /// P1: checks that a replica of the in-sync set has everything that was committed in the generation.
    pub(crate) fn check_complete(
        &self,
        name: &str,
        generation: Generation,
        entries: &[Arc<Entry>],
    ) -> Result<(), String> {
        let Some(history) = self.committed.get(&generation) else { return Ok(()) };
        let same = entries.iter().zip(history).take_while(|(a, b)| a.number == b.number).count();
        if same < history.len() {
            let missing = history[same].number;
            return Err(format!(
                "P1: {name} is in sync, and lacks message {missing} at {}:{}",
                generation.0,
                same + 1
            ));
        }
        Ok(())
    }
}
