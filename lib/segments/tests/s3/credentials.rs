//! Credentials that are absent, come from a service, or change while the store is in use.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::{Duration, SystemTime};

use pando_segments::{SegmentError, Store};

use crate::mock::{self, Mock};
use crate::{KEY, SECRET, Server, config_at, environment, id, segment};

fn issued(key: &str, valid: Duration) -> String {
    let end = humantime::format_rfc3339_seconds(SystemTime::now() + valid);
    mock::ok(&format!(r#"{{"AccessKeyId":"{key}","SecretAccessKey":"hush","Token":"t","Expiration":"{end}"}}"#))
}

async fn in_container(bucket: &Mock, service: &Mock) -> Store {
    let url = service.url();
    let variables =
        [("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*url), ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "/dev/null")];
    Store::open_in(&config_at(&bucket.url()), environment(&variables)).await.unwrap()
}

fn bucket_for(key: &'static str) -> Mock {
    Mock::start(move |head| match head.contains(&format!("credential={key}/")) {
        true => mock::ok(""),
        false => mock::error(400, "ExpiredToken"),
    })
}

async fn skip_a_minute() {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(60)).await;
    tokio::time::resume();
}

#[tokio::test]
async fn credential_service_error_is_not_reported_as_a_store_error() {
    let bucket = bucket_for("key");
    for (status, expected) in [(404, "status 404"), (403, "status 403"), (200, "not understood")] {
        let service = Mock::start(move |_| mock::answer(status, "\"hush\""));
        let store = in_container(&bucket, &service).await;
        let (read, deleted, checked) = tokio::join!(store.read(id(1), 0..1), store.delete(id(1)), store.check());
        for error in [read.unwrap_err(), deleted.unwrap_err(), checked.unwrap_err()] {
            let SegmentError::NoCredentials { why } = &error else { panic!("{error}") };
            assert!(why.contains(expected) && !why.contains("hush"), "{why}");
        }
    }
}

#[tokio::test]
async fn instance_role_works_with_an_endpoint_and_bypasses_the_proxy() {
    let metadata = Mock::start(|head| match head.contains("security-credentials/role") {
        true => issued("key", Duration::from_secs(3600)),
        false => mock::ok("role"),
    });
    // The bucket is also the proxy, and refuses every request that is not signed.
    let bucket = bucket_for("key");
    let (role, proxy) = (metadata.url(), bucket.url());
    let variables = [("AWS_METADATA_ENDPOINT", &*role), ("AWS_PROXY_URL", &*proxy), ("AWS_PROXY_EXCLUDES", "")];
    let store = Store::open_in(&config_at(&bucket.url()), environment(&variables)).await.unwrap();
    store.put(id(1), segment(b"abc")).await.unwrap();
}

#[tokio::test]
async fn rewritten_profile_is_used_and_a_half_written_one_is_not() {
    let (server, file) = (Server::start(), tempfile::NamedTempFile::new().unwrap());
    let write = |secret: &str| {
        std::fs::write(&file, format!("[default]\naws_access_key_id={KEY}\naws_secret_access_key={secret}")).unwrap();
    };
    write("old");
    let variables = environment(&[("AWS_SHARED_CREDENTIALS_FILE", file.path().to_str().unwrap())]);
    let store = Store::open_in(&server.config("s3://grove"), variables).await.unwrap();
    assert!(matches!(store.put(id(1), segment(b"abc")).await, Err(SegmentError::Credentials { .. })));
    write(SECRET);
    store.put(id(1), segment(b"abc")).await.unwrap();
    write("");
    skip_a_minute().await;
    store.put(id(2), segment(b"abc")).await.unwrap();
}

#[tokio::test]
async fn failed_refresh_keeps_valid_credentials() {
    let asked = Arc::new(AtomicU32::new(0));
    let counter = asked.clone();
    // The first fetch fails once, too.
    let service = Mock::start(move |_| match counter.fetch_add(1, SeqCst) {
        1 => issued("key", Duration::from_secs(240)),
        _ => String::new(),
    });
    let bucket = bucket_for("key");
    let store = in_container(&bucket, &service).await;
    store.put(id(1), segment(b"abc")).await.unwrap();
    // object_store does not ask again within 100 ms of real time.
    std::thread::sleep(Duration::from_millis(150));
    skip_a_minute().await;
    store.put(id(2), segment(b"abc")).await.unwrap();
    assert!(asked.load(SeqCst) > 2, "no refresh was tried");
}

#[tokio::test]
async fn rejected_credentials_are_fetched_again_once_for_all_calls() {
    let asked = Arc::new(AtomicU32::new(0));
    let counter = asked.clone();
    let service =
        Mock::start(move |_| issued(&format!("key{}", counter.fetch_add(1, SeqCst)), Duration::from_secs(3600)));
    let bucket = bucket_for("key1");
    let store = in_container(&bucket, &service).await;
    futures::future::try_join_all((0..8).map(|n| store.put(id(n), segment(b"abc")))).await.unwrap();
    assert_eq!(asked.load(SeqCst), 2);
}
