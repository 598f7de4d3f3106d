//! Finds, caches and renews the credentials that sign requests.
//!
//! They are fetched before a request and outside its deadline, so a response of the credential
//! service is never mistaken for one of the store.
//!
//! Not here: the profile files ([`super::environment`]).
//!
//! Invariants: a failed refresh keeps the current credentials, and no error contains a secret.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AwsCredential, AwsCredentialProvider};
use object_store::{CredentialProvider, RetryConfig};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout};

use super::classify::summary;
use super::environment::{Environment, Profile};
use super::transport::{HttpTransport, Route};
use crate::error::SegmentError;

/// How often profile files are read again. A service is only asked shortly before its credentials
/// expire.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// How long a refresh may delay the one call that makes it.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long calls wait when there are no usable credentials.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between forced fetches, so that rejected credentials do not flood their service.
const FETCH_PAUSE: Duration = Duration::from_millis(500);

pub(super) type Keys = Arc<AwsCredential>;

/// The current keys of a bucket, and their source.
pub(super) struct Credentials {
    /// The keys in use, and when their source was last asked.
    current: Mutex<Option<(Keys, Instant)>>,
    fetcher: tokio::sync::Mutex<Fetcher>,
}

struct Fetcher {
    source: Source,
    /// The end time and the result of the last fetch, for the calls that waited for it.
    last: Option<(Instant, Result<Keys, SegmentError>)>,
}

enum Source {
    Variables(Keys),
    Profile(Environment),
    Service { name: &'static str, builder: Box<AmazonS3Builder>, cache: Option<AwsCredentialProvider> },
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials")
    }
}

impl Credentials {
    /// Chooses the source: variables, else the profile, else a service. Nothing is sent yet.
    pub(super) fn find(
        environment: &Environment,
        profile: &Profile,
        builder: &AmazonS3Builder,
    ) -> Result<Credentials, SegmentError> {
        let value = |name| environment.value(name);
        let token = value("AWS_SESSION_TOKEN").or(value("AWS_TOKEN"));
        let source = match keys(value("AWS_ACCESS_KEY_ID"), value("AWS_SECRET_ACCESS_KEY"), token)? {
            Some(keys) => Source::Variables(keys),
            None if keys_of(profile)?.is_some() => Source::Profile(environment.clone()),
            None => service(environment, profile, builder)?,
        };
        Ok(Credentials { current: Mutex::default(), fetcher: Fetcher { source, last: None }.into() })
    }

    /// The keys for the next request.
    pub(super) async fn prepare(&self) -> Result<Keys, SegmentError> {
        let current = self.current().clone();
        let Some((keys, checked)) = current else { return self.renew(Instant::now()).await };
        if checked.elapsed() < REFRESH_INTERVAL {
            return Ok(keys);
        }
        let Ok(mut fetcher) = self.fetcher.try_lock() else { return Ok(keys) };
        let keys = fetcher.source.fetch(REFRESH_TIMEOUT).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "the S3 credentials cannot be refreshed; the previous ones stay in use");
            keys
        });
        *self.current() = Some((keys.clone(), Instant::now()));
        Ok(keys)
    }

    /// Returns keys that were fetched from their source after `since`, bypassing all caches.
    pub(super) async fn renew(&self, since: Instant) -> Result<Keys, SegmentError> {
        let mut fetcher = self.fetcher.lock().await;
        let Fetcher { source, last } = &mut *fetcher;
        if let Some((_, result)) = last.as_ref().filter(|(ended, _)| *ended > since) {
            return result.clone();
        }
        if let (Source::Service { cache, .. }, Some((ended, _))) = (&mut *source, &*last) {
            *cache = None;
            tokio::time::sleep_until(*ended + FETCH_PAUSE).await;
        }
        let result = source.fetch(FETCH_TIMEOUT).await;
        if let Ok(keys) = &result {
            *self.current() = Some((keys.clone(), Instant::now()));
        }
        *last = Some((Instant::now(), result.clone()));
        result
    }

    fn current(&self) -> MutexGuard<'_, Option<(Keys, Instant)>> {
        self.current.lock()
    }
}

