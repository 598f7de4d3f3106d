//! A bucket of S3 or of a compatible store: its address and the client's settings.
//!
//! Objects are uploaded in one request. A segment has at most about 16 MiB and a client uploads
//! several at once, so multipart uploads would only add two round trips and leave unfinished
//! uploads behind.
//!
//! Not here: how the store verifies an upload (`s3/upload.rs`).

mod hashing;
mod keys;
mod upload;

use std::fmt;
use std::sync::Arc;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::list::PaginatedListStore;
use object_store::path::Path;
use object_store::{ObjectStore, PutOptions, PutPayload};

use self::upload::Uploader;
use super::bucket::{Bucket, no_retry, parse_endpoint};
use super::classify::{classify, root_cause};
use super::credentials::Credentials;
use super::environment::{Environment, Profile, bad_setting};
use super::objects::RequestFailure;
use super::transport::{HttpTransport, Route};
use crate::error::SegmentError;

/// The clients and credentials for one bucket.
pub(super) struct S3Bucket {
    pub(super) client: AmazonS3,
    /// The endpoint in use; none for AWS's default.
    pub(super) endpoint: Option<String>,
    /// None if requests are not signed.
    pub(super) credentials: Option<Arc<Credentials>>,
    /// For requests that object_store cannot make: the bucket's URL, and how to sign and send.
    pub(super) url: String,
    pub(super) region: String,
    pub(super) is_requester_paying: bool,
    pub(super) transport: HttpTransport,
    uploader: Uploader,
    batch_client: AmazonS3,
}

impl fmt::Debug for S3Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.client)
    }
}

impl S3Bucket {
    /// Sends no request. `endpoint` takes precedence over the environment.
    pub(super) fn open(
        name: &str,
        endpoint: Option<&str>,
        environment: &Environment,
    ) -> Result<S3Bucket, SegmentError> {
        let profile = environment.profile()?;
        let endpoint = endpoint.or_else(|| environment.endpoint(&profile));
        let address = Address::of(name, endpoint, environment.flag("AWS_VIRTUAL_HOSTED_STYLE_REQUEST")?)?;
        let builder = configured(environment, &profile)?;
        let transport = HttpTransport::new(environment, &profile, address.route)?;
        let region = builder.get_config_value(&AmazonS3ConfigKey::Region).unwrap_or_default();
        let mut builder = builder
            .with_bucket_name(name)
            .with_virtual_hosted_style_request(address.is_virtual_hosted)
            .with_http_connector(transport.clone())
            .with_disable_bulk_delete(true)
            .with_retry(no_retry());
        if let Some(url) = &address.url {
            builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, url);
        }
        let mut credentials = None;
        if environment.flag("AWS_SKIP_SIGNATURE")? != Some(true) {
            let found = Credentials::new(keys::find(environment, &profile, &builder)?);
            builder = builder.with_credentials(found.for_s3());
            credentials = Some(found);
        }
        let bad = |error: object_store::Error| bad_setting("an AWS_* variable", &root_cause(&error));
        Ok(S3Bucket {
            client: builder.clone().build().map_err(bad)?,
            batch_client: builder.clone().with_disable_bulk_delete(false).build().map_err(bad)?,
            endpoint: endpoint.map(Into::into),
            credentials,
            url: address.bucket_url(name, &region),
            region,
            is_requester_paying: builder.get_config_value(&AmazonS3ConfigKey::RequestPayer).is_some_and(|value| {
                matches!(value.to_ascii_lowercase().as_str(), "1" | "true" | "on" | "yes" | "y" | "requester")
            }),
            transport,
            uploader: Uploader::new(builder, environment, address.is_aws).map_err(bad)?,
        })
    }
}

#[async_trait::async_trait]
impl Bucket for S3Bucket {
    fn client(&self) -> Arc<dyn ObjectStore> {
        Arc::new(self.client.clone())
    }

    fn pages(&self) -> &dyn PaginatedListStore {
        &self.client
    }

    fn batch_client(&self) -> Option<&dyn ObjectStore> {
        Some(&self.batch_client)
    }

    fn endpoint(&self) -> Option<&str> {
        self.endpoint.as_deref()
    }

    fn credentials(&self) -> Option<&Credentials> {
        self.credentials.as_deref()
    }

    async fn put(
        &self,
        key: &Path,
        payload: PutPayload,
        options: PutOptions,
        store: &str,
    ) -> Result<(), RequestFailure> {
        self.uploader.put(key, payload, options).await.map_err(|error| classify(&error, store, false))
    }
}

/// A builder with the region and all variables but the keys.
fn configured(environment: &Environment, profile: &Profile) -> Result<AmazonS3Builder, SegmentError> {
    let mut builder = AmazonS3Builder::new();
    for (key, value) in environment.aws().filter(|(key, _)| !is_secret(key)) {
        if let Ok(key) = key.to_ascii_lowercase().parse::<AmazonS3ConfigKey>() {
            builder = builder.with_config(key, value);
        }
    }
    let region = environment.value("AWS_REGION").or(environment.value("AWS_DEFAULT_REGION"));
    let region = region.or(profile.region.as_deref()).unwrap_or("us-east-1");
    match region.bytes().all(|byte| byte.is_ascii_graphic()) {
        true => Ok(builder.with_region(region)),
        false => Err(bad_setting("AWS_REGION or region", &format!("{region:?} is not a region"))),
    }
}

