//! The HTTP client below object_store: trusted certificates, proxies, and progress of transfers.
//!
//! object_store's own client reports no progress of an upload, and cannot bypass a proxy.
//! Not here: deadlines and retries ([`super::objects`]).

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{TryStreamExt, stream};
use http_body_util::BodyExt;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use pando_tasks::AddressCache;
use pando_types::input;
use pando_types::limits::CA_BUNDLE_BYTES_MAX;
use parking_lot::Mutex;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Body, Certificate, Client, ClientBuilder, NoProxy, Proxy, Url};
use tokio::time::Instant;

use super::classify::root_cause;
use super::environment::{Environment, Profile, bad_setting};
use crate::error::SegmentError;

/// An upload reports progress after each piece of this size.
const PIECE_BYTES: usize = 64 << 10;
/// Ends a request that makes progress, but too little to be of use.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3600);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A credential service on this machine either accepts a connection at once, or does not exist.
const DIRECT_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// How a service is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    /// By HTTPS only.
    Https,
    /// Also by plain HTTP.
    Http,
    /// Also by plain HTTP, and never through a proxy.
    Direct,
}

/// Records when a request has transferred bytes. It is passed in the request's extensions.
#[derive(Debug, Clone)]
pub(super) struct TransferProgress(Arc<Mutex<Movement>>);

#[derive(Debug)]
struct Movement {
    has_moved: bool,
    last: Instant,
    longest_silence: Duration,
}

impl Default for TransferProgress {
    fn default() -> TransferProgress {
        let movement = Movement { has_moved: false, last: Instant::now(), longest_silence: Duration::ZERO };
        TransferProgress(Arc::new(Mutex::new(movement)))
    }
}

impl TransferProgress {
    /// Whether bytes have moved since the last call.
    pub(super) fn take(&self) -> bool {
        std::mem::take(&mut self.0.lock().has_moved)
    }

    /// The time since bytes have moved, or since the request began.
    pub(super) fn silence(&self) -> Duration {
        self.0.lock().last.elapsed()
    }

    /// The longest silence so far, including the present one.
    pub(super) fn longest_silence(&self) -> Duration {
        let movement = self.0.lock();
        movement.longest_silence.max(movement.last.elapsed())
    }

    pub(super) fn into_extensions(self) -> http::Extensions {
        let mut extensions = http::Extensions::new();
        extensions.insert(self);
        extensions
    }

    /// The time until a request is sent, as for its hash, is no silence of the store.
    fn note_sent(&self) {
        self.0.lock().last = Instant::now();
    }

    fn report(&self) {
        let mut movement = self.0.lock();
        let now = Instant::now();
        let longest_silence = movement.longest_silence.max(now - movement.last);
        *movement = Movement { has_moved: true, last: now, longest_silence };
    }
}

/// An HTTP client. Clones share their connections.
#[derive(Debug, Clone)]
pub(super) struct HttpTransport {
    client: Client,
    /// Takes the place of each request's URL, except for its query.
    pinned_url: Option<Url>,
}

/// The headers of the answer to a PUT, in the extensions of its result.
#[derive(Debug, Clone)]
pub(super) struct PutHeaders(pub(super) http::HeaderMap);

impl HttpTransport {
    pub(super) fn new(
        environment: &Environment,
        profile: &Profile,
        route: Route,
    ) -> Result<HttpTransport, SegmentError> {
        // Fails only if the process has chosen its provider already.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let bundle = environment.value("AWS_CA_BUNDLE").or(profile.ca_bundle.as_deref());
        let mut roots = bundle.filter(|_| route == Route::Https).map(read_bundle).transpose()?.unwrap_or_default();
        roots.extend(environment.parsed("AWS_PROXY_CA_CERTIFICATE", |pem| Certificate::from_pem(pem.as_bytes()))?);
        let failed = |error: reqwest::Error| SegmentError::NoCertificates { why: root_cause(&error) };
        if environment.flag("AWS_DISABLE_SYSTEM_CERTIFICATES")? != Some(true) {
            match builder(environment, route)?.tls_certs_merge(roots.clone()).build() {
                Ok(client) => return Ok(HttpTransport::of(client)),
                Err(error) if route == Route::Https && roots.is_empty() => return Err(failed(error)),
                // The system has no certificates, but they are not needed.
                Err(_) => {}
            }
        }
        builder(environment, route)?.tls_certs_only(roots).build().map(HttpTransport::of).map_err(failed)
    }

    /// A client to which the `AWS_*` variables do not apply.
    pub(super) fn plain(route: Route) -> Result<HttpTransport, SegmentError> {
        HttpTransport::new(&Environment::default(), &Profile::default(), route)
    }

    /// Sends every request to one URL. For credential services whose address object_store fixes.
    pub(super) fn pinned(self, url: Url) -> HttpTransport {
        HttpTransport { pinned_url: Some(url), ..self }
    }

    fn of(client: Client) -> HttpTransport {
        HttpTransport { client, pinned_url: None }
    }

    fn url(&self, asked: &http::Uri) -> String {
        let Some(mut url) = self.pinned_url.clone() else { return asked.to_string() };
        url.set_query(asked.query());
        url.into()
    }
}

