//! The headers for browsers: which pages may call the gateway, and what stored pages may do.
//!
//! Invariant: no answer permits cookies, so a page needs a signature like every other client.

use http::header::{CONTENT_SECURITY_POLICY, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderMap, HeaderValue, Response};
use s3s::Body;

use crate::error::{ApiResult, require};
use crate::headers::{set, text};

/// A browser may keep the answer to a preflight request for this many seconds.
const PREFLIGHT_SECONDS: &str = "3600";

/// The origin of a request, if it is one of `allowed`.
pub(super) fn allowed_origin(request: &HeaderMap, allowed: &[String]) -> Option<String> {
    let origin = text(request, "origin")?;
    allowed.iter().any(|one| one == "*" || one.eq_ignore_ascii_case(origin)).then(|| origin.to_owned())
}

/// The answer to OPTIONS.
pub(super) fn preflight(request: &HeaderMap, allowed: &[String]) -> ApiResult<Response<Body>> {
    require!(!allowed.is_empty(), InvalidRequest, "CORS is off; start the gateway with --cors-origins");
    require!(allowed_origin(request, allowed).is_some(), AccessDenied, "--cors-origins does not name this origin");
    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    set(headers, "access-control-allow-methods", "GET, HEAD, PUT, POST, DELETE");
    set(headers, "access-control-max-age", PREFLIGHT_SECONDS);
    if let Some(wanted) = text(request, "access-control-request-headers") {
        set(headers, "access-control-allow-headers", wanted);
    }
    Ok(response)
}

/// Lets the page of an allowed origin read an answer.
pub(super) fn share(answer: &mut HeaderMap, origin: Option<&str>) {
    set(answer, "vary", "origin, access-control-request-headers");
    if let Some(origin) = origin {
        set(answer, "access-control-allow-origin", origin);
        set(answer, "access-control-expose-headers", "*");
    }
}

/// All tenants share the gateway's origin, so a stored page gets none, and runs no script.
pub(super) fn confine(answer: &mut HeaderMap) {
    answer.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    answer.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
}
