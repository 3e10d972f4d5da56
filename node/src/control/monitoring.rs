//! [`Monitoring`]: the overviews and the recorded time series that the console shows, of this node and of all
//! members.

mod overview;
mod recording;

pub use overview::{Overview, Overviews};
pub use recording::Recordings;

use crate::control::base::Base;
use crate::control::queries::Queries;
use crate::linux::monitor::Monitor;
use crate::monitoring::Recorder;
use crate::platform::Platform;
use std::cell::RefCell;
use std::rc::Rc;

/// Owns the recorded metrics of this node.
pub(super) struct Monitoring<P: Platform> {
    base: Rc<Base<P>>,
    queries: Rc<Queries<P>>,
    monitor: Option<Monitor>,
    recorder: RefCell<Recorder>,
}

impl<P: Platform> Monitoring<P> {
    pub(super) fn new(base: &Rc<Base<P>>, queries: &Rc<Queries<P>>, monitor: Option<Monitor>) -> Self {
        Self { base: Rc::clone(base), queries: Rc::clone(queries), monitor, recorder: RefCell::default() }
    }
}
