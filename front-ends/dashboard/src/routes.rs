//! Answers the browser's requests.
//!
//! Invariants: figures are given only for the token. A request under another name than a loopback
//! one is refused, so a page whose name was pointed at 127.0.0.1 gets nothing.

use std::ffi::OsString;
use std::io;
use std::net::IpAddr;
use std::os::unix::ffi::OsStringExt;

use futures::future::BoxFuture;
use http::header::{self, HeaderValue};
use http::uri::Authority;
use http::{Method, Request, Response, StatusCode};
use percent_encoding::percent_decode_str;
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use crate::limits::{SPACE_READINGS_MAX, TOKEN_BYTES};
use crate::panels::{Panels, within_time};
use crate::source::DashboardSource;

const HTML: &str = "text/html; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";
const PLAIN: &str = "text/plain; charset=utf-8";
const POLICY: &str = "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'";

/// Path, type and content.
const FILES: [(&str, &str, &str); 10] = [
    ("/", HTML, include_str!("../page/index.html")),
    ("/icon.svg", "image/svg+xml", include_str!("../page/icon.svg")),
    ("/style.css", STYLE, include_str!("../page/style.css")),
    ("/main.js", SCRIPT, include_str!("../page/main.js")),
    ("/panels.js", SCRIPT, include_str!("../page/panels.js")),
    ("/plots.js", SCRIPT, include_str!("../page/plots.js")),
    ("/space.js", SCRIPT, include_str!("../page/space.js")),
    ("/text.js", SCRIPT, include_str!("../page/text.js")),
    ("/uplot.css", STYLE, include_str!("../vendor/uPlot.min.css")),
    ("/uplot.js", SCRIPT, include_str!("../vendor/uPlot.iife.min.js")),
];

pub struct Dashboard {
    token: String,
    source: Box<dyn DashboardSource>,
    panels: Panels,
    space_readings: Semaphore,
}

impl Dashboard {
    /// With a new random token.
    pub fn new(source: Box<dyn DashboardSource>) -> io::Result<Dashboard> {
        let mut random = [0; TOKEN_BYTES];
        SystemRandom::new().fill(&mut random).map_err(|_| io::Error::other("the system gives no random numbers"))?;
        let token = random.iter().map(|byte| format!("{byte:02x}")).collect();
        Ok(Dashboard { token, source, panels: Panels::new(), space_readings: Semaphore::new(SPACE_READINGS_MAX) })
    }

    /// It belongs after the `#` of the page's address, which a browser sends to nobody.
    pub fn token(&self) -> &str {
        &self.token
    }

    /// Reads the cluster until it is dropped.
    pub fn follow(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.panels.follow(self.source.as_ref()))
    }

    pub fn answer(&self, request: Request<()>) -> BoxFuture<'_, Response<String>> {
        Box::pin(async move {
            let (status, kind, body) = match self.route(&request).await {
                Ok((kind, body)) => (StatusCode::OK, kind, body),
                Err((status, reason)) => (status, PLAIN, format!("{reason}\n")),
            };
            let mut response = Response::new(body);
            *response.status_mut() = status;
            for (name, value) in [
                (header::CONTENT_TYPE, kind),
                (header::CONTENT_SECURITY_POLICY, POLICY),
                (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
                (header::REFERRER_POLICY, "no-referrer"),
                (header::CACHE_CONTROL, "no-store"),
                (header::ALLOW, "GET, HEAD"),
            ] {
                response.headers_mut().insert(name, HeaderValue::from_static(value));
            }
            response
        })
    }

    async fn route(&self, request: &Request<()>) -> Result<(&'static str, String), (StatusCode, &'static str)> {
        if !request.headers().get(header::HOST).is_some_and(is_loopback) {
            return Err((StatusCode::MISDIRECTED_REQUEST, "open this page as localhost or 127.0.0.1"));
        }
        if ![Method::GET, Method::HEAD].contains(request.method()) {
            return Err((StatusCode::METHOD_NOT_ALLOWED, "the dashboard only reads; use GET"));
        }
        let path = request.uri().path();
        if let Some((_, kind, content)) = FILES.iter().find(|(known, _, _)| *known == path) {
            return Ok((kind, (*content).into()));
        }
        if !self.has_token(request) {
            return Err((StatusCode::FORBIDDEN, "open the address that `pando dashboard` has printed"));
        }
        let json = match path {
            "/api/state" => self.panels.state_json(),
            "/api/history" => self.panels.history_json(),
            "/api/space" => self.space(request.uri().query().unwrap_or_default()).await,
            _ => return Err((StatusCode::NOT_FOUND, "there is no such page")),
        };
        Ok(("application/json", json.to_string()))
    }

    fn has_token(&self, request: &Request<()>) -> bool {
        let given = request.headers().get(header::AUTHORIZATION).map_or(&[][..], HeaderValue::as_bytes);
        // The time of comparing digests tells nothing about the token.
        digest(&SHA256, given).as_ref() == digest(&SHA256, format!("Bearer {}", self.token).as_bytes()).as_ref()
    }

    /// `query` is a path with percent signs, so that a name need not be UTF-8.
    async fn space(&self, query: &str) -> Value {
        let path = OsString::from_vec(percent_decode_str(query).collect());
        let reading = within_time(async {
            let _permit = self.space_readings.acquire().await;
            self.source.space(path.into()).await
        });
        match reading.await {
            Ok(data) => json!({ "data": data, "error": null }),
            Err(error) => json!({ "data": null, "error": error }),
        }
    }
}

/// The port may be any, because a tunnel may lead here.
fn is_loopback(host: &HeaderValue) -> bool {
    let Ok(authority) = Authority::try_from(host.as_bytes()) else { return false };
    let name = authority.host().trim_matches(['[', ']']);
    name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_names_are_accepted() {
        for host in ["localhost", "LOCALHOST:8000", "127.0.0.1:7490", "[::1]:7490"] {
            assert!(is_loopback(&HeaderValue::from_static(host)), "{host}");
        }
        for host in ["", "example.org", "localhost.example.org", "127.0.0.1.example.org:80", "10.0.0.1", "0.0.0.0"] {
            assert!(!is_loopback(&HeaderValue::from_static(host)), "{host}");
        }
    }
}
