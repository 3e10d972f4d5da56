//! A model, and the function that explores it. The crate for the snapshot cell includes this file too.

use std::sync::atomic::{AtomicUsize, Ordering};

#[derive(Debug, Clone, Copy)]
pub struct Model {
    /// Used in the table of mutations.
    pub name: &'static str,
    /// Limit for the preemptions that loom explores; `None` explores all. A small limit hides bugs, so each
    /// is the largest with which the model ends within seconds.
    pub preemptions_max: Option<usize>,
    /// Called for each execution that loom explores.
    pub body: fn(),
}

impl Model {
    /// Explores the model and returns the number of executions.
    ///
    /// # Panics
    /// If an execution fails, deadlocks, or races.
    #[must_use]
    pub fn check(self) -> usize {
        static EXECUTIONS: AtomicUsize = AtomicUsize::new(0);
        let before = EXECUTIONS.load(Ordering::Relaxed);
        let mut builder = loom::model::Builder::new();
        builder.preemption_bound = self.preemptions_max;
        builder.max_branches = 100_000;
        builder.check(move || {
            EXECUTIONS.fetch_add(1, Ordering::Relaxed);
            (self.body)();
        });
        EXECUTIONS.load(Ordering::Relaxed) - before
    }
}
