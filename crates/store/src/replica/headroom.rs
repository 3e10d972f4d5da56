//! [`Headroom`]: decides whether a disk is so nearly full that its node should get no further replicas.

use multibeam_model::Time;
use std::time::Duration;

/// A disk that is too small for its share gives up the replicas that it was copying, and so has space inside
/// its file again. If that counted at once, it would copy them again and again.
const REUSABLE_AFTER: Duration = Duration::from_hours(1);

#[derive(Debug, Default)]
pub struct Headroom {
    /// When the disk last had too little space. `None` unless it counts as nearly full.
    short_at: Option<Time>,
}

impl Headroom {
    /// Returns whether the disk is nearly full. That begins with less than `margin_bytes` of space, and ends
    /// with twice as much. `free_bytes` are those of the volume beyond its reserve, and `reusable_bytes`
    /// those that compactions have freed inside the file.
    pub fn update(&mut self, free_bytes: u64, reusable_bytes: u64, margin_bytes: u64, now: Time) -> bool {
        // With a single threshold, a disk near it would change its state with each flush and each compaction.
        let needed_bytes = if self.short_at.is_some() { 2 * margin_bytes } else { margin_bytes };
        if free_bytes + reusable_bytes < needed_bytes {
            self.short_at = Some(now);
        }
        // Free space on the volume ends the state at once, and space inside the file only after a delay.
        if self.short_at.is_some_and(|at| free_bytes >= needed_bytes || now >= at + REUSABLE_AFTER) {
            self.short_at = None;
        }
        self.short_at.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_volume_counts_at_once_and_space_inside_the_file_after_an_hour() {
        let mut headroom = Headroom::default();
        assert_eq!(
            [100, 99, 199, 200, 0].map(|free| headroom.update(free, 0, 100, Time(0))),
            [false, true, true, false, true]
        );
        assert!(headroom.update(0, 500, 100, Time(1)));
        assert!(!headroom.update(0, 500, 100, Time(0) + REUSABLE_AFTER));
    }
}