#[async_trait::async_trait]
impl CredentialProvider for Credentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Keys> {
        let keys = self.current().as_ref().map(|(keys, _)| keys.clone());
        keys.ok_or_else(|| object_store::Error::Generic { store: "S3", source: "no credentials were prepared".into() })
    }
}

impl Source {
    async fn fetch(&mut self, time_max: Duration) -> Result<Keys, SegmentError> {
        match self {
            Source::Variables(keys) => Ok(keys.clone()),
            Source::Profile(environment) => {
                let environment = environment.clone();
                let read = timeout(time_max, tokio::task::spawn_blocking(move || environment.profile())).await;
                let Ok(Ok(profile)) = read else { return Err(no_credentials("the profile cannot be read in time")) };
                keys_of(&profile?)?.ok_or_else(|| no_credentials("the profile has no keys"))
            }
            Source::Service { name, builder, cache } => {
                let asked = async {
                    let provider = match cache.clone() {
                        Some(provider) => provider,
                        None => builder.as_ref().clone().build()?.credentials().clone(),
                    };
                    cache.insert(provider).get_credential().await
                };
                let why = match timeout(time_max, asked).await {
                    Ok(Ok(keys)) => return printable(keys),
                    Ok(Err(error)) => summary(&error),
                    Err(_) => "no answer".to_owned(),
                };
                Err(no_credentials(&format!("neither variables nor a profile, and none from {name}: {why}")))
            }
        }
    }
}

/// The service that object_store chooses for these variables.
fn service(environment: &Environment, profile: &Profile, builder: &AmazonS3Builder) -> Result<Source, SegmentError> {
    const CONTAINER: &str = "the container's credential service";
    let has = |name| environment.value(name).is_some();
    let (name, route) = if has("AWS_WEB_IDENTITY_TOKEN_FILE") && has("AWS_ROLE_ARN") {
        ("the web identity", Route::Https)
    } else if has("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") {
        (CONTAINER, Route::Direct)
    } else if let Some(uri) = environment.value("AWS_CONTAINER_CREDENTIALS_FULL_URI")
        && has("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")
    {
        (CONTAINER, if uri.starts_with("https:") { Route::Https } else { Route::Direct })
    } else if let Some(key) = &profile.unsupported_source {
        return Err(no_credentials(&format!(
            "the profile uses {key}, which is not supported; `aws configure export-credentials` prints its keys"
        )));
    } else if environment.flag("AWS_EC2_METADATA_DISABLED")? == Some(true) {
        return Err(no_credentials("neither variables nor a profile"));
    } else {
        ("an instance role", Route::Direct)
    };
    let retry = RetryConfig { max_retries: 2, ..RetryConfig::default() };
    let builder =
        builder.clone().with_retry(retry).with_http_connector(HttpTransport::new(environment, profile, route)?);
    Ok(Source::Service { name, builder: Box::new(builder), cache: None })
}

fn keys_of(profile: &Profile) -> Result<Option<Keys>, SegmentError> {
    keys(profile.key_id.as_deref(), profile.secret.as_deref(), profile.token.as_deref())
}

fn keys(id: Option<&str>, secret: Option<&str>, token: Option<&str>) -> Result<Option<Keys>, SegmentError> {
    match (id, secret) {
        (Some(id), Some(secret)) => {
            let keys = AwsCredential { key_id: id.into(), secret_key: secret.into(), token: token.map(Into::into) };
            printable(Arc::new(keys)).map(Some)
        }
        (Some(_), None) => Err(no_credentials("an access key id without its secret")),
        (None, Some(_)) => Err(no_credentials("a secret access key without its id")),
        (None, None) => Ok(None),
    }
}

/// Refuses keys that are invalid in an HTTP header, because object_store panics on them.
fn printable(keys: Keys) -> Result<Keys, SegmentError> {
    let has_control = keys.token.iter().chain([&keys.key_id]).any(|text| text.contains(char::is_control));
    match has_control {
        true => Err(no_credentials("the key id or the token holds a line end or another control character")),
        false => Ok(keys),
    }
}

fn no_credentials(why: &str) -> SegmentError {
    SegmentError::NoCredentials { why: why.to_owned() }
}
