//! Caches and renews the credentials that sign requests.
//!
//! They are fetched before a request and outside its deadline, so a response of the credential
//! service is never mistaken for one of the store.
//!
//! Not here: where each cloud has them (`s3/keys.rs`, `google.rs`, `azure/keys.rs`).
//!
//! Invariants: a failed refresh keeps the current credentials, and no error contains a secret.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use object_store::aws::{AwsCredential, AwsCredentialProvider};
use object_store::azure::{AzureCredential, AzureCredentialProvider};
use object_store::gcp::{GcpCredential, GcpCredentialProvider};
use object_store::{CredentialProvider, RetryConfig};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::classify::summary;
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

/// What a request is signed with.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Keys {
    S3(Arc<AwsCredential>),
    Google(Arc<GcpCredential>),
    Azure(Arc<AzureCredential>),
}

/// The client of a credential service. It caches keys until shortly before they expire.
#[derive(Clone)]
pub(super) enum Provider {
    S3(AwsCredentialProvider),
    Google(GcpCredentialProvider),
    Azure(AzureCredentialProvider),
}

/// Makes a provider, or says why it cannot. It may read files.
type Connect = Arc<dyn Fn() -> Result<Provider, String> + Send + Sync>;

/// Where keys come from.
pub(super) enum Source {
    Fixed(Keys),
    /// `late` is the error if the file cannot be read in time.
    File {
        read: Arc<dyn Fn() -> Result<Keys, SegmentError> + Send + Sync>,
        late: SegmentError,
    },
    /// `refuse` makes the error from its cause.
    Service {
        connect: Connect,
        refuse: Box<dyn Fn(&str) -> SegmentError + Send>,
        cache: Option<Provider>,
    },
}

/// The current keys of a bucket, and their source.
pub(super) struct Credentials {
    /// The keys in use, and when their source was last asked.
    current: Mutex<Option<(Keys, Instant)>>,
    fetcher: tokio::sync::Mutex<Fetcher>,
    is_from_service: bool,
    /// For the task that refreshes the keys of a service.
    own: Weak<Credentials>,
}

struct Fetcher {
    source: Source,
    /// The end time and the result of the last fetch, for the calls that waited for it.
    last: Option<(Instant, Result<Keys, SegmentError>)>,
}

/// Gives a client of object_store the keys that were prepared for its request.
#[derive(Debug)]
struct PreparedKeys<K> {
    credentials: Arc<Credentials>,
    select: fn(Keys) -> Option<Arc<K>>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials")
    }
}

impl Credentials {
    /// Sends nothing yet.
    pub(super) fn new(source: Source) -> Arc<Credentials> {
        Arc::new_cyclic(|own| Credentials {
            current: Mutex::default(),
            is_from_service: matches!(source, Source::Service { .. }),
            fetcher: Fetcher { source, last: None }.into(),
            own: own.clone(),
        })
    }

    pub(super) fn is_from_service(&self) -> bool {
        self.is_from_service
    }

    pub(super) fn for_s3(self: &Arc<Self>) -> AwsCredentialProvider {
        let select = |keys| if let Keys::S3(keys) = keys { Some(keys) } else { None };
        Arc::new(PreparedKeys { credentials: self.clone(), select })
    }

    pub(super) fn for_google(self: &Arc<Self>) -> GcpCredentialProvider {
        let select = |keys| if let Keys::Google(keys) = keys { Some(keys) } else { None };
        Arc::new(PreparedKeys { credentials: self.clone(), select })
    }

    pub(super) fn for_azure(self: &Arc<Self>) -> AzureCredentialProvider {
        let select = |keys| if let Keys::Azure(keys) = keys { Some(keys) } else { None };
        Arc::new(PreparedKeys { credentials: self.clone(), select })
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
            tracing::warn!(%error, "the store's credentials cannot be refreshed; the previous ones stay in use");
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
            let is_first = self.current().replace((keys.clone(), Instant::now())).is_none();
            if is_first && self.is_from_service {
                pando_tasks::spawn_critical("credential-refresh", keep_fresh(self.own.clone()));
            }
        }
        *last = Some((Instant::now(), result.clone()));
        result
    }

    fn current(&self) -> MutexGuard<'_, Option<(Keys, Instant)>> {
        self.current.lock()
    }
}

/// Renews the keys of an idle client too, so that a short outage of their service is not noticed.
fn keep_fresh(credentials: Weak<Credentials>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        loop {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            let Some(credentials) = credentials.upgrade() else { return };
            credentials.prepare().await.ok();
        }
    })
}

#[async_trait::async_trait]
impl<K: fmt::Debug + Send + Sync> CredentialProvider for PreparedKeys<K> {
    type Credential = K;

    async fn get_credential(&self) -> object_store::Result<Arc<K>> {
        let keys = self.credentials.current().as_ref().and_then(|(keys, _)| (self.select)(keys.clone()));
        keys.ok_or_else(|| object_store::Error::Generic {
            store: "bucket",
            source: "no credentials were prepared".into(),
        })
    }
}

impl Keys {
    /// Refuses keys that are invalid in an HTTP header, because object_store panics on them.
    pub(super) fn printable(self) -> Result<Keys, &'static str> {
        let has_control = |text: &String| text.contains(char::is_control);
        let is_invalid = match &self {
            Keys::S3(keys) => keys.token.iter().chain([&keys.key_id]).any(has_control),
            Keys::Google(keys) => has_control(&keys.bearer),
            Keys::Azure(keys) => matches!(&**keys, AzureCredential::BearerToken(token) if has_control(token)),
        };
        match is_invalid {
            true => Err("the key id or the token holds a line end or another control character"),
            false => Ok(self),
        }
    }
}

impl Provider {
    async fn keys(&self) -> object_store::Result<Keys> {
        match self {
            Provider::S3(provider) => provider.get_credential().await.map(Keys::S3),
            Provider::Google(provider) => provider.get_credential().await.map(Keys::Google),
            Provider::Azure(provider) => provider.get_credential().await.map(Keys::Azure),
        }
    }
}

impl Source {
    pub(super) fn service(
        connect: impl Fn() -> Result<Provider, String> + Send + Sync + 'static,
        refuse: impl Fn(&str) -> SegmentError + Send + 'static,
    ) -> Source {
        Source::Service { connect: Arc::new(connect), refuse: Box::new(refuse), cache: None }
    }

    async fn fetch(&mut self, time_max: Duration) -> Result<Keys, SegmentError> {
        match self {
            Source::Fixed(keys) => Ok(keys.clone()),
            Source::File { read, late } => {
                let read = read.clone();
                match timeout(time_max, spawn_blocking(move || read())).await {
                    Ok(Ok(keys)) => keys,
                    _ => Err(late.clone()),
                }
            }
            Source::Service { connect, refuse, cache } => match timeout(time_max, ask(connect.clone(), cache)).await {
                Ok(keys) => keys.map_err(|why| refuse(&why)),
                Err(_) => Err(refuse("no answer")),
            },
        }
    }
}

async fn ask(connect: Connect, cache: &mut Option<Provider>) -> Result<Keys, String> {
    let provider = match cache.clone() {
        Some(provider) => provider,
        None => spawn_blocking(move || connect()).await.map_err(|_| "the search was interrupted")??,
    };
    let keys = cache.insert(provider).keys().await.map_err(|error| summary(&error))?;
    Ok(keys.printable()?)
}

/// The retries of a request to a credential service.
pub(super) fn service_retry() -> RetryConfig {
    RetryConfig { max_retries: 2, ..RetryConfig::default() }
}
