//! Starts and stops a gateway: its listener, its connections, and its periodic work.
//!
//! Invariant: a request runs in a task of its own, so that a lost connection does not stop it
//! between two steps.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use pando_client::user_view::UserView;
use pando_metrics::{GATEWAY, Page};
use pando_tasks::WorkerKind;
use pando_types::caller::User;
use pando_types::{Errno, FsError};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::access::{AccessKeys, PROBE_KEY};
use crate::config::GatewayConfig;
use crate::error::GatewayError;
use crate::limits::{
    CONNECTION_BUFFER_BYTES_MAX, CONNECTIONS_MAX, SESSION_IDLE_MAX, SILENCE_MAX, STOP_TIME_MAX, SWEEP_INTERVAL_MAX,
};
use crate::wire::https::HttpsCertificate;
use crate::wire::stream::WatchedStream;
use crate::wire::{Responder, failure};

/// The pause after a failed `accept`, which usually lacks a file descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Aborted requests end at once, but their connections may have clients that do not read.
const ABORT_TIME_MAX: Duration = Duration::from_secs(1);
/// A new connection waits this long for each old one that is asked to make room.
const CROWDED_PAUSE: Duration = Duration::from_millis(5);

/// A running gateway.
pub struct Gateway {
    url: String,
    keys: Arc<AccessKeys>,
    tasks: GatewayTasks,
}

#[derive(Clone, Default)]
struct GatewayTasks {
    stop: CancellationToken,
    /// Ends the requests that have outlasted a stop, so that their drafts are removed.
    abort: CancellationToken,
    /// Connections and requests.
    serving: TaskTracker,
    /// The work that follows requests, like closing files and sessions.
    closing: TaskTracker,
    /// Asks the oldest connection to end after its current request.
    crowded: Arc<Notify>,
}

/// Answers the probes and scrapes of a gateway's process.
#[derive(Clone)]
pub struct GatewayProbe(Arc<AccessKeys>);

impl GatewayProbe {
    pub fn add_metrics(&self, page: &mut Page) {
        GATEWAY.add_to(page);
        page.client_certificate(self.0.config.client.tls.as_ref().and_then(|tls| tls.valid_until()));
    }

    /// Fails with the reason why the gateway cannot serve.
    pub fn check_ready(&self) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(self.0.check_ready())
    }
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
        let service_keys = keys.clone();
        let new_service = move |url_headers| crate::api::service(service_keys.clone(), url_headers);
        let responder = Arc::new(Responder::new(Box::new(new_service), config.clone())?);
        let gateway = Gateway { url, keys: keys.clone(), tasks: tasks.clone() };
        // A gateway's certificate sees the root only once a key without a tenant exists.
        if let Ok(None) = keys.connect(&(None, config.root.clone()), User::ROOT).await {
            gateway.stop().await;
            return Err(GatewayError::NoRoot(config.root.clone()));
        }
        let accepting = keys.supervisor().guard("listener", tasks.clone().accept(listener, certificate, responder));
        tasks.serving.spawn(tasks.stop.clone().run_until_cancelled_owned(accepting));
        tasks.serving.spawn(tasks.stop.clone().run_until_cancelled_owned(maintain(keys)));
        Ok(gateway)
    }

    /// The endpoint for clients, like `http://127.0.0.1:9000`.
    pub fn url(&self) -> &str {
        &self.url
    }

    pub fn probe(&self) -> GatewayProbe {
        GatewayProbe(self.keys.clone())
    }

    /// Lets running requests finish for a while, and ends the sessions.
    pub async fn stop(self) {
        let GatewayTasks { stop, abort, serving, closing, .. } = self.tasks;
        stop.cancel();
        serving.close();
        if timeout(STOP_TIME_MAX, serving.wait()).await.is_err() {
            abort.cancel();
            timeout(ABORT_TIME_MAX, serving.wait()).await.ok();
        }
        self.keys.close().await;
        closing.close();
        timeout(STOP_TIME_MAX, closing.wait()).await.ok();
    }
}

/// The connection on which keys are looked up.
async fn connect(config: &GatewayConfig) -> Result<UserView, GatewayError> {
    let cluster =
        UserView::connect(&config.meta, &config.client, None, User::ROOT).await.map_err(GatewayError::Cluster)?;
    match cluster.find_access_key(PROBE_KEY).await {
        Err(error) if matches!(error.errno, Errno::EACCES | Errno::EPERM) && config.client.tls.is_some() => {
            Err(GatewayError::NotGateway)
        }
        Err(error) if error.errno != Errno::ENOENT => Err(GatewayError::Cluster(error)),
        _ => Ok(cluster),
    }
}

async fn maintain(keys: Arc<AccessKeys>) {
    let forget = async {
        let worker = keys.supervisor().worker(WorkerKind::IdleSessions);
        loop {
            worker.pause(SESSION_IDLE_MAX).await;
            worker.infallible_round(keys.release_idle()).await;
        }
    };
    let sweep = async {
        let worker = keys.supervisor().worker(WorkerKind::AbandonedUploads);
        loop {
            worker.round(keys.sweep()).await;
            worker.pause((keys.config.upload_expiry / 2).min(SWEEP_INTERVAL_MAX)).await;
        }
    };
    tokio::join!(forget, sweep);
}

impl GatewayTasks {
    async fn accept(self, listener: TcpListener, mut certificate: Option<HttpsCertificate>, responder: Arc<Responder>) {
        let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            let (stream, client) = match listener.accept().await {
                Ok((stream, client)) => (WatchedStream::new(stream), client),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept an S3 connection");
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let place = self.take_place(&places).await;
            let (tasks, responder) = (self.clone(), responder.clone());
            let acceptor = certificate.as_mut().map(HttpsCertificate::acceptor);
            self.serving.spawn(async move {
                let _place = place;
                let Some(acceptor) = acceptor else { return tasks.serve(stream, client, responder).await };
                if let Some(Ok(Ok(stream))) =
                    tasks.stop.run_until_cancelled(timeout(SILENCE_MAX, acceptor.accept(stream))).await
                {
                    tasks.serve(stream, client, responder).await;
                }
            });
        }
    }

    /// If all places are taken, asks one connection after another to end. An idle one does at once.
    async fn take_place(&self, places: &Arc<Semaphore>) -> OwnedSemaphorePermit {
        loop {
            if places.available_permits() == 0 {
                self.crowded.notify_one();
            }
            if let Ok(place) = timeout(CROWDED_PAUSE, places.clone().acquire_owned()).await {
                return place.expect("the semaphore is never closed");
            }
        }
    }

    async fn serve(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        client: SocketAddr,
        responder: Arc<Responder>,
    ) {
        let serving = self.serving.clone();
        let abort = self.abort.clone();
        let service = hyper::service::service_fn(move |request| {
            let responder = responder.clone();
            // Boxed, because each wrapper would copy the large future.
            let answer = Box::pin(async move { responder.respond(request, client).await });
            let task = serving.spawn(abort.clone().run_until_cancelled_owned(answer));
            async move { Ok::<_, Infallible>(task.await.ok().flatten().unwrap_or_else(failure)) }
        });
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(SILENCE_MAX).max_buf_size(CONNECTION_BUFFER_BYTES_MAX);
        let mut connection = std::pin::pin!(builder.half_close(true).serve_connection(TokioIo::new(stream), service));
        tokio::select! {
            _ = connection.as_mut() => return,
            () = self.stop.cancelled() => {}
            () = self.crowded.notified() => {}
        }
        connection.as_mut().graceful_shutdown();
        connection.await.ok();
    }
}
