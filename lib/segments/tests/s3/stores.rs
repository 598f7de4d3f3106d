//! Tests with stores that are slow, busy, versioned or locked, or need special addressing or TLS.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use futures::TryStreamExt;
use pando_segments::{SegmentError, Store, StoreRetryPolicy};
use pando_types::request::MountInfo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::mock::{self, Mock};
use crate::{KEY, SECRET, Server, config_at, environment, id, keys, segment};

async fn open(url: &str, more: &[(&str, &str)]) -> Result<Store, SegmentError> {
    let keys = [("AWS_ACCESS_KEY_ID", KEY), ("AWS_SECRET_ACCESS_KEY", SECRET)];
    Store::open_in(&config_at(url), environment(&[&keys, more].concat())).await
}

async fn put(url: &str, more: &[(&str, &str)]) -> Result<(), SegmentError> {
    open(url, more).await?.put(id(1), segment(b"abc")).await
}

fn page(content: &str) -> String {
    mock::ok(&format!("<ListBucketResult>{content}</ListBucketResult>"))
}

/// Reads its first 20 MB at 4 MB/s, and writes 20 kB/s.
struct SlowLink(TcpStream, usize);

impl Read for SlowLink {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        self.1 += length;
        if self.1 < 20_000_000 {
            std::thread::sleep(Duration::from_micros(length as u64 / 4));
        }
        Ok(length)
    }
}

impl Write for SlowLink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        std::thread::sleep(Duration::from_millis(50));
        self.0.write(&bytes[..bytes.len().min(1000)])
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn transfers_that_make_progress_outlast_their_deadline() {
    let respond = |head: &str| if head.starts_with("put") { mock::ok("") } else { page(&" ".repeat(100_000)) };
    let bucket = Mock::of_connections(move |stream| mock::exchange(SlowLink(stream, 0), respond));
    let time = Duration::from_secs(3);
    let policy = StoreRetryPolicy {
        tries: 1,
        try_timeout: time,
        page_timeout: time,
        bytes_per_second_min: u64::MAX,
        ..StoreRetryPolicy::REMOTE
    };
    let store = open(&bucket.url(), &[]).await.unwrap().with_retry(policy);
    // The upload must be larger than the socket buffers, which would hide its progress.
    let upload = store.put(id(1), vec![vec![0; 48 << 20].into()]);
    assert_eq!(tokio::join!(upload, store.list().try_collect()), (Ok(()), Ok(Vec::new())));
    assert!(store.slow_progress() > 0);
}

#[tokio::test]
async fn slow_down_does_not_use_up_the_tries() {
    let asked = AtomicU32::new(0);
    let bucket =
        Mock::start(move |_| if asked.fetch_add(1, SeqCst) < 8 { mock::error(503, "SlowDown") } else { mock::ok("") });
    let policy = StoreRetryPolicy { first_pause: Duration::from_millis(1), ..StoreRetryPolicy::REMOTE };
    open(&bucket.url(), &[]).await.unwrap().with_retry(policy).put(id(1), segment(b"abc")).await.unwrap();
}

#[tokio::test]
async fn listing_outlasts_slow_empty_pages_and_resumes_at_a_failed_one() {
    let asked = AtomicU32::new(0);
    let bucket = Mock::start(move |head| {
        std::thread::sleep(Duration::from_millis(100));
        let next = |token| page(&format!("<NextContinuationToken>{token}</NextContinuationToken>"));
        match asked.fetch_add(1, SeqCst) {
            number @ 0..3 => next(number),
            3 => mock::answer(500, ""),
            4 if head.contains("continuation-token=2") => page(
                "<Contents><Key>c1/24/NAME</Key><Size>1</Size><LastModified>2020-01-01T00:00:00Z</LastModified></Contents>"
                    .replace("NAME", &pando_types::SegmentId { session: pando_types::SessionId(0xabc), sequence: 0 }.to_string()).as_str(),
            ),
            _ => next(9),
        }
    });
    let policy = StoreRetryPolicy { try_timeout: Duration::from_millis(50), ..StoreRetryPolicy::REMOTE };
    let store = open(&bucket.url(), &[]).await.unwrap().with_retry(policy);
    assert_eq!(store.list().try_collect::<Vec<_>>().await.unwrap().len(), 1);
    assert!(store.list().try_next().await.unwrap_err().to_string().contains("repeats a page"));
}

#[tokio::test]
async fn check_lists_no_folder_of_segments_and_names_ignored_ranges() {
    let bucket = Mock::start(|head| match head.contains("list-type") && !head.contains("probe") {
        true => mock::error(400, "TooManyDeleteMarkers"),
        false => page(""),
    });
    let message = open(&bucket.url(), &[]).await.unwrap().check().await.unwrap_err().to_string();
    assert!(message.contains("ignores byte ranges"), "{message}");
}

