//! The client against servers and proxies on loopback.

use std::net::SocketAddr;
use std::sync::Arc;

use object_store::PutPayload;
use object_store::client::HttpRequestBody;
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::store::classify::{classify_transport, root_cause};
use crate::store::objects::RequestFailure;

/// The base64 of "user:pass".
const PROXY_LOGIN: &str = "proxy-authorization: basic dxnlcjpwyxnz";

/// A server that sends the same bytes after each request, and also acts as a proxy for `CONNECT`.
struct Server {
    address: SocketAddr,
    /// The heads of the requests, in lower case.
    heads: Arc<Mutex<Vec<String>>>,
}

impl Server {
    async fn start(tls: Option<&Identity>, answer: impl Into<Vec<u8>>) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = Server { address: listener.local_addr().unwrap(), heads: Arc::default() };
        let heads = server.heads.clone();
        let acceptor = tls.map(|identity| identity.acceptor.clone());
        let answer = Arc::new(answer.into());
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let (acceptor, answer, heads) = (acceptor.clone(), answer.clone(), heads.clone());
                tokio::spawn(async move {
                    match acceptor {
                        Some(acceptor) => serve(acceptor.accept(stream).await?, &answer, &heads).await,
                        None => serve(stream, &answer, &heads).await,
                    }
                });
            }
        });
        server
    }

    fn url(&self, scheme: &str) -> String {
        format!("{scheme}://{}/key", self.address)
    }

    fn only_head(&self) -> String {
        let heads = self.heads.lock();
        assert_eq!(heads.len(), 1, "{heads:?}");
        heads[0].clone()
    }
}

async fn serve(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    answer: &[u8],
    heads: &Mutex<Vec<String>>,
) -> std::io::Result<()> {
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await?.to_ascii_lowercase().into());
        }
        heads.lock().push(head.clone());
        if let Some(rest) = head.strip_prefix("connect ") {
            if !head.contains(PROXY_LOGIN) {
                return stream.write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n").await;
            }
            let mut target = TcpStream::connect(rest.split(' ').next().unwrap()).await?;
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
            stream.flush().await?;
            return tokio::io::copy_bidirectional(&mut stream, &mut target).await.map(drop);
        }
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        stream.read_exact(&mut vec![0; length.map_or(0, |digits| digits.parse().unwrap())]).await?;
        stream.write_all(answer).await?;
        stream.flush().await?;
    }
}

/// A self-signed certificate for 127.0.0.1.
struct Identity {
    acceptor: TlsAcceptor,
    pem: String,
    bundle: tempfile::NamedTempFile,
}

impl Identity {
    fn new() -> Identity {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
        let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let config = builder.with_no_client_auth().with_single_cert(vec![made.cert.der().clone()], key);
        let bundle = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&bundle, made.cert.pem()).unwrap();
        Identity { acceptor: Arc::new(config.unwrap()).into(), pem: made.cert.pem(), bundle }
    }

    fn variable(&self) -> (&str, &str) {
        ("AWS_CA_BUNDLE", self.bundle.path().to_str().unwrap())
    }
}

fn ok(body: &[u8]) -> Vec<u8> {
    [format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len()).as_bytes(), body].concat()
}

fn redirect(url: &str) -> String {
    format!("HTTP/1.1 307 Temporary Redirect\r\nLocation: {url}\r\nContent-Length: 0\r\n\r\n")
}

/// Uses no proxy unless `variables` name one, whatever the process's variables say.
fn transport(route: Route, variables: &[(&str, &str)]) -> HttpTransport {
    let mut all = variables.to_vec();
    if !all.iter().any(|(name, _)| *name == "AWS_PROXY_URL") {
        all.extend([("AWS_PROXY_URL", "127.0.0.1:1"), ("AWS_PROXY_EXCLUDES", "127.0.0.1")]);
    }
    HttpTransport::new(&Environment::of(all), &Profile::default(), route).unwrap()
}

