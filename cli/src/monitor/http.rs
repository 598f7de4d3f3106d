//! The HTTP server behind `--http`: three read-only paths, one request per connection.
//!
//! Invariant: connections are bounded in number, size and time. At the limit the oldest connection
//! is closed, so idle connections cannot block a probe.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::{ALLOW, CONTENT_TYPE};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;

use super::MonitoredProcess;
use crate::limits::{HTTP_CONNECTIONS_MAX, HTTP_HEAD_BYTES_MAX};

/// The default scrape timeout of Prometheus.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after a failed accept. The usual cause is a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
const PLAIN: &str = "text/plain; charset=utf-8";

/// Serves until it is dropped.
pub(super) async fn serve(listener: TcpListener, process: Arc<MonitoredProcess>) {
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
        open.push_back(tokio::spawn(serve_connection(stream, process.clone())).abort_handle());
    }
}

async fn serve_connection(stream: TcpStream, process: Arc<MonitoredProcess>) {
    let service = service_fn(|request: Request<_>| answer(request.map(drop), process.clone()));
    let mut builder = http1::Builder::new();
    builder.keep_alive(false).half_close(true).max_buf_size(HTTP_HEAD_BYTES_MAX);
    // A failed request affects only its sender, so it is not logged.
    let _ = tokio::time::timeout(CONNECTION_TIMEOUT, builder.serve_connection(TokioIo::new(stream), service)).await;
}

async fn answer(request: Request<()>, process: Arc<MonitoredProcess>) -> hyper::http::Result<Response<String>> {
    let (status, kind, body) = match request.uri().path() {
        _ if ![Method::GET, Method::HEAD].contains(request.method()) => {
            (StatusCode::METHOD_NOT_ALLOWED, PLAIN, "use GET\n".into())
        }
        "/metrics" => (StatusCode::OK, pando_metrics::CONTENT_TYPE, process.metrics().await),
        "/healthz" => (StatusCode::OK, PLAIN, "ok\n".into()),
        "/readyz" => match process.check_ready().await {
            Ok(()) => (StatusCode::OK, PLAIN, "ready\n".into()),
            Err(why) => (StatusCode::SERVICE_UNAVAILABLE, PLAIN, format!("not ready: {why}\n")),
        },
        _ => (StatusCode::NOT_FOUND, PLAIN, "valid paths are /metrics, /healthz and /readyz\n".into()),
    };
    Response::builder().status(status).header(CONTENT_TYPE, kind).header(ALLOW, "GET, HEAD").body(body)
}
