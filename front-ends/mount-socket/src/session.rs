//! Answers the requests of one admitted caller, one at a time.
//!
//! Invariant: a caller that breaks the protocol or stops reading loses only its own connection.

pub(crate) mod requests;

use std::ffi::OsStr;
use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use futures::stream::{self, StreamExt};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use pando_client::Client;
use pando_client::path::{PathClient, ReadableFile, Shortcut};
use pando_types::caller::User;
use pando_types::{FileName, InodeId};
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use tokio::time::timeout;

use self::requests::SocketPeer;
use crate::limits::{ENTRIES_PER_PAGE_MAX, IDLE_TIME_MAX, RANGE_BYTES_MAX, READS_PARALLEL_MAX, WINDOW_BYTES};
use crate::messages::questions::{MountCertificates, MountQuestions, encode_status};
use crate::messages::{self, FileStatus, ListedPage, ListingStart, PathRange, SocketAnswer, SocketRequest, violation};
use crate::window::SharedWindow;

/// A file that was looked up, with the offset and the length of its range.
type PlannedRead = (Shortcut<ReadableFile>, u64, usize);

pub(crate) async fn serve(
    mut peer: SocketPeer,
    client: &Client,
    root: InodeId,
    user: User,
    questions: &dyn MountQuestions,
) -> io::Result<()> {
    let paths = PathClient::new(client, root, user.clone());
    let (mut window, memory) = SharedWindow::new()?;
    send_descriptor(&peer.stream, memory).await?;
    loop {
        match peer.receive().await? {
            SocketRequest::Stat(wanted) => {
                let wanted: Vec<&Path> = wanted.iter().map(|path| as_path(path)).collect();
                let found = paths.stat_batch(&wanted).await;
                let statuses = found.into_iter().map(|found| Some(found?.map(|attr| FileStatus::from(&attr))));
                send(&mut peer, SocketAnswer::Stat(statuses.collect())).await?;
            }
            SocketRequest::List(starts) => send(&mut peer, list(&paths, &starts).await?).await?,
            SocketRequest::Read(ranges) => read(&mut peer, &paths, &ranges, &mut window).await?,
            SocketRequest::Certificates => {
                let is_squashed = peer.user.uid != user.uid;
                let certificates =
                    if is_squashed { MountCertificates::Withheld } else { questions.certificates(&user) };
                send(&mut peer, SocketAnswer::Certificates(certificates)).await?;
            }
            SocketRequest::Status(level) => send(&mut peer, encode_status(&questions.status().await, level)?).await?,
            SocketRequest::Query(request) => {
                questions.query(user, root, request.into_vec(), peer.stream).await;
                return Ok(());
            }
            SocketRequest::Hello(_) | SocketRequest::More => return Err(violation("a request is out of order")),
        }
    }
}

async fn list(paths: &PathClient, starts: &[ListingStart]) -> io::Result<SocketAnswer> {
    let mut parsed = Vec::new();
    for start in starts {
        let after = start.after.as_ref().map(|name| FileName::new(name)).transpose();
        parsed.push((as_path(&start.path), after.map_err(|_| violation("a name is not valid"))?));
    }
    let pages = paths.list_batch(&parsed, ENTRIES_PER_PAGE_MAX).await;
    Ok(SocketAnswer::List(pages.into_iter().map(|page| Some(page?.map(ListedPage::from))).collect()))
}

/// Sends the ranges in order, as many at a time as the window holds.
async fn read(
    peer: &mut SocketPeer,
    paths: &PathClient,
    ranges: &[PathRange],
    window: &mut SharedWindow,
) -> io::Result<()> {
    let wanted = Vec::from_iter(ranges.iter().map(|range| (as_path(&range.path), range.offset, range.length)));
    let (mut round, mut round_bytes) = (Vec::new(), 0);
    for (file, range) in paths.find_ranges(&wanted).await.into_iter().zip(ranges) {
        let length = if let Some(Ok(file)) = &file { file.bytes_in(range.offset, range.length) } else { 0 };
        let (file, length) = if length <= RANGE_BYTES_MAX { (file, length as usize) } else { (None, 0) };
        if round_bytes + length > WINDOW_BYTES {
            send(peer, fill(paths, std::mem::take(&mut round), window).await).await?;
            round_bytes = 0;
            if peer.receive().await? != SocketRequest::More {
                return Err(violation("a read was not finished"));
            }
        }
        round.push((file, range.offset, length));
        round_bytes += length;
    }
    send(peer, fill(paths, round, window).await).await
}

async fn fill(paths: &PathClient, round: Vec<PlannedRead>, window: &mut SharedWindow) -> SocketAnswer {
    let mut reads = Vec::new();
    for (file, offset, length) in round {
        reads.push(async move {
            match file? {
                Ok(file) => paths.read_found(&file, offset, length).await,
                Err(error) => Some(Err(error)),
            }
        });
    }
    let (mut reads, mut lengths, mut at) = (stream::iter(reads).buffered(READS_PARALLEL_MAX), Vec::new(), 0);
    while let Some(read) = reads.next().await {
        if let Some(Ok(bytes)) = &read {
            window.bytes()[at..at + bytes.len()].copy_from_slice(bytes);
            at += bytes.len();
        }
        lengths.push(read.map(|read| read.map(|bytes| bytes.len() as u32)));
    }
    SocketAnswer::Read(lengths)
}

async fn send(peer: &mut SocketPeer, answer: SocketAnswer) -> io::Result<()> {
    timeout(IDLE_TIME_MAX, peer.stream.write_all(&messages::encode(&answer)?)).await?
}

async fn send_descriptor(stream: &UnixStream, descriptor: OwnedFd) -> io::Result<()> {
    let send = || {
        let rights = [ControlMessage::ScmRights(&[descriptor.as_raw_fd()])];
        Ok(sendmsg::<()>(stream.as_raw_fd(), &[IoSlice::new(&[0])], &rights, MsgFlags::MSG_NOSIGNAL, None)?)
    };
    stream.async_io(Interest::WRITABLE, send).await.map(drop)
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}
