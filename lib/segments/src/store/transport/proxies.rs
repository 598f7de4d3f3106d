//! Chooses the proxy of a request, by `AWS_PROXY_URL`, or else by `HTTPS_PROXY` and its relatives.
//!
//! Invariant: a request never bypasses a proxy because the proxy's URL is invalid.

use http::Uri;
use http::uri::Scheme;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use reqwest::Url;

use crate::error::SegmentError;
use crate::store::environment::{Environment, bad_setting};

/// Only tells which requests an invalid variable applies to.
const PLACEHOLDER_URL: &str = "http://proxy.invalid";

/// The default uses no proxy.
#[derive(Default)]
pub(super) struct Proxies {
    for_http: Option<Proxy>,
    for_https: Option<Proxy>,
}

struct Proxy {
    matcher: Matcher,
    /// Raised only by requests that need this proxy, since the variable may be meant for others.
    error: Option<SegmentError>,
}

impl Proxies {
    /// `store` has the `AWS_*` variables that apply, and `process` the general ones.
    pub(super) fn new(store: &Environment, process: &Environment) -> Result<Proxies, SegmentError> {
        if let Some(text) = store.value("AWS_PROXY_URL") {
            let url = parse_url("AWS_PROXY_URL", text)?;
            let excludes = store.value("AWS_PROXY_EXCLUDES").unwrap_or_default();
            let for_http = Proxy::new(Ok(url.clone()), excludes);
            let for_https = Proxy::new(Ok(url), excludes);
            return Ok(Proxies { for_http, for_https });
        }
        // In a CGI program, a header of the request can set HTTP_PROXY.
        if process.value("REQUEST_METHOD").is_some() {
            return Ok(Proxies::default());
        }
        Ok(Proxies {
            for_http: Proxy::of_process(process, ["HTTP_PROXY", "http_proxy"]),
            for_https: Proxy::of_process(process, ["HTTPS_PROXY", "https_proxy"]),
        })
    }

    pub(super) fn choose(&self, target: &Uri) -> Result<Option<Intercept>, SegmentError> {
        let proxy = if is_https(target) { &self.for_https } else { &self.for_http };
        let Some(proxy) = proxy else { return Ok(None) };
        match (proxy.matcher.intercept(target), &proxy.error) {
            (Some(_), Some(error)) => Err(error.clone()),
            (chosen, _) => Ok(chosen),
        }
    }
}

impl Proxy {
    fn new(url: Result<Url, SegmentError>, excludes: &str) -> Option<Proxy> {
        // The matcher applies `*` to names, but not to addresses.
        if excludes.split(',').any(|host| host.trim() == "*") {
            return None;
        }
        let text = url.as_ref().map_or(PLACEHOLDER_URL, Url::as_str);
        let matcher = Matcher::builder().all(text).no(excludes).build_lossy();
        Some(Proxy { matcher, error: url.err() })
    }

    fn of_process(process: &Environment, names: [&'static str; 2]) -> Option<Proxy> {
        let (name, text) = process.first_set(names).or_else(|| process.first_set(["ALL_PROXY", "all_proxy"]))?;
        let excludes = process.first_set(["NO_PROXY", "no_proxy"]).map_or("", |(_, text)| text);
        Proxy::new(parse_url(name, text), excludes)
    }
}

pub(super) fn is_https(target: &Uri) -> bool {
    target.scheme() == Some(&Scheme::HTTPS)
}

/// The error does not quote the text, which may hold a password.
fn parse_url(name: &'static str, text: &str) -> Result<Url, SegmentError> {
    let parsed = if text.contains("://") { Url::parse(text) } else { Url::parse(&format!("http://{text}")) };
    if parsed.as_ref().is_ok_and(|url| url.scheme().starts_with("socks")) {
        return Err(bad_setting(name, "SOCKS is not supported, only HTTP and HTTPS proxies are"));
    }
    let usable = parsed.ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    // An `@` after the host shows that the parser has taken a part of the password for the host.
    let usable = usable.filter(|url| !url.path().contains('@') && url.query().is_none() && url.fragment().is_none());
    let usable = usable.filter(|url| url.as_str().parse::<Uri>().is_ok());
    usable.ok_or_else(|| bad_setting(name, "it is not like http://USER:PASSWORD@HOST:PORT, with percent-encoding"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(variables: &[(&str, &str)], target: &str) -> Result<Option<String>, String> {
        let environment = Environment::of(variables.iter().copied());
        let proxies = Proxies::new(&environment, &environment).map_err(|error| error.to_string())?;
        let proxy = proxies.choose(&target.parse().unwrap()).map_err(|error| error.to_string())?;
        Ok(proxy.map(|proxy| proxy.uri().to_string()))
    }

    #[test]
    fn most_specific_variable_counts() {
        let variables = [("ALL_PROXY", "all:1"), ("https_proxy", "secure:1"), ("AWS_PROXY_URL", "own:1")];
        assert_eq!(chosen(&variables[..2], "http://store").unwrap().unwrap(), "http://all:1/");
        assert_eq!(chosen(&variables[..2], "https://store").unwrap().unwrap(), "http://secure:1/");
        assert_eq!(chosen(&variables, "https://store").unwrap().unwrap(), "http://own:1/");
        assert_eq!(chosen(&[("HTTPS_PROXY", ""), ("https_proxy", "secure:1")], "https://store"), Ok(None));
    }

    #[test]
    fn star_excludes_addresses_too() {
        for excludes in ["*", "other, *", "127.0.0.0/8"] {
            assert_eq!(chosen(&[("HTTPS_PROXY", "proxy:1"), ("NO_PROXY", excludes)], "https://127.0.0.1"), Ok(None));
        }
    }

    #[test]
    fn invalid_proxy_fails_only_the_requests_that_it_applies_to() {
        for url in ["htp://a:secret@b", "socks5://b", "a:secret@b:99999", "http://a:1/secret@b", "a:1#secret@b"] {
            for name in ["HTTPS_PROXY", "AWS_PROXY_URL"] {
                let refusal = chosen(&[(name, url)], "https://store").unwrap_err();
                assert!(refusal.starts_with(name) && !refusal.contains("secret"), "{refusal}");
            }
            assert_eq!(chosen(&[("HTTPS_PROXY", url)], "http://store"), Ok(None));
            assert_eq!(chosen(&[("HTTPS_PROXY", url), ("NO_PROXY", "store")], "https://store"), Ok(None));
        }
    }

    #[test]
    fn socks_proxy_is_refused_by_name() {
        let refusal = chosen(&[("ALL_PROXY", "socks5h://a:secret@b:1080")], "https://store").unwrap_err();
        assert!(refusal.contains("SOCKS is not supported") && !refusal.contains("secret"), "{refusal}");
    }

    #[test]
    fn password_may_have_an_unencoded_at_sign() {
        let process = Environment::of([("HTTPS_PROXY", "http://a:b@c@proxy:1")]);
        let proxies = Proxies::new(&Environment::default(), &process).unwrap();
        let proxy = proxies.choose(&Uri::from_static("https://store")).unwrap().unwrap();
        assert_eq!(proxy.basic_auth().unwrap(), "Basic YTpiQGM=");
    }
}