#[tokio::test]
async fn checksum_header_is_sent_only_to_a_store_that_demands_it() {
    let refusals = AtomicU32::new(0);
    let locked = Mock::start(move |head| match head.contains("x-amz-checksum-sha256: ") {
        true => mock::ok(""),
        false if refusals.fetch_add(1, SeqCst) > 0 => mock::error(400, "ToldBefore"),
        false => mock::answer(400, "<Code>InvalidRequest</Code>Content-MD5 OR x-amz-checksum- HTTP header is required"),
    });
    let store = open(&locked.url(), &[]).await.unwrap();
    for n in 0..2 {
        store.put(id(n), segment(b"abc")).await.unwrap();
    }
    let plain = Mock::start(|head| mock::answer(if head.contains("x-amz-checksum") { 400 } else { 200 }, ""));
    put(&plain.url(), &[]).await.unwrap();
}

/// Makes three large uploads. Returns how each request proves its bytes. `respond` gets the number
/// of a request that has a CRC.
async fn proofs(respond: impl Fn(usize) -> String + Send + Sync + 'static) -> Vec<&'static str> {
    let seen = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let proofs = seen.clone();
    let bucket = Mock::start(move |head| {
        let has_crc = head.contains("x-amz-checksum-crc64nvme: ");
        let mut seen = seen.lock();
        seen.push(match (has_crc, head.contains("unsigned-payload")) {
            (true, true) => "crc",
            (true, false) => "both",
            (false, false) => "sha",
            (false, true) => "none",
        });
        if has_crc { respond(seen.len()) } else { mock::ok("") }
    });
    let store = open(&bucket.url(), &[]).await.unwrap().with_distance(false);
    for n in 0..3 {
        store.put(id(n), segment(&crate::bytes(1 << 20))).await.unwrap();
    }
    proofs.lock().clone()
}

#[tokio::test]
async fn large_upload_goes_without_sha_only_while_the_store_returns_its_crc() {
    let returned = || mock::ok("").replacen("\r\n", "\r\nx-amz-checksum-crc64nvme: AAAAAAAAAAA=\r\n", 1);
    assert_eq!(proofs(move |_| returned()).await, ["both", "crc", "crc"]);
    assert_eq!(proofs(|_| mock::ok("")).await, ["both", "sha", "sha"]);
    assert_eq!(proofs(|_| mock::error(501, "NotImplemented")).await, ["both", "sha", "sha", "sha"]);
    for later in [mock::ok(""), mock::error(403, "AccessDenied")] {
        let respond = move |number| if number == 1 { returned() } else { later.clone() };
        assert_eq!(proofs(respond).await, ["both", "crc", "sha", "sha"]);
    }
}

#[test]
fn only_an_upload_with_a_large_sha_needs_a_blocking_thread() {
    let bucket = Mock::start(|_| mock::ok("").replacen("\r\n", "\r\nx-amz-checksum-crc64nvme: AAAAAAAAAAA=\r\n", 1));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build().unwrap();
    let occupy_the_thread = || {
        let (release, is_released) = std::sync::mpsc::channel::<()>();
        runtime.spawn_blocking(move || is_released.recv());
        release
    };
    runtime.block_on(async {
        let store = open(&bucket.url(), &[]).await.unwrap().with_distance(false);
        let upload = |number| store.put(id(number), segment(&crate::bytes(1 << 20)));
        let occupied = occupy_the_thread();
        let mut with_sha = std::pin::pin!(upload(1));
        assert!(tokio::time::timeout(Duration::from_secs(1), &mut with_sha).await.is_err());
        drop(occupied);
        with_sha.await.unwrap();

        let _occupied = occupy_the_thread();
        tokio::time::timeout(Duration::from_secs(60), upload(2)).await.unwrap().unwrap();
    });
}

#[tokio::test]
async fn bucket_goes_into_the_host_name_on_request() {
    let bucket =
        Mock::start(|head| match head.starts_with("put http://grove.localhost:") && !head.contains("/grove/") {
            true => mock::ok(""),
            false => mock::error(403, "SecondLevelDomainForbidden"),
        });
    // The mock is also the proxy, so no name is resolved.
    let (proxy, url) = (bucket.url(), bucket.url().replace("127.0.0.1", "localhost"));
    let variables = [("AWS_PROXY_URL", &*proxy), ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true")];
    let message = put(&url, &variables[..1]).await.unwrap_err().to_string();
    assert!(message.contains("set AWS_VIRTUAL_HOSTED_STYLE_REQUEST=true"), "{message}");
    put(&url, &variables).await.unwrap();
}

/// Answers over TLS, with a self-signed certificate that it leaves in `cert.pem`.
fn https_mock(folder: &std::path::Path, respond: fn(&str) -> String) -> Mock {
    let arguments = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem \
                     -subj /CN=mock -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE";
    let made = Command::new("openssl").args(arguments.split(' ')).current_dir(folder).output();
    assert!(made.expect("openssl is installed").status.success());
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let chain = vec![CertificateDer::from_pem_file(folder.join("cert.pem")).unwrap()];
    let key = PrivateKeyDer::from_pem_file(folder.join("key.pem")).unwrap();
    let builder = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config = Arc::new(builder.with_no_client_auth().with_single_cert(chain, key).unwrap());
    Mock::of_connections(move |stream| {
        mock::exchange(
            rustls::StreamOwned::new(rustls::ServerConnection::new(config.clone()).unwrap(), stream),
            respond,
        )
    })
}

#[tokio::test]
async fn private_ca_is_taken_from_the_bundle_and_named_when_it_is_missing() {
    let folder = tempfile::tempdir().unwrap();
    let bucket = https_mock(folder.path(), |_| mock::ok(""));
    let [cert, config] = ["cert.pem", "config"].map(|name| folder.path().join(name).display().to_string());
    let (url, error) = (bucket.https_url(), put(&bucket.https_url(), &[]).await.unwrap_err());
    assert!(!error.is_transient() && error.to_string().contains("AWS_CA_BUNDLE or SSL_CERT_FILE"), "{error}");
    put(&url, &[("AWS_CA_BUNDLE", &cert)]).await.unwrap();
    std::fs::write(&config, format!("[default]\nca_bundle = {cert}\n")).unwrap();
    put(&url, &[("AWS_CONFIG_FILE", &config)]).await.unwrap();
    for (file, expected) in [(&*config, "holds no certificate"), ("/dev/zero", "cannot be read")] {
        assert!(put(&url, &[("AWS_CA_BUNDLE", file)]).await.unwrap_err().to_string().contains(expected));
    }
}

#[tokio::test]
async fn web_identity_signs_requests_and_its_refusal_shows_no_token() {
    let folder = tempfile::tempdir().unwrap();
    let sts = https_mock(folder.path(), |head| match head.contains("webidentitytoken=good") {
        true => mock::ok(
            "<R><AssumeRoleWithWebIdentityResult><Credentials><SessionToken>t</SessionToken>\
             <SecretAccessKey>s</SecretAccessKey><AccessKeyId>web</AccessKeyId>\
             <Expiration>2999-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleWithWebIdentityResult></R>",
        ),
        false => mock::error(403, "AccessDenied"),
    });
    let bucket = Mock::start(|head| mock::answer(if head.contains("credential=web/") { 200 } else { 403 }, ""));
    let [cert, token] = ["cert.pem", "token"].map(|name| folder.path().join(name).display().to_string());
    let variables = environment(&[
        ("AWS_ENDPOINT_URL_STS", &sts.https_url()),
        ("AWS_CA_BUNDLE", &cert),
        ("AWS_ROLE_ARN", "role"),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", &token),
    ]);
    let store = Store::open_in(&config_at(&bucket.url()), variables).await.unwrap();
    std::fs::write(&token, "hush").unwrap();
    let message = store.delete(id(1)).await.unwrap_err().to_string();
    assert!(message.contains("the web identity: AccessDenied") && !message.contains("hush"), "{message}");
    std::fs::write(&token, "good").unwrap();
    store.delete(id(1)).await.unwrap();
}

#[tokio::test]
async fn bucket_unreachable_at_mount_is_checked_before_first_use() {
    let mut server = Server::start();
    let (object_store, s3_endpoint) = ("s3://grove/prefix".to_owned(), Some(server.endpoint()));
    let info = MountInfo {
        object_store,
        s3_endpoint,
        cluster: "c1".into(),
        server_endpoint: None,
        has_identity: true,
        ..MountInfo::default()
    };
    server.kill();
    let store = Store::connect(&info, keys(KEY, SECRET)).await.unwrap();
    server.restart();
    assert!(matches!(store.put(id(1), segment(b"abc")).await, Err(SegmentError::OtherBucket { .. })));
    assert!(matches!(store.read(id(1), 0..1).await, Err(SegmentError::OtherBucket { .. })));
    server.store(&info.object_store).await.claim(false).await.unwrap();
    store.put(id(1), segment(b"abc")).await.unwrap();
    assert!(server.file(id(1)).starts_with(server.root.path().join("grove/prefix/c1")));
}