fn is_secret(variable: &str) -> bool {
    matches!(variable, "AWS_ACCESS_KEY_ID" | "AWS_SECRET_ACCESS_KEY" | "AWS_SESSION_TOKEN" | "AWS_TOKEN")
}

/// Where requests go.
#[derive(Debug)]
struct Address {
    /// None for AWS's default. Holds the bucket if that is a part of the host name.
    url: Option<String>,
    is_virtual_hosted: bool,
    is_aws: bool,
    route: Route,
}

impl Address {
    fn bucket_url(&self, bucket: &str, region: &str) -> String {
        match (&self.url, self.is_virtual_hosted) {
            (Some(url), true) => format!("{url}/"),
            (Some(url), false) => format!("{url}/{bucket}"),
            (None, true) => format!("https://{bucket}.s3.{region}.amazonaws.com/"),
            (None, false) => format!("https://s3.{region}.amazonaws.com/{bucket}"),
        }
    }

    fn of(bucket: &str, endpoint: Option<&str>, virtual_hosted: Option<bool>) -> Result<Address, SegmentError> {
        let Some(endpoint) = endpoint else {
            // A host name with a dot in the bucket's name would not match AWS's certificate.
            let is_virtual_hosted = virtual_hosted != Some(false) && !bucket.contains('.');
            return Ok(Address { url: None, is_virtual_hosted, is_aws: true, route: Route::Https });
        };
        let (url, route) = parse_endpoint(endpoint)?;
        // An IP address has no subdomains.
        let domain = url.domain().unwrap_or_default();
        let is_virtual_hosted = virtual_hosted == Some(true) && !domain.is_empty();
        let mut url = endpoint.trim_end_matches('/').to_owned();
        if is_virtual_hosted && !domain.starts_with(&format!("{bucket}.")) {
            url = url.replacen("://", &format!("://{bucket}."), 1);
        }
        let is_aws = domain.trim_end_matches(".cn").ends_with(".amazonaws.com");
        Ok(Address { url: Some(url), is_virtual_hosted, is_aws, route })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::mock;

    const KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "hush")];

    fn open(variables: &[(&str, &str)]) -> Result<S3Bucket, SegmentError> {
        S3Bucket::open("bucket", None, &mock::variables(variables).into_iter().collect())
    }

    #[test]
    fn keys_of_the_environment_are_enough() {
        assert!(!format!("{:?}", open(&KEYS).unwrap()).contains("hush"));
    }

    #[test]
    fn bad_settings_are_named_without_secrets() {
        for (variables, expected) in [
            (&[("AWS_EC2_METADATA_DISABLED", "true")][..], "neither variables nor a profile"),
            (&KEYS[..1], "without its secret"),
            (&KEYS[1..], "without its id"),
            (&[("AWS_ACCESS_KEY_ID", "id\r"), KEYS[1]], "a line end"),
            (&[("AWS_REGION", "eu\r")], "is not a region"),
            (&[("AWS_UNSIGNED_PAYLOAD", "perhaps")], "perhaps"),
            (&[("AWS_PROXY_URL", "http://me:hush@")], "AWS_PROXY_URL cannot be used"),
        ] {
            let message = open(variables).unwrap_err().to_string();
            assert!(message.contains(expected) && !message.contains("hush"), "{message}");
        }
    }

    #[test]
    fn bad_endpoints_are_refused() {
        for (endpoint, expected) in [
            ("localhost:9000", "the endpoint `localhost:9000`"),
            ("http://me:hush@localhost", "must not hold credentials"),
            ("me:hush@localhost", "must not hold credentials"),
            ("http://", "names no host"),
            ("http://localhost:port", "is not a URL"),
            ("http://localhost\r", "is not a URL"),
        ] {
            let message = Address::of("b", Some(endpoint), None).unwrap_err().to_string();
            assert!(message.contains(expected) && !message.contains("hush"), "{message}");
        }
    }

    #[tokio::test]
    async fn plain_http_needs_an_http_endpoint() {
        use object_store::client::{HttpRequestBody, HttpService};
        let server = mock::Mock::start(|_| mock::ok(""));
        let environment = mock::variables(&[("AWS_ALLOW_HTTP", "true")]).into_iter().collect();
        for (endpoint, is_allowed) in
            [(Some("http://localhost"), true), (Some("https://localhost"), false), (None, false)]
        {
            let route = Address::of("b", endpoint, None).unwrap().route;
            let transport = HttpTransport::new(&environment, &Profile::default(), route).unwrap();
            let request = http::Request::get(server.url()).body(HttpRequestBody::empty()).unwrap();
            assert_eq!(transport.call(request).await.is_ok(), is_allowed, "{endpoint:?}");
        }
    }

    #[test]
    fn virtual_hosted_addresses_hold_the_bucket_once() {
        for (endpoint, url, is_virtual_hosted) in [
            ("https://store.test/", "https://b.store.test", true),
            ("https://b.store.test", "https://b.store.test", true),
            ("http://127.0.0.1:9000", "http://127.0.0.1:9000", false),
        ] {
            let address = Address::of("b", Some(endpoint), Some(true)).unwrap();
            assert_eq!((address.url.as_deref(), address.is_virtual_hosted), (Some(url), is_virtual_hosted));
        }
    }
}
