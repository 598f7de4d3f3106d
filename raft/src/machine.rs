//! The state machine of a group: a deterministic state that applies payloads and can be copied.
//!
//! Not here: the meaning of payloads. Implementations guarantee: a batch's mark is stored
//! atomically with its effects, and [`Machine::applied`] returns the mark of the last batch in the
//! state.

use std::error::Error;

use bytes::Bytes;

/// A failure of a machine. It halts that replica of the group, never the process.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct MachineError(#[source] Box<dyn Error + Send + Sync>);

impl MachineError {
    /// Wraps the cause: an error, a `String` or a `&str`.
    pub fn new(cause: impl Into<Box<dyn Error + Send + Sync>>) -> MachineError {
        MachineError(cause.into())
    }
}

/// A job that makes durable all batches that were applied before the job was created. It runs on
/// another thread while further batches are applied.
pub type Flusher = Box<dyn FnOnce() -> Result<(), MachineError> + Send>;

/// A replicated state. Its methods are never called concurrently.
pub trait Machine: Send + 'static {
    /// The mark stored with the last batch. `None` if the state has neither applied a batch nor
    /// read an image.
    fn applied(&self) -> Option<Vec<u8>>;

    /// Applies the payloads in order and stores `mark` with them, atomically. One reply for each
    /// payload.
    ///
    /// `payloads` may be empty: then only the mark advances. Readers see the effects when this
    /// returns; they need not be durable yet. Should take about a millisecond at most.
    fn apply(&mut self, mark: &[u8], payloads: &[Bytes]) -> Result<Vec<Bytes>, MachineError>;

    /// Says that `payload` will probably be the next batch. The machine may compute its effects
    /// while the log is synced, but must not let anybody see them before [`Machine::apply`].
    fn precompute(&mut self, _payload: &Bytes) {}

    /// A test for payloads that must be the last entry of their batch, because the machine wants
    /// to see its state at exactly that entry.
    fn ends_batch(&self) -> fn(&[u8]) -> bool {
        |_| false
    }

    /// Makes everything applied durable. The log may be purged up to there afterwards.
    fn flush(&mut self) -> Result<(), MachineError>;

    /// Returns [`Machine::flush`] as a job for another thread, so that applying can continue.
    /// `None` if the machine does not support that.
    fn flusher(&mut self) -> Option<Flusher> {
        None
    }

    /// A consistent copy of the state as of now, read lazily while further batches are applied.
    fn write_image(&mut self) -> Result<Box<dyn ImageSource>, MachineError>;

    /// Replaces the whole state by the image's chunks and stores `mark`.
    ///
    /// After an error or a crash in the middle the call is repeated with the same image before
    /// anything else is applied.
    fn read_image(
        &mut self,
        mark: &[u8],
        chunks: &mut dyn Iterator<Item = Result<Bytes, MachineError>>,
    ) -> Result<(), MachineError>;
}

/// The chunks of an image, in order. [`Machine::read_image`] receives the same chunk boundaries.
pub trait ImageSource: Send {
    /// The next chunk, of at most 4 MiB; `None` after the last.
    fn next(&mut self) -> Result<Option<Bytes>, MachineError>;
}
