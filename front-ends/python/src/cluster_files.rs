//! Runs the calls of the checkpoint protocol on a client in this process, until a signal comes.

use std::io;

use pando_client::FsError;
use pando_client::path::checkpoint_files::{CallWaiter, ClientFiles};

use crate::cluster::ClusterTransport;
use crate::convert::to_io;
use crate::signals::{Interrupted, Signals};

pub(crate) struct SignalWaiter<'a> {
    transport: &'a ClusterTransport,
    signals: &'a Signals,
}

pub(crate) fn cluster_files<'a>(
    transport: &'a ClusterTransport,
    signals: &'a Signals,
) -> ClientFiles<'a, SignalWaiter<'a>> {
    ClientFiles { paths: &transport.paths, waiter: SignalWaiter { transport, signals } }
}

impl CallWaiter for SignalWaiter<'_> {
    fn wait<T: Send>(&self, call: impl Future<Output = Result<T, FsError>> + Send) -> io::Result<T> {
        match self.signals.check().and_then(|()| self.transport.runtime.wait(self.signals, call)) {
            Ok(result) => result.map_err(to_io),
            Err(Interrupted) => Err(io::ErrorKind::Interrupted.into()),
        }
    }
}
