//! Opens connections for the HTTP client: directly, through a proxy, or in a tunnel through one.
//!
//! A [`BurstReader`] lies below TLS, so that a download needs few system calls.

use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::header::USER_AGENT;
use http::{HeaderMap, HeaderValue, Uri};
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::TokioIo;
use pando_tasks::{AddressCache, BurstReader};
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tower::{BoxError, Service, ServiceExt};

use super::Route;
use super::progress::timed_out;
use super::proxies::{Proxies, is_https};
use crate::error::SegmentError;
use crate::store::classify::root_cause;
use crate::store::environment::Environment;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A credential service on this machine either accepts a connection at once, or does not exist.
const DIRECT_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_PROBES: u32 = 3;
/// The kernel closes a connection whose bytes stay unacknowledged for this long.
const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(30);

/// A connection without TLS to the service itself.
pub(super) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {
    /// Whether a proxy reads the requests, which must then have the whole URL.
    fn ends_at_proxy(&self) -> bool {
        false
    }
}

impl Socket for TcpStream {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for BurstReader<S> {}

impl Socket for TokioIo<MaybeHttpsStream<TokioIo<TcpStream>>> {
    fn ends_at_proxy(&self) -> bool {
        true
    }
}

impl Connection for Box<dyn Socket> {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.ends_at_proxy())
    }
}

/// Opens a socket, and starts TLS on it if the URL asks for that.
#[derive(Clone)]
pub(super) struct Connector {
    secured: HttpsConnector<Dialer>,
    proxies: Arc<Proxies>,
    timeout: Duration,
}

impl Connector {
    pub(super) fn new(
        environment: &Environment,
        route: Route,
        tls: ClientConfig,
        user_agent: HeaderValue,
    ) -> Result<Connector, SegmentError> {
        let is_direct = route == Route::Direct;
        let timeout = if is_direct { DIRECT_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };
        let proxies =
            if is_direct { Proxies::default() } else { Proxies::new(environment, &Environment::of_process())? };
        let proxies = Arc::new(proxies);
        let shuffles = !is_direct && environment.flag("AWS_RANDOMIZE_ADDRESSES")? != Some(false);
        let tcp = tcp_connector(CachingResolver { names: AddressCache::default(), shuffles }, timeout);
        // A proxy is spoken to in HTTP/1.1, whatever the service offers.
        let mut tls_to_proxy = tls.clone();
        tls_to_proxy.alpn_protocols.clear();
        let to_proxy = HttpsConnector::from((tcp.clone(), tls_to_proxy));
        let dialer = Dialer { tcp, to_proxy, proxies: proxies.clone(), user_agent };
        let mut secured = HttpsConnector::from((dialer, tls));
        if route == Route::Https {
            secured.enforce_https();
        }
        Ok(Connector { secured, proxies, timeout })
    }

    /// The value of `Proxy-Authorization`, if a proxy reads this request and needs one.
    pub(super) fn proxy_authorization(&self, target: &Uri) -> Option<HeaderValue> {
        if is_https(target) {
            return None;
        }
        // An invalid proxy is reported when the connection is opened.
        self.proxies.choose(target).ok()??.basic_auth().cloned()
    }
}

impl Service<Uri> for Connector {
    type Response = MaybeHttpsStream<TokioIo<Box<dyn Socket>>>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, target: Uri) -> Self::Future {
        let connecting = tokio::time::timeout(self.timeout, self.secured.clone().oneshot(target));
        Box::pin(async move { connecting.await.map_err(|_| timed_out())? })
    }
}

/// Opens a [`Socket`].
#[derive(Clone)]
struct Dialer {
    tcp: HttpConnector<CachingResolver>,
    to_proxy: HttpsConnector<HttpConnector<CachingResolver>>,
    proxies: Arc<Proxies>,
    user_agent: HeaderValue,
}

impl Dialer {
    async fn dial(self, target: Uri) -> Result<Box<dyn Socket>, BoxError> {
        if let Some(proxy) = self.proxies.choose(&target)? {
            let dialed = self.dial_proxy(&proxy, target).await;
            return dialed
                .map_err(|error| format!("through the proxy {}: {}", proxy.uri(), root_cause(&*error)).into());
        }
        let has_tls = is_https(&target);
        let stream = self.tcp.oneshot(target).await?.into_inner();
        Ok(if has_tls { Box::new(BurstReader::new(stream)) } else { Box::new(stream) })
    }

    async fn dial_proxy(self, proxy: &Intercept, target: Uri) -> Result<Box<dyn Socket>, BoxError> {
        if !is_https(&target) {
            let stream = self.to_proxy.oneshot(proxy.uri().clone()).await?;
            return Ok(Box::new(TokioIo::new(stream)));
        }
        let headers = HeaderMap::from_iter([(USER_AGENT, self.user_agent)]);
        let mut tunnel = Tunnel::new(proxy.uri().clone(), self.to_proxy).with_headers(headers);
        if let Some(authorization) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(authorization.clone());
        }
        let stream = tunnel.oneshot(target).await?;
        Ok(Box::new(BurstReader::new(TokioIo::new(stream))))
    }
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<Box<dyn Socket>>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, target: Uri) -> Self::Future {
        let dialer = self.clone();
        Box::pin(async move { dialer.dial(target).await.map(TokioIo::new) })
    }
}

fn tcp_connector(resolver: CachingResolver, timeout: Duration) -> HttpConnector<CachingResolver> {
    let mut tcp = HttpConnector::new_with_resolver(resolver);
    tcp.enforce_http(false);
    // This is divided among a host's addresses, so that a dead one leaves time for the next.
    tcp.set_connect_timeout(Some(timeout));
    tcp.set_nodelay(true);
    tcp.set_keepalive(Some(KEEPALIVE_INTERVAL));
    tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    tcp.set_keepalive_retries(Some(KEEPALIVE_PROBES));
    tcp.set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIMEOUT));
    tcp
}

#[derive(Clone)]
struct CachingResolver {
    names: AddressCache,
    /// Spreads connections over all addresses of a host.
    shuffles: bool,
}

impl Service<Name> for CachingResolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let CachingResolver { names, shuffles } = self.clone();
        Box::pin(async move {
            let mut addresses = names.resolve(&format!("{}:0", name.as_str())).await?;
            if shuffles {
                fastrand::shuffle(&mut addresses);
            }
            Ok(addresses.into_iter())
        })
    }
}