async fn get(transport: &HttpTransport, url: &str) -> Result<Vec<u8>, String> {
    let request = Request::get(url).header("authorization", "signature").body(HttpRequestBody::empty()).unwrap();
    let response = transport.call(request).await.map_err(|error| root_cause(&error))?;
    response.into_body().bytes().await.map(Vec::from).map_err(|error| root_cause(&error))
}

#[tokio::test]
async fn large_responses_arrive_whole_over_tls() {
    let identity = Identity::new();
    let body = Vec::from_iter((0..3_000_000).map(|at| (at % 251) as u8));
    let store = Server::start(Some(&identity), ok(&body)).await;
    let client = transport(Route::Https, &[identity.variable()]);
    for _ in 0..3 {
        assert!(get(&client, &store.url("https")).await.unwrap() == body);
    }
}

#[tokio::test]
async fn key_exchange_is_post_quantum_if_the_store_has_that() {
    let identity = Identity::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}/key", listener.local_addr().unwrap());
    let client = transport(Route::Https, &[identity.variable()]);
    let accept = async {
        let stream = identity.acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
        stream.get_ref().1.negotiated_key_exchange_group().unwrap().name()
    };
    let (group, _) = tokio::join!(accept, get(&client, &url));
    assert_eq!(group, rustls::NamedGroup::X25519MLKEM768);
}

#[tokio::test]
async fn only_named_certificates_are_trusted() {
    let (identity, other) = (Identity::new(), Identity::new());
    let store = Server::start(Some(&identity), ok(b"data")).await;
    let url = store.url("https");
    for without_system in ["false", "true"] {
        let system = ("AWS_DISABLE_SYSTEM_CERTIFICATES", without_system);
        let refusal = get(&transport(Route::Https, &[other.variable(), system]), &url).await.unwrap_err();
        assert!(refusal.contains("invalid peer certificate"), "{refusal}");
        assert_eq!(get(&transport(Route::Https, &[identity.variable(), system]), &url).await.unwrap(), b"data");
    }
    let careless = transport(Route::Https, &[("AWS_ALLOW_INVALID_CERTIFICATES", "true")]);
    assert_eq!(get(&careless, &url).await.unwrap(), b"data");
}

#[tokio::test]
async fn https_passes_a_proxy_in_a_tunnel() {
    let (identity, proxy_identity) = (Identity::new(), Identity::new());
    for (scheme, proxy_tls) in [("http", None), ("https", Some(&proxy_identity))] {
        let store = Server::start(Some(&identity), ok(&[7; 500_000])).await;
        let proxy = Server::start(proxy_tls, "").await;
        let proxy_url = format!("{scheme}://user:pass@{}", proxy.address);
        // Both certificates have the same subject, so only their keys tell them apart.
        let proxy_ca = ("AWS_PROXY_CA_CERTIFICATE", proxy_identity.pem.as_str());
        let client = transport(Route::Https, &[identity.variable(), ("AWS_PROXY_URL", &proxy_url), proxy_ca]);
        assert!(get(&client, &store.url("https")).await.unwrap() == [7; 500_000]);
        assert!(proxy.only_head().starts_with(&format!("connect {} ", store.address)));
        assert!(proxy.only_head().contains(PROXY_LOGIN));
        assert!(store.only_head().starts_with("get /key "));
        assert!(!store.only_head().contains("proxy-authorization"));
    }
}

#[tokio::test]
async fn plain_http_is_handed_to_a_proxy_unless_it_is_direct() {
    let store = Server::start(None, ok(b"store")).await;
    let proxy = Server::start(None, ok(b"proxy")).await;
    let proxy_url = format!("user:pass@{}", proxy.address);
    let variables = [("AWS_PROXY_URL", proxy_url.as_str())];
    assert_eq!(get(&transport(Route::Http, &variables), &store.url("http")).await.unwrap(), b"proxy");
    assert!(proxy.only_head().starts_with(&format!("get {} ", store.url("http"))));
    assert!(proxy.only_head().contains(PROXY_LOGIN));
    assert_eq!(get(&transport(Route::Direct, &variables), &store.url("http")).await.unwrap(), b"store");
    assert!(!store.only_head().contains("proxy-authorization"));
}

