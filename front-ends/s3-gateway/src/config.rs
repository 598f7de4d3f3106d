//! The settings of a gateway.

use std::path::PathBuf;
use std::time::Duration;

use pando_client::{CacheGroupConfig, ClientConfig};

/// The time that AWS recommends for ending incomplete uploads.
const UPLOAD_EXPIRY: Duration = Duration::from_secs(7 * 24 * 3600);

/// What a gateway serves, and where.
#[derive(Debug, Clone)]
pub struct GatewayConfig {
    /// The metadata servers, as for `Client::connect`.
    pub meta: String,
    /// The settings of the clients. All tenants share its `memory_max`.
    pub client: ClientConfig,
    /// The directory of the buckets, for keys that have neither a root nor a tenant.
    pub root: String,
    /// `HOST:PORT`.
    pub listen: String,
    /// The files of the certificate chain and of its key.
    pub https: Option<(PathBuf, PathBuf)>,
    /// Permits plain HTTP on an address that other machines can reach.
    pub allow_remote: bool,
    /// Permits public ACLs, and serves requests without a signature under them.
    pub allow_public: bool,
    /// The only region that signatures may name. `None` accepts all.
    pub region: Option<String>,
    /// An upload ends after this time without a new part.
    pub upload_expiry: Duration,
    /// The origins whose pages a browser may let call the gateway. `*` stands for all.
    pub cors_origins: Vec<String>,
    /// The file that gets a line for each request.
    pub access_log: Option<PathBuf>,
    /// Each tenant's client reads from that tenant's group of this name.
    pub cache_group: Option<CacheGroupConfig>,
}

impl GatewayConfig {
    /// Serves the top directory over plain HTTP, to signed requests only.
    pub fn new(meta: String, client: ClientConfig, listen: String) -> GatewayConfig {
        let (root, upload_expiry) = ("/".into(), UPLOAD_EXPIRY);
        let (https, region) = (None, None);
        GatewayConfig {
            meta,
            client,
            root,
            listen,
            https,
            allow_remote: false,
            allow_public: false,
            region,
            upload_expiry,
            cors_origins: Vec::new(),
            access_log: None,
            cache_group: None,
        }
    }
}
