//! Tells a program which shard its calls wait for, as the log of a mount does.

use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use pando_client::Client;

use crate::limits::OUTAGE_REPORT_INTERVAL;
use crate::signals::Signals;

pub(crate) struct OutageLog {
    client: Client,
    /// The last cause that was logged, and when.
    reported: Mutex<Option<(String, Instant)>>,
}

impl OutageLog {
    pub(crate) fn new(client: Client) -> OutageLog {
        OutageLog { client, reported: Mutex::default() }
    }

    /// Logs a warning if calls wait for a shard, unless another call has lately done so.
    pub(crate) fn report(&self, signals: &Signals) {
        let Some(cause) = self.client.met_outage() else { return };
        let mut reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        if reported.as_ref().is_some_and(|(last, at)| *last == cause && at.elapsed() < OUTAGE_REPORT_INTERVAL) {
            return;
        }
        *reported = Some((cause.clone(), Instant::now()));
        // A handler of the log may call Pando.
        drop(reported);
        signals.warn(&format!("calls to Pando wait, because {cause}"));
    }
}