#[tokio::test]
async fn proxy_that_is_down_is_named_without_its_password() {
    let closed_port = tokio::net::TcpSocket::new_v4().unwrap();
    closed_port.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = closed_port.local_addr().unwrap();
    let client = transport(Route::Http, &[("AWS_PROXY_URL", &format!("user:secret@{address}"))]);
    for scheme in ["http", "https"] {
        let failure = get(&client, &format!("{scheme}://{address}")).await.unwrap_err();
        assert!(failure.starts_with(&format!("through the proxy http://{address}/: ")), "{failure}");
        assert!(!failure.contains("secret"));
    }
}

#[tokio::test]
async fn refused_tunnel_counts_as_refused_credentials() {
    let proxy = Server::start(None, "").await;
    let client = transport(Route::Http, &[("AWS_PROXY_URL", &proxy.address.to_string())]);
    let request = Request::get(proxy.url("https")).body(HttpRequestBody::empty()).unwrap();
    let failure = classify_transport(&client.call(request).await.unwrap_err(), "s3://bucket");
    let RequestFailure::Other(error @ SegmentError::Credentials { .. }) = failure else { panic!("another failure") };
    let message = error.to_string();
    assert!(message.starts_with("the proxy for s3://bucket demands"), "{message}");
    assert!(message.contains("HTTPS_PROXY") && !message.contains("AWS_ACCESS_KEY_ID"), "{message}");
}

#[tokio::test]
async fn redirect_to_another_origin_loses_the_signature() {
    let second = Server::start(None, ok(b"data")).await;
    let first = Server::start(None, redirect(&second.url("http"))).await;
    assert_eq!(get(&transport(Route::Http, &[]), &first.url("http")).await.unwrap(), b"data");
    assert!(first.only_head().contains("authorization: signature"));
    assert!(!second.only_head().contains("authorization"));
}

#[tokio::test]
async fn redirect_never_leaves_https() {
    let identity = Identity::new();
    let plain = Server::start(None, ok(b"data")).await;
    let store = Server::start(Some(&identity), redirect(&plain.url("http"))).await;
    get(&transport(Route::Https, &[identity.variable()]), &store.url("https")).await.unwrap_err();
    assert_eq!(store.heads.lock().len(), 1);
    assert!(plain.heads.lock().is_empty());
}

#[tokio::test]
async fn redirects_in_a_circle_end() {
    let store = Server::start(None, redirect("/key")).await;
    let request = Request::get(store.url("http")).body(HttpRequestBody::empty()).unwrap();
    assert_eq!(transport(Route::Http, &[]).call(request).await.unwrap().status(), 307);
    assert_eq!(store.heads.lock().len(), 1 + REDIRECTS_MAX);
}

#[tokio::test]
async fn upload_reports_progress_and_follows_no_redirect() {
    let store = Server::start(None, redirect("/other")).await;
    let progress = TransferProgress::default();
    let payload = PutPayload::from_iter([vec![1; 200_000].into(), bytes::Bytes::new(), vec![2; 5].into()]);
    let request = Request::put(store.url("http")).extension(progress.clone()).body(payload.into()).unwrap();
    assert_eq!(transport(Route::Http, &[]).call(request).await.unwrap().status(), 307);
    assert!(store.only_head().contains("content-length: 200005\r\n"));
    assert!(progress.take());
}

#[tokio::test]
async fn read_timeout_ends_a_silent_response() {
    for answer in ["", "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf"] {
        let store = Server::start(None, answer).await;
        let client = transport(Route::Http, &[("AWS_READ_TIMEOUT", "100ms")]);
        assert_eq!(get(&client, &store.url("http")).await.unwrap_err(), "operation timed out");
    }
}
