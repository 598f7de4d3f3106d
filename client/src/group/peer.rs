//! The connections to one other member, and whether it has failed.
//!
//! Invariant: after a failure, no read waits for that member until a probe has been answered.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use pando_rpc::member_link::{MemberLink, refusal};
use pando_types::cache_group::message::{AskedAs, MemberAnswer, MemberRequest};
use pando_types::cache_group::{MemberId, MemberOffer};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use super::slow_members::MemberRate;
use super::wire::{MemberWire, Patience};
use super::{CacheGroup, blocks};

/// The requests to one member at a time. Each has its own connection.
const REQUESTS_MAX: usize = 64;
/// An unused connection is closed after this time. The listener waits twice as long.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(30);
/// The longest wait for a member that keeps saying that it works on the answer.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(30);
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct GroupPeer {
    pub id: MemberId,
    pub process: u64,
    address: SocketAddr,
    has_failed: AtomicBool,
    heard: Arc<Mutex<Instant>>,
    pub rate: MemberRate,
    requests: Semaphore,
    idle: Mutex<Vec<(MemberWire, Instant, OwnedSemaphorePermit)>>,
}

impl GroupPeer {
    pub fn new(offer: &MemberOffer) -> Arc<GroupPeer> {
        Arc::new(GroupPeer {
            id: offer.id,
            process: offer.process,
            address: offer.address,
            has_failed: AtomicBool::new(false),
            heard: Arc::new(Mutex::new(Instant::now())),
            rate: MemberRate::default(),
            requests: Semaphore::new(REQUESTS_MAX),
            idle: Mutex::default(),
        })
    }

    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Relaxed)
    }

    pub fn close_idle(&self) {
        self.idle.lock().retain(|(_, since, _)| since.elapsed() < IDLE_MAX);
    }
}

impl CacheGroup {
    /// The answer with its bytes, or `None` if the member has failed. `object` is that of a copy.
    pub(super) async fn ask(
        self: &Arc<Self>,
        peer: &Arc<GroupPeer>,
        request: MemberRequest,
        object: &[Bytes],
    ) -> Option<(MemberAnswer, Bytes)> {
        let asked = async {
            let _turn = peer.requests.acquire().await;
            if peer.has_failed() {
                return Err(ErrorKind::NotConnected.into());
            }
            if has_other_source(&request) && peer.rate.is_slow() {
                return Ok((MemberAnswer::Declined, Bytes::new()));
            }
            let idle = peer.idle.lock().pop().map(|(wire, ..)| wire);
            if let Some(wire) = idle.filter(|wire| self.members().admits(wire.link.certificate)) {
                match self.exchange(peer, wire, &request, object).await {
                    // The other end may have closed the connection while it was unused.
                    Err(error) if error.kind() != ErrorKind::TimedOut => {}
                    result => return result,
                }
            }
            self.exchange(peer, Box::pin(self.connect(peer)).await?, &request, object).await
        };
        let answer = timeout(ANSWER_TIME_MAX, Box::pin(asked)).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        answer.inspect_err(|error| self.skip(peer, error)).ok()
    }

    async fn exchange(
        &self,
        peer: &GroupPeer,
        mut wire: MemberWire,
        request: &MemberRequest,
        object: &[Bytes],
    ) -> io::Result<(MemberAnswer, Bytes)> {
        wire.send(request, &[]).await?;
        let mut answer = final_answer(&mut wire).await?;
        let mut bytes = Bytes::new();
        match (request, &answer) {
            (MemberRequest::Read(read), MemberAnswer::Blocks { checks, .. }) => {
                let length = blocks::length(read.range.piece, read.range.blocks(), checks.segment_bytes);
                let Some(received) = self.receive_blocks(peer, &mut wire, request, length).await? else {
                    return Ok((MemberAnswer::Declined, bytes));
                };
                bytes = received;
            }
            (MemberRequest::KeepCopy { .. }, MemberAnswer::Done) => {
                for part in object {
                    wire.send_bytes(&part[..]).await?;
                }
                answer = final_answer(&mut wire).await?;
            }
            _ => {}
        }
        if let Ok(place) = self.idle_connections.clone().try_acquire_owned() {
            peer.idle.lock().push((wire, Instant::now(), place));
        }
        Ok((answer, bytes))
    }

    /// `None` if the member is too slow. The connection is unusable then.
    async fn receive_blocks(
        &self,
        peer: &GroupPeer,
        wire: &mut MemberWire,
        request: &MemberRequest,
        length: usize,
    ) -> io::Result<Option<Bytes>> {
        let transfer = wire.receive_counted(length, &peer.rate.received_bytes);
        if !has_other_source(request) {
            return transfer.await.map(Some);
        }
        let begun = Instant::now();
        let received = peer.rate.watch(&self.reference_rate, transfer, |bytes_per_second| {
            tracing::warn!(address = %peer.address, bytes_per_second, "a slow member of the cache group is left out for a minute");
            self.counters.failures.fetch_add(1, Relaxed);
        });
        Ok(received.await?.inspect(|_| self.note_transfer(length, begun.elapsed())))
    }

    /// Records a transfer from any source, with which slow members are compared.
    pub(crate) fn note_transfer(&self, bytes: usize, time: Duration) {
        self.reference_rate.note(bytes, time);
    }

    async fn connect(&self, peer: &GroupPeer) -> io::Result<MemberWire> {
        let patience = Patience::WhileHeard(peer.heard.clone());
        let link = match &self.network {
            Some(network) => network.connect(peer.address)?,
            None => patience.wait(MemberLink::connect(peer.address, &self.access)).await?,
        };
        if !self.members().admits(link.certificate) {
            return Err(refusal("its certificate is not that of a member"));
        }
        let mut wire = MemberWire { link, patience };
        wire.send(&MemberRequest::Hello { scope: self.scope.clone(), to: peer.id }, &[]).await?;
        let mut answer = wire.receive().await?;
        // A member that declines hangs up, and its socket then has no user.
        if answer != MemberAnswer::Declined {
            wire.link.check_user(&self.access)?;
        }
        if answer == MemberAnswer::Waiting {
            answer = final_answer(&mut wire).await?;
        }
        if answer != MemberAnswer::Done {
            return Err(refusal("it does not know this client as a member"));
        }
        Ok(wire)
    }

    /// Leaves a member out until it answers again.
    pub(super) fn skip(self: &Arc<Self>, peer: &Arc<GroupPeer>, error: &io::Error) {
        if !peer.has_failed.swap(true, Relaxed) {
            tracing::warn!(address = %peer.address, %error, "a member of the cache group is left out until it answers");
            self.counters.failures.fetch_add(1, Relaxed);
            peer.idle.lock().clear();
            self.spawn(self.clone().probe(Arc::downgrade(peer)));
        }
    }

    async fn probe(self: Arc<Self>, peer: Weak<GroupPeer>) {
        loop {
            sleep(PROBE_INTERVAL).await;
            let Some(peer) = peer.upgrade() else { return };
            if matches!(timeout(ANSWER_TIME_MAX, self.connect(&peer)).await, Ok(Ok(_))) {
                tracing::info!(address = %peer.address, "a member of the cache group answers again");
                return peer.has_failed.store(false, Relaxed);
            }
        }
    }
}

fn has_other_source(request: &MemberRequest) -> bool {
    matches!(request, MemberRequest::Read(read) if read.role != AskedAs::Stager)
}

async fn final_answer(wire: &mut MemberWire) -> io::Result<MemberAnswer> {
    loop {
        match wire.receive().await? {
            MemberAnswer::Waiting => {}
            answer => return Ok(answer),
        }
    }
}
