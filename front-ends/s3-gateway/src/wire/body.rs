//! The body of a request, with a limit on its pauses. It outlives the operation that reads it.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::PollSemaphore;

use super::chunks::ChunkCutter;
use super::stream::Silence;
use crate::limits::DRAINED_BYTES_MAX;
use crate::xml_body::XmlBody;

#[derive(Clone)]
pub(super) struct SharedBody(Arc<Mutex<BodyReader>>);

struct BodyReader {
    incoming: Incoming,
    cutter: Option<ChunkCutter>,
    /// The cutter's output for one piece.
    ready: VecDeque<Bytes>,
    silence: Silence,
    /// Bytes were asked for, so hyper has sent "100 Continue" if the client waits for it.
    has_begun: bool,
    has_failed: bool,
    received_bytes: u64,
    /// `s3s` holds a whole signed chunk in memory, so a body with large ones needs a place.
    places: PollSemaphore,
    place: Option<OwnedSemaphorePermit>,
    xml: Option<XmlBody>,
}

impl BodyReader {
    fn poll_piece(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Option<Bytes>>> {
        self.has_begun |= !self.incoming.is_end_stream();
        let polled = Pin::new(&mut self.incoming).poll_frame(context);
        let frame =
            ready!(self.silence.watch(context, polled.map(|frame| frame.transpose().map_err(io::Error::other))));
        self.has_failed |= frame.is_err();
        let piece = frame?.map(|frame| frame.into_data().unwrap_or_default());
        self.received_bytes += piece.as_ref().map_or(0, |piece| piece.len() as u64);
        Poll::Ready(Ok(piece))
    }
}

impl SharedBody {
    pub fn new(incoming: Incoming, cutter: Option<ChunkCutter>, places: Arc<Semaphore>) -> SharedBody {
        let (ready, silence) = (VecDeque::new(), Silence::default());
        SharedBody(Arc::new(Mutex::new(BodyReader {
            incoming,
            cutter,
            ready,
            silence,
            has_begun: false,
            has_failed: false,
            received_bytes: 0,
            places: PollSemaphore::new(places),
            place: None,
            xml: None,
        })))
    }

    /// From here on, keeps a copy of the bytes that the operation reads.
    pub fn keep_xml(&self) -> XmlBody {
        self.0.lock().xml.get_or_insert_default().clone()
    }

    pub fn received_bytes(&self) -> u64 {
        self.0.lock().received_bytes
    }

    pub fn has_begun(&self) -> bool {
        self.0.lock().has_begun
    }

    /// Skips the rest of the body. False if that is too long, or does not arrive.
    pub async fn drain(&self) -> bool {
        let mut bytes = 0;
        while bytes <= DRAINED_BYTES_MAX && !self.0.lock().has_failed {
            match poll_fn(|context| self.0.lock().poll_piece(context)).await {
                Ok(Some(piece)) => bytes += piece.len(),
                end => return end.is_ok(),
            }
        }
        false
    }
}

impl Body for SharedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let reader = &mut *self.0.lock();
        loop {
            if let Some(piece) = reader.ready.pop_front() {
                return Poll::Ready(Some(Ok(Frame::data(piece))));
            }
            if reader.place.is_none() && reader.cutter.as_ref().is_some_and(|cutter| cutter.has_large_chunk) {
                reader.place = ready!(reader.places.poll_acquire(context));
            }
            let Some(piece) = ready!(reader.poll_piece(context))? else { return Poll::Ready(None) };
            if let Some(xml) = &reader.xml {
                xml.push(&piece);
            }
            match &mut reader.cutter {
                Some(cutter) => cutter.feed(piece, &mut reader.ready).map_err(io::Error::other)?,
                None => return Poll::Ready(Some(Ok(Frame::data(piece)))),
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        let reader = self.0.lock();
        if reader.cutter.is_some() { SizeHint::default() } else { reader.incoming.size_hint() }
    }
}
