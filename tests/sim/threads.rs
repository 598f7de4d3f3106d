//! Runs a program that makes blocking calls, such as a rank of the checkpoint protocol.
//!
//! The simulation stands still while the program's thread runs, which keeps a run repeatable.

use std::io;
use std::sync::mpsc;
use std::time::SystemTime;

use futures::future::BoxFuture;
use pando_client::path::checkpoint_files::CallWaiter;
use pando_types::FsError;

use crate::clock;

/// Carries the calls of a thread into the simulation.
pub struct ThreadCalls(mpsc::Sender<BoxFuture<'static, ()>>);

pub async fn run_program<T: Send + 'static>(program: impl FnOnce(ThreadCalls) -> T + Send + 'static) -> T {
    let (calls, next) = mpsc::channel();
    let now = SystemTime::now();
    let thread = std::thread::spawn(move || {
        clock::stop_at(now);
        program(ThreadCalls(calls))
    });
    loop {
        let Ok(call) = next.recv() else { return thread.join().unwrap() };
        call.await;
    }
}

impl CallWaiter for ThreadCalls {
    fn wait<T: Send>(&self, call: impl Future<Output = Result<T, FsError>> + Send) -> io::Result<T> {
        let (answer, answered) = mpsc::channel();
        let call: BoxFuture<'_, ()> = Box::pin(async move {
            let result = call.await;
            answer.send((result, SystemTime::now())).ok();
        });
        // SAFETY: this returns only after the call has ended, so its borrows stay valid.
        self.0.send(unsafe { std::mem::transmute::<BoxFuture<'_, ()>, BoxFuture<'static, ()>>(call) }).unwrap();
        let Ok((result, now)) = answered.recv() else {
            // Its machine has crashed.
            loop {
                std::thread::park();
            }
        };
        clock::stop_at(now);
        result.map_err(|error| io::Error::from_raw_os_error(error.errno.0))
    }
}
