//! Opens a file for parsers that block, without counting that as a use of it.

use std::io::{self, Read, Seek, SeekFrom};

use pando_client::{Client, HandleId, OpenMode};
use pando_types::{FsError, InodeId};
use tokio::runtime::Handle;

use crate::connection::unless_gone;
use crate::error::{Result, failed};
use crate::limits::CHECKSUM_PART_BYTES;

pub(crate) struct ClientFile {
    pub size: u64,
    client: Client,
    handle: HandleId,
    runtime: Handle,
    position: u64,
    /// The offset and bytes of the last read. Parsers read a few bytes at a time.
    window: (u64, Vec<u8>),
    /// Tells a failure of the store from a damaged file.
    failure: Option<FsError>,
}

/// The content version, and what `parse` makes of it. `None` if the file is gone.
pub(crate) async fn read<T: Send + 'static>(
    client: &Client,
    inode: InodeId,
    parse: impl FnOnce(ClientFile) -> Result<T> + Send + 'static,
) -> Result<Option<(u64, T)>> {
    let mode = OpenMode { read: true, ..OpenMode::default() };
    let Some(opened) = unless_gone(client.open_unnoted(inode, mode).await)? else { return Ok(None) };
    let file = ClientFile {
        size: opened.attr.size,
        client: client.clone(),
        handle: opened.handle,
        runtime: Handle::current(),
        position: 0,
        window: (0, Vec::new()),
        failure: None,
    };
    let parsed = tokio::task::spawn_blocking(move || parse(file)).await;
    client.release(opened.handle).await;
    Ok(Some((opened.attr.version, parsed.map_err(failed)??)))
}

impl ClientFile {
    /// Fails if a read has failed, so that nothing is concluded from it.
    pub fn check(&mut self) -> Result<()> {
        self.failure.take().map_or(Ok(()), |failure| Err(failure.into()))
    }
}

impl Read for ClientFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.position >= self.size {
            return Ok(0);
        }
        if !(self.window.0..self.window.0 + self.window.1.len() as u64).contains(&self.position) {
            let length = buffer.len().clamp(CHECKSUM_PART_BYTES as usize, 1 << 20);
            match self.runtime.block_on(self.client.read(self.handle, self.position, length)) {
                Ok(bytes) => self.window = (self.position, bytes.to_vec()),
                Err(error) => return Err(io::Error::other(self.failure.insert(error).detail.clone())),
            }
        }
        let count = (&self.window.1[(self.position - self.window.0) as usize..]).read(buffer)?;
        self.position += count as u64;
        Ok(count)
    }
}

impl Seek for ClientFile {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(offset) => self.size.checked_add_signed(offset),
            SeekFrom::Current(offset) => self.position.checked_add_signed(offset),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}
