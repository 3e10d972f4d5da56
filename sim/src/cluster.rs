//! The nodes of a run as a cluster: what [`oracles`], [`replicas`] and [`client_deadlines`] check, and the [`timeline`]
//! that draws it.

pub mod client_deadlines;
pub mod copies;
pub mod disasters;
mod generations;
mod moves;
pub mod oracles;
pub mod plan;
pub mod replicas;
pub mod timeline;
