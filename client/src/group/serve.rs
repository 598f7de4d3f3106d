//! Answers the other members.
//!
//! Invariants: each request is checked against the present list of members. An asker hears from
//! this member several times a second until it has its answer.

use std::io::{self, ErrorKind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use pando_rpc::Access;
use pando_rpc::member_link::{IncomingLink, MemberLink, MemberListener, TLS_WRITE_BYTES, refusal};
use pando_segments::format::{self, OWNER_BYTES, TAIL_BYTES_MAX};
use pando_types::SegmentId;
use pando_types::cache_group::MemberId;
use pando_types::cache_group::message::{AskedAs, BlockRequest, MemberAnswer, MemberRequest, PieceRange, RetryCause};
use pando_types::limits::{OWNERS_PER_SEGMENT_MAX, SEGMENT_BYTES_MAX};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::flights::{NoBlocks, Obtained};
use super::held::UncheckedBlocks;
use super::held::disk::offset_of;
use super::members::PAUSE_MAX;
use super::peer::IDLE_MAX;
use super::wire::{MemberWire, Patience, WAITING_INTERVAL};
use super::{BUFFER_BYTES_MIN, BUFFER_SHARE, CacheGroup, blocks, connections_max};
use crate::memory::budget::Purpose;

const HELLO_TIME_MAX: Duration = Duration::from_secs(5);
/// The pause after a failed accept, so that the loop does not spin without descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
const OBJECT_BYTES_MAX: u64 = (SEGMENT_BYTES_MAX + OWNERS_PER_SEGMENT_MAX * OWNER_BYTES + TAIL_BYTES_MAX) as u64;

const _: () = assert!(OBJECT_BYTES_MAX <= BUFFER_BYTES_MIN - BUFFER_BYTES_MIN / BUFFER_SHARE, "a copy fits");

impl CacheGroup {
    pub(super) async fn accept_all(self: Arc<Self>, mut listener: MemberListener) {
        let places = Arc::new(Semaphore::new(connections_max()));
        while let Ok(place) = places.clone().acquire_owned().await {
            let Ok((stream, from)) = listener.next().await else {
                sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let group = self.clone();
            self.spawn(async move {
                let _place = place;
                if let Err(error) = group.serve_connection(stream).await
                    && matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidData)
                {
                    let count = group.counters.refusals.fetch_add(1, Relaxed) + 1;
                    if count.is_power_of_two() {
                        tracing::warn!(%from, %error, count, "refused a connection to the cache group");
                    }
                }
            });
        }
    }

    async fn serve_connection(self: &Arc<Self>, stream: IncomingLink) -> io::Result<()> {
        let mut wire = timeout(HELLO_TIME_MAX, Box::pin(self.greet(stream))).await??;
        loop {
            let request = wire.receive_after(2 * IDLE_MAX).await?;
            if !self.members().admits(wire.link.certificate) {
                return Err(refusal("it has left the group, or its certificate is revoked"));
            }
            // Boxed, so that an unused connection takes little memory.
            Box::pin(self.answer(&mut wire, request)).await?;
        }
    }

    async fn greet(&self, stream: IncomingLink) -> io::Result<MemberWire> {
        let link = MemberLink::accept(stream, &self.access).await?;
        let certificate = link.certificate;
        let mut wire = MemberWire { link, patience: Patience::WhileMemoryIsFree(self.budget.clone()) };
        let hello = wire.receive().await?;
        let is_meant =
            matches!(hello, MemberRequest::Hello { scope, to } if scope == self.scope && Some(to) == self.own_id());
        // A new member has the list before the others have heard of it.
        let mut members = self.members.subscribe();
        let listed =
            async { timeout(PAUSE_MAX, members.wait_for(|members| members.admits(certificate))).await.is_ok() };
        if !is_meant || !while_waiting(&mut wire, listed).await? {
            wire.send(&MemberAnswer::Declined, &[]).await?;
            return Err(refusal("it is not a member of this group"));
        }
        wire.send(&MemberAnswer::Done, &[]).await?;
        Ok(wire)
    }

    async fn answer(self: &Arc<Self>, wire: &mut MemberWire, request: MemberRequest) -> io::Result<()> {
        let answer = match request {
            MemberRequest::Read(read) if read.range.is_valid() => return self.answer_read(wire, read).await,
            MemberRequest::Read(_) | MemberRequest::Hello { .. } => return Err(ErrorKind::InvalidData.into()),
            MemberRequest::Warm(piece, options) => match while_waiting(wire, self.warm_own(piece, options)).await? {
                Ok(store_bytes) => MemberAnswer::Warmed { store_bytes },
                Err(cause) => answer_of(cause),
            },
            MemberRequest::KeepCopy { segment, object_bytes, writer } => {
                let is_kept = self.receive_copy(wire, segment, object_bytes.into(), writer).await?;
                if is_kept { MemberAnswer::Done } else { MemberAnswer::Declined }
            }
            MemberRequest::DropCopy(segment) => {
                while_waiting(wire, self.source.drop_copy(segment)).await?;
                MemberAnswer::Done
            }
            MemberRequest::FindStaged(mut segments) => {
                segments.retain(|segment| self.source.is_staged(*segment));
                MemberAnswer::Staged(segments)
            }
        };
        wire.send(&answer, &[]).await
    }

    async fn answer_read(self: &Arc<Self>, wire: &mut MemberWire, request: BlockRequest) -> io::Result<()> {
        if !matches!(request.role, AskedAs::Owner | AskedAs::Second) {
            return self.send_blocks(wire, request).await;
        }
        let relay = self.trees.lock().place(&request);
        if let Some((to, position)) = relay {
            self.counters.redirects.fetch_add(1, Relaxed);
            return wire.send(&MemberAnswer::Redirect { to, position }, &[]).await;
        }
        let sent = self.send_blocks(wire, request).await;
        self.trees.lock().sent(request.range);
        sent
    }

    async fn send_blocks(self: &Arc<Self>, wire: &mut MemberWire, request: BlockRequest) -> io::Result<()> {
        let BlockRequest { range, role, retry, .. } = request;
        // After damage this member checks the piece itself, and drops it if the fault is here.
        let may_send_unchecked = retry != Some(RetryCause::Damage) && role != AskedAs::Stager && !self.is_critical();
        if may_send_unchecked && self.send_unchecked(wire, range).await? {
            return Ok(());
        }
        match while_waiting(wire, self.obtain(range, role)).await? {
            Ok((Obtained { blocks, store_bytes }, _memory)) => {
                self.counters.sent_bytes.fetch_add(blocks.bytes.len() as u64, Relaxed);
                wire.send(&MemberAnswer::Blocks { checks: blocks.checks, store_bytes }, &blocks.bytes).await
            }
            Err(cause) => wire.send(&answer_of(cause), &[]).await,
        }
    }

    /// Leaves the checksums to the reader. Returns false if the blocks must be obtained instead.
    async fn send_unchecked(&self, wire: &mut MemberWire, range: PieceRange) -> io::Result<bool> {
        let is_plain = wire.link.plain().is_some();
        let is_encrypted = matches!(self.access, Access::Tls(_));
        // The bytes before and after their encryption.
        let memory = is_encrypted.then(|| self.budget.try_take(Purpose::Buffer, 2 * TLS_WRITE_BYTES as u64)).flatten();
        if !is_plain && memory.is_none() {
            return Ok(false);
        }
        let Some((held, checks)) = while_waiting(wire, self.held.open(range)).await? else { return Ok(false) };
        let start = offset_of(range.blocks().start);
        let length = blocks::length(range.piece, range.blocks(), checks.segment_bytes) as u64;
        self.counters.sent_bytes.fetch_add(length, Relaxed);
        wire.send(&MemberAnswer::Blocks { checks, store_bytes: 0 }, &[]).await?;
        let sent = match held {
            UncheckedBlocks::File { file, reads } if is_encrypted => {
                wire.copy_file(file, start..start + length, reads).await
            }
            UncheckedBlocks::Pages(pipe) if is_encrypted => wire.copy_pages(pipe).await,
            UncheckedBlocks::File { file, reads } => wire.send_file(file, start..start + length, reads).await,
            UncheckedBlocks::Pages(pipe) => wire.send_pages(pipe).await,
        };
        if let Err(error) = &sent
            && error.raw_os_error() == Some(nix::libc::EIO)
            && let Some(piece) = self.held.find(range)
        {
            self.held.note_failure(&piece, error);
        }
        sent.map(|()| true)
    }

    async fn receive_copy(
        &self,
        wire: &mut MemberWire,
        segment: SegmentId,
        bytes: u64,
        writer: MemberId,
    ) -> io::Result<bool> {
        if bytes > OBJECT_BYTES_MAX || !self.source.takes_copy(bytes) {
            return Ok(false);
        }
        let Ok(memory) = while_waiting(wire, self.take_memory(Purpose::Buffer, bytes)).await? else { return Ok(false) };
        wire.send(&MemberAnswer::Done, &[]).await?;
        let object = wire.receive_bytes(bytes as usize).await?;
        if !is_intact(&object) {
            return Ok(false);
        }
        // A task, so that a broken connection leaves no half of a copy.
        let source = self.source.clone();
        let kept = self.supervisor.spawn("partner-copy", async move {
            let _memory = memory;
            source.keep_copy(segment, object, writer).await
        });
        Ok(while_waiting(wire, kept).await??)
    }
}

fn is_intact(object: &Bytes) -> bool {
    let data = format::decode_unsealed(object).and_then(|checks| format::read_unsealed(object, 0..checks.data_length));
    data.is_ok() && format::owners_of_unsealed(object).is_ok()
}

fn answer_of(cause: NoBlocks) -> MemberAnswer {
    if cause == NoBlocks::StoreFailed { MemberAnswer::StoreFailed } else { MemberAnswer::Declined }
}

/// Tells the asker that `work` goes on.
async fn while_waiting<T>(wire: &mut MemberWire, work: impl Future<Output = T>) -> io::Result<T> {
    let mut work = pin!(work);
    loop {
        match timeout(WAITING_INTERVAL, &mut work).await {
            Ok(result) => return Ok(result),
            Err(_) => wire.send(&MemberAnswer::Waiting, &[]).await?,
        }
    }
}
