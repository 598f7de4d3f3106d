//! The bodies of requests and responses, which report their progress.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use object_store::client::{HttpError, HttpErrorKind, HttpRequestBody};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep};

/// An upload reports progress after each piece of this size.
const PIECE_BYTES: usize = 64 << 10;
/// Ends a request that makes progress, but too little to be of use.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3600);

type FrameResult = Option<Result<Frame<Bytes>, HttpError>>;

/// Records when a request has transferred bytes. It is passed in the request's extensions.
#[derive(Debug, Clone)]
pub(in crate::store) struct TransferProgress(Arc<Mutex<Movement>>);

#[derive(Debug)]
struct Movement {
    has_moved: bool,
    is_unsent: bool,
    last: Instant,
    longest_silence: Duration,
}

impl Default for TransferProgress {
    fn default() -> TransferProgress {
        let movement =
            Movement { has_moved: false, is_unsent: false, last: Instant::now(), longest_silence: Duration::ZERO };
        TransferProgress(Arc::new(Mutex::new(movement)))
    }
}

impl TransferProgress {
    /// Whether bytes have moved since the last call.
    pub(in crate::store) fn take(&self) -> bool {
        std::mem::take(&mut self.0.lock().has_moved)
    }

    /// The time since bytes have moved, or since the request began.
    pub(in crate::store) fn silence(&self) -> Duration {
        let movement = self.0.lock();
        if movement.is_unsent { Duration::ZERO } else { movement.last.elapsed() }
    }

    /// The longest silence so far, including the present one.
    pub(in crate::store) fn longest_silence(&self) -> Duration {
        let movement = self.0.lock();
        movement.longest_silence.max(movement.last.elapsed())
    }

    pub(in crate::store) fn into_extensions(self) -> http::Extensions {
        let mut extensions = http::Extensions::new();
        extensions.insert(self);
        extensions
    }

    /// The time until a request is sent, as for its hash, is no silence of the store.
    pub(in crate::store) fn note_unsent(&self) {
        self.0.lock().is_unsent = true;
    }

    pub(super) fn note_sent(&self) {
        let mut movement = self.0.lock();
        movement.is_unsent = false;
        movement.last = Instant::now();
    }

    fn report(&self) {
        let mut movement = self.0.lock();
        let now = Instant::now();
        let longest_silence = movement.longest_silence.max(now - movement.last);
        *movement = Movement { has_moved: true, is_unsent: false, last: now, longest_silence };
    }
}

/// The body of a request.
pub(super) struct RequestBody {
    parts: HttpRequestBody,
    /// The rest of the part that is being sent.
    part: Bytes,
    unsent_bytes: usize,
    progress: TransferProgress,
}

impl Default for RequestBody {
    fn default() -> RequestBody {
        RequestBody::new(HttpRequestBody::empty(), TransferProgress::default())
    }
}

impl RequestBody {
    pub(super) fn new(parts: HttpRequestBody, progress: TransferProgress) -> RequestBody {
        RequestBody { unsent_bytes: parts.content_length(), parts, part: Bytes::new(), progress }
    }

    /// A copy of an unsent body, to follow a redirect with. The data of an object has none.
    pub(super) fn copy_for_redirect(&self) -> Option<RequestBody> {
        let bytes = self.parts.as_bytes()?;
        Some(RequestBody::new(bytes.clone().into(), self.progress.clone()))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<FrameResult> {
        while self.part.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut self.parts).poll_frame(context)?) else {
                return Poll::Ready(None);
            };
            self.part = frame.into_data().expect("object_store sends no trailers");
        }
        let length = self.part.len().min(PIECE_BYTES);
        self.unsent_bytes -= length;
        // A small body always fits into the socket's buffer, and so says nothing about the store.
        if self.parts.as_bytes().is_none() {
            self.progress.report();
        }
        Poll::Ready(Some(Ok(Frame::data(self.part.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.unsent_bytes == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.unsent_bytes as u64)
    }
}

/// The time limits of one request.
#[derive(Debug, Clone, Copy)]
pub(super) struct TimeLimits {
    end: Instant,
    read_timeout: Option<Duration>,
}

impl TimeLimits {
    pub(super) fn from_now(read_timeout: Option<Duration>) -> TimeLimits {
        TimeLimits { end: Instant::now() + REQUEST_TIMEOUT, read_timeout }
    }

    /// When to give up a wait for the store that begins now.
    pub(super) fn next_deadline(&self) -> Instant {
        let read_end = self.read_timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        read_end.map_or(self.end, |read_end| read_end.min(self.end))
    }
}

/// The body of a response.
pub(super) struct ResponseBody {
    frames: Incoming,
    progress: TransferProgress,
    limits: TimeLimits,
    timer: Pin<Box<Sleep>>,
    is_waiting: bool,
}

impl ResponseBody {
    pub(super) fn new(frames: Incoming, progress: TransferProgress, limits: TimeLimits) -> ResponseBody {
        let timer = Box::pin(tokio::time::sleep_until(limits.end));
        ResponseBody { frames, progress, limits, timer, is_waiting: false }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<FrameResult> {
        if let Poll::Ready(frame) = Pin::new(&mut self.frames).poll_frame(context) {
            if let Some(Ok(_)) = frame {
                self.progress.report();
            }
            self.is_waiting = false;
            return Poll::Ready(frame.map(|frame| frame.map_err(retryable)));
        }
        // The time that the caller takes between two frames does not count against the store.
        if !self.is_waiting && self.limits.read_timeout.is_some() {
            let deadline = self.limits.next_deadline();
            self.timer.as_mut().reset(deadline);
        }
        self.is_waiting = true;
        ready!(self.timer.as_mut().poll(context));
        Poll::Ready(Some(Err(retryable(timed_out()))))
    }

    fn is_end_stream(&self) -> bool {
        self.frames.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.frames.size_hint()
    }
}

pub(super) fn timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "operation timed out")
}

/// An error after which object_store may send the request again.
pub(super) fn retryable(error: impl std::error::Error + Send + Sync + 'static) -> HttpError {
    HttpError::new(HttpErrorKind::Request, error)
}
