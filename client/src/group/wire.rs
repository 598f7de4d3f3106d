//! Messages and bytes on a connection between two members.
//!
//! A message is its length (u16 LE) and its encoding. Invariant: every read and write ends when the
//! other side makes no progress.

use std::fs::File;
use std::io::{self, ErrorKind, IoSliceMut};
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, Bytes};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use pando_rpc::member_link::{MemberLink, TLS_WRITE_BYTES};
use pando_segments::ReadBuffer;
use pando_types::{Format, codec};
use parking_lot::Mutex;
use rustix::io::ReadWriteFlags;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::held::disk::DiskQueue;
use super::held::memory::PagePipe;
use crate::memory::budget::Budget;

/// A member that shows no progress for this long has failed. A read may meet it twice: itself, and
/// through another member.
pub(super) const STALL_MAX: Duration = Duration::from_millis(800);
/// How often a member says that it still works on an answer.
pub(super) const WAITING_INTERVAL: Duration = Duration::from_millis(100);
/// The longest stall of one connection on a crowded network.
const CONGESTION_MAX: Duration = Duration::from_secs(10);

/// When a stall of more than [`STALL_MAX`] is accepted.
#[derive(Clone)]
pub(super) enum Patience {
    /// While the same member is heard on other connections.
    WhileHeard(Arc<Mutex<Instant>>),
    /// While nobody waits for the memory that the answer takes.
    WhileMemoryIsFree(Arc<Budget>),
}

impl Patience {
    pub async fn wait<T>(&self, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let mut step = pin!(step);
        // Counted in intervals, so that a pause of this process is not held against the other.
        let mut waited = Duration::ZERO;
        while waited < STALL_MAX || (waited < CONGESTION_MAX && self.lasts()) {
            match timeout(WAITING_INTERVAL, &mut step).await {
                Ok(result) => return result,
                Err(_) => waited += WAITING_INTERVAL,
            }
        }
        Err(ErrorKind::TimedOut.into())
    }

    fn lasts(&self) -> bool {
        match self {
            Patience::WhileHeard(heard) => heard.lock().elapsed() < STALL_MAX,
            Patience::WhileMemoryIsFree(budget) => !budget.is_short(),
        }
    }
}

pub(super) struct MemberWire {
    pub link: MemberLink,
    pub patience: Patience,
}

impl MemberWire {
    pub async fn send(&mut self, message: &(impl Serialize + Sync), bytes: &[u8]) -> io::Result<()> {
        let encoded = codec::encode(Format::MemberMessage.only(), message);
        let length = u16::try_from(encoded.len()).expect("the lists in a message are bounded");
        let framed = [&length.to_le_bytes()[..], &encoded].concat();
        self.send_bytes(Buf::chain(&framed[..], bytes)).await
    }

    pub async fn send_bytes(&mut self, mut bytes: impl Buf) -> io::Result<()> {
        while bytes.has_remaining() {
            if self.patience.wait(self.link.stream.write_buf(&mut bytes)).await? == 0 {
                return Err(ErrorKind::WriteZero.into());
            }
        }
        self.patience.wait(self.link.stream.flush()).await
    }

    /// Sends from the page cache without a copy. The connection must be plain.
    pub async fn send_file(&mut self, file: File, mut range: Range<u64>, disk: &DiskQueue) -> io::Result<()> {
        let socket = self.link.plain().expect("the caller has checked that");
        let ends = Arc::new((socket.as_fd().try_clone_to_owned()?, file));
        while !range.is_empty() {
            timeout(CONGESTION_MAX, socket.async_io(Interest::WRITABLE, || require_writable(socket))).await??;
            let ends = ends.clone();
            let Range { mut start, end } = range;
            let send = move || {
                while start < end {
                    let length = (end - start) as usize;
                    match rustix::fs::sendfile(&ends.0, &ends.1, Some(&mut start), length) {
                        Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                        Err(rustix::io::Errno::AGAIN) => break,
                        sent => drop(sent?),
                    }
                }
                Ok(start)
            };
            range.start = disk.run(send).await?;
        }
        Ok(())
    }

