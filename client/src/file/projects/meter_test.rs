//! Tests of a meter in virtual time, against a server with one limit.

use futures::future::{BoxFuture, pending};
use pando_tasks::Supervisor;
use pando_types::request::Content;
use pando_types::{FsError, InodeId, SegmentId, ShardId};

use super::*;
use crate::file::Committed;
use crate::file::metadata::OutgoingCommit;
use crate::file::receipt::{CommitReceipt, FileFate};
use crate::segments::metadata::SegmentMetadata;

const MB: u64 = 1_000_000;

#[derive(Default)]
struct Server(Mutex<ServerState>);

#[derive(Default)]
struct ServerState {
    limit: Option<u64>,
    is_down: bool,
    paid_until: Option<Instant>,
    requests: u32,
    used: u64,
}

impl SegmentMetadata for Server {
    fn supervisor(&self) -> Supervisor {
        Supervisor::default()
    }
}

impl Metadata for Server {
    fn take_bandwidth(&self, request: TakeBandwidth) -> BoxFuture<'_, Result<BandwidthGrant, FsError>> {
        let (mut state, now) = (self.0.lock(), Instant::now());
        if state.is_down {
            return Box::pin(pending());
        }
        (state.requests, state.used) = (state.requests + 1, state.used + request.used.bytes);
        let grant = state.limit.map_or_else(BandwidthGrant::default, |rate| {
            let (bytes, from) = (request.wanted.min(rate / 4), state.paid_until.unwrap_or(now).max(now));
            state.paid_until = Some(from + Duration::from_secs_f64(bytes as f64 / rate as f64));
            BandwidthGrant { share: Some(rate), bytes, after_us: (from - now).as_micros() as u64 }
        });
        Box::pin(async move { Ok(grant) })
    }

    fn content(&self, _: InodeId, _: u64) -> BoxFuture<'_, Result<Content, FsError>> {
        unreachable!()
    }

    fn commit(&self, _: OutgoingCommit) -> BoxFuture<'_, Committed> {
        unreachable!()
    }

    fn commit_fate(&self, _: InodeId, _: CommitReceipt) -> BoxFuture<'_, Result<FileFate, FsError>> {
        unreachable!()
    }

    fn session(&self) -> Option<pando_types::SessionId> {
        unreachable!()
    }

    fn release_orphans(&self, _: Vec<InodeId>) -> BoxFuture<'_, Result<(), FsError>> {
        unreachable!()
    }

    fn segment_id(&self, _: InodeId) -> BoxFuture<'_, Result<SegmentId, FsError>> {
        unreachable!()
    }

    fn shard(&self, _: InodeId) -> ShardId {
        unreachable!()
    }
}

fn limited(rate: u64) -> (Server, Meter) {
    let state = ServerState { limit: Some(rate), ..ServerState::default() };
    (Server(Mutex::new(state)), Meter::new(ProjectId(2), Direction::Write))
}

/// The bytes that transfers of one size get in ten seconds. Each transfer takes a millisecond.
async fn ten_seconds((server, meter): &(Server, Meter), bytes: u64) -> u64 {
    let mut sum = 0;
    let transfers = async {
        loop {
            meter.pay(server, bytes).await;
            sum += bytes;
            sleep(Duration::from_millis(1)).await;
        }
    };
    let _ = timeout(Duration::from_secs(10), transfers).await;
    sum
}

#[tokio::test(start_paused = true)]
async fn small_and_large_transfers_get_the_limit_with_few_requests() {
    for bytes in [256 << 10, 16 << 20] {
        let pair = limited(100 * MB);
        let sum = ten_seconds(&pair, bytes).await;
        assert!(sum.abs_diff(1000 * MB) <= 50 * MB, "{sum}");
        pair.1.report(&pair.0).await;
        let state = pair.0.0.lock();
        assert!(state.requests < 70 && state.used == sum, "{} requests, {} bytes", state.requests, state.used);
        assert_eq!(pair.1.waiting_bytes(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn bytes_flow_at_the_last_share_while_no_server_answers() {
    let pair = limited(10 * MB);
    ten_seconds(&pair, MB).await;
    pair.0.0.lock().is_down = true;
    let sum = ten_seconds(&pair, MB).await;
    assert!((85 * MB..=105 * MB).contains(&sum), "{sum}");
}

#[tokio::test(start_paused = true)]
async fn lowered_limit_ends_old_credit_and_removed_limit_ends_a_wait() {
    let pair = limited(1000 * MB);
    ten_seconds(&pair, MB).await;
    pair.0.0.lock().limit = Some(1000);
    sleep(Duration::from_secs(2)).await;
    assert!(ten_seconds(&pair, 100).await <= 11_000);
    let remove = async {
        sleep(Duration::from_secs(1)).await;
        pair.0.0.lock().limit = None;
    };
    let (paid, ()) = tokio::join!(timeout(Duration::from_secs(3), pair.1.pay(&pair.0, 1000 * MB)), remove);
    assert!(paid.is_ok());
}
