//! Tests of handlers that are cancelled, as happens when their connection closes.

use futures::poll;
use pando_rpc::Handler;
use pando_types::FeatureLevel;
use pando_types::caller::Caller;
use pando_types::request::{ApplyChange, ListSnapshots, Response};

use super::*;

pub(super) async fn eventually(what: &str, holds: impl AsyncFn() -> bool) {
    let begun = Instant::now();
    while !holds().await {
        assert!(begun.elapsed() < Duration::from_secs(60), "timed out waiting for: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Begins a change, lets the proposer run, and drops the handler before it is polled again.
async fn begin_and_drop(server: &MetadataServer, client: &Client, command: Command) {
    let (cluster, generation) = (ClusterTag::UNKNOWN, Generation::FIRST);
    let request = ApplyChange::first_try(client.envelope(command));
    let message = RequestMessage {
        forwarding: None,
        level: FeatureLevel::FIRST,
        cluster,
        epoch: client.epoch,
        generation,
        session: client.session,
        user: None,
        request: request.into(),
        incarnation: Default::default(),
    };
    let mut handler = Box::pin(server.storage.service.handle(Caller::of_session(client.session), message));
    assert!(poll!(&mut handler).is_pending());
    tokio::task::yield_now().await;
}

/// Attaches the client as one that polls for recalls and wants leases.
async fn attach(leader: &crate::leader::Leader, client: &Client) {
    let listener = Listener { keeps: true, ..Listener::default() };
    let attachment = leader.poll_recalls(client.session, listener, &[]).await.unwrap().attachment;
    let _ = poll!(Box::pin(leader.poll_recalls(client.session, Listener { attachment, ..listener }, &[])));
}

#[tokio::test]
async fn directory_is_not_leased_while_a_dropped_change_may_take_effect() {
    let root = tempfile::tempdir().unwrap();
    let (server, writer) = start(root.path(), LONG_TTL).await;
    writer.make(create(InodeId::ROOT, "old", NewNode::File)).await;
    let reader = Client::connect(server.address().to_string()).await;
    let node = server.storage.service.node().unwrap();
    let leader = node.leader(ShardId(0)).unwrap();
    let is_leased = || !node.grant_leases(reader.session, [InodeId::ROOT].into_iter()).is_empty();

    attach(&leader, &reader).await;
    begin_and_drop(&server, &writer, unlink(InodeId::ROOT, "old", None)).await;
    assert!(!is_leased(), "the reader would keep a name that is about to go");
    eventually("leases are given again", async || {
        attach(&leader, &reader).await;
        is_leased()
    })
    .await;
    assert_eq!(reader.lookup(InodeId::ROOT, "old").await, Err(Errno::ENOENT));
    drop((leader, node));
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn snapshot_request_runs_to_its_end_without_its_connection() {
    let root = tempfile::tempdir().unwrap();
    let (server, client) = start(root.path(), LONG_TTL).await;
    let node = server.storage.service.node().unwrap();
    let another = node.cluster.snapshot_lock.lock().await;
    begin_and_drop(&server, &client, Command::CreateSnapshot { directory: InodeId::ROOT, name: name("s") }).await;
    drop(another);
    eventually("the snapshot is made", async || {
        matches!(client.ask(ListSnapshots { of: Vec::new() }).await, Ok(Response::Snapshots(all)) if all.len() == 1)
    })
    .await;
    drop(node);
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn request_that_outlasts_a_shutdown_adds_no_second_owner_of_slots() {
    let root = tempfile::tempdir().unwrap();
    let (server, _) = start(root.path(), LONG_TTL).await;
    let node = server.storage.service.node().unwrap();
    let slots = node.leading_replica(ShardId(0)).unwrap().summary().slots.clone();
    node.shutdown().await.unwrap();
    assert!(node.add_replica(ShardId(1), slots, None).await.is_err());
    assert!(!node.host.recorded().unwrap().contains(&ShardId(1)));
}
