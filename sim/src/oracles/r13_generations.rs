//! R13, generations never repeat: a message that is published after all disks were restored from a backup is
//! stored in a later generation than any that a client saw before. Otherwise a subscriber that returns with
//! its cursor would skip it.

use crate::history::{Entry, Fact, Facts, Failure, PublishId, What};
use multibeam_wire::{Generation, Position};
use std::collections::BTreeSet;

#[must_use]
pub fn check(history: &[Entry], facts: &Facts) -> Vec<Failure> {
    let mut restores = facts.find(|fact| (fact == Fact::DisksRestored).then_some(())).into_iter().peekable();
    let mut newest = Generation(0);
    let mut before_restore = None;
    let mut published_since: BTreeSet<PublishId> = BTreeSet::new();
    for entry in history {
        if restores.next_if(|(_, restore)| restore.from_us < entry.time_us).is_some() {
            before_restore = Some(newest);
            published_since.clear();
        }
        if let What::Invoke { publish, .. } = entry.what {
            published_since.insert(publish);
        }
        for (publish, position) in stored(&entry.what) {
            newest = newest.max(position.generation);
            if let Some(before) = before_restore.filter(|before| position.generation <= *before)
                && published_since.contains(&publish)
            {
                let detail = format!(
                    "{publish:?} is stored at {position} after the restore; clients saw generation {} before",
                    before.0
                );
                return vec![Failure::new("R13", detail)];
            }
        }
    }
    Vec::new()
}

/// The positions of messages that a client has learnt.
fn stored(what: &What) -> Vec<(PublishId, Position)> {
    if let What::Ended { publish, receipts, .. } = what {
        receipts.iter().map(|(_, position)| (*publish, *position)).collect()
    } else if let What::Delivered { publish: Some(publish), position, .. } = what {
        vec![(*publish, *position)]
    } else {
        Vec::new()
    }
}
