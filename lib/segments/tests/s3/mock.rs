//! HTTP mocks on loopback, and the environment for all tests that involve S3.
//!
//! Invariant: with [`variables`], no request leaves this machine. Every address that has a default
//! is set to a mock, and a mock is the proxy for every host except 127.0.0.1.
// Each of the programs that include this file uses a part of it.
#![allow(dead_code)]

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::thread;

/// Variables that a child process must not inherit. Empty ones count as not set.
const CLEARED: [&str; 14] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_TOKEN",
    "AWS_PROFILE",
    "AWS_DEFAULT_PROFILE",
    "AWS_CA_BUNDLE",
    "AWS_ENDPOINT",
    "AWS_ENDPOINT_URL_S3",
    "AWS_EC2_METADATA_DISABLED",
    "AWS_ROLE_ARN",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    // This variable selects a fixed host outside this machine, so no test may set it.
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
];

/// An environment without credentials in which every service answers 404; `more` overrides it.
pub fn variables(more: &[(&str, &str)]) -> Vec<(String, String)> {
    static NOTHING: LazyLock<Mock> = LazyLock::new(|| Mock::start(|_| answer(404, "")));
    let (url, https_url) = (NOTHING.url(), NOTHING.https_url());
    let set = [
        ("AWS_ENDPOINT_URL", url.as_str()),
        ("AWS_METADATA_ENDPOINT", &url),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &url),
        ("AWS_ENDPOINT_URL_STS", &https_url),
        ("AWS_PROXY_URL", &url),
        ("AWS_PROXY_EXCLUDES", "127.0.0.1"),
        ("AWS_SHARED_CREDENTIALS_FILE", "/dev/null"),
        ("AWS_CONFIG_FILE", "/dev/null"),
        ("AWS_REGION", "us-east-1"),
    ];
    let all = CLEARED.map(|name| (name, "")).into_iter().chain(set).chain(more.iter().copied());
    all.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// A server on loopback; it stops when it is dropped.
pub struct Mock {
    address: SocketAddr,
    stopped: Arc<AtomicBool>,
}

impl Mock {
    /// `respond` gets the head of each request in lower case. An empty response closes the
    /// connection.
    pub fn start(respond: impl Fn(&str) -> String + Send + Sync + 'static) -> Mock {
        Mock::of_connections(move |stream| exchange(stream, &respond))
    }

    /// Serves each connection on a thread of its own.
    pub fn of_connections(serve: impl Fn(TcpStream) -> io::Result<()> + Send + Sync + 'static) -> Mock {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
        let mock = Mock { address: listener.local_addr().expect("it is bound"), stopped: Arc::default() };
        let (serve, stopped) = (Arc::new(serve), mock.stopped.clone());
        thread::spawn(move || {
            for stream in listener.incoming().take_while(|_| !stopped.load(Ordering::SeqCst)).flatten() {
                let serve = serve.clone();
                thread::spawn(move || serve(stream));
            }
        });
        mock
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// The URL of a mock that uses TLS.
    pub fn https_url(&self) -> String {
        format!("https://{}", self.address)
    }
}

impl Drop for Mock {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::SeqCst);
        let _ = TcpStream::connect(self.address);
    }
}

/// Reads one request and answers it.
pub fn exchange(stream: impl Read + Write, respond: impl Fn(&str) -> String) -> io::Result<()> {
    let (mut reader, mut head) = (BufReader::with_capacity(64 << 10, stream), String::new());
    while reader.read_line(&mut head)? > 2 {}
    head.make_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    io::copy(&mut reader.by_ref().take(length.unwrap_or(0)), &mut io::sink())?;
    reader.get_mut().write_all(respond(&head).as_bytes())?;
    reader.get_mut().flush()
}

/// A whole HTTP response.
pub fn answer(status: u16, body: &str) -> String {
    format!(
        "HTTP/1.1 {status} Mock\r\nconnection: close\r\netag: \"1\"\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// A response with status 200.
pub fn ok(body: &str) -> String {
    answer(200, body)
}

/// A response with an error code of S3.
pub fn error(status: u16, code: &str) -> String {
    answer(status, &format!("<Error><Code>{code}</Code></Error>"))
}
