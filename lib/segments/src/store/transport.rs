//! The HTTP client below object_store.
//!
//! object_store's own client reports no progress of an upload, cannot bypass a proxy, and reads TLS
//! in small pieces. Not here: deadlines and retries ([`super::objects`]).

mod connector;
mod progress;
mod proxies;
#[cfg(test)]
mod transport_test;
mod trust;

use std::fmt;
use std::time::Duration;

use http::header::{ACCEPT, PROXY_AUTHORIZATION, USER_AGENT};
use http::{HeaderValue, Request, Response, Uri};
use hyper::body::Incoming;
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use reqwest::Url;
use tower::ServiceExt;
use tower_http::follow_redirect::FollowRedirect;
use tower_http::follow_redirect::policy::{FilterCredentials, Limited, PolicyExt, clone_body_fn};

use self::connector::Connector;
pub(super) use self::progress::TransferProgress;
use self::progress::{RequestBody, ResponseBody, TimeLimits, retryable, timed_out};
use super::environment::{Environment, Profile};
use crate::error::SegmentError;

const REDIRECTS_MAX: usize = 10;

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

/// An HTTP client. Clones share their connections.
#[derive(Clone)]
pub(super) struct HttpTransport {
    client: Client<Connector, RequestBody>,
    connector: Connector,
    user_agent: HeaderValue,
    read_timeout: Option<Duration>,
    /// Takes the place of each request's URL, except for its query.
    pinned_url: Option<Url>,
}

impl fmt::Debug for HttpTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpTransport").finish_non_exhaustive()
    }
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
        let no_tuning = Environment::default();
        let tuning = if route == Route::Direct { &no_tuning } else { environment };
        let protocols = protocols(tuning)?;
        let mut tls = trust::client_config(environment, profile, route == Route::Https)?;
        tls.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        let user_agent = environment.parsed("AWS_USER_AGENT", HeaderValue::from_str)?;
        let user_agent = user_agent.unwrap_or(HeaderValue::from_static(concat!("pando/", env!("CARGO_PKG_VERSION"))));
        let connector = Connector::new(environment, route, tls, user_agent.clone())?;
        let client = client_builder(tuning)?.http2_only(protocols == ["h2"]).build(connector.clone());
        let read_timeout = tuning.parsed("AWS_READ_TIMEOUT", humantime::parse_duration)?;
        Ok(HttpTransport { client, connector, user_agent, read_timeout, pinned_url: None })
    }

    /// A client to which the `AWS_*` variables do not apply.
    pub(super) fn plain(route: Route) -> Result<HttpTransport, SegmentError> {
        HttpTransport::new(&Environment::default(), &Profile::default(), route)
    }

    /// Sends every request to one URL. For credential services whose address object_store fixes.
    pub(super) fn pinned(self, url: Url) -> HttpTransport {
        HttpTransport { pinned_url: Some(url), ..self }
    }

    fn target(&self, asked: &Uri) -> Result<Uri, HttpError> {
        let url = match self.pinned_url.clone() {
            Some(mut url) => {
                url.set_query(asked.query());
                url
            }
            // object_store signs the URL in this normal form.
            None => Url::parse(&asked.to_string()).map_err(retryable)?,
        };
        url.as_str().parse().map_err(retryable)
    }

    /// Sends a request, and follows redirects. Credentials are not sent to another origin.
    async fn send(&self, request: Request<RequestBody>) -> Result<Response<Incoming>, legacy::Error> {
        let send_once = tower::service_fn(|mut request: Request<RequestBody>| {
            if let Some(authorization) = self.connector.proxy_authorization(request.uri()) {
                request.headers_mut().insert(PROXY_AUTHORIZATION, authorization);
            }
            self.client.request(request)
        });
        let policy = Limited::new(REDIRECTS_MAX)
            .and::<_, RequestBody, legacy::Error>(FilterCredentials::new())
            .and::<_, RequestBody, legacy::Error>(clone_body_fn(RequestBody::copy_for_redirect));
        FollowRedirect::with_policy(send_once, policy).oneshot(request).await
    }
}

/// The versions of HTTP to offer, by their names in TLS.
fn protocols(environment: &Environment) -> Result<&'static [&'static str], SegmentError> {
    if environment.flag("AWS_HTTP2_ONLY")? == Some(true) {
        return Ok(&["h2"]);
    }
    if environment.flag("AWS_HTTP1_ONLY")? == Some(false) {
        return Ok(&["h2", "http/1.1"]);
    }
    Ok(&["http/1.1"])
}

/// Applies the variables that object_store defines for tuning connections.
fn client_builder(environment: &Environment) -> Result<legacy::Builder, SegmentError> {
    let duration = |name| environment.parsed(name, humantime::parse_duration);
    let mut builder = Client::builder(TokioExecutor::new());
    builder.timer(TokioTimer::new());
    builder.pool_timer(TokioTimer::new());
    builder.http1_ignore_invalid_headers_in_responses(true);
    if let Some(count) = environment.parsed("AWS_POOL_MAX_IDLE_PER_HOST", str::parse)? {
        builder.pool_max_idle_per_host(count);
    }
    if let Some(time) = duration("AWS_POOL_IDLE_TIMEOUT")? {
        builder.pool_idle_timeout(time);
    }
    if let Some(time) = duration("AWS_HTTP2_KEEP_ALIVE_TIMEOUT")? {
        builder.http2_keep_alive_timeout(time);
    }
    if let Some(bytes) = environment.parsed("AWS_HTTP2_MAX_FRAME_SIZE", str::parse::<u32>)? {
        builder.http2_max_frame_size(bytes);
    }
    builder.http2_keep_alive_interval(duration("AWS_HTTP2_KEEP_ALIVE_INTERVAL")?);
    builder.http2_keep_alive_while_idle(environment.flag("AWS_HTTP2_KEEP_ALIVE_WHILE_IDLE")? == Some(true));
    Ok(builder)
}

impl HttpConnector for HttpTransport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for HttpTransport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (mut head, body) = request.into_parts();
        let progress = head.extensions.remove::<TransferProgress>().unwrap_or_default();
        progress.note_sent();
        head.uri = self.target(&head.uri)?;
        head.headers.entry(ACCEPT).or_insert(HeaderValue::from_static("*/*"));
        head.headers.entry(USER_AGENT).or_insert_with(|| self.user_agent.clone());
        let is_put = head.method == http::Method::PUT;
        let request = Request::from_parts(head, RequestBody::new(body, progress.clone()));

        let limits = TimeLimits::from_now(self.read_timeout);
        let answered = tokio::time::timeout_at(limits.next_deadline(), self.send(request)).await;
        let mut response = answered.map_err(|_| retryable(timed_out()))?.map_err(retryable)?;
        remove_non_ascii(response.headers_mut());
        if is_put {
            let headers = PutHeaders(response.headers().clone());
            response.extensions_mut().insert(headers);
        }
        Ok(response.map(|frames| HttpResponseBody::new(ResponseBody::new(frames, progress, limits))))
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
