//! Operation: a future of the Rust SDK that Python polls.

use crate::lock;
use crate::mailbox::Mailbox;
use crate::values::{Page, Receipt, Status};
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

/// The result of an operation. It is never `None` in Python, which stands for "not ready".
#[derive(IntoPyObject)]
pub(crate) enum Output {
    Done(bool),
    Cursor(String),
    State(&'static str),
    Receipts(Vec<Receipt>),
    Page(Page),
    Status(Status),
}

type BoxedFuture = Pin<Box<dyn Future<Output = PyResult<Output>> + Send>>;

#[pyclass(frozen, module = "multibeam_native")]
pub(crate) struct Operation {
    mailbox: Arc<Mailbox>,
    future: Mutex<Option<BoxedFuture>>,
}

impl Operation {
    pub(crate) fn new(
        mailbox: &Arc<Mailbox>,
        future: impl Future<Output = PyResult<Output>> + Send + 'static,
    ) -> Self {
        Self { mailbox: Arc::clone(mailbox), future: Mutex::new(Some(Box::pin(future))) }
    }
}

#[pymethods]
impl Operation {
    /// Returns the result, or `None` and posts `key` when it is worth trying again.
    fn poll(&self, key: usize) -> PyResult<Option<Output>> {
        let mut slot = lock(&self.future);
        let mut future = slot.take().ok_or_else(|| PyRuntimeError::new_err("the operation has ended"))?;
        match future.as_mut().poll(&mut Context::from_waker(&self.mailbox.waker(key))) {
            Poll::Ready(result) => result.map(Some),
            Poll::Pending => {
                *slot = Some(future);
                Ok(None)
            }
        }
    }

    /// Drops the future now. A traceback may keep the Python object alive for much longer.
    fn cancel(&self) {
        lock(&self.future).take();
    }
}