    /// Sends from this member's memory without a copy. The connection must be plain.
    pub async fn send_pages(&mut self, mut pipe: PagePipe) -> io::Result<()> {
        let socket = self.link.plain().expect("the caller has checked that");
        while !pipe.is_done() {
            timeout(CONGESTION_MAX, socket.async_io(Interest::WRITABLE, || pipe.send_some(socket.as_fd()))).await??;
        }
        Ok(())
    }

    /// Like [`MemberWire::send_file`], through a buffer that stays in the processor's cache.
    pub async fn copy_file(&mut self, file: File, mut range: Range<u64>, disk: &DiskQueue) -> io::Result<()> {
        let (file, mut buffer) = (Arc::new(file), vec![0; TLS_WRITE_BYTES]);
        while !range.is_empty() {
            let (offset, wanted) = (range.start, TLS_WRITE_BYTES.min((range.end - range.start) as usize));
            let mut target = [IoSliceMut::new(&mut buffer[..wanted])];
            // Only what the page cache lacks needs a thread that may wait.
            let length = match rustix::io::preadv2(&*file, &mut target, offset, ReadWriteFlags::NOWAIT) {
                Ok(length @ 1..) => length,
                _ => {
                    let file = file.clone();
                    let read = move || file.read_exact_at(&mut buffer[..wanted], offset).map(|()| buffer);
                    buffer = disk.run(read).await?;
                    wanted
                }
            };
            self.send_bytes(&buffer[..length]).await?;
            range.start += length as u64;
        }
        Ok(())
    }

    /// Like [`MemberWire::copy_file`], from this member's memory.
    pub async fn copy_pages(&mut self, mut pipe: PagePipe) -> io::Result<()> {
        let mut buffer = vec![0; TLS_WRITE_BYTES];
        while !pipe.is_done() {
            let length = pipe.read_some(&mut buffer)?;
            self.send_bytes(&buffer[..length]).await?;
        }
        Ok(())
    }

    pub async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let length = self.patience.wait(self.link.stream.read_u16_le()).await?;
        self.receive_encoded(length).await
    }

    /// Like [`MemberWire::receive`], for a message that may take this long to begin.
    pub async fn receive_after<T: DeserializeOwned>(&mut self, idle_max: Duration) -> io::Result<T> {
        let length = timeout(idle_max, self.link.stream.read_u16_le()).await??;
        self.receive_encoded(length).await
    }

    async fn receive_encoded<T: DeserializeOwned>(&mut self, length: u16) -> io::Result<T> {
        codec::decode(Format::MemberMessage, &self.receive_bytes(length.into()).await?).map_err(io::Error::other)
    }

    pub async fn receive_bytes(&mut self, length: usize) -> io::Result<Bytes> {
        self.receive_counted(length, &AtomicU64::default()).await
    }

    /// Adds the bytes to `received` as they arrive.
    pub async fn receive_counted(&mut self, length: usize, received: &AtomicU64) -> io::Result<Bytes> {
        let mut buffer = ReadBuffer::new(length);
        while !buffer.is_full() {
            let count = self.patience.wait(buffer.fill_some(&mut self.link.stream)).await?;
            if count == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            received.fetch_add(count as u64, Ordering::Relaxed);
            if let Patience::WhileHeard(heard) = &self.patience {
                *heard.lock() = Instant::now();
            }
        }
        Ok(buffer.into_bytes())
    }
}

/// Asks the kernel, because the runtime does not know that another thread has filled the socket.
fn require_writable(socket: &TcpStream) -> io::Result<()> {
    let ready = poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLOUT)], PollTimeout::ZERO)?;
    if ready == 0 { Err(ErrorKind::WouldBlock.into()) } else { Ok(()) }
}
