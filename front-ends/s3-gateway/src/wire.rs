//! One HTTP request on its way to `s3s` and back: the checks before it, and the answer's framing.
//!
//! Invariant: a connection is used again only if its request's body was read to the end.

pub(crate) mod access_log;
mod body;
mod browsers;
mod chunks;
mod guard;
pub(crate) mod https;
mod operations;
pub(crate) mod stream;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use http::request::Parts;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use pando_metrics::GATEWAY;
use s3s::Body;
use s3s::service::S3Service;
use tokio::sync::Semaphore;

use self::access_log::{AccessLog, LoggedAnswer, LoggedRequest};
use self::body::SharedBody;
use self::guard::CheckedRequest;
use crate::config::GatewayConfig;
use crate::error::{ApiResult, GatewayError};
use crate::headers::{set, text};
use crate::limits::LARGE_CHUNK_BODIES_MAX;
use crate::xml_body::XmlAnswer;

/// The operations whose body is an XML document.
const XML_OPERATIONS: [&str; 5] =
    ["CompleteMultipartUpload", "CreateBucket", "DeleteObjects", "PutBucketTagging", "PutObjectTagging"];

/// Makes a service that accepts the named headers without a signature.
pub(crate) type ServiceFactory = Box<dyn Fn(Vec<String>) -> S3Service + Send + Sync>;

pub(crate) struct Responder {
    new_service: ServiceFactory,
    service: S3Service,
    config: Arc<GatewayConfig>,
    access_log: Option<AccessLog>,
    large_chunk_places: Arc<Semaphore>,
}

pub(crate) fn failure() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
    response
}

impl Responder {
    pub fn new(new_service: ServiceFactory, config: Arc<GatewayConfig>) -> Result<Responder, GatewayError> {
        let access_log = config.access_log.as_deref().map(AccessLog::open).transpose()?;
        let large_chunk_places = Arc::new(Semaphore::new(LARGE_CHUNK_BODIES_MAX));
        let service = new_service(Vec::new());
        Ok(Responder { new_service, service, config, access_log, large_chunk_places })
    }

    pub async fn respond(&self, request: Request<Incoming>, client: SocketAddr) -> Response<Body> {
        let began = Instant::now();
        let (head, incoming) = request.into_parts();
        if is_health_probe(&head) {
            return Response::new(Body::from(b"ok\n".to_vec()));
        }
        let logged = self.access_log.as_ref().map(|log| (log, LoggedRequest::new(&head, client)));
        let is_head = head.method == Method::HEAD;
        let waits_for_continue = head.headers.contains_key("expect");
        let origin = browsers::allowed_origin(&head.headers, &self.config.cors_origins);
        let body = SharedBody::new(incoming, chunking(&head.headers), self.large_chunk_places.clone());
        let (operation, response) = self.perform(head, &body).await;
        let mut response = response.unwrap_or_else(|error| error.0.to_http_response().unwrap_or_else(|_| failure()));
        // A client that got no "100 Continue" may or may not send its body.
        if (waits_for_continue && !body.has_begun()) || !body.drain().await {
            set(response.headers_mut(), "connection", "close");
        }
        correct(&mut response, operation);
        browsers::confine(response.headers_mut());
        if !self.config.cors_origins.is_empty() {
            browsers::share(response.headers_mut(), origin.as_deref());
        }
        let request_id = add_request_id(&mut response);
        let time = began.elapsed();
        let answer = LoggedAnswer {
            operation,
            status: response.status().as_u16(),
            received_bytes: body.received_bytes(),
            sent_bytes: if is_head { 0 } else { announced_bytes(&response) },
            time_us: time.as_micros() as u64,
            request_id: &request_id,
        };
        GATEWAY.requests.add(operation, time);
        count(&answer);
        if let Some((log, request)) = logged {
            log.add(request, answer);
        }
        response
    }

