//! Runs a call without the GIL, and ends it early if a signal handler raises an exception.

use std::cell::{Cell, RefCell};
use std::time::Instant;

use pyo3::prelude::*;

use crate::limits::SIGNAL_INTERVAL;

/// A signal handler has raised an exception.
pub(crate) struct Interrupted;

/// Lets Python handle its signals during a call. It stays on the calling thread.
pub(crate) struct Signals {
    checked: Cell<Instant>,
    raised: RefCell<Option<PyErr>>,
}

impl Signals {
    /// Cheap enough to call for each file.
    pub(crate) fn check(&self) -> Result<(), Interrupted> {
        if self.raised.borrow().is_none() && self.checked.get().elapsed() >= SIGNAL_INTERVAL {
            *self.raised.borrow_mut() = Python::try_attach(|py| py.check_signals().err()).flatten();
            self.checked.set(Instant::now());
        }
        if self.raised.borrow().is_some() { Err(Interrupted) } else { Ok(()) }
    }

    /// Logs to the logger `pando`. That runs Python code, so a signal handler may raise in it.
    pub(crate) fn warn(&self, message: &str) {
        let log = |py: Python<'_>| {
            let logger = py.import("logging")?.call_method1("getLogger", ("pando",))?;
            logger.call_method1("warning", (message,)).map(drop)
        };
        if let Some(Err(raised)) = Python::try_attach(log) {
            self.raised.borrow_mut().get_or_insert(raised);
        }
    }
}

pub(crate) fn detached<T: Send>(
    py: Python<'_>,
    call: impl FnOnce(&Signals) -> Result<T, Interrupted> + Send,
) -> PyResult<T> {
    py.detach(|| {
        let signals = Signals { checked: Cell::new(Instant::now()), raised: RefCell::new(None) };
        let result = call(&signals);
        match signals.raised.into_inner() {
            Some(raised) => Err(raised),
            None => result.map_err(|Interrupted| pyo3::exceptions::PyInterruptedError::new_err(())),
        }
    })
}