fn builder(environment: &Environment, route: Route) -> Result<ClientBuilder, SegmentError> {
    let agent = environment.parsed("AWS_USER_AGENT", http::HeaderValue::from_str)?;
    let shuffles = route != Route::Direct && environment.flag("AWS_RANDOMIZE_ADDRESSES")? != Some(false);
    let mut builder = Client::builder()
        .dns_resolver(Arc::new(CachingResolver { names: AddressCache::default(), shuffles }))
        .user_agent(agent.unwrap_or(http::HeaderValue::from_static(concat!("pando/", env!("CARGO_PKG_VERSION")))))
        .https_only(route == Route::Https)
        .http1_ignore_invalid_headers_in_responses(true)
        .timeout(REQUEST_TIMEOUT)
        .danger_accept_invalid_certs(environment.flag("AWS_ALLOW_INVALID_CERTIFICATES")? == Some(true));
    if route == Route::Direct {
        return Ok(builder.no_proxy().connect_timeout(DIRECT_CONNECT_TIMEOUT));
    }
    if let Some(proxy) = environment.parsed("AWS_PROXY_URL", Proxy::all)? {
        builder = builder.proxy(proxy.no_proxy(environment.value("AWS_PROXY_EXCLUDES").and_then(NoProxy::from_string)));
    }
    tuned(builder.connect_timeout(CONNECT_TIMEOUT), environment)
}

/// Applies the variables that object_store defines for tuning connections.
fn tuned(mut builder: ClientBuilder, environment: &Environment) -> Result<ClientBuilder, SegmentError> {
    let duration = |name| environment.parsed(name, humantime::parse_duration);
    if environment.flag("AWS_HTTP2_ONLY")? == Some(true) {
        builder = builder.http2_prior_knowledge();
    } else if environment.flag("AWS_HTTP1_ONLY")? != Some(false) {
        builder = builder.http1_only();
    }
    if let Some(count) = environment.parsed("AWS_POOL_MAX_IDLE_PER_HOST", str::parse)? {
        builder = builder.pool_max_idle_per_host(count);
    }
    if let Some(time) = duration("AWS_POOL_IDLE_TIMEOUT")? {
        builder = builder.pool_idle_timeout(time);
    }
    if let Some(time) = duration("AWS_READ_TIMEOUT")? {
        builder = builder.read_timeout(time);
    }
    if let Some(time) = duration("AWS_HTTP2_KEEP_ALIVE_TIMEOUT")? {
        builder = builder.http2_keep_alive_timeout(time);
    }
    Ok(builder
        .http2_keep_alive_interval(duration("AWS_HTTP2_KEEP_ALIVE_INTERVAL")?)
        .http2_keep_alive_while_idle(environment.flag("AWS_HTTP2_KEEP_ALIVE_WHILE_IDLE")? == Some(true))
        .http2_max_frame_size(environment.parsed("AWS_HTTP2_MAX_FRAME_SIZE", str::parse::<u32>)?))
}

fn read_bundle(path: &str) -> Result<Vec<Certificate>, SegmentError> {
    let bad = |why: String| bad_setting("AWS_CA_BUNDLE or ca_bundle", &why);
    let pem = File::open(path).and_then(|file| input::read_bytes(file, CA_BUNDLE_BYTES_MAX));
    let pem = pem.map_err(|error| bad(format!("{path} cannot be read: {error}")))?;
    let found = Certificate::from_pem_bundle(&pem).ok().filter(|found| !found.is_empty());
    found.ok_or_else(|| bad(format!("{path} holds no certificate in PEM")))
}

impl HttpConnector for HttpTransport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for HttpTransport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let progress = head.extensions.get::<TransferProgress>().cloned().unwrap_or_default();
        progress.note_sent();
        let body = match body.as_bytes() {
            Some(bytes) => Body::from(bytes.clone()),
            None => {
                let progress = progress.clone();
                let pieces = body.into_data_stream().map_ok(|part| stream::iter(pieces(part))).try_flatten();
                Body::wrap_stream(pieces.inspect_ok(move |_| progress.report()))
            }
        };
        let is_put = head.method == http::Method::PUT;
        let sent = self.client.request(head.method, self.url(&head.uri)).headers(head.headers).body(body).send();
        let mut response = http::Response::<Body>::from(sent.await.map_err(http_error)?);
        remove_non_ascii(response.headers_mut());
        if is_put {
            let headers = PutHeaders(response.headers().clone());
            response.extensions_mut().insert(headers);
        }
        Ok(response.map(|body| {
            HttpResponseBody::new(body.map_err(http_error).map_frame(move |frame| {
                progress.report();
                frame
            }))
        }))
    }
}

/// object_store fails a whole read because of such a header, although it only describes the object.
fn remove_non_ascii(headers: &mut http::HeaderMap) {
    let unreadable = headers.iter().filter(|(_, value)| value.to_str().is_err());
    let names: Vec<_> = unreadable.map(|(name, _)| name.clone()).collect();
    for name in names {
        headers.remove(name);
    }
}

fn pieces(mut part: Bytes) -> impl Iterator<Item = Result<Bytes, HttpError>> {
    std::iter::from_fn(move || (!part.is_empty()).then(|| Ok(part.split_to(part.len().min(PIECE_BYTES)))))
}

/// Marks the error as retryable. Omits the URL, which contains the token of a web identity.
fn http_error(error: reqwest::Error) -> HttpError {
    HttpError::new(HttpErrorKind::Request, error.without_url())
}

#[derive(Clone)]
struct CachingResolver {
    names: AddressCache,
    /// Spreads connections over all addresses of a host.
    shuffles: bool,
}

impl Resolve for CachingResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let CachingResolver { names, shuffles } = self.clone();
        Box::pin(async move {
            let mut addresses = names.resolve(&format!("{}:0", name.as_str())).await?;
            if shuffles {
                fastrand::shuffle(&mut addresses);
            }
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}
