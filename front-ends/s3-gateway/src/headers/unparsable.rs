//! Carries a request past the parser of `s3s`, which refuses values that RFC 9110 allows.
//!
//! The signature covers these values, so they cannot be changed before `s3s` has checked it. The
//! checked request is given to `s3s` once more, without them and without its signature.
//!
//! Invariant: only [`set_aside`] makes a [`VerifiedRequest`], and no client can send an extension.

use http::{HeaderMap, HeaderName, HeaderValue, Request, Uri};
use s3s::auth::Credentials;
use s3s::dto::{ETagCondition, Range, Timestamp, TimestampFormat};
use s3s::{Body, S3Request, TrailingHeaders};

use super::{CONTENT_HEADERS, query_pairs};
use crate::error::{ApiResult, refusal};

/// A request as it was when `s3s` had checked its signature, if it has one.
#[derive(Clone)]
pub(crate) struct VerifiedRequest {
    uri: Uri,
    headers: HeaderMap,
    credentials: Option<Credentials>,
    trailing_headers: Option<TrailingHeaders>,
}

impl VerifiedRequest {
    pub fn is_signed(&self) -> bool {
        self.credentials.is_some()
    }
}

fn is_usual_date(text: &str) -> bool {
    Timestamp::parse(TimestampFormat::HttpDate, text).is_ok()
}

fn is_unparsable(name: &HeaderName, value: &HeaderValue, headers: &HeaderMap) -> bool {
    match name.as_str() {
        "if-match" | "if-none-match" if headers.contains_key("x-amz-copy-source") => {
            ETagCondition::parse_http_header(value.as_bytes()).is_err()
        }
        "range" => !value.to_str().is_ok_and(|range| Range::parse(range).is_ok()),
        "expires" | "if-modified-since" | "if-unmodified-since" => !value.to_str().is_ok_and(is_usual_date),
        name => CONTENT_HEADERS.contains(&name) && value.to_str().is_err(),
    }
}

fn is_unparsable_parameter(name: &str, value: &str) -> bool {
    match name {
        "response-expires" => !is_usual_date(value),
        // A read ignores these if they have a value, but `s3s` would select another operation.
        "abac" | "annotation" | "metadataConfiguration" => true,
        _ => false,
    }
}

/// Whether a request has a value that `s3s` would refuse.
pub(crate) fn is_in(uri: &Uri, headers: &HeaderMap) -> bool {
    headers.iter().any(|(name, value)| is_unparsable(name, value, headers))
        || query_pairs(uri.query().unwrap_or_default()).any(|(name, value)| is_unparsable_parameter(&name, &value))
}

/// The request for the second pass. Its body is decoded already, and is checked as it is read.
pub(crate) fn set_aside(request: S3Request<Body>) -> ApiResult<Request<Body>> {
    let S3Request { input, method, uri, headers, extensions, credentials, trailing_headers, .. } = request;
    let is_kept = |pair: &&str| {
        query_pairs(pair).all(|(name, value)| name != "X-Amz-Signature" && !is_unparsable_parameter(&name, &value))
    };
    let query: Vec<&str> = uri.query().unwrap_or_default().split('&').filter(is_kept).collect();
    let target = format!("{}?{}", uri.path(), query.join("&"));
    let mut second = Request::new(input);
    *second.method_mut() = method;
    *second.uri_mut() = target.parse().map_err(|_| refusal!(InvalidURI, "the URL is too long"))?;
    for (name, value) in &headers {
        if name.as_str() != "authorization" && !is_unparsable(name, value, &headers) {
            second.headers_mut().append(name, value.clone());
        }
    }
    *second.extensions_mut() = extensions;
    second.extensions_mut().insert(VerifiedRequest { uri, headers, credentials, trailing_headers });
    Ok(second)
}

/// Gives a request of the second pass its own headers and its signer back.
pub(crate) fn restore<T>(mut request: S3Request<T>) -> S3Request<T> {
    match request.extensions.remove::<VerifiedRequest>() {
        Some(VerifiedRequest { uri, headers, credentials, trailing_headers }) => {
            S3Request { uri, headers, credentials, trailing_headers, ..request }
        }
        None => request,
    }
}
