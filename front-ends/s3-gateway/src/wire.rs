//! One HTTP request on its way to `s3s` and back: the checks before it, and the answer's framing.
//!
//! Invariant: a connection is used again only if its request's body was read to the end.

mod body;
mod chunks;
mod guard;
pub(crate) mod https;
pub(crate) mod stream;

use std::sync::Arc;

use http::{HeaderMap, Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use s3s::Body;
use s3s::service::S3Service;

use self::body::SharedBody;
use crate::config::GatewayConfig;
use crate::headers::{set, text};

pub(crate) struct Responder {
    pub service: S3Service,
    pub config: Arc<GatewayConfig>,
}

pub(crate) fn failure() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
    response
}

impl Responder {
    pub async fn respond(&self, request: Request<Incoming>) -> Response<Body> {
        let (head, incoming) = request.into_parts();
        let (is_head, waits_for_continue) = (head.method == Method::HEAD, head.headers.contains_key("expect"));
        let query = head.uri.query().unwrap_or_default();
        let is_for_attributes = query.split(['&', '=']).next() == Some("attributes");
        let body = SharedBody::new(incoming, chunking(&head.headers));
        let response = match guard::check(&head, &self.config) {
            Ok(()) => self.service.call(Request::from_parts(head, Body::http_body(body.clone()))).await.ok(),
            Err(error) => error.0.to_http_response().ok(),
        };
        let mut response = response.unwrap_or_else(failure);
        // A client that got no "100 Continue" may or may not send its body.
        if (waits_for_continue && !body.has_begun()) || !body.drain().await {
            set(response.headers_mut(), "connection", "close");
        }
        if is_head && response.status() == StatusCode::OK && response.headers().contains_key("content-range") {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        if is_for_attributes {
            unquote_etag(&mut response);
        }
        add_request_id(&mut response);
        response
    }
}

fn chunking(headers: &HeaderMap) -> Option<chunks::ChunkCutter> {
    let kind = text(headers, "x-amz-content-sha256")?.strip_prefix("STREAMING-")?;
    let body_bytes = text(headers, "x-amz-decoded-content-length").and_then(|size| size.parse().ok());
    Some(chunks::ChunkCutter::new(!kind.starts_with("UNSIGNED")).within(body_bytes))
}

/// GetObjectAttributes has its ETag without quotes, and `s3s` always writes them.
fn unquote_etag(response: &mut Response<Body>) {
    let Some(bytes) = response.body().bytes() else { return };
    let xml = String::from_utf8_lossy(&bytes);
    let Some((before, rest)) = xml.split_once("<ETag>") else { return };
    let Some((etag, after)) = rest.split_once("</ETag>") else { return };
    let etag = etag.replace("&quot;", "").replace('"', "");
    *response.body_mut() = format!("{before}<ETag>{etag}</ETag>{after}").into_bytes().into();
}

fn add_request_id(response: &mut Response<Body>) {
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
}