    /// Returns the name of the operation too.
    async fn perform(&self, mut head: Parts, body: &SharedBody) -> (&'static str, ApiResult<Response<Body>>) {
        if head.method == Method::OPTIONS {
            return ("Preflight", browsers::preflight(&head.headers, &self.config.cors_origins));
        }
        let CheckedRequest { operation, url_headers } = match guard::check(&mut head, &self.config) {
            Ok(checked) => checked,
            Err(error) => return (operations::identify(&head).unwrap_or("Unknown"), Err(error)),
        };
        if XML_OPERATIONS.contains(&operation) {
            head.extensions.insert(body.keep_xml());
        }
        // `s3s` takes the names of the headers that may be unsigned only from a service's settings.
        let service = if url_headers.is_empty() { &self.service } else { &(self.new_service)(url_headers) };
        // Boxed, because the future is large, and each layer above would copy it.
        let response = Box::pin(service.call(Request::from_parts(head, Body::http_body(body.clone())))).await;
        (operation, Ok(response.unwrap_or_else(|_| failure())))
    }
}

/// A signed request for this path is one for a bucket of that name.
fn is_health_probe(request: &Parts) -> bool {
    let is_bare = request.uri.query().is_none() && !request.headers.contains_key("authorization");
    request.uri.path() == "/healthz" && is_bare && operations::is_reading(request)
}

fn announced_bytes(response: &Response<Body>) -> u64 {
    let stated = text(response.headers(), "content-length").and_then(|length| length.parse().ok());
    stated.or_else(|| response.body().bytes().map(|bytes| bytes.len() as u64)).unwrap_or(0)
}

fn count(answer: &LoggedAnswer<'_>) {
    GATEWAY.received_bytes.inc_by(answer.received_bytes);
    GATEWAY.sent_bytes.inc_by(answer.sent_bytes);
    match answer.status {
        400..500 | 501 => _ = GATEWAY.refused_requests.inc(),
        500.. => _ = GATEWAY.failed_requests.inc(),
        _ => {}
    }
}

/// Corrects the answers in which `s3s` differs from S3, or from what the gateway promises.
fn correct(response: &mut Response<Body>, operation: &str) {
    if let Some(XmlAnswer(xml)) = response.extensions_mut().remove() {
        *response.body_mut() = xml.into();
    }
    if response.status() == StatusCode::BAD_REQUEST {
        rename_url_error(response);
    }
    match operation {
        "HeadObject" if response.status() == StatusCode::OK && response.headers().contains_key("content-range") => {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        "GetObject" | "HeadObject" => {}
        _ => escape_carriage_returns(response),
    }
}

/// An XML parser reads a raw CR as LF, so a key would become another one.
fn escape_carriage_returns(response: &mut Response<Body>) {
    if let Some(xml) = response.body().bytes().filter(|xml| xml.contains(&b'\r')) {
        *response.body_mut() = String::from_utf8_lossy(&xml).replace('\r', "&#13;").into_bytes().into();
    }
}

fn chunking(headers: &HeaderMap) -> Option<chunks::ChunkCutter> {
    let kind = text(headers, "x-amz-content-sha256")?.strip_prefix("STREAMING-")?;
    let body_bytes = text(headers, "x-amz-decoded-content-length").and_then(|size| size.parse().ok());
    Some(chunks::ChunkCutter::new(!kind.starts_with("UNSIGNED")).within(body_bytes))
}

/// The gateway's code for a presigned URL with a missing or malformed field is `InvalidRequest`.
fn rename_url_error(response: &mut Response<Body>) {
    let Some(bytes) = response.body().bytes() else { return };
    let xml = String::from_utf8_lossy(&bytes);
    let xml = xml.replace("<Code>AuthorizationQueryParametersError<", "<Code>InvalidRequest<");
    *response.body_mut() = xml.into_bytes().into();
}

fn add_request_id(response: &mut Response<Body>) -> String {
    let id = format!("{:016X}", fastrand::u64(..));
    set(response.headers_mut(), "x-amz-request-id", &id);
    if response.status().as_u16() >= 400
        && let Some(xml) = response.body().bytes()
        && let Some(begin) = xml.strip_suffix(b"</Error>")
    {
        // AWS's C library recognises an empty object by this field.
        let size = text(response.headers(), "content-range").and_then(|range| range.strip_prefix("bytes */"));
        let size = size.map(|size| format!("<ActualObjectSize>{size}</ActualObjectSize>")).unwrap_or_default();
        *response.body_mut() = [begin, format!("{size}<RequestId>{id}</RequestId></Error>").as_bytes()].concat().into();
    }
    id
}
