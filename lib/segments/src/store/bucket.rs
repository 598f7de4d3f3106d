//! What Pando needs from a bucket of any cloud, beyond the calls that object_store has for all.
//!
//! Invariant: a method makes one try. Deadlines and retries are in [`super::objects`].

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use object_store::list::PaginatedListStore;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutOptions, PutPayload, RetryConfig};
use reqwest::Url;

use super::classify::classify;
use super::credentials::Credentials;
use super::objects::RequestFailure;
use super::transport::Route;
use crate::error::SegmentError;

/// The parameter `store` is the store's address, for messages.
#[async_trait::async_trait]
pub(super) trait Bucket: fmt::Debug + Send + Sync {
    fn client(&self) -> Arc<dyn ObjectStore>;

    fn pages(&self) -> &dyn PaginatedListStore;

    /// The endpoint in use; none for the cloud's default.
    fn endpoint(&self) -> Option<&str>;

    /// None if requests are not signed.
    fn credentials(&self) -> Option<&Credentials>;

    /// Whether a request can ask for the last bytes of an object.
    fn takes_suffix_ranges(&self) -> bool {
        true
    }

    /// A client that deletes many objects with one request, if the cloud can.
    fn batch_client(&self) -> Option<&dyn ObjectStore> {
        None
    }

    /// Stores an object. Fails if the store has received other bytes.
    async fn put(
        &self,
        key: &Path,
        payload: PutPayload,
        options: PutOptions,
        store: &str,
    ) -> Result<(), RequestFailure>;

    async fn delete(&self, key: &Path, store: &str) -> Result<(), RequestFailure> {
        self.client().delete(key).await.map_err(|error| classify(&error, store, false))
    }
}

/// Disables the retries of object_store.
pub(super) fn no_retry() -> RetryConfig {
    RetryConfig { max_retries: 0, retry_timeout: Duration::ZERO, ..RetryConfig::default() }
}

pub(super) fn parse_endpoint(endpoint: &str) -> Result<(Url, Route), SegmentError> {
    if endpoint.contains(['@', '?']) {
        return Err(SegmentError::Endpoint { endpoint: "...".into(), why: "it must not hold credentials" });
    }
    let bad = |why| SegmentError::Endpoint { endpoint: endpoint.to_owned(), why };
    let route = match endpoint.split_once("://") {
        Some(("http", _)) => Route::Http,
        Some(("https", _)) => Route::Https,
        _ => return Err(bad("it must begin with https:// or http://")),
    };
    let url = Url::parse(endpoint).ok().filter(|_| endpoint.parse::<http::Uri>().is_ok());
    Ok((url.ok_or_else(|| bad("it names no host, or is not a URL"))?, route))
}

/// Refuses an endpoint to which a token would travel in the clear. Unlike a signature, a token can
/// be used again by whoever sees it.
pub(super) fn require_private(endpoint: &str) -> Result<(), SegmentError> {
    let (url, route) = parse_endpoint(endpoint)?;
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback());
    match route == Route::Https || is_loopback {
        true => Ok(()),
        false => {
            Err(SegmentError::Endpoint { endpoint: endpoint.to_owned(), why: "a token is not sent by plain HTTP" })
        }
    }
}
