//! Reads a socket in large pieces below rustls, which asks for one record of 16 KiB at a time.
//!
//! Invariant: a connection has a buffer only while that has unread bytes, so idle ones have none.

use std::cell::Cell;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Eight records, which stay in the processor's cache until they are decrypted.
const BURST_BYTES: usize = 128 << 10;

thread_local! {
    static SPARE_BUFFER: Cell<Option<Box<[u8]>>> = const { Cell::new(None) };
}

/// Passes writes on unchanged.
pub struct BurstReader<S> {
    stream: S,
    burst: Option<Burst>,
}

struct Burst {
    buffer: Box<[u8]>,
    unread: Range<usize>,
}

impl<S> BurstReader<S> {
    /// Wraps a socket.
    pub fn new(stream: S) -> BurstReader<S> {
        BurstReader { stream, burst: None }
    }
}

impl<S: AsyncRead + Unpin> BurstReader<S> {
    fn poll_burst(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Burst>> {
        let mut buffer = SPARE_BUFFER.take().unwrap_or_else(|| vec![0; BURST_BYTES].into());
        let mut target = ReadBuf::new(&mut buffer);
        let polled = Pin::new(&mut self.stream).poll_read(context, &mut target);
        let unread = 0..target.filled().len();
        if let Poll::Ready(Ok(())) = polled {
            return Poll::Ready(Ok(Burst { buffer, unread }));
        }
        SPARE_BUFFER.set(Some(buffer));
        polled.map_ok(|()| unreachable!("a finished read has returned"))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for BurstReader<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        target: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut burst = match self.burst.take() {
            Some(burst) => burst,
            None => ready!(self.poll_burst(context))?,
        };
        let length = burst.unread.len().min(target.remaining());
        target.put_slice(&burst.buffer[burst.unread.start..][..length]);
        burst.unread.start += length;
        if burst.unread.is_empty() {
            SPARE_BUFFER.set(Some(burst.buffer));
        } else {
            self.burst = Some(burst);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for BurstReader<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn readers_on_one_thread_get_their_own_bytes_and_keep_no_buffer() {
        let sent = [7, 251].map(|period| Vec::from_iter((0..300_000).map(|at| (at % period) as u8)));
        let mut readers = [0, 1].map(|number| BurstReader::new(&sent[number][..]));
        let mut piece = [0; 1000];
        for start in (0..300_000).step_by(piece.len()) {
            for (reader, sent) in readers.iter_mut().zip(&sent) {
                reader.read_exact(&mut piece).await.unwrap();
                assert_eq!(piece, sent[start..][..1000]);
                assert!(reader.stream.len() <= 300_000 - BURST_BYTES, "the stream is read ahead");
            }
        }
        assert!(readers.iter().all(|reader| reader.burst.is_none()));
        assert_eq!(readers[0].read(&mut piece).await.unwrap(), 0);
    }
}
