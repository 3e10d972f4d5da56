//! Tables and queues for a million clients. The event loop uses some of them too.

pub mod columns;
pub mod fair_queue;
pub mod scheduler;
pub mod shedding_queue;
pub mod slot_index;
