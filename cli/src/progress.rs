//! Progress of a long verb on stderr: one updated line on a terminal, else periodic lines.
//!
//! Invariants: a verb that ends quickly shows no progress. A closed stderr is not an error.

use std::io::{self, IsTerminal, Write};
use std::time::Instant;

use crate::limits::{PROGRESS_INTERVAL, PROGRESS_LINE_INTERVAL};
use crate::{escape, output};

/// Clears a terminal's line from the cursor on.
pub const CLEAR_LINE: &str = "\x1b[K";

/// Shows progress until it is dropped.
pub struct Progress {
    is_terminal: bool,
    begun: Instant,
    shown: Option<Instant>,
}

impl Progress {
    /// Starts the clock, without output.
    pub fn start() -> Progress {
        Progress { is_terminal: io::stderr().is_terminal(), begun: Instant::now(), shown: None }
    }

    /// Shows a line if one is due. `line` gets the seconds since the start.
    pub fn tick(&mut self, line: impl FnOnce(f64) -> String) {
        let interval = if self.is_terminal { PROGRESS_INTERVAL } else { PROGRESS_LINE_INTERVAL };
        if self.shown.unwrap_or(self.begun).elapsed() < interval {
            return;
        }
        self.shown = Some(Instant::now());
        let line = line(self.begun.elapsed().as_secs_f64());
        if self.is_terminal {
            write!(io::stderr(), "{}{CLEAR_LINE}\r", escape::line(&line)).ok();
        } else {
            output::report(&line);
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_terminal && self.shown.is_some() {
            write!(io::stderr(), "{CLEAR_LINE}").ok();
        }
    }
}
