//! The HTTP server behind `--http` and `pando dashboard`: no request bodies, one request per
//! connection.
//!
//! Invariant: connections are bounded in number, size and time. At the limit the oldest connection
//! is closed, so idle connections cannot block a probe.

use std::collections::VecDeque;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;

use crate::limits::{HTTP_CONNECTIONS_MAX, HTTP_HEAD_BYTES_MAX};

/// The default scrape timeout of Prometheus.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after a failed accept. The usual cause is a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Serves until it is dropped.
pub async fn serve<Answer>(listener: TcpListener, answer: impl Fn(Request<()>) -> Answer + Clone + Send + 'static)
where
    Answer: Future<Output = hyper::http::Result<Response<String>>> + Send + 'static,
{
    let mut open: VecDeque<AbortHandle> = VecDeque::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        open.retain(|connection| !connection.is_finished());
        if open.len() >= HTTP_CONNECTIONS_MAX
            && let Some(oldest) = open.pop_front()
        {
            oldest.abort();
        }
        open.push_back(tokio::spawn(serve_connection(stream, answer.clone())).abort_handle());
    }
}

async fn serve_connection<Answer>(stream: TcpStream, answer: impl Fn(Request<()>) -> Answer)
where
    Answer: Future<Output = hyper::http::Result<Response<String>>>,
{
    let service = service_fn(move |request: Request<_>| answer(request.map(drop)));
    let mut builder = http1::Builder::new();
    builder.keep_alive(false).half_close(true).max_buf_size(HTTP_HEAD_BYTES_MAX);
    // A failed request affects only its sender, so it is not logged.
    let _ = tokio::time::timeout(CONNECTION_TIMEOUT, builder.serve_connection(TokioIo::new(stream), service)).await;
}
