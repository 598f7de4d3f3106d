//! Starts and stops a gateway: its listener, its connections, and its periodic work.
//!
//! Invariant: a request runs in a task of its own, so that a lost connection does not stop it
//! between two steps.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use pando_client::{Meta, Pool};
use pando_types::Errno;
use pando_types::access_key::AccessKeyId;
use pando_types::caller::User;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::access::AccessKeys;
use crate::config::GatewayConfig;
use crate::error::GatewayError;
use crate::limits::{CONNECTION_BUFFER_BYTES_MAX, CONNECTIONS_MAX, SILENCE_MAX, STOP_TIME_MAX, SWEEP_INTERVAL_MAX};
use crate::wire::https::HttpsCertificate;
use crate::wire::stream::WatchedStream;
use crate::wire::{Responder, failure};

/// The pause after a failed `accept`, which usually lacks a file descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A running gateway.
pub struct Gateway {
    url: String,
    keys: Arc<AccessKeys>,
    tasks: GatewayTasks,
}

#[derive(Clone, Default)]
struct GatewayTasks {
    stop: CancellationToken,
    /// Connections and requests.
    serving: TaskTracker,
    /// The work that follows requests, like closing files and sessions.
    closing: TaskTracker,
}

impl Gateway {
    /// Returns when the gateway accepts requests.
    pub fn start(config: GatewayConfig) -> BoxFuture<'static, Result<Gateway, GatewayError>> {
        // Boxed, so that the serving loop is compiled here, and not with the caller's settings.
        Box::pin(Gateway::listen(config))
    }

    async fn listen(config: GatewayConfig) -> Result<Gateway, GatewayError> {
        let (config, tasks) = (Arc::new(config), GatewayTasks::default());
        let certificate = config.https.clone().map(HttpsCertificate::read).transpose()?;
        let cannot_listen = |error| GatewayError::Listen(config.listen.clone(), error);
        let addresses: Vec<_> = tokio::net::lookup_host(&config.listen).await.map_err(cannot_listen)?.collect();
        if certificate.is_none() && !config.allow_remote && addresses.iter().any(|address| !address.ip().is_loopback())
        {
            return Err(GatewayError::NotLoopback(config.listen.clone()));
        }
        let listener = TcpListener::bind(&addresses[..]).await.map_err(cannot_listen)?;
        let scheme = if certificate.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", listener.local_addr().map_err(cannot_listen)?);
        let keys = Arc::new(AccessKeys::new(config.clone(), connect(&config).await?, tasks.closing.clone()));
        let gateway = Gateway { url, keys: keys.clone(), tasks: tasks.clone() };
        // A gateway's certificate sees the root only once a key without a tenant exists.
        if let Ok(None) = keys.connect(&(None, config.root.clone()), User::ROOT).await {
            gateway.stop().await;
            return Err(GatewayError::NoRoot(config.root.clone()));
        }
        let responder = Arc::new(Responder { service: crate::api::service(keys.clone()), config });
        tasks.serving.spawn(tasks.stop.clone().run_until_cancelled_owned(tasks.clone().accept(
            listener,
            certificate,
            responder,
        )));
        tasks.serving.spawn(tasks.stop.clone().run_until_cancelled_owned(maintain(keys)));
        Ok(gateway)
    }

    /// The endpoint for clients, like `http://127.0.0.1:9000`.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Lets running requests finish for a while, and ends the sessions.
    pub async fn stop(self) {
        let GatewayTasks { stop, serving, closing } = self.tasks;
        stop.cancel();
        serving.close();
        timeout(STOP_TIME_MAX, serving.wait()).await.ok();
        self.keys.close().await;
        closing.close();
        timeout(STOP_TIME_MAX, closing.wait()).await.ok();
    }
}

/// The connection on which keys are looked up.
async fn connect(config: &GatewayConfig) -> Result<Meta, GatewayError> {
    let pool = config.client.local.clone().map_or_else(Pool::new, Pool::with_local).with_tls(config.client.tls.clone());
    let meta = Meta::connect_by(pool, &config.meta, config.client.retry).await.map_err(GatewayError::Cluster)?;
    match meta.find_access_key(AccessKeyId([b'0'; 20])).await {
        Err(error) if matches!(error.errno, Errno::EACCES | Errno::EPERM) && config.client.tls.is_some() => {
            Err(GatewayError::NotGateway)
        }
        Err(error) if error.errno != Errno::ENOENT => Err(GatewayError::Cluster(error)),
        _ => Ok(meta),
    }
}

async fn maintain(keys: Arc<AccessKeys>) {
    let forget = async {
        loop {
            sleep(SILENCE_MAX).await;
            keys.forget_idle();
        }
    };
    let sweep = async {
        loop {
            keys.sweep().await;
            sleep((keys.config.upload_expiry / 2).min(SWEEP_INTERVAL_MAX)).await;
        }
    };
    tokio::join!(forget, sweep);
}

impl GatewayTasks {
    async fn accept(self, listener: TcpListener, mut certificate: Option<HttpsCertificate>, responder: Arc<Responder>) {
        let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        while let Ok(place) = places.clone().acquire_owned().await {
            let stream = match listener.accept().await {
                Ok((stream, _)) => WatchedStream::new(stream),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept an S3 connection");
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let (tasks, responder) = (self.clone(), responder.clone());
            let acceptor = certificate.as_mut().map(HttpsCertificate::acceptor);
            self.serving.spawn(async move {
                let _place = place;
                let Some(acceptor) = acceptor else { return tasks.serve(stream, responder).await };
                if let Some(Ok(Ok(stream))) =
                    tasks.stop.run_until_cancelled(timeout(SILENCE_MAX, acceptor.accept(stream))).await
                {
                    tasks.serve(stream, responder).await;
                }
            });
        }
    }

    async fn serve(&self, stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static, responder: Arc<Responder>) {
        let serving = self.serving.clone();
        let service = hyper::service::service_fn(move |request| {
            let responder = responder.clone();
            let task = serving.spawn(async move { responder.respond(request).await });
            async move { Ok::<_, Infallible>(task.await.unwrap_or_else(|_| failure())) }
        });
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(SILENCE_MAX).max_buf_size(CONNECTION_BUFFER_BYTES_MAX);
        let mut connection = std::pin::pin!(builder.half_close(true).serve_connection(TokioIo::new(stream), service));
        if self.stop.run_until_cancelled(connection.as_mut()).await.is_none() {
            connection.as_mut().graceful_shutdown();
            connection.await.ok();
        }
    }
}
