//! A bucket of Google Cloud Storage, through its XML API.
//!
//! Not here: finding its credentials (`google/keys.rs`).

mod keys;

use std::fmt;
use std::sync::Arc;

use object_store::gcp::{GcpCredential, GoogleCloudStorage, GoogleCloudStorageBuilder};
use object_store::list::PaginatedListStore;
use object_store::path::Path;
use object_store::{ObjectStore, PutOptions, PutPayload, StaticCredentialProvider};

use super::bucket::{Bucket, no_retry, parse_endpoint, require_private};
use super::classify::{classify, root_cause};
use super::credentials::Credentials;
use super::environment::Environment;
use super::objects::RequestFailure;
use super::transport::{HttpTransport, Route};
use super::{address_error, receipt};
use crate::error::SegmentError;

pub(super) struct GoogleBucket {
    client: GoogleCloudStorage,
    endpoint: Option<String>,
    credentials: Option<Arc<Credentials>>,
}

impl fmt::Debug for GoogleBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.client)
    }
}

impl GoogleBucket {
    /// Sends no request. `endpoint` takes precedence over the environment.
    pub(super) fn open(
        name: &str,
        endpoint: Option<&str>,
        environment: &Environment,
    ) -> Result<GoogleBucket, SegmentError> {
        let store = format!("gs://{name}");
        let endpoint = endpoint.map(str::to_owned).or_else(|| emulator(environment));
        let endpoint = endpoint.or_else(|| environment.default_endpoint().map(str::to_owned));
        let route = endpoint.as_deref().map(parse_endpoint).transpose()?.map_or(Route::Https, |(_, route)| route);
        let mut builder = GoogleCloudStorageBuilder::new()
            .with_bucket_name(name)
            .with_http_connector(HttpTransport::plain(route)?)
            // Batches belong to the JSON API, which an endpoint for the XML API may lack.
            .with_disable_bulk_delete(true)
            .with_retry(no_retry());
        let credentials = keys::find(&store, environment, route == Route::Http)?.map(Credentials::new);
        if let Some(endpoint) = &endpoint {
            if credentials.is_some() {
                require_private(endpoint)?;
            }
            builder = builder.with_base_url(endpoint.trim_end_matches('/'));
        }
        builder = match &credentials {
            Some(credentials) => builder.with_credentials(credentials.for_google()),
            // Without any credentials, object_store would search for some.
            None => builder
                .with_credentials(Arc::new(StaticCredentialProvider::new(GcpCredential { bearer: String::new() })))
                .with_skip_signature(true),
        };
        let client = builder.build().map_err(|error| address_error(&store, &root_cause(&error)))?;
        Ok(GoogleBucket { client, endpoint, credentials })
    }
}

/// Google's libraries take this variable with or without a scheme.
fn emulator(environment: &Environment) -> Option<String> {
    let host = environment.value("STORAGE_EMULATOR_HOST")?;
    Some(if host.contains("://") { host.to_owned() } else { format!("http://{host}") })
}

#[async_trait::async_trait]
impl Bucket for GoogleBucket {
    fn client(&self) -> Arc<dyn ObjectStore> {
        Arc::new(self.client.clone())
    }

    fn pages(&self) -> &dyn PaginatedListStore {
        &self.client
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
        let result = self.client.put_opts(key, payload.clone(), options).await;
        receipt::check_google(&result.map_err(|error| classify(&error, store, false))?, &payload, store)
    }
}
